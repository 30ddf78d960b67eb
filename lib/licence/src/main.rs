//! `maree-db-licence`: makes the vendor's key, and licences. It needs no network.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::{Parser, Subcommand};
use mareedb_licence::{Licence, SigningKey, public_line};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;

const KEY_TITLE: &str = "Maree-DB licence key, secret";

/// Issues licences of Maree-DB.
#[derive(Parser)]
#[command(name = "maree-db-licence", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Makes a secret key, and prints its public half for lib/licence/public-keys.txt.
    Keygen {
        /// Where the secret key goes. An existing file is not touched.
        file: PathBuf,
    },
    /// Prints a licence.
    Issue {
        /// The secret key.
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
        /// Whose licence it is.
        #[arg(long)]
        holder: String,
        /// Its number in your books.
        #[arg(long)]
        id: String,
        /// For how many nodes; without it for any number.
        #[arg(long)]
        nodes: Option<u32>,
        /// What it is for; repeatable.
        #[arg(long, value_name = "NAME", default_values = ["clustering"])]
        feature: Vec<String>,
        /// The day on which it is issued; without it today.
        #[arg(long, value_name = "DAY")]
        issued: Option<String>,
        /// Its last day, as in 2027-12-31; without it the licence never ends.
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
    Ok(public_line(&SigningKey::from_bytes(&seed)) + "\n")
}

fn read_key(file: &Path) -> Result<SigningKey, String> {
    let text = fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let seed = match (lines.next(), lines.next()) {
        (Some(title), Some(seed)) if title == KEY_TITLE => BASE64_STANDARD.decode(seed).ok(),
        _ => None,
    };
    let seed: Option<[u8; 32]> = seed.and_then(|seed| seed.try_into().ok());
    let seed = seed.ok_or_else(|| format!("{} is no key of keygen", file.display()))?;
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
    let done = run(Arguments::parse().command);
    let (text, code) = match &done {
        Ok(text) => (text.clone(), ExitCode::SUCCESS),
        Err(why) => (format!("error: {why}\n"), ExitCode::FAILURE),
    };
    let written = match done {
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
        assert_eq!(public_line(&read_key(&file).unwrap()) + "\n", public);
        assert!(keygen(&file).is_err(), "it is not overwritten");
        assert!(read_key(Path::new("/dev/null")).is_err());
    }

    /// Licences can be tried as long as no vendor has a key.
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
