//! Commits transactions across partitions on the leader of the meta group (ADR 70). All waiting commits share one log
//! entry, a *round*, and one round is in flight at a time.

use crate::gateway_replies::Call;
use crate::group::Proposal;
use crate::replica::Replica;
use crate::rt;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{Command, Outcome, as_commits};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::ticket::Ticket;
use mareedb_ipc::wire::stable::two_phase::{Commit, Decision, ROUND_COMMITS_MAX, Round, revision_in_round, series_of};
use mareedb_ipc::wire::{GroupId, Revision, decode};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::Notify;

/// The least time between the starts of two rounds. Each uses up tickets, which must not outrun the time.
const ROUND_INTERVAL: Duration = Duration::from_millis(1);
/// The longest pause after a round. Each lasts as long as its round did, so that the rounds of a busy cluster have more
/// commits. It overlaps with a lone client's next holds.
const ROUND_PAUSE_MAX: Duration = Duration::from_millis(5);
/// The interval between deletions of the delivered decisions, each of which searches those of every partition. If no
/// commit is waiting by then, a round is logged only to delete them.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(100);
/// The size of the commits after which a round is full.
const ROUND_BYTES_MAX: usize = 512 << 10;
/// The number of waiting commits above which more are rejected. They would hardly meet their deadlines.
const WAITING_MAX: usize = 4 * ROUND_COMMITS_MAX;

/// The work for the next rounds.
#[derive(Default)]
pub(in crate::replica) struct Commits {
    queue: Mutex<Queue>,
    /// Notified when commits are queued.
    queued: Notify,
}

#[derive(Default)]
struct Queue {
    /// The series of commits. Most have only one.
    waiting: VecDeque<(Vec<Commit>, Proposal)>,
    /// Whether partitions have reported decisions as applied since the last deletion started.
    has_delivered: bool,
    /// Whether a task is running rounds.
    running: bool,
}

impl Queue {
    /// Dequeues the commits of the next round.
    fn next_round(&mut self, bytes_max: usize) -> Vec<(Vec<Commit>, Proposal)> {
        let (mut commits, mut total) = (0, 0);
        let fitting = self.waiting.iter().take_while(|(series, proposal)| {
            let is_first = total == 0;
            (commits, total) = (commits + series.len(), total + proposal.command.len());
            is_first || (commits <= ROUND_COMMITS_MAX && total <= bytes_max)
        });
        let count = fitting.count();
        self.waiting.drain(..count).collect()
    }
}

/// Returns the decisions that a round has added, or `None` if its outcomes do not show them. Outcomes that were restored
/// from sessions after a restart of storaged can hide a commit.
fn new_decisions(ticket: Revision, commits: &[Commit], outcomes: &[Bytes]) -> Option<Vec<(GroupId, Decision)>> {
    let mut decisions = Vec::new();
    for (number, (first, series)) in series_of(commits).enumerate() {
        match decode::<Outcome>(outcomes.get(number)?).ok()? {
            Outcome::Committed { revision } if revision == revision_in_round(ticket, first) => {
                let revisions = (first..).map(|position| revision_in_round(ticket, position));
                decisions.extend(series.iter().zip(revisions).flat_map(|(commit, at)| commit.decisions(at)));
            }
            // A duplicate has the revision of its first attempt.
            Outcome::Committed { .. } | Outcome::Aborted => {}
            _ => return None,
        }
    }
    Some(decisions)
}

impl Replica {
    /// Queues the commits among a group's proposals, and returns the other proposals.
    pub(in crate::replica) fn queue_commits(&self, proposals: Vec<Proposal>) -> Vec<Proposal> {
        let mut others = Vec::new();
        let mut queue = self.0.commits.queue.lock();
        for proposal in proposals {
            match as_commits(&proposal.command) {
                None => others.push(proposal),
                Some(_) if !self.raft().is_leader() => self.0.replies.proposed(proposal.call, Err(self.not_leader())),
                Some(_) if queue.waiting.len() >= WAITING_MAX => {
                    self.0.replies.proposed(proposal.call, Err(ConsensusError::Overloaded));
                }
                Some(series) => queue.waiting.push_back((series, proposal)),
            }
        }
        if !queue.waiting.is_empty() {
            self.0.commits.queued.notify_waiters();
            self.start_rounds(&mut queue);
        }
        others
    }

    /// Makes sure that a round follows, which deletes the delivered decisions.
    pub(super) fn schedule_cleanup(&self) {
        let mut queue = self.0.commits.queue.lock();
        queue.has_delivered = true;
        self.start_rounds(&mut queue);
    }

    fn start_rounds(&self, queue: &mut Queue) {
        if !std::mem::replace(&mut queue.running, true) {
            let me = self.clone();
            self.thread().spawn(async move { me.run_rounds().await });
        }
    }

    async fn run_rounds(&self) {
        let commits = &self.0.commits;
        let mut next_cleanup = rt::now() + CLEANUP_INTERVAL;
        loop {
            let queued = commits.queued.notified();
            let is_cleanup = {
                let mut queue = commits.queue.lock();
                queue.running = !queue.waiting.is_empty() || queue.has_delivered;
                if !queue.running {
                    return;
                }
                queue.waiting.is_empty()
            };
            if is_cleanup {
                let _ = rt::timeout(next_cleanup.saturating_duration_since(rt::now()), queued).await;
            }
            let started = rt::now();
            let deletes = started >= next_cleanup;
            if deletes {
                next_cleanup = started + CLEANUP_INTERVAL;
                commits.queue.lock().has_delivered = false;
            }
            let bytes_max = ROUND_BYTES_MAX.min(self.rpc().command_limit().effective().bytes / 2);
            let waiting = commits.queue.lock().next_round(bytes_max);
            Box::pin(self.run_round(waiting, deletes)).await;
            let ended = rt::now();
            let pause = ROUND_PAUSE_MAX.min(ended.saturating_duration_since(started));
            rt::sleep_until((ended + pause).max(started + ROUND_INTERVAL)).await;
        }
    }

    /// Decides these commits, and replies to each.
    async fn run_round(&self, waiting: Vec<(Vec<Commit>, Proposal)>, deletes: bool) {
        let (mut commits, mut calls): (Vec<Commit>, Vec<Call>) = Default::default();
        for (series, proposal) in waiting {
            // ONCE-2: the client of an expired command may have given up.
            if proposal.deadline.has_passed() {
                self.0.replies.proposed(proposal.call, Err(ConsensusError::NotReady));
            } else {
                commits.extend(series);
                calls.push(proposal.call);
            }
        }
        let (outcomes, error) = match self.decide(commits, deletes).await {
            Ok(outcomes) => (outcomes, ConsensusError::Uncertain),
            Err(error) => (Vec::new(), error),
        };
        let mut outcomes = outcomes.into_iter();
        for call in calls {
            self.0.replies.proposed(call, outcomes.next().ok_or_else(|| error.clone()));
        }
    }

    /// Logs a round, and returns the encoded outcome of each series. If it `deletes`, it has the delivered decisions.
    async fn decide(&self, commits: Vec<Commit>, deletes: bool) -> Result<Vec<Bytes>, ConsensusError> {
        let term = self.raft().leading_term().ok_or_else(|| self.not_leader())?;
        let mut state = self.lock_ledger(term).await?;
        let delivered = if deletes { state.ledger.take_delivered() } else { Vec::new() };
        if commits.is_empty() && delivered.is_empty() {
            return Ok(Vec::new());
        }
        let revision = state.ledger.start_round(self.proposals().time());
        let ticket = Ticket { revision, term: state.term, after: Revision(0) };
        let is_covered = self.cover(revision).await.is_ok();
        drop(state);
        let round = Command::Round(Box::new(Round { commits: commits.clone(), delivered }));
        let outcomes = match is_covered {
            false => Err(ConsensusError::NotReady),
            true => self.proposals().execute_with(&round, Some(ticket)).await.and_then(|outcome| match outcome {
                Outcome::Round(outcomes) => Ok(outcomes),
                // The meta group has yet to raise its format level.
                Outcome::Unsupported => Err(ConsensusError::NotReady),
                _ => Err(ConsensusError::Uncertain),
            }),
        };
        let decisions = outcomes.as_ref().ok().and_then(|outcomes| new_decisions(revision, &commits, outcomes));
        self.0.issuer.end_round(ticket, decisions).await;
        outcomes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::stable::command::SessionRef;
    use mareedb_ipc::wire::stable::two_phase::TxnId;
    use mareedb_ipc::wire::{RandomId, encode};

    #[test]
    fn only_a_commit_at_its_own_position_is_a_new_decision() {
        let (ticket, groups) = (Revision(1 << 14), [GroupId(1), GroupId(2)]);
        let commit = Commit {
            origin: SessionRef { session: RandomId(1), sequence: 1, low_water: 1 },
            id: TxnId(RandomId(2)),
            succeeded: true,
            participants: groups.into(),
            writers: Vec::new(),
            deadline: Revision(u64::MAX),
            result: None,
        };
        let decided = |outcomes: &[Outcome]| {
            let outcomes = Vec::from_iter(outcomes.iter().map(|outcome| Bytes::from(encode(outcome))));
            let decisions = new_decisions(ticket, &[commit.clone(), commit.clone()], &outcomes)?;
            Some(Vec::from_iter(decisions.into_iter().map(|(group, decision)| (group, decision.revision))))
        };
        let revision = revision_in_round(ticket, 0);
        let (new, earlier) = (Outcome::Committed { revision }, Outcome::Committed { revision: Revision(7) });
        assert_eq!(decided(&[new.clone(), new.clone()]), Some(groups.map(|group| (group, revision)).into()));
        assert_eq!(decided(&[earlier, Outcome::Aborted]), Some(Vec::new()));
        assert_eq!(decided(&[Outcome::BelowLowWater, Outcome::Aborted]), None);
        assert_eq!(decided(std::slice::from_ref(&new)), None);
        let series = [commit.clone(), Commit { id: commit.id.plus(1), ..commit }];
        let decisions = new_decisions(ticket, &series, &[encode(&new).into()]).unwrap();
        let revisions = Vec::from_iter(decisions.iter().map(|(_, decision)| decision.revision));
        assert_eq!(revisions, [revision, revision, revision.next(), revision.next()]);
    }
}
