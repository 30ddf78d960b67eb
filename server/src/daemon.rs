//! Startup code common to all daemons. Sets up signals, inherited resources, the panic hook and logging before the
//! daemon's own code runs.
//!
//! **Invariants.** A panic on any thread ends the process in every build profile, because a daemon must not continue
//! with a broken invariant. The panic message is recorded as the exit reason on the status page. From the first
//! heartbeat on, the status page describes the *current* run.

use super::logging::{self, Level};
use super::output::Output;
use super::threads;
use mareedb_config::Config;
use mareedb_ipc::{Cell, DaemonError, ExitCode, Gauge, InheritError, Inheritance, NodeStatus, Role, StatusPageWriter};
use mareedb_supervisor::log_level::SharedLevel;
use mareedb_supervisor::sandbox;
use nix::libc;
use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{SigHandler, SigSet, Signal, signal};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::ffi::CString;
use std::io::Write;
use std::os::unix::process::parent_id;
use std::panic::PanicHookInfo;

/// Runs the daemon whose role this process inherited.
pub fn run() -> ExitCode {
    // Block SIGHUP first, because its default action terminates the process. New threads inherit the mask.
    let mut hangup = SigSet::empty();
    hangup.add(Signal::SIGHUP);
    if let Err(errno) = hangup.thread_block().and_then(|()| set_up_signals()) {
        return print_error(ExitCode::Internal, &format!("cannot set up signals: {errno}"));
    }
    let inheritance = match Inheritance::from_env() {
        Ok(inheritance) => inheritance,
        Err(error @ InheritError::Ring(_)) => {
            return print_error(ExitCode::LinkCorrupt, &error.to_string());
        }
        Err(error) => return print_error(ExitCode::Internal, &error.to_string()),
    };
    if is_orphan(&inheritance) {
        return print_error(ExitCode::Failed, "the supervisor exited while this daemon was starting");
    }
    let role = inheritance.role();
    let status_page = inheritance.status_page();
    status_page.set(Gauge::Ready, 0);
    status_page.set_exit_reason("");
    status_page.heartbeat();
    // If stderr cannot be duplicated, a panic is reported only through the exit reason.
    let output = Output::stderr().ok();
    std::panic::set_hook(Box::new(panic_hook(status_page.clone(), output)));
    let config = match prepare(role, &inheritance) {
        Ok(config) => config,
        Err((code, reason)) => {
            status_page.set_exit_reason(&reason);
            return print_error(code, &reason);
        }
    };
    let code = dispatch(role, inheritance, config);
    if code == ExitCode::Done {
        tracing::info!("{role} stopped");
    } else {
        tracing::error!(code = code.code(), "{role} is exiting: {}", code.meaning());
    }
    code
}

/// Sets the process name, completes the sandbox, initializes logging and returns the configuration.
fn prepare(role: Role, inheritance: &Inheritance) -> Result<Config, (ExitCode, String)> {
    let internal = |reason: String| (ExitCode::Internal, reason);
    set_process_name(role).map_err(internal)?;
    let config: Config = serde_json::from_str(inheritance.config_json())
        .map_err(|error| internal(format!("cannot parse the inherited configuration: {error}")))?;
    if role == Role::Gateway {
        disable_core_dumps();
    }
    if config.server.sandbox {
        sandbox::filter_syscalls(role).map_err(|error| {
            internal(format!("cannot enter the sandbox: {error}. Set server.sandbox = false to run without it"))
        })?;
    }
    init_logging(role, &config)?;
    Ok(config)
}

/// Disables core dumps, because gatewayd handles keys and passwords (SEC-13). Unlike a limit of 0, a limit of one byte
/// also suppresses dumps that are piped to a program.
fn disable_core_dumps() {
    // This fails only if the hard limit is already 0.
    let _ = setrlimit(Resource::RLIMIT_CORE, 1, 1);
}

fn dispatch(role: Role, inheritance: Inheritance, config: Config) -> ExitCode {
    let status_page = inheritance.status_page();
    match role {
        Role::Consensus => {
            block_on(&status_page, mareedb_consensusd::rt::EVENT_INTERVAL, mareedb_consensusd::run(inheritance, config))
        }
        Role::Gateway => block_on(
            &status_page,
            GATEWAY_EVENT_INTERVAL,
            mareedb_gatewayd::run(inheritance, config, super::manual::PAGES),
        ),
        // storaged manages its own threads.
        Role::Storage => mareedb_storaged::run(inheritance, &config),
        Role::Supervisor => print_error(ExitCode::Internal, "a daemon cannot inherit the supervisor role"),
    }
}

/// Number of tasks that run before gatewayd's main loop gets a turn to send heartbeats and move messages.
const GATEWAY_EVENT_INTERVAL: u32 = 32;

/// Runs a daemon's main thread on a single-threaded runtime.
fn block_on(
    status_page: &StatusPageWriter,
    event_interval: u32,
    daemon: impl Future<Output = Result<(), DaemonError>>,
) -> ExitCode {
    let result = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .event_interval(event_interval)
        .build()
        .map_err(DaemonError::with(ExitCode::Failed))
        .and_then(|runtime| runtime.block_on(daemon));
    match result {
        Ok(()) => ExitCode::Done,
        Err(error) => error.report(status_page),
    }
}

/// Ignores SIGINT, which the supervisor handles, and SIGPIPE, so that a closed pipe causes a write error. Requests
/// SIGKILL as the parent-death signal.
fn set_up_signals() -> nix::Result<()> {
    for ignored in [Signal::SIGINT, Signal::SIGPIPE] {
        // SAFETY: Ignoring a signal installs no handler.
        unsafe { signal(ignored, SigHandler::SigIgn)? };
    }
    // The supervisor set this before exec, but exec clears it if the executable has file capabilities (SUP-2).
    prctl::set_pdeathsig(Signal::SIGKILL)
}

/// Returns whether the supervisor exited before [`set_up_signals`] requested the parent-death signal, in which case the
/// signal will never arrive (SUP-2).
fn is_orphan(inheritance: &Inheritance) -> bool {
    let status_page = inheritance.peer_status_page(Role::Supervisor);
    let supervisor: Option<NodeStatus> = status_page.read(Cell::Node);
    supervisor.is_some_and(|supervisor| supervisor.pid != parent_id())
}

fn set_process_name(role: Role) -> Result<(), String> {
    let name = CString::new(role.name()).map_err(|error| error.to_string())?;
    prctl::set_name(&name).map_err(|errno| errno.to_string())
}

fn init_logging(role: Role, config: &Config) -> Result<(), (ExitCode, String)> {
    let shared = SharedLevel::from_env();
    let text = shared.as_ref().and_then(|shared| shared.get().ok()).unwrap_or_else(|| config.log.level.clone());
    let level = logging::install(role.name(), &config.log, &text).map_err(|reason| (ExitCode::Internal, reason))?;
    if let Some(shared) = shared {
        threads::spawn("log-level", move || follow_log_level(&shared, &level))
            .map_err(|error| (ExitCode::Failed, cannot_start_thread(&error.to_string())))?;
    }
    Ok(())
}

/// Returns the exit reason for a thread that the kernel has refused to start.
fn cannot_start_thread(error: &str) -> String {
    format!(
        "cannot start a thread: {error}. Raise the process limit (the unit's TasksMax, the container's pids limit, \
         ulimit -u) or the memory limit (MemoryMax, ulimit -d), whichever was reached"
    )
}

/// Applies the log level set by the supervisor on every SIGHUP. Runs for the lifetime of the process.
fn follow_log_level(shared: &SharedLevel, level: &Level) {
    let mut hangup = SigSet::empty();
    hangup.add(Signal::SIGHUP);
    while hangup.wait().is_ok() {
        let outcome = shared.get().map_err(|error| error.to_string()).and_then(|text| level.set(&text).map(|()| text));
        match outcome {
            Ok(text) => tracing::info!("log.level is {text:?}"),
            Err(error) => tracing::error!("cannot change the log level: {error}"),
        }
    }
}

/// Returns a panic hook that aborts the process without blocking. The standard hook could block on a full stderr, which
/// would keep the process running with a broken invariant.
///
/// `std::thread::spawn`, which some libraries call, and tokio's `spawn_blocking` also panic if a limit of the system is
/// reached. That is not a bug, so the process then names the limits and exits without a core dump.
fn panic_hook(
    status_page: StatusPageWriter,
    output: Option<Output>,
) -> impl Fn(&PanicHookInfo<'_>) + Send + Sync + 'static {
    move |info| {
        if let Some(error) = info.payload_as_str().and_then(spawn_error) {
            let reason = cannot_start_thread(error);
            status_page.set_exit_reason(&reason);
            if let Some(mut output) = output.clone() {
                let _ = output.write(format!("maree-db-server: {reason}\n").as_bytes());
            }
            // SAFETY: `_exit` can be called in any process state.
            unsafe { libc::_exit(ExitCode::Failed.code().into()) }
        }
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("unnamed");
        let reason = match (info.payload_as_str(), info.location()) {
            (Some(text), Some(location)) => format!("thread {name} panicked at {location}: {text}"),
            (text, _) => format!("thread {name} panicked: {}", text.unwrap_or("no message")),
        };
        report_abort(&status_page, &reason);
        if let Some(mut output) = output.clone() {
            // The backtrace is captured only if RUST_BACKTRACE enables it.
            let trace = Backtrace::capture();
            let trace = match trace.status() {
                BacktraceStatus::Captured => format!("\n{trace}"),
                _ => String::new(),
            };
            // The write cannot fail, because `Output` drops lines when stderr is full.
            let _ = output.write(format!("{reason}{trace}\n").as_bytes());
        }
        std::process::abort();
    }
}

/// Returns the system's error if a panic message says that std or tokio could not start a thread.
fn spawn_error(message: &str) -> Option<&str> {
    message.strip_prefix("failed to spawn thread: ").or_else(|| message.strip_prefix("OS can't spawn worker thread: "))
}

/// Records on the status page that the process is about to abort.
///
/// This also clears `Ready`. The process sends no heartbeats while the kernel writes its core dump, and the supervisor
/// applies a short heartbeat timeout to daemons that are ready.
fn report_abort(status_page: &StatusPageWriter, reason: &str) {
    status_page.set_exit_reason(reason);
    status_page.set(Gauge::Ready, 0);
}

/// Prints an error before logging is initialized, and returns `code`.
fn print_error(code: ExitCode, text: &str) -> ExitCode {
    let _ = writeln!(std::io::stderr(), "maree-db-server: {text}");
    code
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::RandomId;
    use mareedb_ipc::{NodeMemory, RingSizes, Topology};
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};
    use std::time::{Duration, Instant};

    const CHILD: &str = "MAREEDB_TEST_PANIC";

    fn memory() -> NodeMemory {
        let topology = Topology { shards: 1, readers: 1, workers: 0, sizes: RingSizes::uniform(1 << 16) };
        NodeMemory::create(topology, "{}", RandomId::generate()).unwrap()
    }

    #[test]
    fn a_process_that_aborts_is_not_ready() {
        let memory = memory();
        let status_page = memory.status_page();
        status_page.set(Gauge::Ready, 1);
        report_abort(&status_page, "a test");
        let reader = memory.status_page_reader(Role::Supervisor);
        assert_eq!(reader.get(Gauge::Ready), 0);
        assert_eq!(reader.read(Cell::ExitReason), Some("a test".to_owned()));
    }

    /// Re-runs itself in a child process in which no thread's stack fits into the address space.
    #[test]
    fn a_thread_that_cannot_start_is_not_reported_as_a_bug() {
        if let Some(library) = std::env::var_os(CHILD) {
            let hook = panic_hook(memory().status_page(), Output::stderr().ok());
            std::panic::set_hook(Box::new(hook));
            if library == "tokio" {
                let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
                runtime.block_on(runtime.spawn_blocking(|| ())).unwrap();
            } else {
                std::thread::spawn(|| ()).join().unwrap();
            }
            return;
        }
        for library in ["std", "tokio"] {
            let output = Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "--nocapture", "--test-threads=1"])
                .arg("daemon::tests::a_thread_that_cannot_start_is_not_reported_as_a_bug")
                .env(CHILD, library)
                .env("RUST_MIN_STACK", (1_u64 << 60).to_string())
                .output()
                .unwrap();
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(ExitCode::Failed.code().into()), "{library}: {stderr}");
            assert!(stderr.contains("Raise the process limit"), "{library}: {stderr}");
        }
    }

    /// Re-runs itself in a child process whose stderr is a full pipe that is never read.
    #[test]
    fn a_panic_aborts_even_if_stderr_is_full() {
        if std::env::var_os(CHILD).is_some() {
            let hook = panic_hook(memory().status_page(), Output::stderr().ok());
            std::panic::set_hook(Box::new(hook));
            // Panic outside the test's own thread, so that only the hook can abort the process.
            let _ = std::thread::spawn(|| panic!("a test")).join();
            return;
        }
        let (reader, writer) = std::io::pipe().unwrap();
        let mut filler = Output::from_fd(writer.try_clone().unwrap().into());
        for _ in 0..2000 {
            filler.write_all(&[b'x'; 1024]).unwrap();
        }
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "--nocapture"])
            .arg("daemon::tests::a_panic_aborts_even_if_stderr_is_full")
            .env(CHILD, "1")
            .stdout(Stdio::null())
            .stderr(writer)
            .spawn()
            .unwrap();
        let started_at = Instant::now();
        let status = loop {
            if let Some(status) = child.try_wait().unwrap() {
                break status;
            }
            if started_at.elapsed() > Duration::from_secs(60) {
                child.kill().unwrap();
                panic!("the child process is blocked on stderr: {:?}", child.wait());
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        assert_eq!(status.signal(), Some(Signal::SIGABRT as i32), "{status}");
        drop(reader);
    }
}
