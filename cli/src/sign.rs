//! Signed writes in BFT mode: the `key` command, and the `--sign-key` option of `put`, `del` and `txn`.

use crate::bft::get_bft;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, base64};
use crate::streams::read_input;
use clap::{Args, Subcommand};
use ed25519_dalek::SigningKey;
use ed25519_dalek::pkcs8::spki::der::pem::LineEnding;
use ed25519_dalek::pkcs8::{DecodePrivateKey, EncodePrivateKey, KeypairBytes};
use mareedb_api::keys::after_prefix;
use mareedb_api::v1;
use mareedb_client::Connection;
use mareedb_trust::signed_write::{Branch, Operand, Operator, SignedText, WriteSignature};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// How long a signature remains valid beyond the request timeout, to allow for clock skew.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(10);

/// Subcommands of `key`.
#[derive(Subcommand)]
pub enum Command {
    /// Generate an Ed25519 key and print its public key. The file must not exist.
    Create {
        /// File to write the private key to, in OpenSSL-compatible PEM format.
        file: PathBuf,
    },
    /// Print the public key for use with `cluster guard`.
    Show {
        /// Private key file.
        file: PathBuf,
    },
}

fn load(path: &Path) -> Result<SigningKey, Failure> {
    let bytes = read_input(path)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.trim_start_matches('\u{feff}').trim().lines().map(str::trim).collect();
    SigningKey::from_pkcs8_pem(&lines.join("\n")).map_err(|_| {
        Failure::Usage(format!(
            "{} is not an unencrypted Ed25519 private key in PEM format\n       To generate one: maree-db-cli key \
             create FILE",
            path.display()
        ))
    })
}

fn create(path: &Path) -> Result<SigningKey, Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::Local(format!("{}: {error}", path.display()));
    let mut secret_key = [0; 32];
    getrandom::fill(&mut secret_key).map_err(|error| failed(&error))?;
    // Omit the public key, because older versions of OpenSSL cannot read files that include it.
    let pem =
        KeypairBytes { secret_key, public_key: None }.to_pkcs8_pem(LineEnding::LF).map_err(|error| failed(&error))?;
    let file = File::options().write(true).create_new(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| file.write_all(pem.as_bytes()).and_then(|()| file.sync_all()));
    written.map_err(|error| Failure::file(path, &error))?;
    Ok(SigningKey::from_bytes(&secret_key))
}

impl Command {
    pub fn run(self, format: Format) -> Result<Exit, Failure> {
        let key = match self {
            Command::Create { file } => create(&file)?,
            Command::Show { file } => load(&file)?,
        };
        let public_key = base64(key.verifying_key().as_bytes());
        match format {
            Format::Table => output::line(&public_key),
            Format::Json => output::json(&serde_json::json!({ "public_key": public_key })),
        }
    }
}

/// Signing option of `put`, `del` and `txn`.
#[derive(Args)]
pub struct SignOption {
    /// In BFT mode, sign the write with this key, so that guards accept it and no node can alter or replay it.
    #[arg(long, value_name = "FILE", env = "MAREEDB_SIGN_KEY")]
    sign_key: Option<PathBuf>,
}

impl SignOption {
    /// Signs the write that `add` appends to the signed text. Returns an empty string if `--sign-key` is not set.
    pub async fn sign(
        &self,
        connection: &Connection,
        idempotency_key: &str,
        add: impl FnOnce(&mut SignedText),
    ) -> Result<String, Failure> {
        let Some(path) = &self.sign_key else {
            return Ok(String::new());
        };
        let key = load(path)?;
        let cluster = get_bft(connection).await?.cluster_id.unwrap_or_default();
        let expires =
            (SystemTime::now() + connection.timeout() + CLOCK_SKEW_ALLOWANCE).duration_since(SystemTime::UNIX_EPOCH);
        let expires_unix_ms = expires.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
        let mut text = SignedText::new(&cluster, idempotency_key, expires_unix_ms);
        add(&mut text);
        let public_key = key.verifying_key().to_bytes();
        Ok(WriteSignature { public_key, expires_unix_ms, signature: text.sign(&key) }.to_string())
    }
}

/// Adds the conditions of a put or delete to the signed text.
pub fn add_conditions(text: &mut SignedText, key: &[u8], if_revision: Option<u64>, if_absent: bool) {
    if let Some(revision) = if_revision {
        text.compare(key, Operator::Equal, Operand::ModRevision(revision));
    }
    if if_absent {
        text.compare(key, Operator::Equal, Operand::Version(0));
    }
}

/// Adds a transaction to the signed text. Parts that are malformed or cannot be signed are skipped, because the node
/// rejects them.
pub fn add_txn(text: &mut SignedText, txn: &v1::TxnRequest) {
    use v1::compare::{Operator as Given, Target};
    use v1::op::Op;
    for compare in &txn.compare {
        let operator = match compare.op() {
            Given::Equal => Operator::Equal,
            Given::NotEqual => Operator::NotEqual,
            Given::Less => Operator::Less,
            Given::Greater => Operator::Greater,
        };
        let operand = match &compare.target {
            Some(Target::Value(value)) => Operand::Value(value),
            Some(Target::Version(number)) => Operand::Version(*number),
            Some(Target::CreateRevision(number)) => Operand::CreateRevision(*number),
            Some(Target::ModRevision(number)) => Operand::ModRevision(*number),
            None => continue,
        };
        text.compare(&compare.key, operator, operand);
    }
    for (branch, ops) in [(Branch::Success, &txn.success), (Branch::Failure, &txn.failure)] {
        for op in ops.iter().filter_map(|op| op.op.as_ref()) {
            match op {
                Op::Put(put) => {
                    text.put(branch, &put.key, &put.value);
                    if put.ttl_ms != 0 {
                        text.ttl(branch, put.ttl_ms);
                    }
                }
                Op::Count(_) | Op::DeleteRange(_) | Op::Take(_) => {}
                Op::Delete(delete) => text.delete(branch, &delete.key),
                Op::Get(get) => text.get(branch, &get.key),
                Op::Range(range) => {
                    let limit = u32::try_from(range.limit).unwrap_or(u32::MAX);
                    match &range.prefix {
                        Some(prefix) => text.range(branch, prefix, &after_prefix(prefix), limit),
                        None => text.range(branch, &range.start, &range.end, limit),
                    }
                }
            }
        }
    }
}
