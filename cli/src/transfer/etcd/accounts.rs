//! Translates the users and roles of an etcd into commands. An import cannot copy them, because etcd does not reveal
//! passwords.

use super::Source;
use crate::failure::Failure;
use crate::output::{self, readable};
use mareedb_api::etcd::auth_client::AuthClient;
use mareedb_api::etcd::permission::Type;
use mareedb_api::etcd::{self as pb, Permission};
use mareedb_api::keys::after_prefix;
use mareedb_client::Connection;
use tonic::Status;

const ROOT: &str = "root";

/// How an etcd controls access to its keys.
#[derive(Default)]
pub(super) struct Accounts {
    /// Each user with its roles.
    pub(super) users: Vec<(String, Vec<String>)>,
    pub(super) roles: Vec<(String, Vec<Permission>)>,
}

/// Quotes a word for a shell if necessary.
fn quoted(word: &str) -> String {
    let is_plain = !word.is_empty() && word.chars().all(|it| it.is_ascii_alphanumeric() || "/._-@:".contains(it));
    if is_plain { word.into() } else { format!("'{}'", readable(word.as_bytes()).replace('\'', r"'\''")) }
}

/// Returns the option that grants exactly this permission, if there is one.
fn option_for(permission: &Permission) -> Option<String> {
    let prefix = match (&permission.key[..], &permission.range_end[..]) {
        ([] | [0], [0]) => "",
        (key @ [_, ..], end) if *end == *after_prefix(key) => std::str::from_utf8(key).ok()?,
        _ => return None,
    };
    let option = match Type::try_from(permission.perm_type).ok()? {
        _ if prefix.contains(char::is_control) => return None,
        Type::Read => "--etcd-read",
        Type::Readwrite => "--etcd-write",
        Type::Write => return None,
    };
    Some(format!(" {option}={}", quoted(prefix)))
}

fn describe(permission: &Permission) -> String {
    let access = match permission.perm_type() {
        Type::Read => "read",
        Type::Readwrite => "read and write",
        Type::Write => "only write",
    };
    match (readable(&permission.key), &permission.range_end[..]) {
        (key, []) => format!("{access} the single key '{key}'"),
        (key, end) => format!("{access} the keys from '{key}' to '{}'", readable(end)),
    }
}

/// Fails if keys that etcd protects would become public, unless the user `allows_open`.
pub async fn require_closed(connection: &Connection, allows_open: bool) -> Result<(), Failure> {
    // A node that hides its status from this user is not open.
    let security = crate::node::get_status(connection).await.ok().and_then(|status| status.security);
    match security.is_some_and(|security| security.is_open) && !allows_open {
        true => Err(Failure::Local(
            "etcd requires credentials, but anyone can read and write the keys in this cluster; nothing was imported\n       \
             Run maree-db-cli auth close --defaults first, or add --allow-open to make the keys public."
                .into(),
        )),
        false => Ok(()),
    }
}

impl Accounts {
    /// Reads the users and roles. That needs etcd's role `root`, without which the keys can still be imported.
    pub(super) async fn read(source: &Source) -> Accounts {
        let mut accounts = Accounts::default();
        if let Err(status) = accounts.list(source).await
            && source.is_protected()
        {
            output::to_stderr(&format!(
                "note: not all of etcd's users and roles could be listed: {}\n",
                status.message()
            ));
        }
        accounts
    }

    async fn list(&mut self, source: &Source) -> Result<(), Status> {
        let list = async |channel| AuthClient::new(channel).role_list(source.request(pb::AuthRoleListRequest {})).await;
        for name in source.call(list).await?.roles {
            let request = || source.request(pb::AuthRoleGetRequest { role: name.clone() });
            let role = source.call(async |channel| AuthClient::new(channel).role_get(request()).await).await?;
            self.roles.push((name, role.perm));
        }
        let list = async |channel| AuthClient::new(channel).user_list(source.request(pb::AuthUserListRequest {})).await;
        for name in source.call(list).await?.users {
            let request = || source.request(pb::AuthUserGetRequest { name: name.clone() });
            let user = source.call(async |channel| AuthClient::new(channel).user_get(request()).await).await?;
            self.users.push((name, user.roles));
        }
        Ok(())
    }

    /// Returns the shell commands that create the roles and users. A permission that has no exact equivalent becomes a
    /// comment, so that none is widened.
    pub(super) fn commands(&self) -> Vec<String> {
        let mut lines = Vec::new();
        // etcd lets a user have this role even if it was never added.
        if self.users.iter().any(|(_, roles)| roles.iter().any(|role| role == ROOT)) {
            lines.push("maree-db-cli role add root --power admin,backup --etcd-write ''".into());
        }
        for (name, permissions) in self.roles.iter().filter(|(name, _)| name != ROOT) {
            let options: String = permissions.iter().filter_map(option_for).collect();
            lines.push(format!("maree-db-cli role add {}{options}", quoted(name)));
            let omitted = permissions.iter().filter(|permission| option_for(permission).is_none());
            lines.extend(omitted.map(|it| format!("# use etcdctl: the role {} may {}", quoted(name), describe(it))));
        }
        for (name, roles) in &self.users {
            let options: String = roles.iter().map(|role| format!(" --role={}", quoted(role))).collect();
            lines.push(format!("maree-db-cli user add {}{options}", quoted(name)));
        }
        lines
    }

    /// Prints the commands.
    pub(super) fn print(&self) {
        let commands = self.commands();
        if !commands.is_empty() {
            let lines: String = commands.iter().map(|line| format!("  {line}\n")).collect();
            output::to_stderr(&format!(
                "note: etcd's users and roles are not imported. These commands add them, and ask for the \
                 passwords:\n{lines}"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_permissions_become_options() {
        for (kind, key, range_end, expected) in [
            (Type::Read, "/a/", "/a0", Some(" --etcd-read=/a/")),
            (Type::Readwrite, "\0", "\0", Some(" --etcd-write=''")),
            (Type::Readwrite, "it's", "it't", Some(r" --etcd-write='it'\''s'")),
            (Type::Read, "/a/", "", None),
            (Type::Read, "/a/", "/b", None),
            (Type::Read, "/a/", "\0", None),
            (Type::Read, "a\n", "a\x0b", None),
            (Type::Write, "/a/", "/a0", None),
        ] {
            let permission = Permission { perm_type: kind.into(), key: key.into(), range_end: range_end.into() };
            assert_eq!(option_for(&permission).as_deref(), expected, "{permission:?}");
        }
    }
}
