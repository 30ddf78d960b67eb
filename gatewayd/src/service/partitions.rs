//! Partition administration (docs/partitions.md), shared by REST and gRPC: listing, splitting and moving.

use crate::auth::{Caller, ReadConsistency, Requirement};
use crate::router::Router;
use crate::service::cluster::ClusterAdmin;
use crate::service::kv::remaining_ms;
use crate::text::display_key;
use crate::view::{count_voters, node_name};
use bytes::Bytes;
use mareedb_api::values::Power;
use mareedb_api::{ApiError, ErrorCode, SCHEMA_VERSION, v1};
use mareedb_ipc::wire::stable::members::MembersAction;
use mareedb_ipc::wire::stable::partition::{BOUNDARY_BYTES_MAX, PartitionAction};
use mareedb_ipc::wire::view::{ClusterView, GroupView};
use mareedb_ipc::wire::{ETCD_GROUP, GroupId, NodeId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum time to wait for this node's view to reflect a completed change.
const VIEW_TIMEOUT: Duration = Duration::from_secs(1);

fn status(view: &ClusterView, group: &GroupView) -> v1::PartitionStatus {
    let name = |node: &NodeId| node_name(view, *node);
    let names = |is_voter: bool| {
        group.replicas.iter().filter(|(.., votes)| *votes == is_voter).map(|(_, node, _)| name(node)).collect()
    };
    let partition = group.partition.clone().unwrap_or_default();
    let state = match () {
        () if group.leader.is_none() && view.bft.is_none() => "no_leader",
        () if partition.is_splitting => "splitting",
        () if !partition.arriving.is_empty() || !partition.leaving.is_empty() => "moving",
        () if partition.is_sweeping => "sweeping",
        () if partition.is_asleep => "asleep",
        () => "serving",
    };
    let (available, quorum) = count_voters(view, group, |member| member.online && !member.disk_stalled);
    v1::PartitionStatus {
        id: group.id.0.into(),
        start: group.range.start.clone(),
        end: group.range.end.clone(),
        leader: group.leader.as_ref().map(name),
        preferred_leader: partition.preferred_leader.as_ref().map(name),
        bytes: partition.bytes,
        voters: names(true),
        learners: names(false),
        arriving: partition.arriving.iter().map(name).collect(),
        leaving: partition.leaving.iter().map(name).collect(),
        state: state.into(),
        failures_tolerated: u32::try_from(available.saturating_sub(quorum)).unwrap_or(u32::MAX),
        replicas_pinned: partition.are_replicas_pinned,
        leader_pinned: partition.is_leader_pinned,
        waiting_transactions: partition.waiting_transactions,
    }
}

pub(crate) fn list(router: &Router) -> Result<v1::PartitionList, ApiError> {
    list_with_view(router).map(|(list, _)| list)
}

/// Returns the list of partitions, and the view that it describes.
pub(super) fn list_with_view(router: &Router) -> Result<(v1::PartitionList, Arc<ClusterView>), ApiError> {
    let view = router.view().filter(|view| view.has_metadata && !view.partitions().is_empty());
    let view = view.ok_or_else(|| router.not_ready())?;
    let settings = view.partition_settings;
    let list = v1::PartitionList {
        schema_version: SCHEMA_VERSION,
        placement: if settings.spread.is_some() { "spread" } else { "everywhere" }.into(),
        replication_factor: settings.spread,
        split_bytes: settings.split_bytes,
        differing_nodes: view.other_settings.iter().map(|(node, _)| node_name(&view, *node)).collect(),
        partitions: view.partitions().iter().map(|group| status(&view, group)).collect(),
        etcd: view.group(ETCD_GROUP).map(|group| status(&view, group)),
    };
    Ok((list, view))
}

/// Sends an action to the coordinator and waits briefly until this node's view reflects it.
pub(super) async fn change(
    cluster: &ClusterAdmin,
    caller: &Caller,
    action: PartitionAction,
    timeout_ms: u64,
    is_visible: impl Fn(&v1::PartitionStatus) -> bool,
) -> Result<v1::PartitionList, ApiError> {
    let deadline = cluster.router.deadline(timeout_ms)?;
    if !cluster.router.is_bft() {
        cluster.router.await_metadata(deadline).await?;
    }
    cluster.change_members(caller, MembersAction::Partition(action), deadline).await?;
    let until = deadline.min(Instant::now() + VIEW_TIMEOUT);
    loop {
        let (list, view) = list_with_view(&cluster.router)?;
        if list.partitions.iter().chain(&list.etcd).any(&is_visible) || Instant::now() >= until {
            return Ok(list);
        }
        cluster.router.wait_for_view_after(Some(&view), VIEW_TIMEOUT, until).await;
    }
}

/// Rejects a split that the partition would reject, before the coordinator assigns an id that can never be reused. If
/// the check does not complete by `deadline`, the decision is left to the partition.
async fn check_split(router: &Router, at: &Bytes, deadline: Instant) -> Result<(), ApiError> {
    let parent = router.partition_of(at);
    if !router.is_bft()
        && parent.range.start != at
        && router.leader_of(parent.group).is_ok()
        && router.status_of(&parent, ReadConsistency::Linearizable, deadline).await.is_ok_and(|it| it.is_restoring)
    {
        let reason = format!("a restore is in progress; nothing was split at {}", display_key(at));
        return Err(ApiError::new(ErrorCode::PreconditionFailed, reason)
            .with_remedy("Try again after the restore has finished."));
    }
    Ok(())
}

pub(crate) async fn split(
    cluster: &ClusterAdmin,
    caller: &Caller,
    request: v1::SplitRequest,
) -> Result<v1::PartitionList, ApiError> {
    let at = request.key;
    if !(1..=BOUNDARY_BYTES_MAX).contains(&at.len()) {
        let reason = format!("the split key has {} bytes, but must have 1 to {BOUNDARY_BYTES_MAX}", at.len());
        return Err(ApiError::bad_request(reason)
            .with_remedy("The split key does not have to exist, so you can use a prefix of a longer key."));
    }
    let deadline = cluster.router.deadline(request.timeout_ms)?;
    let halfway = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
    check_split(&cluster.router, &at, halfway).await?;
    change(cluster, caller, PartitionAction::Split { at: at.clone() }, remaining_ms(deadline), |it| it.start == at)
        .await
}

pub(crate) async fn move_partition(
    cluster: &ClusterAdmin,
    caller: &Caller,
    request: v1::MoveRequest,
) -> Result<v1::PartitionList, ApiError> {
    let v1::MoveRequest { id, from, to, leader, unpin, timeout_ms, recover, lost } = request;
    // The route has checked only this node's policy, which is all there is while the meta group has no majority.
    if !(recover && id == 0) {
        let (operator, deadline) = (Requirement::Privilege(Power::Operator), cluster.router.deadline(timeout_ms)?);
        cluster.router.allow(caller, "operator", operator, ReadConsistency::Linearizable, deadline).await?;
    }
    let group = GroupId(u32::try_from(id).map_err(|_| ApiError::bad_request(format!("invalid partition id: {id}")))?);
    let action = match (from.is_empty(), to.is_empty(), leader.is_empty(), unpin) {
        (true, true, true, false) if recover => PartitionAction::Recover { group, lost },
        _ if recover || !lost.is_empty() => {
            return Err(ApiError::bad_request("a recovery takes only `recover` and `lost`"));
        }
        (false, false, true, false) => PartitionAction::Move { group, from, to: to.clone() },
        (true, true, false, false) => PartitionAction::Lead { group, node: leader.clone() },
        (true, true, true, true) => PartitionAction::Unpin { group },
        _ => {
            return Err(ApiError::bad_request(
                "a move requires exactly one of: `from` with `to`, `leader`, or `unpin`",
            ));
        }
    };
    let is_visible = |it: &v1::PartitionStatus| {
        let has_replica = it.replicas_pinned && (it.arriving.contains(&to) || it.voters.contains(&to));
        recover
            || it.id == id
                && (has_replica
                    || it.preferred_leader.as_ref() == Some(&leader)
                    || (unpin && !it.replicas_pinned && !it.leader_pinned))
    };
    change(cluster, caller, action, timeout_ms, is_visible).await
}
