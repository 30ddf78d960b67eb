//! Translates the users and roles of an etcd into commands. An import cannot copy them, because etcd does not reveal
//! passwords.

use super::Source;
use crate::output::{self, readable};
use bytes::Bytes;
use mareedb_api::keys::after_prefix;
use mareedb_client::Connection;
use prost::Message;
use tonic::Status;

const ROOT: &str = "root";
const READ: i32 = 0;
const READ_WRITE: i32 = 2;

/// A request for one user or role. The requests for all of them have no fields.
#[derive(Clone, PartialEq, Message)]
struct Name {
    #[prost(string, tag = "1")]
    name: String,
}

/// The response that lists all users, all roles, or the roles of one user.
#[derive(Clone, PartialEq, Message)]
struct Names {
    #[prost(string, repeated, tag = "2")]
    names: Vec<String>,
}

/// The response that lists the permissions of a role.
#[derive(Clone, PartialEq, Message)]
struct Permissions {
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<Permission>,
}

/// etcd's `authpb.Permission`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Permission {
    #[prost(int32, tag = "1")]
    pub(super) kind: i32,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) range_end: Bytes,
}

/// How an etcd controls access to its keys.
#[derive(Default)]
pub(super) struct Accounts {
    /// Whether clients need a password or a certificate.
    pub(super) is_protected: bool,
    /// Each user with its roles.
    pub(super) users: Vec<(String, Vec<String>)>,
    pub(super) roles: Vec<(String, Vec<Permission>)>,
}

/// Quotes a word for a shell if necessary.
fn quoted(word: &str) -> String {
    let is_plain = !word.is_empty() && word.chars().all(|it| it.is_ascii_alphanumeric() || "/._-@:".contains(it));
    if is_plain { word.into() } else { format!("'{}'", readable(word.as_bytes()).replace('\'', r"'\''")) }
}

impl Permission {
    /// Returns the option that grants exactly this permission, if there is one.
    fn option(&self) -> Option<String> {
        let prefix = match (&self.key[..], &self.range_end[..]) {
            ([] | [0], [0]) => "",
            (key @ [_, ..], end) if *end == *after_prefix(key) => std::str::from_utf8(key).ok()?,
            _ => return None,
        };
        let option = match self.kind {
            _ if prefix.contains(char::is_control) => return None,
            READ => "--etcd-read",
            READ_WRITE => "--etcd-write",
            _ => return None,
        };
        Some(format!(" {option}={}", quoted(prefix)))
    }

    fn describe(&self) -> String {
        let access = match self.kind {
            READ => "read",
            READ_WRITE => "read and write",
            _ => "only write",
        };
        match (readable(&self.key), &self.range_end[..]) {
            (key, []) => format!("{access} the single key '{key}'"),
            (key, end) => format!("{access} the keys from '{key}' to '{}'", readable(end)),
        }
    }
}

/// Warns that the keys lose their protection, unless the cluster is known to reject anonymous clients.
pub async fn warn_if_open(connection: &Connection) {
    let security = crate::node::get_status(connection).await.ok().and_then(|status| status.security);
    if security.is_none_or(|security| security.auth_mode != "closed") {
        output::to_stderr(
            "warning: etcd requires credentials, but anonymous clients can read and write the keys in this \
             cluster.\n         Add users, and require authentication: see docs/users.md.\n",
        );
    }
}

impl Accounts {
    /// Reads the users and roles. That needs etcd's role `root`, without which the keys can still be imported.
    pub(super) async fn read(source: &Source) -> Accounts {
        let mut accounts = Accounts { is_protected: source.is_protected(), ..Accounts::default() };
        if let Err(status) = accounts.list(source).await
            && accounts.is_protected
        {
            output::to_stderr(&format!(
                "note: not all of etcd's users and roles could be listed: {}\n",
                status.message()
            ));
        }
        accounts
    }

    async fn list(&mut self, source: &Source) -> Result<(), Status> {
        let names = async |path: &'static str, name: &str| {
            source.unary::<_, Names>(path, Name { name: name.into() }).await.map(|response| response.names)
        };
        for name in names("/etcdserverpb.Auth/RoleList", "").await? {
            let role: Permissions = source.unary("/etcdserverpb.Auth/RoleGet", Name { name: name.clone() }).await?;
            self.roles.push((name, role.permissions));
        }
        for name in names("/etcdserverpb.Auth/UserList", "").await? {
            let roles = names("/etcdserverpb.Auth/UserGet", &name).await?;
            self.users.push((name, roles));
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
            let options: String = permissions.iter().filter_map(Permission::option).collect();
            lines.push(format!("maree-db-cli role add {}{options}", quoted(name)));
            let omitted = permissions.iter().filter(|permission| permission.option().is_none());
            lines.extend(omitted.map(|it| format!("# no equivalent: the role {} may {}", quoted(name), it.describe())));
        }
        for (name, roles) in &self.users {
            let options: String = roles.iter().map(|role| format!(" --role={}", quoted(role))).collect();
            lines.push(format!("maree-db-cli user add {}{options}", quoted(name)));
        }
        lines
    }

    /// Prints the commands, and warns if the import removes the protection of the keys.
    pub(super) async fn print(&self, connection: &Connection) {
        let commands = self.commands();
        if !commands.is_empty() {
            let lines: String = commands.iter().map(|line| format!("  {line}\n")).collect();
            output::to_stderr(&format!(
                "note: etcd's users and roles are not imported. These commands add them, and ask for the \
                 passwords:\n{lines}"
            ));
        }
        if self.is_protected {
            warn_if_open(connection).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_permissions_become_options() {
        for (kind, key, range_end, expected) in [
            (READ, "/a/", "/a0", Some(" --etcd-read=/a/")),
            (READ_WRITE, "\0", "\0", Some(" --etcd-write=''")),
            (READ_WRITE, "it's", "it't", Some(r" --etcd-write='it'\''s'")),
            (READ, "/a/", "", None),
            (READ, "/a/", "/b", None),
            (READ, "/a/", "\0", None),
            (READ, "a\n", "a\x0b", None),
            (1, "/a/", "/a0", None),
        ] {
            let permission = Permission { kind, key: key.into(), range_end: range_end.into() };
            assert_eq!(permission.option().as_deref(), expected, "{permission:?}");
        }
    }
}
