//! TTLs and leases. They exist only in the replicated state: grants, renewals and expirations are log entries,
//! evaluated against logged time (ADR 41).
//!
//! An `x` pair schedules the next expiry check of a key or lease. A renewal does not move the lease's `x` pair; the
//! check reschedules it instead.

mod clock;
mod due_keys;
mod leases;

pub(super) use clock::{advance_clock, due_after, record_interruption};
pub(in crate::state) use clock::{lease_end_ms, remaining_ms};
pub(super) use due_keys::{add_due, attach, detach, remove_due};
pub(in crate::state) use leases::fill_lease_deadlines;
pub(super) use leases::{
    ADOPTED, add_lease, adopt, end_restored, erase_lease, expire_adopted, extend, for_new_version, forget_check, grant,
    history_fits, live_lease, on_new_leader, renew, revoke, unschedule_check,
};

use super::batch::Batch;
use super::expiry_elsewhere;
use super::write::Cause;
use crate::state::error::StoreError;
use crate::state::keys::{self, Due};
use crate::state::records::NEVER;
use due_keys::{Progress, expire_key};
use leases::{check_lease, lacks_space};
use mareedb_ipc::wire::stable::command::OpResult;
use mareedb_planted::planted;
use std::ops::Bound;

/// Maximum number of `x` pairs that one entry checks.
const CHECKS_PER_ENTRY_MAX: usize = 4096;
/// Replaces [`CHECKS_PER_ENTRY_MAX`] where an entry ends with the first lease that has keys.
const ETCD_CHECKS_PER_ENTRY_MAX: usize = 64;
/// Maximum time to scan ahead for the next `x` pair. Overwritten keys leave tombstones, which are slow to skip.
const LOOK_AHEAD_MS: u64 = 5_000;

/// Expires the keys and leases that are due, up to the limits for one entry. An etcd lease whose keys need more
/// history than `history_bytes_max` stays alive. If that limit `is_share` of the space, the lease also stays due.
pub(super) fn expire_due(
    batch: &mut Batch,
    history_bytes_max: Option<u64>,
    is_share: bool,
) -> Result<OpResult, StoreError> {
    let state = &batch.state.extension;
    let now_ms = state.clock_ms;
    if state.due_pairs == 0 || state.due_ms > now_ms {
        return Ok(OpResult::Expire { more: false });
    }
    let mut next_ms = now_ms.saturating_add(LOOK_AHEAD_MS);
    let to = Bound::Excluded(keys::due_from(next_ms));
    // ETCD-13: each etcd lease ends in a revision of its own.
    let ends_one = batch.state.etcd.is_some() && !batch.state.legacy().ends_etcd_leases_together();
    planted!(LeasesShareRevision => let ends_one = false);
    let checks_max = if ends_one { ETCD_CHECKS_PER_ENTRY_MAX } else { CHECKS_PER_ENTRY_MAX };
    let pairs = batch.range(keys::due_from(state.due_ms), to, checks_max + 1)?;
    // Any `x` pair added below may lower this value again.
    batch.state.extension.due_ms = next_ms;
    let (mut needs_all_space, mut held_ms) = (false, NEVER);
    for (number, (pair, _)) in pairs.iter().enumerate() {
        let (at_ms, target) =
            keys::parse_due(pair).ok_or_else(|| StoreError::Damaged("invalid key in the expiry index".into()))?;
        let progress = match target {
            _ if at_ms > now_ms || number == checks_max || batch.written.is_full() => Progress::Deferred,
            _ if ends_one && !batch.written.is_empty() => Progress::Deferred,
            Due::Key(key) => expire_key(batch, key, (Cause::Expiry, None), |it| (it.lease, it.due_ms) == (0, at_ms))?,
            Due::Lease(id) if is_share => {
                needs_all_space = lacks_space(batch, id, history_bytes_max)?;
                Progress::done_if(!needs_all_space && check_lease(batch, id, None)?)
            }
            Due::Lease(id) => Progress::done_if(check_lease(batch, id, history_bytes_max)?),
        };
        match (progress, target) {
            (Progress::Done, _) => {}
            (Progress::Held, _) => held_ms = held_ms.min(at_ms),
            (Progress::Elsewhere, Due::Key(key)) if expiry_elsewhere::report(batch, key)? => {
                expiry_elsewhere::postpone(batch, key, at_ms)?
            }
            (Progress::Deferred | Progress::Elsewhere, _) => {
                next_ms = at_ms;
                break;
            }
        }
    }
    let state = &mut batch.state.extension;
    state.due_ms = state.due_ms.min(next_ms);
    // A held key stays due, but another entry right away would find it held again.
    let more = state.due_ms <= now_ms && !needs_all_space;
    state.due_ms = state.due_ms.min(held_ms);
    Ok(OpResult::Expire { more })
}
