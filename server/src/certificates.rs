//! Reads the node's certificates at startup and every second, and publishes them to gatewayd if they are valid.
//!
//! An invalid file therefore never reaches gatewayd, even after gatewayd restarts. The files are polled on a separate
//! supervisor thread because disk reads can hang.

use super::threads;
use mareedb_config::Config;
use mareedb_ipc::ExitCode;
use mareedb_ipc::file_broker::{Certificates, SharedValue};
use mareedb_ipc::world::wall_ms;
use mareedb_tls::{FILE_BYTES_MAX, Files, NodeTls, PemError};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why the certificate files cannot be used.
pub struct Problem {
    /// A message that names the setting, the file and the error.
    pub text: String,
    /// The exit code to use at startup. Most causes can be transient, so their code lets systemd retry.
    pub code: ExitCode,
}

fn problem(setting: &str, path: &str, reason: &PemError) -> Problem {
    let has_no_ca = *reason == PemError::NoAuthority;
    let code = if has_no_ca { ExitCode::Config } else { ExitCode::Unavailable };
    let alternative = if has_no_ca && setting == "tls.file" { ", or set tls.ca_file" } else { "" };
    Problem { text: format!("{setting}: {path} {reason}{alternative}"), code }
}

fn read_file(setting: &str, path: &str) -> Result<Vec<u8>, Problem> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    read.map(|_| bytes).map_err(|error| {
        let remedy = match setting {
            "tls.file" => "Run maree-db-cli cert install FILE to install a certificate that the node's user can read",
            _ => "Check that the file exists and that the node's user can read it",
        };
        problem(setting, path, &PemError::Other(format!("cannot be read: {error}. {remedy}")))
    })
}

fn read_files(config: &Config) -> Result<Files, Problem> {
    config.certificate_files().map(|(setting, path)| Ok((setting.to_owned(), read_file(setting, path)?))).collect()
}

/// Reads the certificate files without validating them.
///
/// Kubernetes replaces all files of a Secret at once, which can happen between two of the reads. The result is then a
/// mix of old and new files, and differs from that of a second pass.
fn read(config: &Config, node: String) -> Result<Certificates, Problem> {
    let (first, second) = (read_files(config).ok(), read_files(config).ok());
    let files = match first {
        Some(files) if second.as_ref() == Some(&files) => files,
        _ => read_files(config)?,
    };
    Ok(Certificates { node, checked_unix_s: wall_ms() / 1_000, files, problem: None })
}

/// Validates the certificates and returns their expiry time in Unix seconds.
fn check(config: &Config, read: &Certificates) -> Result<u64, Problem> {
    NodeTls::from_files(&read.files, None, &config.cluster.name, &read.node, read.checked_unix_s)
        .map(|tls| tls.expires_unix_s().unwrap_or(u64::MAX))
        .map_err(|error| problem(error.setting, config.certificate_path(error.setting), &error.reason))
}

/// Reads and validates the certificates. Returns them with their expiry time, or `None` if there are none.
pub fn load(config: &Config) -> Result<Option<(Certificates, u64)>, Problem> {
    if config.certificate_files().next().is_none() {
        return Ok(None);
    }

    let files = read(config, config.node_name())?;
    let expires = check(config, &files)?;
    Ok(Some((files, expires)))
}

/// Re-reads and validates the certificates. Returns `None` if they are identical to those in use.
fn reload(config: &Config, (current, expires): &(Certificates, u64)) -> Result<Option<(Certificates, u64)>, String> {
    let files = read(config, current.node.clone()).map_err(|problem| problem.text)?;
    if files.files == current.files {
        return Ok(None);
    }
    let new_expiry = check(config, &files).map_err(|problem| problem.text)?;
    if new_expiry < files.checked_unix_s.min(*expires) {
        return Err("the new certificate has expired: renew it with its issuer, or with maree-db-cli cert renew and \
                    maree-db-cli cert install"
            .into());
    }
    Ok(Some((files, new_expiry)))
}

/// Publishes the initial certificates and starts a thread that publishes every valid update. Returns the descriptor
/// that gatewayd inherits.
pub fn watch(config: Config, mut current: (Certificates, u64)) -> io::Result<OwnedFd> {
    let (posted, reader) = SharedValue::new(&current.0)?;
    threads::spawn("certificates", move || {
        loop {
            std::thread::sleep(POLL_INTERVAL);
            match reload(&config, &current) {
                Ok(Some(new)) => current = new,
                Ok(None) if current.0.problem.is_some() => current.0.problem = None,
                Err(reason) if current.0.problem.as_ref() != Some(&reason) => {
                    tracing::error!("reload failed; keeping the current certificate: {reason}");
                    current.0.problem = Some(reason);
                }
                _ => continue,
            }
            if let Err(error) = posted.write(&current.0) {
                tracing::error!(%error, "cannot pass the certificate to gatewayd; restart the node to load it");
            }
        }
    })?;
    Ok(reader)
}
