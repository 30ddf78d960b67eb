//! User management for REST and gRPC, and the backup and restore of the auth policy.

use crate::auth::caller::{TOKEN_ID_DIGITS, TOKEN_PREFIX, token_hash};
use crate::auth::password::{PASSWORD_BYTES, random};
use crate::auth::policy::{is_used, mode_of};
use crate::auth::private::Rotation;
use crate::auth::{Caller, Policy, ReadConsistency, Requirement, Secrets, Transport, apply, etcd_accounts};
use crate::router::Router;
use crate::service::cluster::{ClusterAdmin, precondition};
use crate::service::kv::remaining_ms;
use crate::service::stats_client::query_other_members;
use crate::text::hex;
use bytes::Bytes;
use mareedb_api::values::{AuthMode, Power};
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_config::TlsMode;
use mareedb_ipc::wire::decode_first;
use mareedb_ipc::wire::stable::forwarded::Query;
use mareedb_ipc::wire::stable::members::{AUDIT_RECORD_PREFIX, AuditRecord, MembersAction};
use mareedb_ipc::world::wall_ms;
use mareedb_trust::hash::sha256;
use prost::Message;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// The timeout and the polling interval for a policy change to reach the online members.
const PROPAGATION: (Duration, Duration) = (Duration::from_secs(2), Duration::from_millis(30));
/// The placeholder for a redacted hash.
const HIDDEN: &str = "hidden";

/// A member's name, its security status if it reported one, and its anonymous callers.
type Member = (String, Option<v1::Security>, Vec<v1::AnonymousCaller>);

/// Computes the next policy from the current one, and describes the difference for the audit log.
type PolicyEdit<'a, E> = &'a (dyn Fn(&v1::Policy) -> Result<(v1::Policy, String), E> + Sync);

/// Whether a policy has users or other settings that a restore must not replace.
fn has_own_users(policy: &v1::Policy) -> bool {
    let restricts_logins = policy.local.is_some() && policy.local != Policy::initial().document.local;
    is_used(policy) || etcd_accounts::are_enabled(policy) || restricts_logins
}

/// Whether a policy restricts any client, so that a backup must include it.
fn protects_keys(policy: &v1::Policy) -> bool {
    has_own_users(policy) || mode_of(policy) == AuthMode::Closed
}

/// Returns the cluster's users and those of the etcd accounts.
fn all_users(policy: &mut v1::Policy) -> impl Iterator<Item = &mut v1::User> {
    policy.users.iter_mut().chain(policy.etcd.iter_mut().flat_map(|accounts| &mut accounts.users))
}

/// Applies an edit to the part of the policy against which its caller is checked (ACCESS-11).
fn edited<E: From<ApiError>>(
    before: &Policy,
    caller: &Caller,
    edit: PolicyEdit<'_, E>,
) -> Result<(v1::Policy, String), E> {
    let own = before.for_caller(caller);
    let (next, description) = edit(&own.document)?;
    if own.is_etcd_accounts {
        return Ok((etcd_accounts::replace(&before.document, next)?, format!("in the etcd accounts, {description}")));
    }
    // ACCESS-10: the edit was meant for the etcd accounts.
    if caller.is_on_etcd_port && next.mode != own.document.mode {
        return Err(precondition("the cluster's users were changed concurrently", "Try again.").into());
    }
    Ok((next, description))
}

fn not_finalized() -> ApiError {
    precondition(
        "the members do not authenticate each other until their upgrade is finalized; nothing was changed",
        "Upgrade all nodes, and run: maree-db-cli cluster finalize --stay-open",
    )
}

/// Manages users, roles and tokens.
pub(crate) struct AuthService {
    router: Arc<Router>,
    cluster: Arc<ClusterAdmin>,
}

impl AuthService {
    pub(super) fn new(router: Arc<Router>, cluster: Arc<ClusterAdmin>) -> Arc<AuthService> {
        Arc::new(AuthService { router, cluster })
    }

    /// Queries the security status of all online members.
    async fn members_security(&self, anonymous: bool) -> Vec<Member> {
        let me = self.router.view().map(|view| view.me.name.clone()).unwrap_or_default();
        let mut all = vec![(
            me.clone(),
            Some(crate::service::security::status(&self.router)),
            self.router.access.anonymous.recent(&me),
        )];
        let request = v1::VitalsRequest { slow_since_unix_ms: u64::MAX, anonymous, ..v1::VitalsRequest::default() };
        all.extend(query_other_members(&self.router, request).await.into_iter().map(|(name, report)| {
            let report = report.unwrap_or_default();
            (name, report.status.and_then(|status| status.security), report.anonymous)
        }));
        all.sort_by(|one, other| one.0.cmp(&other.0));
        all
    }

    /// Checks that the members authenticate each other, because users are useless while anyone can impersonate a node
    /// (ACCESS-3). During an upgrade, that needs certificates. In BFT mode only the local setting counts, because other
    /// nodes are untrusted and each has its own users.
    async fn require_tls(&self, deadline: Instant) -> Result<(), ApiError> {
        if !self.router.peers().tls.is_upgrading() {
            return Ok(());
        }
        let view = if self.router.is_bft() { None } else { Some(self.router.await_metadata(deadline).await?) };
        let is_alone = view.as_ref().is_some_and(|view| view.is_alone());
        let mut members = self.members_security(false).await;
        // The query uses a later view, which lists only the initial members if consensusd has just restarted.
        for member in view.iter().flat_map(|view| view.members.iter().filter(|it| Some(it.id) != view.me.id)) {
            if !members.iter().any(|(name, ..)| *name == member.name) {
                members.push((member.name.clone(), None, Vec::new()));
            }
        }
        members.retain(|(_, security, _)| match security {
            _ if self.router.is_bft() => self.router.config.tls.mode != TlsMode::Required,
            Some(security) => security.tls_mode != TlsMode::Required.as_str(),
            None => true,
        });
        if is_alone || members.is_empty() {
            return Ok(());
        }
        Err(not_finalized())
    }

    /// Returns whether the policy may use what release 0.4 does not know. If that `is_needed`, this waits briefly for an
    /// upgrade that the leader has just finalized.
    async fn is_finalized(&self, is_needed: bool, deadline: Instant) -> Result<bool, ApiError> {
        let tls = &self.router.peers().tls;
        if is_needed && !self.router.is_bft() {
            timeout_at(deadline.min(Instant::now() + PROPAGATION.0), tls.upgraded())
                .await
                .map_err(|_| not_finalized())?;
        }
        Ok(is_needed || !tls.is_upgrading())
    }

    /// Returns the password hash that a change would replace, or an empty string if there is none.
    async fn replaced_hash(
        &self,
        caller: &Caller,
        change: &v1::AuthChange,
        deadline: Instant,
    ) -> Result<String, ApiError> {
        let Some(v1::UserChange { name, password: Some(_), .. }) = &change.change_user else {
            return Ok(String::new());
        };
        let policy = Policy::decode(self.router.newest_policy(deadline).await?);
        Ok(policy.for_caller(caller).user(name).map(|(user, _)| user.password_hash.clone()).unwrap_or_default())
    }

    /// Generates and hashes the secrets of a change. Also returns the new token, which is empty if the change adds
    /// none.
    async fn secrets(
        &self,
        change: &mut v1::AuthChange,
        stored_hash: &str,
        password_bytes: RangeInclusive<usize>,
    ) -> Result<(Secrets, String), ApiError> {
        let mut secrets = Secrets::default();
        let user = change.add_user.as_mut().or(change.change_user.as_mut());
        secrets.password_hash = match user.and_then(|user| user.password.take()) {
            Some(password) if password_bytes.contains(&password.len()) => {
                secrets.matching_hash = self.router.access.passwords.matching(&password, stored_hash).await;
                Some(self.router.access.passwords.hash(password).await?)
            }
            Some(password) if !password.is_empty() => {
                let (min, max) = password_bytes.into_inner();
                return Err(ApiError::bad_request(format!("a password must be {min} to {max} bytes long")));
            }
            none => none,
        };
        let Some(v1::TokenChange { ttl_ms, certificate, .. }) = &change.add_token else {
            return Ok((secrets, String::new()));
        };
        let id = certificate.get(..TOKEN_ID_DIGITS).map_or_else(|| hex(&random::<6>()), str::to_owned);
        let token =
            if certificate.is_empty() { format!("{TOKEN_PREFIX}{id}_{}", hex(&random::<32>())) } else { String::new() };
        let hash = if certificate.is_empty() { token_hash(&token) } else { certificate.clone() };
        let expires_unix_ms = if *ttl_ms == 0 { 0 } else { wall_ms().saturating_add(*ttl_ms) };
        secrets.token = v1::Token { id, hash, expires_unix_ms };
        Ok((secrets, token))
    }

    /// Rejects a policy that would cut off a member by denying its current certificate.
    async fn check_denied_certificates(&self, next: &v1::Policy) -> Result<(), ApiError> {
        let members = self.members_security(false).await;
        let is_denied = |security: &v1::Security| next.refused_certificates.contains(&security.certificate);
        match members.iter().find(|(_, security, _)| security.as_ref().is_some_and(is_denied)) {
            Some((name, ..)) => Err(precondition(
                format!("the certificate is in use by member {name}"),
                "Install a new certificate on that node first (maree-db-cli cert renew), or remove the node.",
            )),
            None => Ok(()),
        }
    }

    /// Commits a policy change and returns the resulting policy number.
    async fn write_policy<E: From<ApiError>>(
        &self,
        caller: &Caller,
        edit: PolicyEdit<'_, E>,
        rotation: Rotation,
        deadline: Instant,
    ) -> Result<u64, E> {
        loop {
            let before = Policy::decode(self.router.newest_policy(deadline).await?);
            if !matches!(caller.client.transport, Transport::Socket | Transport::Internal) {
                // SEC-10: the caller must be an admin under the exact policy that the change replaces.
                self.router.require(
                    caller,
                    "admin",
                    Requirement::Privilege(Power::Admin),
                    self.router.grant_of(caller, &before, true).await,
                )?;
            }
            let (mut next, description) = edited(&before, caller, edit)?;
            let mut private = before.private.clone();
            let is_new = rotation != Rotation::None || next.local != before.document.local && next.local.is_some();
            if self.is_finalized(is_new, deadline).await? && !caller.is_on_etcd_port {
                private.rotate(rotation, &self.router.config.cluster.name)?;
            }
            if next == before.document && private == before.private {
                return Ok(next.number);
            }
            if !self.router.is_bft() {
                // MEM-12: the following checks need all members.
                self.router.await_metadata(deadline).await?;
            }
            // As in etcd, the etcd accounts do not need TLS.
            if !before.is_used() && next.local.is_none() && (is_used(&next) || next.etcd == before.document.etcd) {
                self.require_tls(deadline).await?;
            }
            if etcd_accounts::are_enabled(&next) && !etcd_accounts::are_enabled(&before.document) {
                self.require_all_members(before.document.number, deadline).await?;
            }
            if next.refused_certificates != before.document.refused_certificates && !self.router.is_bft() {
                self.check_denied_certificates(&next).await?;
            }
            next.number += 1;
            let policy = Policy::encode(&next, private);
            let action =
                MembersAction::SetPolicy { replaces: sha256(&[&before.encoded]), policy: policy.clone(), description };
            match self.cluster.change_members(caller, action, deadline).await {
                // A concurrent change was committed first, so retry on top of it.
                Err(error)
                    if error.code == ErrorCode::PreconditionFailed && Instant::now() + PROPAGATION.1 < deadline =>
                {
                    sleep(PROPAGATION.1).await
                }
                Err(error) if error.code == ErrorCode::OutcomeUnknown => {
                    let remedy = "To check whether the change was applied, run: maree-db-cli auth log";
                    return Err(error.with_remedy(remedy).into());
                }
                Err(error) => return Err(error.into()),
                Ok(_) => {
                    self.router.offer_policy(&policy.into());
                    return Ok(next.number);
                }
            }
        }
    }

    /// Checks that all members have the policy with this number. ACCESS-2: a member of release 0.4 without TLS asks the leader for
    /// the policy only once it has seen an account.
    async fn require_all_members(&self, number: u64, deadline: Instant) -> Result<(), ApiError> {
        if self.router.is_bft() || self.router.requires_tls() || !self.router.peers().tls.is_upgrading() {
            return Ok(());
        }
        match self.await_members(number, deadline).await.join(", ") {
            behind if behind.is_empty() => Ok(()),
            behind => Err(precondition(
                format!("authentication was not enabled, because {behind} may not know the users yet"),
                "Start or remove the members that are down.",
            )),
        }
    }

    /// Waits until the online members have the policy with this number. Returns the names of all members that do not
    /// have it.
    async fn await_members(&self, number: u64, deadline: Instant) -> Vec<String> {
        let until = deadline.min(Instant::now() + PROPAGATION.0);
        loop {
            let mut members = self.members_security(false).await;
            members.retain(|(_, security, _)| security.as_ref().is_none_or(|it| it.auth_number < number));
            let view = self.router.view();
            let is_online =
                |name: &str| view.as_ref().and_then(|view| view.member_named(name)).is_some_and(|it| it.online);
            if Instant::now() >= until || !members.iter().any(|(name, ..)| is_online(name)) {
                return members.into_iter().map(|(name, ..)| name).collect();
            }
            sleep(PROPAGATION.1).await;
        }
    }

    /// Like [`AuthService::secrets`], for the current policy and within a deadline.
    pub(super) async fn prepare_secrets(
        &self,
        caller: &Caller,
        change: &mut v1::AuthChange,
        deadline: Instant,
    ) -> Result<(Secrets, String), ApiError> {
        let timed_out = |_| {
            ApiError::new(ErrorCode::Overloaded, "too many passwords are waiting to be hashed; nothing was changed")
        };
        let stored_hash = self.replaced_hash(caller, change, deadline).await?;
        let policy = self.router.access.policy(ReadConsistency::Local);
        // etcd has no minimum.
        let allows_short = policy.is_some_and(|policy| policy.for_caller(caller).is_etcd_accounts);
        let password_bytes = if allows_short { 1..=*PASSWORD_BYTES.end() } else { PASSWORD_BYTES };
        timeout_at(deadline, self.secrets(change, &stored_hash, password_bytes)).await.map_err(timed_out)?
    }

    /// Edits the policy, and waits until the members have it. The edit is repeated if the policy changes concurrently,
    /// so its checks hold for the exact policy that it replaces.
    pub(super) async fn edit_policy<E: From<ApiError>>(
        &self,
        caller: &Caller,
        edit: PolicyEdit<'_, E>,
        rotation: Rotation,
        deadline: Instant,
    ) -> Result<v1::AuthChanged, E> {
        let number = self.write_policy(caller, edit, rotation, deadline).await?;
        let behind = if self.router.is_bft() { Vec::new() } else { self.await_members(number, deadline).await };
        Ok(v1::AuthChanged { number, token: String::new(), behind, is_local: self.router.is_bft() })
    }

    /// Applies one change to users or permissions.
    pub(crate) async fn change_policy(
        &self,
        caller: &Caller,
        mut change: v1::AuthChange,
    ) -> Result<v1::AuthChanged, ApiError> {
        let deadline = self.router.deadline(change.timeout_ms)?;
        let (secrets, token) = self.prepare_secrets(caller, &mut change, deadline).await?;
        let edit = |policy: &v1::Policy| apply(policy, &change, &secrets);
        let rotation = change
            .rotate_authority
            .map_or(Rotation::None, |starts| if starts { Rotation::Start } else { Rotation::Finish });
        Ok(v1::AuthChanged { token, ..self.edit_policy::<ApiError>(caller, &edit, rotation, deadline).await? })
    }

    /// Returns the policy and each member's enforcement status.
    pub(crate) async fn auth_status(
        &self,
        caller: &Caller,
        request: v1::GetAuthRequest,
    ) -> Result<v1::AuthStatus, ApiError> {
        caller.record_action(if request.secrets { "export the users" } else { "list the users" });
        let Policy { document: mut policy, private, .. } =
            Policy::decode(self.router.newest_policy(self.router.deadline(request.timeout_ms)?).await?);
        for user in all_users(&mut policy).filter(|_| !request.secrets) {
            let hashes = user.tokens.iter_mut().map(|token| &mut token.hash).chain([&mut user.password_hash]);
            hashes.filter(|hash| !hash.is_empty()).for_each(|hash| *hash = HIDDEN.into());
        }
        let mut status = v1::AuthStatus { policy: Some(policy), ..v1::AuthStatus::default() };
        status.authorities = private.certificates();
        if let Some(node) = self.router.peers().tls.node() {
            status.authorities += &mareedb_tls::issue::pem(node.authorities());
            let has_own = self.router.config.etcd.cert_file.is_some();
            status.etcd_authorities = mareedb_tls::issue::pem(node.etcd_authorities().iter().filter(|_| has_own));
        }
        for (node, security, callers) in self.members_security(true).await {
            let v1::Security { tls_mode, auth_mode: mode, auth_number: number, .. } = security.unwrap_or_default();
            status.members.push(v1::MemberAuth { node, tls_mode, mode, number });
            status.anonymous_callers.extend(callers);
        }
        Ok(status)
    }

    /// Returns the authenticated identity and the permissions of the caller.
    pub(crate) async fn who_am_i(&self, caller: &Caller) -> Result<v1::Caller, ApiError> {
        let grant = self
            .router
            .allow(caller, "whoami", Requirement::Nothing, ReadConsistency::Local, self.router.deadline(0)?)
            .await?;
        let mode = self.router.access.policy(ReadConsistency::Local).map(|policy| policy.mode.into());
        let mut permissions = grant.permissions();
        if grant.user.is_empty() && !self.router.config.etcd.enabled {
            // Anonymous callers have this permission by default, but it has no effect without the etcd API.
            permissions.etcd_write.clear();
        }
        Ok(v1::Caller {
            user: grant.user.clone(),
            by: caller.describe_credentials(),
            rights: Some(permissions),
            mode: mode.unwrap_or_default(),
        })
    }

    /// Returns the most recent audit events from this node's metadata records.
    pub(crate) async fn audit_events(&self, request: v1::ActsRequest) -> Result<v1::Acts, ApiError> {
        if self.router.is_bft() {
            return Err(ApiError::new(
                ErrorCode::Unsupported,
                "BFT mode has no cluster-wide audit log; each node logs the actions of its own operator",
            )
            .with_remedy("Read the audit log on each node. See docs/audit.md."));
        }
        let deadline = self.router.deadline(request.timeout_ms)?;
        let (mut start, mut events) = (Bytes::from(AUDIT_RECORD_PREFIX), Vec::new());
        loop {
            let end = mareedb_api::keys::after_prefix(AUDIT_RECORD_PREFIX.as_bytes());
            let query =
                Query::Range { start, end, limit: u32::MAX, max_bytes: 256 << 10, revision: None, keys_only: false };
            let page = self.router.read_metadata(query, deadline).await?;
            for item in &page.items {
                let event = decode_first::<(u8, AuditRecord)>(&item.value).ok();
                events.extend(event.map(|((_, event), _)| (item.mod_revision, event)));
            }
            match page.items.last().filter(|_| page.more) {
                Some(last) => start = mareedb_api::keys::next_key(&last.key),
                None => break,
            }
        }
        events.sort_by_key(|(revision, _)| std::cmp::Reverse(*revision));
        let limit = usize::try_from(request.limit).map_or(usize::MAX, |limit| if limit == 0 { 100 } else { limit });
        let events = events.into_iter().take(limit).map(|(revision, AuditRecord { by, description })| v1::Act {
            at_unix_ms: revision.unix_ms(),
            by,
            what: description,
        });
        Ok(v1::Acts { acts: events.collect() })
    }

    /// Returns the policy to include in a backup. Anonymous callers of an open cluster get no password hashes, because
    /// those could be cracked offline.
    pub(crate) async fn policy_to_back_up(&self, caller: &Caller, deadline: Instant) -> Result<Bytes, ApiError> {
        let policy = self.router.await_policy(ReadConsistency::Linearizable, deadline).await?;
        if !protects_keys(&policy.document) {
            return Ok(Bytes::new());
        }
        let mut document = policy.document.clone();
        let is_user = self.router.grant_of(caller, &policy, true).await.is_ok_and(|grant| {
            grant.missing_permission(Requirement::Privilege(Power::Backup)).is_none() && !grant.user.is_empty()
        });
        if !is_user && caller.client.transport != Transport::Socket && policy.mode != AuthMode::Closed {
            all_users(&mut document).for_each(|user| user.password_hash.clear());
        }
        Ok(document.encode_to_vec().into())
    }

    /// Whether a backup's users, roles or auth mode differ from this cluster's. A resumed restore has already imported
    /// them.
    pub(crate) async fn backup_users_differ(&self, backup_policy: Bytes, deadline: Instant) -> Result<bool, ApiError> {
        let (backup_policy, current) =
            (Policy::decode(backup_policy), Policy::decode(self.router.newest_policy(deadline).await?));
        let users = |policy: &Policy| -> Vec<_> {
            policy.document.users.iter().map(|user| (user.name.clone(), user.rights.clone())).collect()
        };
        Ok(protects_keys(&backup_policy.document)
            && (backup_policy.mode != current.mode
                || etcd_accounts::are_enabled(&backup_policy.document)
                    != etcd_accounts::are_enabled(&current.document)
                || backup_policy.document.roles != current.document.roles
                || users(&backup_policy) != users(&current)))
    }

    /// Returns the policy change that must precede the restore of any key (ACCESS-4), or `None` if this cluster keeps
    /// its own policy.
    pub(crate) async fn policy_to_restore(
        &self,
        caller: &Caller,
        backup_policy: Bytes,
        deadline: Instant,
    ) -> Result<Option<v1::AuthChange>, ApiError> {
        let backup_policy = v1::Policy::decode(backup_policy)
            .map_err(|error| ApiError::bad_request(format!("cannot decode the users in the backup: {error}")))?;
        if !protects_keys(&backup_policy) {
            return Ok(None);
        }
        if self.router.is_bft() && mode_of(&backup_policy) == AuthMode::Closed {
            let mut open = self.members_security(false).await;
            open.retain(|(_, security, _)| {
                security.as_ref().is_none_or(|it| it.auth_mode != AuthMode::Closed.as_str())
            });
            if let Some((name, ..)) = open.first() {
                let reason = format!(
                    "the backup is from a cluster that requires authentication, but {name} is not known to require \
                     it; in BFT mode each node has its own users"
                );
                return Err(precondition(
                    reason,
                    "On each node, run: maree-db-cli backup users FILE | maree-db-cli auth import -",
                ));
            }
        }
        let current = Policy::decode(self.router.newest_policy(deadline).await?);
        // A restore without users has nothing to add to a closed cluster, and none may open it.
        if has_own_users(&current.document) || (current.mode == AuthMode::Closed && !has_own_users(&backup_policy)) {
            let opens_etcd_keys =
                etcd_accounts::are_enabled(&backup_policy) && !etcd_accounts::are_enabled(&current.document);
            let would_open =
                (mode_of(&backup_policy) == AuthMode::Closed || opens_etcd_keys) && current.mode != AuthMode::Closed;
            let reason = "the backup is from a cluster that requires authentication, but this cluster has its own users \
                 and allows anonymous access";
            return if would_open {
                Err(precondition(
                    reason,
                    "Require authentication first (maree-db-cli auth close), or restore with --without-users.",
                ))
            } else {
                Ok(None)
            };
        }
        let allowed = self
            .router
            .allow(caller, "restore", Requirement::Privilege(Power::Admin), ReadConsistency::Linearizable, deadline)
            .await;
        allowed.map_err(|error| {
            ApiError::new(error.code, "the backup is from a cluster that restricts access, and restoring its users and permissions requires the admin privilege")
                .with_remedy(
                    "Run the restore as root on a node's machine, without --endpoint, and with --config if the node \
                     does not use the default configuration file. Alternatively, use --without-users, which \
                     leaves the restored keys to this cluster's permissions.",
                )
        })?;
        Ok(Some(v1::AuthChange {
            import: Some(backup_policy),
            timeout_ms: remaining_ms(deadline),
            ..v1::AuthChange::default()
        }))
    }
}
