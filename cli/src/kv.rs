//! The commands `put`, `get` and `del`.

use crate::attest::VerifyOption;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, readable};
use crate::sign::{SignOption, add_conditions};
use crate::tamperlock::ReceiptOption;
use clap::Args;
use mareedb_api::rest::{Decimal, DeleteAnswer, Encoding, Item, PutAnswer};
use mareedb_api::v1::{self, Consistency};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_client::Repeat;
use mareedb_client::{Connection, idempotency_key};
use mareedb_trust::receipt::Written;
use mareedb_trust::signed_write::Branch;
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::time::Duration;

/// Writes a key.
#[derive(Args)]
pub struct Put {
    /// The key, in any bytes; after -- also one that begins with a minus.
    key: OsString,
    /// The value; - reads it from standard input. After -- also one that begins with a minus.
    #[arg(required_unless_present = "file")]
    value: Option<OsString>,
    /// Takes the value from a file.
    #[arg(long, conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Only if the key does not exist.
    #[arg(long)]
    if_absent: bool,
    /// Only if the key's last change has this revision.
    #[arg(long, value_name = "REVISION", conflicts_with = "if_absent")]
    if_revision: Option<u64>,
    /// The key ends so long after the write, for example 30s or 7d.
    #[arg(long, value_name = "TIME", value_parser = crate::ttl_ms, group = "life")]
    ttl: Option<u64>,
    /// The key ends with this lease.
    #[arg(long, value_name = "ID", group = "life", value_parser = clap::value_parser!(u64).range(1..))]
    lease: Option<u64>,
    /// When the key ends, this key is written.
    #[arg(long, value_name = "KEY", requires = "life")]
    on_expiry_key: Option<OsString>,
    /// What is written then; without it the value of the key that ends. Alone: that key is overwritten, and not deleted.
    #[arg(long, value_name = "VALUE", requires = "life")]
    on_expiry_value: Option<OsString>,
    /// Repeats with the same key take effect once.
    #[arg(long)]
    idempotency_key: Option<String>,
    #[command(flatten)]
    receipt: ReceiptOption,
    #[command(flatten)]
    sign: SignOption,
}

/// The idempotency key of a write.
pub fn key_or_random(given: Option<String>) -> Result<String, Failure> {
    Ok(given.map_or_else(idempotency_key, Ok)?)
}

/// An argument's bytes.
pub fn bytes_of(argument: &OsString) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(argument.as_bytes())
}

/// The content of a file, or of standard input for `-`.
pub fn content(path: &std::path::Path) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = if path.as_os_str() == "-" {
        std::io::stdin().lock().read_to_end(&mut bytes).map(drop)
    } else {
        std::fs::read(path).map(|read| bytes = read)
    };
    match read {
        Ok(()) => Ok(bytes),
        Err(error) => Err(Failure::Local(format!("{}: {error}", path.display()))),
    }
}

impl Put {
    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        let receipt = self.receipt.prepare()?;
        let value = match (self.file, self.value) {
            (Some(path), _) => content(&path)?,
            (None, Some(value)) if value == "-" => content(std::path::Path::new("-"))?,
            (None, value) => value.unwrap_or_default().into_vec(),
        };
        let key = key_or_random(self.idempotency_key)?;
        let signed = self.sign.sign(&connection, &key, |text| {
            add_conditions(text, self.key.as_bytes(), self.if_revision, self.if_absent);
            text.put(Branch::Success, self.key.as_bytes(), &value);
            if let Some(ttl_ms) = self.ttl {
                text.ttl(Branch::Success, ttl_ms);
            }
        });
        let request = v1::PutRequest {
            signature: signed.await?,
            key: self.key.clone().into_vec().into(),
            value: value.into(),
            if_mod_revision: self.if_revision,
            if_absent: self.if_absent,
            idempotency_key: key.clone(),
            timeout_ms: 0,
            ttl_ms: self.ttl.unwrap_or(0),
            lease: self.lease.unwrap_or(0),
            on_expiry: (self.on_expiry_key.is_some() || self.on_expiry_value.is_some()).then(|| v1::OnExpiry {
                key: bytes_of(self.on_expiry_key.as_ref().unwrap_or(&self.key)),
                value: self.on_expiry_value.as_ref().map(bytes_of),
            }),
        };
        let done = connection
            .call(Repeat::Keyed(&key), |channel, timeout_ms| {
                let mut request = request.clone();
                request.timeout_ms = timeout_ms;
                async move { Connection::kv(channel).put(request).await }
            })
            .await?
            .into_inner();
        let shown = match format {
            Format::Table => output::line(&format!("OK revision {}", done.revision)),
            Format::Json => {
                output::json(&PutAnswer { key: base64(request.key.as_ref()), revision: Decimal(done.revision) })
            }
        };
        let Some(receipt) = receipt else {
            return shown;
        };
        let writes = vec![Written { key: request.key.into(), value: Some(request.value.into()) }];
        receipt.save(&connection, done.revision, writes, format).await?;
        shown
    }
}

/// Bytes as JSON documents have them.
pub fn base64(bytes: &[u8]) -> String {
    base64::Engine::encode(&base64::engine::general_purpose::STANDARD, bytes)
}

/// Reads a key.
#[derive(Args)]
pub struct Get {
    /// The key, in any bytes.
    key: OsString,
    /// As of this revision.
    #[arg(long)]
    revision: Option<u64>,
    /// As of this time, for example 2026-12-18T10:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "TIME", value_parser = crate::time_ms, conflicts_with_all = ["revision", "verify"])]
    at: Option<u64>,
    #[command(flatten)]
    freshness: Freshness,
    #[command(flatten)]
    verify: VerifyOption,
}

/// How old the answer to a read may be.
#[derive(Args)]
pub struct Freshness {
    /// Takes what the node itself has, which may be old.
    #[arg(long)]
    stale: bool,
    /// Takes what the node itself has if that is at most so old, for example 500ms, 5s.
    #[arg(long, value_name = "TIME", value_parser = crate::staleness, allow_hyphen_values = true, conflicts_with = "stale")]
    max_staleness: Option<Duration>,
}

impl Freshness {
    /// Whether it may lack nothing.
    pub fn is_linearizable(&self) -> bool {
        !self.stale && self.max_staleness_ms() == 0
    }

    /// The API's value for a stale or a linearizable read.
    pub fn consistency(&self) -> i32 {
        if self.stale { Consistency::Stale } else { Consistency::Linearizable }.into()
    }

    /// Warns of a stale answer that may be some seconds old.
    pub fn note_age(&self, age_ms: Option<u64>) {
        const NOTED_MS: u64 = 3_000;
        if let Some(ms @ NOTED_MS..) = age_ms.filter(|_| self.stale) {
            output::to_stderr(&format!("note: the node was last known to be up to date {} s ago\n", ms / 1000));
        }
    }

    /// The API's limit; 0: there is none.
    pub fn max_staleness_ms(&self) -> u64 {
        let limit = self.max_staleness.unwrap_or_default();
        u64::try_from(limit.as_millis()).unwrap_or(u64::MAX)
    }
}

/// An item as the JSON document of the REST API.
pub fn document(item: &v1::Item) -> Result<Item, Failure> {
    Item::from_proto(item, Encoding::Base64).map_err(|error| Failure::Local(error.to_string()))
}

impl Get {
    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        let request = v1::GetRequest {
            key: self.key.clone().into_vec().into(),
            revision: self.revision.unwrap_or(0),
            consistency: self.freshness.consistency(),
            timeout_ms: 0,
            max_staleness_ms: self.freshness.max_staleness_ms(),
            at_unix_ms: self.at.unwrap_or(0),
        };
        let found = if self.verify.verify {
            self.verify.get(&connection, request.key.into()).await?
        } else {
            let asked = connection.call(Repeat::Read, |channel, timeout_ms| {
                let mut request = request.clone();
                request.timeout_ms = timeout_ms;
                async move { Connection::kv(channel).get(request).await }
            });
            let answer = asked.await?.into_inner();
            self.freshness.note_age(answer.age_ms);
            answer.item
        };
        let Some(item) = found else {
            return Err(ApiError::new(
                ErrorCode::NotFound,
                format!("the key '{}' does not exist", readable(self.key.as_bytes())),
            )
            .into());
        };
        match format {
            Format::Table => {
                let mut value = item.value.to_vec();
                // A line end only for terminals: files and pipes get exactly the value.
                if std::io::IsTerminal::is_terminal(&std::io::stdout()) {
                    value.push(b'\n');
                }
                output::bytes(&value)
            }
            Format::Json => output::json(&document(&item)?),
        }
    }
}

/// Deletes a key.
#[derive(Args)]
pub struct Del {
    /// The key, in any bytes.
    key: OsString,
    /// Deletes all keys that begin with KEY.
    #[arg(long, conflicts_with_all = ["if_revision", "receipt"])]
    prefix: bool,
    /// Confirms an empty prefix: all keys.
    #[arg(long, requires = "prefix")]
    all: bool,
    /// Only if the key's last change has this revision.
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
    /// Repeats with the same key take effect once.
    #[arg(long)]
    idempotency_key: Option<String>,
    #[command(flatten)]
    receipt: ReceiptOption,
    #[command(flatten)]
    sign: SignOption,
}

impl Del {
    async fn run_for_prefix(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let key = key_or_random(self.idempotency_key)?;
        let range = Some(v1::KeyRange::of_prefix(self.key.as_bytes()));
        let done = connection.call(Repeat::Keyed(&key), |channel, timeout_ms| {
            let request = v1::DeleteRangeRequest {
                range: range.clone(),
                all: self.all,
                idempotency_key: key.clone(),
                timeout_ms,
            };
            async move { Connection::kv(channel).delete_range(request).await }
        });
        let done = done.await?.into_inner();
        match format {
            Format::Table => output::line(&format!("deleted: {}", done.deleted)),
            Format::Json => output::json(&mareedb_api::rest::DeleteRangeAnswer::from(done)),
        }
    }

    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        if self.prefix {
            return self.run_for_prefix(&connection, format).await;
        }
        let receipt = self.receipt.prepare()?;
        let key = key_or_random(self.idempotency_key)?;
        let signed = self.sign.sign(&connection, &key, |text| {
            add_conditions(text, self.key.as_bytes(), self.if_revision, false);
            text.delete(Branch::Success, self.key.as_bytes());
        });
        let request = v1::DeleteRequest {
            signature: signed.await?,
            key: self.key.into_vec().into(),
            if_mod_revision: self.if_revision,
            idempotency_key: key.clone(),
            timeout_ms: 0,
        };
        let done = connection
            .call(Repeat::Keyed(&key), |channel, timeout_ms| {
                let mut request = request.clone();
                request.timeout_ms = timeout_ms;
                async move { Connection::kv(channel).delete(request).await }
            })
            .await?
            .into_inner();
        let shown = match format {
            Format::Table if done.deleted => output::line("deleted"),
            Format::Table => output::line("there was no such key"),
            Format::Json => output::json(&DeleteAnswer::from(&done)),
        };
        let Some(receipt) = receipt else {
            return shown;
        };
        let deletion = Written { key: request.key.into(), value: None };
        let writes = Vec::from_iter(done.deleted.then_some(deletion));
        receipt.save(&connection, done.revision(), writes, format).await?;
        shown
    }
}
