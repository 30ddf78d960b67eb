//! Spawns child processes that die with this process, suspends processes, and handles termination signals.

use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpid, getppid};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::OnceLock;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// A command to spawn and the channel for the result.
type SpawnRequest = (Command, mpsc::Sender<io::Result<Child>>);

/// Spawns a child that is killed when this process exits.
///
/// The child has its own process group, so Ctrl-C reaches only this process, which can then stop the child gracefully.
///
/// # Errors
/// Returns an error if the child cannot be started.
pub fn spawn_child(mut command: Command) -> io::Result<Child> {
    let parent = getpid();
    command.process_group(0);
    // SAFETY: between fork and exec this makes two system calls; it neither allocates nor takes a lock.
    unsafe {
        command.pre_exec(move || {
            set_pdeathsig(Signal::SIGKILL)?;
            // If the parent exited before the call above, the signal would never be sent.
            if getppid() == parent { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::ESRCH)) }
        });
    }
    let (sender, receiver) = mpsc::channel();
    let gone = "the spawner thread has exited";
    spawner()?.send((command, sender)).map_err(|_| io::Error::other(gone))?;
    receiver.recv().map_err(|_| io::Error::other(gone))?
}

/// Returns the channel to the thread that spawns all children and never exits. PDEATHSIG fires when the forking thread
/// exits, and test threads and tokio's `block_in_place` threads exit early.
fn spawner() -> io::Result<&'static mpsc::Sender<SpawnRequest>> {
    static SPAWNER: OnceLock<mpsc::Sender<SpawnRequest>> = OnceLock::new();
    if let Some(spawner) = SPAWNER.get() {
        return Ok(spawner);
    }
    let (requests, queue) = mpsc::channel::<SpawnRequest>();
    std::thread::Builder::new().name("spawner".into()).spawn(move || {
        for (mut command, sender) in queue {
            // The receiver waits in `spawn_child`.
            let _ = sender.send(command.spawn());
        }
    })?;
    // If two threads race here, the second spawner exits unused.
    Ok(SPAWNER.get_or_init(|| requests))
}

/// Sends SIGSTOP to a process and waits until it has stopped.
///
/// The kernel delivers the signal to one thread, which then stops the others. Until that thread is scheduled, the
/// others still serve requests.
///
/// # Errors
/// Returns an error if the process does not exist or does not stop within ten seconds.
pub fn suspend(pid: u32) -> io::Result<()> {
    kill(Pid::from_raw(pid.cast_signed()), Signal::SIGSTOP)?;
    let deadline = Instant::now() + Duration::from_secs(10);
    // Only the parent of a process can wait for this event.
    while !std::fs::read_to_string(format!("/proc/{pid}/status"))?.contains("State:\tT") {
        if Instant::now() > deadline {
            return Err(io::Error::new(io::ErrorKind::TimedOut, format!("process {pid} did not stop")));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Returns a cargo command for use in a program that cargo itself started.
///
/// The package variables that cargo set for this program are removed. Build scripts track them, so passing them on
/// would rebuild all dependent crates, both now and in the next ordinary build.
pub fn cargo() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    for (name, _) in std::env::vars_os() {
        let is_package_variable = ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"]
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix));
        if is_package_variable {
            command.env_remove(name);
        }
    }
    command
}

/// Builds the server and the CLI with this executable's profile.
///
/// # Errors
/// Returns an error if cargo cannot be run or the build fails.
pub fn build_executables() -> Result<(), String> {
    let mut command = cargo();
    // Select by binary name and not by package, so that shared dependencies are built once, with the same features.
    let executables = ["--bin", "maree-db-server", "--bin", "maree-db-cli"];
    command.args(["build", "--locked"]).args(executables);
    if !cfg!(debug_assertions) {
        command.arg("--release");
    }
    let status = command.status().map_err(|error| format!("cannot run cargo: {error}"))?;
    if status.success() { Ok(()) } else { Err("the build failed".into()) }
}

/// Runs a script of `scripts/`, and returns the directory that it prints or its error message. What a successful
/// script reports, such as the versions that it has found, is printed.
pub(crate) fn directory_from_script(name: &str, arguments: &[&str]) -> Result<PathBuf, String> {
    let script = format!("{}/../../scripts/{name}", env!("CARGO_MANIFEST_DIR"));
    let output = Command::new(&script).args(arguments).output();
    let output = output.map_err(|error| format!("cannot run {script}: {error}"))?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
    }
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().into())
}

/// Returns the path of a workspace executable, which cargo places next to the running one.
///
/// # Errors
/// Returns an error if the executable has not been built.
pub fn sibling_executable(name: &str) -> io::Result<PathBuf> {
    let own = std::env::current_exe()?;
    let mut dir: &Path = own.parent().unwrap_or(Path::new("."));
    if dir.ends_with("deps") {
        dir = dir.parent().unwrap_or(dir);
    }
    let path = dir.join(name);
    if path.is_file() {
        Ok(path)
    } else {
        Err(io::Error::new(io::ErrorKind::NotFound, format!("{} is not built: run `cargo build`", path.display())))
    }
}

/// Completes on SIGINT (Ctrl-C), SIGTERM or SIGHUP (terminal closed). After the first poll, these signals no longer
/// terminate the process.
///
/// # Panics
/// Panics if the signal handlers cannot be installed.
pub async fn interrupted() {
    use tokio::signal::unix::{SignalKind, signal};
    let handle = |kind| signal(kind).expect("signal handlers can be set");
    let mut interrupt = handle(SignalKind::interrupt());
    let mut terminate = handle(SignalKind::terminate());
    let mut hangup = (!ignores_hangup()).then(|| handle(SignalKind::hangup()));
    let hung_up = async {
        match &mut hangup {
            Some(hangup) => {
                hangup.recv().await;
            }
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        () = hung_up => {}
    }
}

/// Returns whether this process was started with SIGHUP ignored, for example by nohup.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // The lowest bit is signal 1, which is SIGHUP.
    ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}

/// Lists the entries of `dir` whose creating process has exited. Their names start with `{prefix}{pid}{separator}`.
pub(crate) fn stale_entries(dir: impl AsRef<Path>, prefix: &str, separator: char) -> Vec<String> {
    let owner = |name: &str| name.strip_prefix(prefix)?.split_once(separator)?.0.parse::<u32>().ok();
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| owner(name).is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Stdio;

    #[test]
    fn a_child_outlives_the_thread_that_started_it_and_has_its_own_group() {
        let starting = std::thread::spawn(|| {
            let mut command = Command::new("sleep");
            command.arg("600").stdin(Stdio::null());
            spawn_child(command)
        });
        let mut child = starting.join().unwrap().unwrap();
        let pid = Pid::from_raw(child.id().cast_signed());
        let group = nix::unistd::getpgid(Some(pid)).unwrap();
        // PDEATHSIG would be delivered immediately.
        std::thread::sleep(Duration::from_millis(100));
        let is_alive = child.try_wait().unwrap().is_none();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(is_alive);
        assert_eq!(group, pid);
    }

    #[test]
    fn a_command_that_cannot_be_started_is_an_error() {
        let missing = spawn_child(Command::new("/nonexistent/maree-db-server"));
        assert_eq!(missing.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
