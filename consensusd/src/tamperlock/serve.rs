//! Answers this node's gateway, and the requests of other nodes.

use super::cosign::{Signatories, cosign, countersign};
use super::{Group, Member, NoRoot, unexpected};
use crate::messages::tamperlock::{ChainRequest, ChainResponse};
use crate::raft::network::part_bytes;
use mareedb_ipc::wire::lasting::tamperlock::Order;
use mareedb_ipc::wire::storage::{StorageAnswer, StorageRequest};
use mareedb_ipc::wire::tamperlock::{ChainAnswer, ChainCall, ChainError, ChainQuery, ChainReply, StandingChange};
use mareedb_ipc::wire::{NodeId, Revision};
use std::time::Duration;

/// How long a checkpoint waits for the voters beyond a majority. A client that knows other members than today's needs their signatures.
const ALL_SIGNATURES: Duration = Duration::from_millis(250);
/// Time limit of an order to another node, which writes it to its disk.
const ORDER_LIMIT: Duration = Duration::from_secs(4);

/// Answers a call of gatewayd.
///
/// # Errors
/// See [`ChainError`].
pub async fn call(group: &Group, signatories: Option<&Signatories>, call: ChainCall) -> Result<ChainReply, ChainError> {
    match call {
        ChainCall::Query(query) => group.query(query).await.map(ChainReply::Answer),
        ChainCall::Checkpoint { min_index } => {
            let head = group.head(ChainQuery::Newest { min_index }).await?;
            let cosigned = cosign(group, signatories, head, ALL_SIGNATURES).await?;
            Ok(ChainReply::Checkpoint(cosigned))
        }
        ChainCall::Receipt { revision } => receipt(group, signatories, revision).await,
        ChainCall::Order { node, order } => {
            check_order(group, node, order)?;
            let done = if node == group.me {
                carry_out(group, order).await
            } else {
                let asked = group.ask(node, ChainRequest::Order(order), ORDER_LIMIT);
                asked.await.map(drop)
            };
            done.map_err(ChainError::NotReady)?;
            Ok(ChainReply::Done)
        }
    }
}

/// The receipt is for the tree that ends with the write's leaf: the replicas that have made its quorum can sign that first.
async fn receipt(
    group: &Group,
    signatories: Option<&Signatories>,
    revision: Revision,
) -> Result<ChainReply, ChainError> {
    let other = |answer| ChainError::NotReady(unexpected(&answer));
    let leaf = match group.query(ChainQuery::Find { revision }).await? {
        ChainAnswer::Found(leaf) => leaf,
        answer => return Err(other(answer)),
    };
    let size = leaf + 1;
    let inclusion = match group.query(ChainQuery::Inclusion { leaf, size }).await? {
        ChainAnswer::Inclusion(inclusion) => inclusion,
        answer => return Err(other(answer)),
    };
    let cosigned = cosign(group, signatories, inclusion.head, Duration::ZERO).await?;
    Ok(ChainReply::Receipt(inclusion, cosigned))
}

/// Refuses a rebuild that could not end: it would only take a copy out of service.
fn check_order(group: &Group, node: NodeId, order: Order) -> Result<(), ChainError> {
    let invalid = |why: &str| Err(ChainError::Invalid(why.into()));
    let Some(target) = group.member(node) else {
        return invalid("that node has no copy");
    };
    if group.liars > 0 && node != group.me {
        return invalid("in BFT mode a node takes orders from its own operator alone: run this on that node");
    }
    if group.liars > 0 && matches!(order, Order::Rebuild(order) if order.from.is_some()) {
        return invalid("in BFT mode no single node is believed: leave the source out");
    }
    let Order::Rebuild(order) = order else {
        if target.report.as_ref().is_some_and(|it| it.head.is_none()) {
            return invalid("its files cannot be opened: it has to be rebuilt");
        }
        return Ok(());
    };
    let others = group.members.iter().filter(|member| member.node != node);
    let witnesses = others.clone().filter_map(Member::witness_report).count();
    match order.from.map(|from| others.clone().find(|it| it.node == from)) {
        _ if group.members.len() == 1 => invalid("no other node has a copy"),
        Some(None) => invalid("the source has to be another node that has a copy"),
        // It may just have been released.
        Some(Some(source)) if source.sound_report().is_none() => {
            Err(ChainError::NotReady(format!("{} does not answer, or is in quarantine itself", source.name)))
        }
        None if witnesses < super::majority(&group.members) => {
            invalid("no majority of the copies is sound besides this one: name the node to copy from")
        }
        _ => Ok(()),
    }
}

async fn carry_out(group: &Group, order: Order) -> Result<(), String> {
    let change = StorageRequest::ChangeStanding {
        group: group.id,
        tree: group.status().await?.tree,
        change: StandingChange::Order(order),
    };
    group.storage(change).await.map(drop)
}

/// Answers a request of another node.
///
/// # Errors
/// Why it is refused.
pub async fn request(group: &Group, request: ChainRequest) -> Result<ChainResponse, String> {
    let request = match request {
        ChainRequest::Root { size } => {
            return match group.own_root(size).await {
                Ok(root) => Ok(ChainResponse::Root { signed: root.signed, is_unconfirmed: root.is_unconfirmed }),
                Err(NoRoot::Pruned) => Ok(ChainResponse::Pruned),
                Err(NoRoot::Failed(why)) => Err(why),
            };
        }
        ChainRequest::Order(order) => {
            return carry_out(group, order).await.map(|()| ChainResponse::Done);
        }
        ChainRequest::Countersign { signed, .. } => {
            return countersign(group, &signed).map(ChainResponse::Countersigned);
        }
        ChainRequest::OpenCopy => StorageRequest::OpenSnapshot { group: group.id },
        ChainRequest::ReadCopy { copy, cursor } => {
            StorageRequest::ReadSnapshot { snapshot: copy, cursor, max_bytes: part_bytes(&group.rpc) }
        }
        ChainRequest::CloseCopy { copy } => StorageRequest::CloseSnapshot { snapshot: copy },
    };
    match group.storage(request).await? {
        StorageAnswer::Opened { snapshot, meta } => {
            let chain = group.status().await?.chain.ok_or("it has no chain")?;
            let entries = meta.last_applied.map_or(0, |last| last.index + 1);
            Ok(ChainResponse::Opened { copy: snapshot, meta, size: entries.saturating_sub(chain.first_index) })
        }
        StorageAnswer::Chunk(chunk) => Ok(ChainResponse::Part(chunk)),
        StorageAnswer::Done => Ok(ChainResponse::Done),
        other => Err(unexpected(&other)),
    }
}
