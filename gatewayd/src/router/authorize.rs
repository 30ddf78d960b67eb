//! Permission checks, and the type that carries a request for keys from the permission check to storage (ACCESS-5).
//!
//! Reads, writes and watches reach storage only as an [`Authorized`] value. Its content cannot be changed, and the
//! methods that derive one value from another can only narrow its range.

use super::Router;
use crate::auth::audit::{Entry, Event, Subject};
use crate::auth::caller::TOKEN_ID_DIGITS;
use crate::auth::{
    Caller, Client, Grant, Keys, Locality, Policy, ReadConsistency, Requirement, Space, Transport, unauthenticated,
};
use crate::text::sanitize;
use bytes::Bytes;
use mareedb_api::values::{AuthMode, Power};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::TlsMode;
use mareedb_ipc::wire::stable::command::{Item, OpResult, Order, Txn, TxnResult};
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, EtcdResult, Rejection, Span, Step, StepResult};
use mareedb_ipc::wire::stable::forwarded::{Query, Sorted};
use mareedb_ipc::wire::stable::local_query::Filter;
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::{ETCD_GROUP, GroupId, Revision};
use mareedb_ipc::world::wall_ms;
use mareedb_planted::planted;
use mareedb_tls::Kind;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// A read that takes longer is checked again even if the policy has not changed, because its token or certificate may
/// have expired.
const LONG_WAIT: Duration = Duration::from_millis(100);
/// The command that a rejection names.
pub(crate) const CREDENTIALS_COMMAND: &str = "maree-db-cli user credentials NAME";
/// No key is empty, so no key sorts before this one.
const FIRST_KEY: Bytes = Bytes::from_static(b"\0");

/// A request whose keys can be checked against a caller's permissions.
pub(crate) trait KeyRequest {
    /// Returns the permission that the request needs.
    fn need(&self) -> Requirement<'_>;

    /// Applies the request's cursor, if any, to its range.
    fn apply_cursor(&mut self) {}
}

impl KeyRequest for Query {
    fn need(&self) -> Requirement<'_> {
        Requirement::of_query(self)
    }

    /// Turns the cursor of a descending list into its end key.
    fn apply_cursor(&mut self) {
        if let Query::Sorted(sorted) = self
            && sorted.order == Order::KeyDescending
            && let Some((_, cursor)) = sorted.after.take()
        {
            let cursor = cursor.max(FIRST_KEY);
            planted!(CursorWidensRange => sorted.end = cursor.clone());
            if sorted.end.is_empty() || cursor < sorted.end {
                sorted.end = cursor;
            }
        }
    }
}

impl KeyRequest for Txn {
    fn need(&self) -> Requirement<'_> {
        Requirement::Txn(self)
    }
}

impl KeyRequest for Filter {
    fn need(&self) -> Requirement<'_> {
        Requirement::Ranges(self.ranges())
    }
}

impl KeyRequest for Vec<Step> {
    fn need(&self) -> Requirement<'_> {
        Requirement::EtcdSteps(self)
    }
}

impl KeyRequest for Span {
    fn need(&self) -> Requirement<'_> {
        Requirement::EtcdRead(self.into())
    }
}

/// A read of one key that is not a [`Query`], such as its history.
pub(crate) struct ReadKey(pub(crate) Bytes);

impl KeyRequest for ReadKey {
    fn need(&self) -> Requirement<'_> {
        Requirement::Read(Keys::One(&self.0))
    }
}

/// A request that has passed the permission check.
pub(crate) struct Authorized<T>(T);

impl<T> Deref for Authorized<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> Authorized<T> {
    /// Authorizes a request that this node makes for itself, such as key expiry.
    pub(crate) fn internal(request: T) -> Authorized<T> {
        Authorized(request)
    }
}

impl Authorized<Query> {
    /// Returns the query as a sorted list, or `None` if it is not a list.
    pub(crate) fn as_sorted(&self) -> Option<Sorted> {
        match self.0.clone() {
            Query::Range { start, end, limit, max_bytes, revision, keys_only } => {
                Some(Sorted { start, end, limit, max_bytes, revision, keys_only, order: Order::Key, after: None })
            }
            Query::Sorted(sorted) => Some(*sorted),
            Query::Get { .. } | Query::Elections => None,
        }
    }

    /// Returns the part of a list that lies in `range`, read at `revision`, or `None` if the two do not overlap.
    pub(crate) fn within(&self, range: &KeyRange, revision: Option<Revision>, limit: u32) -> Option<Authorized<Query>> {
        let list = self.as_sorted()?;
        let (start, end) = range.clip(&list.start, &list.end)?;
        let Sorted { max_bytes, keys_only, .. } = &list;
        Some(Authorized(match list.order {
            Order::Key => Query::Range { start, end, limit, max_bytes: *max_bytes, revision, keys_only: *keys_only },
            _ => Query::Sorted(Box::new(Sorted { start, end, limit, revision, ..list })),
        }))
    }

    /// Removes the items that lie outside the authorized range, whatever storage has returned.
    pub(crate) fn confine(&self, items: &mut Vec<Item>) {
        if let Requirement::Read(keys) = self.need() {
            items.retain(|item| keys.contains(&item.key));
        }
    }
}

/// The state of a request between its permission check and its response. Its audit lines are written when it is
/// dropped.
pub(crate) struct Permit<'a> {
    router: &'a Router,
    caller: &'a Caller,
    call: &'static str,
    fresh: ReadConsistency,
    /// The caller's permissions at the time of the check.
    pub(crate) grant: Arc<Grant>,
    policy_version: u64,
    checked_at: Instant,
    entry: Option<Box<Entry<'a>>>,
}

impl Permit<'_> {
    /// Records for the audit log which steps of an etcd read were executed.
    pub(crate) fn set_executed_steps(&mut self, executed: &[(usize, StepResult)]) {
        if let Some(entry) = &mut self.entry {
            entry.set_executed_steps(executed);
        }
    }

    /// Finishes a read. ACCESS-2: the permission may have expired or been revoked while the read waited, so it is
    /// checked again before the result is returned.
    pub(crate) async fn finish_read<R>(
        self,
        request: &Authorized<impl KeyRequest>,
        mut result: Result<R, ApiError>,
        revision: impl FnOnce(&R) -> u64,
        deadline: Instant,
    ) -> Result<R, ApiError> {
        let Permit { router, caller, call, fresh, .. } = self;
        planted!(ReadCheckedOnce => let caller = Caller::internal());
        if result.is_ok() && (router.access.version() != self.policy_version || self.checked_at.elapsed() > LONG_WAIT) {
            // Boxed, because it is rare and would make the future of every read larger.
            result = Box::pin(router.allow(caller, call, request.need(), fresh, deadline)).await.and(result);
        }
        if let Some(mut entry) = self.entry {
            entry.set_outcome(result.as_ref().map(revision));
        }
        result
    }

    /// Finishes a transaction and records its result for the audit log.
    pub(crate) fn finish_write(self, result: Result<&TxnResult, &ApiError>) {
        if let Ok([OpResult::Etcd(EtcdResult::Rejected(Rejection::LeaseForbidden))]) = result.map(|it| &it.results[..])
        {
            self.router.deny_etcd_lease(self.caller, &self.grant, self.call);
        }
        if let Some(mut entry) = self.entry {
            entry.set_transaction_outcome(result);
        }
    }
}

impl Router {
    /// Authorizes a client's request for keys and starts its audit entry.
    pub(crate) async fn authorize<'a, T: KeyRequest>(
        &'a self,
        caller: &'a Caller,
        call: &'static str,
        mut request: T,
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Result<(Authorized<T>, Permit<'a>), ApiError> {
        let policy_version = self.access.version();
        let grant = self.allow_keys(caller, call, request.need(), fresh, deadline).await?;
        let mut entry = None;
        if !self.config.audit.prefixes.is_empty() && caller.client.transport != Transport::Internal {
            let subjects = match request.need().etcd_write() {
                // Boxed, because it is rare and would make the future of every request larger.
                Some(&(EtcdRequest::Revoke { lease, .. } | EtcdRequest::RevokeWithin { lease, .. })) => {
                    Box::pin(self.audited_keys_of_lease(Space::Etcd, lease, deadline)).await?
                }
                _ => self.audited_keys(request.need()),
            };
            entry = self.audit.begin(caller, &grant.user, call, subjects)?;
        }
        request.apply_cursor();
        let permit =
            Permit { router: self, caller, call, fresh, grant, policy_version, checked_at: Instant::now(), entry };
        Ok((Authorized(request), permit))
    }

    fn audited_keys(&self, need: Requirement<'_>) -> Vec<Subject> {
        let subjects = need.uses().filter(|used| self.is_audited(used.keys)).map(|used| Subject {
            event: if used.writes { Event::Write } else { Event::Read },
            description: used.space.describe(used.keys),
            operation: used.operation,
        });
        subjects.collect()
    }

    /// Checks that a caller who has the proofs privilege may use it on this group's chain (ETCD-9).
    pub(crate) async fn allow_chain(&self, caller: &Caller, group: GroupId, deadline: Instant) -> Result<(), ApiError> {
        if group == ETCD_GROUP {
            self.allow(caller, "proof", Requirement::EtcdProofs, ReadConsistency::Local, deadline).await?;
        }
        Ok(())
    }

    /// Whether some of these keys may lie under `audit.prefixes`.
    pub(crate) fn is_audited(&self, keys: Keys<'_>) -> bool {
        self.config.audit.prefixes.iter().any(|prefix| keys.overlaps(prefix.as_bytes()))
    }

    /// Returns the caller's permissions under a policy. If `by_credentials` is set, credentials are evaluated even
    /// while authentication is off.
    pub(crate) async fn grant_of(
        &self,
        caller: &Caller,
        policy: &Policy,
        by_credentials: bool,
    ) -> Result<Arc<Grant>, ApiError> {
        let (mut named, mut registered) = (None, None);
        if let Some(certificate) = &caller.client.certificate {
            // SEC-7
            if certificate.fingerprints().any(|it| policy.document.refused_certificates.contains(it)) {
                return Err(unauthenticated("the certificate is on the cluster's revocation list"));
            }
            if certificate.is_credential && caller.credential.is_none() {
                registered = Some(&certificate.fingerprint);
            }
            // As in etcd, a token overrides a common name. Clients such as Patroni send both, for different names.
            let common_name = certificate.user_by_common_name().filter(|_| caller.credential.is_none());
            named = certificate
                .name_of(Kind::User, &self.config.cluster.name)
                .or(common_name)
                .map(|name| (name, certificate.expires_unix_s));
        }
        let policy = policy.for_caller(caller);
        // As in etcd, a certificate need not name a user before the etcd accounts are enabled.
        let by_credentials = by_credentials && (!policy.is_etcd_accounts || caller.has_token());
        if policy.mode == AuthMode::Off && !by_credentials {
            return Ok(policy.without_credentials(caller).clone());
        }
        if let Some(fingerprint) = registered {
            return policy.grant_of_token(&fingerprint[..TOKEN_ID_DIGITS], fingerprint, "client certificate").cloned();
        }
        // As with etcd's `--client-cert-auth`, the operator's CA decides who may use the etcd keys.
        let is_etcd_client = policy.trusts_machine()
            && caller
                .client
                .certificate
                .as_ref()
                .is_some_and(|it| it.is_from_etcd_ca && it.expires_unix_s >= wall_ms() / 1_000);
        let by_header = match &caller.credential {
            Some(credential) => Some(self.access.authenticate(caller, credential, policy).await?),
            None => None,
        };
        // SEC-10: the name in a certificate is the user name. A certificate cannot be mapped to another user.
        match (named, by_header) {
            (Some((_, until)), _) if until < wall_ms() / 1_000 => {
                Err(unauthenticated("the certificate or a CA certificate in its chain has expired"))
            }
            (Some((name, _)), Some(grant)) if name != grant.user => Err(unauthenticated(format!(
                "the certificate belongs to {name}, but the other credentials belong to {}",
                grant.user
            ))),
            (_, Some(grant)) => Ok(grant.clone()),
            (Some((name, _)), None) => match policy.user(name) {
                Some((_, grant)) => Ok(grant.clone()),
                None if is_etcd_client => Ok(Grant::of_etcd_client()),
                None => {
                    let name = sanitize(name);
                    Err(unauthenticated(format!("the certificate belongs to {name}, but no such user exists"))
                        .with_remedy(format!(
                            "Ask an admin to add the user: maree-db-cli user add {name} --no-password"
                        )))
                }
            },
            (None, None) if is_etcd_client => Ok(Grant::of_etcd_client()),
            (None, None) => Ok(policy.without_credentials(caller).clone()),
        }
    }

    /// Returns a caller's permissions under the current policy, for which it may have to wait.
    async fn current_grant(
        &self,
        caller: &Caller,
        need: Requirement<'_>,
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Result<Arc<Grant>, ApiError> {
        // No policy can keep the owner of the machine from its files, so this one need not be the latest.
        let is_owner =
            |policy: &Arc<Policy>| policy.trusts_machine() && caller.locality == Locality::Owner && caller.is_unnamed();
        let known = self.access.policy(fresh).or_else(|| self.access.policy(ReadConsistency::Local).filter(is_owner));
        let policy = match known {
            Some(policy) => policy,
            // Boxed, because this is rare and would make the future of every request larger.
            None if let Some(grant) = Box::pin(self.access.provisional_grant(caller, need, deadline)).await => {
                return Ok(grant);
            }
            None => {
                let local = Box::pin(self.await_policy(ReadConsistency::Local, deadline));
                let local = if caller.locality == Locality::Owner { local.await.ok().filter(is_owner) } else { None };
                match local {
                    Some(policy) => policy,
                    None => Box::pin(self.await_policy(fresh, deadline)).await?,
                }
            }
        };
        let by_credentials = matches!(need, Requirement::Privilege(Power::Admin) | Requirement::Nothing);
        self.grant_of(caller, &policy, by_credentials).await
    }

    /// Returns whether anonymous clients may write all keys.
    pub(crate) fn is_open(&self) -> bool {
        self.access.policy(ReadConsistency::Local).is_some_and(|policy| policy.is_open())
    }

    /// Returns whether this node rejects plaintext clients.
    pub(crate) fn requires_tls(&self) -> bool {
        self.config.tls.mode == TlsMode::Required
    }

    /// Rejects a plaintext client if this node requires TLS.
    pub(crate) fn check_transport(&self, client: &Client) -> Result<(), ApiError> {
        if client.transport == Transport::Plain && self.requires_tls() { Err(crate::tls::needs_tls()) } else { Ok(()) }
    }

    /// ACCESS-1: returns the caller's permissions if they cover `need`, and logs the denial otherwise. A streamed
    /// response repeats this check for each part.
    pub(crate) async fn allow(
        &self,
        caller: &Caller,
        call: &str,
        need: Requirement<'_>,
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Result<Arc<Grant>, ApiError> {
        let is_socket = matches!(caller.client.transport, Transport::Socket);
        planted!(SocketFollowsPolicy => let is_socket = false);
        let grant = match caller.client.transport {
            Transport::Internal => return Ok(Grant::everything()),
            _ if is_socket => Ok(Grant::socket()),
            Transport::Node if need == Requirement::Stats && self.peers().is_member(&caller.client.proven()) => {
                return Ok(Grant::socket());
            }
            _ => match self.current_grant(caller, need, fresh, deadline).await {
                Err(error) if !matches!(error.code, ErrorCode::Unauthenticated | ErrorCode::Overloaded) => {
                    return Err(error);
                }
                grant => grant,
            },
        };
        self.require(caller, call, need, grant)
    }

    /// Returns the caller's permissions if they cover `need`, and logs the denial otherwise.
    pub(crate) fn require(
        &self,
        caller: &Caller,
        call: &str,
        need: Requirement<'_>,
        grant: Result<Arc<Grant>, ApiError>,
    ) -> Result<Arc<Grant>, ApiError> {
        match grant {
            Ok(grant) => match grant.missing_permission(need) {
                None => Ok(grant),
                Some(action) => Err(self.deny(caller, &grant, call, &action)),
            },
            Err(error) => Err(self.record_denial(caller, "", call, error)),
        }
    }

    /// Logs a denial and returns the error for a caller who may not perform `action`.
    pub(crate) fn deny(&self, caller: &Caller, grant: &Grant, call: &str, action: &str) -> ApiError {
        let error = match grant.user.as_str() {
            "" if caller.client.transport == Transport::Socket => {
                ApiError::new(ErrorCode::PermissionDenied, "the admin socket does not serve requests for keys")
                    .with_remedy("Send the request to the node's REST or gRPC port.")
            }
            // A client may show only the message, without the remedy.
            "" => unauthenticated(format!(
                "credentials are needed to {action}. To create them, run as root on a node: {CREDENTIALS_COMMAND}"
            ))
            .with_remedy(
                "Add the permissions that the client needs, such as --write PREFIX, and save the output as the \
                 client's ~/.config/mareedb/credentials.toml. Root on a node needs none, unless a proxy or a foreign \
                 Host header is involved. See docs/users.md.",
            ),
            user => ApiError::new(ErrorCode::PermissionDenied, format!("{user} may not {action}")),
        };
        self.record_denial(caller, &grant.user, call, error)
    }

    fn record_denial(&self, caller: &Caller, user: &str, call: &str, error: ApiError) -> ApiError {
        self.access.rejections[usize::from(error.code == ErrorCode::PermissionDenied)].fetch_add(1, Ordering::Relaxed);
        // Do not log an unknown user name, because it may be a password typed into the wrong field.
        let policy = self.access.policy(ReadConsistency::Local);
        let claimed = caller
            .claimed_user()
            .filter(|name| policy.is_some_and(|policy| policy.for_caller(caller).user(name).is_some()));
        self.audit.request_rejected(caller, claimed.unwrap_or(user), call, &error);
        error
    }

    /// Applies [`Router::allow`] to a client's request for keys or leases, and counts anonymous callers.
    pub(crate) async fn allow_keys(
        &self,
        caller: &Caller,
        call: &'static str,
        need: Requirement<'_>,
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Result<Arc<Grant>, ApiError> {
        let grant = self.allow(caller, call, need, fresh, deadline).await?;
        self.count_anonymous(caller, &grant, call);
        if self.awaits_etcd_data() && super::await_data::is_of_etcd_client(need) {
            // Boxed, because it is rare and would make the future of every request larger.
            Box::pin(self.check_etcd_filled(deadline)).await?;
        }
        let is_client = caller.client.transport != Transport::Internal;
        if self.awaits_native_data() && is_client && super::await_data::is_of_native_client(need) {
            Box::pin(self.check_native_filled(deadline)).await?;
        }
        Ok(grant)
    }

    /// Records a caller that would be denied once the cluster is closed.
    pub(crate) fn count_anonymous(&self, caller: &Caller, grant: &Grant, call: &str) {
        if let Some(address) = caller.client.address.filter(|_| grant.is_counted) {
            self.access.anonymous.count(address, call);
        }
    }
}
