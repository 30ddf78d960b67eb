//! The calls of etcd's Auth service that concern logins and the mode of authentication.

use super::{EtcdError, EtcdService};
use crate::auth::audit::{Entry, Event, Subject};
use crate::auth::{Caller, Credential, Grant, Policy, ReadConsistency, Requirement, login};
use crate::router::CREDENTIALS_COMMAND;
use mareedb_api::values::{AuthMode, Power};
use mareedb_api::{ApiError, ErrorCode, etcd as pb};
use mareedb_ipc::world::wall_ms;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};
use tonic::Code;

const AUTHENTICATE: &str = "etcd_authenticate";

fn login_error(caller: &Caller, policy: &Policy, error: ApiError) -> EtcdError {
    match error.code {
        // etcd's message would blame the password.
        ErrorCode::Unauthenticated if !policy.accepts_credentials_from(&caller.client) => {
            EtcdError::Other(Code::FailedPrecondition, error.message)
        }
        ErrorCode::Unauthenticated => EtcdError::AuthFailed,
        _ => error.into(),
    }
}

/// Writes the audit record of [`EtcdService::begin_act`] with the outcome of its call, and returns that outcome.
pub(super) fn finish_act<T>(entry: Option<Box<Entry<'_>>>, result: Result<T, EtcdError>) -> Result<T, EtcdError> {
    if let Some(mut entry) = entry {
        entry.set_action_outcome(result.as_ref().map_or_else(EtcdError::label, |_| "OK"));
    }
    result
}

impl EtcdService {
    /// Starts the audit record of a call that needs a privilege only for some arguments, which the pipeline cannot see.
    pub(super) fn begin_act(
        &self,
        caller: &Caller,
        grant: &Grant,
        method: &str,
        description: String,
    ) -> Result<Option<Box<Entry<'_>>>, EtcdError> {
        let subject = Subject { event: Event::Act, description, operation: None };
        Ok(self.router.audit.begin(caller, &grant.user, method, vec![subject])?)
    }

    pub(super) async fn auth_header(&self, deadline: Instant) -> Result<Option<pb::ResponseHeader>, ApiError> {
        Ok(self.header(self.router.etcd_revision(deadline).await?))
    }

    /// Exchanges a password for a login token. One of the user's own tokens is also accepted, and returned unchanged.
    pub(crate) async fn authenticate(
        &self,
        caller: &Caller,
        request: pb::AuthenticateRequest,
        deadline: Instant,
    ) -> Result<pb::AuthenticateResponse, EtcdError> {
        let (router, pb::AuthenticateRequest { name, password }) = (&self.router, request);
        let policy = router.await_policy(ReadConsistency::Linearizable, deadline).await?;
        let own = policy.for_caller(caller);
        if own.mode == AuthMode::Off {
            return Err(EtcdError::AuthNotEnabled);
        }
        let credential = Credential::from_login(&name, &password, own);
        let is_token = credential.is_token();
        // The request's own credential is ignored, because clients send the token that they want to replace.
        let caller = Caller { credential: Some(Arc::new(credential)), ..caller.clone() };
        let grant =
            timeout_at(deadline, router.grant_of(&caller, &policy, true)).await.map_err(|_| EtcdError::TimedOut)?;
        router
            .require(&caller, AUTHENTICATE, Requirement::Nothing, grant)
            .map_err(|error| login_error(&caller, own, error))?;
        // ETCD-10: the token is bound to the hash that was verified, even if the password has changed since.
        let token = if is_token { Some(password) } else { login::issue(own, &name, wall_ms()) };
        // Only a policy from release 0.2.0 has no login key, and such a policy grants no access to etcd keys.
        let token = token.ok_or_else(|| {
            let remedy = format!("maree-db-cli user grant {name} --etcd-write PREFIX");
            let message = format!("{name} has no access to etcd keys; ask an admin to run: {remedy}");
            EtcdError::Other(Code::PermissionDenied, message)
        })?;
        Ok(pb::AuthenticateResponse { header: self.auth_header(deadline).await?, token })
    }

    /// Enables the etcd accounts. If the port uses the cluster's users, it succeeds if anonymous clients already have
    /// no access to etcd keys. ACCESS-10: their mode is never changed here, because it also applies to native clients.
    pub(crate) async fn auth_enable(
        &self,
        caller: &Caller,
        _: pb::AuthEnableRequest,
        deadline: Instant,
    ) -> Result<pb::AuthEnableResponse, EtcdError> {
        let policy = self.router.await_policy(ReadConsistency::Linearizable, deadline).await?;
        if policy.for_caller(caller).is_etcd_accounts {
            return Ok(pb::AuthEnableResponse { header: self.switch_accounts(caller, true, deadline).await? });
        }
        let ways_to_keys = [Requirement::EtcdAnyKey, Requirement::Privilege(Power::Backup)];
        if ways_to_keys.into_iter().any(|need| policy.anonymous.missing_permission(need).is_none()) {
            let message = "anonymous clients can still read etcd keys; nothing was changed, because requiring \
                           credentials also affects native clients. As root on a node, run: maree-db-cli auth close";
            return Err(EtcdError::Other(Code::FailedPrecondition, message.into()));
        }
        Ok(pb::AuthEnableResponse { header: self.auth_header(deadline).await? })
    }

    /// Disables the etcd accounts. If the port uses the cluster's users, it succeeds if their mode is already off.
    pub(crate) async fn auth_disable(
        &self,
        caller: &Caller,
        _: pb::AuthDisableRequest,
        deadline: Instant,
    ) -> Result<pb::AuthDisableResponse, EtcdError> {
        let policy = self.router.await_policy(ReadConsistency::Linearizable, deadline).await?;
        if policy.for_caller(caller).is_etcd_accounts {
            return Ok(pb::AuthDisableResponse { header: self.switch_accounts(caller, false, deadline).await? });
        }
        if policy.mode != AuthMode::Off {
            let message = "nothing was changed, because disabling authentication would also open the native keys to \
                           all clients. To do that, run as root on a node: maree-db-cli auth off";
            return Err(EtcdError::Other(Code::FailedPrecondition, message.into()));
        }
        Ok(pb::AuthDisableResponse { header: self.auth_header(deadline).await? })
    }

    /// Tells a client without credentials how to get them. Where etcd's own accounts may have been enabled since it
    /// connected, it gets etcd's error instead, which makes it log in.
    pub(crate) fn explain_denial(&self, caller: &Caller, error: EtcdError) -> EtcdError {
        let policy = || self.router.access.policy(ReadConsistency::Local);
        match error.for_caller(caller) {
            EtcdError::UserEmpty
                if caller.is_unnamed() && policy().is_some_and(|it| it.for_caller(caller).trusts_machine()) =>
            {
                let message = format!(
                    "credentials are needed. To create them, run as root on a node: {CREDENTIALS_COMMAND} \
                     --etcd-write PREFIX --format etcd --dir DIR"
                );
                EtcdError::Other(Code::InvalidArgument, message)
            }
            error => error,
        }
    }

    /// Explains the denial of an anonymous caller while authentication is off, when etcd would let anyone manage users
    /// (ACCESS-3). Returns any other error unchanged.
    pub(crate) fn explain_missing_admin(&self, caller: &Caller, error: EtcdError) -> EtcdError {
        let policy = self.router.access.policy(ReadConsistency::Local);
        let is_off = policy.is_some_and(|policy| policy.for_caller(caller).mode == AuthMode::Off);
        match error.for_caller(caller) {
            EtcdError::UserEmpty if is_off => {
                let message = "this cluster has users, so only an admin can manage them. As root on a node, \
                               run 'maree-db-cli user add NAME --power admin' and 'maree-db-cli auth on', and then \
                               log in as NAME (docs/users.md#manage-users-with-etcdctl)";
                EtcdError::Other(Code::FailedPrecondition, message.into())
            }
            error => error,
        }
    }

    /// Reports whether credentials are checked, and the version of the policy.
    pub(crate) async fn auth_status(
        &self,
        caller: &Caller,
        _: pb::AuthStatusRequest,
        deadline: Instant,
    ) -> Result<pb::AuthStatusResponse, EtcdError> {
        let policy = self.router.await_policy(ReadConsistency::Linearizable, deadline).await?;
        Ok(pb::AuthStatusResponse {
            header: self.auth_header(deadline).await?,
            enabled: policy.for_caller(caller).mode != AuthMode::Off,
            auth_revision: policy.document.number,
        })
    }
}
