//! Runs the main loop, on an executor or a thread.

use super::{BatchWriter, Ended, IdleTimer, MaintenanceJob, Next, ShardLoop, enqueue};
use crate::log::batch::RECORD_EXTRA_BYTES;
use futures::StreamExt;
use futures::channel::mpsc::Receiver;
use mareedb_ipc::world::now;
use mareedb_ipc::{Bell, ExitCode, Gauge};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The loop turns at least so often, to prove that it runs.
const TURN_INTERVAL: Duration = Duration::from_millis(40);
/// After so many turns other tasks run.
const TURNS_IN_A_ROW: u32 = 4;
/// How often latencies are shown on the board.
const SHOW_INTERVAL: Duration = Duration::from_millis(500);

/// What the main loop runs on.
pub(crate) trait Runtime {
    /// Waits until the doorbell rings, or a turn is due. Several rings wake it once.
    async fn wait(&mut self);
    /// Lets other tasks on the same thread run.
    async fn yield_now(&mut self);
}

/// An executor over io_uring, where another task reads the doorbell.
pub(crate) struct Executor(pub(crate) Receiver<()>);

impl Runtime for Executor {
    async fn wait(&mut self) {
        let wake =
            glommio::timer::timeout(TURN_INTERVAL, async { Ok::<_, glommio::GlommioError<()>>(self.0.next().await) });
        if wake.await.is_ok() {
            while self.0.try_recv().is_ok() {}
        }
    }

    async fn yield_now(&mut self) {
        glommio::executor().yield_task_queue_now().await;
    }
}

/// A thread of its own, which sleeps on the doorbell.
pub(crate) struct Thread(pub(crate) Bell);

impl Runtime for Thread {
    async fn wait(&mut self) {
        self.0.wait(Some(TURN_INTERVAL));
    }

    async fn yield_now(&mut self) {}
}

impl<W: BatchWriter> ShardLoop<W> {
    pub(crate) async fn run(mut self, mut runtime: impl Runtime) -> Ended {
        let ended = self.run_turns(&mut runtime).await;
        if matches!(ended, Ended::Failed(ExitCode::Io | ExitCode::DiskFault, _)) {
            self.board.add(Gauge::IoErrors, 1);
        }
        ended
    }

    async fn run_turns(&mut self, runtime: &mut impl Runtime) -> Ended {
        self.begin();
        let mut idle = IdleTimer::new();
        let mut in_a_row = 0;
        let mut shown = now();
        loop {
            self.turns.fetch_add(1, Ordering::Relaxed);
            let next = match self.turn().await {
                Ok(next) => next,
                Err(ended) => return ended,
            };
            if now().saturating_duration_since(shown) > SHOW_INTERVAL {
                shown = now();
                self.latencies.show(&self.board);
            }
            if self.stop.load(Ordering::Acquire) && self.log.lock().in_flight() == 0 {
                return match self.close(runtime).await {
                    Ok(()) => Ended::Stopped,
                    Err(ended) => ended,
                };
            }
            idle.update(&self.log.lock());
            if next == Next::Turn {
                in_a_row += 1;
                // Writes that were begun are submitted when this task waits. Each pass through the executor costs several system calls:
                // so it runs in between only when the turns do not end.
                if in_a_row == TURNS_IN_A_ROW {
                    in_a_row = 0;
                    runtime.yield_now().await;
                }
                continue;
            }
            in_a_row = 0;
            match self.close_quiet(&mut idle).await {
                Ok(Next::Wait) => {}
                Ok(Next::Turn) => continue,
                Err(ended) => return ended,
            }
            runtime.wait().await;
        }
    }

    /// Stops gracefully: logs commit positions or a closing mark, and flushes the state machines.
    async fn close(&mut self, runtime: &mut impl Runtime) -> Result<(), Ended> {
        // Not before the entries that they name.
        let commits = if self.pending.is_none() { self.take_commit_records() } else { Vec::new() };
        let closing = {
            let mut log = self.log.lock();
            if !commits.is_empty() && log.fits(RECORD_EXTRA_BYTES * commits.len()) {
                Some(log.take(commits).map_err(Ended::broken)?)
            } else {
                log.closing()
            }
        };
        if let Some(write) = closing {
            self.write(write).await?;
        }
        enqueue(&self.threads.maintenance, MaintenanceJob::Finish)?;
        loop {
            self.turns.fetch_add(1, Ordering::Relaxed);
            self.take_reports()?;
            self.finish_writes()?;
            if self.reports.lock().finished && self.log.lock().in_flight() == 0 {
                self.latencies.show(&self.board);
                return Ok(());
            }
            runtime.wait().await;
        }
    }
}
