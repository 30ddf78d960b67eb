//! Keeps the partitions of each node within its memory.
//!
//! **Invariant.** RAM-3: no split or move gives a node more partitions than it has reported room for.

use crate::members::requests::precondition_failed;
use crate::members::{Metadata, Observations};
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::stable::members::MembersError;
use mareedb_planted::planted;

/// Checks that one more partition fits in the memory of a node.
///
/// # Errors
/// Returns the error for an operator whose request needs that partition.
pub fn check_node(metadata: &Metadata, observed: &Observations, node: NodeId) -> Result<(), MembersError> {
    let Some(report) = observed.get(&node).and_then(|observed| observed.report.as_ref()) else { return Ok(()) };
    let count = metadata.native_partitions().filter(|(_, record)| record.on(node).is_some()).count();
    let Some((max, member)) = report.limit_exceeded_by(count + 1).zip(metadata.nodes.get(&node)) else { return Ok(()) };
    Err(precondition_failed(
        format!("{} has {count} partitions, and its memory suffices for {max}; nothing was changed", member.info.name),
        "Give that node more memory and restart it, or spread the partitions over more nodes; see docs/partitions.md.",
    ))
}

/// Checks that the new partition of a split at `at` fits on all nodes of its parent.
///
/// # Errors
/// Returns the error of the first node on which it does not fit.
pub fn check_split(metadata: &Metadata, observed: &Observations, at: &[u8]) -> Result<(), MembersError> {
    planted!(SplitIgnoresMemory => return Ok(()));
    let mut replicas = super::splits::partition_of(metadata, at).into_iter().flat_map(|(_, parent)| &parent.replicas);
    replicas.try_for_each(|replica| check_node(metadata, observed, replica.node))
}
