//! TLS and authentication options, and the connection settings derived from them. See docs/cli.md.

use crate::config::{self, Target};
use crate::failure::{Failure, tls_remedy};
use crate::password;
use clap::Args;
use mareedb_client::{Client, Connection, Credentials, Security};
use mareedb_config::{ADMIN_SOCKET, Config, TlsMode};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// Name of the CA file that `cert install` writes next to the node's certificate.
pub const CA_FILE: &str = "ca.pem";

#[derive(Args, Clone, Default)]
#[command(next_help_heading = "TLS and authentication")]
pub struct Options {
    /// Use TLS and trust the CAs in this file. Can also be set with MAREEDB_CA.
    #[arg(long, global = true, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Authenticate with this certificate file, created by `cert issue --user`. Can also be set with MAREEDB_CERT.
    #[arg(long, global = true, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Authenticate as this user, with the password from MAREEDB_PASSWORD or a prompt. Can also be set with
    /// MAREEDB_USER. To use a token, set MAREEDB_TOKEN.
    #[arg(long, global = true, value_name = "USER")]
    login: Option<String>,
    /// Read the CA and credentials from this file instead of ~/.config/mareedb/credentials.toml. Can also be set with
    /// MAREEDB_CREDENTIALS.
    #[arg(long, global = true, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// The response to the prompt for a password, once it has been shown.
    #[arg(skip)]
    typed_password: OnceLock<Option<String>>,
}

/// The kind of access that a command needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum AccessKind {
    /// Access to keys, which nodes do not serve on the admin socket.
    Keys,
    /// Administration of the node or its cluster.
    Administration,
}

fn usage(error: impl ToString) -> Failure {
    Failure::Usage(error.to_string())
}

/// Returns the local node's CA file. Uses the default location if the configuration is not readable.
fn local_ca(local: Option<&Config>) -> Option<PathBuf> {
    let tls = local.map(|config| config.tls.clone());
    if tls.as_ref().is_some_and(|tls| tls.mode == TlsMode::Off) {
        return None;
    }
    let tls = tls.unwrap_or_default();
    let (ca_file, node_file) = (tls.ca_file.map(PathBuf::from), PathBuf::from(tls.file));
    let mut candidates = ca_file.into_iter().chain([node_file.with_file_name(CA_FILE), node_file]);
    candidates.find(|file| std::fs::File::open(file).is_ok())
}

impl Options {
    fn credentials(&self) -> Result<Credentials, Failure> {
        let given = Credentials {
            ca: self.ca.clone(),
            cert: self.cert.clone(),
            user: self.login.clone(),
            ..Credentials::default()
        };
        let mut all = given.or(Credentials::find(self.credentials.as_deref()).map_err(usage)?);
        if let (Some(user), None) = (&all.user, &all.password) {
            all.password =
                self.typed_password.get_or_init(|| password::prompt(&format!("Password for {user}: "))).clone();
        }
        Ok(all)
    }

    /// Returns the endpoints in the credentials file. An unusable file is reported when the command connects.
    pub fn endpoints(&self) -> Vec<String> {
        Credentials::find(self.credentials.as_deref()).map_or_default(|credentials| credentials.endpoints)
    }

    /// Passes these options to another run of this program, with the password if it has been typed.
    pub fn pass_to(&self, command: &mut Command) {
        for (option, path) in [("--ca", &self.ca), ("--cert", &self.cert), ("--credentials", &self.credentials)] {
            if let Some(path) = path {
                command.arg(option).arg(Path::new(".").join(path));
            }
        }
        command.args(self.login.iter().map(|user| format!("--login={user}")));
        command.envs(self.typed_password.get().into_iter().flatten().map(|password| ("MAREEDB_PASSWORD", password)));
    }

    /// Returns the TLS settings and credentials for connecting to `target`, and the admin socket if the command may use
    /// it. The settings already use that socket if it can be opened now.
    ///
    /// # Errors
    /// Returns an error if a file is unusable or the credentials are incomplete.
    pub fn security(&self, target: &Target, access: AccessKind) -> Result<(Security, Option<AdminSocket>), Failure> {
        let (mut credentials, local) = (self.credentials()?, target.local.as_ref());
        let has_tls_files = credentials.use_tls();
        let security = if target.is_https {
            Security::with_tls(&credentials)
        } else if has_tls_files || target.is_http {
            Security::new(&credentials)
        } else {
            credentials.ca = local_ca(local);
            let is_required = local.is_some_and(|config| config.tls.mode == TlsMode::Required);
            Security::new(&credentials).map(|it| if is_required { it } else { it.or_plain() })
        };
        let security = security.map_err(usage)?.with_tls_remedy(tls_remedy);
        let may_use_socket = access == AccessKind::Administration && !target.is_explicit && !credentials.name_a_user();
        let socket = local.filter(|_| may_use_socket).map(AdminSocket::of);
        let security = match &socket {
            Some(socket) => socket.prefer_in(security),
            None => security,
        };
        Ok((security, socket))
    }
}

/// The local node's admin socket, which accepts connections only while the node runs.
pub struct AdminSocket {
    endpoint: String,
    path: PathBuf,
}

impl AdminSocket {
    fn of(local: &Config) -> AdminSocket {
        let path = Path::new(&local.server.data_dir).join(ADMIN_SOCKET);
        AdminSocket { endpoint: config::node_endpoint(local), path }
    }

    fn prefer_in(&self, security: Security) -> Security {
        security.through_socket(&self.endpoint, self.path.clone())
    }

    /// Returns a copy of `connection` that uses the socket, if the socket has become available since it was created.
    pub fn upgrade(&self, connection: &Connection) -> Option<Connection> {
        if connection.security().has_socket() {
            return None;
        }
        let security = self.prefer_in(connection.security().clone());
        let endpoints = connection.endpoints().map(str::to_owned).collect();
        security.has_socket().then(|| Connection::secured(endpoints, connection.timeout(), security))
    }
}

/// Returns a client that can fail over to all members, unless the connection's permissions are valid only on the local
/// node.
pub async fn with_members(connection: Connection) -> Result<Client, Failure> {
    let client = Client::from(connection);
    if has_local_only_permissions(client.connection()).await? {
        return Ok(client);
    }
    Ok(client.with_members().await?)
}

/// Returns whether other members may deny requests that are allowed on this connection. The permissions of an admin
/// socket apply only to its own node.
pub async fn has_local_only_permissions(connection: &Connection) -> Result<bool, Failure> {
    if !connection.security().has_socket() {
        return Ok(false);
    }
    let status = crate::node::get_status(connection).await?;
    Ok(status.security.is_some_and(|it| it.auth_number > 0))
}
