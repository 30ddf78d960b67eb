//! Who may do what (docs/users.md). Rights are checked where the client asks, by the policy as this node knows it then.
//!
//! Each way to keys takes a [`Who`], so that the compiler finds one that forgets it. The check is made on the transaction or query that is
//! carried out (`router::Authorized`), and not on the request that it came from.

mod anonymous;
pub(crate) mod audit;
pub(crate) mod caller;
mod change;
mod checked_leases;
pub(crate) mod password;
mod permissions;
pub(crate) mod policy;
#[cfg(test)]
mod tests;
mod users_marker;

pub(crate) use caller::Act;
pub use caller::{Client, Credential, Transport, Who};
pub use change::{Secrets, apply};
pub(crate) use checked_leases::CheckedLeases;
pub(crate) use permissions::{Grant, Keys, Need, Operation};
pub use policy::Policy;
pub(crate) use users_marker::{Marker, follow_users_marker};

use caller::Secret;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::world::wall_ms;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// For so long a member goes by a policy that the leader has confirmed.
const CONFIRMED_FOR: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Known {
    /// `None`: nothing is read yet.
    policy: Option<Arc<Policy>>,
    /// When no newer one was in force; `None`: that is not known since this process started.
    confirmed_at: Option<Instant>,
    /// Whether other members can change it.
    may_change_elsewhere: bool,
}

impl Known {
    fn is_confirmed(&self) -> bool {
        self.confirmed_at.is_some_and(|at| !self.may_change_elsewhere || at.elapsed() < CONFIRMED_FOR)
    }
}

/// The policy in force, and what is remembered of callers.
#[derive(Default)]
pub struct Access {
    known: watch::Sender<Known>,
    version: AtomicU64,
    /// Signalled after `version` has increased.
    changed: watch::Sender<()>,
    pub(crate) marker: OnceLock<Marker>,
    pub(crate) passwords: Arc<password::Passwords>,
    pub(crate) anonymous: anonymous::Callers,
    /// Requests that were refused for their credentials, and for their rights.
    pub(crate) refusals: [AtomicU64; 2],
}

impl Access {
    /// ACCESS-2: what needs a quorum is not judged by the rights that this node had when it went down, or was cut off.
    pub(crate) fn policy(&self, fresh: Fresh) -> Option<Arc<Policy>> {
        let known = self.known.borrow();
        match fresh {
            Fresh::Local => known.policy.clone(),
            Fresh::Linearizable => known.is_confirmed().then(|| known.policy.clone().unwrap_or_else(Policy::none)),
        }
    }

    /// A number that grows whenever this node takes a new policy. A check holds only while it stays the same.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Completes when [`Access::policy`] gives one.
    pub(crate) async fn known(&self, fresh: Fresh) {
        let is_known = |known: &Known| {
            if fresh == Fresh::Local { known.policy.is_some() } else { known.is_confirmed() }
        };
        // The sender lives in `self`.
        let _ = self.known.subscribe().wait_for(is_known).await;
    }

    /// No newer policy was in force at this time.
    pub fn confirm(&self, at: Instant) {
        self.known.send_modify(|known| known.confirmed_at = known.confirmed_at.max(Some(at)));
    }

    /// Whether the leader has to confirm the policy again and again.
    pub(crate) fn may_change_elsewhere(&self) -> bool {
        self.known.borrow().may_change_elsewhere
    }

    pub(crate) fn set_may_change_elsewhere(&self, may: bool) {
        self.known.send_if_modified(|known| {
            if may && !known.may_change_elsewhere {
                // It has not until now.
                known.confirmed_at = known.confirmed_at.map(|_| Instant::now());
            }
            std::mem::replace(&mut known.may_change_elsewhere, may) != may
        });
    }

    /// Replaces the policy, and notifies the subscribers.
    pub(crate) fn set_policy(&self, policy: Policy) {
        self.passwords.retain(|user| policy.user(user).is_some());
        self.known.send_modify(|known| known.policy = Some(Arc::new(policy)));
        self.version.fetch_add(1, Ordering::Release);
        // ACCESS-1: each watch checks its permission again.
        self.changed.send_replace(());
    }

    /// Subscribes to policy changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// The user whom a header names.
    pub(crate) async fn user_of<'p>(
        &self,
        who: &Who,
        credential: &Credential,
        policy: &'p Policy,
    ) -> Result<&'p Arc<Grant>, ApiError> {
        if who.client.transport == Transport::Plain && !who.client.is_local {
            let why = "credentials are taken without TLS only from the node's own machine; these may have been read on their way";
            return Err(unauthenticated(why).with_remedy("Use TLS, and replace them."));
        }
        match &credential.0 {
            Secret::Malformed => Err(unauthenticated(
                "the header authorization is neither 'Bearer maree_...' nor 'Basic ...', or stands there twice",
            )),
            Secret::Token { id, hash } => match policy.token(id).filter(|(token, _)| token.hash == *hash) {
                None => Err(unauthenticated("there is no such token")),
                Some((token, _)) if (1..=wall_ms()).contains(&token.expires_unix_ms) => {
                    Err(unauthenticated("the token has expired"))
                }
                Some((_, grant)) => Ok(grant),
            },
            Secret::Password(password) => {
                let user = policy.user(&password.user);
                let hash = user.map_or("", |(user, _)| &user.password_hash);
                let holds = Box::pin(self.passwords.verify(password, hash, who.client.address)).await?;
                user.filter(|_| holds)
                    .map(|(_, grant)| grant)
                    .ok_or_else(|| unauthenticated("the user or the password is wrong"))
            }
        }
    }
}

pub(crate) fn unauthenticated(why: impl Into<String>) -> ApiError {
    ApiError::new(ErrorCode::Unauthenticated, why)
}

/// What an answer has to show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fresh {
    /// Every write that was acknowledged before the question.
    Linearizable,
    /// What this node has applied.
    Local,
}
