//! The `put`, `get` and `del` commands.

use crate::attest::VerifyOption;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, base64, readable};
use crate::sign::{SignOption, add_conditions};
use crate::streams::read_input;
use crate::tamperlock::ReceiptOption;
use clap::Args;
use mareedb_api::rest::{Decimal, DeleteAnswer, Encoding, Item, PutAnswer};
use mareedb_api::v1::{self, Consistency};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_client::Repeat;
use mareedb_client::{Connection, idempotency_key};
use mareedb_trust::receipt::OwnedWrite;
use mareedb_trust::signed_write::Branch;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::time::Duration;

/// Write a key.
#[derive(Args)]
pub struct Put {
    /// Key to write, as arbitrary bytes. Put -- before a key that starts with a hyphen.
    key: OsString,
    /// Value to write, or - to read it from standard input. Put -- before a value that starts with a hyphen.
    #[arg(required_unless_present = "file")]
    value: Option<OsString>,
    /// Read the value from a file.
    #[arg(long, conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Write only if the key does not exist.
    #[arg(long)]
    if_absent: bool,
    /// Write only if the key was last modified at this revision.
    #[arg(long, value_name = "REVISION", conflicts_with = "if_absent")]
    if_revision: Option<u64>,
    /// Expire the key this long after the write, for example 30s or 7d.
    #[arg(long, value_name = "TIME", value_parser = crate::ttl_ms, group = "life")]
    ttl: Option<u64>,
    /// Attach the key to this lease, so that they expire together.
    #[arg(long, value_name = "ID", group = "life", value_parser = clap::value_parser!(u64).range(1..))]
    lease: Option<u64>,
    /// Key to write when this key expires.
    #[arg(long, value_name = "KEY", requires = "life")]
    on_expiry_key: Option<OsString>,
    /// Value to write on expiry. Defaults to the value of the expiring key. Without --on-expiry-key, the expiring key
    /// is overwritten instead of deleted.
    #[arg(long, value_name = "VALUE", requires = "life")]
    on_expiry_value: Option<OsString>,
    /// Apply the request only once, even if it is retried with the same idempotency key.
    #[arg(long)]
    idempotency_key: Option<String>,
    #[command(flatten)]
    receipt: ReceiptOption,
    #[command(flatten)]
    sign: SignOption,
}

/// Returns the given idempotency key, or generates a random one.
pub fn key_or_random(given: Option<String>) -> Result<String, Failure> {
    Ok(given.map_or_else(idempotency_key, Ok)?)
}

/// Returns the raw bytes of an argument.
pub fn bytes_of(argument: &OsString) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(argument.as_bytes())
}

impl Put {
    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        let receipt = self.receipt.prepare()?;
        let value = match (self.file, self.value) {
            (Some(path), _) => read_input(&path)?,
            (None, Some(value)) if value == "-" => read_input(std::path::Path::new("-"))?,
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
                put_back: false,
            }),
        };
        let response = connection
            .call(Repeat::Keyed(&key), |channel, timeout_ms| {
                let mut request = request.clone();
                request.timeout_ms = timeout_ms;
                async move { Connection::kv(channel).put(request).await }
            })
            .await?
            .into_inner();
        let shown = match format {
            Format::Table => output::line(&format!("OK revision {}", response.revision)),
            Format::Json => {
                output::json(&PutAnswer { key: base64(request.key.as_ref()), revision: Decimal(response.revision) })
            }
        };
        let Some(receipt) = receipt else {
            return shown;
        };
        let writes = vec![OwnedWrite { key: request.key.into(), value: Some(request.value.into()) }];
        receipt.save(&connection, response.revision, writes, format).await?;
        shown
    }
}

/// Read a key.
#[derive(Args)]
pub struct Get {
    /// Key to read, as arbitrary bytes.
    key: OsString,
    /// Read as of this revision.
    #[arg(long)]
    revision: Option<u64>,
    /// Read as of this time, for example 2026-12-18T10:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "TIME", value_parser = crate::time_ms, conflicts_with_all = ["revision", "verify"])]
    at: Option<u64>,
    #[command(flatten)]
    freshness: Freshness,
    #[command(flatten)]
    verify: VerifyOption,
}

/// Options that control how stale a read may be.
#[derive(Args)]
pub struct Freshness {
    /// Read from the node's local data, which may be stale.
    #[arg(long)]
    stale: bool,
    /// Read from the node's local data if it is at most this stale, for example 500ms or 5s.
    #[arg(long, value_name = "TIME", value_parser = crate::staleness, allow_hyphen_values = true, conflicts_with = "stale")]
    max_staleness: Option<Duration>,
}

impl Freshness {
    /// Returns whether the read must reflect every acknowledged write.
    pub fn is_linearizable(&self) -> bool {
        !self.stale && self.max_staleness_ms() == 0
    }

    /// Returns the consistency level for the API request.
    pub fn consistency(&self) -> i32 {
        if self.stale { Consistency::Stale } else { Consistency::Linearizable }.into()
    }

    /// Prints the age of a result with `--max-staleness`, and with `--stale` if it may be several seconds old.
    pub fn report_age(&self, age_ms: Option<u64>) {
        const WARN_AGE_MS: u64 = 3_000;
        let note = match age_ms {
            Some(ms) if self.max_staleness.is_some() => format!("note: the data is at most {ms} ms old\n"),
            Some(ms @ WARN_AGE_MS..) if self.stale => {
                format!("note: the node was last known to be up to date {} s ago\n", ms / 1000)
            }
            _ => return,
        };
        output::to_stderr(&note);
    }

    /// Restates a node's rejection of the staleness limit in terms of these options, instead of the API's parameters.
    pub fn explain(failure: Failure) -> Failure {
        const PARAMETER: &str = "max_staleness_ms";
        match failure {
            Failure::Api(error) if error.code == ErrorCode::NotReady && error.message.contains(PARAMETER) => {
                let remedy = "Use another node with --endpoint, increase --max-staleness, or replace it with --stale \
                              to read whatever this node has.";
                let message = error.message.replace(PARAMETER, "--max-staleness");
                Failure::Api(ApiError { message, ..error }.with_remedy(remedy))
            }
            failure => failure,
        }
    }

    /// Returns the staleness limit for the API request, or 0 if none is set.
    pub fn max_staleness_ms(&self) -> u64 {
        let limit = self.max_staleness.unwrap_or_default();
        u64::try_from(limit.as_millis()).unwrap_or(u64::MAX)
    }
}

/// Converts an item to the JSON document of the REST API.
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
            let call = connection.call(Repeat::Read, |channel, timeout_ms| {
                let mut request = request.clone();
                request.timeout_ms = timeout_ms;
                async move { Connection::kv(channel).get(request).await }
            });
            let response = call.await.map_err(|error| Freshness::explain(error.into()))?.into_inner();
            self.freshness.report_age(response.age_ms);
            response.item
        };
        let Some(item) = found else {
            let key = readable(self.key.as_bytes());
            let mut error = ApiError::new(ErrorCode::NotFound, format!("the key '{key}' does not exist"));
            if self.at.is_some() || self.revision.is_some() {
                error.message.push_str(" at that time or revision");
                error = error.with_remedy("To list its versions, run: maree-db-cli history KEY");
            }
            return Err(error.into());
        };
        match format {
            Format::Table => {
                let mut value = item.value.to_vec();
                // Append a newline only on a terminal. Files and pipes receive the exact value.
                if std::io::IsTerminal::is_terminal(&std::io::stdout()) {
                    value.push(b'\n');
                }
                output::bytes(&value)
            }
            Format::Json => output::json(&document(&item)?),
        }
    }
}

/// Delete a key.
#[derive(Args)]
pub struct Del {
    /// Key to delete, as arbitrary bytes.
    key: OsString,
    /// Delete all keys that start with KEY.
    #[arg(long, conflicts_with_all = ["if_revision", "receipt"])]
    prefix: bool,
    /// Confirm that an empty prefix should delete all keys.
    #[arg(long, requires = "prefix")]
    all: bool,
    /// Delete only if the key was last modified at this revision.
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
    /// Apply the request only once, even if it is retried with the same idempotency key.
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
        let response = connection.call(Repeat::Keyed(&key), |channel, timeout_ms| {
            let request = v1::DeleteRangeRequest {
                range: range.clone(),
                all: self.all,
                idempotency_key: key.clone(),
                timeout_ms,
            };
            async move { Connection::kv(channel).delete_range(request).await }
        });
        let response = response.await?.into_inner();
        match format {
            Format::Table => output::line(&format!("deleted: {}", response.deleted)),
            Format::Json => output::json(&mareedb_api::rest::DeleteRangeAnswer::from(response)),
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
        let response = connection
            .call(Repeat::Keyed(&key), |channel, timeout_ms| {
                let mut request = request.clone();
                request.timeout_ms = timeout_ms;
                async move { Connection::kv(channel).delete(request).await }
            })
            .await?
            .into_inner();
        let shown = match format {
            Format::Table if response.deleted => output::line("deleted"),
            Format::Table => output::line("there was no such key"),
            Format::Json => output::json(&DeleteAnswer::from(&response)),
        };
        let Some(receipt) = receipt else {
            return shown;
        };
        let deletion = OwnedWrite { key: request.key.into(), value: None };
        let writes = Vec::from_iter(response.deleted.then_some(deletion));
        receipt.save(&connection, response.revision(), writes, format).await?;
        shown
    }
}
