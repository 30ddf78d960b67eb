//! Schedules the entries that remove expired idempotency keys from partitions without writes (LIVE-19).
//!
//! After many splits, all partitions have such keys at once. They are removed from one partition at a time, because
//! each flush writes a file for every partition that has changed, and each of those files has to be compacted.

use mareedb_ipc::wire::GroupId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The pause between two entries, which leaves most of the CPU time to clients.
const PAUSE: Duration = Duration::from_millis(75);
/// The time after which the next partition gets its turn, so that one without a quorum does not block the others.
const TURN: Duration = Duration::from_secs(10);
/// The interval at which time is logged until keys expire. The time since the last entry is lost if the leader changes.
const LOG_TIME_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct IdleKeys {
    /// Each partition's logged time until its keys expire, and when this node first saw that value.
    remaining: BTreeMap<GroupId, (Duration, Instant)>,
    /// The partition that had the last turn, and the end of that turn.
    turn: Option<(GroupId, Instant)>,
    paused_until: Option<Instant>,
}

impl IdleKeys {
    /// Records the milliseconds until keys expire in the partitions that this node leads.
    pub(super) fn update(&mut self, led: impl IntoIterator<Item = (GroupId, u64)>, now: Instant) {
        let seen = |(group, ms)| {
            let remaining = Duration::from_millis(ms);
            (group, self.remaining.get(&group).copied().filter(|seen| seen.0 == remaining).unwrap_or((remaining, now)))
        };
        self.remaining = led.into_iter().map(seen).collect();
    }

    /// Returns the partition that needs an entry now, if any. Call [`IdleKeys::pause`] after that entry.
    pub(super) fn next(&mut self, now: Instant) -> Option<GroupId> {
        if self.paused_until(now).is_some() {
            return None;
        }
        let is_due = |(remaining, since): &(Duration, Instant)| *since + LOG_TIME_INTERVAL.min(*remaining) <= now;
        if let Some((group, end)) = self.turn
            && now < end
            && self.remaining.get(&group).is_some_and(is_due)
        {
            return Some(group);
        }
        let due = self.remaining.iter().filter(|(_, seen)| is_due(seen)).map(|(group, _)| *group);
        let group = due.min_by_key(|group| self.turn.is_some_and(|(last, _)| *group <= last))?;
        self.turn = Some((group, now + TURN));
        Some(group)
    }

    /// Starts the pause after an entry. It is longer by `stagger`, because in BFT mode all nodes propose entries.
    pub(super) fn pause(&mut self, now: Instant, stagger: Duration) {
        self.paused_until = Some(now + PAUSE + stagger);
    }

    /// Returns the end of the current pause, if there is one.
    pub(super) fn paused_until(&self, now: Instant) -> Option<Instant> {
        self.paused_until.filter(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_take_turns_and_entries_are_spaced() {
        let (mut keys, start) = (IdleKeys::default(), Instant::now());
        let mut next = |now, led: &[(u32, u64)]| {
            keys.update(led.iter().map(|&(group, ms)| (GroupId(group), ms)), now);
            keys.next(now).inspect(|_| keys.pause(now, Duration::ZERO))
        };
        let all = [(2, 0), (3, 0), (4, 0)];
        assert_eq!(next(start, &all), Some(GroupId(2)));
        assert_eq!(next(start + PAUSE / 2, &all), None);
        assert_eq!(next(start + PAUSE, &all), Some(GroupId(2)));
        assert_eq!(next(start + TURN, &all), Some(GroupId(3)), "one partition blocked the others");
        assert_eq!(next(start + TURN + PAUSE, &[(2, 0), (3, 5_000), (4, 0)]), Some(GroupId(4)));
        assert_eq!(next(start + TURN + 2 * PAUSE, &[(2, 0), (3, 5_000)]), Some(GroupId(2)));
    }

    #[test]
    fn time_is_logged_only_for_a_partition_without_entries() {
        let (mut keys, start) = (IdleKeys::default(), Instant::now());
        let mut next = |seconds, ms| {
            let now = start + Duration::from_secs(seconds);
            keys.update([(GroupId(2), ms)], now);
            keys.next(now).is_some()
        };
        let samples = [(0, 70_000), (20, 50_000), (49, 50_000), (50, 50_000), (51, 19_000), (69, 19_000), (70, 19_000)];
        assert_eq!(samples.map(|(seconds, ms)| next(seconds, ms)), [false, false, false, true, false, false, true]);
    }
}
