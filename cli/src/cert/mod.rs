//! The command `cert` (docs/tls.md).

mod authority;
mod files;
mod install;
mod show;

pub use install::check_installed;

use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use authority::{Authority, Subject};
use clap::{Args, Subcommand};
use mareedb_api::v1;
use mareedb_client::{Connection, read_pem_file};
use mareedb_tls::{Identity, Kind};
use show::Shown;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The CA that signs.
#[derive(Args)]
pub struct Signer {
    /// The directory with ca.pem and ca.key. New files are written there.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// How long the certificates hold.
    #[arg(long, default_value = "365d", value_parser = crate::long_duration)]
    valid_for: Duration,
}

/// Commands about certificates.
#[derive(Subcommand)]
pub enum Command {
    /// Makes a CA: ca.pem, which all may read, and ca.key, which stays off the nodes.
    Init {
        /// Where they are written.
        #[arg(long, default_value = ".")]
        dir: PathBuf,
        /// The cluster.name that its certificates name.
        #[arg(long, value_name = "NAME", default_value = "mareedb")]
        cluster: String,
        /// How long it holds.
        #[arg(long, default_value = "3650d", value_parser = crate::long_duration)]
        valid_for: Duration,
    },
    /// Makes a file NAME.pem for each node and user, with its key, its certificate and the CA.
    Issue {
        /// A node's cluster.node_id, and the addresses by which clients reach it: node1=192.168.1.10,db.example.com
        #[arg(value_name = "NODE=ADDRESS,...", required_unless_present = "user")]
        nodes: Vec<String>,
        /// A user, who then needs no password.
        #[arg(long, value_name = "NAME")]
        user: Vec<String>,
        /// The cluster.name; that of `cert init` without it.
        #[arg(long, value_name = "NAME")]
        cluster: Option<String>,
        #[command(flatten)]
        signer: Signer,
    },
    /// Replaces files by ones with the same names, a new key and a new end.
    Renew {
        /// As `cert issue` has made them.
        #[arg(required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        signer: Signer,
    },
    /// Installs a node's file on this machine, and turns TLS on in its configuration.
    Install(install::Install),
    /// Shows whom certificates name, and until when.
    Show {
        /// A file, or a node's HOST:PORT.
        what: String,
    },
    /// Has the cluster refuse a certificate, for example a stolen one.
    Refuse {
        /// Its file, or its SHA-256 as `cert show` prints it.
        certificate: String,
        /// Takes that back.
        #[arg(long)]
        undo: bool,
    },
}

/// Prints files that were written, and what to do with them.
fn written(all: &[Shown], next: &str, format: Format) -> Result<Exit, Failure> {
    match format {
        Format::Json => output::json(&all),
        Format::Table => output::line(&format!("{}\n{next}", show::table(all))),
    }
}

fn issue(
    subjects: Vec<(PathBuf, Subject)>,
    authority: &Authority,
    signer: &Signer,
    format: Format,
) -> Result<Exit, Failure> {
    let has = |kind| subjects.iter().any(|(_, subject)| subject.identity.kind == kind);
    let next = [
        (Kind::Node, "Copy each node's file to its machine, and run there as root: maree-db-cli cert install FILE"),
        (Kind::User, "A user's file is for maree-db-cli --cert FILE, and for curl --cert FILE."),
    ];
    let mut next: Vec<String> = next.into_iter().filter(|(kind, _)| has(*kind)).map(|(_, text)| text.into()).collect();
    // All of them, before the first one is written.
    let made = subjects.iter().map(|(_, subject)| authority.issue(subject, signer.valid_for));
    let made: Vec<String> = made.collect::<Result<_, _>>()?;
    let mut all = Vec::new();
    for ((path, _), text) in subjects.iter().zip(made) {
        let replaces = read_pem_file(path).ok().and_then(|(old, _)| Some(old.certificate().ok()?.fingerprint.clone()));
        files::write(path, text.as_bytes(), 0o600, None)?;
        if let Some(old) = &replaces {
            next.push(format!(
                "{} replaces a certificate that stays valid. If that was stolen: maree-db-cli cert refuse {old}",
                path.display()
            ));
        }
        all.extend(show::of_file(path)?.into_iter().next().map(|shown| shown.replacing(replaces)));
    }
    written(&all, &next.join("\n"), format)
}

fn new_subjects(
    nodes: &[String],
    users: &[String],
    cluster: &str,
    dir: &Path,
) -> Result<Vec<(PathBuf, Subject)>, Failure> {
    let nodes = nodes.iter().map(|text| Subject::of_node(cluster, text));
    let users = users.iter().map(|name| Subject::of_user(cluster, name));
    let mut all: Vec<(PathBuf, Subject)> = Vec::new();
    for subject in nodes.chain(users) {
        let subject = subject?;
        let Identity { name, .. } = &subject.identity;
        let path = dir.join(format!("{name}.pem"));
        if all.iter().any(|(other, _)| *other == path) {
            return Err(Failure::Usage(format!(
                "{name} is named twice; several addresses of a node have commas between them"
            )));
        }
        files::refuse_existing(
            &path,
            "maree-db-cli cert renew FILE gives it a new end. For other addresses, move it away first.",
        )?;
        all.push((path, subject));
    }
    Ok(all)
}

/// The SHA-256 of a file's certificate, or one as people write it.
fn fingerprint(text: &str) -> Result<String, Failure> {
    let digits = text.replace(':', "").to_ascii_lowercase();
    if digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(digits);
    }
    if !Path::new(text).exists() {
        return Err(Failure::Usage(format!(
            "'{text}' is neither a file nor a SHA-256 of 64 digits, as maree-db-cli cert show prints it"
        )));
    }
    let own = show::of_file(Path::new(text))?.into_iter().find(|shown| !shown.is_ca);
    own.map(|shown| shown.sha256).ok_or_else(|| {
        Failure::Usage(format!("{text} has only CAs. To drop one, install files without it: docs/tls.md"))
    })
}

impl Command {
    /// `settings`: the configuration of this machine's node.
    pub async fn run(
        self,
        settings: &Path,
        connect: impl FnOnce() -> Result<Connection, Failure>,
        format: Format,
    ) -> Result<Exit, Failure> {
        match self {
            Command::Init { dir, cluster, valid_for } => {
                let [certificate, key] = authority::create(&dir, &cluster, valid_for)?;
                let next = format!(
                    "Its key is {}: keep that safe, and off the nodes.\nNext: maree-db-cli cert issue node1=ADDRESS node2=ADDRESS node3=ADDRESS",
                    key.display()
                );
                written(&show::of_file(&certificate)?, &next, format)
            }
            Command::Issue { nodes, user, cluster, signer } => {
                let authority = Authority::open(&signer.dir)?;
                let subjects =
                    new_subjects(&nodes, &user, cluster.as_ref().unwrap_or(&authority.cluster), &signer.dir)?;
                issue(subjects, &authority, &signer, format)
            }
            Command::Renew { files, signer } => {
                let subject = |path: PathBuf| Ok((path.clone(), Subject::of_file(&read_pem_file(&path)?.0, &path)?));
                let subjects = files.into_iter().map(subject).collect::<Result<_, Failure>>()?;
                issue(subjects, &Authority::open(&signer.dir)?, &signer, format)
            }
            Command::Install(install) => install.run(settings, format),
            Command::Show { what } => show::run(&what, format),
            Command::Refuse { certificate, undo } => {
                let (sha256, mut change) = (fingerprint(&certificate)?, v1::AuthChange::default());
                let done = format!("the certificate {sha256} is {}", if undo { "refused no more" } else { "refused" });
                *if undo { &mut change.allow_certificate } else { &mut change.refuse_certificate } = Some(sha256);
                crate::auth::change(&connect()?, change, &done, format).await
            }
        }
    }
}
