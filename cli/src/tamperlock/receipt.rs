//! Saves receipts, with the `--receipt` option of a write or afterwards with `tamperlock receipt`.

use super::fetch;
use super::files::OutputFile;
use super::report::{Claim, Report, SignedCheckpoint};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, readable};
use crate::partition::ETCD_GROUP;
use clap::Args;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_client::Connection;
use mareedb_client::Repeat;
use mareedb_trust::evidence::Evidence;
use mareedb_trust::receipt::{OwnedWrite, Receipt};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

const FILE_EXISTS_REMEDY: &str = "choose another file";

/// The `--receipt` option of `put`, `del` and `txn`.
#[derive(Args)]
pub struct ReceiptOption {
    /// Save proof that this write is in the history. The file must not exist. Exit code 13 means that the write
    /// succeeded without a receipt.
    #[arg(long, value_name = "FILE")]
    receipt: Option<PathBuf>,
}

impl ReceiptOption {
    /// Checks that the receipt file can be created. Call this first, and do not send the write if it fails.
    pub fn prepare(self) -> Result<Option<PendingReceipt>, Failure> {
        let target = self.receipt.map(|path| OutputFile::new(path, FILE_EXISTS_REMEDY));
        Ok(target.transpose()?.map(PendingReceipt))
    }
}

/// The receipt for a write that is in flight.
pub struct PendingReceipt(OutputFile);

impl PendingReceipt {
    /// Fetches, verifies and saves the receipt after the write has succeeded.
    ///
    /// # Errors
    /// Returns only [`Failure::InvalidProof`] or [`Failure::ProofUnavailable`], so that scripts do not mistake the
    /// error for a failed write.
    pub async fn save(
        self,
        connection: &Connection,
        revision: u64,
        writes: Vec<OwnedWrite>,
        format: Format,
    ) -> Result<(), Failure> {
        let PendingReceipt(target) = self;
        let file = target.path().display();
        if writes.is_empty() {
            return Err(Failure::ProofUnavailable(format!(
                "the request succeeded but wrote nothing, so there is no receipt: {file} was not written"
            )));
        }
        let saved = async {
            let found = fetch::receipt(connection, None, revision, &writes[0].key).await?;
            let mut evidence = add_writes(connection, found, writes).await?;
            evidence.verify().map_err(|reason| fetch::invalid_response(connection, reason))?;
            fetch::add_anchors(connection, &mut evidence).await?;
            target.write(&evidence)
        };
        let succeeded = format!("the write succeeded with revision {revision}");
        match Box::pin(saved).await {
            Ok(()) => {
                if format == Format::Table {
                    // The caller reports errors on standard output.
                    let _ = output::line(&format!("Receipt: {file}"));
                }
                Ok(())
            }
            Err(Failure::InvalidProof(reason)) => Err(Failure::InvalidProof(format!(
                "{succeeded}, but its receipt is invalid and was not saved\n{reason}"
            ))),
            // There is no chain yet.
            Err(Failure::Api(error)) if error.code == ErrorCode::PreconditionFailed => {
                Err(Failure::ProofUnavailable(format!(
                    "{succeeded}, but it has no receipt\n{}",
                    Failure::Api(error).text().trim_start_matches("error: ").trim_end()
                )))
            }
            Err(other) => Err(Failure::ProofUnavailable(format!(
                "{succeeded}, but its receipt was not saved\n{}\
                 Do not retry the write. Fetch the receipt with: \
                 maree-db-cli tamperlock receipt {file} --revision {revision} --key KEY",
                other.text().trim_start_matches("error: ")
            ))),
        }
    }
}

/// Save the receipt for an earlier write.
#[derive(Args)]
pub struct ReceiptCommand {
    /// Output file, which must not exist.
    file: PathBuf,
    /// Key that the write put or deleted. Repeat for every key of a transaction. If omitted, the receipt does not
    /// include the written data.
    #[arg(long, required_unless_present = "revision")]
    key: Vec<OsString>,
    /// Revision that the write returned. Defaults to the latest change to the keys.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    revision: Option<u64>,
    /// The revision is one of the etcd API. To include the written data, list all of it with --put and --delete.
    #[arg(long, requires = "revision", conflicts_with = "key")]
    etcd: bool,
    /// Key and value that the etcd revision put. Can be repeated.
    #[arg(long, requires = "etcd", conflicts_with = "key", num_args = 2, value_names = ["KEY", "VALUE"])]
    #[arg(allow_hyphen_values = true)]
    put: Vec<OsString>,
    /// Key that the etcd revision deleted. Can be repeated.
    #[arg(long, requires = "etcd", conflicts_with = "key", value_name = "KEY")]
    delete: Vec<OsString>,
}

impl ReceiptCommand {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let target = OutputFile::new(self.file, FILE_EXISTS_REMEDY)?;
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
                .with_remedy("To get the receipt for a deletion, also specify its --revision.")
        })?;
        let key = current.first().map_or(&[][..], |(key, _)| key);
        let found = fetch::receipt(connection, self.etcd.then_some(ETCD_GROUP), revision, key).await?;
        // The anchor of a newer checkpoint is more likely to cover the write.
        let mut evidence = fetch::refresh_receipt(connection, found).await?;
        let puts = self.put.as_chunks().0.iter().map(|[key, value]| (key.clone(), Some(value.clone().into_vec())));
        let stated: BTreeMap<_, _> = puts.chain(self.delete.into_iter().map(|key| (key, None))).collect();
        let mut writes =
            Vec::from_iter(stated.into_iter().map(|(key, value)| OwnedWrite { key: key.into_vec(), value }));
        for (key, item) in current {
            writes.push(written_at(connection, key, item, revision).await?);
        }
        // The user supplied the keys, so a mismatch does not prove that the node is faulty.
        if !writes.is_empty() {
            let options = if self.etcd { "--put or --delete" } else { "--key" };
            evidence = Box::pin(add_writes(connection, evidence, writes)).await?;
            evidence.verify().map_err(|reason| {
                Failure::ProofUnavailable(format!(
                    "{reason}\nFor a transaction, specify every key that it put or deleted with {options}.\n\
                     If you did, the node's data differs from its history. Run: maree-db-cli tamperlock seal"
                ))
            })?;
        }
        fetch::add_anchors(connection, &mut evidence).await?;
        target.write(&evidence)?;
        let claim = Claim::new(&evidence);
        Report::for_saved_file(SignedCheckpoint::new(&evidence), claim, target.path()).show(format)
    }
}

fn receipt_of(evidence: &mut Evidence) -> &mut Receipt {
    evidence.receipt.as_mut().expect("the evidence was fetched as a receipt")
}

/// Adds the written keys and values to a receipt. If they are in several partitions, the result has a receipt from each.
/// The caller must verify it.
async fn add_writes(
    connection: &Connection,
    mut evidence: Evidence,
    mut writes: Vec<OwnedWrite>,
) -> Result<Evidence, Failure> {
    receipt_of(&mut evidence).writes = Some(writes.clone());
    if writes.len() == 1 || fetch::group_of(&evidence) == ETCD_GROUP || evidence.verify().is_ok() {
        return Ok(evidence);
    }
    let revision = receipt_of(&mut evidence).revision;
    writes.sort_by(|a, b| a.key.cmp(&b.key));
    let mut parts = Vec::new();
    while !writes.is_empty() {
        let (part, count) = first_part(connection, revision, &writes).await?;
        if parts.is_empty() && count == writes.len() {
            return Ok(evidence);
        }
        let mut part = fetch::refresh_receipt(connection, part).await?;
        receipt_of(&mut part).writes = Some(writes.drain(..count).collect());
        parts.push(part);
    }
    let first = parts.remove(0);
    Ok(Evidence { others: parts, ..first })
}

/// Returns the receipt for the first of the sorted `writes`, and the number of them that share its leaf. The current
/// boundaries do not show that, because partitions may have been split since.
async fn first_part(
    connection: &Connection,
    revision: u64,
    writes: &[OwnedWrite],
) -> Result<(Evidence, usize), Failure> {
    let mut part = fetch::receipt(connection, None, revision, &writes[0].key).await?;
    let (mut inside, mut outside) = (1, writes.len());
    while inside < outside {
        let middle = usize::midpoint(inside, outside);
        let mut other = fetch::receipt(connection, None, revision, &writes[middle].key).await?;
        if receipt_of(&mut other).data == receipt_of(&mut part).data {
            inside = middle + 1;
        } else {
            outside = middle;
        }
    }
    Ok((part, inside))
}

/// Returns the put or deletion that `revision` applied to a key. Reads an old version only if `current` is not
/// sufficient, because nodes retain old versions for a short time.
async fn written_at(
    connection: &Connection,
    key: Vec<u8>,
    current: Option<v1::Item>,
    revision: u64,
) -> Result<OwnedWrite, Failure> {
    let item = match current {
        Some(item) if item.mod_revision <= revision => Some(item),
        _ => get(connection, &key, revision).await?,
    };
    if item.as_ref().is_some_and(|item| item.mod_revision != revision) {
        let reason = format!("revision {revision} did not write '{}'", readable(&key));
        let remedy = "Specify only keys that were changed by the same write.";
        return Err(ApiError::new(ErrorCode::NotFound, reason).with_remedy(remedy).into());
    }
    let value = item.map(|item| item.value.into());
    Ok(OwnedWrite { key, value })
}

/// Reads a key at `revision`, or at the latest revision if that is 0.
async fn get(connection: &Connection, key: &[u8], revision: u64) -> Result<Option<v1::Item>, Failure> {
    let call = connection.call(Repeat::Read, async |channel, timeout_ms| {
        let request = v1::GetRequest { key: key.to_vec().into(), revision, timeout_ms, ..v1::GetRequest::default() };
        Connection::kv(channel).get(request).await
    });
    Ok(call.await?.into_inner().item)
}
