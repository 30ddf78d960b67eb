//! Deduplicates writes by session and idempotency key: each command takes effect once, and a retry gets the original
//! outcome (ONCE-1).
//!
//! A session stores the outcomes of requests at or above its low-water mark. Requests below the mark have already
//! received a response, so their retries are rejected. Expiry uses logged time, which is independent of wall clocks.
//! Records are not evicted before they expire, regardless of their number.
//!
//! The keys of one slot share a record, which each write of the slot replaces (ADR 61).

use super::batch::Batch;
use super::two_phase::conflicts;
use super::{ApplyContext, txn};
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::{self, IdempotencyRecord, NEVER, Session, StateRecord};
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_config::bounds::IDEMPOTENCY_KEY_BYTES_MAX;
use mareedb_ipc::wire::stable::command::{Command, IdempotencyKey, Op, Outcome, SessionRef, Txn};
use mareedb_ipc::wire::{NodeId, RandomId, encode};
use mareedb_planted::planted;
use mareedb_trust::hash::sha256;

/// Maximum number of expired idempotency keys that one entry removes. It exceeds one so that keys are removed faster
/// than they are added, and a command hits the key limit only when that many keys are live.
const EXPIRY_BATCH_SIZE: usize = 64;
/// Number of idempotency keys from which an idle group gets entries that only expire things.
const IDLE_EXPIRY_KEYS_MIN: u64 = 1_024;
/// Maximum number of keys that such an entry removes.
const IDLE_EXPIRY_BATCH_SIZE: usize = 256;
/// Size of the removed keys and outcomes from which such an entry removes no more keys than any other.
const IDLE_EXPIRY_BYTES: u64 = 4 << 20;
/// Logged time for which expired keys are left to the entries of clients, so that a busy group needs no others.
const IDLE_EXPIRY_DELAY_MS: u64 = 5_000;
/// Logged time for which expired keys may linger while the key limit is not reached, so that one scan removes many of
/// them.
const EXPIRY_SLACK_MS: u64 = 1_000;

/// Maximum number of sessions per node in BFT mode. Opening another evicts the least recently used one (BFT-14).
const SESSIONS_PER_NODE_MAX: usize = 16;

pub(super) fn open_session(batch: &mut Batch, id: RandomId, node: NodeId, context: &ApplyContext) {
    if batch.session(id).is_none() {
        let own = batch.sessions().filter(|(_, session)| session.node == node);
        let own: Vec<_> = own.map(|(id, session)| (session.used, id)).collect();
        if batch.state.is_bft
            && own.len() >= SESSIONS_PER_NODE_MAX
            && let Some((_, oldest)) = own.into_iter().min()
        {
            batch.remove_outcomes(oldest, 0, None);
            batch.set_session(oldest, None);
        }
        let session = Session { node, low_water: 0, used: context.logged_ms };
        batch.set_session(id, Some(session));
    }
}

/// Returns the outcome that the session has stored for an already applied request.
pub(super) fn stored_outcome(batch: &Batch, origin: SessionRef) -> Result<Bytes, StoreError> {
    if let Some(outcome) = batch.outcome(origin.session, origin.sequence)? {
        return Ok(outcome);
    }
    let outcome = match batch.session(origin.session) {
        None => Outcome::SessionUnknown,
        // The outcome would still be stored if the request had been executed.
        Some(session) if batch.state.uses_tickets() && origin.sequence >= session.low_water => {
            Outcome::NeedsTicket { above: batch.state.clock }
        }
        Some(_) => Outcome::BelowLowWater,
    };
    Ok(encode(&outcome).into())
}

/// Executes a request unless it is a duplicate, and stores the outcome in its session.
pub(super) fn write(
    batch: &mut Batch,
    origin: SessionRef,
    epoch: u64,
    idempotency: Option<IdempotencyKey>,
    is_signed: bool,
    txn: &Txn,
    context: &ApplyContext,
) -> Result<Bytes, StoreError> {
    once_per_session(batch, origin, context, |batch| {
        if let Some(blocked) = conflicts::check_idempotency_key(batch, idempotency.as_ref()) {
            return Ok(encode(&Outcome::from(blocked)).into());
        }
        let author = Author { node: origin.session.owner(), is_signed };
        write_idempotent(batch, idempotency, (author, txn), context, |batch| txn::transact(batch, epoch, txn, context))
    })
}

/// Calls `execute` unless the request is a duplicate, and stores the encoded outcome in the session.
pub(super) fn once_per_session(
    batch: &mut Batch,
    origin: SessionRef,
    context: &ApplyContext,
    execute: impl FnOnce(&mut Batch) -> Result<Bytes, StoreError>,
) -> Result<Bytes, StoreError> {
    if let Some(existing) = check_session(batch, origin, context)? {
        return Ok(existing);
    }
    let outcome = execute(batch)?;
    batch.store_outcome(origin.session, origin.sequence, &outcome);
    Ok(outcome)
}

/// Calls `execute` unless the idempotency key has an outcome, and stores an [`Outcome::Done`] with the key. Not for BFT
/// mode, in which a record also depends on the request and its author.
pub(super) fn once_per_key(
    batch: &mut Batch,
    idempotency: Option<IdempotencyKey>,
    context: &ApplyContext,
    execute: impl FnOnce(&mut Batch) -> Result<Outcome, StoreError>,
) -> Result<Bytes, StoreError> {
    let author = Author { node: NodeId(0), is_signed: false };
    write_idempotent(batch, idempotency, (author, &Txn::default()), context, execute)
}

/// Returns the outcome of a duplicate or rejected request, or `None` if the request should be executed.
fn check_session(batch: &mut Batch, origin: SessionRef, context: &ApplyContext) -> Result<Option<Bytes>, StoreError> {
    let Some(mut session) = batch.session(origin.session).cloned() else {
        return Ok(Some(encode(&Outcome::SessionUnknown).into()));
    };
    // This check comes first: a retry gets the original outcome for as long as it is stored.
    let first = batch.outcome(origin.session, origin.sequence)?;
    planted!(RepeatsApplied => let first = None);
    if let Some(first) = first {
        return Ok(Some(first));
    }
    // The session has expired, though no entry has removed it yet.
    if context.since(session.used) > context.rules.session_ttl_ms {
        return Ok(Some(encode(&Outcome::SessionUnknown).into()));
    }
    // Sequence numbers start at 1, and every request below the low-water mark has received a response.
    let low_water = session.low_water.max(origin.low_water);
    if origin.sequence < low_water.max(1) {
        return Ok(Some(encode(&Outcome::BelowLowWater).into()));
    }
    if low_water > session.low_water {
        batch.remove_outcomes(origin.session, session.low_water, Some(low_water));
        session.low_water = low_water;
    }
    session.used = context.logged_ms;
    batch.set_session(origin.session, Some(session));
    Ok(None)
}

pub(super) fn expire_sessions(batch: &mut Batch, context: &ApplyContext) {
    let ttl = context.rules.session_ttl_ms;
    let expired = batch.sessions().filter(|(_, session)| context.since(session.used) > ttl);
    for id in expired.map(|(id, _)| id).collect::<Vec<_>>() {
        batch.remove_outcomes(id, 0, None);
        batch.set_session(id, None);
    }
}

/// LIVE-19: returns the logged time until the group needs an entry to remove expired idempotency keys, or `None` if it
/// has too few. Each partition inherits all keys of its parent, and may never be written to.
pub(in crate::state) fn ms_until_expiry(state: &StateRecord) -> Option<u64> {
    planted!(IdleIdempotencyKeysKept => return None);
    let due = state.next_expiry.saturating_add(state.rules.idempotency_ttl_ms + IDLE_EXPIRY_DELAY_MS);
    (state.idempotency_keys >= IDLE_EXPIRY_KEYS_MIN && !state.partition.is_frozen())
        .then(|| due.saturating_sub(state.logged_ms))
}

/// Returns the number of expired idempotency keys that the entry of `command` may remove.
fn expiry_batch_size(state: &StateRecord, command: &Command) -> usize {
    match command {
        Command::Write { txn, .. } | Command::WriteBy { txn, .. } | Command::WriteAfter { txn, .. }
            if matches!(txn.success[..], [Op::ExpireDue]) && !state.legacy().expires_few_keys_when_idle() =>
        {
            IDLE_EXPIRY_BATCH_SIZE
        }
        _ => EXPIRY_BATCH_SIZE,
    }
}

pub(super) fn expire_keys(batch: &mut Batch, command: &Command, context: &ApplyContext) -> Result<(), StoreError> {
    let cutoff = context.logged_ms.saturating_sub(context.rules.idempotency_ttl_ms);
    // The only effect of lingering expired keys is that they count towards the limit.
    let full = batch.state.idempotency_keys >= context.rules.idempotency_keys_max;
    let slack = if full { 0 } else { EXPIRY_SLACK_MS };
    let due = cutoff.saturating_sub(slack);
    if cutoff <= batch.state.expired || due <= batch.state.next_expiry {
        return Ok(());
    }
    // Resume where the last scan stopped, because skipping tombstones is slow.
    let from = keys::expiry(batch.state.expired, "");
    let batch_size = expiry_batch_size(&batch.state, command);
    let old = batch.range(from, after_prefix(b"e"), batch_size + 1)?;
    let mut next = None;
    let (mut last, mut bytes) = (cutoff, 0);
    let (mut still_signed, mut slots_in_use) = (Vec::new(), Vec::new());
    for (count, (key, _)) in old.into_iter().enumerate() {
        let (at, name) = keys::parse_expiry(&key)
            .ok_or_else(|| StoreError::Damaged("invalid expiry record of an idempotency key".into()))?;
        if at >= cutoff || count == batch_size || count >= EXPIRY_BATCH_SIZE && bytes >= IDLE_EXPIRY_BYTES {
            next = Some(at);
            break;
        }
        last = at;
        let record = keys::idempotency(name);
        match batch.read::<IdempotencyRecord>(&record)? {
            Some(live) if live.sequence.is_some() && live.at >= cutoff => slots_in_use.push((name.to_owned(), live.at)),
            Some(live) if live.sequence.is_some() || live.at == at => {
                bytes += (key.len() + record.len() + live.outcome.len()) as u64;
                batch.remove(record)?;
                count_key(&mut batch.state, live.fingerprint, -1);
                if let Some(until) = signature_valid_until(batch, name, at, context)? {
                    still_signed.push((name.to_owned(), IdempotencyRecord { at: context.logged_ms, ..live }, until));
                }
            }
            // A key that expired and was used again has a later expiry of its own.
            _ => {}
        }
        batch.remove(key)?;
    }
    batch.expired_bytes += bytes;
    // More may be due than one entry removes.
    batch.state.expired = match next {
        Some(next) if next < cutoff => last,
        _ => cutoff,
    };
    batch.state.next_expiry = next.unwrap_or(NEVER);
    for (slot, at) in slots_in_use {
        batch.put(keys::expiry(at, &slot), &())?;
        batch.state.next_expiry = batch.state.next_expiry.min(at);
    }
    still_signed.iter().try_for_each(|(name, record, until)| store_key(batch, name, record, Some(*until)))
}

/// Returns the wall-clock time until which a signature of this record's request may be valid, or `None` if it has
/// passed (BFT-19).
///
/// The record is retained until then, because the TTL may be lowered and logged time may run ahead of the wall clock.
fn signature_valid_until(batch: &Batch, key: &str, at: u64, context: &ApplyContext) -> Result<Option<u64>, StoreError> {
    if !batch.state.is_bft || batch.state.legacy().expires_signed_writes_early() {
        return Ok(None);
    }
    let until = match batch.get(&keys::expiry(at, key))? {
        Some(value) if !value.is_empty() => records::read(&value)?,
        // A record keyed by hash may belong to a write that was signed before the format level was raised.
        _ if key.starts_with('h') => {
            batch.state.partition.since.unix_ms().saturating_add(context.rules.idempotency_ttl_ms)
        }
        _ => return Ok(None),
    };
    Ok((until >= context.unix_ms).then_some(until))
}

/// Whether a retry still gets the outcome in this record.
fn is_live(batch: &Batch, key: &str, record: &IdempotencyRecord, context: &ApplyContext) -> Result<bool, StoreError> {
    Ok(context.since(record.at) <= context.rules.idempotency_ttl_ms
        || signature_valid_until(batch, key, record.at, context)?.is_some())
}

/// Restores an idempotency key from a backup as if it were used now, unless the key limit is reached. Does nothing in
/// BFT mode, where a Byzantine node may have forged the key (BFT-11).
pub(super) fn restore_key(
    batch: &mut Batch,
    key: &str,
    fingerprint: u128,
    outcome: &Bytes,
    context: &ApplyContext,
) -> Result<(), StoreError> {
    let is_full = batch.state.idempotency_keys >= context.rules.idempotency_keys_max;
    if batch.state.is_bft || is_full || batch.get(&keys::idempotency(key))?.is_some() {
        return Ok(());
    }
    let record = IdempotencyRecord { fingerprint, at: context.logged_ms, outcome: outcome.clone(), sequence: None };
    store_key(batch, key, &record, None)
}

/// Removes the `i` and `e` pairs of an idempotency key. The `e` pair of a slot that has been used again expires as
/// usual.
pub(super) fn erase_key(batch: &mut Batch, key: &[u8], raw: &Bytes) -> Result<(), StoreError> {
    let record: IdempotencyRecord = records::read(raw)?;
    count_key(&mut batch.state, record.fingerprint, -1);
    if !batch.state.legacy().keeps_expiry_of_erased_keys() {
        batch.remove(keys::expiry(record.at, &String::from_utf8_lossy(&key[1..])))?;
    }
    batch.remove(key.to_vec())
}

fn store_key(
    batch: &mut Batch,
    key: &str,
    record: &IdempotencyRecord,
    signed_until: Option<u64>,
) -> Result<(), StoreError> {
    batch.put(keys::idempotency(key), record)?;
    match signed_until.filter(|_| !batch.state.legacy().expires_signed_writes_early()) {
        Some(until) => batch.put(keys::expiry(record.at, key), &until)?,
        None => batch.put(keys::expiry(record.at, key), &())?,
    }
    batch.state.next_expiry = batch.state.next_expiry.min(record.at);
    count_key(&mut batch.state, record.fingerprint, 1);
    Ok(())
}

/// The origin of a request in BFT mode.
#[derive(Clone, Copy)]
struct Author {
    node: NodeId,
    is_signed: bool,
}

/// Returns the node that created an idempotency record in BFT mode.
fn owner(fingerprint: u128) -> NodeId {
    NodeId(u64::try_from(fingerprint & u128::from(u32::MAX)).expect("the value is masked to 32 bits"))
}

/// Updates the key counters when a record is added or removed.
fn count_key(state: &mut StateRecord, fingerprint: u128, delta: i64) {
    state.idempotency_keys = state.idempotency_keys.saturating_add_signed(delta);
    if state.is_bft {
        let own = state.keys_by_node.entry(owner(fingerprint)).or_default();
        *own = own.saturating_add_signed(delta);
        state.keys_by_node.retain(|_, own| *own > 0);
    }
}

/// Returns the name and fingerprint of an idempotency record in BFT mode, where a node that has seen a key may
/// front-run it with a different request (BFT-11).
///
/// The fingerprint is 96 bits of the SHA-256 of key and transaction, followed by the id of the node that accepted the
/// request. A key is rejected as reused only for that node. A request from any other node gets a separate record, keyed
/// by its hash. So does a signed request, because any node could replay it.
fn bft_record_identity(
    batch: &Batch,
    key: &str,
    Author { node, is_signed }: Author,
    txn: &Txn,
    context: &ApplyContext,
) -> Result<(String, u128), StoreError> {
    let hash = sha256(&[&encode(&(key, txn))]);
    let request = u128::from_be_bytes(*hash.first_chunk().expect("a SHA-256 hash has 32 bytes")) >> 32;
    let own = request << 32 | u128::from(node.0);
    let live = |name: &str| -> Result<Option<u128>, StoreError> {
        let Some(existing) = batch.read::<IdempotencyRecord>(&keys::idempotency(name))? else {
            return Ok(None);
        };
        Ok(is_live(batch, name, &existing, context)?.then_some(existing.fingerprint))
    };
    let (by_key, by_hash) = (format!("k{key}"), format!("h{request:024x}"));
    if let Some(existing) = live(&by_hash)? {
        return Ok((by_hash, existing));
    }
    Ok(match live(&by_key)? {
        Some(existing) if existing >> 32 == request => (by_key, existing),
        Some(existing) if owner(existing) != node => (by_hash, own),
        _ if is_signed => (by_hash, own),
        _ => (by_key, own),
    })
}

/// Returns the slot and sequence number of a key, or `None` if the key has a record of its own.
fn slot_of<'a>(batch: &Batch, key: &'a str) -> Result<Option<(&'a str, u64)>, StoreError> {
    // BFT-11: a Byzantine node could supersede any key of a slot that it has seen.
    let has_slots = !batch.state.is_bft && !batch.state.legacy().has_no_slots();
    let Some(slot) = keys::parse_slot_key(key).filter(|_| has_slots) else {
        return Ok(None);
    };
    // ONCE-3: the key may have been used before the level was raised, or restored from a backup.
    let has_own_record = batch.get(&keys::idempotency(key))?.is_some();
    planted!(SlotHidesOwnRecord => let has_own_record = false);
    Ok((!has_own_record).then_some(slot))
}

/// Executes a request unless its slot has already reached its sequence number (ONCE-3).
fn write_in_slot(
    batch: &mut Batch,
    (slot, sequence): (&str, u64),
    fingerprint: u128,
    context: &ApplyContext,
    execute: impl FnOnce(&mut Batch) -> Result<Outcome, StoreError>,
) -> Result<Bytes, StoreError> {
    let existing = batch.read::<IdempotencyRecord>(&keys::idempotency(slot))?;
    let is_new = existing.is_none();
    if is_new && batch.state.idempotency_keys >= context.rules.idempotency_keys_max {
        return Ok(encode(&Outcome::IdempotencyKeysExhausted).into());
    }
    planted!(SupersededKeyExecuted => let existing = existing.filter(|it| it.sequence <= Some(sequence)));
    if let Some(existing) = existing
        && is_live(batch, slot, &existing, context)?
    {
        match existing.sequence {
            Some(last) if last < sequence => {}
            // A delayed attempt of a write whose client already has a response.
            Some(last) if last > sequence => return Ok(encode(&Outcome::BelowLowWater).into()),
            Some(_) if existing.fingerprint == fingerprint => return Ok(existing.outcome),
            _ => return Ok(encode(&Outcome::IdempotencyKeyReused).into()),
        }
    }
    let outcome = execute(batch)?;
    let encoded = Bytes::from(encode(&outcome));
    // A rejected request had no effect, and may be retried with the same key.
    if !matches!(outcome, Outcome::Done(_)) {
        return Ok(encoded);
    }
    let record = IdempotencyRecord { fingerprint, at: context.logged_ms, outcome: encoded, sequence: Some(sequence) };
    if is_new {
        store_key(batch, slot, &record, None)?;
    } else {
        // The `e` pair stays until `expire_keys` reaches it. Moving it would leave a tombstone for each write.
        batch.put(keys::idempotency(slot), &record)?;
    }
    Ok(record.outcome)
}

/// Executes a request at most once per idempotency key, across all sessions.
fn write_idempotent(
    batch: &mut Batch,
    idempotency: Option<IdempotencyKey>,
    (author, txn): (Author, &Txn),
    context: &ApplyContext,
    execute: impl FnOnce(&mut Batch) -> Result<Outcome, StoreError>,
) -> Result<Bytes, StoreError> {
    let Some(IdempotencyKey { key, fingerprint }) = idempotency else {
        return Ok(encode(&execute(batch)?).into());
    };
    if key.is_empty() || key.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        let message =
            format!("an idempotency key of {} bytes, 1 to {IDEMPOTENCY_KEY_BYTES_MAX} are allowed", key.len());
        return Ok(encode(&Outcome::Invalid { message }).into());
    }
    if let Some(slot) = slot_of(batch, &key)? {
        return write_in_slot(batch, slot, fingerprint, context, execute);
    }
    let is_untrusted = batch.state.is_bft;
    planted!(FingerprintBelieved => let is_untrusted = false);
    let (key, fingerprint) =
        if is_untrusted { bft_record_identity(batch, &key, author, txn, context)? } else { (key, fingerprint) };
    let existing = batch.read::<IdempotencyRecord>(&keys::idempotency(&key))?;
    let replaced = existing.as_ref().map(|existing| existing.fingerprint);
    let mut signed_until = author.is_signed.then(|| context.unix_ms.saturating_add(context.rules.idempotency_ttl_ms));
    let outcome = if let Some(existing) = existing
        && is_live(batch, &key, &existing, context)?
    {
        if existing.fingerprint != fingerprint {
            return Ok(encode(&Outcome::IdempotencyKeyReused).into());
        }
        // BFT-19: a retry may carry a newer signature, which the record must outlive.
        if !author.is_signed {
            return Ok(existing.outcome);
        }
        signed_until = signed_until.max(signature_valid_until(batch, &key, existing.at, context)?);
        existing.outcome
    } else {
        // BFT-14: a node's own keys count twice, so that each node leaves as much capacity free as it uses.
        let own = batch.state.keys_by_node.get(&author.node).copied().unwrap_or(0);
        let needs_capacity = replaced.is_none_or(|old| batch.state.is_bft && owner(old) != author.node);
        if needs_capacity && batch.state.idempotency_keys + own >= context.rules.idempotency_keys_max {
            return Ok(encode(&Outcome::IdempotencyKeysExhausted).into());
        }
        let outcome = execute(batch)?;
        let encoded = Bytes::from(encode(&outcome));
        // A rejected request had no effect, and may be retried with the same key.
        if !matches!(outcome, Outcome::Done(_)) {
            return Ok(encoded);
        }
        encoded
    };
    let record = IdempotencyRecord { fingerprint, at: context.logged_ms, outcome, sequence: None };
    if let Some(replaced) = replaced {
        count_key(&mut batch.state, replaced, -1);
    }
    store_key(batch, &key, &record, signed_until)?;
    Ok(record.outcome)
}
