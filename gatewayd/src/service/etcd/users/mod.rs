//! The calls of etcd's Auth service that manage users and roles (docs/users.md#manage-users-with-etcdctl). They work on
//! the etcd accounts while those are in effect, and otherwise on the same users as the native API.

mod edit;
mod permission;
#[cfg(test)]
mod tests;

use super::auth::finish_act;
use super::{EtcdError, EtcdService};
use crate::auth::audit::Entry;
use crate::auth::private::Rotation;
use crate::auth::{Caller, Policy, ReadConsistency, Requirement, Secrets};
use crate::text::sanitize;
use edit::{Edit, role_rights, user_rights};
use mareedb_api::values::Power;
use mareedb_api::{etcd as pb, v1};
use tokio::time::Instant;
use tonic::Code;

type Header = Option<pb::ResponseHeader>;

/// Rejects a bcrypt hash, which cannot be converted to the stored form.
fn require_plain_password(hashed_password: &str) -> Result<(), EtcdError> {
    let message = "nothing was changed: Maree-DB does not accept hashedPassword; send the password itself";
    if hashed_password.is_empty() { Ok(()) } else { Err(EtcdError::Other(Code::InvalidArgument, message.into())) }
}

impl EtcdService {
    /// Applies an edit, and returns the header of its response.
    async fn edit_users(
        &self,
        caller: &Caller,
        edit: Edit,
        secrets: Secrets,
        deadline: Instant,
    ) -> Result<Header, EtcdError> {
        // This comes first, so that it cannot fail after the change has been made.
        let header = self.auth_header(deadline).await?;
        let apply = |policy: &v1::Policy| edit.apply(policy, &secrets);
        self.auth.edit_policy(caller, &apply, Rotation::None, deadline).await?;
        Ok(header)
    }

    /// Enables or disables the etcd accounts.
    pub(super) async fn switch_accounts(
        &self,
        caller: &Caller,
        is_on: bool,
        deadline: Instant,
    ) -> Result<Header, EtcdError> {
        self.edit_users(caller, if is_on { Edit::Enable } else { Edit::Disable }, Secrets::default(), deadline).await
    }

    async fn hash_password(
        &self,
        caller: &Caller,
        name: &str,
        password: String,
        deadline: Instant,
    ) -> Result<Secrets, EtcdError> {
        let user = v1::UserChange { name: name.into(), password: Some(password), ..Default::default() };
        let mut change = v1::AuthChange { change_user: Some(user), ..Default::default() };
        Ok(self.auth.prepare_secrets(caller, &mut change, deadline).await?.0)
    }

    async fn newest_users(&self, caller: &Caller, deadline: Instant) -> Result<v1::Policy, EtcdError> {
        Ok(Policy::decode(self.router.newest_policy(deadline).await?).for_caller(caller).document.clone())
    }

    /// Checks that the caller is an admin, or a user who `is_own`. As in etcd, users may read what applies to them.
    /// Returns the pending audit record if the caller has needed the privilege.
    async fn allow_admin_or(
        &self,
        caller: &Caller,
        is_own: impl Fn(&v1::User) -> bool,
        method: &str,
        description: String,
        deadline: Instant,
    ) -> Result<Option<Box<Entry<'_>>>, EtcdError> {
        let policy = self.router.await_policy(ReadConsistency::Linearizable, deadline).await?;
        let grant = self.router.grant_of(caller, &policy, true).await;
        let user = grant.as_ref().ok().and_then(|grant| policy.for_caller(caller).user(&grant.user));
        if user.is_some_and(|(user, _)| is_own(user)) {
            return Ok(None);
        }
        let allowed = self.router.require(caller, "admin", Requirement::Privilege(Power::Admin), grant);
        let grant = allowed.map_err(|error| self.explain_missing_admin(caller, error.into()))?;
        self.begin_act(caller, &grant, method, description)
    }

    pub(crate) async fn user_get(
        &self,
        caller: &Caller,
        request: pb::AuthUserGetRequest,
        deadline: Instant,
    ) -> Result<pb::AuthUserGetResponse, EtcdError> {
        let is_own = |user: &v1::User| user.name == request.name;
        let description = format!("show the user {}", sanitize(&request.name));
        let entry = self.allow_admin_or(caller, is_own, "/etcdserverpb.Auth/UserGet", description, deadline).await?;
        let rights = self.newest_users(caller, deadline).await.and_then(|policy| user_rights(&policy, &request.name));
        let roles = finish_act(entry, rights)?.roles;
        Ok(pb::AuthUserGetResponse { header: self.auth_header(deadline).await?, roles })
    }

    pub(crate) async fn user_list(
        &self,
        caller: &Caller,
        _: pb::AuthUserListRequest,
        deadline: Instant,
    ) -> Result<pb::AuthUserListResponse, EtcdError> {
        caller.record_action("list the users");
        let users = self.newest_users(caller, deadline).await?.users.into_iter().map(|user| user.name).collect();
        Ok(pb::AuthUserListResponse { header: self.auth_header(deadline).await?, users })
    }

    pub(crate) async fn user_add(
        &self,
        caller: &Caller,
        request: pb::AuthUserAddRequest,
        deadline: Instant,
    ) -> Result<pb::AuthUserAddResponse, EtcdError> {
        require_plain_password(&request.hashed_password)?;
        let secrets = match request.options.is_some_and(|options| options.no_password) {
            true => Secrets::default(),
            false => self.hash_password(caller, &request.name, request.password, deadline).await?,
        };
        let header = self.edit_users(caller, Edit::AddUser(request.name), secrets, deadline).await?;
        Ok(pb::AuthUserAddResponse { header })
    }

    pub(crate) async fn user_delete(
        &self,
        caller: &Caller,
        request: pb::AuthUserDeleteRequest,
        deadline: Instant,
    ) -> Result<pb::AuthUserDeleteResponse, EtcdError> {
        let header = self.edit_users(caller, Edit::DeleteUser(request.name), Secrets::default(), deadline).await?;
        Ok(pb::AuthUserDeleteResponse { header })
    }

    pub(crate) async fn user_change_password(
        &self,
        caller: &Caller,
        request: pb::AuthUserChangePasswordRequest,
        deadline: Instant,
    ) -> Result<pb::AuthUserChangePasswordResponse, EtcdError> {
        require_plain_password(&request.hashed_password)?;
        // In the native API, an empty password would remove the current one.
        if request.password.is_empty() {
            return Err(EtcdError::Other(Code::InvalidArgument, "a password must not be empty".into()));
        }
        let secrets = self.hash_password(caller, &request.name, request.password, deadline).await?;
        let header = self.edit_users(caller, Edit::ChangePassword(request.name), secrets, deadline).await?;
        Ok(pb::AuthUserChangePasswordResponse { header })
    }

    pub(crate) async fn user_grant_role(
        &self,
        caller: &Caller,
        request: pb::AuthUserGrantRoleRequest,
        deadline: Instant,
    ) -> Result<pb::AuthUserGrantRoleResponse, EtcdError> {
        let edit = Edit::GrantRole { user: request.user, role: request.role };
        let header = self.edit_users(caller, edit, Secrets::default(), deadline).await?;
        Ok(pb::AuthUserGrantRoleResponse { header })
    }

    pub(crate) async fn user_revoke_role(
        &self,
        caller: &Caller,
        request: pb::AuthUserRevokeRoleRequest,
        deadline: Instant,
    ) -> Result<pb::AuthUserRevokeRoleResponse, EtcdError> {
        let edit = Edit::RevokeRole { user: request.name, role: request.role };
        let header = self.edit_users(caller, edit, Secrets::default(), deadline).await?;
        Ok(pb::AuthUserRevokeRoleResponse { header })
    }

    pub(crate) async fn role_get(
        &self,
        caller: &Caller,
        request: pb::AuthRoleGetRequest,
        deadline: Instant,
    ) -> Result<pb::AuthRoleGetResponse, EtcdError> {
        let has_role = |user: &v1::User| user.rights.as_ref().is_some_and(|it| it.roles.contains(&request.role));
        let description = format!("show the role {}", sanitize(&request.role));
        let entry = self.allow_admin_or(caller, has_role, "/etcdserverpb.Auth/RoleGet", description, deadline).await?;
        let rights = self.newest_users(caller, deadline).await.and_then(|policy| role_rights(&policy, &request.role));
        let perm = permission::list(&finish_act(entry, rights)?);
        Ok(pb::AuthRoleGetResponse { header: self.auth_header(deadline).await?, perm })
    }

    pub(crate) async fn role_list(
        &self,
        caller: &Caller,
        _: pb::AuthRoleListRequest,
        deadline: Instant,
    ) -> Result<pb::AuthRoleListResponse, EtcdError> {
        caller.record_action("list the roles");
        let roles = self.newest_users(caller, deadline).await?.roles.into_iter().map(|role| role.name).collect();
        Ok(pb::AuthRoleListResponse { header: self.auth_header(deadline).await?, roles })
    }

    pub(crate) async fn role_add(
        &self,
        caller: &Caller,
        request: pb::AuthRoleAddRequest,
        deadline: Instant,
    ) -> Result<pb::AuthRoleAddResponse, EtcdError> {
        let header = self.edit_users(caller, Edit::AddRole(request.name), Secrets::default(), deadline).await?;
        Ok(pb::AuthRoleAddResponse { header })
    }

    pub(crate) async fn role_delete(
        &self,
        caller: &Caller,
        request: pb::AuthRoleDeleteRequest,
        deadline: Instant,
    ) -> Result<pb::AuthRoleDeleteResponse, EtcdError> {
        let header = self.edit_users(caller, Edit::DeleteRole(request.role), Secrets::default(), deadline).await?;
        Ok(pb::AuthRoleDeleteResponse { header })
    }

    pub(crate) async fn role_grant_permission(
        &self,
        caller: &Caller,
        request: pb::AuthRoleGrantPermissionRequest,
        deadline: Instant,
    ) -> Result<pb::AuthRoleGrantPermissionResponse, EtcdError> {
        let permission = request.perm.ok_or(EtcdError::PermissionNotGiven)?;
        let edit = Edit::GrantPermission { role: request.name, permission };
        let header = self.edit_users(caller, edit, Secrets::default(), deadline).await?;
        Ok(pb::AuthRoleGrantPermissionResponse { header })
    }

    pub(crate) async fn role_revoke_permission(
        &self,
        caller: &Caller,
        request: pb::AuthRoleRevokePermissionRequest,
        deadline: Instant,
    ) -> Result<pb::AuthRoleRevokePermissionResponse, EtcdError> {
        let edit = Edit::RevokePermission { role: request.role, key: request.key, range_end: request.range_end };
        let header = self.edit_users(caller, edit, Secrets::default(), deadline).await?;
        Ok(pb::AuthRoleRevokePermissionResponse { header })
    }
}
