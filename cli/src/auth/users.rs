//! The commands `user` and `role`.

use super::{Rights, change, policy, screens, show};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::password;
use clap::{Args, Subcommand};
use mareedb_api::v1;
use mareedb_client::Connection;

/// A user or a role, with rights.
#[derive(Args)]
pub struct Named {
    /// 1 to 64 letters, digits, and - _ . @
    name: String,
    #[command(flatten)]
    rights: Rights,
}

/// Commands about users.
#[derive(Subcommand)]
pub enum UserCommand {
    /// Adds a user. The password is asked for, or read from standard input.
    Add {
        #[command(flatten)]
        user: Named,
        /// For one who comes with a token or a certificate.
        #[arg(long)]
        no_password: bool,
    },
    /// Lists the users, with their rights and tokens.
    List,
    /// Sets a user's password. It is asked for, or read from standard input.
    Password {
        /// The user.
        name: String,
        /// Removes it.
        #[arg(long)]
        no_password: bool,
    },
    /// Adds rights to a user.
    Grant(Named),
    /// Takes rights from a user.
    Revoke(Named),
    /// Removes a user. Its tokens and certificates count no more.
    Remove {
        /// The user.
        name: String,
    },
    /// Makes a token of a user, and prints it this once.
    Token {
        /// The user.
        name: String,
        /// It ends after so long, for example 90d; never without it.
        #[arg(long, value_parser = crate::ttl_ms)]
        ttl: Option<u64>,
    },
    /// Removes a token.
    RemoveToken {
        /// Its id, as `user list` shows it.
        id: String,
    },
}

/// Commands about roles.
#[derive(Subcommand)]
pub enum RoleCommand {
    /// Adds a role.
    Add(Named),
    /// Lists the roles, with their rights and users.
    List,
    /// Adds rights to a role.
    Grant(Named),
    /// Takes rights from a role.
    Revoke(Named),
    /// Removes a role that nobody has.
    Remove {
        /// The role.
        name: String,
    },
}

impl Named {
    /// The change that adds its rights, and what to say then.
    fn granted(self, verb: &str) -> (v1::RoleChange, String) {
        let rights = v1::Rights::from(self.rights);
        for prefix in rights.read.iter().chain(&rights.write).filter(|prefix| prefix.contains('*')) {
            output::to_stderr(&format!(
                "note: the * of '{prefix}' is a character like any other. A prefix has all keys that begin with it.\n"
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

    /// Refuses a change that changes nothing.
    fn with_rights(self) -> Result<Named, Failure> {
        let Rights { roles, powers, read, write } = &self.rights;
        match [roles, powers, read, write].iter().all(|list| list.is_empty()) {
            true => Err(Failure::Usage("no right is named: give --read, --write, --power or --role".into())),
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
                done = format!("A token of {name}. It is shown this once.");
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
