//! The storage daemon, which owns the logs, state machines and snapshots.
//!
//! Each [`shard`] is a thread that owns a log, and runs an io_uring executor where the system supports it. Its worker
//! threads apply, read and flush. The [`reader`] threads serve gatewayd. The main thread monitors the others, and sends
//! heartbeats only while they make progress.

mod consistency;
mod disk_error;
mod exit;
mod fault_marker;
mod hangs;
mod heartbeat;
pub mod io;
pub mod log;
pub mod offline_recovery;
pub mod origin;
pub mod reader;
mod reported_revision;
pub mod shard;
pub mod state;
mod status_page;
mod stored_logs;
pub mod verify;

use exit::ExitReason;
use mareedb_config::Config;
use mareedb_ipc::{
    Channel, ExitCode, Gauge, Inheritance, RingError, Role, StatusPageWriter, Waiter, WithheldHeartbeats,
};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use origin::Origin;
use reported_revision::ReportedRevision;
use shard::open::{DirectoryFiles, open_shards, store_options};
use shard::set::ShardSet;
use state::Store;
use status_page::StatusPublisher;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Interval at which the main thread checks the other threads.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);

/// Runs storaged until SIGTERM or a failure.
pub fn run(inheritance: Inheritance, config: &Config) -> ExitCode {
    let status_page = inheritance.status_page();
    disk_error::publish_faults_on(status_page.clone());
    let mut data_dir = None;
    let exit_reason = serve(inheritance, config, &mut data_dir);
    // A flush may hit a deleted data directory before the status thread notices it. Record the fault here, or the next
    // storaged would create a new directory.
    if let (ExitReason::Failed(..), Some(dir)) = (&exit_reason, &data_dir)
        && dir.try_exists().is_ok_and(|exists| !exists)
    {
        disk_error::record_deletion(dir);
    }
    let exit_reason = exit_reason.after_fault(disk_error::first_fault());
    report_exit(&status_page, data_dir.as_deref(), exit_reason)
}

/// Publishes the exit reason on the status page. After a disk fault, also writes the fault marker to `data_dir`.
fn report_exit(status_page: &StatusPageWriter, data_dir: Option<&Path>, exit_reason: ExitReason) -> ExitCode {
    match exit_reason {
        ExitReason::Stopped => ExitCode::Done,
        ExitReason::Ring(error) => status_page.report_ring_error(&error),
        ExitReason::Failed(ExitCode::DiskFault, reason) => {
            // Update the status page first. Writing the marker may block for longer than the heartbeat timeout, and
            // this process may be killed meanwhile. The status page also makes consensusd transfer leadership
            // immediately.
            status_page.set(Gauge::DiskFault, 1);
            status_page.set(Gauge::DiskStalled, 1);
            status_page.set(Gauge::Ready, 0);
            let exit = status_page.report_exit(ExitCode::DiskFault, &reason);
            if let Some(data_dir) = data_dir {
                fault_marker::write(data_dir, &reason);
            }
            exit
        }
        ExitReason::Failed(exit, reason) => status_page.report_exit(exit, &reason),
    }
}

fn failed(exit: ExitCode, error: &dyn std::fmt::Display) -> ExitReason {
    ExitReason::Failed(exit, error.to_string())
}

/// Starts the threads and monitors them until one exits. Sets `data_dir` once the directory is known to have no fault
/// marker.
fn serve(mut inheritance: Inheritance, config: &Config, data_dir: &mut Option<PathBuf>) -> ExitReason {
    match start(&mut inheritance, config, data_dir) {
        Ok(running) => {
            let (reported, origin) = (running.reported.clone(), running.origin.clone());
            let exit_reason = running.watch();
            // gatewayd has stopped already, so this covers all of its responses.
            if matches!(exit_reason, ExitReason::Stopped) {
                reported.save();
                origin.save();
            }
            exit_reason
        }
        Err(exit_reason) => exit_reason,
    }
}

struct ShardThread {
    handle: JoinHandle<ExitReason>,
    turns: Arc<AtomicU64>,
    /// The value of `turns` at the last heartbeat.
    turns_seen: u64,
}

struct Running {
    status_page: StatusPageWriter,
    status: StatusPublisher,
    reported: Arc<ReportedRevision>,
    origin: Origin,
    /// The shards that have not stopped yet.
    shards: Vec<ShardThread>,
    /// The threads of all readers.
    readers: Vec<JoinHandle<RingError>>,
    probes: Vec<reader::Probe>,
    withheld: WithheldHeartbeats,
    watchdog: hangs::Watchdog,
    set: Arc<ShardSet>,
    signals: SignalFd,
}

fn start(
    inheritance: &mut Inheritance,
    config: &Config,
    checked_dir: &mut Option<PathBuf>,
) -> Result<Running, ExitReason> {
    let status_page = inheritance.status_page();
    // Block SIGTERM before spawning any thread, so that only the main thread handles it.
    let mut mask = SigSet::empty();
    mask.add(Signal::SIGTERM);
    mask.thread_block().map_err(|error| failed(ExitCode::Failed, &error))?;
    let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
        .map_err(|error| failed(ExitCode::Failed, &error))?;
    let data_dir = PathBuf::from(&config.server.data_dir);
    fault_marker::check(&data_dir)?;
    *checked_dir = Some(data_dir.clone());
    let store = heartbeat::beat_during(&status_page, || Store::open(store_options(config)))?;
    status_page.heartbeat();
    let (set, is_signalled, started) = (ShardSet::new(inheritance), AtomicBool::new(false), Instant::now());
    let is_stopping = || {
        // Only one of the waiting threads receives the signal.
        is_signalled.fetch_or(matches!(signals.read_signal(), Ok(Some(_))), Ordering::Relaxed);
        is_signalled.load(Ordering::Relaxed)
    };
    let files = DirectoryFiles { config, set: &set, beat: &|| status_page.heartbeat(), is_stopping: &is_stopping };
    // No shard reports its state to consensusd before all logs have been checked.
    let mut opened = open_shards(inheritance, config, &store, &set, &files)?;
    let logs = opened.iter().filter(|(_, log)| log.is_some()).count();
    tracing::info!(took_ms = started.elapsed().as_millis(), logs, "recovered the log");
    let request = offline_recovery::request_record(&data_dir).map_err(|error| {
        let message = format!("{}: {error}", data_dir.join(offline_recovery::REQUEST).display());
        failed(ExitCode::Io, &message)
    })?;
    let origin = Origin::read(&data_dir).map_err(|error| failed(ExitCode::Io, &error))?;
    heartbeat::beat_during(&status_page, || origin.save());
    if let Some((_, Some(first_log))) = opened.first_mut() {
        let records = request.into_iter().chain(origin.record());
        first_log.index.records.extend(records.map(|record| (record.name.clone(), record)));
    }
    let mut shards = Vec::new();
    for (parts, log) in opened {
        let (number, turns) = (parts.source.shard, parts.turns.clone());
        let doorbell = inheritance.doorbell(Waiter::Shard(number));
        let handle = std::thread::Builder::new()
            .name(format!("shard-{number}"))
            .spawn(move || shard::run(parts, log, doorbell))
            .map_err(|error| ExitReason::spawn_failed(&error))?;
        shards.push(ShardThread { handle, turns, turns_seen: 0 });
    }
    let reported = ReportedRevision::load(&data_dir, &status_page, inheritance.peer_status_page(Role::Gateway));
    if config.etcd.enabled {
        reported.clone().keep_saving().map_err(|error| ExitReason::spawn_failed(&error))?;
    }
    let (mut readers, mut probes) = (Vec::new(), Vec::new());
    for number in 0..inheritance.topology().readers {
        let channel = Channel::Read(number);
        let parts = reader::Parts {
            store: store.clone(),
            sender: inheritance.sender(Role::Gateway, channel),
            receiver: inheritance.receiver(Role::Gateway, channel),
            doorbell: inheritance.doorbell(Waiter::Reader(number)),
            ringer: inheritance.ringer(Waiter::Reader(number)),
            progress: Arc::default(),
        };
        probes.push(reader::Probe::new(&parts));
        let threads = reader::spawn(parts, &format!("reader-{number}"));
        readers.extend(threads.map_err(|error| ExitReason::spawn_failed(&error))?);
    }
    let status = status_page::start(status_page.clone(), store, data_dir);
    inheritance.ring_all_doorbells();
    Ok(Running {
        status_page,
        status: status.map_err(|error| ExitReason::spawn_failed(&error))?,
        reported,
        origin,
        shards,
        readers,
        probes,
        withheld: WithheldHeartbeats::new(config.server.hang_limit_ms),
        watchdog: hangs::Watchdog::new(config),
        set,
        signals,
    })
}

impl Running {
    /// Monitors the threads until one fails or all shards have stopped. Sends heartbeats while every shard and
    /// reader makes progress (SUP-3), no job is hung (SUP-4) and the state machines respond.
    fn watch(mut self) -> ExitReason {
        let mut ready = false;
        loop {
            let has_turned = |shard: &ShardThread| shard.turns.load(Ordering::Relaxed) > shard.turns_seen;
            let have_run: Vec<bool> = self.probes.iter_mut().map(reader::Probe::check).collect();
            let hung_reader = have_run.iter().position(|has_run| !has_run);
            let has_hung_job = self.watchdog.finds_hang();
            let is_recent = self.status.is_recent();
            if is_recent && !has_hung_job && hung_reader.is_none() && self.shards.iter().all(has_turned) {
                self.withheld.end();
                self.shards.iter_mut().for_each(|shard| shard.turns_seen = shard.turns.load(Ordering::Relaxed));
                self.status_page.heartbeat();
                if !std::mem::replace(&mut ready, true) {
                    self.status_page.set(Gauge::Ready, 1);
                }
            } else if ready && !has_hung_job {
                // The watchdog names the thread of a hung job itself.
                let late_shard = self.shards.iter().find(|shard| !has_turned(shard));
                self.withheld.record(|| match (hung_reader, late_shard) {
                    (Some(number), _) => format!("reader-{number}"),
                    (None, Some(shard)) => shard.handle.thread().name().unwrap_or_default().to_owned(),
                    (None, None) => "show".to_owned(),
                });
            }
            if let Some(exit_reason) = self.join_exited() {
                return exit_reason;
            }
            if let Some(reason) = disk_error::first_fault() {
                return ExitReason::Failed(ExitCode::DiskFault, reason.to_owned());
            }
            self.await_signal();
        }
    }

    fn await_signal(&self) {
        use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
        use std::os::fd::AsFd;
        let timeout = PollTimeout::try_from(WATCH_INTERVAL).unwrap_or(PollTimeout::ZERO);
        let mut fds = [PollFd::new(self.signals.as_fd(), PollFlags::POLLIN)];
        // An interruption only shortens the wait.
        let _ = poll(&mut fds, timeout);
        if let Ok(Some(_)) = self.signals.read_signal() {
            tracing::info!("stopping");
            self.set.stop();
        }
    }

    /// Joins the threads that have exited. Returns the exit reason if one has failed, or if no shard is left.
    fn join_exited(&mut self) -> Option<ExitReason> {
        for shard in self.shards.extract_if(.., |shard| shard.handle.is_finished()) {
            match shard.handle.join() {
                Ok(ExitReason::Stopped) => {}
                Ok(exit_reason) => return Some(exit_reason),
                Err(payload) => return Some(ExitReason::panicked("a shard", &*payload)),
            }
        }
        if let Some(reader) = self.readers.extract_if(.., |reader| reader.is_finished()).next() {
            return Some(reader.join().map_or_else(|it| ExitReason::panicked("a reader", &*it), ExitReason::Ring));
        }
        self.shards.is_empty().then_some(ExitReason::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::testing::NodeInProcess;
    use nix::sys::stat::Mode;
    use std::fs::File;

    /// STO-FAULT: writing the marker to a failing disk may block, and the process may be killed meanwhile.
    #[test]
    fn a_fault_is_published_before_the_marker_is_written() {
        let dir = tempfile::tempdir().unwrap();
        // Writing to a FIFO blocks until it has a reader.
        let marker = dir.path().join("DISK_FAULT");
        nix::unistd::mkfifo(&marker, Mode::S_IRUSR | Mode::S_IWUSR).unwrap();
        let node = NodeInProcess::small("{}");
        let status_page = node.attach(Role::Storage).status_page();
        let (writer, data_dir) = (status_page.clone(), dir.path().to_owned());
        let exiting = std::thread::spawn(move || {
            let exit_reason = ExitReason::Failed(ExitCode::DiskFault, "EIO".to_owned());
            report_exit(&writer, Some(data_dir.as_path()), exit_reason)
        });
        let started = Instant::now();
        while status_page.reader().get(Gauge::DiskFault) == 0 {
            assert!(started.elapsed() < Duration::from_secs(60), "the status page does not show the fault");
            std::thread::yield_now();
        }
        assert!(!exiting.is_finished());
        // Open both ends of the FIFO to unblock readers and writers.
        let _open = File::options().read(true).write(true).open(&marker).unwrap();
        assert_eq!(exiting.join().unwrap(), ExitCode::DiskFault);
    }
}
