//! Clock offsets: by how much this node's wall clock is certainly ahead of the other nodes'.
//!
//! Each node sends the time of its clock, and echoes the last time that it received, with how long ago that was. An echoed time was read
//! before the other node's clock was, so that the difference is what this clock is ahead by *at least*: a slow network never makes a clock
//! look fast.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A measured offset is valid for so long.
const FRESH_MS: u64 = 3_000;

/// A wall clock's time, sent back to its node. Part of the messages between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockEcho {
    /// The time that was received, in milliseconds since 1970.
    pub wall_ms: u64,
    /// How many milliseconds ago that was.
    pub for_ms: u64,
}

#[derive(Debug, Default)]
struct PeerClock {
    time: Option<(u64, u64)>,
    /// By how much this node's clock is ahead at least, and when that was measured.
    lead_ms: Option<(i64, u64)>,
}

/// How this node's clock compares with a majority's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockState {
    /// It is ahead by at least so many milliseconds, which is too much.
    Ahead(u64),
    /// It is not too far ahead.
    Agrees,
    /// Too few offsets were measured lately.
    Unknown,
}

/// The other nodes' wall clocks.
#[derive(Debug, Default)]
pub struct Offsets(BTreeMap<String, PeerClock>);

impl Offsets {
    /// The echo for the node at `addr`.
    pub fn echo(&self, addr: &str, now: u64) -> Option<ClockEcho> {
        let (wall_ms, at) = self.0.get(addr)?.time?;
        let for_ms = now.saturating_sub(at);
        Some(ClockEcho { wall_ms, for_ms })
    }

    /// Takes the time of the node at `addr`, with its echo of this node's.
    pub fn received(&mut self, addr: &str, wall_ms: u64, echo: Option<ClockEcho>, now: u64) {
        let clock = self.0.entry(addr.to_owned()).or_default();
        clock.time = Some((wall_ms, now));
        if let Some(echo) = echo {
            let lead = i128::from(echo.wall_ms) + i128::from(echo.for_ms) - i128::from(wall_ms);
            let lead = lead.clamp(i64::MIN.into(), i64::MAX.into());
            clock.lead_ms = Some((i64::try_from(lead).unwrap_or(0), now));
        }
    }

    /// Whether most other nodes' clocks are ahead of `wall_ms` by more than the limit. A slow network only makes them seem less so.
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

    /// Compares this node's clock with a majority's. `others`: the addresses of all members but this one.
    pub fn standing<'a>(&self, others: impl ExactSizeIterator<Item = &'a str>, limit_ms: u64, now: u64) -> ClockState {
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
            // Whatever the missing offsets are, it is ahead of no majority.
            None if count - agree.len() < majority => ClockState::Agrees,
            None => ClockState::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ClockState::{Agrees, Ahead, Unknown};
    use super::*;

    fn echo(wall_ms: u64, for_ms: u64) -> Option<ClockEcho> {
        Some(ClockEcho { wall_ms, for_ms })
    }

    fn measured(leads: &[(&str, i64)], now: u64) -> Offsets {
        let mut offsets = Offsets::default();
        for (addr, lead) in leads {
            let theirs = 1_000_000u64.saturating_add_signed(-lead);
            offsets.received(addr, theirs, echo(999_900, 100), now);
        }
        offsets
    }

    fn standing(offsets: &Offsets, others: &[&str], now: u64) -> ClockState {
        offsets.standing(others.iter().copied(), 500, now)
    }

    #[test]
    fn a_clock_that_is_behind_most_others_is_found_while_they_are_heard() {
        let offsets = measured(&[("a", -2_000), ("b", -900), ("c", 0)], 0);
        let is_behind = |limit_ms, now| offsets.is_behind(["a", "b", "c"].into_iter(), 1_000_000 + now, limit_ms, now);
        assert!(is_behind(500, 0) && is_behind(500, 2_000));
        assert!(!is_behind(1_000, 0) && !is_behind(500, FRESH_MS));
    }

    #[test]
    fn a_clock_that_is_ahead_of_a_majority_is_found() {
        let both = measured(&[("b", 800), ("c", 700)], 0);
        assert_eq!(standing(&both, &["b", "c"], 0), Ahead(700));
        assert_eq!(standing(&both, &["b", "c"], FRESH_MS), Unknown, "long ago");
        // Two of three are the majority, and there are only two others.
        let one = measured(&[("b", 800), ("c", 500)], 0);
        assert_eq!(standing(&one, &["b", "c"], 0), Agrees);
        assert_eq!(standing(&measured(&[("b", 800)], 0), &["b", "c"], 0), Unknown);
        assert_eq!(standing(&measured(&[("b", 80)], 0), &["b", "c"], 0), Agrees);
        let five = measured(&[("b", 800), ("c", 700), ("d", 600), ("e", -9_000)], 0);
        assert_eq!(standing(&five, &["b", "c", "d", "e"], 0), Ahead(600));
        let five = measured(&[("b", 800), ("c", 70), ("d", -600)], 0);
        assert_eq!(standing(&five, &["b", "c", "d", "e"], 0), Agrees);
        // One other node of two is no majority, nor are two others of four.
        assert_eq!(standing(&measured(&[("b", 800)], 0), &["b"], 0), Agrees);
        let four = measured(&[("b", 800), ("c", 700)], 0);
        assert_eq!(standing(&four, &["b", "c", "d"], 0), Unknown);
        assert_eq!(standing(&Offsets::default(), &[], 0), Agrees);
    }

    #[test]
    fn a_slow_network_makes_no_clock_look_fast_and_absurd_times_do_no_harm() {
        // Equal clocks: an echo that takes 9 s each way shows no lead.
        let mut offsets = Offsets::default();
        offsets.received("b", 1_010_000, echo(1_000_000, 1_000), 18_000);
        assert_eq!(offsets.echo("b", 18_250), echo(1_010_000, 250));
        assert_eq!(standing(&offsets, &["b", "c"], 18_000), Agrees);
        offsets.received("b", 0, echo(u64::MAX, u64::MAX), 1);
        offsets.received("c", u64::MAX, echo(0, 0), 1);
        assert_eq!(standing(&offsets, &["b", "c"], 1), Agrees);
        assert_eq!(offsets.echo("b", 0), echo(0, 0));
        assert_eq!(offsets.echo("d", 0), None);
    }
}
