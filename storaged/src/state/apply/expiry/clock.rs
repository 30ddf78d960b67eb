//! The expiry clock, and the deadlines that are measured on it.

use crate::state::records::{Lease, StateRecord};

/// Grace period added to every TTL, for clients that count from the response rather than from their request.
const GRACE_MS: u64 = 500;
/// Grace period in BFT mode, where block time is only as accurate as the validators' clocks.
const BFT_GRACE_MS: u64 = 2 * mareedb_config::bounds::BFT_CLOCK_OFFSET_MS_MAX;
/// Maximum advance of the expiry clock per entry. A longer interval means that the group was stalled and clients could
/// not renew.
const STEP_MS_MAX: u64 = 15_000;
/// The same limit for the etcd group, whose leader logs the time at least once per second while it has a quorum.
const ETCD_STEP_MS_MAX: u64 = 1_500;
/// Maximum time that the holder of an etcd lease gets to reconnect after an outage or an election.
const RECONNECT_MS_MAX: u64 = 60_000;

/// Advances the expiry clock by the elapsed time in an entry's stamp. The clock stops between two leaders (ADR 20), and
/// during a restore or a split.
pub(in crate::state::apply) fn advance_clock(state: &mut StateRecord, elapsed_ms: u32) {
    if !state.legacy().has_no_expiry_clock() && !state.extension.is_restoring() && !state.partition.is_frozen() {
        let step_ms_max = if detects_interruptions(state) { ETCD_STEP_MS_MAX } else { STEP_MS_MAX };
        let clock_ms = &mut state.extension.clock_ms;
        *clock_ms = clock_ms.saturating_add(u64::from(elapsed_ms).min(step_ms_max));
        if u64::from(elapsed_ms) > step_ms_max {
            record_interruption(state);
        }
    }
}

fn detects_interruptions(state: &StateRecord) -> bool {
    state.etcd.is_some() && !state.legacy().ignores_etcd_interruptions()
}

/// Records that etcd clients may have been unable to renew their leases until now.
pub(in crate::state::apply) fn record_interruption(state: &mut StateRecord) {
    if detects_interruptions(state)
        && let Some(etcd) = &mut state.etcd
    {
        etcd.resumed_ms = state.extension.clock_ms;
    }
}

/// Returns the time on the expiry clock at which a lease ends unless it is renewed.
///
/// ETCD-15: an interruption restarts the TTL of an etcd lease, up to [`RECONNECT_MS_MAX`]. All interruptions since the
/// last renewal together add no more than that, so an abandoned lease still ends (LEASE-2).
pub(in crate::state) fn lease_end_ms(state: &StateRecord, lease: &Lease) -> u64 {
    let Some(etcd) = state.etcd.filter(|etcd| etcd.resumed_ms > 0) else { return lease.due_ms };
    let reconnect_ms = lease.ttl_ms.min(RECONNECT_MS_MAX);
    etcd.resumed_ms
        .saturating_add(reconnect_ms + GRACE_MS)
        .clamp(lease.due_ms, lease.due_ms.saturating_add(reconnect_ms))
}

fn grace_ms(state: &StateRecord) -> u64 {
    if state.is_bft { BFT_GRACE_MS } else { GRACE_MS }
}

/// Returns the deadline, on the expiry clock, of a TTL that starts now.
pub(in crate::state::apply) fn due_after(state: &StateRecord, ttl_ms: u64) -> u64 {
    state.extension.clock_ms.saturating_add(ttl_ms).saturating_add(grace_ms(state))
}

/// Returns the TTL that remains until the deadline `due_ms` when the expiry clock is at `clock_ms`.
pub(crate) fn remaining_ms(state: &StateRecord, due_ms: u64, clock_ms: u64) -> u64 {
    due_ms.saturating_sub(clock_ms).saturating_sub(grace_ms(state))
}
