//! The `cert install` command. It validates a certificate file in the same way as the node, installs it and updates the
//! configuration.

use super::files;
use crate::connect::CA_FILE;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use clap::Args;
use mareedb_api::time;
use mareedb_client::read_pem_file;
use mareedb_config::{Config, TlsMode};
use mareedb_tls::{Files, NodeCertificate, NodeTls, PemError, PemFile};
use nix::unistd::{User, geteuid};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use toml_edit::{DocumentMut, table, value};

#[derive(Args)]
pub struct Install {
    /// Certificate file that `cert issue` created for this node.
    file: PathBuf,
    /// Value for tls.mode. Defaults to permissive, or to the current mode if TLS is already enabled.
    #[arg(long, value_parser = ["permissive", "required"])]
    mode: Option<String>,
    /// Install the certificate even if its CA is not trusted yet, or if the installed file belongs to another node.
    #[arg(long)]
    force: bool,
}

fn node_name(config: &Config) -> String {
    config.with_default_name(config.recorded_name()).node_name()
}

fn check(pem_file: &PemFile, config: &Config) -> Result<NodeCertificate, PemError> {
    NodeCertificate::new(pem_file, &config.cluster.name, &node_name(config), crate::now_ms() / 1_000)
}

/// Validates the certificate files that the configuration refers to.
///
/// # Errors
/// Returns the reason why the node would not start with these files.
pub fn check_installed(config: &Config) -> Result<(), String> {
    let mut files = Files::new();
    for (setting, path) in config.certificate_files() {
        files.insert(setting.into(), std::fs::read(path).map_err(|error| format!("{path}: {error}"))?);
    }
    let checked = NodeTls::from_files(&files, None, &config.cluster.name, &node_name(config), crate::now_ms() / 1_000);
    checked.map(drop).map_err(|error| format!("{} {}", config.certificate_path(error.setting), error.reason))
}

/// Returns the node's user and group: the owner of the data directory, or else the package's `mareedb` user. Returns
/// `None` if this process is not root and so cannot change file ownership.
fn owner(config: &Config) -> Option<(u32, u32)> {
    let data_owner = std::fs::metadata(&config.server.data_dir).ok().map(|dir| (dir.uid(), dir.gid()));
    let package_user = || User::from_name("mareedb").ok()?.map(|user| (user.uid.as_raw(), user.gid.as_raw()));
    data_owner.filter(|(user, _)| *user != 0).or_else(package_user).filter(|_| geteuid().is_root())
}

/// Applies `(section, name, value)` settings to the text of a configuration, preserving comments and line endings.
fn edited(text: &str, settings: &[(&str, &str, &str)]) -> Option<String> {
    let mut document: DocumentMut = text.trim_start_matches('\u{feff}').parse().ok()?;
    for (section, name, new_value) in settings {
        let item = &mut document.entry(section).or_insert_with(table)[*name];
        let decor = item.as_value().map(|old| old.decor().clone());
        *item = value(*new_value);
        *item.as_value_mut()?.decor_mut() = decor.unwrap_or_default();
    }
    let new = document.to_string().replace("\r\n", "\n");
    Some(if text.contains("\r\n") { new.replace('\n', "\r\n") } else { new })
}

impl Install {
    /// Checks that the new certificate was issued by a CA that this node already trusts. The other nodes are assumed to
    /// trust the same CAs.
    fn check_trusted(&self, config: &Config) -> Result<(), Failure> {
        let (Ok((installed, _)), mut new) = (read_pem_file(Path::new(&config.tls.file)), read_pem_file(&self.file)?.0)
        else {
            return Ok(());
        };
        new.authorities = installed.authorities;
        if self.force || check(&new, config).is_ok() {
            return Ok(());
        }
        Err(Failure::Local(format!(
            "{} was issued by a CA that this node does not trust yet, so other nodes would reject it; nothing was \
             changed\n       See docs/tls.md for how to replace a CA without downtime, or use --force to install it \
             anyway.",
            self.file.display()
        )))
    }

    pub fn run(self, settings: &Path, format: Format) -> Result<Exit, Failure> {
        let before = mareedb_config::load(settings).map_err(|problems| Failure::Usage(problems.to_string()))?;
        if before.tls.key_file.is_some() || before.tls.ca_file.is_some() {
            return Err(Failure::Local(
                "this node reads its key or its CAs from separate files; nothing was changed\n       Replace those \
                 files instead, or remove tls.key_file and tls.ca_file from the configuration."
                    .into(),
            ));
        }
        let (pem_file, bytes) = read_pem_file(&self.file)?;
        let (mut config, mut changes) = (before.clone(), Vec::new());
        let identity = pem_file.certificate().ok().and_then(|it| it.identity.as_ref());
        // Only the default cluster name is replaced. For a custom name, the check below reports the mismatch.
        if let Some(identity) = identity.filter(|it| {
            it.cluster != before.cluster.name
                && before.cluster.name == Config::default().cluster.name
                && before.tls.mode == TlsMode::Off
        }) {
            config.cluster.name.clone_from(&identity.cluster);
            changes.push(("cluster", "name", &*identity.cluster));
        }
        let invalid = |reason: &dyn std::fmt::Display| {
            Failure::Local(format!("{} {reason}; nothing was changed", self.file.display()))
        };
        let until_ms =
            check(&pem_file, &config).map_err(|reason| invalid(&reason))?.expires_unix_s().saturating_mul(1_000);
        if until_ms < crate::now_ms() {
            return Err(invalid(&"contains an expired certificate: renew it with maree-db-cli cert renew"));
        }
        if before.tls.mode != TlsMode::Off {
            self.check_trusted(&config)?;
        }
        let default_mode = if before.tls.mode == TlsMode::Off { TlsMode::Permissive } else { before.tls.mode };
        let mode = self.mode.as_deref().unwrap_or(default_mode.as_str());
        changes.extend((mode != before.tls.mode.as_str()).then_some(("tls", "mode", mode)));

        // By default, install the certificate next to the configuration file.
        let mut path = PathBuf::from(&config.tls.file);
        if config.tls == Config::default().tls {
            path =
                std::path::absolute(settings).unwrap_or_default().with_file_name(path.file_name().unwrap_or_default());
        }
        let name = path.to_string_lossy();
        changes.extend((name != config.tls.file).then_some(("tls", "file", &*name)));
        let installed = read_pem_file(&path).ok().map(|(installed, _)| installed);
        let replaced =
            installed.as_ref().and_then(|it| it.certificate().ok()).filter(|it| Ok(*it) != pem_file.certificate());
        if let Some(other) =
            replaced.and_then(|it| it.identity.as_ref()).filter(|it| Some(*it) != identity && !self.force)
        {
            return Err(Failure::Local(format!(
                "{name} belongs to {other}; nothing was changed\n       Set tls.file to another path, or use \
                 --force to replace the file."
            )));
        }
        files::write(&path, &bytes, 0o600, owner(&config))?;
        let incomplete = |failure| match failure {
            Failure::Local(reason) => Failure::Local(format!(
                "{reason}\n       The certificate is already in {name}, but the installation is incomplete. Fix the \
                 cause, and run the command again."
            )),
            other => other,
        };
        // A CA file that contains unknown CAs is not ours to overwrite.
        let ca_file = path.with_file_name(CA_FILE);
        let is_known = |ca| [&pem_file].into_iter().chain(&installed).any(|it| it.authorities.contains(ca));
        let others = read_pem_file(&ca_file).map(|(it, _)| it.authorities).unwrap_or_default();
        if others.iter().all(is_known) {
            files::write(&ca_file, mareedb_tls::issue::pem(&pem_file.authorities).as_bytes(), 0o644, None)
                .map_err(incomplete)?;
        } else {
            output::to_stderr(&format!("note: {} contains other CAs and was left unchanged\n", ca_file.display()));
        }
        if !changes.is_empty() {
            let read = std::fs::read_to_string(settings).ok().and_then(|text| edited(&text, &changes));
            let (text, old) = read
                .zip(std::fs::metadata(settings).ok())
                .ok_or_else(|| {
                    Failure::Local(format!("{} cannot be edited: it is unreadable or not TOML", settings.display()))
                })
                .map_err(incomplete)?;
            files::write(settings, text.as_bytes(), old.mode() & 0o777, Some((old.uid(), old.gid())))
                .map_err(incomplete)?;
        }
        let endpoint = crate::config::node_endpoint(&config);
        let host = crate::address::bare_host(&endpoint);
        let addresses = pem_file.certificates().next().map(super::show::addresses).unwrap_or_default();
        if addresses.iter().all(|it| it != host) {
            output::to_stderr(&format!(
                "note: the certificate is not valid for {host}, so clients that connect to that address, including \
                 maree-db-cli, will reject it\n"
            ));
        }
        if format == Format::Json {
            return output::json(
                &serde_json::json!({ "file": name, "mode": mode, "expires_unix_ms": until_ms, "needs_restart": !changes.is_empty() }),
            );
        }
        let mut lines = vec![format!("installed {name}, valid until {:.10}", time::show(until_ms))];
        lines.extend(
            changes
                .iter()
                .map(|(section, name, value)| format!("{}: {section}.{name} = \"{value}\"", settings.display())),
        );
        lines.extend(replaced.map(|old| format!("It replaces the certificate {}", old.fingerprint)));
        lines.push(match changes.is_empty() {
            true => "A running node loads it within two seconds.".into(),
            false => {
                "Next, on one node at a time: systemctl restart mareedb && maree-db-cli cluster wait --healthy".into()
            }
        });
        output::line(&lines.join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edit_preserves_comments_and_line_endings() {
        let required = [("tls", "mode", "required")];
        assert_eq!(
            edited("\u{feff}# ours\r\n[tls]\r\nmode = 'off' # for now\r\n", &required).unwrap(),
            "# ours\r\n[tls]\r\nmode = \"required\" # for now\r\n"
        );
        assert_eq!(
            edited("[log]\nlevel = 'info'", &required).unwrap(),
            "[log]\nlevel = 'info'\n\n[tls]\nmode = \"required\"\n"
        );
    }
}
