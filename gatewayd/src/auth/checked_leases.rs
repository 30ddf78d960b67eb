//! Caches whether the owner of a lease may write its keys (ACCESS-8).

use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The time during which writes allowed under the previous policy may still reach this node's replica.
const RECHECK_DELAY: Duration = Duration::from_secs(10);
/// Maximum number of leases in each of the allowed and denied sets. A full set is cleared.
const CACHED_MAX: usize = 200_000;

/// This node's cache of lease permission checks.
#[derive(Default)]
pub(crate) struct CheckedLeases(Mutex<Checks>);

#[derive(Default)]
struct Checks {
    policy_version: u64,
    /// The time at which to repeat the checks once after a policy change, or `None` if that has been done.
    recheck_at: Option<Instant>,
    /// The leases that passed the check under the current policy, with their owners.
    allowed: HashMap<u64, String>,
    /// The leases that failed the check. They stay denied until a check passes, even across policy changes.
    denied: HashSet<u64>,
    /// The checks in progress. A sender is dropped when its check finishes.
    running: HashMap<u64, watch::Sender<()>>,
}

impl CheckedLeases {
    pub(crate) fn is_allowed(&self, policy_version: u64, lease: u64, user: &str) -> bool {
        let mut checks = self.0.lock();
        if policy_version > checks.policy_version {
            (checks.policy_version, checks.recheck_at) = (policy_version, Some(Instant::now() + RECHECK_DELAY));
            checks.allowed.clear();
        }
        if checks.recheck_at.take_if(|at| *at <= Instant::now()).is_some() || checks.allowed.len() >= CACHED_MAX {
            checks.allowed.clear();
        }
        checks.allowed.get(&lease).is_some_and(|owner| owner == user)
    }

    pub(crate) fn is_denied(&self, lease: u64) -> bool {
        self.0.lock().denied.contains(&lease)
    }

    /// Returns a receiver that closes when the lease's check finishes, and whether the caller must run that check.
    pub(crate) fn join(&self, lease: u64) -> (watch::Receiver<()>, bool) {
        let running = &mut self.0.lock().running;
        let is_first = !running.contains_key(&lease);
        (running.entry(lease).or_default().subscribe(), is_first)
    }

    /// Records the result of a check. `has_passed` is `None` if the keys could not be read.
    pub(crate) fn finish(&self, policy_version: u64, lease: u64, owner: &str, has_passed: Option<bool>) {
        let mut checks = self.0.lock();
        match has_passed {
            Some(true) if checks.policy_version == policy_version => {
                checks.denied.remove(&lease);
                checks.allowed.insert(lease, owner.to_owned());
            }
            Some(false) => {
                if checks.denied.len() >= CACHED_MAX {
                    checks.denied.clear();
                }
                checks.denied.insert(lease);
            }
            _ => {}
        }
        checks.running.remove(&lease);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_8_a_denial_holds_until_a_check_passes_under_the_current_policy() {
        let leases = CheckedLeases::default();
        assert!(!leases.is_allowed(1, 7, "anna"));
        let ((finished, is_first), (_, is_first_again)) = (leases.join(7), leases.join(7));
        assert!(is_first && !is_first_again && finished.has_changed().is_ok());
        leases.finish(1, 7, "anna", Some(false));
        assert!(finished.has_changed().is_err(), "the check should have finished");

        assert!(!leases.is_allowed(2, 7, "anna"));
        for (policy_version, has_passed) in [(2, None), (1, Some(true))] {
            leases.finish(policy_version, 7, "anna", has_passed);
            assert!(leases.is_denied(7));
        }
        leases.finish(2, 7, "anna", Some(true));
        assert!(!leases.is_denied(7) && leases.is_allowed(2, 7, "anna"));
        assert!(!leases.is_allowed(2, 7, "ben") && !leases.is_allowed(3, 7, "anna"));
    }
}
