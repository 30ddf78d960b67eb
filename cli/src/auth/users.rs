//! The `user` and `role` commands.

use super::{Rights, change, policy, screens, show};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::password;
use clap::{Args, Subcommand};
use mareedb_api::v1;
use mareedb_client::Connection;

/// The name of a user or role, with a set of permissions.
#[derive(Args)]
pub struct Named {
    /// Name of the user or role: 1 to 64 letters, digits and - _ . @
    name: String,
    #[command(flatten)]
    rights: Rights,
}

/// Subcommands of `user`.
#[derive(Subcommand)]
pub enum UserCommand {
    /// Add a user. Prompts for the password, or reads it from standard input.
    Add {
        #[command(flatten)]
        user: Named,
        /// Set no password, for a user who authenticates with a token or a certificate.
        #[arg(long)]
        no_password: bool,
    },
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
    /// Grant permissions to a user.
    Grant(Named),
    /// Revoke permissions from a user.
    Revoke(Named),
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
    /// Remove a token.
    RemoveToken {
        /// Token ID, as shown by `user list`.
        id: String,
    },
}

/// Subcommands of `role`.
#[derive(Subcommand)]
pub enum RoleCommand {
    /// Add a role.
    Add(Named),
    /// List the roles with their permissions and users.
    List,
    /// Grant permissions to a role.
    Grant(Named),
    /// Revoke permissions from a role.
    Revoke(Named),
    /// Remove a role that is not in use.
    Remove {
        /// Role name.
        name: String,
    },
}

impl Named {
    /// Returns the change that grants these permissions, and the message to print on success.
    fn granted(self, verb: &str) -> (v1::RoleChange, String) {
        let rights = v1::Rights::from(self.rights);
        for prefix in rights.read.iter().chain(&rights.write).filter(|prefix| prefix.contains('*')) {
            output::to_stderr(&format!(
                "note: the * in '{prefix}' is not a wildcard. A prefix already matches all keys that start with it.\n"
            ));
        }
        let done = format!("{verb} {}: {}", self.name, screens::rights(Some(&rights)));
        (v1::RoleChange { name: self.name, grant: Some(rights), revoke: None }, done)
    }

    fn revoked(self) -> (v1::RoleChange, String) {
        let rights = v1::Rights::from(self.rights);
        let done = format!("revoked from {}: {}", self.name, screens::rights(Some(&rights)));
        (v1::RoleChange { name: self.name, grant: None, revoke: Some(rights) }, done)
    }

    /// Returns a usage error if no permission was specified.
    fn with_rights(self) -> Result<Named, Failure> {
        let Rights { roles, powers, read, write } = &self.rights;
        match [roles, powers, read, write].iter().all(|list| list.is_empty()) {
            true => Err(Failure::Usage("no permission specified: use --read, --write, --power or --role".into())),
            false => Ok(self),
        }
    }
}

fn of_user((change, done): (v1::RoleChange, String), password: Option<String>) -> (Option<v1::UserChange>, String) {
    let v1::RoleChange { name, grant, revoke } = change;
    (Some(v1::UserChange { name, password, grant, revoke }), done)
}

impl UserCommand {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let mut wanted = v1::AuthChange::default();
        let done;
        match self {
            UserCommand::List => {
                return show(&policy(connection, false).await?.users, |users| screens::users(users), format);
            }
            UserCommand::Add { user, no_password } => {
                let password = (!no_password).then(|| password::new(&user.name)).transpose()?;
                (wanted.add_user, done) = of_user(user.granted("added the user"), password);
            }
            UserCommand::Password { name, no_password } => {
                let password = Some(if no_password { String::new() } else { password::new(&name)? });
                done = format!("{name} has {} password", if no_password { "no" } else { "a new" });
                wanted.change_user = Some(v1::UserChange { name, password, ..v1::UserChange::default() });
            }
            UserCommand::Grant(user) => {
                (wanted.change_user, done) = of_user(user.with_rights()?.granted("granted to"), None)
            }
            UserCommand::Revoke(user) => (wanted.change_user, done) = of_user(user.with_rights()?.revoked(), None),
            UserCommand::Remove { name } => {
                (done, wanted.remove_user) = (format!("removed the user {name}"), Some(name))
            }
            UserCommand::Token { name, ttl } => {
                done = format!("Created a token for {name}. It is shown only once.");
                wanted.add_token = Some(v1::TokenChange { user: name, ttl_ms: ttl.unwrap_or(0) });
            }
            UserCommand::RemoveToken { id } => (done, wanted.remove_token) = ("removed the token".into(), Some(id)),
        }
        change(connection, wanted, &done, format).await
    }
}

impl RoleCommand {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let some = |(change, done)| (Some(change), done);
        let mut wanted = v1::AuthChange::default();
        let done;
        match self {
            RoleCommand::List => {
                let policy = policy(connection, false).await?;
                return show(&policy.roles, |_| screens::roles(&policy), format);
            }
            RoleCommand::Add(role) => (wanted.add_role, done) = some(role.granted("added the role")),
            RoleCommand::Grant(role) => (wanted.change_role, done) = some(role.with_rights()?.granted("granted to")),
            RoleCommand::Revoke(role) => (wanted.change_role, done) = some(role.with_rights()?.revoked()),
            RoleCommand::Remove { name } => {
                (done, wanted.remove_role) = (format!("removed the role {name}"), Some(name))
            }
        }
        change(connection, wanted, &done, format).await
    }
}
