//! Validates operators' membership requests. A request is either rejected with a reason before anything changes, or
//! updates the metadata in one transaction.

use super::plan::who_lacks_level;
use super::voters::voter_count;
use super::{AllSeen, Facts, NodeRow, NodeState, Rows, Seen};
use crate::messages::node_report::NodeReport;
use mareedb_ipc::wire::lasting::command::LEVEL;
use mareedb_ipc::wire::lasting::hello::PeerHello;
use mareedb_ipc::wire::lasting::members::{MembersError, RefusalKind};
use mareedb_ipc::wire::{GroupId, NodeId, RandomId};
use std::collections::BTreeSet;

/// Required ratio of free space to data size, as a fraction. Compaction needs extra space while it rewrites files.
const ROOM: (u64, u64) = (13, 10);

/// A node to add, as it describes itself.
pub struct Newcomer {
    /// The node's hello.
    pub hello: PeerHello,
    /// The node's report. Release 0.1 nodes send none.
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

pub(crate) fn refused(message: impl Into<String>, remedy: impl Into<String>) -> MembersError {
    MembersError::new(RefusalKind::Precondition, message, remedy)
}

pub(crate) fn unknown(name: &str) -> MembersError {
    MembersError::new(
        RefusalKind::NotFound,
        format!("no member is named '{name}'"),
        "List the members with maree-db-cli cluster status.",
    )
}

/// Checks that the format level allows membership changes. Release 0.1 nodes would reject a new member.
///
/// `lost` is the name of the member that a new node replaces, or empty.
fn check_level(rows: &Rows, lost: &str) -> Result<(), MembersError> {
    if rows.cluster.level > 0 {
        return Ok(());
    }
    let finish = "Once all nodes run this release, run: maree-db-cli cluster finalize.";
    Err(refused(
        "the cluster's upgrade is not finalized, and release 0.1 does not support membership changes",
        if lost.is_empty() {
            finish.to_owned()
        } else {
            format!(
                "First remove the lost member: maree-db-cli cluster remove-node {lost} --force. {finish} Then add the new node without --replace."
            )
        },
    ))
}

impl Add<'_> {
    /// Returns the metadata with the new node, or `None` if an identical request has already added it.
    ///
    /// # Errors
    /// Returns an error if the node cannot be added.
    pub fn apply(
        &self,
        rows: &Rows,
        newcomer: &Newcomer,
        cluster: RandomId,
        data_bytes: u64,
    ) -> Result<Option<Rows>, MembersError> {
        let node = &newcomer.hello.identity;
        let (name, addr) = (&node.name, self.addr);
        if let Some((id, row)) = rows.with_directory(node.incarnation) {
            return self.is_known(rows, id, row);
        }
        if let Some(theirs) = node.cluster {
            let which = if theirs == cluster {
                "this cluster, but its data directory does not match any member".to_owned()
            } else {
                format!("cluster {theirs}")
            };
            return Err(refused(
                format!("the node at {addr} ({name}) belongs to {which}"),
                "If that cluster still uses the node, correct the address. If the node's data is not needed, stop it, empty its data directory, start it, and then add it.",
            ));
        }
        check_level(rows, self.replaces)?;
        let report = newcomer.report.as_ref();
        let known_level = report.map_or(0, |report| report.known_level);
        if known_level < rows.cluster.level {
            return Err(refused(
                format!("the node at {addr} runs {}, which is older than this cluster's data format", node.version),
                "Install the version that the members run.",
            ));
        }
        let replaced = match self.replaces {
            "" => None,
            name => Some(rows.named(name).ok_or_else(|| unknown(name))?),
        };
        let replaced = replaced.map(|(id, _)| id);
        // If the node's directory was emptied while it was joining, the earlier attempt is abandoned.
        let is_given_up = |row: &NodeRow| row.state == NodeState::Joining && row.facts.addr == node.addr;
        let called = rows.there().filter(|(_, row)| row.facts.name == *name);
        let mut holders = called.filter(|(id, row)| replaced != Some(**id) && !is_given_up(row));
        if let Some((_, holder)) = holders.next() {
            return Err(if holder.state == NodeState::Joining {
                refused(
                    format!("another node named '{name}' is being added at {}", holder.facts.addr),
                    format!("To cancel that, run: maree-db-cli cluster add-node --cancel {name}."),
                )
            } else {
                refused(
                    format!("a member named '{name}' already exists"),
                    format!(
                        "To replace it with the node at {addr}, run: maree-db-cli cluster add-node {addr} --replace {name}. Otherwise give the new node a different cluster.node_id."
                    ),
                )
            });
        }
        let stays = |(id, _): (&NodeId, &NodeRow)| replaced != Some(*id) && rows.stays_voter(*id);
        if self.reads_only && !rows.there().any(stays) {
            return Err(refused(
                format!("{} is the last member that may vote", self.replaces),
                "Add the new node without --reads-only.",
            ));
        }
        let needed = data_bytes / ROOM.1 * ROOM.0;
        let free = report.map_or(0, |report| report.free_bytes);
        if free > 0 && free < needed {
            return Err(refused(
                format!(
                    "the node at {addr} has {} MiB free, but the data needs {} MiB",
                    free >> 20,
                    needed >> 20
                ),
                "Free up disk space on the node, or give it a larger disk.",
            ));
        }
        let mut next = rows.clone();
        for row in next.nodes.values_mut() {
            if row.facts.name == *name && is_given_up(row) {
                row.state = NodeState::Leaving;
                row.is_lost = true;
            }
        }
        let id = next.cluster.next_node;
        next.cluster.next_node = NodeId(id.0 + 1);
        let facts = Facts {
            name: name.clone(),
            incarnation: node.incarnation,
            addr: node.addr.clone(),
            rest_addr: node.rest_addr.clone(),
        };
        let row =
            NodeRow { reads_only: self.reads_only, replaces: replaced, ..NodeRow::new(facts, NodeState::Joining) };
        next.nodes.insert(id, row);
        Ok(Some(next))
    }

    /// Handles a request to add a node whose data directory already has a member record.
    fn is_known(&self, rows: &Rows, id: NodeId, row: &NodeRow) -> Result<Option<Rows>, MembersError> {
        let (name, addr) = (&row.facts.name, self.addr);
        let replaces = rows.named(self.replaces).map(|(id, _)| id);
        // The lost member may have been removed since, which clears its name.
        let is_same = row.replaces == replaces
            || !self.replaces.is_empty() && row.replaces.is_some_and(|old| rows.is_removed(old));
        Err(match row.state {
            NodeState::Joining if row.reads_only == self.reads_only && is_same => return Ok(None),
            NodeState::Joining => refused(
                format!("{name} is already being added with other options"),
                format!(
                    "Wait for that to finish, or cancel it and add the node again: maree-db-cli cluster add-node --cancel {name}."
                ),
            ),
            NodeState::Member if row.reads_only && !self.reads_only && self.replaces.is_empty() => {
                let mut next = rows.clone();
                if let Some(row) = next.nodes.get_mut(&id) {
                    row.reads_only = false;
                }
                return Ok(Some(next));
            }
            NodeState::Member => MembersError::new(
                RefusalKind::IsMember,
                format!("the node at {addr} is already a member: {name}"),
                "No action is needed.",
            ),
            NodeState::Leaving => refused(
                format!("{name} is being removed"),
                "Wait until it is removed, empty its data directory, start it, and then add it.",
            ),
            NodeState::Removed => refused(
                format!("the node at {addr} was removed from this cluster (as {id})"),
                "Stop it, empty its data directory, start it, and then add it.",
            ),
        })
    }
}

/// Checks that the remaining members' quorum does not depend on a node that is quarantined or drained. A drained node
/// may be stopped at any moment.
fn check_drained(rows: &Rows, seen: &AllSeen, removed: NodeId, name: &str) -> Result<(), MembersError> {
    let staying: Vec<_> = rows.there().filter(|(id, _)| **id != removed && rows.stays_voter(**id)).collect();
    let hindrance = |(id, row): &(&NodeId, &NodeRow)| {
        let seen = seen.get(id).filter(|seen| seen.is_heard())?;
        let is_drained = seen.report.as_ref().is_some_and(|report| report.is_draining);
        let why = if is_drained { "is drained" } else { seen.has_only_log.then_some("is in quarantine")? };
        Some(format!("{} {why}", row.facts.name))
    };
    let hindered: Vec<String> = staying.iter().filter_map(hindrance).collect();
    let away = staying.iter().filter(|(id, _)| !seen.get(id).is_some_and(Seen::is_heard)).count();
    // Any of these nodes may be a voter.
    let voters = voter_count(staying.len());
    if hindered.is_empty() || voters.saturating_sub(hindered.len() + away) > voters / 2 {
        return Ok(());
    }
    Err(refused(
        format!("without {name} too few members could acknowledge writes: {}", hindered.join(", ")),
        "First undrain the drained members (maree-db-cli cluster undrain NAME) and rebuild the ones in quarantine.",
    ))
}

/// Returns the metadata with the member marked as leaving, or `None` if it already is.
///
/// # Errors
/// Returns an error if no member has this name, or if the cluster could not continue without it.
pub fn remove(
    rows: &Rows,
    seen: &AllSeen,
    voters: &BTreeSet<NodeId>,
    name: &str,
    force: bool,
) -> Result<Option<Rows>, MembersError> {
    let (id, row) = rows.named(name).ok_or_else(|| unknown(name))?;
    if row.state == NodeState::Leaving && (row.is_lost || !force) {
        return Ok(None);
    }
    if !force {
        check_level(rows, "")?;
    }
    let stays = |(other, _): (&NodeId, &NodeRow)| *other != id && rows.stays_voter(*other);
    if !rows.there().any(stays) {
        return Err(refused(
            format!("cannot remove {name}: it is the last member that may vote"),
            "To delete the cluster, stop the node and delete its data directory.",
        ));
    }
    let is_heard = |id: &NodeId| seen.get(id).is_some_and(|seen| seen.is_heard() && seen.writes);
    if force && is_heard(&id) {
        return Err(refused(
            format!("{name} is online and can be removed gracefully"),
            format!("Run maree-db-cli cluster remove-node {name} without --force."),
        ));
    }
    if !force && !is_heard(&id) {
        return Err(refused(
            format!("{name} is not responding and cannot be removed gracefully"),
            format!(
                "Start it. If it is permanently lost, run maree-db-cli cluster remove-node {name} --force, or replace it with a new node: maree-db-cli cluster add-node ADDR --replace {name}."
            ),
        ));
    }
    let left: Vec<&NodeId> = voters.iter().filter(|voter| **voter != id).collect();
    let away: Vec<&NodeId> = voters.iter().filter(|voter| !is_heard(voter)).collect();
    // The change itself needs a majority of the current voters.
    let stay = left.iter().filter(|voter| is_heard(voter)).count();
    let lacks = voters.len() - away.len() <= voters.len() / 2 || stay <= left.len() / 2;
    if !left.is_empty() && lacks {
        let names: Vec<String> = away
            .iter()
            .map(|id| rows.nodes.get(id).map_or_else(|| id.to_string(), |row| row.facts.name.clone()))
            .collect();
        return Err(MembersError::new(
            RefusalKind::NoQuorum,
            format!("removing {name} would leave no quorum (offline: {})", names.join(", ")),
            "Start the offline members first. If most members are permanently lost, use maree-db-server recover; see docs/runbooks/lost-majority.md.",
        ));
    }
    if !force && voters.contains(&id) {
        check_drained(rows, seen, id, name)?;
    }

    let mut next = rows.clone();
    if let Some(row) = next.nodes.get_mut(&id) {
        // A node that has never voted has nothing to transfer.
        row.is_lost = force || row.state == NodeState::Joining;
        row.state = NodeState::Leaving;
    }
    Ok(Some(next))
}

/// Checks that all of a member's partitions have a leader, so that the member can leave them.
///
/// # Errors
/// Returns an error if one of the partitions has no leader.
pub fn check_partitions(rows: &Rows, name: &str, has_leader: impl Fn(GroupId) -> bool) -> Result<(), MembersError> {
    let Some((&id, _)) = rows.there().find(|(_, row)| row.facts.name == name) else { return Ok(()) };
    match rows.partitions.iter().find(|(group, row)| row.on(id).is_some() && !has_leader(**group)) {
        None => Ok(()),
        Some((group, _)) => Err(MembersError::new(
            RefusalKind::NoQuorum,
            format!("partition {} has no leader, so {name} cannot leave it", group.0),
            "Start the partition's nodes first (see maree-db-cli partition list). If most of them are permanently lost, restore a backup.",
        )),
    }
}

/// Returns the metadata with a node's pending addition or removal cancelled.
///
/// # Errors
/// Returns an error if no change is in progress for the node, or if it is too late to cancel.
pub fn cancel(rows: &Rows, voters: &BTreeSet<NodeId>, name: &str) -> Result<Rows, MembersError> {
    let joining = |(_, row): &(&NodeId, &NodeRow)| row.facts.name == name && row.state != NodeState::Member;
    let mut under_way = rows.there().filter(joining);
    let (id, state) = under_way.next().map(|(id, row)| (*id, row.state)).ok_or_else(|| {
        refused(format!("no membership change is in progress for '{name}'"), "List the changes in progress with maree-db-cli cluster jobs.")
    })?;
    let mut members = rows.nodes.values();
    if let Some(new) = members.find(|row| row.state == NodeState::Member && row.replaces == Some(id)) {
        return Err(refused(
            format!("{} has already replaced {name}", new.facts.name),
            "To remove the new member, use maree-db-cli cluster remove-node.",
        ));
    }
    let mut next = rows.clone();
    if let Some(row) = next.nodes.get_mut(&id) {
        row.state = match state {
            NodeState::Joining => {
                // The node has never voted, so there is no need to wait for it.
                row.is_lost = true;
                NodeState::Leaving
            }
            _ if voters.contains(&id) => {
                row.is_lost = false;
                NodeState::Member
            }
            _ => {
                return Err(refused(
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
pub fn is_next_policy(present: &[u8], replaces: &[u8; 32], policy: &[u8]) -> Result<bool, MembersError> {
    if present != policy && mareedb_trust::hash::sha256(&[present]) != *replaces {
        return Err(refused("the users or roles were changed concurrently by another request", "Try again."));
    }
    Ok(present != policy)
}

/// Returns the metadata with this release's format level as the target, or `None` if it already is.
///
/// # Errors
/// Returns an error unless all nodes are online and support the level.
pub fn finalize(rows: &Rows, seen: &AllSeen) -> Result<Option<Rows>, MembersError> {
    if rows.cluster.next_level == LEVEL {
        return Ok(None);
    }
    let missing = who_lacks_level(rows, seen, LEVEL);
    if !missing.is_empty() {
        return Err(refused(
            format!("{} must be online with this release, because older releases cannot start after the upgrade is finalized", missing.join(", ")),
            "Upgrade and start all nodes first. To remove a permanently lost node, run: maree-db-cli cluster remove-node NAME --force.",
        ));
    }
    let mut next = rows.clone();
    next.cluster.next_level = LEVEL;
    Ok(Some(next))
}

#[cfg(test)]
mod tests;
