//! The `auth`, `user` and `role` commands. See docs/users.md.

mod credentials;
mod render;
mod users;

pub use users::{RoleCommand, UserCommand};

use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::streams::read_input;
use clap::{Args, Subcommand};
use mareedb_api::values::AuthMode;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_client::{Connection, Error, Repeat};
use std::path::PathBuf;

/// The confirmation that a cluster has the policy of a new one.
pub const CLOSED: &str = "Other machines now need credentials. To create them, run: maree-db-cli user credentials NAME";

/// Options that specify a set of permissions.
#[derive(Args, Clone)]
pub struct PermissionArgs {
    /// Role whose permissions apply. Not valid for the role commands.
    #[arg(long = "role", value_name = "NAME", value_delimiter = ',')]
    roles: Vec<String>,
    /// Cluster privilege, which is a permission that does not apply to keys.
    #[arg(long = "power", value_name = "POWER", value_delimiter = ',', value_parser = ["status", "monitor", "operator", "proofs", "backup", "admin"])]
    powers: Vec<String>,
    /// Read access to the keys with this prefix. Use '' for all keys; * is not a wildcard.
    #[arg(long, value_name = "PREFIX")]
    read: Vec<String>,
    /// Read and write access to the keys with this prefix.
    #[arg(long, value_name = "PREFIX")]
    write: Vec<String>,
    /// Read access to the etcd API's keys with this prefix, which --read and --write do not cover.
    #[arg(long, value_name = "PREFIX")]
    etcd_read: Vec<String>,
    /// Read and write access to the etcd API's keys with this prefix.
    #[arg(long, value_name = "PREFIX")]
    etcd_write: Vec<String>,
}

impl PermissionArgs {
    fn is_empty(&self) -> bool {
        v1::Rights::from(self.clone()) == v1::Rights::default()
    }
}

impl From<PermissionArgs> for v1::Rights {
    fn from(PermissionArgs { roles, powers, read, write, etcd_read, etcd_write }: PermissionArgs) -> v1::Rights {
        v1::Rights { roles, powers, read, write, etcd_read, etcd_write, etcd_ranges: Vec::new() }
    }
}

/// Subcommands of `auth`.
#[derive(Subcommand)]
pub enum Command {
    /// Check credentials on an open cluster. Anonymous clients can still do everything except manage users.
    On {
        /// Proceed even if authentication is required, which undoes `auth close`.
        #[arg(long)]
        reopen: bool,
    },
    /// Require credentials, even on the nodes. Clients without them keep only the permissions given here.
    Close {
        #[command(flatten)]
        permissions: PermissionArgs,
        /// Apply the rules of a new cluster instead: the users of a node's machine need no credentials, and anyone may
        /// see the status.
        #[arg(long, conflicts_with = "PermissionArgs")]
        defaults: bool,
    },
    /// Let anyone who can reach a port read and write all keys. Users and roles are kept.
    Off,
    /// Show the authentication mode, the policy in effect on each member, and recent anonymous clients.
    Show,
    /// Show your identity and permissions.
    Whoami,
    /// Show recent changes to users, members and the licence, newest first.
    Log {
        /// Maximum number of events to show.
        #[arg(long, default_value_t = 100)]
        limit: u64,
    },
    /// Print the users, roles and authentication mode as JSON, including password and token hashes.
    Export,
    /// Replace the users, roles and authentication mode with those from `auth export`. A closed cluster stays closed.
    Import {
        /// File to import, or - for standard input.
        file: PathBuf,
    },
}

async fn get(connection: &Connection, secrets: bool) -> Result<v1::AuthStatus, Failure> {
    let call = connection.call(Repeat::Read, async |channel, timeout_ms| {
        Connection::auth(channel).get(v1::GetAuthRequest { secrets, timeout_ms }).await
    });
    Ok(call.await?.into_inner())
}

async fn policy(connection: &Connection, secrets: bool) -> Result<v1::Policy, Failure> {
    Ok(get(connection, secrets).await?.policy.unwrap_or_default())
}

/// Returns the identity under which the node has authenticated this client.
pub async fn caller(connection: &Connection) -> Result<v1::Caller, Failure> {
    let call = connection
        .call(Repeat::Read, async |channel, _| Connection::auth(channel).who_am_i(v1::WhoAmIRequest {}).await);
    Ok(call.await?.into_inner())
}

/// Returns the status of the policy, including the cluster's CA, which this creates if necessary.
pub async fn with_authorities(connection: &Connection) -> Result<v1::AuthStatus, Failure> {
    let status = get(connection, false).await?;
    if !status.authorities.is_empty() {
        return Ok(status);
    }
    apply(connection, v1::AuthChange { rotate_authority: Some(false), ..v1::AuthChange::default() }).await?;
    get(connection, false).await
}

/// Applies a policy change, and prints a note if it is not in effect everywhere.
pub async fn apply(connection: &Connection, change: v1::AuthChange) -> Result<v1::AuthChanged, Failure> {
    let call = connection.call(Repeat::Never, async |channel, timeout_ms| {
        Connection::auth(channel).change(v1::AuthChange { timeout_ms, ..change.clone() }).await
    });
    let changed = match Box::pin(call).await {
        Err(Error::OutcomeUnknown { error, .. }) => {
            return Err(error.with_remedy("Run maree-db-cli auth log to see whether the change was applied.").into());
        }
        response => response?.into_inner(),
    };
    if !changed.behind.is_empty() {
        output::to_stderr(&format!(
            "note: the change is not in effect on {} until it is replicated there. Stop any node that is cut off \
             from the cluster.\n",
            changed.behind.join(", ")
        ));
    }
    if changed.is_local {
        output::to_stderr(
            "note: in BFT mode each node has its own users. This change applies only to the node that received it.\n",
        );
    }
    Ok(changed)
}

/// Applies a policy change, then prints `message` and the new token, if there is one.
pub async fn change(
    connection: &Connection,
    change: v1::AuthChange,
    message: &str,
    format: Format,
) -> Result<Exit, Failure> {
    let changed = apply(connection, change).await?;
    match format {
        Format::Json => output::json(&changed),
        Format::Table if changed.token.is_empty() => output::line(message),
        Format::Table => {
            output::to_stderr(&format!("{message}\n"));
            output::line(&changed.token)
        }
    }
}

fn show<T: serde::Serialize>(document: &T, render: impl FnOnce(&T) -> String, format: Format) -> Result<Exit, Failure> {
    match format {
        Format::Json => output::json(document),
        Format::Table => output::bytes(render(document).as_bytes()),
    }
}

impl Command {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let mut request = v1::AuthChange::default();
        let message = match self {
            Command::On { reopen } => {
                // Rerunning a setup script must not reopen the cluster to anonymous clients.
                let policy = policy(connection, false).await?;
                if !reopen && policy.local.is_some() {
                    let changed = v1::AuthChanged { number: policy.number, ..v1::AuthChanged::default() };
                    return show(
                        &changed,
                        |_| "Authentication is already enabled. Nothing was changed.\n".into(),
                        format,
                    );
                }
                if !reopen && policy.mode == AuthMode::Closed.as_str() {
                    let error = ApiError::new(
                        ErrorCode::PreconditionFailed,
                        "the cluster requires authentication, and this command would reopen it to anonymous clients",
                    );
                    return Err(error
                        .with_remedy("If you intend to reopen it, run: maree-db-cli auth on --reopen")
                        .into());
                }
                request.turn_on = Some(true);
                "Authentication is enabled. Anonymous clients can still read and write all keys.\nNext: \
                 maree-db-cli auth show, then maree-db-cli auth close --defaults"
                    .into()
            }
            Command::Close { defaults: true, .. } => {
                request.close_with_defaults = Some(true);
                CLOSED.into()
            }
            Command::Close { permissions, .. } => {
                let retained = render::permissions(Some(request.close.insert(permissions.into())));
                format!("Authentication is now required. Anonymous clients keep: {retained}")
            }
            Command::Off => {
                request.turn_on = Some(false);
                "Authentication is disabled. Anyone who can reach a port can read and write all keys.".into()
            }
            Command::Import { file } => {
                let bytes = read_input(&file)?;
                let parsed = serde_json::from_slice(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes));
                let invalid_export = |error| {
                    Failure::Local(format!(
                        "{} is not valid output of maree-db-cli auth export: {error}\n       \
                         Correct the file, or export it again.",
                        file.display()
                    ))
                };
                let current = policy(connection, false).await?.mode;
                let policy: &v1::Policy = request.import.insert(parsed.map_err(invalid_export)?);
                format!(
                    "imported {} users and {} roles; the mode is {}",
                    policy.users.len(),
                    policy.roles.len(),
                    if current == AuthMode::Closed.as_str() { &current } else { &policy.mode }
                )
            }
            Command::Export => return output::json(&policy(connection, true).await?),
            Command::Show => return show(&get(connection, false).await?, render::status, format),
            Command::Whoami => return show(&caller(connection).await?, render::caller, format),
            Command::Log { limit } => {
                let call = connection.call(Repeat::Read, async |channel, timeout_ms| {
                    Connection::auth(channel).acts(v1::ActsRequest { limit, timeout_ms }).await
                });
                return show(call.await?.get_ref(), render::audit_events, format);
            }
        };
        change(connection, request, &message, format).await
    }
}
