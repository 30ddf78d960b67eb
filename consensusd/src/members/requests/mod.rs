//! Requests of operators: each is refused with the reason before anything changes, or changes the rows in one transaction.

use super::plan::who_lacks_level;
use super::voters::voter_count;
use super::{AllSeen, Facts, NodeRow, NodeState, Rows, Seen};
use crate::messages::node_report::NodeReport;
use mareedb_ipc::wire::lasting::command::LEVEL;
use mareedb_ipc::wire::lasting::hello::PeerHello;
use mareedb_ipc::wire::lasting::members::{MembersError, RefusalKind};
use mareedb_ipc::wire::{GroupId, NodeId, RandomId};
use std::collections::BTreeSet;

/// Groups need room for a copy of the data while they merge files.
const ROOM: (u64, u64) = (13, 10);

/// A node that is to be added, as it presents itself.
pub struct Newcomer {
    /// Its hello.
    pub hello: PeerHello,
    /// Its report; nodes of release 0.1 send none.
    pub report: Option<NodeReport>,
}

/// How a node is to be added.
pub struct Add<'a> {
    /// Where it was dialled.
    pub addr: &'a str,
    /// Name of the member whose place it takes; empty: nobody's.
    pub replaces: &'a str,
    /// Whether it never votes.
    pub reads_only: bool,
}

pub(crate) fn refused(message: impl Into<String>, remedy: impl Into<String>) -> MembersError {
    MembersError::new(RefusalKind::Precondition, message, remedy)
}

pub(crate) fn unknown(name: &str) -> MembersError {
    MembersError::new(
        RefusalKind::NotFound,
        format!("no member is called '{name}'"),
        "maree-db-cli cluster status names the members.",
    )
}

/// The members change from this level on: nodes of release 0.1 would turn a new one away.
///
/// `lost`: the member that a new node is to replace; empty: none.
fn check_level(rows: &Rows, lost: &str) -> Result<(), MembersError> {
    if rows.cluster.level > 0 {
        return Ok(());
    }
    let finish = "When all nodes run this release: maree-db-cli cluster finalize.";
    Err(refused(
        "the upgrade of this cluster is not finished: release 0.1 knows only the members that formed it",
        if lost.is_empty() {
            finish.to_owned()
        } else {
            format!(
                "First remove the lost one: maree-db-cli cluster remove-node {lost} --force. {finish} Then add the new node without --replace."
            )
        },
    ))
}

impl Add<'_> {
    /// The rows with the new node; `None`: it is in them already, since somebody has asked for the same.
    ///
    /// # Errors
    /// The node cannot be added.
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
                "this cluster once, with another data directory".to_owned()
            } else {
                format!("cluster {theirs}")
            };
            return Err(refused(
                format!("the node at {addr} ({name}) belongs to {which}"),
                "If that cluster is in use, leave the node to it, and correct the address. If its data is not needed: stop it, empty its data directory, start it, and add \
                 it then.",
            ));
        }
        check_level(rows, self.replaces)?;
        let report = newcomer.report.as_ref();
        let known_level = report.map_or(0, |report| report.known_level);
        if known_level < rows.cluster.level {
            return Err(refused(
                format!("the node at {addr} runs {}, which is older than what this cluster has stored", node.version),
                "Install the version that the members run.",
            ));
        }
        let replaced = match self.replaces {
            "" => None,
            name => Some(rows.named(name).ok_or_else(|| unknown(name))?),
        };
        let replaced = replaced.map(|(id, _)| id);
        // Its directory was emptied while it was being added: that one is given up.
        let is_given_up = |row: &NodeRow| row.state == NodeState::Joining && row.facts.addr == node.addr;
        let called = rows.there().filter(|(_, row)| row.facts.name == *name);
        let mut holders = called.filter(|(id, row)| replaced != Some(**id) && !is_given_up(row));
        if let Some((_, holder)) = holders.next() {
            return Err(if holder.state == NodeState::Joining {
                refused(
                    format!("another '{name}' is being added, at {}", holder.facts.addr),
                    format!("To take that back: maree-db-cli cluster add-node --cancel {name}."),
                )
            } else {
                refused(
                    format!("a member is called '{name}' already"),
                    format!(
                        "If the node at {addr} takes its place: maree-db-cli cluster add-node {addr} --replace {name}. Otherwise give it another \
                         cluster.node_id."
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
                    "the disk of the node at {addr} has {} MiB free, and the data needs {}",
                    free >> 20,
                    needed >> 20
                ),
                "Give it a larger disk, or make room.",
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

    /// The answer for a node whose data directory has a row.
    fn is_known(&self, rows: &Rows, id: NodeId, row: &NodeRow) -> Result<Option<Rows>, MembersError> {
        let (name, addr) = (&row.facts.name, self.addr);
        let replaces = rows.named(self.replaces).map(|(id, _)| id);
        // The lost member may have been removed since, and has no name any more.
        let is_same = row.replaces == replaces
            || !self.replaces.is_empty() && row.replaces.is_some_and(|old| rows.is_removed(old));
        Err(match row.state {
            NodeState::Joining if row.reads_only == self.reads_only && is_same => return Ok(None),
            NodeState::Joining => refused(
                format!("{name} is being added already, with other options"),
                format!(
                    "Let that end. Or take it back, and add the node again: maree-db-cli cluster add-node --cancel {name}."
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
                format!("the node at {addr} is a member already: {name}"),
                "There is nothing to do.",
            ),
            NodeState::Leaving => refused(
                format!("{name} is being removed"),
                "Wait until it is gone, empty its data directory, start it, and add it then.",
            ),
            NodeState::Removed => refused(
                format!("the node at {addr} was removed from this cluster (as {id})"),
                "Stop it, empty its data directory, start it, and add it then.",
            ),
        })
    }
}

/// Checks that the members which stay need none for their quorum that is drained, and so may be stopped at any moment, or in quarantine.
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
    // Any of them may be among the voters.
    let voters = voter_count(staying.len());
    if hindered.is_empty() || voters.saturating_sub(hindered.len() + away) > voters / 2 {
        return Ok(());
    }
    Err(refused(
        format!("without {name} too few members could acknowledge writes: {}", hindered.join(", ")),
        "First undrain those that are drained (maree-db-cli cluster undrain NAME), and rebuild those in quarantine.",
    ))
}

/// The rows without a member.
///
/// # Errors
/// There is none of this name, or the others could not go on.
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
            format!("{name} is the last member that may vote: without it the cluster would be gone"),
            "To give the cluster up, stop the node and delete its data directory.",
        ));
    }
    let is_heard = |id: &NodeId| seen.get(id).is_some_and(|seen| seen.is_heard() && seen.writes);
    if force && is_heard(&id) {
        return Err(refused(
            format!("{name} is online, and can hand over what it has"),
            format!("maree-db-cli cluster remove-node {name}, without --force."),
        ));
    }
    if !force && !is_heard(&id) {
        return Err(refused(
            format!("{name} does not answer, and cannot hand anything over"),
            format!(
                "Start it. If it is gone for good: maree-db-cli cluster remove-node {name} --force, or, with a new node at hand, \
                 maree-db-cli cluster add-node ADDR --replace {name}."
            ),
        ));
    }
    let left: Vec<&NodeId> = voters.iter().filter(|voter| **voter != id).collect();
    let away: Vec<&NodeId> = voters.iter().filter(|voter| !is_heard(voter)).collect();
    // The change itself needs a majority of those that vote now.
    let stay = left.iter().filter(|voter| is_heard(voter)).count();
    let lacks = voters.len() - away.len() <= voters.len() / 2 || stay <= left.len() / 2;
    if !left.is_empty() && lacks {
        let names: Vec<String> = away
            .iter()
            .map(|id| rows.nodes.get(id).map_or_else(|| id.to_string(), |row| row.facts.name.clone()))
            .collect();
        return Err(MembersError::new(
            RefusalKind::NoQuorum,
            format!("without {name} there would be no quorum: {} not online", names.join(", ")),
            "Start them first. If most members are lost for good: maree-db-server recover, see docs/runbooks/lost-majority.md.",
        ));
    }
    if !force && voters.contains(&id) {
        check_drained(rows, seen, id, name)?;
    }

    let mut next = rows.clone();
    if let Some(row) = next.nodes.get_mut(&id) {
        // One that has never voted has nothing to hand over.
        row.is_lost = force || row.state == NodeState::Joining;
        row.state = NodeState::Leaving;
    }
    Ok(Some(next))
}

/// Checks that the partitions of a member have leaders, so that it can leave them.
///
/// # Errors
/// One has none.
pub fn check_partitions(rows: &Rows, name: &str, has_leader: impl Fn(GroupId) -> bool) -> Result<(), MembersError> {
    let Some((&id, _)) = rows.there().find(|(_, row)| row.facts.name == name) else { return Ok(()) };
    match rows.partitions.iter().find(|(group, row)| row.on(id).is_some() && !has_leader(**group)) {
        None => Ok(()),
        Some((group, _)) => Err(MembersError::new(
            RefusalKind::NoQuorum,
            format!("partition {} has no leader, so {name} cannot leave it", group.0),
            "Start its nodes first: maree-db-cli partition list. If most of them are lost for good, restore a backup.",
        )),
    }
}

/// The rows without what is under way with a node.
///
/// # Errors
/// Nothing is, or it cannot be taken back.
pub fn cancel(rows: &Rows, voters: &BTreeSet<NodeId>, name: &str) -> Result<Rows, MembersError> {
    let joining = |(_, row): &(&NodeId, &NodeRow)| row.facts.name == name && row.state != NodeState::Member;
    let mut under_way = rows.there().filter(joining);
    let (id, state) = under_way.next().map(|(id, row)| (*id, row.state)).ok_or_else(|| {
        refused(format!("nothing is under way with '{name}'"), "maree-db-cli cluster jobs shows what is.")
    })?;
    let mut members = rows.nodes.values();
    if let Some(new) = members.find(|row| row.state == NodeState::Member && row.replaces == Some(id)) {
        return Err(refused(
            format!("{} has taken the place of {name} already", new.facts.name),
            "maree-db-cli cluster remove-node removes it again.",
        ));
    }
    let mut next = rows.clone();
    if let Some(row) = next.nodes.get_mut(&id) {
        row.state = match state {
            NodeState::Joining => {
                // It has never voted, and need not be waited for.
                row.is_lost = true;
                NodeState::Leaving
            }
            _ if voters.contains(&id) => {
                row.is_lost = false;
                NodeState::Member
            }
            _ => {
                return Err(refused(
                    format!("{name} votes no longer, and is about to be gone"),
                    "Wait until it is gone, empty its data directory, start it, and add it then.",
                ));
            }
        };
    }
    Ok(next)
}

/// Checks that a policy was made from the one that is in force. `false`: it is in force itself, since it was asked for twice.
///
/// # Errors
/// Somebody has changed it meanwhile.
pub fn is_next_policy(present: &[u8], replaces: &[u8; 32], policy: &[u8]) -> Result<bool, MembersError> {
    if present != policy && mareedb_trust::hash::sha256(&[present]) != *replaces {
        return Err(refused("somebody else has changed the users meanwhile", "Try again."));
    }
    Ok(present != policy)
}

/// The rows with the next level.
///
/// # Errors
/// Not all nodes know it.
pub fn finalize(rows: &Rows, seen: &AllSeen) -> Result<Option<Rows>, MembersError> {
    if rows.cluster.next_level == LEVEL {
        return Ok(None);
    }
    let missing = who_lacks_level(rows, seen, LEVEL);
    if !missing.is_empty() {
        return Err(refused(
            format!("{} not online with this release: from then on no older one starts there", missing.join(", ")),
            "Upgrade and start all nodes first. One that is gone for good: maree-db-cli cluster remove-node NAME --force.",
        ));
    }
    let mut next = rows.clone();
    next.cluster.next_level = LEVEL;
    Ok(Some(next))
}

#[cfg(test)]
mod tests;
