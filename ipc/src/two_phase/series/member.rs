//! One transaction of a series. Its own [`Coordinator`] plans it, and is replayed after each pass of the series.

use crate::once::Failure;
use crate::two_phase::{Acquisition, Coordinator, End, Partition, Step, Transaction};
use crate::wire::stable::command::{Command, Outcome, TxnResult};
use crate::wire::stable::two_phase::{Commit, Guess, Hold, Member, PENDING, TxnId};
use crate::wire::{GroupId, META_GROUP, decode};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The holds that a coordinator proposes in one step.
type Holds = BTreeMap<GroupId, Hold>;

#[derive(Debug)]
pub(super) struct Script {
    transaction: Arc<Transaction>,
    pub(super) partitions: Vec<Partition>,
    id: TxnId,
    times_late: u8,
    /// The steps that the coordinator is expected to take. Each pass sends all of them.
    steps: Vec<Holds>,
    /// Whether the comparisons held in the last pass.
    succeeded: Option<bool>,
}

/// What a pass has shown about a member. It is valid only if the earlier members were guessed correctly.
pub(super) enum Verdict {
    /// Its coordinator has taken exactly the steps that were sent, and would commit.
    Ready(Box<Ready>),
    /// Its steps have changed.
    Changed,
    /// It cannot commit.
    Ended(End),
}

#[derive(Debug)]
pub(super) struct Ready {
    pub(super) commit: Commit,
    /// The client's result, whose revisions are still pending.
    pub(super) result: TxnResult,
    /// Whether each partition has held the later members in the state that this commit leaves.
    pub(super) was_guessed: bool,
}

impl Script {
    /// Returns a member with its first step, unless its coordinator ends at once.
    pub(super) fn new(
        (transaction, partitions): (Arc<Transaction>, Vec<Partition>),
        id: TxnId,
        times_late: u8,
    ) -> Option<Script> {
        let mut script = Script { transaction, partitions, id, times_late, steps: Vec::new(), succeeded: None };
        matches!(script.replay(|_| &[], true), Verdict::Changed).then_some(script)
    }

    pub(super) fn step_count(&self) -> usize {
        self.steps.len()
    }

    /// Returns each hold with its partition, in the order of the steps.
    pub(super) fn holds(&self) -> impl Iterator<Item = (&GroupId, &Hold)> {
        self.steps.iter().flatten()
    }

    pub(super) fn in_partition(&self, group: GroupId) -> Member {
        let holds = self.steps.iter().filter_map(|step| step.get(&group)).cloned().collect();
        Member { holds, succeeded: self.succeeded }
    }

    /// Runs a new coordinator on the outcomes that each partition has returned for this member, and adopts its next
    /// step. `is_exact` says whether the earlier members were guessed correctly.
    pub(super) fn replay<'a>(&mut self, outcomes: impl Fn(GroupId) -> &'a [Bytes], is_exact: bool) -> Verdict {
        let (transaction, partitions) = (self.transaction.clone(), self.partitions.clone());
        let (mut coordinator, mut step) =
            Coordinator::start(&transaction, self.id, partitions, Acquisition::Parallel, self.times_late);
        let (mut taken, mut answered) = (0, BTreeMap::<GroupId, usize>::new());
        let verdict = loop {
            let proposals = match step {
                Step::Propose { proposals, .. } => proposals,
                Step::End { end, .. } => return Verdict::Ended(end),
            };
            let (mut holds, mut commit) = (Holds::new(), None);
            for proposal in proposals {
                match proposal.command {
                    Command::Hold(hold) => drop(holds.insert(proposal.group, *hold)),
                    Command::Commit(decided) => commit = Some(*decided),
                    _ => unreachable!("a coordinator proposes only holds and commits"),
                }
            }
            // A partition keeps only the last part, so the steps that were sent must end where the coordinator's do.
            if let Some(commit) = commit.filter(|_| taken == self.steps.len()) {
                let was_guessed = answered.keys().all(|group| self.was_guessed(*group, outcomes(*group), &commit));
                let committed = coordinator.on_result(META_GROUP, Ok(Outcome::Committed { revision: PENDING }));
                let Some(Step::End { end: End::Done(result), .. }) = committed else {
                    unreachable!("a commit that succeeds ends the attempt")
                };
                break Verdict::Ready(Box::new(Ready { commit, result, was_guessed }));
            }
            if self.steps.get(taken) != Some(&holds) {
                // After a wrong step of an earlier member, all later takes find the same key. They start again instead.
                let is_credible = is_exact || taken == self.steps.len();
                self.steps.truncate(taken);
                self.steps.extend((is_credible && !holds.is_empty()).then_some(holds));
                break Verdict::Changed;
            }
            let mut next = None;
            for group in holds.into_keys() {
                let count = answered.entry(group).or_default();
                let outcome = outcomes(group).get(*count).and_then(|outcome| decode(outcome).ok());
                *count += 1;
                next = coordinator.on_result(group, outcome.ok_or(Failure::NotApplied));
            }
            (taken, step) = (taken + 1, next.expect("each proposal has a result"));
        };
        self.succeeded = coordinator.succeeded();
        verdict
    }

    /// Returns whether a partition has assumed exactly the effects that `commit` has there.
    fn was_guessed(&self, group: GroupId, outcomes: &[Bytes], commit: &Commit) -> bool {
        let member = self.in_partition(group);
        let guess = member.last_part().and_then(|at| match decode(outcomes.get(at)?) {
            Ok(Outcome::Held(held)) => Some(member.guess(&member.holds[at], &held)),
            _ => None,
        });
        guess == Some(Guess { succeeded: commit.succeeded, taken: Vec::new() })
    }
}
