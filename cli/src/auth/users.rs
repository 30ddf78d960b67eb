//! The `user` and `role` commands.

use super::credentials::CredentialsArgs;
use super::{PermissionArgs, change, policy, render, show};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::password;
use clap::{Args, Subcommand};
use mareedb_api::v1;
use mareedb_client::Connection;

/// The name of a user or role, with a set of permissions.
#[derive(Args)]
pub struct GrantArgs {
    /// Name of the user or role: 1 to 64 letters, digits and - _ . @
    name: String,
    #[command(flatten)]
    rights: PermissionArgs,
}

/// Subcommands of `user`.
#[derive(Subcommand)]
pub enum UserCommand {
    /// Add a user. Prompts for the password, or reads it from standard input.
    Add {
        #[command(flatten)]
        user: GrantArgs,
        /// Set no password, for a user who authenticates with a token or a certificate.
        #[arg(long)]
        no_password: bool,
    },
    /// Create credentials for a client on another machine: the endpoints, the CA, and a token or a certificate.
    Credentials(CredentialsArgs),
    /// List the users with their permissions and tokens.
    List,
    /// Set a user's password. Prompts for the password, or reads it from standard input.
    Password {
        /// User name.
        name: String,
        /// Remove the password.
        #[arg(long)]
        no_password: bool,
    },
    /// Grant permissions to a user, or to `local`, which stands for the login users of a node's machine.
    Grant(GrantArgs),
    /// Revoke permissions from a user, or from `local`.
    Revoke(GrantArgs),
    /// Remove a user. The user's tokens and certificates stop working.
    Remove {
        /// User name.
        name: String,
    },
    /// Create a token for a user. The token is printed only once.
    Token {
        /// User name.
        name: String,
        /// Lifetime of the token, for example 90d. By default, it never expires.
        #[arg(long, value_parser = crate::ttl_ms)]
        ttl: Option<u64>,
    },
    /// Remove a token, or a certificate from `user credentials`.
    RemoveToken {
        /// Token ID, as shown by `user list`.
        id: String,
    },
}

/// Subcommands of `role`.
#[derive(Subcommand)]
pub enum RoleCommand {
    /// Add a role.
    Add(GrantArgs),
    /// List the roles with their permissions and users.
    List,
    /// Grant permissions to a role.
    Grant(GrantArgs),
    /// Revoke permissions from a role.
    Revoke(GrantArgs),
    /// Remove a role that is not in use.
    Remove {
        /// Role name.
        name: String,
    },
}

impl GrantArgs {
    /// Returns the change that grants these permissions, and the message to print on success.
    fn into_grant(self, verb: &str) -> (v1::RoleChange, String) {
        let permissions = v1::Rights::from(self.rights);
        for prefix in permissions.read.iter().chain(&permissions.write).filter(|prefix| prefix.contains('*')) {
            output::to_stderr(&format!(
                "note: the * in '{prefix}' is not a wildcard. A prefix already matches all keys that start with it.\n"
            ));
        }
        let message = format!("{verb} {}: {}", self.name, render::permissions(Some(&permissions)));
        (v1::RoleChange { name: self.name, grant: Some(permissions), revoke: None }, message)
    }

    fn into_revoke(self) -> (v1::RoleChange, String) {
        let permissions = v1::Rights::from(self.rights);
        let message = format!("revoked from {}: {}", self.name, render::permissions(Some(&permissions)));
        (v1::RoleChange { name: self.name, grant: None, revoke: Some(permissions) }, message)
    }

    /// Returns a usage error if no permission was specified.
    fn require_permissions(self) -> Result<GrantArgs, Failure> {
        match self.rights.is_empty() {
            true => Err(Failure::Usage(
                "no permission specified: use --read, --write, --etcd-read, --etcd-write, --power or --role".into(),
            )),
            false => Ok(self),
        }
    }
}

fn to_user_change(
    (change, message): (v1::RoleChange, String),
    password: Option<String>,
) -> (Option<v1::UserChange>, String) {
    let v1::RoleChange { name, grant, revoke } = change;
    (Some(v1::UserChange { name, password, grant, revoke }), message)
}

impl UserCommand {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let mut request = v1::AuthChange::default();
        let message;
        match self {
            UserCommand::Credentials(arguments) => return arguments.run(connection, format).await,
            UserCommand::List => {
                let policy = policy(connection, false).await?;
                return show(&policy.users, |users| render::users(users) + &render::etcd_accounts(&policy), format);
            }
            UserCommand::Add { user, no_password } => {
                let password = (!no_password).then(|| password::new(&user.name)).transpose()?;
                (request.add_user, message) = to_user_change(user.into_grant("added the user"), password);
            }
            UserCommand::Password { name, no_password } => {
                let password = Some(if no_password { String::new() } else { password::new(&name)? });
                message = format!("{name} has {} password", if no_password { "no" } else { "the given" });
                request.change_user = Some(v1::UserChange { name, password, ..v1::UserChange::default() });
            }
            UserCommand::Grant(user) => {
                (request.change_user, message) =
                    to_user_change(user.require_permissions()?.into_grant("granted to"), None)
            }
            UserCommand::Revoke(user) => {
                (request.change_user, message) = to_user_change(user.require_permissions()?.into_revoke(), None)
            }
            UserCommand::Remove { name } => {
                (message, request.remove_user) = (format!("removed the user {name}"), Some(name))
            }
            UserCommand::Token { name, ttl } => {
                message = format!("Created a token for {name}. It is shown only once.");
                request.add_token =
                    Some(v1::TokenChange { user: name, ttl_ms: ttl.unwrap_or(0), ..Default::default() });
            }
            UserCommand::RemoveToken { id } => (message, request.remove_token) = ("removed the token".into(), Some(id)),
        }
        change(connection, request, &message, format).await
    }
}

impl RoleCommand {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let some = |(change, message)| (Some(change), message);
        let mut request = v1::AuthChange::default();
        let message;
        match self {
            RoleCommand::List => {
                let policy = policy(connection, false).await?;
                return show(&policy.roles, |_| render::roles(&policy), format);
            }
            RoleCommand::Add(role) => (request.add_role, message) = some(role.into_grant("added the role")),
            RoleCommand::Grant(role) => {
                (request.change_role, message) = some(role.require_permissions()?.into_grant("granted to"))
            }
            RoleCommand::Revoke(role) => {
                (request.change_role, message) = some(role.require_permissions()?.into_revoke())
            }
            RoleCommand::Remove { name } => {
                (message, request.remove_role) = (format!("removed the role {name}"), Some(name))
            }
        }
        change(connection, request, &message, format).await
    }
}
