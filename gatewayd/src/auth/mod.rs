//! Authentication and authorization (docs/users.md). The node that receives a request checks it against the policy that
//! it knows at that time.
//!
//! Every code path to keys takes a [`Caller`], so the compiler catches one that omits it. The check applies to the
//! transaction or query that is executed (`router::Authorized`), not to the request from which that was derived.

mod anonymous;
pub(crate) mod audit;
pub(crate) mod caller;
mod change;
mod checked_leases;
pub(crate) mod etcd_accounts;
pub(crate) mod etcd_ranges;
#[cfg(test)]
mod etcd_tests;
pub(crate) mod login;
pub(crate) mod password;
mod permissions;
pub(crate) mod policy;
pub(crate) mod private;
#[cfg(test)]
mod tests;
mod users_marker;

pub(crate) use caller::AuditContext;
pub use caller::{Caller, Client, Credential, Locality, Transport};
pub use change::{Secrets, apply};
pub(crate) use checked_leases::CheckedLeases;
pub(crate) use permissions::{Grant, Keys, Operation, Requirement, Space};
pub use policy::Policy;
pub(crate) use users_marker::{Marker, follow_users_marker};

use caller::Secret;
use mareedb_api::{ApiError, ErrorCode};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The time for which a member relies on a policy after the leader has confirmed it.
const CONFIRMATION_TTL: Duration = Duration::from_secs(3);

#[derive(Default)]
struct PolicyState {
    /// The current policy, or `None` if it has not been read yet.
    policy: Option<Arc<Policy>>,
    /// The last time at which the policy was known to be current, or `None` if it has not been confirmed since startup.
    confirmed_at: Option<Instant>,
    /// Whether other members can change the policy.
    may_change_elsewhere: bool,
    /// Whether this node has had no cluster since this process started, and so had no policy to read.
    was_forming: bool,
}

impl PolicyState {
    fn is_known(&self, consistency: ReadConsistency) -> bool {
        let ttl = match consistency {
            ReadConsistency::Local => return self.policy.is_some(),
            ReadConsistency::Bounded(max_age) => CONFIRMATION_TTL.saturating_add(max_age),
            ReadConsistency::Linearizable => CONFIRMATION_TTL,
        };
        self.policy.is_some() && self.confirmed_at.is_some_and(|at| !self.may_change_elsewhere || at.elapsed() < ttl)
    }
}

/// The current auth policy and the cached state of callers.
#[derive(Default)]
pub struct Access {
    state: watch::Sender<PolicyState>,
    /// Increased under the write lock of `state`, so that whoever has seen a policy also sees its version.
    version: AtomicU64,
    /// Held from comparing an offered policy with the current one until it is installed.
    pub(crate) installing: parking_lot::Mutex<()>,
    /// Signalled after `version` has increased.
    changed: watch::Sender<()>,
    pub(crate) marker: OnceLock<Marker>,
    pub(crate) passwords: Arc<password::Passwords>,
    logins: login::Logins,
    pub(crate) anonymous: anonymous::AnonymousCallers,
    /// The numbers of requests that failed authentication (index 0) and authorization (index 1).
    pub(crate) rejections: [AtomicU64; 2],
}

impl Access {
    /// Returns the policy if it is known with the given consistency.
    ///
    /// ACCESS-2: a request that needs a quorum is never checked against a stale policy from before this node went down
    /// or was isolated.
    pub(crate) fn policy(&self, consistency: ReadConsistency) -> Option<Arc<Policy>> {
        let state = self.state.borrow();
        state.policy.clone().filter(|_| state.is_known(consistency))
    }

    /// Returns a counter that increases with each new policy. A permission check is valid only while it is unchanged.
    /// Read it before the policy.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Waits until [`Access::policy`] returns a policy.
    pub(crate) async fn wait_for_policy(&self, consistency: ReadConsistency) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.state.subscribe().wait_for(|state| state.is_known(consistency)).await;
    }

    /// Records that the policy was still current at the given time.
    pub fn confirm(&self, at: Instant) {
        self.state.send_modify(|state| state.confirmed_at = state.confirmed_at.max(Some(at)));
    }

    /// Records that this node has no cluster yet.
    pub(crate) fn set_forming(&self) {
        self.state.send_if_modified(|state| !std::mem::replace(&mut state.was_forming, true));
    }

    /// ACCESS-13: returns the permissions of a caller while this node has no policy, if they cover `need`. They are those
    /// of a new cluster, and cover more than the status only on a node that had no cluster.
    pub(crate) async fn provisional_grant(
        &self,
        caller: &Caller,
        need: Requirement<'_>,
        deadline: Instant,
    ) -> Option<Arc<Grant>> {
        let (grant, mut states) = (Policy::initial().without_credentials(caller), self.state.subscribe());
        let marker = self.marker.get().filter(|_| need.is_status());
        if let Some(Marker::Missing(until)) = marker {
            let known = states.wait_for(|state| state.policy.is_some() || state.was_forming);
            let _ = tokio::time::timeout_at(deadline.min(*until), known).await;
        }
        let state = states.borrow();
        let is_public = matches!(marker, Some(Marker::NoUsers | Marker::Missing(_)));
        let is_new = state.was_forming && (need.is_status() || caller.locality == Locality::Owner);
        (state.policy.is_none() && (is_public || is_new) && grant.allows(need)).then(|| grant.clone())
    }

    /// Whether other members can change the policy, in which case the leader must confirm it periodically.
    pub(crate) fn may_change_elsewhere(&self) -> bool {
        self.state.borrow().may_change_elsewhere
    }

    pub(crate) fn set_may_change_elsewhere(&self, may: bool) {
        self.state.send_if_modified(|state| {
            if may && !state.may_change_elsewhere {
                // No other member could change the policy until now, so it is still current.
                state.confirmed_at = state.confirmed_at.map(|_| Instant::now());
            }
            std::mem::replace(&mut state.may_change_elsewhere, may) != may
        });
    }

    /// Replaces the policy, and notifies the subscribers.
    pub(crate) fn set_policy(&self, policy: Policy) {
        self.passwords.retain(|user| policy.knows(user));
        // The previous policy may be large, so it is dropped outside the lock that every request needs.
        let mut policy = Some(Arc::new(policy));
        self.state.send_modify(|state| {
            std::mem::swap(&mut state.policy, &mut policy);
            self.version.fetch_add(1, Ordering::Release);
        });
        // ACCESS-1: each watch checks its permission again.
        self.changed.send_replace(());
    }

    /// Subscribes to policy changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Verifies a credential and returns the permissions of its user.
    pub(crate) async fn authenticate<'p>(
        &self,
        caller: &Caller,
        credential: &Credential,
        policy: &'p Policy,
    ) -> Result<&'p Arc<Grant>, ApiError> {
        if !policy.accepts_credentials_from(&caller.client) {
            let reason = "credentials without TLS are accepted only from the node's own machine; these credentials may \
                 have been intercepted";
            return Err(unauthenticated(reason).with_remedy("Connect with TLS, and rotate the credentials."));
        }
        match &credential.0 {
            Secret::Malformed => Err(unauthenticated(
                "invalid token or authorization header: expected a whole token (maree_...), or a single header \
                 of the form 'Bearer maree_...' or 'Basic ...'",
            )),
            Secret::Token { id, hash } => policy.grant_of_token(id, hash, "token"),
            Secret::Login(token) => self.logins.verify(token, policy),
            Secret::Password(password) => {
                let user = policy.user(&password.user);
                let hash = user.map_or("", |(user, _)| &user.password_hash);
                let is_valid = Box::pin(self.passwords.verify(password, hash, caller.client.address)).await?;
                user.filter(|_| is_valid)
                    .map(|(_, grant)| grant)
                    .ok_or_else(|| unauthenticated("invalid user name or password"))
            }
        }
    }
}

pub(crate) fn unauthenticated(reason: impl Into<String>) -> ApiError {
    ApiError::new(ErrorCode::Unauthenticated, reason)
}

/// The consistency that a read requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadConsistency {
    /// The read reflects every write that was acknowledged before the request.
    Linearizable,
    /// The read reflects every write that was acknowledged at least this long before the request.
    Bounded(Duration),
    /// The read reflects the writes that this node has applied.
    Local,
}
