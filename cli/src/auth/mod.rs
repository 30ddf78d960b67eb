//! The commands `auth`, `user` and `role` (docs/users.md).

mod screens;
mod users;

pub use users::{RoleCommand, UserCommand};

use crate::failure::{Exit, Failure};
use crate::kv::content;
use crate::output::{self, Format};
use clap::{Args, Subcommand};
use mareedb_api::values::AuthMode;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_client::{Connection, Error, Repeat};
use std::path::PathBuf;

/// Rights, as options.
#[derive(Args)]
pub struct Rights {
    /// A role.
    #[arg(long = "role", value_name = "NAME", value_delimiter = ',')]
    roles: Vec<String>,
    /// A right that is not about keys.
    #[arg(long = "power", value_name = "POWER", value_delimiter = ',', value_parser = ["monitor", "operator", "proofs", "backup", "admin"])]
    powers: Vec<String>,
    /// Reading the keys that begin with it. '' means all; * is no wildcard.
    #[arg(long, value_name = "PREFIX")]
    read: Vec<String>,
    /// Writing and reading the keys that begin with it.
    #[arg(long, value_name = "PREFIX")]
    write: Vec<String>,
}

impl From<Rights> for v1::Rights {
    fn from(Rights { roles, powers, read, write }: Rights) -> v1::Rights {
        v1::Rights { roles, powers, read, write }
    }
}

/// Commands about credentials as a whole.
#[derive(Subcommand)]
pub enum Command {
    /// Credentials count from now on. Who has none may still do everything but change users.
    On {
        /// Also if the cluster is closed, which this undoes.
        #[arg(long)]
        reopen: bool,
    },
    /// Who has no credentials keeps only the rights that are named here.
    Close(Rights),
    /// Credentials count no more. Users and roles stay.
    Off,
    /// The mode, what each member follows, and who still comes without credentials.
    Show,
    /// Who you are taken for, and your rights.
    Whoami,
    /// The last changes of users, members and the licence, newest first.
    Log {
        /// At most so many.
        #[arg(long, default_value_t = 100)]
        limit: u64,
    },
    /// Prints users, roles and the mode as JSON, with the hashes of passwords and tokens.
    Export,
    /// Replaces users, roles and the mode by those of an export.
    Import {
        /// The file; - is standard input.
        file: PathBuf,
    },
}

async fn get(connection: &Connection, secrets: bool) -> Result<v1::AuthStatus, Failure> {
    let asked = connection.call(Repeat::Read, async |channel, timeout_ms| {
        Connection::auth(channel).get(v1::GetAuthRequest { secrets, timeout_ms }).await
    });
    Ok(asked.await?.into_inner())
}

async fn policy(connection: &Connection, secrets: bool) -> Result<v1::Policy, Failure> {
    Ok(get(connection, secrets).await?.policy.unwrap_or_default())
}

/// Who the node takes this client for.
pub async fn caller(connection: &Connection) -> Result<v1::Caller, Failure> {
    let asked = connection
        .call(Repeat::Read, async |channel, _| Connection::auth(channel).who_am_i(v1::WhoAmIRequest {}).await);
    Ok(asked.await?.into_inner())
}

/// Makes a change, and says `done`, or prints the new token.
pub async fn change(
    connection: &Connection,
    change: v1::AuthChange,
    done: &str,
    format: Format,
) -> Result<Exit, Failure> {
    let asked = connection.call(Repeat::Never, async |channel, timeout_ms| {
        Connection::auth(channel).change(v1::AuthChange { timeout_ms, ..change.clone() }).await
    });
    let changed = match asked.await {
        Err(Error::OutcomeUnknown { error, .. }) => {
            return Err(error.with_remedy("maree-db-cli auth log shows whether it was made.").into());
        }
        answer => answer?.into_inner(),
    };
    if !changed.behind.is_empty() {
        output::to_stderr(&format!(
            "note: not in force on {} until that hears of it. Stop a node that is cut off.\n",
            changed.behind.join(", ")
        ));
    }
    if changed.is_local {
        output::to_stderr("note: in BFT mode each node has its own users. This holds on the node that was asked.\n");
    }
    match format {
        Format::Json => output::json(&changed),
        Format::Table if changed.token.is_empty() => output::line(done),
        Format::Table => {
            output::to_stderr(&format!("{done}\n"));
            output::line(&changed.token)
        }
    }
}

fn show<T: serde::Serialize>(document: &T, screen: impl FnOnce(&T) -> String, format: Format) -> Result<Exit, Failure> {
    match format {
        Format::Json => output::json(document),
        Format::Table => output::bytes(screen(document).as_bytes()),
    }
}

impl Command {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let mut wanted = v1::AuthChange::default();
        let done = match self {
            Command::On { reopen } => {
                // A script that runs again is not to open the cluster.
                if !reopen && policy(connection, false).await?.mode == AuthMode::Closed.as_str() {
                    let error = ApiError::new(
                        ErrorCode::PreconditionFailed,
                        "the cluster is closed, and this would open it to all",
                    );
                    return Err(error.with_remedy("If that is wanted: maree-db-cli auth on --reopen").into());
                }
                wanted.turn_on = Some(true);
                "Users are on. Who brings no credentials may still read and write all keys.\nNext: maree-db-cli auth show, then maree-db-cli auth close".into()
            }
            Command::Close(rights) => {
                let kept = screens::rights(Some(wanted.close.insert(rights.into())));
                format!("The cluster is closed. Who brings no credentials keeps: {kept}")
            }
            Command::Off => {
                wanted.turn_on = Some(false);
                "Users are off. Whoever reaches a port may read and write all keys.".into()
            }
            Command::Import { file } => {
                let bytes = content(&file)?;
                let read = serde_json::from_slice(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes));
                let no_export = |error| {
                    Failure::Local(format!("{} is not as maree-db-cli auth export writes it: {error}", file.display()))
                };
                let policy: &v1::Policy = wanted.import.insert(read.map_err(no_export)?);
                format!(
                    "imported {} users and {} roles; the mode is {}",
                    policy.users.len(),
                    policy.roles.len(),
                    policy.mode
                )
            }
            Command::Export => return output::json(&policy(connection, true).await?),
            Command::Show => return show(&get(connection, false).await?, screens::status, format),
            Command::Whoami => return show(&caller(connection).await?, screens::caller, format),
            Command::Log { limit } => {
                let asked = connection.call(Repeat::Read, async |channel, timeout_ms| {
                    Connection::auth(channel).acts(v1::ActsRequest { limit, timeout_ms }).await
                });
                return show(asked.await?.get_ref(), screens::acts, format);
            }
        };
        change(connection, wanted, &done, format).await
    }
}
