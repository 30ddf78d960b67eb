//! The shard's main loop, which receives messages from the ring, writes them to the log, and acknowledges them in
//! order.

mod batching;
mod requests;
pub(super) mod run;

use super::Parts;
use super::apply_queue::{ApplyJob, ApplyQueue};
use super::responses::Responder;
use super::set::{FIRST_SHARD, ShardSet};
use super::threads::{Installed, MaintenanceJob, ReadJob, Reports, Shared, Threads};
use super::writer::{BatchWriter, Written};
use crate::exit::{ExitReason, exit_code_of};
use crate::log::batch::{RECORD_EXTRA_BYTES, Record};
use crate::log::{Log, Write};
use crate::state::Store;
use mareedb_config::Config;
use mareedb_ipc::wire::stable::log::LogEntry;
use mareedb_ipc::wire::storage::{FromStorage, StorageRequest, ToStorage};
use mareedb_ipc::wire::{GroupId, LogPosition, OperationId, ReplicaId};
use mareedb_ipc::world::{is_simulated, now};
use mareedb_ipc::{ExitCode, Gauge, Receiver, StatusPageWriter};
use mareedb_planted::planted;
use parking_lot::Mutex;
use requests::enqueue;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

/// Time after startup during which preparing the next segment's file is deferred.
const STARTUP: Duration = Duration::from_secs(1);
/// Idle time after which the log gets a closing mark.
const IDLE: Duration = Duration::from_millis(200);
/// A generous bound on the size of a batch, excluding its header and records.
const BATCH_EXTRA_BYTES: usize = 256;

/// An action to run once a batch is durable.
pub(super) struct Step {
    /// The position to which the ring's head advances, if the step comes from a message.
    pub(super) end: Option<u64>,
    /// The batch that must be durable first.
    pub(super) lsn: u64,
    pub(super) action: AfterDurable,
}

pub(super) enum AfterDurable {
    Operation,
    /// Sends the state to a new consensusd.
    Hello {
        attachment: u64,
        number: u64,
    },
    Request {
        request: u64,
        body: StorageRequest,
    },
    /// Completes a snapshot installation that is now recorded in the log.
    Installed(Installed),
    /// Removes the state of a replica whose drop is now recorded in the log.
    Dropped(GroupId, ReplicaId),
    /// Tells a further shard that its log is listed.
    Listed(u16),
}

/// Log records that come from the shard's threads.
pub(super) enum InternalRecord {
    Installed(Installed),
    Moved(GroupId, Vec<LogEntry>),
    /// A further shard has opened its log.
    Shard(u16),
}

/// The next batch, and the steps that follow once it is durable.
#[derive(Default)]
pub(super) struct Pending {
    pub(super) records: Vec<Record>,
    pub(super) steps: Vec<(Option<u64>, AfterDurable)>,
    bytes: usize,
}

/// A message that waits for its replica to be created, and blocks all later messages.
struct Creating {
    message: ToStorage,
    end: u64,
    bytes: usize,
    since: Instant,
    done: bool,
}

/// A replica whose state is being removed. It blocks all later messages, because the next may create another replica.
struct Dropping {
    /// The end of the message in the ring. LOG-15: the head passes it only once the state is gone, because consensusd may
    /// then create the group's next replica in another shard.
    end: u64,
    since: Instant,
}

/// The main loop's next action after an iteration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Turn,
    /// Sleep until there is more work.
    Wait,
}

/// The result of trying to place the pending records in a segment.
enum Placement {
    Fits(Write),
    /// The records must wait for this checkpoint, which starts the next segment.
    NewSegment(Write),
    /// The records must wait until the next segment can be started.
    Wait,
}

/// The shard's main loop, independent of its runtime and batch writer.
pub(super) struct ShardLoop<W> {
    number: u16,
    pub(super) receiver: Receiver,
    pub(super) responder: Arc<Responder>,
    pub(super) store: Store,
    pub(super) log: Arc<Mutex<Log>>,
    pub(super) config: Config,
    status_page: StatusPageWriter,
    set: Arc<ShardSet>,
    turns: Arc<AtomicU64>,
    applies: Arc<ApplyQueue>,
    pub(super) threads: Threads,
    pub(super) reports: Arc<Mutex<Reports>>,
    pub(super) writer: W,
    pub(super) queue: VecDeque<Step>,
    /// Records that wait for a segment.
    pub(super) pending: Option<Pending>,
    creating: Option<Creating>,
    dropping: Option<Dropping>,
    /// Whether the loss of this log would be detected. No message is received before that (LOG-14).
    is_listed: bool,
    /// Number of requests sent to the apply threads.
    pub(super) applies_sent: u64,
    /// Commit positions that are not in the log yet (LOG-9).
    pub(super) unlogged_commits: BTreeMap<GroupId, (OperationId, Option<LogPosition>)>,
    /// Whether to log the commit positions even if there are no other records.
    log_commits: bool,
    pub(super) internal: VecDeque<InternalRecord>,
    /// Whether entries are being moved to another segment.
    moving: bool,
    pending_since: Option<Instant>,
    /// The last values that were reported to the node's gauges.
    was_stalled: Option<bool>,
    file_bytes: u64,
    started: Instant,
}

impl<W: BatchWriter> ShardLoop<W> {
    /// Creates the main loop. It does nothing until [`ShardLoop::start`] is called.
    pub(super) fn new(shared: &Shared, parts: Parts, threads: Threads, writer: W) -> ShardLoop<W> {
        ShardLoop {
            number: shared.shard,
            receiver: parts.receiver,
            responder: shared.responder.clone(),
            store: shared.store.clone(),
            log: shared.log.clone(),
            config: parts.config,
            status_page: shared.status_page.clone(),
            set: parts.set,
            turns: parts.turns,
            applies: shared.applies.clone(),
            threads,
            reports: shared.reports.clone(),
            writer,
            queue: VecDeque::new(),
            pending: None,
            creating: None,
            dropping: None,
            is_listed: shared.shard == FIRST_SHARD,
            applies_sent: 0,
            unlogged_commits: BTreeMap::new(),
            log_commits: false,
            internal: VecDeque::new(),
            moving: false,
            pending_since: None,
            was_stalled: None,
            file_bytes: 0,
            started: now(),
        }
    }

    /// Resumes interrupted snapshot installations and has the first shard list a further log. Call this before the
    /// first iteration.
    pub(super) fn start(&mut self) {
        self.complete_installs();
        if self.number != FIRST_SHARD {
            self.store.add_log();
            planted!(LogUnlisted => self.is_listed = true);
            self.set.report(FIRST_SHARD, |reports| reports.logs_to_list.push(self.number));
        }
    }

    /// RAFT-10: logs installed snapshots that a crash left unrecorded, so that consensusd never starts from a log that
    /// is behind the state or conflicts with it. The other possible cause, a missing end of the log, was ruled out
    /// before the log was sealed (LOG-10).
    fn complete_installs(&mut self) {
        planted!(InstallUnlogged => return);
        let log = self.log.lock();
        for (&group, _) in log.index.replicas() {
            if let Some(meta) = self.store.persisted(group)
                && meta.last_applied.is_some_and(|at| log.index.is_missing(group, at))
            {
                let request = None;
                self.internal.push_back(InternalRecord::Installed(Installed { request, group, meta }));
            }
        }
    }

    /// Logs commit positions, then a mark, once the log is idle.
    pub(super) async fn close_if_idle(&mut self, idle: &mut IdleTimer) -> Result<Next, ExitReason> {
        if now().saturating_duration_since(idle.since) <= IDLE || self.pending.is_some() {
            return Ok(Next::Wait);
        }
        idle.since = now();
        if !self.unlogged_commits.is_empty() && self.may_write() {
            self.log_commits = true;
            return Ok(Next::Turn);
        }
        let closing = self.log.lock().closing_batch();
        if let Some(write) = closing {
            self.write(write).await?;
        }
        Ok(Next::Wait)
    }

    /// Runs one iteration of the main loop.
    pub(super) async fn turn(&mut self) -> Result<Next, ExitReason> {
        self.process_reports()?;
        self.finish_writes()?;
        self.publish_stall();
        self.release()?;
        let stopping = self.set.is_stopping();
        let idle = stopping || self.write_next().await? == Next::Wait;
        // Release again, for messages that needed no write.
        self.release()?;
        self.manage_segments()?;
        let flushed = self.responder.flush()?;
        // The doorbell rings when a write, file operation or replica operation completes.
        let blocked = self.pending.is_some() || self.is_blocked();
        let receives = !stopping && !blocked && self.may_write();
        if idle && flushed && (!receives || self.receiver.arm()?) { Ok(Next::Wait) } else { Ok(Next::Turn) }
    }

    /// Returns whether the next message has to wait for another thread.
    fn is_blocked(&self) -> bool {
        self.creating.is_some() || self.dropping.is_some() || !self.is_listed
    }

    fn process_reports(&mut self) -> Result<(), ExitReason> {
        // This includes corruption that a reader thread found.
        if let Some(damage) = self.store.damage() {
            return Err(damage.into());
        }
        if self.number == FIRST_SHARD && self.store.take_partitions_changed() {
            self.responder.send(&FromStorage::PartitionsChanged);
        }
        if self.number == FIRST_SHARD
            && let Some(groups) = self.store.take_changed_chains()
        {
            self.responder.send(&FromStorage::ChainsChanged(groups));
        }
        let mut reports = self.reports.lock();
        if let Some(exit_reason) = reports.failed.take() {
            return Err(exit_reason);
        }
        let installed = reports.installed.drain(..).map(InternalRecord::Installed);
        self.internal.extend(installed);
        if let Some(moved) = reports.moved.take() {
            let moved = moved.into_iter();
            self.internal.extend(moved.map(|(group, entries)| InternalRecord::Moved(group, entries)));
            self.moving = false;
        }
        if std::mem::take(&mut reports.replica_created)
            && let Some(creating) = &mut self.creating
        {
            creating.done = true;
        }
        if std::mem::take(&mut reports.replica_dropped)
            && let Some(Dropping { end, .. }) = self.dropping.take()
        {
            self.receiver.release(end);
        }
        self.internal.extend(reports.logs_to_list.drain(..).map(InternalRecord::Shard));
        self.is_listed |= reports.is_listed;
        Ok(())
    }

    fn finish_writes(&mut self) -> Result<(), ExitReason> {
        while let Some(Written { lsn, elapsed, result }) = self.writer.next_written() {
            if let Err(error) = result {
                return Err(ExitReason::Failed(
                    exit_code_of(&error),
                    format!("cannot write batch {lsn} to the log: {error}"),
                ));
            }
            self.set.gauges.record_write(elapsed);
            self.status_page.add(Gauge::Flushes, 1);
            self.log.lock().written(lsn);
        }
        Ok(())
    }

    fn publish_stall(&mut self) {
        let creating = self.creating.as_ref().map(|creating| creating.since);
        let dropping = self.dropping.as_ref().map(|dropping| dropping.since);
        let since = [self.pending_since, creating, dropping].into_iter().flatten().min();
        let waited = since.map_or(Duration::ZERO, |at| now().saturating_duration_since(at));
        let longest = self.writer.oldest_age().max(waited);
        let stalled = longest.as_millis() > u128::from(self.config.storage.stall_limit_ms);
        if self.was_stalled.replace(stalled) != Some(stalled) {
            self.set.gauges.set_stalled(self.number, stalled);
        }
    }

    /// Acknowledges durable messages by moving the ring's head past them (LOG-1).
    fn release(&mut self) -> Result<(), ExitReason> {
        let durable = self.log.lock().durable();
        planted!(HeadBeforeDurable => let durable = self.log.lock().issued());
        let mut published = false;
        while let Some(step) = self.queue.front()
            && step.lsn <= durable
        {
            if matches!(step.action, AfterDurable::Hello { .. }) && !self.is_settled(durable) {
                break;
            }
            if !published {
                self.set.acknowledged.set(self.number, durable);
                published = true;
            }
            let Some(step) = self.queue.pop_front() else {
                break;
            };
            match step.action {
                AfterDurable::Operation => {}
                AfterDurable::Hello { attachment, number } => {
                    self.send_recovered(attachment, number);
                }
                AfterDurable::Request { request, body } => self.dispatch(request, body)?,
                AfterDurable::Installed(installed) => {
                    enqueue(&self.threads.maintenance, MaintenanceJob::Installed(installed))?;
                }
                AfterDurable::Dropped(group, replica) => self.applies.push(group, ApplyJob::Drop(replica)),
                AfterDurable::Listed(shard) => self.set.report(shard, |reports| reports.is_listed = true),
            }
            if let Some(end) = step.end {
                self.receiver.release(end);
            }
        }
        Ok(())
    }

    fn may_write(&self) -> bool {
        self.writer.has_capacity() && !self.log.lock().is_checkpoint_in_flight()
    }

    async fn write_next(&mut self) -> Result<Next, ExitReason> {
        if !self.may_write() {
            return Ok(Next::Wait);
        }
        let mut pending = match self.pending.take() {
            Some(pending) => pending,
            None => self.collect_batch()?,
        };
        if pending.records.is_empty() {
            let drained = pending.steps.is_empty();
            self.queue_steps(pending.steps);
            return Ok(if drained { Next::Wait } else { Next::Turn });
        }
        match self.place(&mut pending)? {
            Placement::Fits(write) => {
                self.pending_since = None;
                self.status_page.add(Gauge::LogBytes, write.bytes.len() as u64);
                self.write(write).await?;
                self.queue_steps(pending.steps);
                Ok(Next::Turn)
            }
            Placement::NewSegment(write) => {
                self.pending = Some(pending);
                self.write(write).await?;
                Ok(Next::Wait)
            }
            Placement::Wait => {
                self.pending_since.get_or_insert_with(now);
                self.pending = Some(pending);
                Ok(Next::Wait)
            }
        }
    }

    fn place(&self, pending: &mut Pending) -> Result<Placement, ExitReason> {
        // Encoded records are slightly larger than their messages.
        let records = RECORD_EXTRA_BYTES * pending.records.len();
        let need = pending.bytes + records + BATCH_EXTRA_BYTES;
        let mut log = self.log.lock();
        if log.fits(need) {
            let write = log.append(std::mem::take(&mut pending.records)).map_err(ExitReason::internal)?;
            return Ok(Placement::Fits(write));
        }
        if !log.fits_empty(need) {
            return Err(ExitReason::Failed(
                ExitCode::Config,
                format!("a batch of {need} bytes does not fit into a log segment: raise storage.segment_bytes"),
            ));
        }
        // A segment may start only when all earlier batches are durable (LOG-4).
        let checkpoint = (log.in_flight() == 0).then(|| log.begin_segment()).flatten();
        Ok(checkpoint.map_or(Placement::Wait, Placement::NewSegment))
    }

    fn queue_steps(&mut self, steps: Vec<(Option<u64>, AfterDurable)>) {
        let lsn = self.log.lock().issued();
        self.queue.extend(steps.into_iter().map(|(end, action)| Step { end, lsn, action }));
    }

    async fn write(&mut self, write: Write) -> Result<(), ExitReason> {
        let segment = write.location.segment;
        if let Err(error) = self.writer.open(segment).await {
            let reason = format!("{}: {error}", self.writer.segment_name(segment));
            return Err(ExitReason::Failed(exit_code_of(&error), reason));
        }
        self.writer.start(write);
        Ok(())
    }

    /// Recycles old segments and prepares the file for the next one.
    fn manage_segments(&mut self) -> Result<(), ExitReason> {
        let mut log = self.log.lock();
        log.recycle();
        let file_bytes = log.file_bytes();
        if std::mem::replace(&mut self.file_bytes, file_bytes) != file_bytes {
            self.set.gauges.set_file_bytes(self.number, file_bytes);
        }
        // Just after a restart, other work is more urgent than preparing the next file.
        let starting = now().saturating_duration_since(self.started) < STARTUP
            && log.used_bytes() < self.config.storage.segment_bytes / 4;
        let surplus = log.delete_surplus();
        let prepare = if starting { None } else { log.prepare() };
        // The simulation's disk stores no hints. The log's crash tests cover them.
        let hints = log.hint_work().filter(|_| !is_simulated());
        let file_work = [hints, log.segment_start_work(), surplus, prepare];
        // Run one move at a time, and none while the previous one waits to be logged.
        let idle = !self.moving && self.internal.is_empty() && self.pending.is_none();
        let cold = if idle { log.plan_cold_moves() } else { Vec::new() };
        drop(log);
        for work in file_work.into_iter().flatten() {
            enqueue(&self.threads.files, work)?;
        }
        if !cold.is_empty() {
            self.moving = true;
            enqueue(&self.threads.read, ReadJob::Cold(cold))?;
        }
        Ok(())
    }
}

/// Tracks the time since the last batch was issued. Requests that write nothing do not reset it.
pub(super) struct IdleTimer {
    since: Instant,
    last_lsn: u64,
}

impl IdleTimer {
    pub(super) fn new() -> IdleTimer {
        IdleTimer { since: now(), last_lsn: 0 }
    }

    /// Resets the timer if a batch was issued. Call this after each loop iteration.
    pub(super) fn update(&mut self, log: &Log) {
        let last_lsn = log.issued();
        if last_lsn != self.last_lsn {
            (self.since, self.last_lsn) = (now(), last_lsn);
        }
    }
}
