//! Round trips between this node and each other one, measured by clock echoes: an echo names the time that was sent, and how long ago the
//! other node received it.

use super::clock_offsets::ClockEcho;
use std::collections::{BTreeMap, VecDeque};

/// The shortest of so many round trips counts: a loaded machine makes single ones long.
const SAMPLES: usize = 8;
/// Times that were sent and may still be echoed.
const SENT_MAX: usize = 64;

/// Round trips to the other nodes, in milliseconds.
#[derive(Debug, Default)]
pub struct RoundTrips {
    /// The wall clock's times that were sent, each with the monotonic one of the sending.
    sent: VecDeque<(u64, u64)>,
    by_addr: BTreeMap<String, VecDeque<u64>>,
}

impl RoundTrips {
    /// Notes that this node sends its clock's time.
    pub fn sent(&mut self, wall_ms: u64, now: u64) {
        if self.sent.len() == SENT_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((wall_ms, now));
    }

    /// Takes the echo of the node at `addr`.
    pub fn echoed(&mut self, addr: &str, echo: ClockEcho, now: u64) {
        let sent = self.sent.iter().rfind(|(wall_ms, _)| *wall_ms == echo.wall_ms);
        let Some((_, at)) = sent else {
            return;
        };
        let round_trip = now.saturating_sub(*at).saturating_sub(echo.for_ms);
        let samples = self.by_addr.entry(addr.to_owned()).or_default();
        if samples.len() == SAMPLES {
            samples.pop_front();
        }
        samples.push_back(round_trip);
    }

    /// The shortest of the last ones; `None`: there are too few yet.
    pub fn shortest(&self, addr: &str) -> Option<u64> {
        let samples = self.by_addr.get(addr)?;
        samples.iter().min().filter(|_| samples.len() == SAMPLES).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_before_an_echo_is_sent_does_not_count() {
        let mut trips = RoundTrips::default();
        for number in 0..SAMPLES as u64 {
            assert_eq!(trips.shortest("a"), None);
            // The wall clock goes back all the time.
            let (wall_ms, at) = (1_000_000 - number, 1_000 * number);
            trips.sent(wall_ms, at);
            let echo = ClockEcho { wall_ms, for_ms: 700 };
            trips.echoed("a", echo, at + 900 + 10 * number);
        }
        assert_eq!(trips.shortest("a"), Some(200));
        let unknown = ClockEcho { wall_ms: 5, for_ms: 0 };
        trips.echoed("a", unknown, 9_000);
        assert_eq!(trips.shortest("a"), Some(200));
    }
}
