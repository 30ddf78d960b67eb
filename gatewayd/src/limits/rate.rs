//! A per-caller rate limiter that allows an initial burst and then a steady rate.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of tracked callers.
const CALLERS_MAX: usize = 16 << 10;

/// Returns the network that counts as one caller: an IPv4 address or an IPv6 /64.
pub(crate) fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & u128::MAX << 64).into(),
        address => address,
    }
}

pub(crate) struct RateLimit<K> {
    burst: u32,
    interval: Duration,
    /// The time at which each caller's token bucket is full again.
    refilled_at: Mutex<HashMap<K, Instant>>,
}

impl<K: Eq + Hash> RateLimit<K> {
    pub(crate) fn new(burst: u32, interval: Duration) -> RateLimit<K> {
        RateLimit { burst, interval, refilled_at: Mutex::default() }
    }

    /// Returns the time until the caller's next token is available.
    pub(crate) fn wait(&self, caller: &K) -> Duration {
        let refilled_at = self.refilled_at.lock().get(caller).copied();
        let left = refilled_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()));
        left.saturating_sub(self.interval * (self.burst - 1))
    }

    /// Consumes a token.
    pub(crate) fn charge(&self, caller: K) {
        let (mut all, now) = (self.refilled_at.lock(), Instant::now());
        if all.len() >= CALLERS_MAX {
            // Also evict callers that have used only one token, so that a flood of new callers cannot help another
            // caller escape its limit.
            all.retain(|_, at| *at > now + self.interval);
        }
        if all.len() < CALLERS_MAX || all.contains_key(&caller) {
            let at = all.entry(caller).or_insert(now);
            *at = now.max(*at) + self.interval;
        }
    }

    /// Refunds a token.
    pub(crate) fn refund(&self, caller: &K) {
        if let Some(at) = self.refilled_at.lock().get_mut(caller) {
            *at -= self.interval;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_is_throttled_after_its_burst_and_others_are_not() {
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
