//! Runs a benchmark case. Contains the code of both the parent and its two child processes.

use crate::job::{Case, IN_FLIGHT_BYTES, Job, Load, Side, Transport};
use crate::load::Figure;
use crate::{Error, iceoryx, ring, socket};
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::{ExtraFds, NodeMemory, RingSizes, Role, Topology};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;
use std::io::Write;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Time after which a run is considered hung.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs both processes of a case and returns the result.
pub(crate) fn run_pair(case: Case, duration: Duration) -> Result<Figure, Error> {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let run = RUNS.fetch_add(1, Ordering::Relaxed);
    let job = |side| Job {
        case,
        side,
        ms: u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
        name: format!("mareedb-bench-{}-{run}", std::process::id()),
    };
    let mut channel = Channel::new(case.transport)?;
    let sink = channel.start(&job(Side::Sink))?;
    let source = channel.start(&job(Side::Source))?;
    // Close the parent's descriptors, or a child would not notice that the other child has exited.
    drop(channel);
    let outputs = wait_for_output([sink, source])?;
    outputs
        .iter()
        .find_map(|text| serde_json::from_str::<Figure>(text).ok())
        .ok_or_else(|| "neither child process printed a result".into())
}

/// The resources that the parent creates to connect the two child processes.
enum Channel {
    Ring(NodeMemory),
    Socket(Vec<OwnedFd>),
    /// No resources are needed, because iceoryx2 processes discover each other by name.
    ByName,
}

impl Channel {
    fn new(transport: Transport) -> Result<Channel, Error> {
        match transport {
            Transport::Ring | Transport::RingEach => {
                let topology = Topology { shards: 1, readers: 1, sizes: RingSizes::uniform(IN_FLIGHT_BYTES as u64) };
                let memory = NodeMemory::create(topology, "{}", RandomId::generate())?;
                Ok(Channel::Ring(memory))
            }
            Transport::Socket => {
                let (one, other) = UnixStream::pair()?;
                Ok(Channel::Socket(vec![one.into(), other.into()]))
            }
            Transport::Iceoryx | Transport::IceoryxEvent => Ok(Channel::ByName),
        }
    }

    fn start(&mut self, job: &Job) -> Result<Child, Error> {
        let mut command = Command::new(std::env::current_exe()?);
        let (name, value) = job.env();
        command.env(name, value).stdout(Stdio::piped());
        match self {
            Channel::Ring(memory) => {
                let role = match job.side {
                    Side::Source => Role::Gateway,
                    Side::Sink => Role::Consensus,
                };
                let plan = memory.plan(role, &ExtraFds::default());
                command.env(plan.env.0, plan.env.1);
                let set_flags = |flags: FdFlag| -> nix::Result<()> {
                    for fd in &plan.fds {
                        // SAFETY: `memory` owns the descriptors of its plan and is borrowed until the end of this
                        // function.
                        let fd = unsafe { BorrowedFd::borrow_raw(*fd) };
                        fcntl(fd, FcntlArg::F_SETFD(flags))?;
                    }
                    Ok(())
                };
                // The child inherits the descriptors. This process has one thread, so no other child can.
                set_flags(FdFlag::empty())?;
                let child = command.spawn();
                set_flags(FdFlag::FD_CLOEXEC)?;
                Ok(child?)
            }
            Channel::Socket(ends) => {
                let end = ends.pop().ok_or("both ends of the socket pair are already in use")?;
                Ok(command.stdin(end).spawn()?)
            }
            Channel::ByName => Ok(command.spawn()?),
        }
    }
}

/// Waits for both child processes to exit and returns their standard output.
fn wait_for_output(mut children: [Child; 2]) -> Result<Vec<String>, Error> {
    let deadline = Instant::now() + TIMEOUT;
    let mut failed = None;
    while failed.is_none() {
        let mut running = false;
        for child in &mut children {
            match child.try_wait()? {
                None => running = true,
                Some(status) if !status.success() => failed = Some(format!("a child process failed: {status}")),
                Some(_) => {}
            }
        }
        if !running {
            break;
        }
        if Instant::now() > deadline {
            failed = Some(format!("the run did not finish within {TIMEOUT:?}"));
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    if let Some(reason) = failed {
        for child in &mut children {
            // The child may have exited already.
            let _ = child.kill();
            child.wait()?;
        }
        return Err(reason.into());
    }
    let mut outputs = Vec::new();
    for child in children {
        outputs.push(String::from_utf8(child.wait_with_output()?.stdout)?);
    }
    Ok(outputs)
}

/// Pins this process to a core. Without pinning, the two processes may share a core in some runs only, which affects
/// the result more than the transport does.
fn pin_to_core(job: &Job) {
    let core = usize::from(job.side == Side::Sink && !job.case.load.shares_core());
    let mut cores = CpuSet::new();
    // If the core does not exist or is not allowed, the process runs unpinned.
    if cores.set(core).is_ok() {
        let _ = sched_setaffinity(Pid::from_raw(0), &cores);
    }
}

/// Entry point of the two child processes.
pub(crate) fn child(job: &Job) -> Result<(), Error> {
    pin_to_core(job);
    let result = match job.case.transport {
        Transport::Ring | Transport::RingEach => ring::run(job)?,
        Transport::Socket => socket::run(job)?,
        Transport::Iceoryx | Transport::IceoryxEvent => iceoryx::run(job)?,
    };
    let reporting = match job.case.load {
        Load::Flow { .. } => Side::Sink,
        Load::RoundTrip { .. } => Side::Source,
    };
    if job.side == reporting {
        let figure = result.ok_or("nothing was measured")?;
        let text = serde_json::to_string(&figure)?;
        std::io::stdout().write_all(text.as_bytes())?;
    }
    Ok(())
}
