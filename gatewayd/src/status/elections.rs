//! Builds the response to `GET /v1/cluster/elections`.

use crate::router::Router;
use futures::StreamExt;
use mareedb_api::{ApiError, v1};
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::stable::command::{Cause, Election};
use mareedb_ipc::wire::view::ClusterView;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of elections in a response.
const ITEMS_MAX: usize = 1_000;
/// Maximum number of groups that are read concurrently.
const READS_MAX: usize = 32;
/// Time limit for the reads, even if the request's deadline is later.
const READ_LIMIT: Duration = Duration::from_secs(2);

/// Returns the recent elections of all groups known to this node, newest first.
///
/// # Errors
/// Returns `NOT_READY` if the cluster is forming or the node's replicas are starting.
pub async fn elections(router: &Router, deadline: Instant) -> Result<v1::ElectionsResponse, ApiError> {
    let deadline = deadline.min(Instant::now() + READ_LIMIT);
    let view = router.view().filter(|view| !view.groups.is_empty());
    let view = view.ok_or_else(|| router.not_ready())?;
    let mut items = Vec::new();
    // BFT mode has no elections.
    let groups = view.groups.iter().filter(|_| !router.is_bft());
    let reads: Vec<_> =
        groups.map(|group| async move { (group, router.elections_of(group, deadline).await) }).collect();
    let mut reads = futures::stream::iter(reads).buffer_unordered(READS_MAX);
    while let Some((group, elections)) = reads.next().await {
        items.extend(elections?.into_iter().map(|(at, election)| v1::Election {
            at_unix_ms: at.unix_ms(),
            group: group.id.0.into(),
            term: election.term,
            leader: node_name(&view, election.node),
            reason: reason(&view, &election),
        }));
    }
    items.sort_by_key(|election| std::cmp::Reverse((election.at_unix_ms, election.group)));
    items.truncate(ITEMS_MAX);
    Ok(v1::ElectionsResponse { items })
}

/// Returns the placeholder for the name of a removed node.
pub(crate) fn removed_node(id: u64) -> String {
    format!("a removed node (id {id})")
}

fn node_name(view: &ClusterView, node: NodeId) -> String {
    match view.member(node) {
        Some(member) => member.name.clone(),
        None => removed_node(node.0),
    }
}

fn reason(view: &ClusterView, election: &Election) -> String {
    match election.cause {
        // These texts are the only form in which the API reports a cause, so programs may match them.
        Cause::NoLeader => "no leader was known".into(),
        // The node's own leadership expired, and no other node was leader in between.
        Cause::Silence(node) if node == election.node => "its leadership had lapsed".into(),
        Cause::Silence(node) => format!("nothing was heard of {}", node_name(view, node)),
        Cause::Refused(node) => format!("{} refused connections", node_name(view, node)),
        Cause::HandOver(node) if node == election.node => "its consensusd restarted".into(),
        Cause::HandOver(node) => format!("{} handed over", node_name(view, node)),
    }
}
