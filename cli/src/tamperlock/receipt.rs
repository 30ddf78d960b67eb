//! Saves receipts: `--receipt` of a write, and the command `tamperlock receipt` for an earlier one.

use super::fetch;
use super::files::Target;
use super::report::{Claim, Report, Signed};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, readable};
use clap::Args;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_client::Connection;
use mareedb_client::Repeat;
use mareedb_trust::Broken;
use mareedb_trust::evidence::Evidence;
use mareedb_trust::receipt::Written;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

const OTHER_FILE: &str = "name another file";

/// The option of `put`, `del` and `txn`.
#[derive(Args)]
pub struct ReceiptOption {
    /// Saves the proof that this write is in the history; the file must not exist. Exit code 13: done, but without a receipt.
    #[arg(long, value_name = "FILE")]
    receipt: Option<PathBuf>,
}

impl ReceiptOption {
    /// To be called before the write, which is not sent if its receipt would have no place.
    pub fn prepare(self) -> Result<Option<Awaited>, Failure> {
        let target = self.receipt.map(|path| Target::new(path, OTHER_FILE));
        Ok(target.transpose()?.map(Awaited))
    }
}

/// The receipt of a write that is under way.
pub struct Awaited(Target);

impl Awaited {
    /// Gets, verifies and saves it, after the write has succeeded.
    ///
    /// # Errors
    /// Only [`Failure::Broken`] and [`Failure::Unproved`], so that no script takes the write for failed.
    pub async fn save(
        self,
        connection: &Connection,
        revision: u64,
        writes: Vec<Written>,
        format: Format,
    ) -> Result<(), Failure> {
        let Awaited(target) = self;
        let file = target.path().display();
        if writes.is_empty() {
            return Err(Failure::Unproved(format!(
                "the request succeeded and wrote nothing, so there is no receipt: {file} was not written"
            )));
        }
        let saved = async {
            let mut evidence = fetch::receipt(connection, revision, &writes[0].key).await?;
            add_writes(&mut evidence, writes).map_err(|why| fetch::bad_answer(connection, why))?;
            fetch::add_anchors(connection, &mut evidence).await?;
            target.write(&evidence)
        };
        let done = format!("the write succeeded with revision {revision}");
        match Box::pin(saved).await {
            Ok(()) => {
                if format == Format::Table {
                    // The caller reports a standard output that fails.
                    let _ = output::line(&format!("Receipt: {file}"));
                }
                Ok(())
            }
            Err(Failure::Broken(why)) => {
                Err(Failure::Broken(format!("{done}, but its receipt does not hold, and was not saved\n{why}")))
            }
            // There is no chain yet.
            Err(Failure::Api(error)) if error.code == ErrorCode::PreconditionFailed => Err(Failure::Unproved(format!(
                "{done}, but it has no receipt\n{}",
                Failure::Api(error).text().trim_start_matches("error: ").trim_end()
            ))),
            Err(other) => Err(Failure::Unproved(format!(
                "{done}, but its receipt was not saved\n{}\
                 Do not write again. Get it with: maree-db-cli tamperlock receipt {file} --revision {revision} --key KEY",
                other.text().trim_start_matches("error: ")
            ))),
        }
    }
}

/// Saves the receipt of an earlier write.
#[derive(Args)]
pub struct Earlier {
    /// The file, which must not exist.
    file: PathBuf,
    /// A key that it has put or deleted; repeatable, and a transaction needs all. Without it the receipt does not say what was written.
    #[arg(long, required_unless_present = "revision")]
    key: Vec<OsString>,
    /// The revision that it was answered with; without it the last change of the keys.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    revision: Option<u64>,
}

impl Earlier {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let target = Target::new(self.file, OTHER_FILE)?;
        let keys: BTreeSet<Vec<u8>> = self.key.into_iter().map(OsString::into_vec).collect();
        let mut current = Vec::new();
        for key in keys {
            let item = get(connection, &key, 0).await?;
            current.push((key, item));
        }
        let changes = current.iter().flat_map(|(_, item)| item);
        let last_change = changes.map(|item| item.mod_revision).max();
        let revision = self.revision.or(last_change).ok_or_else(|| {
            ApiError::new(ErrorCode::NotFound, "no such key exists")
                .with_remedy("For the receipt of a deletion, name its --revision, too.")
        })?;
        let key = current.first().map_or(&[][..], |(key, _)| key);
        let found = fetch::receipt(connection, revision, key).await?;
        // The later its checkpoint, the more likely its anchor covers the write.
        let mut evidence = fetch::renewed(connection, found).await?;
        let mut writes = Vec::new();
        for (key, item) in current {
            writes.push(written_at(connection, key, item, revision).await?);
        }
        // The keys are the user's guess: if they do not fit, that is no lie of the node.
        if !writes.is_empty() {
            add_writes(&mut evidence, writes).map_err(|why| {
                Failure::Unproved(format!(
                    "{why}\nOf a transaction, name each key that it has put or deleted with --key.\n\
                     If you have, the node's data differs from its history: maree-db-cli tamperlock seal"
                ))
            })?;
        }
        fetch::add_anchors(connection, &mut evidence).await?;
        target.write(&evidence)?;
        let claim = evidence.receipt.as_ref().map(Claim::of);
        Report::of_saved(Signed::of(&evidence), claim, target.path()).show(format)
    }
}

/// Makes a receipt say what was written, and verifies that.
fn add_writes(evidence: &mut Evidence, writes: Vec<Written>) -> Result<(), Broken> {
    let receipt = evidence.receipt.as_mut().expect("it was fetched as one");
    receipt.writes = Some(writes);
    receipt.verify(&evidence.note.checkpoint)
}

/// What a revision has left of a key. The past is read only if the `current` item does not tell: nodes keep it for a short time.
async fn written_at(
    connection: &Connection,
    key: Vec<u8>,
    current: Option<v1::Item>,
    revision: u64,
) -> Result<Written, Failure> {
    let item = match current {
        Some(item) if item.mod_revision <= revision => Some(item),
        _ => get(connection, &key, revision).await?,
    };
    if item.as_ref().is_some_and(|item| item.mod_revision != revision) {
        let why = format!("revision {revision} has not written '{}'", readable(&key));
        let remedy = "Name only keys of one write.";
        return Err(ApiError::new(ErrorCode::NotFound, why).with_remedy(remedy).into());
    }
    let value = item.map(|item| item.value.into());
    Ok(Written { key, value })
}

/// Reads a key as of a revision; 0: now.
async fn get(connection: &Connection, key: &[u8], revision: u64) -> Result<Option<v1::Item>, Failure> {
    let asked = connection.call(Repeat::Read, async |channel, timeout_ms| {
        let request = v1::GetRequest { key: key.to_vec().into(), revision, timeout_ms, ..v1::GetRequest::default() };
        Connection::kv(channel).get(request).await
    });
    Ok(asked.await?.into_inner().item)
}
