//! The TLS and login options for the etcd that is imported.

use super::verifier;
use crate::failure::Failure;
use crate::password;
use crate::streams::{Input, local, read_input};
use clap::Args;
use mareedb_api::etcd::AuthenticateRequest;
use mareedb_client::{Credentials, Security, read_pem_file};
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

const PASSWORD_VARIABLE: &str = "MAREEDB_ETCD_PASSWORD";

/// Options for connecting to etcd.
#[derive(Args)]
pub struct Access {
    /// CA file for connecting to etcd over TLS, or etcd's own certificate if that is self-signed.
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

/// Joins files into the single file that the client library reads. The file is kept in memory, so it can be read twice.
fn join(paths: &[&Path], name: String) -> Result<Input, Failure> {
    let failed = |error: std::io::Error| local(paths[0], error);
    let mut file = File::from(memfd_create("etcd-tls", MFdFlags::MFD_CLOEXEC).map_err(|error| failed(error.into()))?);
    for path in paths {
        file.write_all(&[&read_input(path)?[..], b"\n"].concat()).map_err(failed)?;
    }
    Ok(Input { file, name: name.into() })
}

impl Access {
    pub(super) fn security(&self, is_https: bool) -> Result<Security, Failure> {
        let ca = self.etcd_ca.as_deref().map(|ca| join(&[ca], ca.display().to_string())).transpose()?;
        let pair = self.etcd_cert.as_deref().zip(self.etcd_key.as_deref());
        let pair = pair.map(|(cert, key)| join(&[key, cert], format!("{} with {}", cert.display(), key.display())));
        let pair = pair.transpose()?;
        let with_names = |error: mareedb_client::Error| {
            let rename = |text: String, input: &Input| {
                text.replacen(&format!("{} ", input.path().display()), &format!("{} ", input.name.display()), 1)
            };
            Failure::Local(ca.iter().chain(&pair).fold(error.to_string(), rename))
        };
        let cert = pair.as_ref().map(Input::path).or_else(|| self.etcd_cert.clone());
        let credentials = Credentials { ca: ca.as_ref().map(Input::path), cert, ..Credentials::default() };
        if !is_https && credentials.ca.is_none() && credentials.cert.is_none() {
            return Ok(Security::default());
        }
        let security = Security::with_tls_for_etcd(&credentials).map_err(with_names)?;
        let Some(path) = &credentials.ca else { return Ok(security) };
        let trusted = read_pem_file(path).map_err(with_names)?.0.certificates().cloned().collect();
        Ok(security.configure_tls(|config| verifier::install(config, trusted)))
    }

    pub(super) fn has_certificate(&self) -> bool {
        self.etcd_cert.is_some()
    }

    /// Passes these options to another run of this program, with the password that [`Access::login`] has returned.
    pub(super) fn pass_to(&self, command: &mut Command, login: Option<&AuthenticateRequest>) {
        let files = [("--etcd-ca", &self.etcd_ca), ("--etcd-cert", &self.etcd_cert), ("--etcd-key", &self.etcd_key)];
        for (option, path) in files {
            if let Some(path) = path {
                command.arg(option).arg(Path::new(".").join(path));
            }
        }
        if let Some(login) = login {
            command.arg(format!("--etcd-user={}", login.name)).env(PASSWORD_VARIABLE, &login.password);
        }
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
