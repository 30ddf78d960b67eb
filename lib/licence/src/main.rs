//! `maree-db-licence` generates the vendor's signing key and issues licences. It works offline.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::{Parser, Subcommand};
use mareedb_licence::{Licence, SigningKey, public_key_line};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;

const KEY_TITLE: &str = "Maree-DB licence key, secret";

/// Issue Maree-DB licences.
#[derive(Parser)]
#[command(name = "maree-db-licence", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Generate a secret key and print its public key for lib/licence/public-keys.txt.
    Keygen {
        /// Output file for the secret key. An existing file is not overwritten.
        file: PathBuf,
    },
    /// Sign a licence and print it.
    Issue {
        /// File that contains the secret key.
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
        /// Name of the licence holder.
        #[arg(long)]
        holder: String,
        /// Licence number in your records.
        #[arg(long)]
        id: String,
        /// Number of licensed nodes. Defaults to unlimited.
        #[arg(long)]
        nodes: Option<u32>,
        /// Licensed feature. May be repeated.
        #[arg(long, value_name = "NAME", default_values = ["clustering"])]
        feature: Vec<String>,
        /// Issue date. Defaults to today.
        #[arg(long, value_name = "DAY")]
        issued: Option<String>,
        /// Last day of validity, such as 2027-12-31. By default the licence never expires.
        #[arg(long, value_name = "DAY")]
        expires: Option<String>,
    },
}

fn keygen(file: &Path) -> Result<String, String> {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed).map_err(|error| error.to_string())?;
    let text = format!("{KEY_TITLE}\n{}\n", BASE64_STANDARD.encode(seed));
    let failed = |error: io::Error| format!("{}: {error}", file.display());
    let mut new = File::options();
    let new = new.write(true).create_new(true).mode(0o600).open(file);
    let mut new = new.map_err(failed)?;
    new.write_all(text.as_bytes()).and_then(|()| new.sync_all()).map_err(failed)?;
    Ok(public_key_line(&SigningKey::from_bytes(&seed)) + "\n")
}

fn read_key(file: &Path) -> Result<SigningKey, String> {
    let text = fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let seed = match (lines.next(), lines.next()) {
        (Some(title), Some(seed)) if title == KEY_TITLE => BASE64_STANDARD.decode(seed).ok(),
        _ => None,
    };
    let seed: Option<[u8; 32]> = seed.and_then(|seed| seed.try_into().ok());
    let seed =
        seed.ok_or_else(|| format!("{} is not a key file created by 'maree-db-licence keygen'", file.display()))?;
    Ok(SigningKey::from_bytes(&seed))
}

fn run(command: Command) -> Result<String, String> {
    match command {
        Command::Keygen { file } => keygen(&file),
        Command::Issue { key, holder, id, nodes, feature, issued, expires } => {
            let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
            let licence = Licence {
                id,
                holder,
                nodes,
                features: feature,
                issued: issued.unwrap_or_else(|| now[..10].to_owned()),
                expires,
            };
            licence.issue(&read_key(&key)?)
        }
    }
}

fn main() -> ExitCode {
    let result = run(Arguments::parse().command);
    let (text, code) = match &result {
        Ok(text) => (text.clone(), ExitCode::SUCCESS),
        Err(reason) => (format!("error: {reason}\n"), ExitCode::FAILURE),
    };
    let written = match result {
        Ok(_) => io::stdout().write_all(text.as_bytes()),
        Err(_) => io::stderr().write_all(text.as_bytes()),
    };
    if written.is_err() {
        return ExitCode::FAILURE;
    }
    code
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_key_is_kept_secret_and_issues_licences() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("vendor.key");
        let public = keygen(&file).unwrap();
        let mode = std::os::unix::fs::MetadataExt::mode(&fs::metadata(&file).unwrap());
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(public_key_line(&read_key(&file).unwrap()) + "\n", public);
        assert!(keygen(&file).is_err(), "an existing key must not be overwritten");
        assert!(read_key(Path::new("/dev/null")).is_err());
    }

    /// The development key allows licences to be tested until the vendor has a key.
    #[test]
    fn the_development_key_is_valid_until_it_is_deleted() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let Ok(key) = read_key(&root.join("development.key")) else {
            return;
        };
        let licence = Licence {
            id: "1".into(),
            holder: "Somebody".into(),
            nodes: None,
            features: vec!["clustering".into()],
            issued: "2026-01-01".into(),
            expires: None,
        };
        let text = licence.issue(&key).unwrap();
        assert_eq!(Licence::read(text.as_bytes()), Ok(licence));
    }
}
