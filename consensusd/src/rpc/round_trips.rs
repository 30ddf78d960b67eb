//! Measures the round-trip time to each other node using clock echoes. An echo contains the time that was sent and how
//! long ago the other node received it.

use super::clock_offsets::ClockEcho;
use std::collections::{BTreeMap, VecDeque};

/// The number of samples of which the minimum is used, because load inflates individual samples.
const SAMPLES: usize = 8;
/// The number of sent timestamps retained for matching echoes.
const SENT_MAX: usize = 64;
/// The number of samples from which the distance is taken. Sustained load inflates nearly all of them.
const DISTANCE_SAMPLES: usize = 256;
/// The longest round trip within a region.
const REGION_MS: u64 = 2;

/// How far away a node is, judged by its shortest round trip.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Distance {
    /// Less than a millisecond, or not measured yet.
    #[default]
    Local,
    /// As between the zones of a region. A local node also appears this far away while the CPUs are busy.
    Regional,
    /// Further than that.
    Remote,
}

/// Round-trip times to the other nodes, in milliseconds.
#[derive(Debug, Default)]
pub struct RoundTrips {
    /// The wall clock times that were sent, each with its monotonic send time.
    sent: VecDeque<(u64, u64)>,
    by_addr: BTreeMap<String, VecDeque<u64>>,
}

impl RoundTrips {
    /// Records that this node has sent its wall clock time.
    pub fn sent(&mut self, wall_ms: u64, now: u64) {
        if self.sent.len() == SENT_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((wall_ms, now));
    }

    /// Records an echo from the node at `addr`.
    pub fn echoed(&mut self, addr: &str, echo: ClockEcho, now: u64) {
        let sent = self.sent.iter().rfind(|(wall_ms, _)| *wall_ms == echo.wall_ms);
        let Some((_, at)) = sent else {
            return;
        };
        let round_trip = now.saturating_sub(*at).saturating_sub(echo.age_ms);
        let samples = self.by_addr.entry(addr.to_owned()).or_default();
        if samples.len() == DISTANCE_SAMPLES {
            samples.pop_front();
        }
        samples.push_back(round_trip);
    }

    /// Returns the distance of the node at `addr`.
    pub fn distance(&self, addr: &str) -> Distance {
        match self.by_addr.get(addr).and_then(|samples| samples.iter().min()) {
            None | Some(0) => Distance::Local,
            Some(1..=REGION_MS) => Distance::Regional,
            Some(_) => Distance::Remote,
        }
    }

    /// Returns the shortest recent round-trip time, or `None` if there are too few samples.
    pub fn shortest(&self, addr: &str) -> Option<u64> {
        let samples = self.by_addr.get(addr)?;
        samples.iter().rev().take(SAMPLES).min().filter(|_| samples.len() >= SAMPLES).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_does_not_make_a_local_node_distant() {
        let mut trips = RoundTrips::default();
        trips.sent(7, 0);
        let mut distance_after = |ms| {
            trips.echoed("a", ClockEcho { wall_ms: 7, age_ms: 0 }, ms);
            trips.distance("a")
        };
        // These samples are from a node on the same machine, under a load that began when it started.
        assert_eq!(distance_after(7), Distance::Remote);
        assert_eq!([2, 9, 1, 25].map(&mut distance_after), [Distance::Regional; 4]);
        assert_eq!(distance_after(0), Distance::Local);
        assert!((1..DISTANCE_SAMPLES).all(|_| distance_after(20) == Distance::Local));
        assert_eq!(trips.shortest("a"), Some(20));
        trips.echoed("a", ClockEcho { wall_ms: 7, age_ms: 0 }, 20);
        assert_eq!(trips.distance("a"), Distance::Remote);
    }

    #[test]
    fn the_time_before_an_echo_is_sent_does_not_count() {
        let mut trips = RoundTrips::default();
        for number in 0..SAMPLES as u64 {
            assert_eq!(trips.shortest("a"), None);
            // The wall clock keeps moving backwards.
            let (wall_ms, at) = (1_000_000 - number, 1_000 * number);
            trips.sent(wall_ms, at);
            let echo = ClockEcho { wall_ms, age_ms: 700 };
            trips.echoed("a", echo, at + 900 + 10 * number);
        }
        assert_eq!(trips.shortest("a"), Some(200));
        let unknown = ClockEcho { wall_ms: 5, age_ms: 0 };
        trips.echoed("a", unknown, 9_000);
        assert_eq!(trips.shortest("a"), Some(200));
    }
}
