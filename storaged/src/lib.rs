//! The storage daemon, which owns the logs, state machines and snapshots.
//!
//! A [`shard`] is a thread that owns a log, and runs an io_uring executor where the system supports it. Its worker
//! threads apply, read and flush. The [`reader`] threads serve gatewayd. The main thread monitors the others, and sends
//! heartbeats only while they make progress.

mod consistency;
mod disk_error;
mod exit;
mod fault_marker;
mod heartbeat;
pub mod io;
pub mod log;
pub mod offline_recovery;
pub mod reader;
pub mod shard;
pub mod state;
mod status_page;
pub mod verify;

use exit::Ended;
use mareedb_config::Config;
use mareedb_ipc::{BoardWriter, ExitCode, Gauge, Inheritance, Lane, RingError, Role, Waiter};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use shard::open::{log_options, open_shard_log, store_options};
use shard::{Acknowledged, Answers, Parts};
use state::Store;
use status_page::BoardStatus;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// Interval at which the main thread checks the other threads.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);

/// Runs storaged until SIGTERM or a failure.
pub fn run(inheritance: Inheritance, config: &Config) -> ExitCode {
    let board = inheritance.board();
    disk_error::show_faults_on(board.clone());
    let mut data_dir = None;
    let ended = serve(inheritance, config, &mut data_dir);
    // A flush may hit a deleted data directory before the status thread notices it. Record the fault here, or the next
    // storaged would create a new directory.
    if let (Ended::Failed(..), Some(dir)) = (&ended, &data_dir)
        && dir.try_exists().is_ok_and(|is_there| !is_there)
    {
        disk_error::record_deletion(dir);
    }
    let ended = ended.after_fault(disk_error::first_fault());
    report_end(&board, data_dir.as_deref(), ended)
}

/// Publishes the exit reason on the status page. After a disk fault, also writes the fault marker to `data_dir`.
fn report_end(board: &BoardWriter, data_dir: Option<&Path>, ended: Ended) -> ExitCode {
    match ended {
        Ended::Stopped => ExitCode::Done,
        Ended::Ring(error) => board.ended_by(&error),
        Ended::Failed(ExitCode::DiskFault, why) => {
            // Update the status page first. Writing the marker may block for longer than the heartbeat timeout, and
            // this process may be killed meanwhile. The status page also makes consensusd transfer leadership
            // immediately.
            board.set(Gauge::DiskFault, 1);
            board.set(Gauge::DiskStalled, 1);
            board.set(Gauge::Ready, 0);
            let exit = board.ended(ExitCode::DiskFault, &why);
            if let Some(data_dir) = data_dir {
                fault_marker::leave(data_dir, &why);
            }
            exit
        }
        Ended::Failed(exit, why) => board.ended(exit, &why),
    }
}

fn failed(exit: ExitCode, error: &dyn std::fmt::Display) -> Ended {
    Ended::Failed(exit, error.to_string())
}

/// Starts the threads and monitors them until one exits. Sets `data_dir` once the directory is known to have no fault
/// marker.
fn serve(mut inheritance: Inheritance, config: &Config, data_dir: &mut Option<PathBuf>) -> Ended {
    match start(&mut inheritance, config, data_dir) {
        Ok(running) => running.watch(),
        Err(ended) => ended,
    }
}

struct Running {
    board: BoardWriter,
    status: BoardStatus,
    shards: Vec<(JoinHandle<Ended>, Arc<AtomicU64>)>,
    /// The threads of all readers.
    readers: Vec<JoinHandle<RingError>>,
    stop: Arc<AtomicBool>,
    signals: SignalFd,
}

fn start(inheritance: &mut Inheritance, config: &Config, checked_dir: &mut Option<PathBuf>) -> Result<Running, Ended> {
    let board = inheritance.board();
    // Block SIGTERM before spawning any thread, so that only the main thread handles it.
    let mut mask = SigSet::empty();
    mask.add(Signal::SIGTERM);
    mask.thread_block().map_err(|error| failed(ExitCode::Failed, &error))?;
    let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
        .map_err(|error| failed(ExitCode::Failed, &error))?;
    let data_dir = PathBuf::from(&config.server.data_dir);
    fault_marker::check(&data_dir)?;
    *checked_dir = Some(data_dir.clone());
    let store = heartbeat::beat_during(&board, || Store::open(store_options(config)))?;
    board.beat();
    let stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Acknowledged::new(board.clone());
    let mut opened = Vec::new();
    for number in 0..inheritance.topology().shards {
        let log_dir = data_dir.join("log").join(format!("shard-{number}"));
        let answers = Answers::new(inheritance.sender(Role::Consensus, Lane::Log(number)));
        let options = log_options(config, &answers, acknowledged.get(number));
        let mut log = open_shard_log(&log_dir, options, &store, &board, &signals)?;
        let request = offline_recovery::request(&data_dir).map_err(|error| {
            let what = format!("{}: {error}", data_dir.join(offline_recovery::REQUEST).display());
            failed(ExitCode::Io, &what)
        })?;
        if let Some(record) = request {
            log.index.records.insert(record.name.clone(), record);
        }
        let bell = inheritance.bell(Waiter::Shard(number));
        let parts = Parts {
            number,
            receiver: inheritance.receiver(Role::Consensus, Lane::Log(number)),
            answers: Arc::new(answers),
            ringer: inheritance.ringer(Waiter::Shard(number)),
            store: store.clone(),
            log,
            log_dir,
            config: config.clone(),
            board: board.clone(),
            acknowledged: acknowledged.clone(),
            turns: Arc::new(AtomicU64::new(0)),
            stop: stop.clone(),
        };
        opened.push((parts, bell));
    }
    // These checks must run before any shard reports its state to consensusd.
    let logs = opened.iter().map(|(parts, _)| &parts.log);
    consistency::check_orphans(&store, logs.clone(), &data_dir)?;
    consistency::drop_unlogged(&store, &logs)?;
    let mut shards = Vec::new();
    for (parts, bell) in opened {
        let turns = parts.turns.clone();
        let handle = std::thread::Builder::new()
            .name(format!("shard-{}", parts.number))
            .spawn(move || shard::run(parts, bell))
            .map_err(|error| Ended::no_thread(&error))?;
        shards.push((handle, turns));
    }
    let mut readers = Vec::new();
    for number in 0..inheritance.topology().readers {
        let lane = Lane::Read(number);
        let parts = reader::Parts {
            store: store.clone(),
            sender: inheritance.sender(Role::Gateway, lane),
            receiver: inheritance.receiver(Role::Gateway, lane),
            bell: inheritance.bell(Waiter::Reader(number)),
            ringer: inheritance.ringer(Waiter::Reader(number)),
        };
        let threads = reader::spawn(parts, &format!("reader-{number}"));
        readers.extend(threads.map_err(|error| Ended::no_thread(&error))?);
    }
    let status = status_page::start(board.clone(), store, data_dir);
    inheritance.ring_all_bells();
    Ok(Running { board, status: status.map_err(|error| Ended::no_thread(&error))?, shards, readers, stop, signals })
}

impl Running {
    /// Monitors the threads until one exits. Sends heartbeats while every shard makes progress and the state machines
    /// respond.
    fn watch(mut self) -> Ended {
        let mut last_turns: Vec<u64> = vec![0; self.shards.len()];
        let mut ready = false;
        loop {
            let turns: Vec<u64> = self.shards.iter().map(|(_, turns)| turns.load(Ordering::Relaxed)).collect();
            let all_turn = turns.iter().zip(&last_turns).all(|(now, last)| now > last);
            if self.status.is_recent() && all_turn {
                self.board.beat();
                if !std::mem::replace(&mut ready, true) {
                    self.board.set(Gauge::Ready, 1);
                }
            }
            last_turns = turns;
            if self.readers.iter().any(JoinHandle::is_finished)
                || self.shards.iter().any(|(shard, _)| shard.is_finished())
            {
                return self.join_ended();
            }
            if let Some(why) = disk_error::first_fault() {
                return Ended::Failed(ExitCode::DiskFault, why.to_owned());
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
            self.stop.store(true, Ordering::Release);
        }
    }

    fn join_ended(self) -> Ended {
        for (shard, _) in self.shards {
            if shard.is_finished() {
                return shard.join().unwrap_or_else(|payload| Ended::panicked("a shard", &*payload));
            }
        }
        for reader in self.readers {
            if reader.is_finished() {
                return match reader.join() {
                    Ok(error) => Ended::Ring(error),
                    Err(payload) => Ended::panicked("a reader", &*payload),
                };
            }
        }
        Ended::broken("expected a thread to have exited, but none has")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::testing::NodeInProcess;
    use nix::sys::stat::Mode;
    use std::fs::File;
    use std::time::Instant;

    /// STO-FAULT: writing the marker to a failing disk may block, and the process may be killed meanwhile.
    #[test]
    fn a_fault_is_shown_before_it_is_remembered() {
        let dir = tempfile::tempdir().unwrap();
        // Writing to a FIFO blocks until it has a reader.
        let mark = dir.path().join("DISK_FAULT");
        nix::unistd::mkfifo(&mark, Mode::S_IRUSR | Mode::S_IWUSR).unwrap();
        let node = NodeInProcess::small("{}");
        let board = node.attach(Role::Storage).board();
        let (writer, data_dir) = (board.clone(), dir.path().to_owned());
        let ending = std::thread::spawn(move || {
            let ended = Ended::Failed(ExitCode::DiskFault, "EIO".to_owned());
            report_end(&writer, Some(data_dir.as_path()), ended)
        });
        let began = Instant::now();
        while board.reader().get(Gauge::DiskFault) == 0 {
            assert!(began.elapsed() < Duration::from_secs(60), "the status page does not show the fault");
            std::thread::yield_now();
        }
        assert!(!ending.is_finished());
        // Open both ends of the FIFO to unblock readers and writers.
        let _open = File::options().read(true).write(true).open(&mark).unwrap();
        assert_eq!(ending.join().unwrap(), ExitCode::DiskFault);
    }
}
