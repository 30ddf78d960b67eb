//! Serves the checkpoints, receipts, proofs and tiles with which clients verify the history.

use super::{formed_view, group_of, signed_notes};
use crate::auth::{Caller, ReadConsistency, Requirement};
use crate::router::{PartitionRef, Router};
use bytes::{BufMut, Bytes};
use mareedb_api::keys::next_key;
use mareedb_api::values::Power;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_ipc::wire::stable::tamperlock::Hash;
use mareedb_ipc::wire::tamperlock::{ChainCall, ChainQuery, ChainQueryResponse, ChainReply};
use mareedb_ipc::wire::view::{ClusterView, GroupView};
use mareedb_ipc::wire::{ETCD_GROUP, GroupId, Revision};
use mareedb_trust::leaf::LEAF_BYTES;
use mareedb_trust::tiles::{HEIGHT, WIDTH};
use tokio::time::Instant;

/// Returns a chain head that covers all acknowledged writes and is signed by a majority of the voters.
pub(crate) async fn checkpoint(
    router: &Router,
    caller: &Caller,
    request: v1::CheckpointRequest,
) -> Result<v1::Checkpoint, ApiError> {
    let deadline = router.deadline(request.timeout_ms)?;
    let view = formed_view(router)?;
    let group = group_of(&view, request.group)?;
    router.allow_chain(caller, group, deadline).await?;
    if router.is_partitioned() {
        let ranges = ranges_of(&view, |partition| partition.id == group);
        router.finish_transactions(&ranges, deadline).await?;
    }
    let ChainReply::Checkpoint(signed) = router.request_checkpoint(group, deadline).await? else {
        return Err(unexpected());
    };
    // The checkpoint lists the partitions, and clients verify only those.
    let view = router.await_metadata(deadline).await?;
    let mut checkpoint = signed_notes::cosigned(&view, group, &signed);
    // Clients go on to request the checkpoint of every listed group, so omit one that would be denied.
    if view.group(ETCD_GROUP).is_some() {
        let proofs = Requirement::Privilege(Power::Proofs);
        let grant = router.allow(caller, "checkpoint", proofs, ReadConsistency::Local, deadline).await?;
        if grant.missing_permission(Requirement::EtcdProofs).is_none() {
            checkpoint.partitions.push(ETCD_GROUP.0.into());
        }
    }
    Ok(checkpoint)
}

/// Returns a write's leaf and the proof of its inclusion in a checkpoint.
pub(crate) async fn receipt(
    router: &Router,
    caller: &Caller,
    request: v1::ReceiptRequest,
) -> Result<v1::Receipt, ApiError> {
    if request.revision == 0 {
        return Err(ApiError::bad_request("revision must not be 0: specify the revision from the write's response"));
    }
    let deadline = router.deadline(request.timeout_ms)?;
    match find_receipt(router, caller, &request, deadline).await {
        // The write may be part of a transaction that its partition has yet to apply.
        Err(error) if error.code == ErrorCode::NotFound && router.is_partitioned() => {
            let may_have_write = |partition: &GroupView| match request.group {
                Some(group) => group == u64::from(partition.id.0),
                None => request.key.is_empty() || partition.range.contains(&request.key),
            };
            let ranges = ranges_of(&*formed_view(router)?, may_have_write);
            router.finish_transactions(&ranges, deadline).await?;
            find_receipt(router, caller, &request, deadline).await
        }
        result => result,
    }
}

/// Returns the key ranges of the selected partitions.
fn ranges_of(view: &ClusterView, is_selected: impl Fn(&GroupView) -> bool) -> Vec<(Bytes, Bytes)> {
    let selected = view.partitions().iter().filter(|partition| is_selected(partition));
    selected.map(|partition| (partition.range.start.clone(), partition.range.end.clone())).collect()
}

async fn find_receipt(
    router: &Router,
    caller: &Caller,
    request: &v1::ReceiptRequest,
    deadline: Instant,
) -> Result<v1::Receipt, ApiError> {
    let view = formed_view(router)?;
    let revision = Revision(request.revision);
    let group = if request.group.is_none() && !router.is_bft() {
        partition_of_write(router, &request.key, revision, deadline).await?
    } else {
        group_of(&view, request.group)?
    };
    router.allow_chain(caller, group, deadline).await?;
    let reply = router.query_chain(group, ChainCall::Receipt { revision }, deadline);
    let ChainReply::Receipt(inclusion, signed) = reply.await? else {
        return Err(unexpected());
    };
    let signed = signed_notes::cosigned(&*router.await_metadata(deadline).await?, group, &signed);
    Ok(v1::Receipt {
        checkpoint: signed.checkpoint,
        keys: signed.keys,
        voters: signed.voters,
        leaf: inclusion.leaf,
        data: inclusion.data,
        path: inclusion.path.iter().map(hash).collect(),
    })
}

/// Finds the partition of a write by one of its keys, or by its revision if `key` is empty.
///
/// Writes to different partitions can have the same revision. A child continues its parent's chain, so both have the
/// writes from before the split.
async fn partition_of_write(
    router: &Router,
    key: &Bytes,
    revision: Revision,
    deadline: Instant,
) -> Result<GroupId, ApiError> {
    let range = [if key.is_empty() { Default::default() } else { (key.clone(), next_key(key)) }];
    // The linearizable read fails and is retried if this node has not yet learned of a split.
    let confirm = |part: PartitionRef| async move {
        router.status_of(&part, ReadConsistency::Linearizable, deadline).await.map(|_| part)
    };
    let parts = router.for_each_partition(&range, deadline, confirm).await?;
    if let [only] = &parts[..] {
        return Ok(only.group);
    }
    let mut found: Option<(GroupId, Hash)> = None;
    for group in parts.iter().map(|part| part.group) {
        let Some(root) = root_after_write(router, group, revision, deadline).await? else {
            continue;
        };
        if found.get_or_insert((group, root)).1 != root {
            let reason = format!("revision {revision} has writes in several partitions, each with a proof of its own");
            let remedy =
                "Select a proof by a key that was written. For maree-db-cli, list all written keys with --key.";
            return Err(ApiError::bad_request(reason).with_remedy(remedy));
        }
    }
    found.map(|(group, _)| group).ok_or_else(|| {
        ApiError::new(ErrorCode::NotFound, "no write has this revision")
            .with_remedy("Specify the revision from the write's response.")
    })
}

/// The root of the tree that ends with the write of this revision, or `None` if the group has no such write.
async fn root_after_write(
    router: &Router,
    group: GroupId,
    revision: Revision,
    deadline: Instant,
) -> Result<Option<Hash>, ApiError> {
    let query = |query| router.query_chain(group, ChainCall::Query(query), deadline);
    let leaf = match query(ChainQuery::Find { revision }).await {
        Ok(ChainReply::Query(ChainQueryResponse::Found(leaf))) => leaf,
        Ok(_) => return Err(unexpected()),
        Err(error) if error.code == ErrorCode::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    match query(ChainQuery::Head { size: leaf + 1 }).await? {
        ChainReply::Query(ChainQueryResponse::Head(head)) => Ok(Some(head.root)),
        _ => Err(unexpected()),
    }
}

/// Returns the proof that a leaf is included in the tree of the given size.
pub(crate) async fn proof(
    router: &Router,
    caller: &Caller,
    request: v1::ProofRequest,
) -> Result<v1::InclusionProof, ApiError> {
    let (leaf, size) = (request.index, request.size);
    if leaf >= size {
        return Err(ApiError::bad_request(format!(
            "index {leaf} is out of range for a tree of size {size}; leaves are numbered from 0"
        )));
    }
    let query = ChainQuery::Inclusion { leaf, size };
    match query_chain(router, caller, request.group, query, request.timeout_ms).await? {
        ChainQueryResponse::Inclusion(inclusion) => Ok(v1::InclusionProof {
            leaf: inclusion.leaf,
            data: inclusion.data,
            size: inclusion.head.size,
            root: hash(&inclusion.head.root),
            path: inclusion.path.iter().map(hash).collect(),
        }),
        _ => Err(unexpected()),
    }
}

/// Returns the proof that the tree of size `to` extends the tree of size `from`.
pub(crate) async fn consistency(
    router: &Router,
    caller: &Caller,
    request: v1::ConsistencyRequest,
) -> Result<v1::ConsistencyProof, ApiError> {
    let (from, to) = (request.from, request.to);
    if !(1..=to).contains(&from) {
        return Err(ApiError::bad_request(format!(
            "invalid tree sizes from={from} and to={to}: expected 1 <= from <= to"
        )));
    }
    let query = ChainQuery::Consistency { from, to };
    match query_chain(router, caller, request.group, query, request.timeout_ms).await? {
        ChainQueryResponse::Consistency { from, to, path } => Ok(v1::ConsistencyProof {
            from: from.size,
            from_root: hash(&from.root),
            to: to.size,
            to_root: hash(&to.root),
            path: path.iter().map(hash).collect(),
        }),
        _ => Err(unexpected()),
    }
}

/// Returns a hash tile or a leaf bundle in the C2SP tlog-tiles format.
pub(crate) async fn tile(router: &Router, caller: &Caller, request: v1::TileRequest) -> Result<v1::Tile, ApiError> {
    let width = match u64::from(request.width) {
        0 => WIDTH,
        width @ 1..=WIDTH => width,
        width => {
            let message = format!("width is {width}, but the limit is {WIDTH}");
            return Err(ApiError::bad_request(message));
        }
    };
    let tile = request.index;
    if size_for_tile(request.level.unwrap_or(0), tile, width).is_none() {
        let message = "the tile is beyond the maximum size of a chain";
        return Err(ApiError::new(ErrorCode::NotFound, message)
            .with_remedy("Request only tiles within the size of a checkpoint."));
    }
    let query = match request.level {
        Some(level) => ChainQuery::Hashes { level, tile, width },
        None => ChainQuery::Leaves { tile, width },
    };
    let ChainQueryResponse::Tile(data) = query_chain(router, caller, request.group, query, request.timeout_ms).await?
    else {
        return Err(unexpected());
    };
    let data = match request.level {
        Some(_) => data,
        None => bundle(&data),
    };
    Ok(v1::Tile { data })
}

/// Returns the smallest tree size that contains this tile, or `None` if that overflows a `u64`.
fn size_for_tile(level: u32, tile: u64, width: u64) -> Option<u64> {
    let leaves_per_hash = 1u64.checked_shl(level.checked_mul(HEIGHT)?)?;
    let hashes = tile.checked_mul(WIDTH)?.checked_add(width)?;
    hashes.checked_mul(leaves_per_hash)
}

/// Encodes leaves as a bundle, each with a length prefix.
fn bundle(leaves: &[u8]) -> Bytes {
    let length = u16::try_from(LEAF_BYTES).expect("the leaf length fits in a u16");
    let mut bundle = Vec::new();
    for leaf in leaves.as_chunks::<LEAF_BYTES>().0 {
        bundle.put_u16(length);
        bundle.put_slice(leaf);
    }
    bundle.into()
}

/// Queries this node's chain.
async fn query_chain(
    router: &Router,
    caller: &Caller,
    group: Option<u64>,
    query: ChainQuery,
    timeout_ms: u64,
) -> Result<ChainQueryResponse, ApiError> {
    let deadline = router.deadline(timeout_ms)?;
    let group = group_of(&*formed_view(router)?, group)?;
    router.allow_chain(caller, group, deadline).await?;
    let reply = router.query_chain(group, ChainCall::Query(query), deadline);
    match reply.await? {
        ChainReply::Query(response) => Ok(response),
        _ => Err(unexpected()),
    }
}

fn hash(hash: &Hash) -> Bytes {
    Bytes::copy_from_slice(hash)
}

fn unexpected() -> ApiError {
    let message = "consensusd returned an unexpected response type";
    ApiError::new(ErrorCode::NotReady, message).with_remedy("Retry on this node or another one.")
}
