//! Decides whether a command has to wait for a hold (TXN-2).
//!
//! The state machine has no queue. A command that has to wait is rejected, and its sender repeats it. The command leaves
//! a claim, which bars new holds of what it needs until it succeeds or the claim lapses. The claims of parts are
//! *turns*: they bar only those who have come later, so parts get their keys in the order of arrival (TXN-13).

use crate::state::apply::batch::Batch;
use crate::state::apply::expiry_targets;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::footprint::{Contended, Footprint, Span, record_name};
use crate::state::records::holds::{Claim, Holds, Wanted};
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{IdempotencyKey, Outcome};
use mareedb_ipc::wire::stable::two_phase::{HOLD_MS, Hold, TxnId};
use mareedb_planted::planted;
use std::ops::Bound;
use std::sync::Arc;

/// The lifetime of a claim on keys or a lease, in logged time. It must outlast the sender's next attempt, which takes
/// several round trips. So does the commit of a transaction, so it equals the lifetime of a first hold.
const CLAIM_MS: u64 = HOLD_MS;
/// The lifetime of a part's claim below level 6. It is short, because its next attempt may be queued behind a part that
/// it bars.
const PART_CLAIM_MS: u64 = 100;
/// The lifetime of a claim on the whole partition. It outlasts first holds, because a leader repeats a split less often.
const PARTITION_CLAIM_MS: u64 = HOLD_MS * 3 / 2;
/// Maximum number of claims on keys and leases. They share one pair.
const CLAIMS_MAX: usize = 64;
/// Maximum size of the keys in those claims. A snapshot cannot divide their pair between two messages.
const CLAIMED_BYTES_MAX: usize = 256 << 10;
/// Maximum number of holds in a partition. Each write is checked against all of them.
const HOLDS_MAX: usize = if cfg!(test) { 8 } else { 1_024 };
/// The total size of a partition's holds from which it accepts no further one.
pub(super) const HELD_BYTES_MAX: usize = 32 << 20;

/// The number of a lease's keys, and of their targets, that are compared with the holds one by one.
const LEASE_KEYS_MAX: usize = if cfg!(test) { 2 } else { 4_096 };

/// The rejection of a command that has to wait. It names the first contended key, or is empty.
pub(in crate::state::apply) struct Blocked(Bytes);

impl From<Blocked> for Outcome {
    fn from(Blocked(key): Blocked) -> Outcome {
        Outcome::Blocked { key }
    }
}

fn blocked_by(contended: &Contended) -> Blocked {
    match contended {
        Contended::Keys((start, _)) => Blocked(start.clone()),
        Contended::IdempotencyKey => Blocked(Bytes::new()),
    }
}

fn store_claims(batch: &mut Batch, claims: Vec<Claim>) -> Result<(), StoreError> {
    if claims == batch.state.holds.claims {
        return Ok(());
    }
    if claims.is_empty() {
        batch.remove(keys::CLAIMS.to_vec())?;
    } else {
        batch.put(keys::CLAIMS.to_vec(), &claims)?;
    }
    Arc::make_mut(&mut batch.state.holds).claims = claims;
    Ok(())
}

fn key_bytes(wanted: &Wanted) -> usize {
    match wanted {
        Wanted::Keys((start, end)) | Wanted::KeysForPart((start, end)) | Wanted::Turn { span: (start, end), .. } => {
            start.len() + end.len()
        }
        Wanted::Lease(_) | Wanted::Partition | Wanted::MissedSplit => 0,
    }
}

fn has_capacity(claims: &[Claim], wanted: &Wanted) -> bool {
    let bytes = claims.iter().map(|claim| key_bytes(&claim.wanted)).sum::<usize>() + key_bytes(wanted);
    claims.len() < CLAIMS_MAX && bytes <= CLAIMED_BYTES_MAX
}

fn is_turn_of(claim: &Claim, own: TxnId) -> bool {
    matches!(claim.wanted, Wanted::Turn { id, .. } if id.is_related_to(own))
}

/// Extends the turn of a part that is blocked, without losing its place, and adds the keys that it waits for.
fn keep_turn(batch: &mut Batch, id: TxnId, own: &Footprint, span: Option<Span>) -> Result<(), StoreError> {
    planted!(WritersStarve => return Ok(()));
    let (mut claims, until_ms) = (batch.state.holds.claims.clone(), batch.state.logged_ms.saturating_add(CLAIM_MS));
    let mut missing = span;
    for claim in claims.iter_mut().filter(|claim| is_turn_of(claim, id)) {
        claim.until_ms = until_ms;
        if let Wanted::Turn { span, writes, .. } = &mut claim.wanted {
            // The members of a series can change while it waits.
            *writes = own.written.overlaps(&span.0, &span.1);
            missing.take_if(|missing| missing == span);
        }
    }
    let wanted = missing.map(|span| Wanted::Turn { id, writes: own.written.overlaps(&span.0, &span.1), span });
    if let Some(wanted) = wanted.filter(|wanted| has_capacity(&claims, wanted)) {
        claims.push(Claim { wanted, until_ms });
    }
    store_claims(batch, claims)
}

/// Drops the turn of a part that is held, or that no longer waits.
pub(in crate::state::apply) fn end_turn(batch: &mut Batch, id: TxnId) -> Result<(), StoreError> {
    drop_claims(batch, |claim| is_turn_of(claim, id))
}

/// Adds or extends claims.
fn claim(batch: &mut Batch, all: impl IntoIterator<Item = Wanted>) -> Result<(), StoreError> {
    planted!(WritersStarve => return Ok(()));
    let mut claims = batch.state.holds.claims.clone();
    for wanted in all {
        let is_partition = matches!(wanted, Wanted::Partition | Wanted::MissedSplit);
        let until_ms = batch.state.logged_ms.saturating_add(match wanted {
            Wanted::Keys(_) | Wanted::Lease(_) | Wanted::Turn { .. } => CLAIM_MS,
            Wanted::KeysForPart(_) => PART_CLAIM_MS,
            Wanted::Partition | Wanted::MissedSplit => PARTITION_CLAIM_MS,
        });
        claims.retain(|claim| claim.wanted != wanted);
        if is_partition || has_capacity(&claims, &wanted) {
            claims.push(Claim { wanted, until_ms });
        }
    }
    store_claims(batch, claims)
}

pub(in crate::state::apply) fn drop_claims(
    batch: &mut Batch,
    is_dropped: impl Fn(&Claim) -> bool,
) -> Result<(), StoreError> {
    let claims = &batch.state.holds.claims;
    if !claims.iter().any(&is_dropped) {
        return Ok(());
    }
    let remaining = claims.iter().filter(|claim| !is_dropped(claim)).cloned().collect();
    store_claims(batch, remaining)
}

/// Checks an ordinary write or an expiry. `footprint` is called only if anything is held or claimed.
pub(in crate::state::apply) fn check_write(
    batch: &mut Batch,
    footprint: impl FnOnce() -> Footprint,
) -> Result<Option<Blocked>, StoreError> {
    if batch.state.holds.is_idle() {
        return Ok(None);
    }
    let own = footprint();
    let conflicts: Vec<_> = batch.state.holds.others(None).filter_map(|it| own.conflict_with(&it.footprint)).collect();
    let Some(blocked) = conflicts.first().map(blocked_by) else {
        drop_claims(batch, |claim| matches!(&claim.wanted, Wanted::Keys(span) if own.used.covers(span)))?;
        return Ok(None);
    };
    let spans = conflicts.into_iter().filter_map(|it| if let Contended::Keys(span) = it { Some(span) } else { None });
    claim(batch, spans.map(Wanted::Keys))?;
    Ok(Some(blocked))
}

/// Checks the idempotency key of an ordinary write. A retry of a held transaction may have become one in a split.
pub(in crate::state::apply) fn check_idempotency_key(batch: &Batch, key: Option<&IdempotencyKey>) -> Option<Blocked> {
    planted!(RetryIgnoresHold => return None);
    let key = key?;
    let is_held =
        batch.state.holds.others(None).any(|it| it.footprint.idempotency.as_deref() == Some(record_name(key)));
    is_held.then(|| Blocked(Bytes::new()))
}

/// Checks a command that stops leases from accepting keys.
pub(in crate::state::apply) fn check_closing(batch: &mut Batch, leases: &[u64]) -> Result<Option<Blocked>, StoreError> {
    planted!(LeaseIgnoresHolds => return Ok(None));
    let held: Vec<_> =
        leases.iter().filter(|id| batch.state.holds.has_lease(**id)).map(|id| Wanted::Lease(*id)).collect();
    if held.is_empty() {
        return Ok(None);
    }
    claim(batch, held)?;
    Ok(Some(Blocked(Bytes::new())))
}

/// Checks the keys that the end of a lease writes. A lease waits as a whole, so that a transaction which has read one
/// of its keys commits before it ends.
pub(in crate::state::apply) fn check_ending(batch: &mut Batch, lease: u64) -> Result<Option<Blocked>, StoreError> {
    planted!(LeaseIgnoresHolds => return Ok(None));
    // Even without holds, the claims of an earlier attempt must go. They would bar other transactions.
    if batch.state.holds.is_idle() {
        return Ok(None);
    }
    let all = keys::leased(lease, b"");
    let mut attached = batch.range(all.clone(), after_prefix(&all), LEASE_KEYS_MAX)?;
    if attached.len() == LEASE_KEYS_MAX {
        // The lease may have millions of keys, so search it for the held ones instead.
        for (start, end) in batch.state.holds.others(None).flat_map(|hold| &hold.footprint.used.0) {
            let to = if end.is_empty() { after_prefix(&all) } else { Bound::Excluded(keys::leased(lease, end)) };
            attached.extend(batch.range(keys::leased(lease, start), to, 1)?);
        }
    }
    let mut written: Vec<Vec<u8>> = attached.into_iter().map(|(pair, _)| pair[all.len()..].to_vec()).collect();
    let count_max = written.len() + LEASE_KEYS_MAX;
    expiry_targets::visit_sources(batch, lease, |_, put| {
        written.push(put.key.to_vec());
        written.len() < count_max
    })?;
    check_write(batch, || Footprint::writing(written))
}

/// Checks a command that needs a partition without holds.
pub(in crate::state::apply) fn check_partition(
    batch: &mut Batch,
    wanted: Wanted,
) -> Result<Option<Blocked>, StoreError> {
    if batch.state.holds.by_id.is_empty() {
        return Ok(None);
    }
    claim(batch, [wanted])?;
    Ok(Some(Blocked(Bytes::new())))
}

/// Why a part has to wait, and the span of its own that is contended, if any.
type Obstacle = (Blocked, Option<Span>);

fn without_keys() -> Obstacle {
    (Blocked(Bytes::new()), None)
}

/// Returns the reason why a transaction may not acquire a new hold yet, apart from the existing holds.
fn barred(holds: &Holds, id: TxnId, own: &Footprint) -> Option<Obstacle> {
    if holds.by_id.len() >= HOLDS_MAX || holds.by_id.values().map(|it| it.bytes).sum::<usize>() >= HELD_BYTES_MAX {
        return Some(without_keys());
    }
    // Two parts that each read what the other has claimed must not bar each other.
    let is_claimant = holds.claims.iter().any(|claim| is_satisfied_by(claim, own));
    let place = holds.claims.iter().position(|claim| is_turn_of(claim, id)).unwrap_or(usize::MAX);
    planted!(TurnIgnored => let place = 0);
    holds.claims.iter().enumerate().find_map(|(at, claim)| match &claim.wanted {
        Wanted::KeysForPart((start, end)) if is_claimant || own.written.overlaps(start, end) => None,
        Wanted::Keys((start, end)) | Wanted::KeysForPart((start, end)) => {
            own.used.first_in(start, end).map(|span| (Blocked(start.clone()), Some(span.clone())))
        }
        Wanted::Turn { span: (start, end), writes, .. } => {
            let span = if *writes { &own.used } else { &own.written }.first_in(start, end).filter(|_| at < place)?;
            Some((Blocked(span.0.clone()), Some(span.clone())))
        }
        Wanted::Lease(id) => own.leases.contains(id).then(without_keys),
        Wanted::Partition | Wanted::MissedSplit => Some(without_keys()),
    })
}

fn is_satisfied_by(claim: &Claim, part: &Footprint) -> bool {
    matches!(&claim.wanted, Wanted::KeysForPart(span) if part.written.covers(span))
}

/// Returns the conflict of a part with the hold of another transaction, if any.
fn conflict(holds: &Holds, id: TxnId, own: &Footprint) -> Option<Obstacle> {
    let conflict = holds.others(Some(id)).find_map(|other| {
        let conflict = own.conflict_with(&other.footprint);
        planted!(HoldIgnoresHolds if matches!(conflict, Some(Contended::Keys(_))) => return None);
        planted!(RetryIgnoresHold if conflict == Some(Contended::IdempotencyKey) => return None);
        conflict
    })?;
    Some((blocked_by(&conflict), if let Contended::Keys(span) = conflict { Some(span) } else { None }))
}

/// Checks a part that is to be held.
pub(super) fn check_part(batch: &mut Batch, hold: &Hold, own: &Footprint) -> Result<Option<Blocked>, StoreError> {
    let holds = &batch.state.holds;
    let conflict = conflict(holds, hold.id, own);
    let is_held = conflict.is_some();
    // LEASE-11: both transactions could succeed otherwise, and the second would report a wrong revision for the end.
    let is_ended_here = |id: &u64| hold.ends_leases.binary_search(id).is_ok();
    let ends_twice = || {
        !hold.ends_leases.is_empty() && holds.others(Some(hold.id)).any(|it| it.ends_leases.iter().any(is_ended_here))
    };
    // A claim may be waiting for this very transaction, so it cannot bar a further hold.
    let barred = || if holds.by_id.contains_key(&hold.id) { None } else { barred(holds, hold.id, own) };
    let Some((blocked, span)) = conflict.or_else(|| ends_twice().then(without_keys)).or_else(barred) else {
        // The empty hold that collects the pieces of a large one does not use its turn.
        let is_whole = hold.piece.is_none();
        drop_claims(batch, |claim| is_satisfied_by(claim, own) || (is_whole && is_turn_of(claim, hold.id)))?;
        return Ok(None);
    };
    if hold.waits && !batch.state.legacy().has_no_turns() {
        keep_turn(batch, hold.id, own, span)?;
    } else if let Some(span) = span.filter(|span| hold.waits && is_held && own.written.covers(span)) {
        claim(batch, [Wanted::KeysForPart(span)])?;
    }
    Ok(Some(blocked))
}

/// Checks the keys and leases of all members of a series, which has no holds here. No claim bars it unless it `is_new`,
/// because the claim may be waiting for the holds that it replaces.
pub(super) fn check_series(
    batch: &mut Batch,
    id: TxnId,
    own: &Footprint,
    is_new: bool,
) -> Result<Option<Blocked>, StoreError> {
    let holds = &batch.state.holds;
    let barred = || if is_new { barred(holds, id, own) } else { None };
    match conflict(holds, id, own).or_else(barred) {
        Some((blocked, span)) => keep_turn(batch, id, own, span).map(|()| Some(blocked)),
        None => end_turn(batch, id).map(|()| None),
    }
}
