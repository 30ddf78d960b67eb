//! The states of one attempt: holding the parts, storing a large result in the home, and committing.

use super::merge::{Learned, Merged, RESULT_BYTES_MAX};
use super::plan::{self, Part, Partition, Progress};
use super::{Acquisition, End, Proposal, Retry, Step, Transaction, pause_after};
use crate::once::Failure;
use crate::wire::stable::command::{Command, Op, OpResult, Outcome, SessionRef, Txn, TxnResult};
use crate::wire::stable::two_phase::{
    COMMIT_RESULT_BYTES_MAX, Commit, Hold, PARTICIPANTS_MAX, PENDING, TxnId, hold_ms,
};
use crate::wire::{GroupId, META_GROUP, RandomId, encode};
use bytes::Bytes;
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// How often an attempt repeats a blocked hold while it has others. After that it releases those, so that a hold that
/// waits for its deadline does not spread to more keys.
const WAITS_MAX: u32 = 16;
/// The origin of a command until [`Proposal::encode`] replaces it.
pub(super) const UNNUMBERED: SessionRef = SessionRef { session: RandomId(0), sequence: 0, low_water: 0 };

/// One attempt of a transaction across partitions.
#[derive(Debug)]
pub struct Coordinator<'a> {
    attempt: Attempt<'a>,
    state: State,
}

/// What an attempt knows in all of its states.
#[derive(Debug)]
struct Attempt<'a> {
    transaction: &'a Transaction,
    id: TxnId,
    acquisition: Acquisition,
    times_late: u8,
    /// The partitions that the transaction may use, in key order. All `usize` values refer to them.
    partitions: Vec<Partition>,
    home: usize,
    /// The partitions that may have a hold of this attempt.
    holders: BTreeSet<usize>,
    progress: Progress,
}

#[derive(Debug)]
enum State {
    Holding(Box<Pass>),
    /// The home is adding a result to its hold, because that is too large for this commit.
    StoringResult(Box<Commit>, TxnResult),
    /// The commit has been proposed.
    Committing(TxnResult),
    Ended,
}

/// One pass, which sends a hold to each participant. A take across a boundary needs a further pass, and so do
/// results that do not fit into an outcome before they are merged.
#[derive(Debug)]
struct Pass {
    parts: Vec<Part>,
    unsent: VecDeque<usize>,
    /// The number of holds in flight.
    awaited: usize,
    /// The holds of an attempt in key order that are blocked, each with its contended key.
    blocked: BTreeMap<usize, Bytes>,
    /// How often a hold was repeated.
    waits: u32,
    merged: Merged,
    /// How the attempt ends once no hold is in flight, unless all of them succeed.
    end: Option<End>,
}

impl<'a> Coordinator<'a> {
    /// Starts an attempt with an `id` that was never used. `partitions` must come from one view, and include all that
    /// overlap the transaction's [`extent`](super::extent). Their order and duplicates do not matter. `times_late` is
    /// the number of earlier attempts that have ended with [`Retry::Late`], each of which doubles the holds' lifetime.
    ///
    /// # Panics
    /// Panics if there are no partitions, or if the transaction has no keys.
    pub fn start(
        transaction: &'a Transaction,
        id: TxnId,
        mut partitions: Vec<Partition>,
        acquisition: Acquisition,
        times_late: u8,
    ) -> (Coordinator<'a>, Step) {
        partitions.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        partitions.dedup_by_key(|partition| partition.group);
        if deletes_in_parts(&transaction.txn) {
            // Its next batch continues in the other partitions.
            partitions.truncate(PARTICIPANTS_MAX);
        }
        let (home, count) = (plan::position(&partitions, &plan::home_key(&transaction.txn)), partitions.len());
        let used_names = transaction.keeps_jobs.then(BTreeSet::new);
        let (holders, progress) = (BTreeSet::new(), Progress { used_names, ..Progress::default() });
        let attempt = Attempt { transaction, id, acquisition, times_late, partitions, home, holders, progress };
        let (state, step) =
            if count > PARTICIPANTS_MAX { attempt.end(End::TooManyPartitions(count)) } else { attempt.start_pass() };
        (Coordinator { attempt, state }, step)
    }

    /// Returns the partitions that the attempt may use, in key order.
    pub fn partitions(&self) -> &[Partition] {
        &self.attempt.partitions
    }

    /// Returns whether the comparisons hold, once that is known.
    pub(super) fn succeeded(&self) -> Option<bool> {
        self.attempt.progress.branch.map(|branch| branch == 0)
    }

    /// Reports the outcome of the proposal for `group`, or that the driver has stopped resending it. Returns the next
    /// step once all proposals of the last one have a result.
    ///
    /// # Panics
    /// Panics if no proposal for that group is in flight.
    pub fn on_result(&mut self, group: GroupId, result: Result<Outcome, Failure>) -> Option<Step> {
        let attempt = &mut self.attempt;
        let (state, step) = match std::mem::replace(&mut self.state, State::Ended) {
            State::Holding(mut pass) => {
                attempt.record(&mut pass, group, result);
                if pass.awaited > 0 {
                    self.state = State::Holding(pass);
                    return None;
                }
                attempt.continue_pass(pass)
            }
            State::StoringResult(commit, stored) => match result {
                Ok(Outcome::Held(_)) => propose_commit(commit, stored),
                other => attempt.end(end_of_hold(group, other)),
            },
            State::Committing(pending) => attempt.on_decided(pending, result),
            State::Ended => panic!("the attempt has no proposal in flight"),
        };
        self.state = state;
        Some(step)
    }
}

impl Attempt<'_> {
    /// Ends an attempt that cannot commit.
    fn end(&self, end: End) -> (State, Step) {
        let release = self.holders.iter().map(|at| self.partitions[*at].group).collect();
        (State::Ended, Step::End { release, end })
    }

    /// Whether the attempt sends one hold at a time. A further pass does not, because its keys are no longer in order.
    fn is_sequential(&self) -> bool {
        self.acquisition == Acquisition::InKeyOrder && self.progress.branch.is_none()
    }

    fn hold(&self, at: usize, part: &Part, result: Option<TxnResult>) -> Proposal {
        let is_first = self.partitions[at].range.start.is_empty();
        let hold = Hold {
            origin: UNNUMBERED,
            id: self.id,
            part: part.txn.clone(),
            by: self.transaction.by.clone(),
            idempotency: self.transaction.idempotency.clone().filter(|_| at == self.home),
            result,
            replaces: self.holders.contains(&at),
            exclusive: part.is_exclusive,
            waits: self.acquisition == Acquisition::InKeyOrder,
            is_expiry: self.transaction.is_expiry,
            ignores_quota: self.transaction.ignores_quota || !part.adds_data,
            ends_leases: if is_first { self.transaction.ends_leases.clone() } else { Vec::new() },
            closed_leases: self.transaction.closed_leases.clone(),
            times_late: self.times_late,
            piece: None,
        };
        Proposal { group: self.partitions[at].group, command: Command::Hold(Box::new(hold)) }
    }

    fn start_pass(&self) -> (State, Step) {
        let txn = &self.transaction.txn;
        let parts = plan::divide(txn, &self.partitions, &self.progress);
        // Replacing even an unchanged hold renews its deadline, so the number of takes does not have to fit into one.
        let unsent = (0..parts.len()).filter(|at| self.holders.contains(at) || parts[*at].txn != Txn::default());
        let (unsent, merged) = (unsent.collect(), Merged::new(txn, &self.progress));
        let blocked = BTreeMap::new();
        self.send_holds(Box::new(Pass { parts, unsent, awaited: 0, blocked, waits: 0, merged, end: None }))
    }

    fn send_holds(&self, mut pass: Box<Pass>) -> (State, Step) {
        pass.awaited = if self.is_sequential() { 1 } else { pass.unsent.len() };
        let Pass { parts, unsent, awaited, waits, .. } = &mut *pass;
        let proposals: Vec<_> = unsent.drain(..*awaited).map(|at| self.hold(at, &parts[at], None)).collect();
        assert!(!proposals.is_empty(), "a transaction across partitions has keys");
        let delay = pause_after(*waits);
        (State::Holding(pass), Step::Propose { delay, proposals })
    }

    /// Records the result of one hold.
    fn record(&mut self, pass: &mut Pass, group: GroupId, result: Result<Outcome, Failure>) {
        let at = self.partitions.iter().position(|it| it.group == group).expect("the group is a participant");
        pass.awaited -= 1;
        match result {
            Ok(Outcome::Held(held)) => {
                self.holders.insert(at);
                pass.merged.add(&self.transaction.txn, group, &pass.parts[at], *held);
                pass.waits = 0;
            }
            Ok(Outcome::Blocked { key }) if self.acquisition == Acquisition::InKeyOrder => {
                pass.blocked.insert(at, key);
            }
            other => {
                if other == Err(Failure::OutcomeUnknown) {
                    self.holders.insert(at);
                }
                pass.end = pass.end.take().into_iter().chain([end_of_hold(group, other)]).max_by_key(precedence);
            }
        }
    }

    /// Takes the next step once no hold is in flight.
    fn continue_pass(&mut self, mut pass: Box<Pass>) -> (State, Step) {
        let blocked = std::mem::take(&mut pass.blocked);
        if let Some((first, key)) = blocked.first_key_value() {
            // TXN-13: an attempt waits only above its holds, and keeps a turn only below them, so waits form no cycle.
            if pass.end.is_none() && self.holders.last().is_some_and(|last| last < first) && pass.waits < WAITS_MAX {
                blocked.keys().rev().for_each(|at| pass.unsent.push_front(*at));
                pass.waits += 1;
                return self.send_holds(pass);
            }
            let lowest = self.holders.first().copied();
            let is_turn_kept = |at: &usize| pass.end.is_none() && lowest.is_none_or(|lowest| *at < lowest);
            self.holders.extend(blocked.keys().filter(|at| !is_turn_kept(at)));
            pass.end.get_or_insert(End::Retry(Retry::Blocked(key.clone())));
        }
        if let Some(end) = pass.end.take() {
            return self.end(end);
        }
        if !pass.unsent.is_empty() {
            return self.send_holds(pass);
        }
        let (earliest, latest) = pass.merged.deadlines;
        if latest.unix_ms() - earliest.unix_ms() >= hold_ms(self.times_late) {
            // The holds did not exist at the same time, so not even a rejection is valid.
            return self.end(End::Retry(Retry::Late));
        }
        let selected = *self.progress.branch.get_or_insert(usize::from(!pass.merged.succeeded));
        let mut merged = std::mem::take(&mut pass.merged.branches[selected]);
        let mut rejections = std::mem::take(&mut merged.rejections);
        let has_candidates = pass.parts.iter().any(|part| part.is_exclusive);
        let lacks_reads = has_candidates && self.progress.defers_reads;
        if has_candidates && !lacks_reads && rejections.iter().any(|it| matches!(it.1, Outcome::Invalid { .. })) {
            // A read may have exceeded a limit only because it has also seen the key of a take.
            self.progress.defers_reads = true;
            return self.start_pass();
        }
        if !rejections.is_empty() {
            // A single partition checks its quota before it executes anything.
            rejections.sort_by_key(|(group, outcome)| (*outcome != Outcome::QuotaExceeded, *group));
            return self.end(End::Rejected(rejections));
        }
        match merged.learn(plan::branches(&self.transaction.txn)[selected], &mut self.progress) {
            Learned::Everything if !lacks_reads => {}
            Learned::Everything | Learned::Something => return self.start_pass(),
            Learned::TooLarge => {
                let message =
                    format!("the transaction reads more than {RESULT_BYTES_MAX} bytes: nothing of it was done");
                return self.end(End::Rejected(vec![(self.partitions[self.home].group, Outcome::Invalid { message })]));
            }
        }
        let (result, mut writers) = (self.result(selected, merged.results), merged.writers);
        writers.sort_unstable();
        let others = self.holders.iter().filter(|at| **at != self.home);
        let participants = [&self.home].into_iter().chain(others).map(|at| self.partitions[*at].group).collect();
        let (id, succeeded, deadline) = (self.id, result.succeeded, earliest);
        planted!(LatestDeadlineUsed => let deadline = latest);
        let mut commit =
            Box::new(Commit { origin: UNNUMBERED, id, succeeded, participants, writers, deadline, result: None });
        if self.transaction.idempotency.is_some() {
            if encode(&result).len() > COMMIT_RESULT_BYTES_MAX {
                let proposals = vec![self.hold(self.home, &Part::default(), Some(result.clone()))];
                return (State::StoringResult(commit, result), Step::Propose { delay: Duration::ZERO, proposals });
            }
            commit.result = Some(result.clone());
        }
        propose_commit(commit, result)
    }

    /// Returns the client's result, whose revision is still pending.
    fn result(&self, branch: usize, merged: Vec<Option<OpResult>>) -> TxnResult {
        let covered_end = &self.partitions[self.partitions.len() - 1].range.end;
        let ops = plan::branches(&self.transaction.txn)[branch].iter().enumerate();
        let results = ops.zip(merged).map(|((index, op), result)| match (op, result) {
            (Op::Take(take), _) if let Some(item) = self.progress.taken.get(&index) => {
                let moved_to = item.as_ref().and_then(|item| plan::destination(take, item, &self.progress));
                OpResult::Take { item: item.clone(), moved_to }
            }
            (Op::DeleteRange { end, in_parts: true, .. }, Some(OpResult::DeleteRange { deleted, next: None })) => {
                let continues = !covered_end.is_empty() && (end.is_empty() || covered_end < end);
                OpResult::DeleteRange { deleted, next: continues.then(|| covered_end.clone()) }
            }
            (_, Some(result)) => result,
            (_, None) => self.progress.reads.get(&index).expect("each operation is in at least one part").clone(),
        });
        TxnResult { succeeded: branch == 0, revision: PENDING, results: results.collect() }
    }

    fn on_decided(&self, mut pending: TxnResult, result: Result<Outcome, Failure>) -> (State, Step) {
        let end = match result {
            Ok(Outcome::Committed { revision }) => {
                pending.resolve(revision);
                End::Done(pending)
            }
            Ok(Outcome::Aborted) => return self.end(End::Retry(Retry::Late)),
            Ok(invalid @ Outcome::Invalid { .. }) => return self.end(End::Rejected(vec![(META_GROUP, invalid)])),
            Ok(Outcome::Unsupported) => return self.end(End::Retry(Retry::Outdated)),
            Err(Failure::NotApplied) => return self.end(End::Retry(Retry::Unanswered(META_GROUP))),
            Ok(_) | Err(Failure::OutcomeUnknown) => End::Unknown,
        };
        planted!(ReleaseAfterCommit => return self.end(end));
        planted!(RetryAfterCommit if end == End::Unknown => let end = End::Retry(Retry::Late));
        // TXN-10: only the decision or the deadline may end the holds now.
        (State::Ended, Step::End { release: Vec::new(), end })
    }
}

fn propose_commit(commit: Box<Commit>, pending: TxnResult) -> (State, Step) {
    let proposals = vec![Proposal { group: META_GROUP, command: Command::Commit(commit) }];
    (State::Committing(pending), Step::Propose { delay: Duration::ZERO, proposals })
}

fn deletes_in_parts(txn: &Txn) -> bool {
    matches!((&txn.compare[..], &txn.success[..], &txn.failure[..]), ([], [Op::DeleteRange { in_parts: true, .. }], []))
}

/// Returns how an attempt ends if one of its holds fails with `result`.
fn end_of_hold(group: GroupId, result: Result<Outcome, Failure>) -> End {
    match result {
        Ok(Outcome::Done(stored)) => End::Done(stored),
        Ok(Outcome::Blocked { key }) => End::Retry(Retry::Blocked(key)),
        Ok(Outcome::WrongEpoch { .. } | Outcome::Unsupported) => End::Retry(Retry::Outdated),
        Ok(Outcome::Aborted) => End::Retry(Retry::Late),
        Ok(Outcome::SessionUnknown) | Err(_) => End::Retry(Retry::Unanswered(group)),
        Ok(rejection) => End::Rejected(vec![(group, rejection)]),
    }
}

/// Ranks the reasons for which the holds of one pass have failed. The home's stored result overrides all others.
fn precedence(end: &End) -> u8 {
    match end {
        End::Done(_) => 4,
        End::Retry(Retry::Blocked(_)) => 0,
        End::Retry(Retry::Outdated | Retry::Late) => 1,
        End::Retry(Retry::Unanswered(_)) => 2,
        End::Rejected(_) | End::TooManyPartitions(_) | End::Unknown => 3,
    }
}
