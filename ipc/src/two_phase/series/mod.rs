//! Runs transactions that contend for the same keys as a *series*, which takes as many steps as one of them (ADR 78).
//!
//! Each *pass* sends one command to each partition, which holds all members there, each on top of the earlier ones. A
//! partition cannot know their effects, because those depend on other partitions, so it guesses. The next pass corrects
//! the guesses, and repeats everything else.
//!
//! **Invariant.** TXN-12: a member commits only together with all earlier ones, and only if the last pass has held it
//! in exactly the state that they leave.

mod member;

use super::coordinator::UNNUMBERED;
use super::{End, Partition, Proposal, Retry, Transaction, pause_after};
use crate::once::Failure;
use crate::wire::stable::command::{Command, Outcome};
use crate::wire::stable::two_phase::{
    HoldSeries, MEMBER_HOLDS_MAX, PARTICIPANTS_MAX, SERIES_BYTES_MAX, SERIES_MAX, TxnId,
};
use crate::wire::{GroupId, META_GROUP, Revision, encoded_len};
use bytes::Bytes;
use mareedb_planted::planted;
use member::{Ready, Script, Verdict};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The number of passes after which the members that are ready commit without the others. A wrong guess among takes
/// costs two.
const PASSES_MAX: usize = 4;
/// The number of passes after which a first member that is still not ready runs alone. Its results keep changing.
const FIRST_PASSES_MAX: usize = 2 * PASSES_MAX;
/// How many times more slowly the pauses of a series grow than those of one transaction. The others wait for it once it
/// is first in line, so it must not sleep for long.
const PATIENCE: u32 = 4;

/// One attempt of a series of transactions across partitions.
#[derive(Debug)]
pub struct Series {
    id: TxnId,
    members: Vec<Script>,
    /// The partitions in which the series may have holds or a turn, with the members that may be held there.
    visited: BTreeMap<GroupId, Vec<TxnId>>,
    /// The first key of each partition that a member has named. It does not change in a split.
    starts: BTreeMap<GroupId, Bytes>,
    /// The outcomes of this pass, for each partition and member.
    outcomes: BTreeMap<GroupId, Vec<Vec<Bytes>>>,
    passes: usize,
    /// How often a partition has blocked the series since it last got further.
    waits: u32,
    /// Whether a command of the last step was blocked.
    is_blocked: bool,
    /// The members that can commit, and after that those whose commit has been proposed.
    ready: Vec<Ready>,
    /// How the series ends once no command is in flight, if that is decided.
    end: Option<SeriesEnd>,
    /// The members that may have committed. TXN-10: only the decision or the deadline may end their holds.
    committed: BTreeSet<TxnId>,
}

/// What the driver of a series does next.
#[derive(Debug)]
pub enum SeriesStep {
    /// Send these commands in parallel, each as a new request, and pass each result to [`Series::on_result`].
    Propose {
        /// The time to wait first.
        delay: Duration,
        /// The commands. There is at least one, and at most one for each partition.
        proposals: Vec<Proposal>,
    },
    /// This many of the first members can commit. Call [`Series::commit`], or [`Series::truncate`] to none.
    Ready(usize),
    /// The attempt is over.
    End {
        /// The holds and turns to send [`Command::Release`] for. If that fails, they expire.
        release: Vec<(GroupId, TxnId)>,
        /// How it has ended.
        end: SeriesEnd,
    },
}

/// The end of a series.
#[derive(Debug, PartialEq, Eq)]
pub enum SeriesEnd {
    /// The attempts of the first members have these ends. The others have had no effect, and can join another series.
    Each(Vec<End>),
    /// No member has had an effect, and the first one needs a [`Coordinator`](super::Coordinator) of its own.
    Alone,
}

impl Series {
    /// Creates a series without members. No id that is related to `id` may ever have been used.
    pub fn new(id: TxnId) -> Series {
        let (members, visited, starts, outcomes, ready, committed) = Default::default();
        let (passes, waits, is_blocked, end) = (0, 0, false, None);
        Series { id, members, visited, starts, outcomes, passes, waits, is_blocked, ready, end, committed }
    }

    /// Returns whether the series is still waiting for its first holds, so that its members may be replaced.
    pub fn is_open(&self) -> bool {
        self.passes == 0 && self.outcomes.is_empty() && self.end.is_none()
    }

    /// Replaces the members with as many of these transactions as fit. See [`Coordinator::start`](super::Coordinator)
    /// for their partitions, and for `times_late`.
    ///
    /// # Panics
    /// Panics unless the series [is open](Series::is_open).
    pub fn set_members(&mut self, all: impl IntoIterator<Item = (Arc<Transaction>, Vec<Partition>)>, times_late: u8) {
        assert!(self.is_open(), "TXN-12: the members of a pass are the same in all partitions");
        let mut all = all.into_iter().take(SERIES_MAX).enumerate().peekable();
        let has_candidates = all.peek().is_some();
        // Two members could end the same lease, which no key would show (LEASE-11).
        let is_plain = |it: &Transaction| it.ends_leases.is_empty() && it.closed_leases.is_empty();
        let all = all.take_while(|(_, (transaction, _))| is_plain(transaction));
        self.members = all.map_while(|(at, member)| Script::new(member, self.id.plus(at), times_late)).collect();
        for partition in self.members.iter().flat_map(|member| &member.partitions) {
            self.starts.entry(partition.group).or_insert_with(|| partition.range.start.clone());
        }
        if has_candidates {
            self.keep_fitting();
        }
    }

    /// Drops all but the first `count` members. Those do not depend on the others.
    pub fn truncate(&mut self, count: usize) {
        self.members.truncate(count);
        self.ready.truncate(count);
    }

    /// Returns the holds that may exist.
    pub fn holds(&self) -> impl Iterator<Item = (GroupId, TxnId)> {
        self.visited.iter().flat_map(|(group, ids)| ids.iter().map(|id| (*group, *id)))
    }

    /// Returns the next step. All proposals of the last one must have a result.
    pub fn step(&mut self) -> SeriesStep {
        loop {
            if self.end.is_some() || self.members.is_empty() {
                // Any release also ends the turn of the series in its partition.
                let turns = self.visited.iter().filter(|(_, ids)| ids.is_empty()).map(|(group, _)| (*group, self.id));
                let release = self.holds().chain(turns).filter(|(_, id)| !self.committed.contains(id)).collect();
                return SeriesStep::End { release, end: self.end.take().unwrap_or(SeriesEnd::Each(Vec::new())) };
            }
            if !self.ready.is_empty() {
                return SeriesStep::Ready(self.ready.len());
            }
            if let Some(step) = self.continue_pass() {
                return step;
            }
            self.end_pass();
        }
    }

    /// Returns the proposal that commits the members which are ready. Pass its result to [`Series::on_result`].
    pub fn commit(&mut self) -> Proposal {
        self.members.truncate(self.ready.len());
        let commits = self.ready.iter().map(|ready| ready.commit.clone()).collect();
        Proposal { group: META_GROUP, command: Command::CommitSeries(commits) }
    }

    /// Reports the outcome of the proposal for `group`, or that the driver has stopped resending it.
    pub fn on_result(&mut self, group: GroupId, result: Result<Outcome, Failure>) {
        if group == META_GROUP {
            self.end = Some(self.on_decided(result));
            return;
        }
        let end = match result {
            Ok(Outcome::SeriesHeld(_)) if self.visited[&group].is_empty() => return drop(self.visited.remove(&group)),
            Ok(Outcome::SeriesHeld(outcomes)) => {
                self.waits = 0;
                return drop(self.outcomes.insert(group, outcomes));
            }
            Ok(Outcome::Blocked { .. }) => {
                // The partition has dropped the holds, and keeps the turn of the series.
                self.is_blocked = true;
                return drop(self.visited.insert(group, Vec::new()));
            }
            Ok(Outcome::SessionUnknown) | Err(_) => {
                // The holds of the previous pass may have remained.
                self.visited.insert(group, (0..SERIES_MAX).map(|at| self.id.plus(at)).collect());
                self.for_all(End::Retry(Retry::Unanswered(group)))
            }
            // The partition has not reached level 6.
            Ok(_) => SeriesEnd::Alone,
        };
        self.end = Some(end);
    }

    /// Sends the commands that this pass still needs, if any.
    ///
    /// TXN-13: a series waits for only one partition, and holds nothing above it meanwhile, so waits form no cycle. The
    /// first partition admits one series at a time, and so protects the others from attempts that would fail.
    fn continue_pass(&mut self) -> Option<SeriesStep> {
        let used = BTreeSet::from_iter(self.members.iter().flat_map(Script::holds).map(|(group, _)| *group));
        let mut unsent = Vec::from_iter(used.iter().copied().filter(|group| !self.outcomes.contains_key(group)));
        unsent.sort_by_key(|group| &self.starts[group]);
        let first = &self.starts[unsent.first()?];
        let is_blocked = std::mem::take(&mut self.is_blocked);
        let waits = is_blocked || self.is_open();
        if waits {
            unsent.truncate(1);
        }
        let is_released = |group: &&GroupId| !used.contains(group) || (waits && self.starts[group] > *first);
        let released = Vec::from_iter(self.visited.keys().filter(is_released).copied());
        let mut proposals = Vec::from_iter(released.into_iter().map(|group| self.hold(group, 0)));
        proposals.extend(unsent.into_iter().map(|group| self.hold(group, self.members.len())));
        self.waits += u32::from(is_blocked);
        Some(SeriesStep::Propose { delay: pause_after(self.waits / PATIENCE), proposals })
    }

    /// Returns the command that holds the first `count` members in a partition, and releases the others.
    fn hold(&mut self, group: GroupId, count: usize) -> Proposal {
        let members = Vec::from_iter(self.members[..count].iter().map(|member| member.in_partition(group)));
        self.outcomes.remove(&group);
        self.visited.insert(group, members.iter().filter_map(|member| Some(member.holds.first()?.id)).collect());
        Proposal {
            group,
            command: Command::HoldSeries(Box::new(HoldSeries { origin: UNNUMBERED, id: self.id, members })),
        }
    }

    /// Finds the members that can commit, or else prepares the next pass.
    fn end_pass(&mut self) {
        let outcomes = std::mem::take(&mut self.outcomes);
        self.passes += 1;
        self.members.truncate(outcomes.values().map(Vec::len).min().unwrap_or(0));
        let (mut ready, mut is_exact) = (Vec::new(), true);
        for at in 0..self.members.len() {
            let own = |group| outcomes.get(&group).map_or(&[][..], |all: &Vec<Vec<Bytes>>| &all[at]);
            match self.members[at].replay(own, is_exact) {
                Verdict::Ready(member) if is_exact => {
                    is_exact = member.was_guessed;
                    planted!(SeriesGuessTrusted => is_exact = true);
                    ready.push(*member);
                }
                Verdict::Ended(end) if at == 0 => {
                    self.end = Some(SeriesEnd::Each(vec![end]));
                    return;
                }
                // A rejection depends on the earlier members, so it is final only once they have committed.
                Verdict::Ended(_) => {
                    self.members.truncate(at);
                    break;
                }
                Verdict::Ready(_) | Verdict::Changed => is_exact = false,
            }
        }
        if self.passes >= FIRST_PASSES_MAX {
            self.members.truncate(ready.len());
        }
        self.keep_fitting();
        ready.truncate(self.members.len());
        if ready.len() == self.members.len() || self.passes >= PASSES_MAX {
            self.ready = ready;
        }
    }

    /// Drops the members beyond the limits of a command. If that leaves none, the first has to run alone.
    fn keep_fitting(&mut self) {
        let mut bytes = BTreeMap::<GroupId, usize>::new();
        let fitting = self.members.iter().take_while(|member| {
            member.step_count() <= MEMBER_HOLDS_MAX
                && member.holds().all(|(group, hold)| {
                    let total = bytes.entry(*group).or_default();
                    *total += encoded_len(hold);
                    *total <= SERIES_BYTES_MAX && bytes.len() <= PARTICIPANTS_MAX
                })
        });
        let count = fitting.count();
        self.members.truncate(count);
        if count == 0 {
            self.end = Some(SeriesEnd::Alone);
        }
    }

    fn for_all(&self, end: End) -> SeriesEnd {
        SeriesEnd::Each(vec![end; self.members.len()])
    }

    fn on_decided(&mut self, result: Result<Outcome, Failure>) -> SeriesEnd {
        let committing = std::mem::take(&mut self.ready);
        let ids = committing.iter().map(|member| member.commit.id).collect();
        let end = match result {
            Ok(Outcome::Committed { revision }) => {
                let done = |(Ready { mut result, .. }, revision)| {
                    result.resolve(Revision(revision));
                    End::Done(result)
                };
                SeriesEnd::Each(committing.into_iter().zip(revision.0..).map(done).collect())
            }
            Ok(Outcome::Aborted) => return self.for_all(End::Retry(Retry::Late)),
            Ok(invalid @ Outcome::Invalid { .. }) => return self.for_all(End::Rejected(vec![(META_GROUP, invalid)])),
            Ok(Outcome::Unsupported) => return self.for_all(End::Retry(Retry::Outdated)),
            Err(Failure::NotApplied) => return self.for_all(End::Retry(Retry::Unanswered(META_GROUP))),
            Ok(_) | Err(Failure::OutcomeUnknown) => self.for_all(End::Unknown),
        };
        self.committed = ids;
        end
    }
}
