//! Serves chain calls from the local gateway and chain requests from other nodes.

use super::cosign::{Signatories, cosign, countersign};
use super::{Group, Member, RootError, unexpected};
use crate::messages::tamperlock::{ChainRequest, ChainResponse};
use crate::raft::network::snapshot_chunk_bytes;
use mareedb_ipc::wire::stable::tamperlock::OperatorOrder;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::tamperlock::{
    ChainCall, ChainError, ChainQuery, ChainQueryResponse, ChainReply, IntegrityChange,
};
use mareedb_ipc::wire::{NodeId, Revision};
use std::time::Duration;

/// How long a checkpoint waits for signatures beyond a majority. A client with an outdated member list needs them.
const ALL_SIGNATURES: Duration = Duration::from_millis(250);
/// Timeout for forwarding an operator's order to another node, which persists it.
const ORDER_TIMEOUT: Duration = Duration::from_secs(4);

/// Serves a call from gatewayd.
///
/// # Errors
/// See [`ChainError`].
pub async fn call(group: &Group, signatories: Option<&Signatories>, call: ChainCall) -> Result<ChainReply, ChainError> {
    match call {
        ChainCall::Query(query) => group.query(query).await.map(ChainReply::Query),
        ChainCall::Checkpoint { min_index } => {
            let head = group.head(ChainQuery::Newest { min_index }).await?;
            let cosigned = cosign(group, signatories, head, ALL_SIGNATURES).await?;
            Ok(ChainReply::Checkpoint(cosigned))
        }
        ChainCall::Receipt { revision } => receipt(group, signatories, revision).await,
        ChainCall::Order { node, order } => {
            check_order(group, node, order)?;
            let result = if node == group.me {
                execute_order(group, order).await
            } else {
                let pending = group.call_peer(node, ChainRequest::Order(order), ORDER_TIMEOUT);
                pending.await.map(drop)
            };
            result.map_err(ChainError::NotReady)?;
            Ok(ChainReply::Done)
        }
    }
}

/// Builds a write's receipt. It covers the tree that ends at the write's leaf, which the replicas in the write's quorum
/// can sign soonest.
async fn receipt(
    group: &Group,
    signatories: Option<&Signatories>,
    revision: Revision,
) -> Result<ChainReply, ChainError> {
    let other = |response| ChainError::NotReady(unexpected(&response));
    let leaf = match group.query(ChainQuery::Find { revision }).await? {
        ChainQueryResponse::Found(leaf) => leaf,
        response => return Err(other(response)),
    };
    let size = leaf + 1;
    let inclusion = match group.query(ChainQuery::Inclusion { leaf, size }).await? {
        ChainQueryResponse::Inclusion(inclusion) => inclusion,
        response => return Err(other(response)),
    };
    let cosigned = cosign(group, signatories, inclusion.head, Duration::ZERO).await?;
    Ok(ChainReply::Receipt(inclusion, cosigned))
}

/// Validates an operator's order. A rebuild that cannot finish is rejected, since it would only take a replica out of
/// service.
fn check_order(group: &Group, node: NodeId, order: OperatorOrder) -> Result<(), ChainError> {
    let invalid = |reason: &str| Err(ChainError::Invalid(reason.into()));
    let Some(target) = group.member(node) else {
        return invalid("that node has no replica of the group");
    };
    if group.byzantine_max > 0 && node != group.me {
        return invalid("in BFT mode a node accepts this command only from its own operator: run this on that node");
    }
    if group.byzantine_max > 0 && matches!(order, OperatorOrder::Rebuild(order) if order.from.is_some()) {
        return invalid("in BFT mode no single node is trusted as a source: omit the source");
    }
    let OperatorOrder::Rebuild(order) = order else {
        if target.report.as_ref().is_some_and(|it| it.head.is_none()) {
            return invalid("the replica's files cannot be opened: rebuild it instead");
        }
        return Ok(());
    };
    let others = group.members.iter().filter(|member| member.node != node);
    let witnesses = others.clone().filter_map(Member::witness_report).count();
    match order.from.map(|from| others.clone().find(|it| it.node == from)) {
        _ if group.members.len() == 1 => invalid("no other node has a replica to rebuild from"),
        Some(None) => invalid("the source must be another node that has a replica"),
        // The source may have just been released from quarantine.
        Some(Some(source)) if source.healthy_report().is_none() => {
            Err(ChainError::NotReady(format!("{} is not responding or is in quarantine", source.name)))
        }
        None if witnesses < super::majority(&group.members) => {
            invalid("the other healthy replicas do not form a majority: specify the node to rebuild from")
        }
        _ => Ok(()),
    }
}

async fn execute_order(group: &Group, order: OperatorOrder) -> Result<(), String> {
    let change = StorageRequest::ChangeIntegrity {
        group: group.id,
        tree: group.status().await?.tree,
        change: IntegrityChange::Order(order),
    };
    group.storage(change).await.map(drop)
}

/// Serves a request from another node.
///
/// # Errors
/// Returns the reason if the request is rejected.
pub async fn request(group: &Group, request: ChainRequest) -> Result<ChainResponse, String> {
    let request = match request {
        ChainRequest::Root { size } => {
            return match group.own_root(size).await {
                Ok(root) => Ok(ChainResponse::Root { signed: root.signed, is_unconfirmed: root.is_unconfirmed }),
                Err(RootError::Pruned) => Ok(ChainResponse::Pruned),
                Err(RootError::Failed(reason)) => Err(reason),
            };
        }
        ChainRequest::Order(order) => {
            return execute_order(group, order).await.map(|()| ChainResponse::Done);
        }
        ChainRequest::Countersign { signed, .. } => {
            return countersign(group, &signed).map(ChainResponse::Countersigned);
        }
        ChainRequest::OpenSnapshot => StorageRequest::OpenSnapshot { group: group.id },
        ChainRequest::ReadSnapshot { snapshot: copy, cursor } => {
            StorageRequest::ReadSnapshot { snapshot: copy, cursor, max_bytes: snapshot_chunk_bytes(&group.rpc) }
        }
        ChainRequest::CloseSnapshot { snapshot: copy } => StorageRequest::CloseSnapshot { snapshot: copy },
    };
    match group.storage(request).await? {
        StorageResponse::Opened { snapshot, meta } => {
            let chain = group.status().await?.chain.ok_or("the source replica has no chain")?;
            let entries = meta.last_applied.map_or(0, |last| last.index + 1);
            Ok(ChainResponse::Opened { snapshot, meta, size: entries.saturating_sub(chain.first_index) })
        }
        StorageResponse::Chunk(chunk) => Ok(ChainResponse::Chunk(chunk)),
        StorageResponse::Done => Ok(ChainResponse::Done),
        other => Err(unexpected(&other)),
    }
}
