//! Validates operators' membership requests. A request is either rejected with a reason before anything changes, or
//! updates the metadata in one transaction.

use super::plan::nodes_without_level_support;
use super::voters::voter_count;
use super::{MemberRecord, Metadata, NodeInfo, NodeState, Observation, Observations};
use crate::messages::node_report::NodeReport;
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::hello::PeerHello;
use mareedb_ipc::wire::stable::members::{MembersError, MembersErrorKind};
use mareedb_ipc::wire::{GroupId, NodeId, RandomId};
use std::collections::BTreeSet;

/// Required ratio of free space to data size, as a fraction. Compaction needs extra space while it rewrites files.
const FREE_SPACE_RATIO: (u64, u64) = (13, 10);

/// A node to add, as it describes itself.
pub struct NewNode {
    /// The node's hello.
    pub hello: PeerHello,
    /// The node's report.
    pub report: Option<NodeReport>,
}

/// A request to add a node.
pub struct Add<'a> {
    /// The address at which the node was dialled.
    pub addr: &'a str,
    /// The name of the member to replace, or empty.
    pub replaces: &'a str,
    /// Whether the node is a permanent learner that never votes.
    pub reads_only: bool,
}

pub(crate) fn precondition_failed(message: impl Into<String>, remedy: impl Into<String>) -> MembersError {
    MembersError::new(MembersErrorKind::Precondition, message, remedy)
}

pub(crate) fn unknown_member(name: &str) -> MembersError {
    MembersError::new(
        MembersErrorKind::NotFound,
        format!("no member is called '{name}'"),
        "List the members with maree-db-cli cluster status.",
    )
}

impl Add<'_> {
    /// Returns the metadata with the new node, or `None` if an identical request has already added it.
    ///
    /// # Errors
    /// Returns an error if the node cannot be added.
    pub fn apply(
        &self,
        metadata: &Metadata,
        new_node: &NewNode,
        cluster: RandomId,
        data_bytes: u64,
    ) -> Result<Option<Metadata>, MembersError> {
        let node = &new_node.hello.identity;
        let (name, addr) = (&node.name, self.addr);
        if let Some((id, record)) = metadata.by_incarnation(node.incarnation) {
            return self.apply_to_existing(metadata, id, record);
        }
        if let Some(theirs) = node.cluster {
            let which = if theirs == cluster {
                "this cluster, but its data directory does not match any member".to_owned()
            } else {
                format!("cluster {theirs}")
            };
            return Err(precondition_failed(
                format!("the node at {addr} ({name}) belongs to {which}"),
                "If that cluster still uses the node, correct the address. If the node's data is not needed, stop \
                 it, empty its data directory, start it, and then add it.",
            ));
        }
        let report = new_node.report.as_ref();
        let known_level = report.map_or(0, |report| report.known_level);
        // A node that does not support the next level would keep the cluster from reaching it.
        if known_level < metadata.cluster.next_level {
            return Err(precondition_failed(
                format!("the node at {addr} runs {}, which is older than this cluster's data format", node.version),
                "Install the version that the members run.",
            ));
        }
        let replaced = match self.replaces {
            "" => None,
            name => Some(metadata.by_name(name).ok_or_else(|| unknown_member(name))?),
        };
        let replaced = replaced.map(|(id, _)| id);
        // If the node's directory was emptied while it was joining, the earlier attempt is abandoned.
        let is_abandoned = |record: &MemberRecord| record.state == NodeState::Joining && record.info.addr == node.addr;
        let same_name = metadata.current_nodes().filter(|(_, record)| record.info.name == *name);
        let mut holders = same_name.filter(|(id, record)| replaced != Some(**id) && !is_abandoned(record));
        if let Some((_, holder)) = holders.next() {
            return Err(if holder.state == NodeState::Joining {
                precondition_failed(
                    format!("another node named '{name}' is being added at {}", holder.info.addr),
                    format!("To cancel that, run: maree-db-cli cluster add-node --cancel {name}."),
                )
            } else {
                precondition_failed(
                    format!("a member named '{name}' already exists"),
                    format!(
                        "To replace it with the node at {addr}, run: maree-db-cli cluster add-node {addr} --replace \
                         {name}. Otherwise give the new node a different cluster.node_id."
                    ),
                )
            });
        }
        let stays = |(id, _): (&NodeId, &MemberRecord)| replaced != Some(*id) && metadata.stays_voter(*id);
        if self.reads_only && !metadata.current_nodes().any(stays) {
            return Err(precondition_failed(
                format!("{} is the last member that may vote", self.replaces),
                "Add the new node without --reads-only.",
            ));
        }
        let needed = data_bytes / FREE_SPACE_RATIO.1 * FREE_SPACE_RATIO.0;
        let free = report.map_or(0, |report| report.free_bytes);
        if free > 0 && free < needed {
            return Err(precondition_failed(
                format!("the node at {addr} has {} MiB free, but the data needs {} MiB", free >> 20, needed >> 20),
                "Free up disk space on the node, or give it a larger disk.",
            ));
        }
        let partitions = metadata.native_partitions().count();
        if (metadata.placement.spread.is_none() || self.reads_only)
            && let Some(max) = report.and_then(|report| report.limit_exceeded_by(partitions))
        {
            return Err(precondition_failed(
                format!(
                    "the memory of the node at {addr} suffices for {max} partitions, but it needs all {partitions}"
                ),
                "Give the node more memory and restart it; see docs/partitions.md.",
            ));
        }
        let mut next = metadata.clone();
        for record in next.nodes.values_mut() {
            if record.info.name == *name && is_abandoned(record) {
                record.state = NodeState::Leaving;
                record.is_lost = true;
            }
        }
        let id = next.take_node_id(&[addr, node.addr.as_str()]);
        let info = NodeInfo {
            name: name.clone(),
            incarnation: node.incarnation,
            addr: node.addr.clone(),
            rest_addr: node.rest_addr.clone(),
        };
        let record = MemberRecord {
            reads_only: self.reads_only,
            replaces: replaced,
            ..MemberRecord::new(info, NodeState::Joining)
        };
        next.nodes.insert(id, record);
        Ok(Some(next))
    }

    /// Handles a request to add a node whose data directory already has a member record.
    fn apply_to_existing(
        &self,
        metadata: &Metadata,
        id: NodeId,
        record: &MemberRecord,
    ) -> Result<Option<Metadata>, MembersError> {
        let (name, addr) = (&record.info.name, self.addr);
        let replaces = metadata.by_name(self.replaces).map(|(id, _)| id);
        // The lost member may have been removed since, which clears its name.
        let is_same = record.replaces == replaces
            || !self.replaces.is_empty() && record.replaces.is_some_and(|old| metadata.is_removed(old));
        Err(match record.state {
            NodeState::Joining if record.reads_only == self.reads_only && is_same => return Ok(None),
            NodeState::Joining => precondition_failed(
                format!("{name} is already being added with other options"),
                format!(
                    "Wait for that to finish, or cancel it and add the node again: maree-db-cli cluster add-node \
                     --cancel {name}."
                ),
            ),
            NodeState::Member if record.reads_only && !self.reads_only && self.replaces.is_empty() => {
                let mut next = metadata.clone();
                if let Some(record) = next.nodes.get_mut(&id) {
                    record.reads_only = false;
                }
                return Ok(Some(next));
            }
            NodeState::Member => MembersError::new(
                MembersErrorKind::IsMember,
                format!("the node at {addr} is already a member: {name}"),
                "No action is needed.",
            ),
            NodeState::Leaving => precondition_failed(
                format!("{name} is being removed"),
                "Wait until it is removed, empty its data directory, start it, and then add it.",
            ),
            NodeState::Removed => precondition_failed(
                format!("the node at {addr} was removed from this cluster (as {id})"),
                "Stop it, empty its data directory, start it, and then add it.",
            ),
        })
    }
}

/// Checks that the remaining members' quorum does not depend on a node that is quarantined or drained. A drained node
/// may be stopped at any moment.
fn check_drained(
    metadata: &Metadata,
    observed: &Observations,
    removed: NodeId,
    name: &str,
) -> Result<(), MembersError> {
    let staying: Vec<_> =
        metadata.current_nodes().filter(|(id, _)| **id != removed && metadata.stays_voter(**id)).collect();
    let impairment = |(id, record): &(&NodeId, &MemberRecord)| {
        let observed = observed.get(id).filter(|observed| observed.is_responsive())?;
        let is_drained = observed.report.as_ref().is_some_and(|report| report.is_draining);
        let reason = if is_drained { "is drained" } else { observed.has_quarantine.then_some("is in quarantine")? };
        Some(format!("{} {reason}", record.info.name))
    };
    let impaired: Vec<String> = staying.iter().filter_map(impairment).collect();
    let unavailable =
        staying.iter().filter(|(id, _)| !observed.get(id).is_some_and(Observation::is_responsive)).count();
    // Any of these nodes may be a voter.
    let voters = voter_count(staying.len());
    if impaired.is_empty() || voters.saturating_sub(impaired.len() + unavailable) > voters / 2 {
        return Ok(());
    }
    Err(precondition_failed(
        format!("without {name} too few members could acknowledge writes: {}", impaired.join(", ")),
        "First undrain the drained members (maree-db-cli cluster undrain NAME) and rebuild the ones in quarantine.",
    ))
}

/// Returns the metadata with the member marked as leaving, or `None` if it already is.
///
/// # Errors
/// Returns an error if no member has this name, or if the cluster could not continue without it.
pub fn remove(
    metadata: &Metadata,
    observed: &Observations,
    voters: &BTreeSet<NodeId>,
    name: &str,
    force: bool,
) -> Result<Option<Metadata>, MembersError> {
    let (id, record) = metadata.by_name(name).ok_or_else(|| unknown_member(name))?;
    if record.state == NodeState::Leaving && (record.is_lost || !force) {
        return Ok(None);
    }
    let stays = |(other, _): (&NodeId, &MemberRecord)| *other != id && metadata.stays_voter(*other);
    if !metadata.current_nodes().any(stays) {
        return Err(precondition_failed(
            format!("cannot remove {name}: it is the last member that may vote"),
            "To delete the cluster, stop the node and delete its data directory.",
        ));
    }
    let is_responsive =
        |id: &NodeId| observed.get(id).is_some_and(|observed| observed.is_responsive() && observed.can_write);
    if force && is_responsive(&id) {
        return Err(precondition_failed(
            format!("{name} is online and can be removed gracefully"),
            format!("Run maree-db-cli cluster remove-node {name} without --force."),
        ));
    }
    if !force && !is_responsive(&id) {
        return Err(precondition_failed(
            format!("{name} is not responding and cannot be removed gracefully"),
            format!(
                "Start it. If it is permanently lost, run maree-db-cli cluster remove-node {name} --force, or \
                 replace it with a new node: maree-db-cli cluster add-node ADDR --replace {name}."
            ),
        ));
    }
    let left: Vec<&NodeId> = voters.iter().filter(|voter| **voter != id).collect();
    let unavailable: Vec<&NodeId> = voters.iter().filter(|voter| !is_responsive(voter)).collect();
    // The change itself needs a majority of the current voters.
    let stay = left.iter().filter(|voter| is_responsive(voter)).count();
    let has_no_quorum = voters.len() - unavailable.len() <= voters.len() / 2 || stay <= left.len() / 2;
    if !left.is_empty() && has_no_quorum {
        let names: Vec<String> = unavailable
            .iter()
            .map(|id| metadata.nodes.get(id).map_or_else(|| id.to_string(), |record| record.info.name.clone()))
            .collect();
        return Err(MembersError::new(
            MembersErrorKind::NoQuorum,
            format!("removing {name} would leave no quorum (offline: {})", names.join(", ")),
            "Start the offline members first. If most members are permanently lost, use maree-db-server recover; \
             see docs/runbooks/lost-majority.md.",
        ));
    }
    if !force && voters.contains(&id) {
        check_drained(metadata, observed, id, name)?;
    }

    let mut next = metadata.clone();
    if let Some(record) = next.nodes.get_mut(&id) {
        // A node that has never voted has nothing to transfer.
        record.is_lost = force || record.state == NodeState::Joining;
        record.state = NodeState::Leaving;
    }
    Ok(Some(next))
}

/// Checks that all of a member's partitions have a leader, so that the member can leave them. This includes pending
/// partitions, because the replicas of both halves cannot change until their split has finished.
///
/// # Errors
/// Returns an error if one of the partitions has no leader.
pub fn check_partitions(
    metadata: &Metadata,
    name: &str,
    has_leader: impl Fn(GroupId) -> bool,
) -> Result<(), MembersError> {
    let Some((&id, _)) = metadata.current_nodes().find(|(_, record)| record.info.name == name) else { return Ok(()) };
    match metadata.partitions.iter().find(|(group, record)| record.on(id).is_some() && !has_leader(**group)) {
        None => Ok(()),
        Some((group, record)) => Err(MembersError::new(
            MembersErrorKind::NoQuorum,
            // A pending partition is not listed yet, so name its parent.
            match record.parent.filter(|_| record.is_pending) {
                Some(parent) => format!("partition {} is still being split, so {name} cannot leave it", parent.label()),
                None => format!("partition {} has no leader, so {name} cannot leave it", group.label()),
            },
            "Start the partition's nodes first (see maree-db-cli partition list). If most of them are permanently \
             lost, run: maree-db-cli partition recover ID",
        )),
    }
}

/// Returns the metadata with a node's pending addition or removal cancelled. A node that has not been started is named
/// by its address.
///
/// # Errors
/// Returns an error if no change is in progress for the node, or if it is too late to cancel.
pub fn cancel(metadata: &Metadata, voters: &BTreeSet<NodeId>, name: &str) -> Result<Metadata, MembersError> {
    if let Some((id, _)) = metadata.unstarted_at(name) {
        let mut next = metadata.clone();
        next.announced.remove(&id);
        return Ok(next);
    }
    let joining =
        |(_, record): &(&NodeId, &MemberRecord)| record.info.name == name && record.state != NodeState::Member;
    let mut in_progress = metadata.current_nodes().filter(joining);
    let (id, state) = in_progress.next().map(|(id, record)| (*id, record.state)).ok_or_else(|| {
        precondition_failed(
            format!("no membership change is in progress for '{name}'"),
            "List the changes in progress with maree-db-cli cluster jobs.",
        )
    })?;
    let mut members = metadata.nodes.values();
    if let Some(new) = members.find(|record| record.state == NodeState::Member && record.replaces == Some(id)) {
        return Err(precondition_failed(
            format!("{} has already replaced {name}", new.info.name),
            "To remove the new member, use maree-db-cli cluster remove-node.",
        ));
    }
    let mut next = metadata.clone();
    if let Some(record) = next.nodes.get_mut(&id) {
        record.state = match state {
            NodeState::Joining => {
                // The node has never voted, so there is no need to wait for it.
                record.is_lost = true;
                NodeState::Leaving
            }
            _ if voters.contains(&id) => {
                record.is_lost = false;
                NodeState::Member
            }
            _ => {
                return Err(precondition_failed(
                    format!("it is too late to cancel the removal: {name} is no longer a voter"),
                    "Wait until it is removed, empty its data directory, start it, and then add it.",
                ));
            }
        };
    }
    Ok(next)
}

/// Checks that `policy` is based on the current policy. Returns `false` if it is already in effect, as after a retry.
///
/// # Errors
/// Returns an error if the policy was changed concurrently.
pub fn is_next_policy(current: &[u8], replaces: &[u8; 32], policy: &[u8]) -> Result<bool, MembersError> {
    if current != policy && mareedb_trust::hash::sha256(&[current]) != *replaces {
        return Err(precondition_failed(
            "the users or roles were changed concurrently by another request",
            "Try again.",
        ));
    }
    Ok(current != policy)
}

/// Returns the metadata with this release's format level as the target, or `None` if it already is.
///
/// # Errors
/// Returns an error unless all nodes are online and support the level.
pub fn finalize(metadata: &Metadata, observed: &Observations) -> Result<Option<Metadata>, MembersError> {
    if metadata.cluster.next_level == LEVEL {
        return Ok(None);
    }
    let missing = nodes_without_level_support(metadata, observed, LEVEL);
    if !missing.is_empty() {
        return Err(precondition_failed(
            format!(
                "{} must be online with this release, because older releases \
                 cannot start after the upgrade is finalized",
                missing.join(", ")
            ),
            "Upgrade and start all nodes first. To remove a permanently lost node, run: maree-db-cli cluster \
             remove-node NAME --force.",
        ));
    }
    let mut next = metadata.clone();
    next.cluster.next_level = LEVEL;
    Ok(Some(next))
}

#[cfg(test)]
mod tests;
