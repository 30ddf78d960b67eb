//! Holds a partition's parts of a series of transactions (ADR 78).
//!
//! Each member is rehearsed on top of the effects that the earlier ones are guessed to have, and gets an ordinary hold.
//! The coordinator checks the guesses before it commits (TXN-12), so a `Finish` applies such a hold like any other.

use super::hold::{self, encoded};
use super::{conflicts, finish};
use crate::state::apply::batch::Batch;
use crate::state::apply::txn::ranges::SCAN_KEYS_MAX;
use crate::state::apply::write::{self, Cause};
use crate::state::apply::{ApplyContext, dedup};
use crate::state::error::StoreError;
use crate::state::records::footprint::{Footprint, Span, record_name, span_of};
use crate::state::records::holds::HoldRecord;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{CompareTarget, Op, OpResult, Order, Outcome, Txn};
use mareedb_ipc::wire::stable::expiry::renamed;
use mareedb_ipc::wire::stable::two_phase::{
    Branch, FIRST_PENDING, Guess, Held, Hold, HoldSeries, MEMBER_HOLDS_MAX, Member, PENDING, SERIES_BYTES_MAX,
    SERIES_MAX, TxnId, pending_revisions,
};
use mareedb_planted::planted;

/// Applies a `HoldSeries` unless it is a duplicate, and returns its encoded outcome.
pub(in crate::state::apply) fn run(
    batch: &mut Batch,
    series: &HoldSeries,
    context: &ApplyContext,
) -> Result<Bytes, StoreError> {
    dedup::once_per_session(batch, series.origin, context, |batch| Ok(encoded(&execute(batch, series, context)?)))
}

fn is_valid(series: &HoldSeries) -> bool {
    let is_plain = |hold: &Hold| hold.piece.is_none() && hold.ends_leases.is_empty() && hold.closed_leases.is_empty();
    series.members.len() <= SERIES_MAX
        && series.members.iter().enumerate().all(|(at, member)| {
            member.holds.len() <= MEMBER_HOLDS_MAX
                && member.holds.iter().all(|hold| hold.id == series.id.plus(at) && is_plain(hold))
        })
}

fn execute(batch: &mut Batch, series: &HoldSeries, context: &ApplyContext) -> Result<Outcome, StoreError> {
    if !batch.state.uses_tickets() || batch.state.legacy().rejects_series() {
        return Ok(Outcome::Unsupported);
    }
    if !is_valid(series) {
        return Ok(Outcome::Invalid { message: "the holds do not form a series".into() });
    }
    let earlier = Vec::from_iter(batch.state.holds.by_id.keys().copied().filter(|id| id.is_related_to(series.id)));
    for id in &earlier {
        super::release(batch, *id)?;
    }
    let is_new = earlier.is_empty() && !series.members.is_empty();
    if is_new {
        // Most of these commands only ask whether their turn has come, which must not cost a rehearsal.
        let holds = series.members.iter().flat_map(|member| &member.holds);
        let all = Footprint::sum(holds.map(|hold| hold::footprint_of(hold, None)));
        if let Some(blocked) = conflicts::check_series(batch, series.id, &all, is_new)? {
            return Ok(blocked.into());
        }
    }
    let mut stack = Stack { context, records: Vec::new() };
    batch.set_savepoint();
    let outcomes = stack.rehearse_all(batch, &series.members)?;
    batch.roll_back();
    batch.user.clear();
    if !is_new {
        // Other transactions may have been held since the last pass, beside the jobs of its takes.
        let all = Footprint::sum(stack.records.iter().map(|(_, record)| record.footprint.clone()));
        if let Some(blocked) = conflicts::check_series(batch, series.id, &all, is_new)? {
            return Ok(blocked.into());
        }
    }
    for (id, record) in stack.records {
        super::store(batch, id, record)?;
    }
    Ok(Outcome::SeriesHeld(outcomes))
}

/// The members that have been rehearsed. The batch has their effects until all are done.
struct Stack<'a> {
    context: &'a ApplyContext<'a>,
    records: Vec<(TxnId, HoldRecord)>,
}

/// A member whose holds have been rehearsed.
#[derive(Default)]
struct Rehearsed {
    outcomes: Vec<Bytes>,
    /// Its hold and what the later members assume about it, unless it is rejected.
    held: Option<(HoldRecord, Guess)>,
}

impl Stack<'_> {
    /// Rehearses members until one is rejected, or the entry has reached a limit. Returns their outcomes.
    fn rehearse_all(&mut self, batch: &mut Batch, members: &[Member]) -> Result<Vec<Vec<Bytes>>, StoreError> {
        let (mut outcomes, mut bytes, work_before) = (Vec::new(), 0, batch.undone_work);
        for (member, at) in members.iter().zip((FIRST_PENDING.0..=PENDING.0).map(Revision)) {
            let Some(Hold { id, .. }) = member.holds.first() else {
                outcomes.push(Vec::new());
                continue;
            };
            let is_exhausted = batch.undone_work - work_before >= SCAN_KEYS_MAX;
            if is_exhausted || (!self.records.is_empty() && compares_future(member, batch.state.clock)) {
                break;
            }
            let rehearsed = self.rehearse(batch, member, at)?;
            bytes += rehearsed.outcomes.iter().map(Bytes::len).sum::<usize>();
            let lacks_revision = rehearsed.held.as_ref().is_some_and(|(record, _)| names_placeholder(record));
            if bytes > SERIES_BYTES_MAX || (lacks_revision && !outcomes.is_empty()) {
                break;
            }
            outcomes.push(rehearsed.outcomes);
            let Some((record, guess)) = rehearsed.held else { break };
            assume(batch, &record, &guess, at)?;
            self.records.push((*id, record));
        }
        Ok(outcomes)
    }

    /// Runs the holds of a member as if each had been sent after the outcome of the previous one.
    fn rehearse(&self, batch: &mut Batch, member: &Member, at: Revision) -> Result<Rehearsed, StoreError> {
        let (mut rehearsed, context) = (Rehearsed::default(), self.context);
        for hold in &member.holds {
            let mut earlier = rehearsed.held.take();
            let outcome = match (&hold.result, &mut earlier) {
                (Some(result), Some((record, _))) => {
                    record.result = Some(result.clone());
                    rehearsed.held = earlier;
                    encoded(&hold::amended(hold::new_deadline(batch, hold)))
                }
                _ => dedup::once_per_key(batch, hold.idempotency.clone(), context, |batch| {
                    let footprint = hold::footprint_of(hold, earlier.as_ref().map(|(record, _)| record));
                    if let Some(outcome) = hold::rejection(batch, hold, &footprint, context) {
                        return Ok(outcome);
                    }
                    if let Some(blocked) = conflicts::check_idempotency_key(batch, hold.idempotency.as_ref()) {
                        return Ok(blocked.into());
                    }
                    if self.has_idempotency_key_of(hold) {
                        return Ok(Outcome::Blocked { key: Bytes::new() });
                    }
                    batch.user.clone_from(&hold.by);
                    let (mut record, mut held) = hold::prepare(batch, hold, (footprint, at), context)?;
                    if let Some(span) = span_of_take(hold, &held).filter(|_| earlier.is_none()) {
                        record.footprint.narrow_to(span);
                    }
                    make_relative(&mut held, at);
                    rehearsed.held = Some((record, member.guess(hold, &held)));
                    Ok(Outcome::Held(Box::new(held)))
                })?,
            };
            rehearsed.outcomes.push(outcome);
            if rehearsed.held.is_none() {
                break;
            }
        }
        Ok(rehearsed)
    }

    /// TXN-2: returns whether an earlier member holds the same idempotency key.
    fn has_idempotency_key_of(&self, hold: &Hold) -> bool {
        let name = hold.idempotency.as_ref().map(record_name);
        name.is_some() && self.records.iter().any(|(_, record)| record.footprint.idempotency.as_deref() == name)
    }
}

/// TXN-2: if a part only finds the job for a take, returns the keys whose change could give it another one. Producers
/// can then add jobs while the series is held.
fn span_of_take(hold: &Hold, held: &Held) -> Option<Span> {
    let Txn { compare, success, failure } = &hold.part;
    let ([], [Op::Sorted { start, limit: 1, order, .. }], []) = (&compare[..], &success[..], &failure[..]) else {
        return None;
    };
    let Branch::Done(results) = &held.success else { return None };
    let [OpResult::Range { items, .. }] = &results[..] else { return None };
    let job = items.first().filter(|_| hold.exclusive)?;
    let (key, end) = span_of(&job.key);
    match order {
        Order::Key => Some((start.clone(), end)),
        // Any key that is created from now on is younger, unless an earlier member has yet to create the job.
        Order::Oldest if job.create_revision < FIRST_PENDING => Some((key, end)),
        _ => None,
    }
}

/// Returns whether a member compares a revision with one that may lie between an earlier member's and its placeholder.
fn compares_future(member: &Member, clock: Revision) -> bool {
    member.holds.iter().flat_map(|hold| &hold.part.compare).any(|compare| {
        matches!(compare.target, CompareTarget::CreateRevision(at) | CompareTarget::ModRevision(at) if at > clock.0)
    })
}

/// TAKE-1: returns whether a hold renames a job after the revision of an earlier member, which is not known yet.
fn names_placeholder(record: &HoldRecord) -> bool {
    const DIGITS: usize = PENDING.0.ilog10() as usize + 1;
    let last_number = |key: &[u8]| str::from_utf8(key.last_chunk::<DIGITS>()?).ok()?.parse::<u64>().ok().map(Revision);
    record.success.writes.iter().chain(&record.failure.writes).any(|write| {
        last_number(&write.key).is_some_and(|at| at >= FIRST_PENDING && write.key.ends_with(&renamed(&[], at)))
    })
}

/// Shifts the placeholders in the results of the member that was rehearsed `at`, so that its own is [`PENDING`].
fn make_relative(held: &mut Held, at: Revision) {
    for branch in [&mut held.success, &mut held.failure] {
        if let Branch::Done(results) | Branch::Cut(results) = branch {
            pending_revisions(results).for_each(|revision| revision.0 = revision.0.saturating_add(PENDING.0 - at.0));
        }
    }
}

/// Applies the effects that a member is guessed to have, at the placeholder `at`.
fn assume(batch: &mut Batch, record: &HoldRecord, guess: &Guess, at: Revision) -> Result<(), StoreError> {
    planted!(SeriesNotStacked => return Ok(()));
    let clock = std::mem::replace(&mut batch.state.clock, at);
    finish::apply_effects(batch, record, if guess.succeeded { &record.success } else { &record.failure })?;
    for key in &guess.taken {
        write::delete(batch, key, Cause::Request)?;
    }
    batch.written.clear();
    batch.state.clock = clock;
    Ok(())
}
