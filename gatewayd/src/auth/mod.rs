//! Who may do what (docs/users.md). Rights are checked where the client asks, by the policy as this node knows it then.
//!
//! Each way to keys takes a [`Who`], so that the compiler finds one that forgets it. The check is made on the transaction or query that is
//! carried out ([`Authorized`]), and not on the request that it came from.

mod anonymous;
pub(crate) mod audit;
pub(crate) mod caller;
mod change;
pub(crate) mod password;
mod permissions;
pub(crate) mod policy;
#[cfg(test)]
mod tests;
mod users_marker;

pub(crate) use caller::Act;
pub use caller::{Client, Credential, Transport, Who};
pub use change::{Secrets, apply};
pub(crate) use permissions::{Grant, Keys, Need, Operation};
pub use policy::Policy;
pub(crate) use users_marker::follow_users_marker;

use crate::router::{Fresh, Router};
use caller::Secret;
use mareedb_api::values::{AuthMode, Power};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::TlsMode;
use mareedb_ipc::world::wall_ms;
use mareedb_tls::Kind;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use users_marker::Marker;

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
    marker: OnceLock<Marker>,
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
}

fn unauthenticated(why: impl Into<String>) -> ApiError {
    ApiError::new(ErrorCode::Unauthenticated, why)
}

impl Router {
    /// Takes an encoded policy, unless a newer one is in force.
    pub fn offer_policy(&self, encoded: &bytes::Bytes) {
        let before = self.access.policy(Fresh::Local);
        if before.as_ref().is_some_and(|before| before.encoded == *encoded) {
            return;
        }
        let policy = Policy::decode(encoded.clone());
        if before.as_ref().is_some_and(|before| before.document.number >= policy.document.number) {
            return;
        }
        self.peers().tls.set_rules(policy.is_used(), &policy.document.refused_certificates);
        self.access.passwords.retain(|user| policy.user(user).is_some());
        self.access.known.send_modify(|known| known.policy = Some(Arc::new(policy)));
        self.access.version.fetch_add(1, Ordering::Release);
        // ACCESS-1: each watch checks its permission again.
        self.feeds.wake_all();
    }

    /// The user whom a header names.
    async fn user_of<'p>(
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
                let holds = Box::pin(self.access.passwords.verify(password, hash, who.client.address)).await?;
                user.filter(|_| holds)
                    .map(|(_, grant)| grant)
                    .ok_or_else(|| unauthenticated("the user or the password is wrong"))
            }
        }
    }

    /// The caller's rights under a policy. `by_credentials`: also while its mode is off.
    pub(crate) async fn grant_of(
        &self,
        who: &Who,
        policy: &Policy,
        by_credentials: bool,
    ) -> Result<Arc<Grant>, ApiError> {
        let mut named = None;
        if let Some(certificate) = &who.client.certificate {
            // SEC-7
            if certificate.fingerprints().any(|it| policy.document.refused_certificates.contains(it)) {
                return Err(unauthenticated("the certificate is refused"));
            }
            named = certificate
                .name_of(Kind::User, &self.config.cluster.name)
                .map(|name| (name, certificate.expires_unix_s));
        }
        if policy.mode == AuthMode::Off && !by_credentials {
            return Ok(policy.anonymous.clone());
        }
        let by_header = match &who.credential {
            Some(credential) => Some(self.user_of(who, credential, policy).await?),
            None => None,
        };
        // SEC-10: the name in a certificate is the user. Nobody binds one to another name.
        match (named, by_header) {
            (Some((_, until)), _) if until < wall_ms() / 1_000 => {
                Err(unauthenticated("the certificate has expired, or a CA above it has"))
            }
            (Some((name, _)), Some(grant)) if name != grant.user => Err(unauthenticated(format!(
                "the certificate is that of {name}, the other credentials those of {}",
                grant.user
            ))),
            (_, Some(grant)) => Ok(grant.clone()),
            (Some((name, _)), None) => match policy.user(name) {
                Some((_, grant)) => Ok(grant.clone()),
                None => Err(unauthenticated(format!("the certificate is that of {name}, who is no user"))
                    .with_remedy(format!("An admin adds one: maree-db-cli user add {name} --no-password"))),
            },
            (None, None) => Ok(policy.anonymous.clone()),
        }
    }

    pub(crate) async fn policy_for(
        &self,
        need: Need<'_>,
        fresh: Fresh,
        deadline: Instant,
    ) -> Result<Arc<Policy>, ApiError> {
        if let Some(policy) = self.access.policy(fresh) {
            return Ok(policy);
        }
        // Where TLS is required, users may have been turned on while this node was down. Its socket always shows its status.
        let may_be_open = need.is_status() && self.config.tls.mode != TlsMode::Required;
        match self.access.marker.get().filter(|_| may_be_open) {
            Some(Marker::NoUsers) => Ok(Policy::none()),
            Some(Marker::Missing(until)) => {
                Ok(Box::pin(self.await_policy(fresh, *until)).await.unwrap_or_else(|_| Policy::none()))
            }
            Some(Marker::Users) | None => Box::pin(self.await_policy(fresh, deadline)).await,
        }
    }

    /// ACCESS-3: a member of a cluster with users serves no request without TLS, whatever its own `tls.mode` is.
    fn check_transport(&self, who: &Who, policy: &Policy) -> Result<(), ApiError> {
        let is_plain = who.client.transport == Transport::Plain;
        if is_plain && policy.is_used() && self.view().is_some_and(|view| view.members.len() > 1) {
            return Err(crate::server::middleware::needs_tls());
        }
        Ok(())
    }

    fn is_member(&self, who: &Who) -> bool {
        let (Some(view), Some(certificate), Transport::Node) =
            (self.view(), &who.client.certificate, who.client.transport)
        else {
            return false;
        };
        view.members.iter().any(|member| self.peers().tls.why_not_of(certificate, &member.name).is_none())
    }

    /// ACCESS-1: the caller's rights, if they cover what is needed. A long answer asks again for each of its parts. A refusal is logged.
    pub(crate) async fn allow(
        &self,
        who: &Who,
        call: &str,
        need: Need<'_>,
        fresh: Fresh,
        deadline: Instant,
    ) -> Result<Arc<Grant>, ApiError> {
        let grant = match who.client.transport {
            Transport::Itself => return Ok(Grant::everything()),
            Transport::Socket => Ok(Grant::socket()),
            Transport::Node if need == Need::Vitals && self.is_member(who) => {
                return Ok(Grant::socket());
            }
            _ => {
                let policy = self.policy_for(need, fresh, deadline).await?;
                self.check_transport(who, &policy)?;
                let by_credentials = matches!(need, Need::Power(Power::Admin) | Need::Nothing);
                self.grant_of(who, &policy, by_credentials).await
            }
        };
        self.require(who, call, need, grant)
    }

    /// Returns the caller's rights if they cover what is needed, and logs the rejection otherwise.
    pub(crate) fn require(
        &self,
        who: &Who,
        call: &str,
        need: Need<'_>,
        grant: Result<Arc<Grant>, ApiError>,
    ) -> Result<Arc<Grant>, ApiError> {
        match grant {
            Ok(grant) => match grant.lacks(need) {
                None => Ok(grant),
                Some(what) => Err(self.deny(who, &grant, call, &what)),
            },
            Err(error) => Err(self.refuse(who, "", call, error)),
        }
    }

    /// Leaves the borders out of a status for who may not list the partitions: they are beginnings of keys.
    pub(crate) async fn hide_borders(&self, who: &Who, status: &mut mareedb_api::v1::ClusterStatusResponse) {
        let has_borders = status.groups.iter().any(|group| !group.start.is_empty());
        if !has_borders || matches!(who.client.transport, Transport::Itself | Transport::Socket) {
            return;
        }
        if let Some(policy) = self.access.policy(Fresh::Local)
            && self.grant_of(who, &policy, false).await.is_ok_and(|grant| grant.lacks(Need::AnyPower).is_none())
        {
            return;
        }
        // An empty range, so that clients look for no leader.
        for group in status.groups.iter_mut().filter(|group| group.id != 0) {
            (group.start, group.end) = ("?".into(), "?".into());
        }
    }

    /// The error for a caller who may not do `what`.
    pub(crate) fn deny(&self, who: &Who, grant: &Grant, call: &str, what: &str) -> ApiError {
        let error = match grant.user.as_str() {
            "" if who.client.transport == Transport::Socket => ApiError::new(ErrorCode::PermissionDenied, "this socket is for administration, and serves no keys").with_remedy("Ask at a port of the node."),
            // Older clients show the message alone.
            "" => unauthenticated(format!("credentials are needed to {what}: a token, a password or a user's certificate (docs/users.md)"))
                .with_remedy("maree-db-cli takes them from MAREEDB_TOKEN, --login or --cert. As root on a node's machine it administers without."),
            user => ApiError::new(ErrorCode::PermissionDenied, format!("{user} may not {what}")),
        };
        self.refuse(who, &grant.user, call, error)
    }

    fn refuse(&self, who: &Who, user: &str, call: &str, error: ApiError) -> ApiError {
        self.access.refusals[usize::from(error.code == ErrorCode::PermissionDenied)].fetch_add(1, Ordering::Relaxed);
        // A name that is no user's may be a password in the wrong field.
        let policy = self.access.policy(Fresh::Local);
        let claimed = who.claimed().filter(|name| policy.is_some_and(|policy| policy.user(name).is_some()));
        self.audit.refused(who, claimed.unwrap_or(user), call, &error);
        error
    }

    /// [`Router::allow`] for a client's request about keys or leases. It also counts callers without credentials.
    pub(crate) async fn allow_keys(
        &self,
        who: &Who,
        call: &'static str,
        need: Need<'_>,
        fresh: Fresh,
        deadline: Instant,
    ) -> Result<Arc<Grant>, ApiError> {
        let grant = self.allow(who, call, need, fresh, deadline).await?;
        self.count_anonymous(who, &grant, call);
        Ok(grant)
    }

    /// Remembers who would be refused after `auth close`.
    pub(crate) fn count_anonymous(&self, who: &Who, grant: &Grant, call: &str) {
        if let Some(address) = who.client.address.filter(|_| grant.is_counted) {
            self.access.anonymous.count(address, call);
        }
    }
}
