//! Measures a lower bound on how far this node's wall clock is ahead of the other nodes' clocks.
//!
//! Each node sends its own time and echoes the last time it received, together with how long ago that was. The echoed
//! time was read before the other node read its clock, so the difference is a *lower bound* on the offset. A slow
//! network therefore never makes a clock appear to be ahead.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How long a measured offset remains valid.
const FRESH_MS: u64 = 3_000;

/// A wall clock reading that is echoed back to its sender. This type is part of the peer protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockEcho {
    /// The received time, in Unix milliseconds.
    pub wall_ms: u64,
    /// The milliseconds elapsed since the time was received.
    pub age_ms: u64,
}

#[derive(Debug, Default)]
struct PeerClock {
    time: Option<(u64, u64)>,
    /// A lower bound on how far this node's clock is ahead, and when it was measured.
    lead_ms: Option<(i64, u64)>,
}

/// The result of comparing this node's clock with a majority of the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockState {
    /// The clock is ahead by at least this many milliseconds, which exceeds the limit.
    Ahead(u64),
    /// The clock is not ahead by more than the limit.
    Agrees,
    /// There are too few recent measurements.
    Unknown,
}

/// The wall clock offsets to the other nodes.
#[derive(Debug, Default)]
pub struct Offsets(BTreeMap<String, PeerClock>);

impl Offsets {
    /// Returns the echo to send to the node at `addr`.
    pub fn echo(&self, addr: &str, now: u64) -> Option<ClockEcho> {
        let (wall_ms, at) = self.0.get(addr)?.time?;
        let age_ms = now.saturating_sub(at);
        Some(ClockEcho { wall_ms, age_ms })
    }

    /// Records the time reported by the node at `addr`, and its echo of this node's time.
    pub fn received(&mut self, addr: &str, wall_ms: u64, echo: Option<ClockEcho>, now: u64) {
        let clock = self.0.entry(addr.to_owned()).or_default();
        clock.time = Some((wall_ms, now));
        if let Some(echo) = echo {
            let lead = i128::from(echo.wall_ms) + i128::from(echo.age_ms) - i128::from(wall_ms);
            let lead = lead.clamp(i64::MIN.into(), i64::MAX.into());
            clock.lead_ms = Some((i64::try_from(lead).unwrap_or(0), now));
        }
    }

    /// Returns the whole seconds by which the clock of the node at `addr` is ahead of `wall_ms`, by its last report.
    pub fn offset_s(&self, addr: &str, wall_ms: u64, now: u64) -> Option<i64> {
        let (time_ms, at) = self.0.get(addr)?.time?;
        Some(time_ms.saturating_add(now.saturating_sub(at)).checked_signed_diff(wall_ms)? / 1_000)
    }

    /// Returns whether most other nodes' clocks are more than `limit_ms` ahead of `wall_ms`. Network delay can only
    /// make them appear less far ahead.
    pub fn is_behind<'a>(
        &self,
        others: impl ExactSizeIterator<Item = &'a str>,
        wall_ms: u64,
        limit_ms: u64,
        now: u64,
    ) -> bool {
        let count = others.len();
        let times =
            others.filter_map(|addr| self.0.get(addr)?.time).map(|(time_ms, at)| (time_ms, now.saturating_sub(at)));
        let ahead = times.filter(|(time_ms, age)| *age < FRESH_MS && time_ms.saturating_add(*age) > wall_ms + limit_ms);
        ahead.count() > count / 2
    }

    /// Compares this node's clock with a majority of the nodes. `others` yields the addresses of all other members.
    pub fn status<'a>(&self, others: impl ExactSizeIterator<Item = &'a str>, limit_ms: u64, now: u64) -> ClockState {
        let count = others.len();
        let majority = count.div_ceil(2) + 1;
        let fresh = others
            .filter_map(|addr| self.0.get(addr)?.lead_ms)
            .filter(|(_, at)| now.saturating_sub(*at) < FRESH_MS)
            .map(|(lead, _)| u64::try_from(lead).unwrap_or(0));
        let (mut ahead, agree): (Vec<u64>, Vec<u64>) = fresh.partition(|lead| *lead > limit_ms);
        ahead.sort_unstable_by(|a, b| b.cmp(a));
        match ahead.get(majority - 1) {
            Some(lead) => ClockState::Ahead(*lead),
            // Whatever the missing offsets are, this clock cannot be ahead of a majority.
            None if count - agree.len() < majority => ClockState::Agrees,
            None => ClockState::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ClockState::{Agrees, Ahead, Unknown};
    use super::*;

    fn echo(wall_ms: u64, age_ms: u64) -> Option<ClockEcho> {
        Some(ClockEcho { wall_ms, age_ms })
    }

    fn measured(leads: &[(&str, i64)], now: u64) -> Offsets {
        let mut offsets = Offsets::default();
        for (addr, lead) in leads {
            let theirs = 1_000_000u64.saturating_add_signed(-lead);
            offsets.received(addr, theirs, echo(999_900, 100), now);
        }
        offsets
    }

    fn status(offsets: &Offsets, others: &[&str], now: u64) -> ClockState {
        offsets.status(others.iter().copied(), 500, now)
    }

    #[test]
    fn clock_behind_most_others_is_detected_while_readings_are_fresh() {
        let offsets = measured(&[("a", -2_000), ("b", -900), ("c", 0)], 0);
        let is_behind = |limit_ms, now| offsets.is_behind(["a", "b", "c"].into_iter(), 1_000_000 + now, limit_ms, now);
        assert!(is_behind(500, 0) && is_behind(500, 2_000));
        assert!(!is_behind(1_000, 0) && !is_behind(500, FRESH_MS));
    }

    #[test]
    fn clock_ahead_of_a_majority_is_detected() {
        let both = measured(&[("b", 800), ("c", 700)], 0);
        assert_eq!(status(&both, &["b", "c"], 0), Ahead(700));
        assert_eq!(status(&both, &["b", "c"], FRESH_MS), Unknown, "the measurements are stale");
        // A majority of three is two, so the clock must be ahead of both other nodes.
        let one = measured(&[("b", 800), ("c", 500)], 0);
        assert_eq!(status(&one, &["b", "c"], 0), Agrees);
        assert_eq!(status(&measured(&[("b", 800)], 0), &["b", "c"], 0), Unknown);
        assert_eq!(status(&measured(&[("b", 80)], 0), &["b", "c"], 0), Agrees);
        let five = measured(&[("b", 800), ("c", 700), ("d", 600), ("e", -9_000)], 0);
        assert_eq!(status(&five, &["b", "c", "d", "e"], 0), Ahead(600));
        let five = measured(&[("b", 800), ("c", 70), ("d", -600)], 0);
        assert_eq!(status(&five, &["b", "c", "d", "e"], 0), Agrees);
        // Neither one node out of two nor two out of four is a majority.
        assert_eq!(status(&measured(&[("b", 800)], 0), &["b"], 0), Agrees);
        let four = measured(&[("b", 800), ("c", 700)], 0);
        assert_eq!(status(&four, &["b", "c", "d"], 0), Unknown);
        assert_eq!(status(&Offsets::default(), &[], 0), Agrees);
    }

    #[test]
    fn network_delay_and_extreme_times_cause_no_false_skew() {
        // With equal clocks, an echo that takes 9 s each way shows no offset.
        let mut offsets = Offsets::default();
        offsets.received("b", 1_010_000, echo(1_000_000, 1_000), 18_000);
        assert_eq!(offsets.echo("b", 18_250), echo(1_010_000, 250));
        assert_eq!(status(&offsets, &["b", "c"], 18_000), Agrees);
        offsets.received("b", 0, echo(u64::MAX, u64::MAX), 1);
        offsets.received("c", u64::MAX, echo(0, 0), 1);
        assert_eq!(status(&offsets, &["b", "c"], 1), Agrees);
        assert_eq!(offsets.echo("b", 0), echo(0, 0));
        assert_eq!(offsets.echo("d", 0), None);
    }
}
