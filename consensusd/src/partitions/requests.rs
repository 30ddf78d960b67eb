//! Validates operators' partition requests. A request is either rejected with a reason before anything changes, or
//! updates the metadata in one transaction.

use super::recovery::{self, Online};
use super::{Reports, capacity, splits};
use crate::members::requests::{precondition_failed, unknown_member};
use crate::members::{Metadata, Observations, PartitionRecord, Role};
use bytes::Bytes;
use mareedb_ipc::wire::stable::members::{MembersError, MembersErrorKind};
use mareedb_ipc::wire::stable::partition::{BOUNDARY_BYTES_MAX, PARTITIONS_MAX, PartitionAction, SplitRejection};
use mareedb_ipc::wire::{ETCD_GROUP, GroupId, NodeId};

/// The result of evaluating a request.
#[derive(Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a decision is returned once and never stored")]
pub enum Decision {
    /// The metadata already satisfies the request.
    Done,
    /// Writing this metadata satisfies the request.
    Write(Metadata),
    /// The request must wait for the described condition.
    Wait(String),
}

/// Evaluates a partition request.
///
/// # Errors
/// Returns an error if the request cannot be fulfilled.
pub fn evaluate(
    action: &PartitionAction,
    metadata: &Metadata,
    reports: &Reports<'_>,
    (observed, online): (&Observations, &Online<'_>),
) -> Result<Decision, MembersError> {
    let mut next = metadata.clone();
    match action {
        PartitionAction::Split { at } => return split(metadata, reports, observed, at),
        PartitionAction::Move { group, from, to } => {
            if let Some(condition) = move_replica(&mut next, *group, (from, to), observed)? {
                return Ok(Decision::Wait(condition));
            }
        }
        PartitionAction::Lead { group, node: name } => {
            let (node, record) = (node(metadata, name)?, record(&mut next, *group)?);
            if record.role(node) != Some(Role::Voter) {
                return Err(precondition_failed(
                    format!("{name} cannot lead partition {} because it is not one of its voters", group.label()),
                    LIST_REMEDY,
                ));
            }
            (record.leader, record.is_leader_pinned) = (Some(node), true);
        }
        PartitionAction::Recover { group, lost } => {
            let reported = observed.iter().filter_map(|(node, it)| Some((*node, &it.report.as_ref()?.obstacles)));
            let abstaining: Vec<_> =
                reported.filter(|(_, it)| it.abstains.contains(group)).map(|(node, _)| node).collect();
            next = recovery::start(metadata, reports, (online, &abstaining), *group, lost)?;
        }
        PartitionAction::Place { group, .. } if metadata.pending_child(*group).is_some() => {
            return Ok(Decision::Wait(format!("{group} to finish its split")));
        }
        PartitionAction::Place { group, nodes, pin } => place(&mut next, *group, nodes, *pin)?,
        // `etcd::create` writes the record.
        PartitionAction::CreateEtcd => {
            if metadata.partitions.get(&ETCD_GROUP).is_none_or(|record| record.is_pending) {
                return Ok(Decision::Wait("the etcd group to be created".into()));
            }
        }
        PartitionAction::Unpin { group } => {
            let record = record(&mut next, *group)?;
            (record.is_leader_pinned, record.are_replicas_pinned) = (false, false);
        }
    }
    Ok(if next == *metadata { Decision::Done } else { Decision::Write(next) })
}

const LIST_REMEDY: &str = "List the partitions and their nodes with maree-db-cli partition list.";

fn node(metadata: &Metadata, name: &str) -> Result<NodeId, MembersError> {
    Ok(metadata.by_name(name).ok_or_else(|| unknown_member(name))?.0)
}

pub(super) fn record(metadata: &mut Metadata, group: GroupId) -> Result<&mut PartitionRecord, MembersError> {
    let record = metadata.partitions.get_mut(&group).filter(|record| !record.is_pending);
    record.ok_or_else(|| {
        MembersError::new(MembersErrorKind::NotFound, format!("there is no partition {}", group.label()), LIST_REMEDY)
    })
}

fn split(
    metadata: &Metadata,
    reports: &Reports<'_>,
    observed: &Observations,
    at: &Bytes,
) -> Result<Decision, MembersError> {
    if !(1..=BOUNDARY_BYTES_MAX).contains(&at.len()) {
        return Err(split_error(at, SplitRejection::Outside));
    }
    if let Some((_, record)) = metadata.native_partitions().find(|(_, record)| record.start == at) {
        return Ok(if record.is_pending {
            Decision::Wait("the new partition to elect a leader".into())
        } else {
            Decision::Done
        });
    }
    if metadata.native_partitions().count() >= PARTITIONS_MAX {
        return Err(precondition_failed(
            format!("the cluster has reached the limit of {PARTITIONS_MAX} partitions"),
            "Let the partitions grow, or run a second cluster.",
        ));
    }
    capacity::check_split(metadata, observed, at)?;
    let mut next = metadata.clone();
    if splits::start(&mut next, reports, at) {
        return Ok(Decision::Write(next));
    }
    let parent = splits::partition_of(metadata, at).map_or(0, |(group, _)| group.0);
    Ok(Decision::Wait(format!("partition {parent} to have a leader and finish its current move or split")))
}

/// Builds the error for a rejected split at key `at`.
pub fn split_error(at: &[u8], reason: SplitRejection) -> MembersError {
    match reason {
        SplitRejection::Outside => precondition_failed(
            format!("the split key has {} bytes, but must have 1 to {BOUNDARY_BYTES_MAX}", at.len()),
            "Use a prefix of the key. The split key does not have to exist.",
        ),
        SplitRejection::Restoring => precondition_failed(
            format!("a restore is in progress; nothing was split at '{}'", at.escape_ascii()),
            "Try again after the restore has finished.",
        ),
        SplitRejection::OnExpiry => precondition_failed(
            format!(
                "a key on one side of '{}' writes to a key on the other side when it expires (on_expiry, put_back); \
                 nothing was split",
                at.escape_ascii()
            ),
            "Choose a split key that keeps both keys on the same side, or wait until such keys have expired.",
        ),
    }
}

fn place(metadata: &mut Metadata, group: GroupId, names: &[String], pin: bool) -> Result<(), MembersError> {
    let nodes = names.iter().map(|name| node(metadata, name)).collect::<Result<Vec<_>, _>>()?;
    if metadata.placement.spread.is_none() || nodes.is_empty() || nodes.iter().any(|it| !metadata.nodes[it].may_vote())
    {
        return Err(precondition_failed(format!("{group} cannot have its voters on these nodes"), LIST_REMEDY));
    }
    let mut placed = record(metadata, group)?.clone();
    placed.replicas.iter_mut().filter(|it| it.role == Role::Voter).for_each(|it| it.role = Role::Leaving);
    for node in nodes {
        placed.set_role(group, node, Role::Voter, &mut metadata.cluster.next_replica);
    }
    metadata.partitions.insert(group, PartitionRecord { are_replicas_pinned: pin, ..placed });
    Ok(())
}

/// Moves a voter between nodes in the metadata. Returns the condition to wait for if the move cannot start yet.
fn move_replica(
    metadata: &mut Metadata,
    group: GroupId,
    (from_name, to_name): (&str, &str),
    observed: &Observations,
) -> Result<Option<String>, MembersError> {
    let (from, to, id) = (node(metadata, from_name)?, node(metadata, to_name)?, group.label());
    let mut moved = record(metadata, group)?.clone();
    if metadata.placement.spread.is_none() {
        return Err(precondition_failed(
            "cannot move the replica: every node already has a replica of every partition",
            "To move the leader, run: maree-db-cli partition move ID --leader NODE. To spread replicas, set \
             cluster.placement = \"spread\" on all nodes; see docs/partitions.md.",
        ));
    }
    match (moved.role(from) == Some(Role::Voter), moved.role(to) == Some(Role::Voter)) {
        // This is a retry of a move that was already accepted.
        (false, true) if moved.are_replicas_pinned => return Ok(None),
        (false, _) => {
            return Err(precondition_failed(format!("{from_name} is not a voter of partition {id}"), LIST_REMEDY));
        }
        (true, true) => {
            return Err(precondition_failed(format!("{to_name} already has a replica of partition {id}"), LIST_REMEDY));
        }
        (true, false) => {}
    }
    let is_healthy = observed.get(&to).is_some_and(|observed| {
        observed.is_responsive()
            && observed.can_write
            && !observed.report.as_ref().is_some_and(|report| report.is_draining)
    });
    if !is_healthy || !metadata.nodes[&to].may_vote() {
        return Err(precondition_failed(
            format!("{to_name} cannot become a voter: it is offline, drained, joining, leaving or read-only"),
            "Check the node with maree-db-cli cluster status.",
        ));
    }
    if !group.is_etcd() && moved.on(to).is_none() {
        capacity::check_node(metadata, observed, to)?;
    }
    if moved.with_role(Role::Leaving).next().is_some() || metadata.pending_child(group).is_some() {
        return Ok(Some(format!("partition {id} to finish its current move or split")));
    }
    moved.set_role(group, to, Role::Voter, &mut metadata.cluster.next_replica);
    moved.set_role(group, from, Role::Leaving, &mut metadata.cluster.next_replica);
    moved.are_replicas_pinned = true;
    metadata.partitions.insert(group, moved);
    Ok(None)
}
