//! Signal handling and child process management.

use crate::failure::Failure;
use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid, waitpid};
use nix::unistd::Pid;
use std::collections::HashSet;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus};
use std::task::Poll;
use tokio::signal::unix::{self, SignalKind, signal};

/// Arranges for the child to receive `signal` when the thread that spawned it dies, even from SIGKILL.
pub fn signal_on_parent_death(command: &mut Command, signal: Signal) -> &mut Command {
    // SAFETY: The closure makes a single system call and does not allocate.
    unsafe { command.pre_exec(move || Ok(nix::sys::prctl::set_pdeathsig(signal)?)) }
}

/// Runs `work` to completion. On SIGINT, SIGTERM or SIGHUP, drops it instead, so that its destructors clean up.
pub async fn until_signal<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let mut signals = Signals::new().map_err(Failure::signals)?;
    tokio::select! {
    result = work => result,
    failure = signals.stop() => Err(failure),
    }
}

/// Converts an exit status to the code that a shell would report.
pub fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

/// Returns whether this process was started with `signal` ignored, for example by `nohup`.
fn is_ignored(signal: Signal) -> bool {
    // SAFETY: All zeroes is a valid `sigaction`, and a call with a null new action changes nothing.
    unsafe {
        let mut old: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal as i32, std::ptr::null(), &raw mut old) == 0 && old.sa_sigaction == libc::SIG_IGN
    }
}

/// Listeners for the termination signals and SIGCHLD.
pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub fn new() -> std::io::Result<Signals> {
        let stops = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP].into_iter().filter(|it| !is_ignored(*it));
        let all = stops.chain([Signal::SIGCHLD]).map(|it| Ok((it, signal(SignalKind::from_raw(it as i32))?)));
        all.collect::<Result<_, _>>().map(Signals)
    }

    async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            let received =
                self.0.iter_mut().find_map(|(signal, stream)| stream.poll_recv(context).is_ready().then_some(*signal));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Waits for a termination signal. Returns a failure with the exit code that a shell would report.
    pub async fn stop(&mut self) -> Failure {
        loop {
            match self.next().await {
                Signal::SIGCHLD => {}
                signal => return Failure::Command(128 + signal as u8, String::new()),
            }
        }
    }

    /// Waits for a child to exit, forwarding signals to it. A shell killed by a signal leaves its own children running,
    /// so those are terminated and awaited too.
    pub async fn wait_for(&mut self, child: &mut Child) -> std::io::Result<ExitStatus> {
        let mut was_signalled = false;
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break status;
            }
            match self.next().await {
                Signal::SIGCHLD => reap_all_but(child),
                signal => {
                    was_signalled = true;
                    send(child.id(), signal);
                }
            }
        };
        if was_signalled || status.signal().is_some() {
            let mut signalled: HashSet<u32> = descendants(std::process::id()).into_iter().collect();
            signalled.iter().for_each(|pid| send(*pid, Signal::SIGTERM));
            while has_children() {
                // A process that was forked after the list was read is adopted when its parent exits.
                for orphan in children(std::process::id()) {
                    if signalled.insert(orphan) {
                        send(orphan, Signal::SIGTERM);
                    }
                }
                match self.next().await {
                    Signal::SIGCHLD => {}

                    signal => send_to_all(signal),
                }
            }
        }
        Ok(status)
    }
}

/// Reaps adopted children that have exited.
fn reap_all_but(own: &Child) {
    let peek_flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    while let Ok(Some(pid)) = waitid(Id::All, peek_flags).map(|status| status.pid())
        && pid.as_raw() != own.id().cast_signed()
    {
        let _ = waitpid(pid, None);
    }
}

/// Kills a child and all other descendants of this process, including those spawned in the meantime.
pub fn kill_all(child: &mut Child) {
    let _ = child.kill().and_then(|()| child.wait());
    // Limit the attempts. A process that is stuck in the kernel does not exit, but it runs no more code either.
    for _ in (0..100).take_while(|_| has_children()) {
        send_to_all(Signal::SIGKILL);
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
}

/// Reaps children that have exited, and returns whether any are still running.
fn has_children() -> bool {
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::StillAlive) => return true,
            Ok(_) => {}
            Err(_) => return false,
        }
    }
}

fn children(pid: u32) -> Vec<u32> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    let threads = threads.into_iter().flatten().flatten();
    let lists: Vec<String> =
        threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok()).collect();
    let pids = lists.iter().flat_map(|list| list.split_whitespace());
    pids.filter_map(|pid| pid.parse().ok()).collect()
}

/// Returns all descendants of a process, which a killed shell would leave running.
fn descendants(pid: u32) -> Vec<u32> {
    children(pid).into_iter().flat_map(|child| [vec![child], descendants(child)].concat()).collect()
}

fn send(pid: u32, signal: Signal) {
    // The process may have exited already.
    let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
}

/// Sends a signal to all descendants of this process, including the orphans that it has adopted.
fn send_to_all(signal: Signal) {
    send_below(std::process::id(), signal);
}

/// Sends a signal to all descendants of a process.
pub fn send_below(ancestor: u32, signal: Signal) {
    for pid in descendants(ancestor) {
        send(pid, signal);
    }
}
