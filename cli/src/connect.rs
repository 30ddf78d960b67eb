//! The options that say whom the command line trusts and who it is, and the connection that follows from them (docs/cli.md).

use crate::config::{self, Target};
use crate::failure::Failure;
use crate::password;
use clap::Args;
use mareedb_client::{Connection, Credentials, Security};
use mareedb_config::{ADMIN_SOCKET, Config, TlsMode};
use std::path::{Path, PathBuf};

/// The file with the CAs that `cert install` writes, beside the node's certificate.
pub const CA_FILE: &str = "ca.pem";

#[derive(Args, Clone, Default)]
#[command(next_help_heading = "TLS and users")]
pub struct Options {
    /// Uses TLS, and trusts the CAs in this file. Also: MAREEDB_CA.
    #[arg(long, global = true, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Asks as the user of this file, which `cert issue --user` has made. Also: MAREEDB_CERT.
    #[arg(long, global = true, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Asks as this user, with the password of MAREEDB_PASSWORD or of the keyboard. Also: MAREEDB_USER. A token: MAREEDB_TOKEN.
    #[arg(long, global = true, value_name = "USER")]
    login: Option<String>,
    /// A file with CA and credentials; ~/.config/mareedb/credentials.toml without it. Also: MAREEDB_CREDENTIALS.
    #[arg(long, global = true, value_name = "FILE")]
    credentials: Option<PathBuf>,
}

/// What a command is about.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Keys, which no node serves on its socket.
    Keys,
    /// The node or its cluster.
    Administration,
}

fn usage(error: impl ToString) -> Failure {
    Failure::Usage(error.to_string())
}

/// The CAs of this machine's node. Who may not read its configuration looks where they are by default.
fn local_ca(local: Option<&Config>) -> Option<PathBuf> {
    let tls = local.map(|config| config.tls.clone());
    if tls.as_ref().is_some_and(|tls| tls.mode == TlsMode::Off) {
        return None;
    }
    let own = PathBuf::from(tls.unwrap_or_default().file);
    [own.with_file_name(CA_FILE), own].into_iter().find(|file| std::fs::File::open(file).is_ok())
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
            all.password = password::ask(&format!("Password of {user}: "));
        }
        Ok(all)
    }

    /// How the nodes of a target are reached.
    ///
    /// # Errors
    /// A file cannot be used, or the credentials are not whole.
    pub fn security(&self, target: &Target, work: Work) -> Result<Security, Failure> {
        let (mut credentials, local) = (self.credentials()?, target.local.as_ref());
        let is_told = credentials.ca.is_some() || credentials.cert.is_some();
        let security = if target.is_https {
            Security::with_tls(&credentials)
        } else if is_told || target.is_http {
            Security::new(&credentials)
        } else {
            credentials.ca = local_ca(local);
            let is_required = local.is_some_and(|config| config.tls.mode == TlsMode::Required);
            Security::new(&credentials).map(|it| if is_required { it } else { it.or_plain() })
        };
        let security = security.map_err(usage)?;
        Ok(match local.filter(|_| work == Work::Administration && !target.is_given && !credentials.name_a_user()) {
            Some(local) => security
                .through_socket(&config::node_endpoint(local), Path::new(&local.server.data_dir).join(ADMIN_SOCKET)),
            None => security,
        })
    }
}

/// Whether other members may refuse what this connection is allowed: the rights of a node's socket hold there alone.
pub async fn has_own_rights(connection: &Connection) -> Result<bool, Failure> {
    if !connection.security().has_socket() {
        return Ok(false);
    }
    let status = crate::node::get_status(connection).await?;
    Ok(status.security.is_some_and(|it| it.auth_number > 0))
}
