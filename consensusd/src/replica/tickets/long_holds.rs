//! Finds the holds of retried attempts whose coordinators have died (ADR 70). Their deadlines are too far away to wait
//! for. This affects only liveness.

use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::two_phase::{HOLD_MS, OpenHold, TxnId};
use mareedb_ipc::wire::storage::HoldStatus;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The holds that would outlast a first attempt's, each with the time at which it was first seen or last kept.
#[derive(Default)]
pub(in crate::replica) struct LongHolds(BTreeMap<TxnId, Instant>);

fn is_long(deadline: Revision, clock: Revision) -> bool {
    deadline.0.saturating_sub(clock.0) > Revision::from_unix_ms(HOLD_MS).0
}

impl LongHolds {
    /// Returns whether the partition's holds have to be listed. Those of first attempts never do.
    pub(in crate::replica) fn may_exist(&self, status: HoldStatus) -> bool {
        !self.0.is_empty() || status.latest_deadline.is_some_and(|deadline| is_long(deadline, status.clock))
    }

    /// Records a heartbeat. One for an unknown hold is ignored, so heartbeats take no memory.
    pub(in crate::replica) fn keep(&mut self, id: TxnId, now: Instant) {
        if let Some(last_contact) = self.0.get_mut(&id) {
            *last_contact = now;
        }
    }

    /// Takes the list of the undecided holds. Returns the latest deadline of those whose coordinators had been silent
    /// for too long at `undecided_at`.
    pub(in crate::replica) fn update(
        &mut self,
        (holds, clock): (&[OpenHold], Revision),
        undecided_at: Instant,
        now: Instant,
    ) -> Option<Revision> {
        let (earlier, mut abandoned) = (std::mem::take(&mut self.0), None);
        for hold in holds {
            let Some(last_contact) = earlier.get(&hold.id).copied().or(is_long(hold.deadline, clock).then_some(now))
            else {
                continue;
            };
            self.0.insert(hold.id, last_contact);
            if last_contact + Duration::from_millis(HOLD_MS) <= undecided_at {
                abandoned = abandoned.max(Some(hold.deadline));
            }
        }
        abandoned
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use mareedb_ipc::wire::RandomId;

    /// Lists holds with these deadlines every 100 ms, and keeps the first until `kept_until_ms`. Returns when one is
    /// first found to be abandoned, and its deadline. All times are in milliseconds.
    fn first_abandoned(deadlines: &[u64], kept_until_ms: u64) -> Option<(u64, u64)> {
        let hold = |(id, ms): (u128, &u64)| OpenHold {
            id: TxnId(RandomId(id)),
            deadline: Revision::from_unix_ms(*ms),
            first_key: Bytes::new(),
        };
        let (start, mut long) = (crate::rt::now(), LongHolds::default());
        let holds = Vec::from_iter((0..).zip(deadlines).map(hold));
        (0..8_000).step_by(100).find_map(|ms| {
            let now = start + Duration::from_millis(ms);
            if ms <= kept_until_ms {
                long.keep(holds[0].id, now);
            }
            Some((ms, long.update((&holds, Revision::from_unix_ms(ms)), now, now)?.unix_ms()))
        })
    }

    #[test]
    fn a_long_hold_is_abandoned_a_second_after_its_last_heartbeat() {
        assert_eq!(first_abandoned(&[8_000], 0), Some((1_000, 8_000)));
        assert_eq!(first_abandoned(&[8_000], 3_000), Some((4_000, 8_000)));
        assert_eq!(first_abandoned(&[8_000], 8_000), None);
    }

    #[test]
    fn a_heartbeat_keeps_only_its_own_hold() {
        assert_eq!(first_abandoned(&[8_000, 4_000], 8_000), Some((1_000, 4_000)));
    }

    #[test]
    fn the_holds_of_first_attempts_are_neither_listed_nor_tracked() {
        let status = |ms| HoldStatus { latest_deadline: Some(Revision::from_unix_ms(ms)), ..HoldStatus::default() };
        assert_eq!([HOLD_MS, 2 * HOLD_MS].map(|ms| LongHolds::default().may_exist(status(ms))), [false, true]);
        assert_eq!(first_abandoned(&[HOLD_MS], 0), None);
    }
}
