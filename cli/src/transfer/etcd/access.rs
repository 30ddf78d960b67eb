//! The TLS and login options for the etcd that is imported.

use crate::failure::Failure;
use crate::password;
use crate::streams::{Input, local, read_input};
use clap::Args;
use mareedb_api::etcd::AuthenticateRequest;
use mareedb_client::{Credentials, Security};
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

const PASSWORD_VARIABLE: &str = "MAREEDB_ETCD_PASSWORD";

/// Options for connecting to etcd.
#[derive(Args)]
pub struct Access {
    /// CA file for connecting to etcd over TLS.
    #[arg(long, value_name = "FILE", requires = "etcd")]
    etcd_ca: Option<PathBuf>,
    /// Client certificate for connecting to etcd over TLS. Without --etcd-key, the file must also contain the key.
    #[arg(long, value_name = "FILE", requires = "etcd")]
    etcd_cert: Option<PathBuf>,
    /// Private key for --etcd-cert.
    #[arg(long, value_name = "FILE", requires = "etcd_cert")]
    etcd_key: Option<PathBuf>,
    /// Log in to etcd as this user, with the password from MAREEDB_ETCD_PASSWORD or a prompt.
    #[arg(long, value_name = "NAME", requires = "etcd")]
    etcd_user: Option<String>,
}

/// Joins a certificate and its key into the single file that the client library reads. The file is kept in memory.
fn join(cert: &Path, key: &Path) -> Result<Input, Failure> {
    let contents = [&read_input(key)?[..], b"\n", &read_input(cert)?[..]].concat();
    let mut file = File::from(memfd_create("etcd-cert", MFdFlags::MFD_CLOEXEC).map_err(|error| local(key, error))?);
    file.write_all(&contents).map_err(|error| local(key, error))?;
    Ok(Input { file, name: format!("{} with {}", cert.display(), key.display()).into() })
}

impl Access {
    pub(super) fn security(&self, is_https: bool) -> Result<Security, Failure> {
        let with_cert = |cert| {
            let credentials = Credentials { ca: self.etcd_ca.clone(), cert, ..Credentials::default() };
            if is_https { Security::with_tls(&credentials) } else { Security::new(&credentials) }
        };
        let (Some(cert), Some(key)) = (&self.etcd_cert, &self.etcd_key) else {
            return Ok(with_cert(self.etcd_cert.clone())?);
        };
        let joined = join(cert, key)?;
        with_cert(Some(joined.path())).map_err(|error| {
            Failure::Local(error.to_string().replace(&*joined.path().to_string_lossy(), &joined.name.to_string_lossy()))
        })
    }

    /// Returns the user's name and password, prompting for the password if necessary.
    pub(super) fn login(&self) -> Result<Option<AuthenticateRequest>, Failure> {
        let Some(name) = self.etcd_user.clone() else { return Ok(None) };
        if name.contains(':') {
            return Err(Failure::Usage(format!("--etcd-user takes only a name: set {PASSWORD_VARIABLE} instead")));
        }
        let password = std::env::var(PASSWORD_VARIABLE)
            .ok()
            .or_else(|| password::prompt(&format!("etcd password for {name}: ")))
            .ok_or_else(|| Failure::Usage(format!("etcd user {name} needs a password: set {PASSWORD_VARIABLE}")))?;
        Ok(Some(AuthenticateRequest { name, password }))
    }
}
