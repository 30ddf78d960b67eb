//! Runs the main loop, on an executor or a thread.

use super::{BatchWriter, ExitReason, IdleTimer, MaintenanceJob, Next, ShardLoop, enqueue};
use crate::log::batch::RECORD_EXTRA_BYTES;
use crate::shard::threads::{Shared, start_apply};
use futures::StreamExt;
use futures::channel::mpsc::Receiver;
use mareedb_ipc::world::now;
use mareedb_ipc::{Doorbell, ExitCode, Gauge};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Maximum interval between loop iterations, which serve as proof of liveness.
pub(crate) const TURN_INTERVAL: Duration = Duration::from_millis(40);
/// Minimum time that the executor waits for a write before it looks for messages for a concurrent one.
const OVERLAP_DELAY: Duration = Duration::from_millis(1);
/// The same time after a fast write. A timer that expires before the next scheduler tick is costly in a virtual machine.
const FAST_OVERLAP_DELAY: Duration = Duration::from_millis(10);
/// The longest write that counts as fast.
const FAST_WRITE: Duration = Duration::from_millis(2);

/// Number of consecutive iterations after which the loop yields to other tasks.
const TURNS_IN_A_ROW: u32 = 4;
/// Interval at which latencies are published on the status page.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(500);

/// The runtime that drives the main loop.
pub(crate) trait Runtime {
    /// Waits until there is work or the next iteration is due. `oldest_write` is the age of the oldest write in flight.
    async fn wait(&mut self, oldest_write: Option<Duration>);
    /// Lets other tasks on the same thread run.
    async fn yield_now(&mut self);
}

/// An io_uring executor. Sleeping in it costs about ten system calls, so it runs only while a write is in flight.
pub(crate) struct Executor {
    pub(crate) doorbell: Doorbell,
    /// Signalled when a write completes.
    pub(crate) written: Receiver<()>,
    /// Whether the last write was fast.
    pub(crate) is_fast: bool,
}

impl Runtime for Executor {
    async fn wait(&mut self, oldest_write: Option<Duration>) {
        let Some(age) = oldest_write else {
            self.doorbell.wait(Some(TURN_INTERVAL));
            return;
        };
        // The doorbell is ignored meanwhile, because no new message can be acknowledged before this write. Only on a
        // slow disk is it worth starting the next write before this one completes.
        let limit = if self.is_fast { FAST_OVERLAP_DELAY } else { (age / 8).clamp(OVERLAP_DELAY, TURN_INTERVAL) };
        let started = now();
        let wake =
            glommio::timer::timeout(limit, async { Ok::<_, glommio::GlommioError<()>>(self.written.next().await) });
        let is_written = wake.await.is_ok();
        self.is_fast = is_written && age + now().saturating_duration_since(started) <= FAST_WRITE;
        if is_written {
            while self.written.try_recv().is_ok() {}
        }
    }

    async fn yield_now(&mut self) {
        glommio::executor().yield_task_queue_now().await;
    }
}

/// A dedicated thread that sleeps on the doorbell.
pub(crate) struct Thread(pub(crate) Doorbell);

impl Runtime for Thread {
    async fn wait(&mut self, _: Option<Duration>) {
        self.0.wait(Some(TURN_INTERVAL));
    }

    async fn yield_now(&mut self) {}
}

impl<W: BatchWriter> ShardLoop<W> {
    pub(in crate::shard) async fn run(mut self, mut runtime: impl Runtime, shared: &Shared) -> ExitReason {
        let exit_reason = self.run_turns(&mut runtime, shared).await;
        if matches!(exit_reason, ExitReason::Failed(ExitCode::Io | ExitCode::DiskFault, _)) {
            self.status_page.add(Gauge::IoErrors, 1);
        }
        exit_reason
    }

    async fn run_turns(&mut self, runtime: &mut impl Runtime, shared: &Shared) -> ExitReason {
        self.start();
        let mut idle = IdleTimer::new();
        let mut in_a_row = 0;
        let mut last_published = now();
        loop {
            if !self.applies.is_hung() {
                self.turns.fetch_add(1, Ordering::Relaxed);
            }
            let next = match self.turn().await {
                Ok(next) => next,
                Err(exit_reason) => return exit_reason,
            };
            // LIVE-14. Without a further thread, the job only waits longer.
            if self.applies.needs_thread()
                && let Err(error) = start_apply(shared)
            {
                tracing::debug!(%error, "cannot start a further apply thread");
            }
            if now().saturating_duration_since(last_published) > PUBLISH_INTERVAL {
                last_published = now();
                self.set.gauges.publish_latencies();
            }
            if self.set.is_stopping() && self.log.lock().in_flight() == 0 {
                return match self.close(runtime).await {
                    Ok(()) => ExitReason::Stopped,
                    Err(exit_reason) => exit_reason,
                };
            }
            idle.update(&self.log.lock());
            if next == Next::Turn {
                in_a_row += 1;
                // Started writes are submitted when this task yields. Each pass through the executor costs several
                // system calls, so yield only if the loop stays busy.
                if in_a_row == TURNS_IN_A_ROW {
                    in_a_row = 0;
                    runtime.yield_now().await;
                }
                continue;
            }
            in_a_row = 0;
            match self.close_if_idle(&mut idle).await {
                Ok(Next::Wait) => {}
                Ok(Next::Turn) => continue,
                Err(exit_reason) => return exit_reason,
            }
            runtime.wait(self.oldest_write()).await;
        }
    }

    fn oldest_write(&self) -> Option<Duration> {
        (self.log.lock().in_flight() > 0).then(|| self.writer.oldest_age())
    }

    /// Stops gracefully: logs commit positions or a closing mark, and flushes the state machines.
    async fn close(&mut self, runtime: &mut impl Runtime) -> Result<(), ExitReason> {
        // Commit positions must not be logged before the entries that they refer to.
        let commits = if self.pending.is_none() { self.take_commit_records() } else { Vec::new() };
        let closing = {
            let mut log = self.log.lock();
            if !commits.is_empty() && log.fits(RECORD_EXTRA_BYTES * commits.len()) {
                Some(log.append(commits).map_err(ExitReason::internal)?)
            } else {
                log.closing_batch()
            }
        };
        if let Some(write) = closing {
            self.write(write).await?;
        }
        enqueue(&self.threads.maintenance, MaintenanceJob::Finish)?;
        loop {
            self.turns.fetch_add(1, Ordering::Relaxed);
            self.process_reports()?;
            self.finish_writes()?;
            if self.reports.lock().finished && self.log.lock().in_flight() == 0 {
                self.set.gauges.publish_latencies();
                return Ok(());
            }
            runtime.wait(self.oldest_write()).await;
        }
    }
}
