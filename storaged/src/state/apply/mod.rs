//! Applies one log entry deterministically, without clocks or randomness (DET-1).
//!
//! Leaders write time into the log: the revision clock follows their wall clocks, and logged time is the sum of the
//! durations that they measured.
//!
//! The text of every `Outcome::Invalid` produced here is replicated state. It is stored in the session and hashed into
//! the digest and the chain, so rewording it requires a new format level.

mod abandoned_restore;
pub(super) mod batch;
mod bulk_delete;
mod closed_keys;
pub(super) mod dedup;
pub(super) mod elections;
pub(super) mod etcd;
pub(super) mod expiry;
mod expiry_elsewhere;
pub(super) mod expiry_targets;
mod range_cache;
mod replace;
mod restore;
mod retained_prefixes;
mod revision;
pub(super) mod sessions;
pub(super) mod shared_leases;
pub(super) mod split;
mod two_phase;
pub(super) mod txn;
pub(super) mod write;
pub(super) mod write_cache;

use super::chain::Chain;
use super::chain::expected_leaf::may_be_leaf_of;
use super::error::StoreError;
use super::legacy::Legacy;
use super::records::{check_level, retention};
use batch::Batch;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{
    Command, IdempotencyKey, Outcome, Rules, Stamp, after_stamp, is_from_newer_version, unstamp,
};
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry};
use mareedb_ipc::wire::stable::tamperlock::SealMark;
use mareedb_ipc::wire::stable::ticket::Ticket;
use mareedb_ipc::wire::{Revision, encode};
use mareedb_ipc::world::wall_ms;
use mareedb_planted::planted;
use mareedb_trust::leaf::Kind;
use revision::{Clocking, clocking, is_write};

/// The shortest `limits.session_ttl_ms` that any release accepts.
const SESSION_TTL_MS_MIN: u64 = 120_000;

/// The context in which an entry is applied.
pub(super) struct ApplyContext<'a> {
    /// The entry's hybrid logical time, which is its revision except in the etcd key space and for an entry that
    /// leaves the clock unchanged.
    pub(super) revision: Revision,
    /// Logged time in ms.
    pub(super) logged_ms: u64,
    /// The leader's wall clock, in milliseconds since 1970. The revision may be ahead of it.
    pub(super) unix_ms: u64,
    /// The entry's index.
    pub(super) index: u64,
    /// The entry's term.
    pub(super) term: u64,
    /// The entry's ticket, if it has one.
    pub(super) ticket: Option<Ticket>,
    pub(super) range: &'a KeyRange,
    pub(super) rules: Rules,
}

impl ApplyContext<'_> {
    /// Returns the milliseconds elapsed since the logged time `then`.
    pub(super) fn since(&self, then: u64) -> u64 {
        self.logged_ms.saturating_sub(then)
    }
}

/// Decodes a committed entry. A quorum has accepted it, so a failure is not bad input: the entry is from a newer
/// version, or damaged.
fn decode_entry(entry: &LogEntry, payload: &Bytes) -> Result<(Stamp, Command), StoreError> {
    let at = entry.position;
    match unstamp(payload) {
        Ok(read @ (_, Command::Raise { level })) => {
            check_level(format_args!("entry {at}"), level)?;
            Ok(read)
        }
        Ok(read) => Ok(read),
        Err(_) if is_from_newer_version(payload) => Err(StoreError::Newer(format!("unknown command in entry {at}"))),
        Err(error) => Err(StoreError::Damaged(format!("entry {at}: {error}"))),
    }
}

/// Applies an entry. Returns the outcome if it is a command.
pub(super) fn apply(batch: &mut Batch, entry: &LogEntry, range: &KeyRange) -> Result<Option<Bytes>, StoreError> {
    let has_injected_write = batch.new_leaves.has_writes();
    let outcome = match &entry.body {
        EntryBody::Blank => {
            batch.add_leaf(Kind::Blank, &[]);
            None
        }
        EntryBody::Block(_) => {
            batch.state.is_bft |= batch.state.chain.is_some();
            batch.add_leaf(Kind::Blank, &[]);
            None
        }
        EntryBody::Membership(bytes) => {
            batch.state.meta.membership = Some((entry.position, bytes.clone()));
            batch.add_leaf(Kind::Membership, bytes);
            None
        }
        EntryBody::Normal(payload) => {
            let (stamp, command) = decode_entry(entry, payload)?;
            let hybrid = batch.state.etcd.map_or(batch.state.clock, |etcd| etcd.hybrid);
            if hybrid.0 == u64::MAX {
                return Err(StoreError::Damaged(format!("entry {}: revisions are exhausted", entry.position)));
            }
            let ticket = after_stamp(payload).0;
            let clocking = clocking(&batch.state, hybrid, (stamp, ticket, entry.position.term), &command);
            let revision = if let Clocking::At(revision) = clocking { revision } else { hybrid };
            let narrowed = batch.state.partition.range.clone();
            let range = narrowed.as_ref().unwrap_or(range);
            planted!(ClockInApply => let revision = revision.max(Revision::from_unix_ms(wall_ms())));
            let before = (batch.state.logged_ms, batch.state.clock);
            *batch.state.etcd.as_mut().map_or(&mut batch.state.clock, |etcd| &mut etcd.hybrid) = revision;
            batch.state.logged_ms = batch.state.logged_ms.saturating_add(stamp.elapsed_ms.into());
            planted!(ExpiryByWallClock => {
                let jump = revision.unix_ms() - hybrid.unix_ms();
                batch.state.logged_ms += if hybrid.0 > 0 { jump } else { 0 };
            });
            let context = ApplyContext {
                revision: if clocking == Clocking::Unchanged { revision.max(stamp.revision) } else { revision },
                logged_ms: batch.state.logged_ms,
                unix_ms: stamp.revision.unix_ms(),
                index: entry.position.index,
                term: entry.position.term,
                ticket,
                range,
                rules: batch.state.rules.clone(),
            };
            expiry::advance_clock(&mut batch.state, stamp.elapsed_ms);
            if let (Command::Raise { level }, Clocking::At(_)) = (&command, clocking)
                && batch.state.legacy().ends_at(*level, Legacy::records_no_changes)
            {
                if batch.state.etcd.is_some() {
                    // A recovery may already have skipped revisions.
                    batch.state.extension.changes_since = batch.state.oldest;
                } else {
                    // Every write has a session, and a session can expire only after some time has been logged.
                    let expiry_ms = if Legacy::at(*level).counts_logged_time_as_use() { 0 } else { SESSION_TTL_MS_MIN };
                    batch.state.extension.is_written = before.0 > expiry_ms || batch.sessions().next().is_some();
                    batch.state.extension.changes_since = revision;
                }
            }
            if !batch.state.partition.is_frozen() {
                dedup::expire_keys(batch, &command, &context)?;
            }
            two_phase::expire(batch)?;
            let mut kind = if is_write(&command) { Kind::Write } else { Kind::Other };
            let outcome = match (clocking, command) {
                (Clocking::NeedsTicket(above), _) => encode(&Outcome::NeedsTicket { above }).into(),
                (Clocking::At(_), Command::Finish { decision, .. }) if batch.state.uses_tickets() => {
                    if two_phase::finish::run(batch, *decision, &context)? {
                        kind = Kind::Write;
                    }
                    encode(&Outcome::Ticked).into()
                }
                (Clocking::At(_) | Clocking::Unchanged, command) => run(batch, command, &context)?,
            };
            if !batch.state.partition.is_frozen() && batch.state.has_history_limit() {
                retention::advance(&mut batch.state, before);
            }
            batch.add_leaf(kind, &outcome);
            Some(outcome)
        }
    };
    if let Some(leaf) = batch.new_leaves.leaves().last() {
        debug_assert!(
            has_injected_write || may_be_leaf_of(leaf, batch.state.follows_leader_clock(), entry),
            "--verify would reject {leaf:?} as the leaf of {entry:?}"
        );
    }
    batch.state.meta.last_applied = Some(entry.position);
    Ok(outcome)
}

/// Returns the outcome of an already applied entry, as stored in its session (ONCE-1).
pub(super) fn stored_outcome(batch: &Batch, entry: &LogEntry) -> Result<Option<Bytes>, StoreError> {
    let EntryBody::Normal(payload) = &entry.body else {
        return Ok(None);
    };
    let (_, command) = decode_entry(entry, payload)?;
    let outcome = match command {
        Command::OpenSession { .. } => encode(&Outcome::SessionOpen).into(),
        Command::Tick
        | Command::BeginSplit(_)
        | Command::EndSplit { .. }
        | Command::Sweep
        | Command::Advance { .. }
        | Command::Release { .. } => encode(&Outcome::Ticked).into(),
        Command::Split { .. } | Command::Commit(_) | Command::CommitSeries(_) => encode(&Outcome::Unsupported).into(),
        Command::Hold(hold) => dedup::stored_outcome(batch, hold.origin)?,
        Command::HoldSeries(series) => dedup::stored_outcome(batch, series.origin)?,
        Command::Round(round) => {
            encode(&two_phase::rounds::stored_outcome(batch, &round, after_stamp(payload).0, entry.position)?).into()
        }
        Command::Finish { decision, after } if decision.revision > batch.state.clock => {
            encode(&Outcome::NeedsTicket { above: after }).into()
        }
        Command::Finish { .. } => encode(&Outcome::Ticked).into(),
        Command::Lead { .. } => encode(&Outcome::Led).into(),
        Command::Raise { .. } => raise_outcome(batch),
        Command::Seal => seal_outcome(batch),
        Command::Write { origin, .. }
        | Command::Signed { origin, .. }
        | Command::WriteBy { origin, .. }
        | Command::WriteAfter { origin, .. } => dedup::stored_outcome(batch, origin)?,
    };
    Ok(Some(outcome))
}

fn raise_outcome(batch: &Batch) -> Bytes {
    let level = batch.state.level;
    encode(&Outcome::Raised { level }).into()
}

fn seal_outcome(batch: &Batch) -> Bytes {
    let outcome = match batch.state.chain.as_ref().and_then(|chain| chain.seal) {
        Some(SealMark { size, .. }) => Outcome::Sealed { size },
        None => Outcome::Unsupported,
    };
    encode(&outcome).into()
}

fn run(batch: &mut Batch, command: Command, context: &ApplyContext) -> Result<Bytes, StoreError> {
    Ok(match command {
        // This applies at any level, because a survivor may lack the entry that raised the group's level.
        Command::Advance { to: Revision(0) } if batch.state.etcd.is_some() => {
            etcd::skip_lost_revisions(&mut batch.state);
            encode(&Outcome::Ticked).into()
        }
        Command::BeginSplit(_)
        | Command::EndSplit { .. }
        | Command::Sweep
        | Command::Advance { .. }
        | Command::WriteAfter { .. }
            if batch.state.legacy().rejects_partition_commands() =>
        {
            encode(&Outcome::Unsupported).into()
        }
        Command::BeginSplit(_) if batch.state.etcd.is_some() => encode(&Outcome::Unsupported).into(),
        Command::BeginSplit(request) => encode(&split::begin(batch, *request, context.range)?).into(),
        Command::Hold(hold) => two_phase::hold::run(batch, &hold, context)?,
        Command::HoldSeries(series) => two_phase::series::run(batch, &series, context)?,
        Command::Release { id } => {
            two_phase::release(batch, id)?;
            two_phase::conflicts::end_turn(batch, id)?;
            encode(&Outcome::Ticked).into()
        }
        Command::Round(round) if batch.state.decides_transactions() => {
            encode(&two_phase::rounds::run(batch, &round, context)?).into()
        }
        // The part has already been applied.
        Command::Finish { .. } if batch.state.uses_tickets() => encode(&Outcome::Ticked).into(),
        Command::Commit(_) | Command::CommitSeries(_) | Command::Round(_) | Command::Finish { .. } => {
            encode(&Outcome::Unsupported).into()
        }
        Command::EndSplit { child } => {
            split::end(&mut batch.state, child);
            encode(&Outcome::Ticked).into()
        }
        Command::Sweep => {
            split::sweep(batch, context.range)?;
            encode(&Outcome::Ticked).into()
        }
        Command::Advance { to } => {
            if to == Revision(0) {
                shared_leases::on_recovery(&mut batch.state);
                two_phase::rounds::on_recovery(batch, context);
            }
            encode(&Outcome::Ticked).into()
        }
        Command::OpenSession { session, node } => {
            dedup::expire_sessions(batch, context);
            dedup::open_session(batch, session, node, context);
            encode(&Outcome::SessionOpen).into()
        }
        Command::Tick => {
            dedup::expire_sessions(batch, context);
            encode(&Outcome::Ticked).into()
        }
        Command::Split { .. } => encode(&Outcome::Unsupported).into(),
        Command::Lead { node, cause, rules } => {
            elections::record(batch, node, cause, context)?;
            batch.state.rules = rules;
            expiry::on_new_leader(batch)?;
            encode(&Outcome::Led).into()
        }
        Command::Raise { level } => {
            if batch.state.legacy().ends_at(level, Legacy::ignores_expiry_puts_to_other_keys) {
                batch.state.partition.has_on_expiry = batch.state.extension.due_pairs > 0;
            }
            // Locks and signed writes need to know which of their records predate the rules of level 4.
            if batch.state.legacy().ends_at(level, Legacy::keeps_lock_tokens) {
                batch.state.partition.since = context.revision;
            }
            expiry_targets::on_raise(batch, level)?;
            shared_leases::on_raise(&mut batch.state, level);
            // From now on the state record uses the new format. The level never decreases.
            batch.state.level = batch.state.level.max(level);
            if batch.state.chain.is_none() && !Legacy::at(level).has_no_chain() {
                batch.state.chain = Some(Chain::begin(context.index, batch.state.clock));
            }
            raise_outcome(batch)
        }
        Command::Seal => {
            if let Some(chain) = &mut batch.state.chain {
                chain.seal = Some(SealMark {
                    size: context.index - chain.first_index + 1,
                    revision: context.revision,
                    previous: chain.seal.map_or(0, |seal| seal.size),
                });
            }
            seal_outcome(batch)
        }
        Command::Write { origin, epoch, idempotency, txn } => {
            dedup::write(batch, origin, epoch, idempotency, false, &txn, context)?
        }
        Command::WriteBy { origin, epoch, idempotency, txn, by: user }
        | Command::WriteAfter { origin, epoch, idempotency, txn, by: user, .. } => {
            batch.user = user;
            let outcome = dedup::write(batch, origin, epoch, idempotency, false, &txn, context);
            batch.user.clear();
            outcome?
        }
        Command::Signed { origin, epoch, idempotency_key: key, txn, .. } => {
            // In BFT mode the state machine computes the fingerprint itself.
            let fingerprint = 0;
            let idempotency = Some(IdempotencyKey { key, fingerprint });
            dedup::write(batch, origin, epoch, idempotency, true, &txn, context)?
        }
    })
}
