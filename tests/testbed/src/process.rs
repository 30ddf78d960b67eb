//! Child processes that end with this one, and the signals that end this one.

use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::unistd::{getpid, getppid};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::OnceLock;
use std::sync::mpsc;

/// A command to start, and where the result goes.
type SpawnRequest = (Command, mpsc::Sender<io::Result<Child>>);

/// Starts a process that is killed when this one ends. It has its own process group: Ctrl-C reaches only this one, which can stop it gracefully.
///
/// # Errors
/// It cannot be started.
pub fn spawn_child(mut command: Command) -> io::Result<Child> {
    let parent = getpid();
    command.process_group(0);
    // SAFETY: between fork and exec this makes two system calls; it neither allocates nor takes a lock.
    unsafe {
        command.pre_exec(move || {
            set_pdeathsig(Signal::SIGKILL)?;
            // The parent may have ended before this call: then no signal would come.
            if getppid() == parent { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::ESRCH)) }
        });
    }
    let (sender, receiver) = mpsc::channel();
    let gone = "the thread that starts processes has ended";
    spawner()?.send((command, sender)).map_err(|_| io::Error::other(gone))?;
    receiver.recv().map_err(|_| io::Error::other(gone))?
}

/// The thread that starts all processes, and never ends: PDEATHSIG comes at the end of the thread that forked, and those of tests and of tokio's
/// `block_in_place` end early.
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
    // If two threads get here at once, the second spawner ends unused.
    Ok(SPAWNER.get_or_init(|| requests))
}

/// cargo, for a program that cargo has started. It does not get what cargo has told this program of its package: build scripts watch those
/// variables, and all that depends on them would be built anew, there and back.
pub fn cargo() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    for (name, _) in std::env::vars_os() {
        let is_of_package = ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"]
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix));
        if is_of_package {
            command.env_remove(name);
        }
    }
    command
}

/// Builds server and command line client, in this executable's profile.
///
/// # Errors
/// cargo cannot be run, or the build fails.
pub fn build_executables() -> Result<(), String> {
    let mut command = cargo();
    // By these names, not by their packages: then all that the workspace has in common is built once, with the same features.
    let executables = ["--bin", "maree-db-server", "--bin", "maree-db-cli"];
    command.args(["build", "--locked"]).args(executables);
    if !cfg!(debug_assertions) {
        command.arg("--release");
    }
    let status = command.status().map_err(|error| format!("cannot run cargo: {error}"))?;
    if status.success() { Ok(()) } else { Err("the build failed".into()) }
}

/// Path of an executable of this workspace, which cargo puts beside the running one.
///
/// # Errors
/// It was not built.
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

/// Completes at SIGINT (Ctrl-C), SIGTERM, or SIGHUP (the terminal was closed), which no longer end the process from the first poll on.
///
/// # Panics
/// The signal handlers cannot be set.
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

/// Whether this process was started with SIGHUP ignored, as by nohup.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // The lowest bit is signal 1, which is SIGHUP.
    ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::unistd::Pid;
    use std::process::Stdio;
    use std::time::Duration;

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
        // PDEATHSIG would come at once.
        std::thread::sleep(Duration::from_millis(100));
        let lives = child.try_wait().unwrap().is_none();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(lives);
        assert_eq!(group, pid);
    }

    #[test]
    fn a_command_that_cannot_be_started_is_an_error() {
        let missing = spawn_child(Command::new("/nonexistent/maree-db-server"));
        assert_eq!(missing.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
