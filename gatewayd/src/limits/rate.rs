//! Limits how often each of many callers may do something: some times at once, and then at a steady rate.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;
use tokio::time::Instant;

/// Callers that are remembered.
const CALLERS_MAX: usize = 16 << 10;

/// What counts as one caller: an IPv4 address, or a /64 of IPv6.
pub(crate) fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & u128::MAX << 64).into(),
        address => address,
    }
}

pub(crate) struct RateLimit<K> {
    at_once: u32,
    gap: Duration,
    /// When each caller has all its turns again.
    rested_at: Mutex<HashMap<K, Instant>>,
}

impl<K: Eq + Hash> RateLimit<K> {
    pub(crate) fn new(at_once: u32, gap: Duration) -> RateLimit<K> {
        RateLimit { at_once, gap, rested_at: Mutex::default() }
    }

    /// How long it is until a caller's next turn.
    pub(crate) fn wait(&self, caller: &K) -> Duration {
        let rested_at = self.rested_at.lock().get(caller).copied();
        let left = rested_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()));
        left.saturating_sub(self.gap * (self.at_once - 1))
    }

    /// Uses a turn.
    pub(crate) fn charge(&self, caller: K) {
        let (mut all, now) = (self.rested_at.lock(), Instant::now());
        if all.len() >= CALLERS_MAX {
            // Those with one turn used go, too: a flood of new callers is not to make room for one that is at its limit.
            all.retain(|_, at| *at > now + self.gap);
        }
        if all.len() < CALLERS_MAX || all.contains_key(&caller) {
            let at = all.entry(caller).or_insert(now);
            *at = now.max(*at) + self.gap;
        }
    }

    /// Gives a turn back.
    pub(crate) fn refund(&self, caller: &K) {
        if let Some(at) = self.rested_at.lock().get_mut(caller) {
            *at -= self.gap;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_waits_after_its_first_turns_and_others_do_not() {
        let (hour, address) = (Duration::from_secs(3_600), |text: &str| network(text.parse().unwrap()));
        let limit = RateLimit::new(2, hour);
        for one in ["2001:db8::1", "2001:db8::2"] {
            assert!(limit.wait(&address(one)).is_zero());
            limit.charge(address(one));
        }
        assert!(limit.wait(&address("2001:db8::3")) > hour / 2);
        assert!(limit.wait(&address("2001:db8:0:1::1")).is_zero());
        limit.refund(&address("2001:db8::1"));
        assert!(limit.wait(&address("2001:db8::3")).is_zero());
    }
}
