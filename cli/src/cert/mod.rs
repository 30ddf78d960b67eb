//! The `cert` command. See docs/tls.md.

mod authority;
mod files;
mod install;
mod show;

pub use files::write as write_file;
pub use install::check_installed;

use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use authority::{Authority, Subject};
use clap::{Args, Subcommand};
use mareedb_api::v1;
use mareedb_client::{Connection, read_pem_file};
use mareedb_tls::{Identity, Kind};
use show::CertificateInfo;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Options for signing certificates.
#[derive(Args)]
pub struct Signer {
    /// Directory containing ca.pem and ca.key. New files are also written there.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Validity period of the certificates.
    #[arg(long, default_value = "365d", value_parser = crate::long_duration)]
    valid_for: Duration,
}

/// Subcommands of `cert`.
#[derive(Subcommand)]
pub enum Command {
    /// Print the CAs that a client needs to verify the nodes, for example with curl --cacert.
    Ca,
    /// Start to replace the cluster's CA. Give clients the new output of `cert ca`, and then run this with --finish.
    Rotate {
        /// Make the nodes use the new CA, and drop the old one.
        #[arg(long)]
        finish: bool,
    },
    /// Create your own CA: the public ca.pem, and the private ca.key, which must be kept off the nodes.
    Init {
        /// Directory to write the files to.
        #[arg(long, default_value = ".")]
        dir: PathBuf,
        /// Cluster name (cluster.name) for the certificates that this CA issues.
        #[arg(long, value_name = "NAME", default_value = "mareedb")]
        cluster: String,
        /// Validity period of the CA.
        #[arg(long, default_value = "3650d", value_parser = crate::long_duration)]
        valid_for: Duration,
    },
    /// Create a NAME.pem file for each node and user, containing the private key, the certificate and the CA.
    Issue {
        /// A node's cluster.node_id and the addresses that clients connect to, for example
        /// node1=192.168.1.10,db.example.com
        #[arg(value_name = "NODE=ADDRESS,...", required_unless_present = "user")]
        nodes: Vec<String>,
        /// Issue a client certificate for this user, who then needs no password.
        #[arg(long, value_name = "NAME")]
        user: Vec<String>,
        /// Cluster name (cluster.name). Defaults to the name given to `cert init`.
        #[arg(long, value_name = "NAME")]
        cluster: Option<String>,
        #[command(flatten)]
        signer: Signer,
    },
    /// Renew certificate files in place, with the same names, a new key and a new expiry date.
    Renew {
        /// Certificate files created by `cert issue`.
        #[arg(required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        signer: Signer,
    },
    /// Install a node's certificate file on this machine, and enable TLS in the node's configuration.
    Install(install::Install),
    /// Show the subjects and expiry dates of certificates.
    Show {
        /// Certificate file, or HOST:PORT of a node.
        what: String,
    },
    /// Revoke a certificate, for example a stolen one, so that the cluster rejects it.
    Refuse {
        /// Certificate file, or the SHA-256 fingerprint printed by `cert show`.
        certificate: String,
        /// Undo the revocation.
        #[arg(long)]
        undo: bool,
    },
}

/// Prints the certificates that were written, followed by the next steps.
fn print_written(all: &[CertificateInfo], next: &str, format: Format) -> Result<Exit, Failure> {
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
        (
            Kind::Node,
            "Copy each node's file to its machine, then run this there as root: maree-db-cli cert install FILE",
        ),
        (Kind::User, "Use a user's file with maree-db-cli --cert FILE or curl --cert FILE."),
    ];
    let mut next: Vec<String> = next.into_iter().filter(|(kind, _)| has(*kind)).map(|(_, text)| text.into()).collect();
    // Issue all certificates before writing any of them.
    let issued = subjects.iter().map(|(_, subject)| authority.issue(subject, signer.valid_for));
    let issued: Vec<String> = issued.collect::<Result<_, _>>()?;
    let mut all = Vec::new();
    for ((path, _), text) in subjects.iter().zip(issued) {
        let replaces = read_pem_file(path).ok().and_then(|(old, _)| Some(old.certificate().ok()?.fingerprint.clone()));
        files::write(path, text.as_bytes(), 0o600, None)?;
        if let Some(old) = &replaces {
            next.push(format!(
                "{} replaces a certificate that remains valid. If the old one was stolen, run: maree-db-cli cert \
                 refuse {old}",
                path.display()
            ));
        }
        all.extend(show::from_file(path)?.into_iter().next().map(|info| info.replacing(replaces)));
    }
    print_written(&all, &next.join("\n"), format)
}

fn new_subjects(
    nodes: &[String],
    users: &[String],
    cluster: &str,
    dir: &Path,
) -> Result<Vec<(PathBuf, Subject)>, Failure> {
    let nodes = nodes.iter().map(|text| Subject::for_node(cluster, text));
    let users = users.iter().map(|name| Subject::for_user(cluster, name));
    let mut all: Vec<(PathBuf, Subject)> = Vec::new();
    for subject in nodes.chain(users) {
        let subject = subject?;
        let Identity { name, .. } = &subject.identity;
        let path = dir.join(format!("{name}.pem"));
        if all.iter().any(|(other, _)| *other == path) {
            return Err(Failure::Usage(format!(
                "{name} is specified twice; separate multiple addresses of a node with commas"
            )));
        }
        files::ensure_absent(
            &path,
            "To extend its validity, run maree-db-cli cert renew FILE. To change its addresses, move the file away \
             first.",
        )?;
        all.push((path, subject));
    }
    Ok(all)
}

/// Parses a SHA-256 fingerprint in hex, with or without colons, or computes it from a certificate file.
fn fingerprint(text: &str) -> Result<String, Failure> {
    let digits = text.replace(':', "").to_ascii_lowercase();
    if digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(digits);
    }
    if !Path::new(text).exists() {
        return Err(Failure::Usage(format!(
            "'{text}' is neither a file nor a 64-digit SHA-256 fingerprint as printed by maree-db-cli cert show"
        )));
    }
    let own = show::from_file(Path::new(text))?.into_iter().find(|info| !info.is_ca);
    own.map(|info| info.sha256).ok_or_else(|| {
        Failure::Usage(format!(
            "{text} contains only CA certificates. To stop trusting a CA, install files that omit it: see docs/tls.md"
        ))
    })
}

impl Command {
    /// Runs the subcommand. `settings` is the path of the local node's configuration file.
    pub async fn run(
        self,
        settings: &Path,
        connect: impl FnOnce() -> Result<Connection, Failure>,
        format: Format,
    ) -> Result<Exit, Failure> {
        match self {
            Command::Ca => {
                let authorities = crate::auth::with_authorities(&connect()?).await?.authorities;
                match format {
                    Format::Json => output::json(&serde_json::json!({"ca_pem": authorities})),
                    Format::Table => output::bytes(authorities.as_bytes()),
                }
            }
            Command::Rotate { finish } => {
                let change = v1::AuthChange { rotate_authority: Some(!finish), ..v1::AuthChange::default() };
                let confirmation = match finish {
                    true => "The nodes now use the new CA.",
                    false => {
                        "Added a new CA. Give all clients the output of maree-db-cli cert ca, then run: \
                              maree-db-cli cert rotate --finish"
                    }
                };
                crate::auth::change(&connect()?, change, confirmation, format).await
            }
            Command::Init { dir, cluster, valid_for } => {
                let [certificate, key] = authority::create(&dir, &cluster, valid_for)?;
                let next = format!(
                    "The CA's private key is {}: keep it safe and off the nodes.\nNext: maree-db-cli cert issue \
                     node1=ADDRESS node2=ADDRESS node3=ADDRESS",
                    key.display()
                );
                print_written(&show::from_file(&certificate)?, &next, format)
            }
            Command::Issue { nodes, user, cluster, signer } => {
                let authority = Authority::open(&signer.dir)?;
                let subjects =
                    new_subjects(&nodes, &user, cluster.as_ref().unwrap_or(&authority.cluster), &signer.dir)?;
                issue(subjects, &authority, &signer, format)
            }
            Command::Renew { files, signer } => {
                let subject = |path: PathBuf| Ok((path.clone(), Subject::from_file(&read_pem_file(&path)?.0, &path)?));
                let subjects = files.into_iter().map(subject).collect::<Result<_, Failure>>()?;
                issue(subjects, &Authority::open(&signer.dir)?, &signer, format)
            }
            Command::Install(install) => install.run(settings, format),
            Command::Show { what: source } => show::run(&source, format),
            Command::Refuse { certificate, undo } => {
                let (sha256, mut change) = (fingerprint(&certificate)?, v1::AuthChange::default());
                let confirmation =
                    format!("the certificate {sha256} is {}", if undo { "no longer revoked" } else { "revoked" });
                *if undo { &mut change.allow_certificate } else { &mut change.refuse_certificate } = Some(sha256);
                crate::auth::change(&connect()?, change, &confirmation, format).await
            }
        }
    }
}
