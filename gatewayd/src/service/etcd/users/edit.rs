//! Applies etcd's changes to users and roles to the policy, as a pure function. The checks are in etcd's order.

use super::permission;
use crate::auth::policy::mode_of;
use crate::auth::{Secrets, apply, etcd_ranges};
use crate::service::etcd::EtcdError;
use bytes::Bytes;
use mareedb_api::values::{AuthMode, Power};
use mareedb_api::{etcd as pb, v1};
use mareedb_planted::planted;
use tonic::Code;

/// The name of etcd's superuser, and of the role that makes a user one.
const ROOT: &str = "root";

/// The next policy, and a description of the change for the audit log.
type Edited = Result<(v1::Policy, String), EtcdError>;

/// A change to users or roles. A new password is in the [`Secrets`].
#[derive(Debug)]
pub(super) enum Edit {
    AddUser(String),
    DeleteUser(String),
    ChangePassword(String),
    GrantRole { user: String, role: String },
    RevokeRole { user: String, role: String },
    AddRole(String),
    DeleteRole(String),
    GrantPermission { role: String, permission: pb::Permission },
    RevokePermission { role: String, key: Bytes, range_end: Bytes },
    Enable,
    Disable,
}

/// Returns the permissions of a user.
pub(super) fn user_rights(policy: &v1::Policy, name: &str) -> Result<v1::Rights, EtcdError> {
    let user = policy.users.iter().find(|user| user.name == name).ok_or(EtcdError::UserNotFound)?;
    Ok(user.rights.clone().unwrap_or_default())
}

/// Returns the permissions of a role.
pub(super) fn role_rights(policy: &v1::Policy, name: &str) -> Result<v1::Rights, EtcdError> {
    let role = policy.roles.iter().find(|role| role.name == name).ok_or(EtcdError::RoleNotFound)?;
    Ok(role.rights.clone().unwrap_or_default())
}

/// Returns what etcd's root role allows: managing users and members, snapshots, and all etcd keys.
fn root_rights() -> v1::Rights {
    let powers = [Power::Admin, Power::Backup].map(|power| power.as_str().to_owned()).into();
    v1::Rights { powers, etcd_write: vec![String::new()], ..v1::Rights::default() }
}

/// Returns whether a role is etcd's root role, rather than another one that an admin has given that name.
fn is_root(name: &str, rights: &v1::Rights) -> bool {
    name == ROOT && *rights == root_rights()
}

/// ACCESS-10: rejects a change that would grant or remove permissions which etcd's API does not show. `command` makes
/// the same change with the CLI.
fn require_etcd_only(holder: &str, rights: &v1::Rights, command: &str) -> Result<(), EtcdError> {
    planted!(EtcdCallsChangeNative => return Ok(()));
    if rights.powers.is_empty() && rights.read.is_empty() && rights.write.is_empty() {
        return Ok(());
    }
    let message = format!(
        "nothing was changed: {holder} has privileges or permissions on native keys, which etcd's API does not \
         manage; use: maree-db-cli {command}"
    );
    Err(EtcdError::Other(Code::FailedPrecondition, message))
}

fn require_etcd_role(policy: &v1::Policy, name: &str, command: &str) -> Result<(), EtcdError> {
    let rights = role_rights(policy, name)?;
    if is_root(name, &rights) { Ok(()) } else { require_etcd_only(&format!("the role {name}"), &rights, command) }
}

fn apply_change(policy: &v1::Policy, change: v1::AuthChange) -> Edited {
    Ok(apply(policy, &change, &Secrets::default())?)
}

fn unchanged(policy: &v1::Policy) -> Edited {
    Ok((policy.clone(), String::new()))
}

fn user_change(name: &str) -> v1::UserChange {
    v1::UserChange { name: name.into(), ..v1::UserChange::default() }
}

fn with_role(name: &str) -> Option<v1::Rights> {
    Some(v1::Rights { roles: vec![name.into()], ..v1::Rights::default() })
}

fn delete_user(policy: &v1::Policy, name: &str) -> Edited {
    let (rights, command) = (user_rights(policy, name)?, format!("user remove {name}"));
    require_etcd_only(&format!("the user {name}"), &rights, &command)?;
    rights.roles.iter().try_for_each(|role| require_etcd_role(policy, role, &command))?;
    apply_change(policy, v1::AuthChange { remove_user: Some(name.into()), ..Default::default() })
}

fn grant_role(policy: &v1::Policy, user: &str, role: &str) -> Edited {
    user_rights(policy, user)?;
    let command = format!("user grant {user} --role {role}");
    match role_rights(policy, role) {
        // etcd grants its root role without creating it.
        Err(_) if role == ROOT => {
            let (policy, added) = add_role(policy, role)?;
            let (policy, granted) = grant_role(&policy, user, role)?;
            return Ok((policy, format!("{added}; {granted}")));
        }
        Ok(rights) if role == ROOT && !is_root(role, &rights) => {
            let message = format!(
                "nothing was changed: this cluster's role root is not etcd's, which has exactly --power admin,backup \
                 --etcd-write ''; to grant it anyway, use: maree-db-cli {command}"
            );
            return Err(EtcdError::Other(Code::FailedPrecondition, message));
        }
        _ => require_etcd_role(policy, role, &command)?,
    }
    let change_user = Some(v1::UserChange { grant: with_role(role), ..user_change(user) });
    apply_change(policy, v1::AuthChange { change_user, ..Default::default() })
}

fn revoke_role(policy: &v1::Policy, user: &str, role: &str) -> Edited {
    if !user_rights(policy, user)?.roles.iter().any(|granted| granted == role) {
        return Err(EtcdError::RoleNotGranted);
    }
    require_etcd_role(policy, role, &format!("user revoke {user} --role {role}"))?;
    let change_user = Some(v1::UserChange { revoke: with_role(role), ..user_change(user) });
    apply_change(policy, v1::AuthChange { change_user, ..Default::default() })
}

fn add_role(policy: &v1::Policy, name: &str) -> Edited {
    match role_rights(policy, name) {
        _ if name.is_empty() => Err(EtcdError::RoleEmpty),
        // Granting the role creates it, and a script may add it only afterwards.
        Ok(rights) if is_root(name, &rights) => unchanged(policy),
        Ok(_) => Err(EtcdError::RoleExists),
        Err(_) => {
            let role = v1::RoleChange { name: name.into(), grant: (name == ROOT).then(root_rights), revoke: None };
            apply_change(policy, v1::AuthChange { add_role: Some(role), ..Default::default() })
        }
    }
}

/// Deletes a role and, as in etcd, revokes it from everyone who has it.
fn delete_role(policy: &v1::Policy, name: &str) -> Edited {
    require_etcd_role(policy, name, &format!("role remove {name}"))?;
    let (mut policy, mut holders) = (policy.clone(), 0);
    for rights in policy.users.iter_mut().filter_map(|user| user.rights.as_mut()).chain(&mut policy.anonymous) {
        holders += rights.roles.extract_if(.., |role| role == name).count();
    }
    let remove = v1::AuthChange { remove_role: Some(name.into()), ..Default::default() };
    let (policy, removed) = apply_change(&policy, remove)?;
    Ok((policy, format!("{removed}; revoke it from {}", crate::text::count(holders, "user"))))
}

fn change_role(policy: &v1::Policy, name: &str, grant: Option<v1::Rights>, revoke: v1::Rights) -> Edited {
    let change_role = Some(v1::RoleChange { name: name.into(), grant, revoke: Some(revoke) });
    apply_change(policy, v1::AuthChange { change_role, ..Default::default() })
}

/// Grants a permission. As in etcd, it replaces one on the same range, so granting READ removes write access.
fn grant_permission(policy: &v1::Policy, role: &str, permission: &pb::Permission) -> Edited {
    if !etcd_ranges::is_valid(permission) {
        return Err(EtcdError::InvalidAuthManagement);
    }
    let rights = role_rights(policy, role)?;
    if is_root(role, &rights) {
        return unchanged(policy);
    }
    let (grant, revoke) =
        (permission::translate(permission)?, permission::on_range(&rights, &permission.key, &permission.range_end));
    if grant == revoke {
        return unchanged(policy);
    }
    change_role(policy, role, Some(grant), revoke)
}

fn revoke_permission(policy: &v1::Policy, role: &str, key: &[u8], range_end: &[u8]) -> Edited {
    let rights = role_rights(policy, role)?;
    if is_root(role, &rights) {
        return Err(EtcdError::InvalidAuthManagement);
    }
    let granted =
        Some(permission::on_range(&rights, key, range_end)).filter(|granted| *granted != v1::Rights::default());
    change_role(policy, role, None, granted.ok_or(EtcdError::PermissionNotGranted)?)
}

/// Requires credentials, provided that somebody can still manage the users. etcdctl recognizes these messages.
fn enable(policy: &v1::Policy) -> Edited {
    let missing =
        |what: &str| EtcdError::Other(Code::FailedPrecondition, format!("etcdserver: root user does not {what}"));
    if !user_rights(policy, ROOT).map_err(|_| missing("exist"))?.roles.iter().any(|role| role == ROOT) {
        return Err(missing("have root role"));
    }
    Ok((v1::Policy { mode: AuthMode::Closed.into(), ..policy.clone() }, "enable authentication".into()))
}

impl Edit {
    /// Returns whether the edit takes away the superuser, which etcd forbids while authentication is enabled.
    fn removes_root(&self) -> bool {
        match self {
            Edit::DeleteUser(name) | Edit::DeleteRole(name) => name == ROOT,
            Edit::RevokeRole { user, role } => user == ROOT && role == ROOT,
            _ => false,
        }
    }

    pub(super) fn apply(&self, policy: &v1::Policy, secrets: &Secrets) -> Edited {
        if self.removes_root() && mode_of(policy) != AuthMode::Off {
            return Err(EtcdError::InvalidAuthManagement);
        }
        match self {
            Edit::AddUser(name) if name.is_empty() => Err(EtcdError::UserEmpty),
            Edit::AddUser(name) if user_rights(policy, name).is_ok() => Err(EtcdError::UserExists),
            Edit::AddUser(name) => {
                Ok(apply(policy, &v1::AuthChange { add_user: Some(user_change(name)), ..Default::default() }, secrets)?)
            }
            Edit::ChangePassword(name) => {
                user_rights(policy, name)?;
                let change = v1::AuthChange { change_user: Some(user_change(name)), ..Default::default() };
                Ok(apply(policy, &change, secrets)?)
            }
            Edit::DeleteUser(name) => delete_user(policy, name),
            Edit::GrantRole { user, role } => grant_role(policy, user, role),
            Edit::RevokeRole { user, role } => revoke_role(policy, user, role),
            Edit::AddRole(name) => add_role(policy, name),
            Edit::DeleteRole(name) => delete_role(policy, name),
            Edit::GrantPermission { role, permission } => grant_permission(policy, role, permission),
            Edit::RevokePermission { role, key, range_end } => revoke_permission(policy, role, key, range_end),
            Edit::Enable => enable(policy),
            Edit::Disable => {
                Ok((v1::Policy { mode: AuthMode::Off.into(), ..policy.clone() }, "disable authentication".into()))
            }
        }
    }
}
