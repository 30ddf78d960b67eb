//! Drives gatewayd's coordinator of transactions across partitions (ADR 70). The simulated gateway sometimes pauses
//! between two steps, and sometimes dies between them or with commands in flight.

use super::Client;
use super::request::WriteResult;
use crate::gateway;
use futures::future::{Either, join_all, select};
use mareedb_ipc::once::{Attempt, Failure};
use mareedb_ipc::two_phase::{
    Acquisition, Coordinator, End, Proposal, Retry, Series, SeriesEnd, SeriesStep, Step, Transaction, pause_after,
};
use mareedb_ipc::wire::stable::command::{Command, IdempotencyKey, Outcome, Txn, encode_command};
use mareedb_ipc::wire::stable::two_phase::{HEARTBEAT_MS, HOLD_MS, TxnId};
use mareedb_ipc::wire::{GroupId, META_GROUP, RandomId};
use mareedb_ipc::world::Timer;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The chances that the gateway pauses before a hold or a commit, and that it dies in any step, in thousandths. Each
/// blocks keys for about a second, so higher ones would leave few transactions to check.
const PAUSE_CHANCES: (u64, u64) = (4, 25);
const DEATH_CHANCE: u64 = 8;

impl Client {
    /// Runs a transaction that spans partitions, in as many attempts as fit into the client's deadline.
    pub(super) async fn coordinate(&mut self, txn: Txn, key: Option<&IdempotencyKey>) -> WriteResult {
        let transaction = Transaction { txn, idempotency: key.cloned(), ..Transaction::default() };
        let (deadline, mut acquisition, mut times_blocked) = (self.deadline(), Acquisition::Parallel, 0);
        let (mut id, mut times_late) = (TxnId(RandomId::generate()), 0_u8);
        loop {
            id = id.plus(1);
            let retry = match self.run_attempt(&transaction, id, acquisition, times_late).await {
                Err(result) => return result,
                Ok(End::Retry(retry)) => retry,
                Ok(End::Done(result)) => return WriteResult::Done(result),
                Ok(End::Unknown) => return WriteResult::Unknown("the commit got no response".into()),
                Ok(end @ (End::Rejected(_) | End::TooManyPartitions(_))) => {
                    self.cluster.report_violation("ANSWER", format!("client{}: {id} ended with {end:?}", self.number));
                    return WriteResult::Unknown("unexpected outcome".into());
                }
            };
            if self.cluster.world.now_ns() > deadline {
                return WriteResult::Rejected(format!("{retry:?}"));
            }
            times_late = times_late.saturating_add(u8::from(matches!(retry, Retry::Late)));
            if let Retry::Blocked(_) = retry {
                acquisition = Acquisition::InKeyOrder;
                Timer::after(pause_after(times_blocked)).await;
                times_blocked += 1;
            } else {
                self.pause().await;
                self.refresh_routes();
            }
        }
    }

    /// Makes one attempt to run transactions as a series, as a gateway's queue does, and returns the result of each.
    pub(super) async fn coordinate_series(&mut self, txns: Vec<Txn>) -> Vec<WriteResult> {
        let (mut series, count, deadline) = (Series::new(TxnId(RandomId::generate())), txns.len(), self.deadline());
        let member = |txn| (Arc::new(Transaction { txn, ..Transaction::default() }), self.partitions());
        series.set_members(txns.into_iter().map(member), 0);
        let ends = loop {
            if self.cluster.world.now_ns() > deadline {
                series.truncate(0);
            }
            let (delay, proposals, is_commit) = match series.step() {
                SeriesStep::Propose { delay, proposals } => (delay, proposals, false),
                SeriesStep::Ready(_) => (Duration::ZERO, vec![series.commit()], true),
                SeriesStep::End { release, end } => {
                    self.release_all(release).await;
                    break if let SeriesEnd::Each(ends) = end { ends } else { Vec::new() };
                }
            };
            let Some(results) = self.pause_and_propose(delay, proposals).await else {
                break vec![End::Unknown; if is_commit { count } else { 0 }];
            };
            results.into_iter().for_each(|(group, result)| series.on_result(group, result));
        };
        self.cluster
            .world
            .note(|| format!("client{}: a series ends: {:?}", self.number, Vec::from_iter(ends.iter().map(describe))));
        self.refresh_routes();
        let result = |at| match ends.get(at) {
            Some(End::Done(result)) => WriteResult::Done(result.clone()),
            Some(End::Unknown) => WriteResult::Unknown("the commit of the series got no response".into()),
            end => WriteResult::Rejected(format!("{end:?}")),
        };
        (0..count).map(result).collect()
    }

    /// Runs one attempt. If the gateway dies, returns what the client may assume about the transaction.
    async fn run_attempt(
        &mut self,
        transaction: &Transaction,
        id: TxnId,
        acquisition: Acquisition,
        times_late: u8,
    ) -> Result<End, WriteResult> {
        let (mut coordinator, mut step) =
            Coordinator::start(transaction, id, self.partitions(), acquisition, times_late);
        let _alive = self.keep_holds(id, &coordinator, times_late);
        loop {
            let (delay, proposals) = match step {
                Step::Propose { delay, proposals } => (delay, proposals),
                Step::End { release, end } => {
                    self.cluster.world.note(|| format!("client{}: {id} ends: {:.120}", self.number, describe(&end)));
                    self.release(id, release).await;
                    return Ok(end);
                }
            };
            let is_commit = proposals[0].group == META_GROUP;
            let Some(results) = self.pause_and_propose(delay, proposals).await else {
                let reason = format!("the gateway died while it coordinated {id}");
                return Err(if is_commit { WriteResult::Unknown(reason) } else { WriteResult::Rejected(reason) });
            };
            let mut next = None;
            for (group, result) in results {
                next = coordinator.on_result(group, result);
            }
            step = next.expect("the coordinator continues once all proposals have a result");
        }
    }

    /// Sends the heartbeats of an attempt that follows a late one, until the result is dropped.
    pub(super) fn keep_holds(&self, id: TxnId, coordinator: &Coordinator<'_>, times_late: u8) -> Rc<()> {
        let alive = Rc::new(());
        if times_late > 0 {
            let groups = Vec::from_iter(coordinator.partitions().iter().map(|partition| partition.group));
            let (cluster, clients, node) = (self.cluster.clone(), self.clients.clone(), self.leader);
            let attempt = Rc::downgrade(&alive);
            self.cluster.world.spawn(None, async move {
                while attempt.strong_count() > 0 {
                    clients.heartbeats_ns.borrow_mut().insert(id, cluster.world.now_ns());
                    for group in &groups {
                        gateway::keep_hold(&cluster, node, *group, id);
                    }
                    Timer::after(Duration::from_millis(HEARTBEAT_MS)).await;
                }
            });
        }
        alive
    }

    /// Sends the proposals of one step in parallel. Returns `None` if the gateway dies before or meanwhile.
    async fn pause_and_propose(
        &mut self,
        delay: Duration,
        proposals: Vec<Proposal>,
    ) -> Option<Vec<(GroupId, Result<Outcome, Failure>)>> {
        let pauses = self.rng.chance(if proposals[0].group == META_GROUP { PAUSE_CHANCES.1 } else { PAUSE_CHANCES.0 });
        let pause_ms = if pauses { self.rng.within(HOLD_MS * 3 / 4..HOLD_MS * 2) } else { 0 };
        Timer::after(delay + Duration::from_millis(pause_ms)).await;
        let step_ns = self.step_ns();
        let dies_after_ns = self.rng.chance(DEATH_CHANCE).then(|| self.rng.below(2) * self.rng.below(step_ns));
        let sending: Vec<_> = proposals
            .into_iter()
            .map(|proposal| {
                let mut sender = self.sender_to(proposal.group);
                async move {
                    let result = sender.send_proposal(proposal).await;
                    (sender, result)
                }
            })
            .collect();
        let sent = match dies_after_ns {
            None => join_all(sending).await,
            Some(ns) => {
                if ns > 0 {
                    select(pin!(join_all(sending)), Timer::after(Duration::from_nanos(ns))).await;
                }
                return None;
            }
        };
        Some(sent.into_iter().map(|(sender, result)| (self.adopt_leader(&sender), result)).collect())
    }

    pub(super) async fn send_proposal(&mut self, proposal: Proposal) -> Result<Outcome, Failure> {
        if !self.open_session().await {
            return Err(Failure::NotApplied);
        }
        let session = self.session.clone();
        let request = || {
            let request = session.start_request();
            (proposal.clone().encode(request.origin), request)
        };
        let attempt_of = |outcome: &Outcome| (*outcome == Outcome::SessionUnknown).then_some(Attempt::SessionUnknown);
        self.retry(request, attempt_of).await.map_err(|result| match result {
            WriteResult::Rejected(_) => Failure::NotApplied,
            WriteResult::Unknown(_) | WriteResult::Done(_) => Failure::OutcomeUnknown,
        })
    }

    pub(super) async fn release(&mut self, id: TxnId, groups: Vec<GroupId>) {
        self.release_all(groups.into_iter().map(|group| (group, id)).collect()).await;
    }

    /// Releases holds, but does not wait for longer than they take to expire.
    async fn release_all(&mut self, holds: Vec<(GroupId, TxnId)>) {
        let releasing: Vec<_> = holds
            .iter()
            .map(|&(group, id)| {
                let mut sender = self.sender_to(group);
                async move { sender.propose(encode_command(&Command::Release { id })).await.is_ok() }
            })
            .collect();
        let expired = Timer::after(Duration::from_millis(HOLD_MS));
        if let Either::Right(_) = select(pin!(join_all(releasing)), expired).await {
            self.cluster.world.note(|| format!("client{}: {holds:?} are not released", self.number));
        }
    }
}

fn describe(end: &End) -> String {
    match end {
        End::Done(result) => format!("committed at {}", result.revision),
        other => format!("{other:?}"),
    }
}
