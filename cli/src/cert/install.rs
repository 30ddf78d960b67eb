//! The command `cert install`: checks a node's file as the node will, puts it in its place, and edits the configuration.

use super::{authority, files};
use crate::connect::CA_FILE;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use clap::Args;
use mareedb_api::time;
use mareedb_client::read_pem_file;
use mareedb_config::{Config, TlsMode};
use mareedb_tls::{NodeTls, PemFile, Unfit};
use nix::unistd::{User, geteuid};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use toml_edit::{DocumentMut, table, value};

#[derive(Args)]
pub struct Install {
    /// As `cert issue` has made it for this node.
    file: PathBuf,
    /// The tls.mode. Without it: permissive, unless TLS is on already.
    #[arg(long, value_parser = ["permissive", "required"])]
    mode: Option<String>,
    /// Also if the CAs of the present file have not issued it, or that is another node's.
    #[arg(long)]
    force: bool,
}

fn check(pem_file: &PemFile, config: &Config) -> Result<NodeTls, Unfit> {
    let name = config.node_name();
    NodeTls::new(pem_file, None, &config.cluster.name, &name, crate::now_ms() / 1_000)
}

/// Checks the file that a configuration names.
///
/// # Errors
/// Why the node would not start with it.
pub fn check_installed(config: &Config) -> Result<(), String> {
    let (pem_file, _) = read_pem_file(Path::new(&config.tls.file)).map_err(|error| error.to_string())?;
    check(&pem_file, config).map(drop).map_err(|why| format!("{} {why}", config.tls.file))
}

/// The node's user and group, if this process can give a file away: those of its data, or of the package.
fn owner(config: &Config) -> Option<(u32, u32)> {
    let of_data = std::fs::metadata(&config.server.data_dir).ok().map(|dir| (dir.uid(), dir.gid()));
    let of_package = || User::from_name("mareedb").ok()?.map(|user| (user.uid.as_raw(), user.gid.as_raw()));
    of_data.filter(|(user, _)| *user != 0).or_else(of_package).filter(|_| geteuid().is_root())
}

/// The text of a configuration with these settings, each in its section. Comments and line ends stay.
fn edited(text: &str, settings: &[(&str, &str, &str)]) -> Option<String> {
    let mut document: DocumentMut = text.trim_start_matches('\u{feff}').parse().ok()?;
    for (section, name, wanted) in settings {
        let item = &mut document.entry(section).or_insert_with(table)[*name];
        let decor = item.as_value().map(|old| old.decor().clone());
        *item = value(*wanted);
        *item.as_value_mut()?.decor_mut() = decor.unwrap_or_default();
    }
    let new = document.to_string().replace("\r\n", "\n");
    Some(if text.contains("\r\n") { new.replace('\n', "\r\n") } else { new })
}

impl Install {
    /// Other nodes have the CAs that this one has now.
    fn check_trusted(&self, config: &Config) -> Result<(), Failure> {
        let (Ok((present, _)), mut new) = (read_pem_file(Path::new(&config.tls.file)), read_pem_file(&self.file)?.0)
        else {
            return Ok(());
        };
        new.authorities = present.authorities;
        if self.force || check(&new, config).is_ok() {
            return Ok(());
        }
        Err(Failure::Local(format!(
            "{} is of a CA that this node does not trust yet, so other nodes would refuse it; nothing was changed\n       \
             docs/tls.md says how to replace a CA without a pause. --force installs it anyway.",
            self.file.display()
        )))
    }

    pub fn run(self, settings: &Path, format: Format) -> Result<Exit, Failure> {
        let before = mareedb_config::load(settings).map_err(|problems| Failure::Usage(problems.to_string()))?;
        let (pem_file, bytes) = read_pem_file(&self.file)?;
        let (mut config, mut changes) = (before.clone(), Vec::new());
        let named = pem_file.certificate().ok().and_then(|it| it.identity.as_ref());
        // A name that was chosen stays, and the check says what differs.
        if let Some(named) = named.filter(|it| {
            it.cluster != before.cluster.name
                && before.cluster.name == Config::default().cluster.name
                && before.tls.mode == TlsMode::Off
        }) {
            config.cluster.name.clone_from(&named.cluster);
            changes.push(("cluster", "name", &*named.cluster));
        }
        let unfit =
            |why: &dyn std::fmt::Display| Failure::Local(format!("{} {why}; nothing was changed", self.file.display()));
        let until_ms = check(&pem_file, &config).map_err(|why| unfit(&why))?.expires_unix_s.saturating_mul(1_000);
        if until_ms < crate::now_ms() {
            return Err(unfit(&"has a certificate that has expired: maree-db-cli cert renew makes a new one"));
        }
        if before.tls.mode != TlsMode::Off {
            self.check_trusted(&config)?;
        }
        let kept = if before.tls.mode == TlsMode::Off { TlsMode::Permissive } else { before.tls.mode };
        let mode = self.mode.as_deref().unwrap_or(kept.as_str());
        changes.extend((mode != before.tls.mode.as_str()).then_some(("tls", "mode", mode)));

        // Beside the configuration, wherever that is.
        let mut path = PathBuf::from(&config.tls.file);
        if config.tls == Config::default().tls {
            path =
                std::path::absolute(settings).unwrap_or_default().with_file_name(path.file_name().unwrap_or_default());
        }
        let name = path.to_string_lossy();
        changes.extend((name != config.tls.file).then_some(("tls", "file", &*name)));
        let present = read_pem_file(&path).ok().map(|(present, _)| present);
        let replaced =
            present.as_ref().and_then(|it| it.certificate().ok()).filter(|it| Ok(*it) != pem_file.certificate());
        if let Some(other) = replaced.and_then(|it| it.identity.as_ref()).filter(|it| Some(*it) != named && !self.force)
        {
            return Err(Failure::Local(format!(
                "{name} is the file of {other}; nothing was changed\n       Name another one in tls.file. --force replaces it."
            )));
        }
        files::write(&path, &bytes, 0o600, owner(&config))?;
        // One with other CAs is somebody else's.
        let ca_file = path.with_file_name(CA_FILE);
        let is_known = |ca| [&pem_file].into_iter().chain(&present).any(|it| it.authorities.contains(ca));
        let others = read_pem_file(&ca_file).map(|(it, _)| it.authorities).unwrap_or_default();
        if others.iter().all(is_known) {
            files::write(&ca_file, authority::pem(&pem_file.authorities).as_bytes(), 0o644, None)?;
        } else {
            output::to_stderr(&format!("note: {} has other CAs, and stays as it is\n", ca_file.display()));
        }
        if !changes.is_empty() {
            let read = std::fs::read_to_string(settings).ok().and_then(|text| edited(&text, &changes));
            let (text, old) = read
                .zip(std::fs::metadata(settings).ok())
                .ok_or_else(|| Failure::Local(format!("{} cannot be edited", settings.display())))?;
            files::write(settings, text.as_bytes(), old.mode() & 0o777, Some((old.uid(), old.gid())))?;
        }
        let endpoint = crate::config::node_endpoint(&config);
        let host = endpoint.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']']);
        let addresses = pem_file.certificates().next().map(super::show::addresses).unwrap_or_default();
        if config.tls.public_file.is_none() && addresses.iter().all(|it| it != host) {
            output::to_stderr(&format!(
                "note: the certificate does not name {host}, so clients that ask there refuse it, as this command line does\n"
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
            true => "A running node takes it within two seconds.".into(),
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
    fn an_edit_keeps_comments_and_line_ends() {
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
