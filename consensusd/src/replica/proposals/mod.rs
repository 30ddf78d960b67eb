//! Flow control for proposals: batches commands, stamps them and submits them to Raft.
//!
//! All queued commands are proposed together, in order. Commands in flight, from submission to outcome, are limited to
//! a quarter of the log ring, and none is proposed while half of the ring is waiting for the disk. Otherwise Raft would
//! block on ring space and could neither vote nor send heartbeats. Up to another quarter of the ring's size is queued
//! here, and further commands are rejected with `Overloaded`.

mod holds;
mod own_entries;
mod pacer;

pub use own_entries::FirstEntry;
pub use pacer::Pacer;

use super::tickets::long_holds::LongHolds;
use super::tickets::pending::PendingBatches;
use super::tickets::stamper::{Stamper, Turn};
use super::tickets::{self, Tickets};
use super::write_trace::{Slowest, WriteTracer};
use crate::clock::Clock;
use crate::gateway_replies::{Call, GatewayReplies};
use crate::group::Proposal;
use crate::raft::{Proposed, Raft};
use crate::rpc::PeerRpc;
use crate::rpc::command_limit::{EffectiveLimit, LimitSource};
use crate::rpc::round_trips::Distance;
use crate::rt::{self, Thread};
use crate::storage::log_link::LogLink;
use bytes::Bytes;
use futures::future::{Either, select};
use futures::stream::{BoxStream, Skip};
use futures::{Stream, StreamExt};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Stamp, encode_command};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::world::min_level;
use mareedb_planted::planted;
use pacer::Wave;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// In-flight bytes are counted in units of this size.
const UNIT: usize = 64;
/// With fewer commands than this in flight, new ones are proposed immediately.
const BUSY_COMMANDS: usize = 8;
/// The longest time that commands wait for their batch to grow.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(5);
/// The same limit once the keys are split. A wave then needs a ticket and is divided among the partitions, so it costs
/// several times as much as one batch.
const SPLIT_BATCH_DELAY_MAX: Duration = Duration::from_millis(20);

/// A group's proposal queue. Clones share the same queue.
#[derive(Clone)]
pub struct Proposals(Arc<Shared>);

struct Shared {
    raft: Raft,
    link: Arc<LogLink>,
    rpc: Arc<PeerRpc>,
    replies: Arc<GatewayReplies>,
    clock: Arc<dyn Clock>,
    pacer: Pacer,
    first_entry: FirstEntry,
    /// The last term in which this node's first entry as leader was applied.
    first_entry_term: tokio::sync::Mutex<u64>,
    /// The instant up to which this leader has recorded elapsed time in the log.
    logged_until: Mutex<Instant>,
    in_flight: Arc<Semaphore>,
    units_max: usize,
    queue: Mutex<Queue>,
    /// Notified when commands are queued or completed.
    queue_changed: Notify,
    /// The unreported limit that the last warning was about. Used to suppress repeated warnings.
    warned_of: Mutex<Option<LimitSource>>,
    slowest: Arc<Slowest>,
    stamper: Stamper,
    /// Whether a task is resolving the holds.
    has_hold_timer: AtomicBool,
    long_holds: Mutex<LongHolds>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Proposal>,
    units: usize,
    running: bool,
    /// The wave of the oldest queued command.
    wave: Option<Arc<Wave>>,
    /// The number of commands in the waves in which this group has a batch without an outcome. It does not depend on
    /// the outcomes in other groups, which may be slow or unavailable.
    proposed: usize,
}

impl Queue {
    /// Returns whether any command is queued or in flight.
    fn is_busy(&self) -> bool {
        self.running || self.proposed > 0
    }

    /// Returns when the queued commands must be proposed, if they are still few compared with those in flight.
    fn grows_until(&self, units_max: usize, delay_max: Duration) -> Option<Instant> {
        let commands = self.wave.as_ref().map_or(0, |wave| wave.commands()).max(self.waiting.len());
        let is_small = commands < self.proposed && self.units < units_max / 16;
        let oldest = self.waiting.front().filter(|_| is_small && self.proposed >= BUSY_COMMANDS)?;
        Some(oldest.arrived + delay_max)
    }
}

/// Commands that are proposed together.
struct Batch {
    proposals: Vec<Proposal>,
    units: usize,
    /// The number of commands in the batch's wave.
    wave_commands: usize,
}

impl Shared {
    /// Returns whether round trips, rather than CPU time, decide how long a write takes.
    fn has_distant_peer(&self) -> bool {
        self.rpc.distance() > if self.stamper.needs_tickets() { tickets::NEAR } else { Distance::Local }
    }

    /// Returns the error for a command of `bytes` bytes, or `None` if it is within the limit.
    fn size_error(&self, limit: &EffectiveLimit, bytes: usize) -> Option<ConsensusError> {
        let reason = limit.rejection_reason(bytes)?;
        if !matches!(limit.source, LimitSource::Unreported(_)) {
            return Some(ConsensusError::TooLarge(reason));
        }
        let reported = self.rpc.command_limit().reported();
        if let Some(reason) = reported.rejection_reason(bytes) {
            return Some(ConsensusError::TooLarge(reason));
        }
        // The member may be starting and about to report its limit. Until then, gatewayd keeps retrying the command.
        let before = self.warned_of.lock().replace(limit.source.clone());
        if before.as_ref() != Some(&limit.source) {
            tracing::warn!(%reason, "a command is waiting for a member to report its size limit");
        }
        Some(ConsensusError::NotReady)
    }
}

/// Returns the cost of an in-flight command in units, including the entry overhead.
fn units(command: &Bytes) -> usize {
    command.len() / UNIT + 2
}

impl Proposals {
    /// Creates an empty proposal queue for a group.
    pub fn new(
        raft: Raft,
        link: Arc<LogLink>,
        rpc: Arc<PeerRpc>,
        replies: Arc<GatewayReplies>,
        clock: Arc<dyn Clock>,
        pacer: Pacer,
        first_entry: FirstEntry,
    ) -> Proposals {
        let quarter = usize::try_from(link.capacity() / 4).unwrap_or(usize::MAX >> 4);
        let units_max = (quarter / UNIT).clamp(1, u32::MAX as usize);
        let stamper = Stamper::new(first_entry.group, raft.holds().clone());
        Proposals(Arc::new(Shared {
            raft,
            link,
            rpc,
            replies,
            clock,
            pacer,
            first_entry,
            first_entry_term: tokio::sync::Mutex::default(),
            logged_until: Mutex::new(rt::now()),
            in_flight: Arc::new(Semaphore::new(units_max)),
            units_max,
            queue: Mutex::default(),
            queue_changed: Notify::new(),
            warned_of: Mutex::default(),
            slowest: Arc::default(),
            stamper,
            has_hold_timer: AtomicBool::new(false),
            long_holds: Mutex::default(),
        }))
    }

    /// Makes this group's writes take tickets as soon as the keys are split.
    pub fn set_tickets(&self, tickets: Tickets) {
        self.0.stamper.set_tickets(tickets);
    }

    /// Returns the batches for which reads have to wait.
    pub(super) fn pending(&self) -> PendingBatches {
        self.0.stamper.pending().clone()
    }

    /// Returns the thread on which the methods that propose must run.
    pub fn thread(&self) -> &Thread {
        self.0.raft.thread()
    }

    /// Returns the time that revisions follow.
    pub(super) fn time(&self) -> Revision {
        self.0.clock.revision()
    }

    /// Queues the commands received in one wake-up. Each call gets exactly one reply.
    pub fn add(&self, proposals: Vec<Proposal>) {
        let me = &self.0;
        let mut rejected: Vec<(Call, ConsensusError)> = Vec::new();
        let limit = me.rpc.command_limit().effective();
        let mut queue = me.queue.lock();
        let queued_before = queue.waiting.len();
        for proposal in proposals {
            let units = units(&proposal.command);
            if let Some(reason) = me.size_error(&limit, proposal.command.len()) {
                rejected.push((proposal.call, reason));
            } else if queue.units > 0 && queue.units + units > me.units_max {
                rejected.push((proposal.call, ConsensusError::Overloaded));
            } else {
                queue.units += units;
                queue.waiting.push_back(proposal);
            }
        }
        if queue.waiting.len() > queued_before {
            let wave = me.pacer.add(queue.waiting.len() - queued_before);
            queue.wave.get_or_insert(wave);
        }
        let start = !queue.waiting.is_empty() && !std::mem::replace(&mut queue.running, true);
        drop(queue);
        me.queue_changed.notify_waiters();
        for (call, reason) in rejected {
            me.replies.proposed(call, Err(reason));
        }
        if start {
            let me = self.clone();
            self.thread().spawn(async move { me.run().await });
        }
    }

    /// Rejects all queued proposals. Called when the group stops.
    pub fn reject_queued(&self) {
        let waiting = std::mem::take(&mut self.0.queue.lock().waiting);
        self.reject(waiting, &ConsensusError::NotReady);
    }

    fn reject(&self, proposals: impl IntoIterator<Item = Proposal>, reason: &ConsensusError) {
        for Proposal { call, .. } in proposals {
            self.0.replies.proposed(call, Err(reason.clone()));
        }
    }

    fn take_elapsed_ms(&self, now: Instant) -> u32 {
        let mut logged_until = self.0.logged_until.lock();
        let elapsed = now.saturating_duration_since(*logged_until).as_millis();
        let elapsed = u32::try_from(elapsed).unwrap_or(u32::MAX);
        *logged_until += Duration::from_millis(elapsed.into());
        elapsed
    }

    async fn run(&self) {
        let me = &self.0;
        loop {
            self.wait_for_batch().await;
            me.link.uncongested().await;
            let Some(batch) = self.next_batch() else {
                return;
            };
            let permits = u32::try_from(batch.units.min(me.units_max)).unwrap_or(u32::MAX);
            let Ok(permit) = me.in_flight.clone().acquire_many_owned(permits).await else {
                return;
            };
            // Between distant nodes, the next batch must not wait for this one's ticket before it requests its own.
            // Between close ones, that wait is short and lets the batch grow.
            if me.stamper.needs_tickets() && me.has_distant_peer() {
                let proposals = self.clone();
                rt::spawn(async move { proposals.propose(batch, permit).await });
            } else {
                self.propose(batch, permit).await;
            }
        }
    }

    /// Lets a batch grow under load. Replicating one costs as much CPU time as about ten small commands in it.
    async fn wait_for_batch(&self) {
        let me = &self.0;
        let Some(wave) = me.queue.lock().wave.clone() else { return };
        let delay_max = if me.stamper.needs_tickets() { SPLIT_BATCH_DELAY_MAX } else { BATCH_DELAY_MAX };
        // With distant nodes, many commands are in flight even while the CPUs are idle.
        while !me.has_distant_peer() {
            let changed = pin!(me.queue_changed.notified());
            let until = me.queue.lock().grows_until(me.units_max, delay_max);
            let Some(left) = until.and_then(|until| until.checked_duration_since(rt::now())) else { break };
            let started = pin!(wave.started());
            if !matches!(rt::timeout(left, select(started, changed)).await, Ok(Either::Right(_))) {
                break;
            }
        }
        wave.start();
    }

    /// Dequeues the next batch. It uses at most half of the in-flight budget, so that one batch can be prepared while
    /// another is in flight.
    fn next_batch(&self) -> Option<Batch> {
        let mut queue = self.0.queue.lock();
        let mut batch = Vec::new();
        let mut total = 0;
        while let Some(proposal) = queue.waiting.front() {
            let units = units(&proposal.command);
            if !batch.is_empty() && total + units > self.0.units_max / 2 {
                break;
            }
            total += units;
            batch.extend(queue.waiting.pop_front());
        }
        queue.units = if queue.waiting.is_empty() { 0 } else { queue.units.saturating_sub(total) };
        queue.running = !batch.is_empty();
        let wave_commands = queue.wave.take().map_or(0, |wave| wave.commands()).max(batch.len());
        if !queue.waiting.is_empty() {
            queue.wave = Some(self.0.pacer.add(0));
        }
        (!batch.is_empty()).then_some(Batch { proposals: batch, units: total, wave_commands })
    }

    async fn propose(&self, batch: Batch, permit: OwnedSemaphorePermit) {
        let (me, Batch { proposals: batch, wave_commands, .. }) = (&self.0, batch);
        // Read the time before checking leadership, so that this node is known to have been the leader until then.
        let now = rt::now();
        if !me.raft.is_leader() {
            let leader = me.raft.leader_node();
            self.reject(batch, &ConsensusError::NotLeader { leader });
            return;
        }
        if !self.write_first_entry().await {
            self.reject(batch, &ConsensusError::NotLeader { leader: None });
            return;
        }
        // MIG-3: the first entry has been applied, so the level is current.
        let is_migrated = me.raft.holds().get().level >= min_level();
        planted!(ServesBeforeRaise => let is_migrated = true);
        if !is_migrated {
            return self.reject(batch, &ConsensusError::NotReady);
        }
        let turn = match me.stamper.needs_tickets() {
            false => me.stamper.turn().await,
            true => match me.stamper.turn_with_ticket(&me.raft, me.clock.revision()).await {
                Ok(turn) => turn,
                Err(error) => return self.reject(batch, &error),
            },
        };
        // ONCE-2: the client of an expired command may have given up and written a newer value. Commands that pass this
        // check are appended before any that arrive later.
        let in_time = |proposal: &Proposal| {
            planted!(LateProposed => return true);
            !proposal.deadline.has_passed()
        };
        let (batch, late): (Vec<Proposal>, Vec<Proposal>) = batch.into_iter().partition(in_time);
        self.reject(late, &ConsensusError::NotReady);
        if batch.is_empty() {
            return;
        }
        let (calls, commands): (Vec<(Call, Instant)>, Vec<Bytes>) =
            batch.into_iter().map(|proposal| ((proposal.call, proposal.arrived), proposal.command)).unzip();
        match self.append(&turn, commands.into_iter(), self.take_elapsed_ms(now)).await {
            Ok(results) => {
                let (proposals, in_flight) = (self.clone(), turn.end());
                me.queue.lock().proposed += wave_commands;
                let steps = WriteTracer::new(me.raft.clone(), me.slowest.clone());
                rt::spawn(async move {
                    let me = &proposals.0;
                    let results = results.map(|proposed| me.stamper.retry_if_rejected(proposed));
                    reply_to_all(&me.replies, calls, results, steps).await;
                    drop(in_flight);
                    proposals.watch_holds();
                    me.queue.lock().proposed -= wave_commands;
                    me.queue_changed.notify_waiters();
                    drop(permit);
                });
            }
            Err(fatal) => {
                tracing::error!(%fatal, "failed to propose commands");
                for (call, _) in calls {
                    me.replies.proposed(call, Err(ConsensusError::Uncertain));
                }
            }
        }
    }

    /// Proposes the turn's decisions and then these commands, of which either all or none are appended. Returns the
    /// results of the commands.
    async fn append(
        &self,
        turn: &Turn<'_>,
        commands: impl Iterator<Item = Bytes>,
        mut elapsed_ms: u32,
    ) -> Result<Skip<BoxStream<'static, Proposed>>, String> {
        let mut stamp = |ticket, command: Bytes| {
            Stamp { revision: self.time(), elapsed_ms: std::mem::take(&mut elapsed_ms) }.prepend_with(ticket, &command)
        };
        let mut entries = Vec::from_iter(turn.finishes.iter().map(|finish| stamp(None, encode_command(finish))));
        entries.extend(commands.map(|command| stamp(turn.ticket, command)));
        Ok(self.0.raft.propose_all(entries.into_iter()).await?.skip(turn.finishes.len()))
    }
}

async fn reply_to_all(
    replies: &GatewayReplies,
    calls: Vec<(Call, Instant)>,
    mut results: impl Stream<Item = Proposed> + Unpin,
    mut steps: WriteTracer,
) {
    let mut calls = calls.into_iter();
    while let Some(Proposed { result, index }) = results.next().await {
        let Some((call, arrived)) = calls.next() else {
            return;
        };
        let steps = index.and_then(|index| steps.trace(index, arrived));
        replies.proposed_with_steps(call, result, steps);
    }
    for (call, _) in calls {
        replies.proposed(call, Err(ConsensusError::Uncertain));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::HybridClock;
    use crate::rpc::command_limit::CommandLimit;
    use crate::testing::{Follower, ME};
    use mareedb_ipc::testing::NodeInProcess;
    use mareedb_ipc::wire::gateway::Deadline;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::stable::command::Rules;
    use mareedb_ipc::{Channel, Outbox, Role};
    use std::collections::BTreeSet;

    #[test]
    fn only_a_small_batch_under_load_waits_to_grow() {
        let node = NodeInProcess::small("{}");
        let sender = node.attach(Role::Consensus).sender(Role::Gateway, Channel::Client);
        let (replies, arrived) = (GatewayReplies::new([Outbox::for_sender(&sender, || {})]), rt::now());
        let deadline = Deadline::after(0, Duration::ZERO);
        let grows_until = |waiting, in_wave, units, proposed| {
            let waiting = (0..waiting).map(|call| Proposal {
                call: replies.call(0, call),
                command: Bytes::new(),
                deadline,
                arrived,
            });
            let wave = Some(Pacer::default().add(in_wave));
            Queue { waiting: waiting.collect(), units, running: true, wave, proposed }
                .grows_until(1600, BATCH_DELAY_MAX)
        };
        assert_eq!(grows_until(5, 20, 10, 30), Some(arrived + BATCH_DELAY_MAX));
        assert_eq!(grows_until(1, 1, 2, 3), None, "the load is light");
        assert_eq!(grows_until(30, 0, 60, 30), None, "the batch has enough commands");
        assert_eq!(grows_until(5, 30, 10, 30), None, "the wave has enough commands");
        assert_eq!(grows_until(1, 1, 100, 30), None, "waiting could fill the queue");
    }

    /// A member that has not reported its limit may be about to do so, so it must not cause a permanent rejection.
    #[tokio::test]
    async fn a_command_above_an_assumed_limit_is_not_too_large() {
        let follower = Follower::start().await;
        let node = NodeInProcess::small("{}");
        let mut consensus = node.attach(Role::Consensus);
        let mut sender = consensus.sender(Role::Gateway, Channel::Client);
        let outbox = Outbox::for_sender(&sender, || {});
        let replies = GatewayReplies::new([outbox.clone()]);
        let peer = consensus.sender(Role::Gateway, Channel::Peer);
        let peer = Outbox::for_sender(&peer, || {});
        let rpc = PeerRpc::new(peer.clone(), peer, CommandLimit::new(4 << 20, 4 << 20));
        let log = consensus.sender(Role::Storage, Channel::Log(0));
        let proposals = Proposals::new(
            follower.replica.raft().clone(),
            LogLink::new(log, Arc::default()),
            rpc.clone(),
            replies.clone(),
            Arc::new(HybridClock::new(500, 0)),
            Pacer::default(),
            FirstEntry {
                group: follower.replica.group(),
                node: ME,
                rules: Mutex::new(Some(Rules::default())),
                election_cause: Arc::default(),
            },
        );
        let limit = rpc.command_limit();
        limit.set_members(&BTreeSet::from(["a".to_owned(), "b".to_owned()]));
        limit.set_member_limit("a", "node1", 4 << 20);
        let (large, huge) = (limit.effective().bytes + 1, limit.own() + 1);
        let mut gateway = node.attach(Role::Gateway);
        let mut receiver = gateway.receiver(Role::Consensus, Channel::Client);
        let mut results = Vec::new();
        for (number, (reported, bytes)) in
            (0..).zip([(None, huge), (None, large), (Some(1000), large), (Some(4 << 20), large)])
        {
            if let Some(bytes) = reported {
                limit.set_member_limit("b", "node2", bytes);
            }
            proposals.add(vec![Proposal {
                call: replies.call(0, number),
                command: Bytes::from(vec![0; bytes]),
                deadline: Deadline(u64::MAX),
                arrived: rt::now(),
            }]);
            let reply = loop {
                outbox.flush(&mut sender).unwrap();
                if let Some((reply, end)) = receiver.try_recv::<FromConsensus>().unwrap() {
                    receiver.release(end);
                    break reply;
                }
                tokio::task::yield_now().await;
            };
            let FromConsensus::Proposed { call, result, .. } = reply else { panic!("{reply:?}") };
            assert_eq!(call, number);
            results.push(result);
        }
        let too_large = |at: usize, member: &str| match &results[at] {
            Err(ConsensusError::TooLarge(reason)) => reason.contains(member),
            _ => false,
        };
        assert!(too_large(0, "this node"), "{results:?}");
        assert_eq!(results[1], Err(ConsensusError::NotReady));
        assert!(too_large(2, "'node2'"), "{results:?}");
        // The command passed the size check and was rejected because this node is a follower.
        let not_leader = matches!(results[3], Err(ConsensusError::NotLeader { .. }));
        assert!(not_leader, "{results:?}");
    }

    /// ONCE-1: a command for which Raft returns no result may still be in the log.
    #[tokio::test]
    async fn each_call_gets_one_reply_and_a_missing_result_is_uncertain() {
        let node = NodeInProcess::small("{}");
        let mut consensus = node.attach(Role::Consensus);
        let mut sender = consensus.sender(Role::Gateway, Channel::Client);
        let outbox = Outbox::for_sender(&sender, || {});
        let replies = GatewayReplies::new([outbox.clone()]);
        let outcome = Bytes::from_static(b"done");
        let results = [Ok(outcome.clone()), Err(ConsensusError::NoQuorum)];
        let results = results.map(|result| Proposed { result, index: None });
        let calls = (0..4).map(|number| (replies.call(0, number), rt::now()));
        let results = futures::stream::iter(results).boxed();
        let follower = Follower::start().await;
        let steps = WriteTracer::new(follower.replica.raft().clone(), Arc::default());
        reply_to_all(&replies, calls.collect(), results, steps).await;
        outbox.flush(&mut sender).unwrap();
        let mut gateway = node.attach(Role::Gateway);
        let mut receiver = gateway.receiver(Role::Consensus, Channel::Client);
        let expected = [
            Ok(outcome),
            Err(ConsensusError::NoQuorum),
            Err(ConsensusError::Uncertain),
            Err(ConsensusError::Uncertain),
        ];
        for (call, result) in (0..).zip(expected) {
            let (reply, end) = receiver.try_recv::<FromConsensus>().unwrap().unwrap();
            receiver.release(end);
            let steps = None;
            assert_eq!(reply, FromConsensus::Proposed { call, result, steps });
        }
    }
}
