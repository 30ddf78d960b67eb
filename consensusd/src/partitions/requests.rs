//! What operators ask of partitions: each request is refused with the reason before anything changes, or changes the rows in one transaction.

use super::{Reports, splits};
use crate::members::requests::{refused, unknown};
use crate::members::{AllSeen, PartitionRow, Role, Rows};
use bytes::Bytes;
use mareedb_ipc::wire::lasting::members::{MembersError, RefusalKind};
use mareedb_ipc::wire::lasting::partition::{BORDER_BYTES_MAX, PARTITIONS_MAX, PartitionAction, SplitRefusal};
use mareedb_ipc::wire::{GroupId, NodeId};

/// What becomes of a request.
#[derive(Debug, PartialEq, Eq)]
pub enum Answer {
    /// The rows say it already.
    Done,
    /// These rows do.
    Write(Rows),
    /// It waits for this.
    Wait(String),
}

/// Looks at a request.
///
/// # Errors
/// It cannot be done.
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
                return Err(refused(format!("{name} is no voter of partition {}: only voters lead", group.0), LIST));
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

const LIST: &str = "maree-db-cli partition list shows the partitions with their nodes.";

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
            Answer::Wait("the new partition to have a leader".into())
        } else {
            Answer::Done
        });
    }
    if rows.partitions.len() >= PARTITIONS_MAX {
        return Err(refused(
            format!("the cluster has {PARTITIONS_MAX} partitions, and can have no more"),
            "Let the partitions grow, or run a second cluster.",
        ));
    }
    let mut next = rows.clone();
    if splits::begin(&mut next, reports, at) {
        return Ok(Answer::Write(next));
    }
    let parent = splits::partition_of(rows, at).map_or(0, |(group, _)| group.0);
    Ok(Answer::Wait(format!("partition {parent} to have a leader, and to end its move or split")))
}

/// The error of a split at this key that its partition has refused.
pub fn refusal(at: &[u8], why: SplitRefusal) -> MembersError {
    match why {
        SplitRefusal::Outside => refused(
            format!("a partition cannot begin at a key of {} bytes: 1 to {BORDER_BYTES_MAX}", at.len()),
            "The key need not exist: take its beginning.",
        ),
        SplitRefusal::Restoring => refused("a restore is under way; nothing was split", "Split when it is whole."),
        SplitRefusal::OnExpiry => refused(
            format!(
                "a key on one side of '{}' writes one on the other side when it ends (on_expiry, put_back); nothing was split",
                at.escape_ascii()
            ),
            "Choose a key that leaves both on one side, or wait until such keys have ended.",
        ),
    }
}

/// Returns what it has to wait for, if anything.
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
            "each node has a replica of each partition, so that there is nowhere to move one",
            "To move its leader: maree-db-cli partition move ID --leader NODE. To spread replicas, set cluster.placement = \"spread\" on all nodes: docs/partitions.md.",
        ));
    }
    match (moved.role(from) == Some(Role::Voter), moved.role(to) == Some(Role::Voter)) {
        // It was asked for twice.
        (false, true) if moved.are_replicas_pinned => return Ok(None),
        (false, _) => {
            return Err(refused(format!("{from_name} has no voter of partition {id}"), LIST));
        }
        (true, true) => {
            return Err(refused(format!("{to_name} has a replica of partition {id} already"), LIST));
        }
        (true, false) => {}
    }
    let is_well = seen.get(&to).is_some_and(|seen| {
        seen.is_heard() && seen.writes && !seen.report.as_ref().is_some_and(|report| report.is_draining)
    });
    if !is_well || !rows.nodes[&to].may_vote() {
        return Err(refused(
            format!("{to_name} takes no voters: it is offline, drained, joining, leaving or for reads only"),
            "maree-db-cli cluster status shows the nodes.",
        ));
    }
    if moved.with_role(Role::Leaving).next().is_some() || rows.pending_child(group).is_some() {
        return Ok(Some(format!("partition {id} to end its move or split")));
    }
    moved.set_role(group, to, Role::Voter, &mut rows.cluster.next_replica);
    moved.set_role(group, from, Role::Leaving, &mut rows.cluster.next_replica);
    moved.are_replicas_pinned = true;
    rows.partitions.insert(group, moved);
    Ok(None)
}
