//! Decides transactions in the meta group, and stores each decision until its partition has applied it.

use crate::state::apply::batch::Batch;
use crate::state::apply::{ApplyContext, dedup};
use crate::state::error::StoreError;
use crate::state::keys;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::Outcome;
use mareedb_ipc::wire::stable::ticket::Ticket;
use mareedb_ipc::wire::stable::two_phase::{
    Commit, Decision, PARTICIPANTS_MAX, ROUND_COMMITS_MAX, Round, revision_in_round, series_of,
};
use mareedb_ipc::wire::{GroupId, LogPosition, Revision, encode};
use mareedb_planted::planted;
use std::collections::BTreeSet;
use std::ops::Bound;

/// Returns the revision above which a round in the entry of `term` commits, or `None` if it may not commit anything.
///
/// TXN-3: the leader of a later term has issued tickets above this one, without the round's decisions.
fn base_of(round: &Round, ticket: Option<Ticket>, term: u64) -> Option<Revision> {
    planted!(RoundOutlivesTerm => let term = ticket.map_or(term, |ticket| ticket.term));
    match ticket {
        _ if round.commits.is_empty() => Some(Revision(0)),
        Some(ticket) if ticket.term == term && round.commits.len() <= ROUND_COMMITS_MAX => Some(ticket.revision),
        _ => None,
    }
}

const NEEDS_TICKET: Outcome = Outcome::NeedsTicket { above: Revision(0) };

pub(in crate::state::apply) fn run(
    batch: &mut Batch,
    round: &Round,
    context: &ApplyContext,
) -> Result<Outcome, StoreError> {
    let Some(base) = base_of(round, context.ticket, context.term) else { return Ok(NEEDS_TICKET) };
    for (group, clock) in &round.delivered {
        forget(batch, *group, *clock)?;
    }
    let (mut outcomes, mut addressed) = (Vec::with_capacity(round.commits.len()), BTreeSet::new());
    for (position, series) in series_of(&round.commits) {
        outcomes.push(dedup::once_per_session(batch, series[0].origin, context, |batch| {
            Ok(encode(&decide(batch, series, (base, position), &mut addressed)?).into())
        })?);
    }
    for group in addressed {
        if batch.get(&keys::delivered(group))?.is_none() {
            batch.put(keys::delivered(group), &Revision(0))?;
        }
    }
    Ok(Outcome::Round(outcomes))
}

/// Commits a series from a position in the round of the ticket `base`. TXN-12: it commits as a whole or not at all.
fn decide(
    batch: &mut Batch,
    series: &[Commit],
    (base, first): (Revision, usize),
    addressed: &mut BTreeSet<GroupId>,
) -> Result<Outcome, StoreError> {
    let mut counts = series.iter().map(|commit| commit.participants.len());
    if let Some(count) = counts.find(|count| !(1..=PARTICIPANTS_MAX).contains(count)) {
        return Ok(Outcome::Invalid {
            message: format!("a transaction of {count} partitions, 1 to {PARTICIPANTS_MAX}"),
        });
    }
    // TXN-3: a partition may have dropped its hold by now.
    let last = revision_in_round(base, first + series.len() - 1);
    let is_late = series.iter().any(|commit| last > commit.deadline);
    planted!(DeadlineIgnored => let is_late = false);
    if is_late {
        return Ok(Outcome::Aborted);
    }
    for (commit, position) in series.iter().zip(first..) {
        for (group, decision) in commit.decisions(revision_in_round(base, position)) {
            batch.put(keys::decision(group, decision.revision), &decision)?;
            addressed.insert(group);
        }
    }
    Ok(Outcome::Committed { revision: revision_in_round(base, first) })
}

/// REC-8: ends the sessions of a recovered meta group, which is the only group whose recovery has a stamp.
///
/// A lost round may have committed a transaction that the partitions have applied. If its `Commit` were aborted when it
/// is resent, the gateway would run the transaction again. Without the session, it reports an unknown outcome.
pub(in crate::state::apply) fn on_recovery(batch: &mut Batch, context: &ApplyContext) {
    planted!(LostCommitAborted => return);
    if context.unix_ms > 0 {
        for id in Vec::from_iter(batch.sessions().map(|(id, _)| id)) {
            batch.remove_outcomes(id, 0, None);
            batch.set_session(id, None);
        }
    }
}

/// Deletes the decisions that a partition has applied. Its `n` pair lets later scans skip their tombstones.
fn forget(batch: &mut Batch, group: GroupId, clock: Revision) -> Result<(), StoreError> {
    let Some(forgotten) = batch.read::<Revision>(&keys::delivered(group))?.filter(|it| *it < clock) else {
        return Ok(());
    };
    let (from, to) = (keys::decision(group, forgotten.next()), Bound::Included(keys::decision(group, clock)));
    let pairs = batch.range(from, to, usize::MAX)?;
    if let Some((_, last)) = pairs.last().and_then(|(key, _)| keys::parse_decision(key)) {
        batch.put(keys::delivered(group), &last)?;
    }
    for (key, value) in pairs {
        batch.replace(key, Some(&value), None);
    }
    Ok(())
}

/// Returns the outcome of a round that was already applied.
pub(in crate::state::apply) fn stored_outcome(
    batch: &Batch,
    round: &Round,
    ticket: Option<Ticket>,
    at: LogPosition,
) -> Result<Outcome, StoreError> {
    let Some(base) = base_of(round, ticket, at.term) else { return Ok(NEEDS_TICKET) };
    let outcome = |(position, series): (usize, &[Commit])| -> Result<Bytes, StoreError> {
        // The leader must learn of every decision, even if the gateway has given up and its session has moved on.
        let (commit, revision) = (&series[0], revision_in_round(base, position));
        if let Some(home) = commit.participants.first()
            && batch.read::<Decision>(&keys::decision(*home, revision))?.is_some_and(|it| it.id == commit.id)
        {
            return Ok(encode(&Outcome::Committed { revision }).into());
        }
        dedup::stored_outcome(batch, commit.origin)
    };
    Ok(Outcome::Round(series_of(&round.commits).map(outcome).collect::<Result<_, _>>()?))
}
