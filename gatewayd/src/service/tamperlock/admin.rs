//! TamperLock's operator commands: seal, rebuild, and release from quarantine.

use super::{formed_view, group_of};
use crate::router::{Router, if_metadata_is_known};
use crate::service::cluster::no_member;
use crate::view::is_quarantined;
use futures::{StreamExt, TryStreamExt, stream};
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_ipc::wire::stable::tamperlock::{OperatorOrder, RebuildOrder};
use mareedb_ipc::wire::tamperlock::{ChainCall, ChainView};
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, NodeId};
use tokio::time::Instant;

/// Maximum number of concurrent seal proposals.
const CONCURRENT_SEALS_MAX: usize = 64;

/// Starts a seal in each group that has a chain.
pub(crate) async fn seal(router: &Router, request: v1::SealRequest) -> Result<v1::SealResponse, ApiError> {
    let deadline = router.deadline(request.timeout_ms)?;
    router.await_metadata(deadline).await?;
    let groups = groups_where(&all_chains(router).await?, |_| true);
    let seals = groups.into_iter().map(|group| async move {
        let size = router.propose_seal(group, deadline).await?;
        let group = group.0.into();
        Ok::<_, ApiError>(v1::SealBegun { group, size })
    });
    let seals = stream::iter(seals).buffered(CONCURRENT_SEALS_MAX).try_collect().await?;
    Ok(v1::SealResponse { seals })
}

/// Instructs a node to rebuild its replica from another node.
pub(crate) async fn rebuild(router: &Router, request: v1::RebuildRequest) -> Result<v1::OrderResponse, ApiError> {
    let deadline = router.deadline(request.timeout_ms)?;
    let view = formed_view(router)?;
    let node = node_named(&view, &request.node)?;
    let from = match request.from.as_str() {
        "" => None,
        name => Some(node_named(&view, name)?),
    };
    if from == Some(node) {
        let message = format!("{} cannot be rebuilt from itself", request.node);
        return Err(ApiError::bad_request(message).with_remedy(
            "Choose another node as the source. To keep the replica unchanged, release it from quarantine instead.",
        ));
    }
    let is_suspect = |chain: &ChainView| is_quarantined(chain, node) || differs(chain, node);
    let has_keys = |chain: &ChainView| !chain.group.is_meta() && has_replica(chain, node);
    let chains = chains_of(router, node, request.group).await?;
    let mut groups = groups_where(&chains, is_suspect);
    if groups.is_empty() {
        groups = groups_where(&chains, has_keys);
    }
    if request.group.is_some() || groups.is_empty() {
        groups = vec![group_of(&view, request.group)?];
    }
    // Validate the source for all groups before sending any command.
    let is_source_missing = |chain: &&ChainView| {
        from.is_some_and(|from| !chain.group.is_meta() && groups.contains(&chain.group) && !has_replica(chain, from))
    };
    if let Some(chain) = chains.iter().find(is_source_missing) {
        let message =
            format!("{} has no replica of partition {}; nothing was changed", request.from, chain.group.label());
        return Err(ApiError::new(ErrorCode::PreconditionFailed, message).with_remedy(
            "Rebuild one group at a time, each from a node that has a replica of it (see maree-db-cli partition list).",
        ));
    }
    let order = OperatorOrder::Rebuild(RebuildOrder { from });
    send_order(router, &groups, ChainCall::Order { node, order }, deadline).await?;
    Ok(order_response(request.node, &groups))
}

/// Releases a node from quarantine without changing its replica.
pub(crate) async fn release(router: &Router, request: v1::ReleaseRequest) -> Result<v1::OrderResponse, ApiError> {
    let deadline = router.deadline(request.timeout_ms)?;
    let view = formed_view(router)?;
    let node = node_named(&view, &request.node)?;
    let mut groups = groups_where(&chains_of(router, node, request.group).await?, |chain| is_quarantined(chain, node));
    if request.group.is_some() {
        let named = group_of(&view, request.group)?;
        groups.retain(|group| *group == named);
    }
    if groups.is_empty() {
        let message = format!("{} is not in quarantine", request.node);
        let error = ApiError::new(ErrorCode::PreconditionFailed, message)
            .with_remedy("To see the state of each replica, run: maree-db-cli tamperlock status");
        return Err(if_metadata_is_known(&view, error));
    }
    let order = OperatorOrder::Release;
    send_order(router, &groups, ChainCall::Order { node, order }, deadline).await?;
    Ok(order_response(request.node, &groups))
}

fn node_named(view: &ClusterView, name: &str) -> Result<NodeId, ApiError> {
    if name.is_empty() {
        return Err(ApiError::bad_request("node is required: specify a member name"));
    }
    let member = view.member_named(name).ok_or_else(|| no_member(view, name))?;
    Ok(member.id)
}

/// Returns the chains of all groups, or an error if there are none.
async fn all_chains(router: &Router) -> Result<Vec<ChainView>, ApiError> {
    if router.calls().chains().is_empty() {
        return Err(router.no_chain());
    }
    Ok(router.all_chains().await)
}

/// Returns [`all_chains`] for a command to `node`. Fails if the state of a possibly affected replica is unknown,
/// because that replica could be the quarantined one.
async fn chains_of(router: &Router, node: NodeId, group: Option<u64>) -> Result<Vec<ChainView>, ApiError> {
    let chains = all_chains(router).await?;
    let unknown = chains.iter().filter(|chain| chain.is_unknown() && has_replica(chain, node)).map(|chain| chain.group);
    // After a start, this node's own replicas report one after another.
    let view = formed_view(router)?;
    let own = view.groups.iter().filter(|it| it.is_local() && view.me.id == Some(node)).map(|it| it.id);
    let unreported = own.filter(|id| chains.iter().all(|chain| chain.group != *id));
    if let Some(id) = unknown.chain(unreported).find(|id| group.is_none_or(|group| group == u64::from(id.0))) {
        let message = format!("no node has reported the state of partition {}; nothing was changed", id.label());
        return Err(ApiError::new(ErrorCode::NotReady, message)
            .with_remedy("Retry, use a node that has a replica of the partition, or specify another group."));
    }
    Ok(chains)
}

fn has_replica(chain: &ChainView, node: NodeId) -> bool {
    chain.replicas.iter().any(|replica| replica.node == node)
}

fn groups_where(chains: &[ChainView], predicate: impl Fn(&ChainView) -> bool) -> Vec<GroupId> {
    let chains = chains.iter().filter(|chain| predicate(chain));
    chains.map(|chain| chain.group).collect()
}

fn differs(chain: &ChainView, node: NodeId) -> bool {
    let mismatch = chain.mismatch.as_ref();
    mismatch.is_some_and(|mismatch| mismatch.nodes.contains(&node))
}

async fn send_order(router: &Router, groups: &[GroupId], order: ChainCall, deadline: Instant) -> Result<(), ApiError> {
    for group in groups {
        router.send_chain_command(*group, order, deadline).await?;
        tracing::info!(%group, ?order, "operator command accepted");
    }
    Ok(())
}

fn order_response(node: String, groups: &[GroupId]) -> v1::OrderResponse {
    let groups = groups.iter().map(|group| group.0.into()).collect();
    v1::OrderResponse { node, groups }
}
