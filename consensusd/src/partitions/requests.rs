//! Validates operators' partition requests. A request is either rejected with a reason before anything changes, or
//! updates the metadata in one transaction.

use super::{Reports, splits};
use crate::members::requests::{refused, unknown};
use crate::members::{AllSeen, PartitionRow, Role, Rows};
use bytes::Bytes;
use mareedb_ipc::wire::lasting::members::{MembersError, RefusalKind};
use mareedb_ipc::wire::lasting::partition::{BORDER_BYTES_MAX, PARTITIONS_MAX, PartitionAction, SplitRefusal};
use mareedb_ipc::wire::{GroupId, NodeId};

/// The result of evaluating a request.
#[derive(Debug, PartialEq, Eq)]
pub enum Answer {
    /// The metadata already satisfies the request.
    Done,
    /// Writing this metadata satisfies the request.
    Write(Rows),
    /// The request must wait for the described condition.
    Wait(String),
}

/// Evaluates a partition request.
///
/// # Errors
/// Returns an error if the request cannot be fulfilled.
pub fn look_at(
    action: &PartitionAction,
    rows: &Rows,
    reports: &Reports<'_>,
    seen: &AllSeen,
) -> Result<Answer, MembersError> {
    let mut next = rows.clone();
    match action {
        PartitionAction::Split { at } => return split(rows, reports, at),
        PartitionAction::Move { group, from, to } => {
            if let Some(waits) = move_replica(&mut next, *group, (from, to), seen)? {
                return Ok(Answer::Wait(waits));
            }
        }
        PartitionAction::Lead { group, node: name } => {
            let (node, row) = (node(rows, name)?, row(&mut next, *group)?);
            if row.role(node) != Some(Role::Voter) {
                return Err(refused(format!("{name} cannot lead partition {} because it is not one of its voters", group.0), LIST));
            }
            (row.leader, row.is_leader_pinned) = (Some(node), true);
        }
        PartitionAction::Unpin { group } => {
            let row = row(&mut next, *group)?;
            (row.is_leader_pinned, row.are_replicas_pinned) = (false, false);
        }
    }
    Ok(if next == *rows { Answer::Done } else { Answer::Write(next) })
}

const LIST: &str = "List the partitions and their nodes with maree-db-cli partition list.";

fn node(rows: &Rows, name: &str) -> Result<NodeId, MembersError> {
    Ok(rows.named(name).ok_or_else(|| unknown(name))?.0)
}

fn row(rows: &mut Rows, group: GroupId) -> Result<&mut PartitionRow, MembersError> {
    let row = rows.partitions.get_mut(&group).filter(|row| !row.is_pending);
    row.ok_or_else(|| MembersError::new(RefusalKind::NotFound, format!("there is no partition {}", group.0), LIST))
}

fn split(rows: &Rows, reports: &Reports<'_>, at: &Bytes) -> Result<Answer, MembersError> {
    if !(1..=BORDER_BYTES_MAX).contains(&at.len()) {
        return Err(refusal(at, SplitRefusal::Outside));
    }
    if let Some(row) = rows.partitions.values().find(|row| row.start == at) {
        return Ok(if row.is_pending {
            Answer::Wait("the new partition to elect a leader".into())
        } else {
            Answer::Done
        });
    }
    if rows.partitions.len() >= PARTITIONS_MAX {
        return Err(refused(
            format!("the cluster has reached the limit of {PARTITIONS_MAX} partitions"),
            "Let the partitions grow, or run a second cluster.",
        ));
    }
    let mut next = rows.clone();
    if splits::begin(&mut next, reports, at) {
        return Ok(Answer::Write(next));
    }
    let parent = splits::partition_of(rows, at).map_or(0, |(group, _)| group.0);
    Ok(Answer::Wait(format!("partition {parent} to have a leader and finish its current move or split")))
}

/// Builds the error for a rejected split at key `at`.
pub fn refusal(at: &[u8], why: SplitRefusal) -> MembersError {
    match why {
        SplitRefusal::Outside => refused(
            format!("the split key has {} bytes, but must have 1 to {BORDER_BYTES_MAX}", at.len()),
            "Use a prefix of the key. The split key does not have to exist.",
        ),
        SplitRefusal::Restoring => refused("a restore is in progress; nothing was split", "Try again after the restore has finished."),
        SplitRefusal::OnExpiry => refused(
            format!(
                "a key on one side of '{}' writes to a key on the other side when it expires (on_expiry, put_back); nothing was split",
                at.escape_ascii()
            ),
            "Choose a split key that keeps both keys on the same side, or wait until such keys have expired.",
        ),
    }
}

/// Moves a voter between nodes in the metadata. Returns the condition to wait for if the move cannot start yet.
fn move_replica(
    rows: &mut Rows,
    group: GroupId,
    (from_name, to_name): (&str, &str),
    seen: &AllSeen,
) -> Result<Option<String>, MembersError> {
    let (from, to, id) = (node(rows, from_name)?, node(rows, to_name)?, group.0);
    let mut moved = row(rows, group)?.clone();
    if rows.placement.spread.is_none() {
        return Err(refused(
            "cannot move the replica: every node already has a replica of every partition",
            "To move the leader, run: maree-db-cli partition move ID --leader NODE. To spread replicas, set cluster.placement = \"spread\" on all nodes; see docs/partitions.md.",
        ));
    }
    match (moved.role(from) == Some(Role::Voter), moved.role(to) == Some(Role::Voter)) {
        // This is a retry of a move that was already accepted.
        (false, true) if moved.are_replicas_pinned => return Ok(None),
        (false, _) => {
            return Err(refused(format!("{from_name} is not a voter of partition {id}"), LIST));
        }
        (true, true) => {
            return Err(refused(format!("{to_name} already has a replica of partition {id}"), LIST));
        }
        (true, false) => {}
    }
    let is_well = seen.get(&to).is_some_and(|seen| {
        seen.is_heard() && seen.writes && !seen.report.as_ref().is_some_and(|report| report.is_draining)
    });
    if !is_well || !rows.nodes[&to].may_vote() {
        return Err(refused(
            format!("{to_name} cannot become a voter: it is offline, drained, joining, leaving or read-only"),
            "Check the node with maree-db-cli cluster status.",
        ));
    }
    if moved.with_role(Role::Leaving).next().is_some() || rows.pending_child(group).is_some() {
        return Ok(Some(format!("partition {id} to finish its current move or split")));
    }
    moved.set_role(group, to, Role::Voter, &mut rows.cluster.next_replica);
    moved.set_role(group, from, Role::Leaving, &mut rows.cluster.next_replica);
    moved.are_replicas_pinned = true;
    rows.partitions.insert(group, moved);
    Ok(None)
}
