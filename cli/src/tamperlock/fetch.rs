//! Fetches checkpoints, receipts and proofs from a node. A malformed response counts as a broken proof.

use crate::failure::Failure;
use futures::{StreamExt, stream};
use mareedb_api::v1;
use mareedb_client::Connection;
use mareedb_client::Repeat;
use mareedb_trust::Hash;
use mareedb_trust::checkpoint::Checkpoint;
use mareedb_trust::evidence::{Evidence, Prefix, anchor_size};
use mareedb_trust::keys::Keys;
use mareedb_trust::leaf::Leaf;
use mareedb_trust::note::Note;
use mareedb_trust::receipt::Receipt;
use std::collections::BTreeSet;
use std::fmt::Display;

/// The first partition, which is the only one until the keyspace is split.
pub const FIRST_PARTITION: u32 = 1;
const CONCURRENT_REQUESTS_MAX: usize = 16;

/// Returns the failure for a response that is malformed or fails verification.
pub fn invalid_response(connection: &Connection, reason: impl Display) -> Failure {
    Failure::InvalidProof(format!(
        "invalid response from {}: {reason}\nTry another node with --endpoint, \
         and check: maree-db-cli tamperlock status",
        connection.endpoint()
    ))
}

/// Runs a request for each item with bounded concurrency. Returns the results in the order of the items.
pub async fn concurrently<T, R>(items: impl IntoIterator<Item = T>, request: impl AsyncFn(T) -> R) -> Vec<R> {
    let requests = stream::iter(items).map(|item| request(item));
    requests.buffered(CONCURRENT_REQUESTS_MAX).collect().await
}

/// Fetches a group's current checkpoint and the IDs of all partitions. The checkpoint is verified against the keys in
/// the response.
pub async fn checkpoint(connection: &Connection, group: u32) -> Result<(Evidence, BTreeSet<u32>), Failure> {
    let call = connection.call(Repeat::Read, async |channel, timeout_ms| {
        let group = Some(group.into());
        let request = v1::CheckpointRequest { group, timeout_ms };
        Connection::trust(channel).checkpoint(request).await
    });
    let response = call.await?.into_inner();
    let evidence = verified(&response, Some(group), None).map_err(|reason| invalid_response(connection, reason))?;
    let partitions = response.partitions.iter().filter_map(|id| u32::try_from(*id).ok());
    Ok((evidence, partitions.collect()))
}

/// Adds the current checkpoints of the other `groups` to `evidence`. Returns a failure for each one that is missing.
pub async fn add_others(connection: &Connection, evidence: &mut Evidence, mut groups: BTreeSet<u32>) -> Vec<Failure> {
    groups.remove(&group_of(evidence));
    let mut failures = Vec::new();
    for other in concurrently(groups, async |group| checkpoint(connection, group).await).await {
        match other {
            Ok((other, _)) => evidence.others.push(other),
            Err(failure) => failures.push(failure),
        }
    }
    failures
}

/// Returns the group of a checkpoint that was fetched from a node or loaded from a file.
pub fn group_of(evidence: &Evidence) -> u32 {
    evidence.checkpoint().group().expect("the origin was validated when the checkpoint was fetched or loaded")
}

/// Fetches the receipt for a revision and verifies it against the keys in the response. The receipt does not yet
/// include the written keys and values.
///
/// Without a `group`, `key` identifies the partition and must be a key that the revision wrote. If it is empty, the
/// node searches all partitions.
pub async fn receipt(
    connection: &Connection,
    group: Option<u32>,
    revision: u64,
    key: &[u8],
) -> Result<Evidence, Failure> {
    let call = connection.call(Repeat::Read, async |channel, timeout_ms| {
        let request =
            v1::ReceiptRequest { group: group.map(u64::from), key: key.to_vec().into(), revision, timeout_ms };
        Connection::trust(channel).receipt(request).await
    });
    let response = call.await?.into_inner();
    verified_receipt(response, group, revision).map_err(|reason| invalid_response(connection, reason))
}

/// Moves a receipt to the current checkpoint. [`receipt`] may return any checkpoint that includes the write, even an
/// old one.
pub async fn refresh_receipt(connection: &Connection, old: Evidence) -> Result<Evidence, Failure> {
    let (mut current, _) = checkpoint(connection, group_of(&old)).await?;
    let mut receipt = old.receipt.expect("the evidence was fetched as a receipt");
    let (index, tree) = (receipt.leaf, current.checkpoint());
    let call = connection.call(Repeat::Read, async |channel, timeout_ms| {
        let request = v1::ProofRequest { group: tree.group().map(u64::from), index, size: tree.size, timeout_ms };
        Connection::trust(channel).proof(request).await
    });
    let response = call.await?.into_inner();
    receipt.path = hashes(&response.path).map_err(|reason| invalid_response(connection, reason))?;
    receipt.verify(tree).map_err(|reason| invalid_response(connection, reason))?;
    current.receipt = Some(receipt);
    Ok(current)
}

/// Fetches the root of the checkpoint's first `size` leaves and its consistency proof. The caller must verify it.
pub async fn prefix(connection: &Connection, size: u64, tree: &Checkpoint) -> Result<Prefix, Failure> {
    let call = connection.call(Repeat::Read, async |channel, timeout_ms| {
        let request =
            v1::ConsistencyRequest { group: tree.group().map(u64::from), from: size, to: tree.size, timeout_ms };
        Connection::trust(channel).consistency(request).await
    });
    let response = call.await?.into_inner();
    let malformed = |reason| invalid_response(connection, reason);
    Ok(Prefix {
        size,
        root: hash(&response.from_root).map_err(malformed)?,
        path: hashes(&response.path).map_err(malformed)?,
    })
}

/// Adds the anchors, which keep a file verifiable after the leaves of its checkpoints have been pruned.
pub async fn add_anchors(connection: &Connection, evidence: &mut Evidence) -> Result<(), Failure> {
    let add = async |evidence: &mut Evidence| {
        let checkpoint = evidence.checkpoint();
        if let Some(size) = anchor_size(checkpoint.size) {
            let anchor = prefix(connection, size, checkpoint).await?;
            anchor.verify(checkpoint).map_err(|reason| invalid_response(connection, reason))?;
            evidence.anchor = Some(anchor);
        }
        Ok(())
    };
    add(evidence).await?;
    concurrently(&mut evidence.others, add).await.into_iter().collect()
}

fn verified_receipt(response: v1::Receipt, group: Option<u32>, revision: u64) -> Result<Evidence, String> {
    let receipt = Receipt {
        revision,
        writes: None,
        leaf: response.leaf,
        data: Leaf::decode(&response.data).ok_or("the leaf has an unknown format")?,
        path: hashes(&response.path)?,
    };
    let signed = v1::Checkpoint {
        checkpoint: response.checkpoint,
        keys: response.keys,
        voters: response.voters,
        partitions: Vec::new(),
    };
    verified(&signed, group, Some(receipt))
}

fn verified(response: &v1::Checkpoint, group: Option<u32>, receipt: Option<Receipt>) -> Result<Evidence, String> {
    let note = response.checkpoint.parse::<Note>();
    let keys = Keys::parse(&response.keys, response.voters.into());
    let evidence = Evidence {
        note: note.map_err(|reason| format!("the checkpoint is malformed: {reason}"))?,
        keys: Some(keys.map_err(|reason| format!("the keys are malformed: {reason}"))?),
        anchor: None,
        receipt,
        others: Vec::new(),
    };
    let found = evidence.checkpoint().group();
    if found.is_none() || group.is_some() && found != group {
        let origin = &evidence.checkpoint().origin;
        return Err(format!("the checkpoint is for {origin}, which was not requested"));
    }
    evidence.verify().map_err(|reason| reason.to_string())?;
    Ok(evidence)
}

fn hash(bytes: &[u8]) -> Result<Hash, String> {
    let wrong_length = |_| format!("the proof contains a hash of {} bytes", bytes.len());
    bytes.try_into().map_err(wrong_length)
}

fn hashes(path: &[impl AsRef<[u8]>]) -> Result<Vec<Hash>, String> {
    path.iter().map(|bytes| hash(bytes.as_ref())).collect()
}
