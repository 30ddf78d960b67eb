//! Computes the next step that moves a group's membership towards the desired state.
//!
//! Changing two or more voters takes two entries: a joint membership, which requires a majority of both the old and the
//! new voters, and then the new membership. The leader may crash in between, so every leader first completes a joint
//! membership, regardless of which node started it (MEM-4).

use super::voters::UNAVAILABLE_MS;
use super::{InitialCluster, Metadata, NodeState, Observation, Observations};
use crate::messages::raft::{Membership, ReplicaLocation};
use mareedb_ipc::wire::{GroupId, NodeId, ReplicaId};
use mareedb_planted::planted;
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
    TransferLeadership,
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
        self.members.locations.get(&replica).map(|location| location.node)
    }

    fn with_voters(&self, voters: Vec<BTreeSet<ReplicaId>>) -> Membership {
        Membership { voters, locations: self.members.locations.clone() }
    }

    /// MEM-5: returns the unavailable nodes that block a change from or to `voters`, or `None` if a majority could
    /// commit it now.
    ///
    /// The consensus library uses the new voters as soon as the change is in the leader's log. Without a majority of
    /// them, the change cannot even be reverted, and writes stall while a member of that majority is still receiving a
    /// snapshot.
    fn missing(&self, voters: &BTreeSet<ReplicaId>, observed: &Observations) -> Option<Vec<String>> {
        // The outgoing voters only have to commit the change. The incoming voters need the data.
        let are_current = self.members.voters.len() == 1 && self.members.voters[0] == *voters;
        let is_available = |replica: &ReplicaId| {
            let observed = self.node(*replica).and_then(|node| observed.get(&node));
            observed.is_some_and(if are_current { Observation::could_acknowledge } else { Observation::could_vote })
        };
        let (available, unavailable): (Vec<&ReplicaId>, Vec<&ReplicaId>) =
            voters.iter().partition(|replica| is_available(replica));
        let name = |replica: &ReplicaId| {
            let location = self.members.locations.get(replica);
            location.map_or_else(|| replica.to_string(), |location| location.name.clone())
        };
        (available.len() <= voters.len() / 2).then(|| unavailable.into_iter().map(name).collect())
    }

    fn change_voters(&self, voters: Vec<BTreeSet<ReplicaId>>, observed: &Observations) -> Step {
        planted!(VotersUnready => return Step::Change(self.with_voters(voters)));
        // Leaving a joint membership needs only the new voters, and may be the only option if the old ones are lost.
        let before = match &self.members.voters[..] {
            [one] => Some(one),
            _ => None,
        };
        let all = before.into_iter().chain(&voters);
        let mut missing = all.filter_map(|voters| self.missing(voters, observed));
        match missing.next() {
            Some(names) => Step::Wait(format!("{} to be online and caught up", names.join(", "))),
            None => Step::Change(self.with_voters(voters)),
        }
    }

    /// LIVE-11: returns whether to wait for one of the `current` voters that stay to take over leadership. A voter that
    /// is offline gets time to return. A voter that is unfit to lead does not count if a new voter could lead instead.
    fn has_successor(&self, current: &BTreeSet<ReplicaId>, observed: &Observations) -> bool {
        let (staying, new): (Vec<NodeId>, Vec<NodeId>) =
            self.voters.iter().partition(|node| current.contains(&self.replica(**node)));
        let has_alternative = new.iter().filter_map(|node| observed.get(node)).any(Observation::is_fit_to_lead);
        let is_ruled_out = |node: &Observation| {
            let is_unfit = node.could_acknowledge() && !node.is_fit_to_lead();
            planted!(UnfitSuccessor => let is_unfit = false);
            node.unavailable_ms >= UNAVAILABLE_MS || (is_unfit && has_alternative)
        };
        staying.iter().any(|node| !observed.get(node).is_some_and(is_ruled_out))
    }

    /// Returns the next step, given the metadata and the observed state of the nodes.
    pub fn next(&self, metadata: &Metadata, observed: &Observations) -> Step {
        let Some(last) = self.members.voters.last() else {
            return Step::Nothing;
        };
        let me = self.replica(self.me);
        if self.members.voters.len() > 1 {
            planted!(JointStays => return Step::Nothing);
            return if last.contains(&me) {
                self.change_voters(vec![last.clone()], observed)
            } else {
                Step::TransferLeadership
            };
        }
        let mut desired: BTreeSet<ReplicaId> = self.voters.iter().map(|node| self.replica(*node)).collect();
        if desired.is_empty() {
            return Step::Nothing;
        }
        if !desired.contains(&me) {
            if self.has_successor(last, observed) {
                return Step::TransferLeadership;
            }
            // Only a voter can take over leadership, so the new voters first join alongside this node.
            desired.insert(me);
        }
        let added = metadata.current_nodes().filter(|(id, record)| {
            let is_present = self.members.locations.contains_key(&self.replica(**id));
            record.state != NodeState::Leaving && !is_present
        });
        let added = added.map(|(id, record)| {
            let info = &record.info;
            let location = ReplicaLocation {
                node: *id,
                name: info.name.clone(),
                addr: info.addr.clone(),
                rest_addr: info.rest_addr.clone(),
            };
            (self.replica(*id), location)
        });
        let mut members = self.members.clone();
        members.locations.extend(added);
        if members != *self.members {
            return Step::Change(members);
        }
        if desired != *last {
            // If only one voter is added or removed, every old majority overlaps every new majority.
            let voters = if last.symmetric_difference(&desired).count() > 1 {
                vec![last.clone(), desired]
            } else {
                vec![desired]
            };
            return self.change_voters(voters, observed);
        }
        // If possible, a node learns of its removal through its own replica.
        let leaves = |location: &ReplicaLocation| {
            let record = metadata.nodes.get(&location.node);
            let stays = record.is_some_and(|record| !matches!(record.state, NodeState::Leaving | NodeState::Removed));
            let observed = observed.get(&location.node);
            !stays
                && !self.needed_elsewhere.contains(&location.node)
                && (record.is_some_and(|record| record.is_lost)
                    || observed
                        .is_none_or(|observed| !observed.is_responsive() || !observed.can_write || observed.follows))
        };
        members.locations.retain(|replica, location| last.contains(replica) || !leaves(location));
        if members == *self.members { Step::Nothing } else { Step::Change(members) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::testing::{all_healthy, healthy_node, metadata_of};
    use mareedb_ipc::wire::FIRST_DATA_GROUP;

    const GROUP: GroupId = FIRST_DATA_GROUP;

    fn replicas(nodes: &[u64]) -> BTreeSet<ReplicaId> {
        let nodes = nodes.iter().copied().map(NodeId);
        nodes.map(|node| InitialCluster::replica(GROUP, node)).collect()
    }

    /// Builds a membership of `nodes` nodes with the given voter sets.
    fn members(nodes: u64, voters: &[&[u64]]) -> Membership {
        let location = |node| ReplicaLocation {
            node: NodeId(node),
            name: format!("node{node}"),
            addr: format!("10.0.0.{node}:7001"),
            rest_addr: format!("10.0.0.{node}:8080"),
        };
        Membership {
            voters: voters.iter().map(|voters| replicas(voters)).collect(),
            locations: (1..=nodes).map(|node| (InitialCluster::replica(GROUP, NodeId(node)), location(node))).collect(),
        }
    }

    fn next(members: &Membership, voters: &[u64], metadata: &Metadata, observed: &Observations) -> Step {
        let group = Group {
            id: GROUP,
            members,
            me: NodeId(1),
            voters: &voters.iter().copied().map(NodeId).collect(),
            needed_elsewhere: BTreeSet::new(),
        };
        group.next(metadata, observed)
    }

    #[test]
    fn nodes_join_as_learners_and_are_promoted_in_pairs() {
        let metadata = metadata_of(5);
        let observed = all_healthy(&metadata);
        let three = members(3, &[&[1, 2, 3]]);
        let five = members(5, &[&[1, 2, 3]]);
        assert_eq!(next(&three, &[1, 2, 3], &metadata, &observed), Step::Change(five.clone()));
        let all = [1, 2, 3, 4, 5];
        let joint = members(5, &[&[1, 2, 3], &all]);
        assert_eq!(next(&five, &all, &metadata, &observed), Step::Change(joint.clone()));
        let uniform = members(5, &[&all]);
        // The old voters may be lost.
        let mut alone = observed.clone();
        for lost in [2, 3] {
            alone.insert(NodeId(lost), Observation::default());
        }
        assert_eq!(next(&joint, &all, &metadata, &alone), Step::Change(members(5, &[&all])));
        // MEM-4: the joint change completes even if the desired voters have changed.
        assert_eq!(next(&joint, &[1, 2, 3], &metadata, &observed), Step::Change(uniform.clone()));
        assert_eq!(next(&uniform, &all, &metadata, &observed), Step::Nothing);
    }

    #[test]
    fn a_node_leaves_as_a_voter_first_and_then_as_a_member() {
        let mut metadata = metadata_of(3);
        metadata.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Leaving;
        let mut observed = all_healthy(&metadata);
        let all = members(3, &[&[1, 2, 3]]);
        let learner = members(3, &[&[1, 2]]);
        assert_eq!(next(&all, &[1, 2], &metadata, &observed), Step::Change(learner.clone()));
        let gone = members(2, &[&[1, 2]]);
        assert_eq!(next(&learner, &[1, 2], &metadata, &observed), Step::Change(gone.clone()));
        // Node 3 has not yet learned that it is no longer a voter.
        observed.get_mut(&NodeId(3)).unwrap().follows = false;
        assert_eq!(next(&learner, &[1, 2], &metadata, &observed), Step::Nothing);
        // Node 3's disk is full.
        let mut full = observed.clone();
        full.get_mut(&NodeId(3)).unwrap().can_write = false;
        let step = next(&learner, &[1, 2], &metadata, &full);
        assert_eq!(step, Step::Change(gone.clone()));
        // A node marked as lost, for example after a cancelled addition, is not waited for.
        metadata.nodes.get_mut(&NodeId(3)).unwrap().is_lost = true;
        assert_eq!(next(&learner, &[1, 2], &metadata, &observed), Step::Change(gone));
    }

    #[test]
    fn leader_that_loses_its_vote_transfers_leadership_first() {
        let metadata = metadata_of(4);
        let observed = all_healthy(&metadata);
        let three = members(3, &[&[1, 2, 3]]);
        assert_eq!(next(&three, &[2, 3, 4], &metadata, &observed), Step::TransferLeadership);
        let joint = members(4, &[&[1, 2, 3], &[2, 3, 4]]);
        assert_eq!(next(&joint, &[2, 3, 4], &metadata, &observed), Step::TransferLeadership);
    }

    #[test]
    fn live_11_new_voters_are_promoted_first_if_the_remaining_voter_cannot_lead() {
        let metadata = metadata_of(5);
        let mut observed = all_healthy(&metadata);
        observed.insert(NodeId(4), Observation { fit_ms: Some(0), ..healthy_node() });
        let lost = Observation { unavailable_ms: UNAVAILABLE_MS, ..Observation::default() };
        let drained = Observation { fit_ms: None, ..healthy_node() };
        for remaining in [lost, drained] {
            observed.insert(NodeId(3), remaining);
            let step = |voters: &[u64]| next(&members(5, &[voters]), &[3, 4, 5], &metadata, &observed);
            assert_eq!(step(&[1, 2, 3]), Step::Change(members(5, &[&[1, 2, 3], &[1, 3, 4, 5]])));
            assert_eq!(step(&[1, 3, 4, 5]), Step::TransferLeadership);
        }
    }

    /// A single-node cluster moves to another machine.
    #[test]
    fn replacement_of_the_only_voter_is_promoted_first() {
        let mut metadata = metadata_of(2);
        let old = metadata.nodes.get_mut(&NodeId(1)).unwrap();
        (old.state, old.is_lost) = (NodeState::Leaving, true);
        let observed = all_healthy(&metadata);
        let both = members(2, &[&[1, 2]]);
        let step = next(&members(2, &[&[1]]), &[2], &metadata, &observed);
        assert_eq!(step, Step::Change(both.clone()));
        assert_eq!(next(&both, &[2], &metadata, &observed), Step::TransferLeadership);
    }

    #[test]
    fn one_of_two_voters_is_replaced_although_it_is_in_quarantine() {
        let mut metadata = metadata_of(3);
        metadata.nodes.get_mut(&NodeId(2)).unwrap().state = NodeState::Leaving;
        let mut observed = all_healthy(&metadata);
        observed.insert(NodeId(2), Observation { is_caught_up: false, has_only_log: true, ..healthy_node() });
        let step = next(&members(3, &[&[1, 2]]), &[1, 3], &metadata, &observed);
        assert_eq!(step, Step::Change(members(3, &[&[1, 2], &[1, 3]])));
    }

    /// MEM-5
    #[test]
    fn voters_change_only_while_a_majority_of_the_old_and_of_the_new_ones_could_commit() {
        let mut metadata = metadata_of(3);
        metadata.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Leaving;
        let mut observed = all_healthy(&metadata);
        let all = members(3, &[&[1, 2, 3]]);
        for unavailable in [
            Observation::default(),
            Observation { can_write: false, ..healthy_node() },
            Observation { is_caught_up: false, ..healthy_node() },
        ] {
            observed.insert(NodeId(2), unavailable);
            let step = next(&all, &[1, 2], &metadata, &observed);
            assert_eq!(step, Step::Wait("node2 to be online and caught up".into()));
        }
    }
}
