//! Computes the next step that moves a group's membership towards the desired state.
//!
//! Changing two or more voters takes two entries: a joint membership, which requires a majority of both the old and the
//! new voters, and then the new membership. The leader may crash in between, so every leader first completes a joint
//! membership, regardless of which node started it (MEM-4).

use super::{AllSeen, InitialCluster, NodeState, Rows, Seen};
use crate::messages::raft::{Membership, Place};
use mareedb_ipc::wire::{GroupId, NodeId, ReplicaId};
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::BTreeSet;

/// The next action of a group's leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The membership matches the desired state.
    Nothing,
    /// Change the group to this membership.
    Change(Membership),
    /// Transfer leadership first, because the leader is losing its vote and would otherwise keep leading as a
    /// non-voter.
    HandOver,
    /// Wait for the described condition.
    Wait(String),
}

/// A group whose members may change.
pub struct Group<'a> {
    /// The group's id.
    pub id: GroupId,
    /// The committed membership.
    pub members: &'a Membership,
    /// This node, which leads the group.
    pub me: NodeId,
    /// The desired voters.
    pub voters: &'a BTreeSet<NodeId>,
    /// Nodes that are still in other groups. A node leaves the meta group last.
    pub needed_elsewhere: BTreeSet<NodeId>,
}

impl Group<'_> {
    fn replica(&self, node: NodeId) -> ReplicaId {
        InitialCluster::replica(self.id, node)
    }

    fn node(&self, replica: ReplicaId) -> Option<NodeId> {
        self.members.places.get(&replica).map(|place| place.node)
    }

    fn with_voters(&self, voters: Vec<BTreeSet<ReplicaId>>) -> Membership {
        Membership { voters, places: self.members.places.clone() }
    }

    /// MEM-5: returns the unavailable nodes that block a change from or to `voters`, or `None` if a majority could
    /// commit it now.
    ///
    /// The consensus library uses the new voters as soon as the change is in the leader's log. Without a majority of
    /// them, the change cannot even be reverted, and writes stall while a member of that majority is still receiving a
    /// snapshot.
    fn missing(&self, voters: &BTreeSet<ReplicaId>, seen: &AllSeen) -> Option<Vec<String>> {
        // The outgoing voters only have to commit the change. The incoming voters need the data.
        let are_present = self.members.voters.len() == 1 && self.members.voters[0] == *voters;
        let is_there = |replica: &ReplicaId| {
            let seen = self.node(*replica).and_then(|node| seen.get(&node));
            seen.is_some_and(if are_present { Seen::could_acknowledge } else { Seen::could_vote })
        };
        let (there, away): (Vec<&ReplicaId>, Vec<&ReplicaId>) = voters.iter().partition(|replica| is_there(replica));
        let name = |replica: &ReplicaId| {
            let place = self.members.places.get(replica);
            place.map_or_else(|| replica.to_string(), |place| place.name.clone())
        };
        (there.len() <= voters.len() / 2).then(|| away.into_iter().map(name).collect())
    }

    fn change_voters(&self, voters: Vec<BTreeSet<ReplicaId>>, seen: &AllSeen) -> Step {
        // Leaving a joint membership needs only the new voters, and may be the only option if the old ones are lost.
        let before = match &self.members.voters[..] {
            [one] => Some(one),
            _ => None,
        };
        let all = before.into_iter().chain(&voters);
        let mut missing = all.filter_map(|voters| self.missing(voters, seen));
        match missing.next() {
            Some(names) if !failpoint(Failpoint::VotersUnready) => {
                Step::Wait(format!("{} to be online and caught up", names.join(", ")))
            }
            _ => Step::Change(self.with_voters(voters)),
        }
    }

    /// Returns the next step, given the metadata and the observed state of the nodes.
    pub fn next(&self, rows: &Rows, seen: &AllSeen) -> Step {
        let Some(last) = self.members.voters.last() else {
            return Step::Nothing;
        };
        let me = self.replica(self.me);
        if self.members.voters.len() > 1 && failpoint(Failpoint::JointStays) {
            return Step::Nothing;
        }
        if self.members.voters.len() > 1 {
            return if last.contains(&me) { self.change_voters(vec![last.clone()], seen) } else { Step::HandOver };
        }
        let mut wanted: BTreeSet<ReplicaId> = self.voters.iter().map(|node| self.replica(*node)).collect();
        if wanted.is_empty() {
            return Step::Nothing;
        }
        if !wanted.contains(&me) {
            if !wanted.is_disjoint(last) {
                return Step::HandOver;
            }
            // Only a voter can take over leadership, so the new voters first join alongside this node.
            wanted.insert(me);
        }
        let added = rows.there().filter(|(id, row)| {
            let is_there = self.members.places.contains_key(&self.replica(**id));
            row.state != NodeState::Leaving && !is_there
        });
        let added = added.map(|(id, row)| {
            let facts = &row.facts;
            let place = Place {
                node: *id,
                name: facts.name.clone(),
                addr: facts.addr.clone(),
                rest_addr: facts.rest_addr.clone(),
            };
            (self.replica(*id), place)
        });
        let mut members = self.members.clone();
        members.places.extend(added);
        if members != *self.members {
            return Step::Change(members);
        }
        if wanted != *last {
            // If only one voter is added or removed, every old majority overlaps every new majority.
            let voters =
                if last.symmetric_difference(&wanted).count() > 1 { vec![last.clone(), wanted] } else { vec![wanted] };
            return self.change_voters(voters, seen);
        }
        // If possible, a node learns of its removal through its own replica.
        let leaves = |place: &Place| {
            let row = rows.nodes.get(&place.node);
            let stays = row.is_some_and(|row| !matches!(row.state, NodeState::Leaving | NodeState::Removed));
            let seen = seen.get(&place.node);
            !stays
                && !self.needed_elsewhere.contains(&place.node)
                && (row.is_some_and(|row| row.is_lost)
                    || seen.is_none_or(|seen| !seen.is_heard() || !seen.writes || seen.follows))
        };
        members.places.retain(|replica, place| last.contains(replica) || !leaves(place));
        if members == *self.members { Step::Nothing } else { Step::Change(members) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::testing::{heard, rows_of, seen_of};
    use mareedb_ipc::wire::FIRST_DATA_GROUP;

    const GROUP: GroupId = FIRST_DATA_GROUP;

    fn replicas(nodes: &[u64]) -> BTreeSet<ReplicaId> {
        let nodes = nodes.iter().copied().map(NodeId);
        nodes.map(|node| InitialCluster::replica(GROUP, node)).collect()
    }

    /// Builds a membership of `nodes` nodes with the given voter sets.
    fn members(nodes: u64, voters: &[&[u64]]) -> Membership {
        let place = |node| Place {
            node: NodeId(node),
            name: format!("node{node}"),
            addr: format!("10.0.0.{node}:7001"),
            rest_addr: format!("10.0.0.{node}:8080"),
        };
        Membership {
            voters: voters.iter().map(|voters| replicas(voters)).collect(),
            places: (1..=nodes).map(|node| (InitialCluster::replica(GROUP, NodeId(node)), place(node))).collect(),
        }
    }

    fn next(members: &Membership, voters: &[u64], rows: &Rows, seen: &AllSeen) -> Step {
        let group = Group {
            id: GROUP,
            members,
            me: NodeId(1),
            voters: &voters.iter().copied().map(NodeId).collect(),
            needed_elsewhere: BTreeSet::new(),
        };
        group.next(rows, seen)
    }

    #[test]
    fn a_node_comes_in_as_a_learner_and_two_become_voters_together() {
        let rows = rows_of(5);
        let seen = seen_of(&rows);
        let three = members(3, &[&[1, 2, 3]]);
        let five = members(5, &[&[1, 2, 3]]);
        assert_eq!(next(&three, &[1, 2, 3], &rows, &seen), Step::Change(five.clone()));
        let all = [1, 2, 3, 4, 5];
        let joint = members(5, &[&[1, 2, 3], &all]);
        assert_eq!(next(&five, &all, &rows, &seen), Step::Change(joint.clone()));
        let uniform = members(5, &[&all]);
        // The old voters may be lost.
        let mut alone = seen.clone();
        for lost in [2, 3] {
            alone.insert(NodeId(lost), Seen::default());
        }
        assert_eq!(next(&joint, &all, &rows, &alone), Step::Change(members(5, &[&all])));
        // MEM-4: the joint change completes even if the desired voters have changed.
        assert_eq!(next(&joint, &[1, 2, 3], &rows, &seen), Step::Change(uniform.clone()));
        assert_eq!(next(&uniform, &all, &rows, &seen), Step::Nothing);
    }

    #[test]
    fn a_node_leaves_as_a_voter_first_and_then_as_a_member() {
        let mut rows = rows_of(3);
        rows.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Leaving;
        let mut seen = seen_of(&rows);
        let all = members(3, &[&[1, 2, 3]]);
        let learner = members(3, &[&[1, 2]]);
        assert_eq!(next(&all, &[1, 2], &rows, &seen), Step::Change(learner.clone()));
        let gone = members(2, &[&[1, 2]]);
        assert_eq!(next(&learner, &[1, 2], &rows, &seen), Step::Change(gone.clone()));
        // Node 3 has not yet learned that it is no longer a voter.
        seen.get_mut(&NodeId(3)).unwrap().follows = false;
        assert_eq!(next(&learner, &[1, 2], &rows, &seen), Step::Nothing);
        // Node 3's disk is full.
        let mut full = seen.clone();
        full.get_mut(&NodeId(3)).unwrap().writes = false;
        let step = next(&learner, &[1, 2], &rows, &full);
        assert_eq!(step, Step::Change(gone.clone()));
        // A node marked as lost, for example after a cancelled addition, is not waited for.
        rows.nodes.get_mut(&NodeId(3)).unwrap().is_lost = true;
        assert_eq!(next(&learner, &[1, 2], &rows, &seen), Step::Change(gone));
    }

    #[test]
    fn a_leader_that_is_not_to_vote_hands_over_and_does_nothing_else() {
        let rows = rows_of(4);
        let seen = seen_of(&rows);
        let three = members(3, &[&[1, 2, 3]]);
        assert_eq!(next(&three, &[2, 3, 4], &rows, &seen), Step::HandOver);
        let joint = members(4, &[&[1, 2, 3], &[2, 3, 4]]);
        assert_eq!(next(&joint, &[2, 3, 4], &rows, &seen), Step::HandOver);
    }

    /// A single-node cluster moves to another machine.
    #[test]
    fn the_only_voter_is_replaced_by_one_that_votes_beside_it_first() {
        let mut rows = rows_of(2);
        let old = rows.nodes.get_mut(&NodeId(1)).unwrap();
        (old.state, old.is_lost) = (NodeState::Leaving, true);
        let seen = seen_of(&rows);
        let both = members(2, &[&[1, 2]]);
        let step = next(&members(2, &[&[1]]), &[2], &rows, &seen);
        assert_eq!(step, Step::Change(both.clone()));
        assert_eq!(next(&both, &[2], &rows, &seen), Step::HandOver);
    }

    #[test]
    fn one_of_two_voters_is_replaced_although_it_is_in_quarantine() {
        let mut rows = rows_of(3);
        rows.nodes.get_mut(&NodeId(2)).unwrap().state = NodeState::Leaving;
        let mut seen = seen_of(&rows);
        seen.insert(NodeId(2), Seen { is_close: false, has_only_log: true, ..heard() });
        let step = next(&members(3, &[&[1, 2]]), &[1, 3], &rows, &seen);
        assert_eq!(step, Step::Change(members(3, &[&[1, 2], &[1, 3]])));
    }

    /// MEM-5
    #[test]
    fn voters_change_only_while_a_majority_of_the_old_and_of_the_new_ones_could_commit() {
        let mut rows = rows_of(3);
        rows.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Leaving;
        let mut seen = seen_of(&rows);
        let all = members(3, &[&[1, 2, 3]]);
        for away in [Seen::default(), Seen { writes: false, ..heard() }, Seen { is_close: false, ..heard() }] {
            seen.insert(NodeId(2), away);
            let step = next(&all, &[1, 2], &rows, &seen);
            assert_eq!(step, Step::Wait("node2 to be online and caught up".into()));
        }
    }
}
