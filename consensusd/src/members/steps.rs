//! The next step of a group's membership towards what the rows want.
//!
//! A change of two or more voters takes two entries: a joint membership, in which both old and new voters need a majority, then the new one.
//! Who leads may die between them. So whoever leads ends a joint membership first, whoever began it (MEM-4).

use super::{AllSeen, InitialCluster, NodeState, Rows, Seen};
use crate::messages::raft::{Membership, Place};
use mareedb_ipc::wire::{GroupId, NodeId, ReplicaId};
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::BTreeSet;

/// What the leader of a group does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// All is as wanted.
    Nothing,
    /// It gives the group these members.
    Change(Membership),
    /// It is not to vote any more, and hands leadership over before anything else: a leader that is no voter would lead on.
    HandOver,
    /// It waits, for the nodes that are named.
    Wait(String),
}

/// A group whose members may change.
pub struct Group<'a> {
    /// The group.
    pub id: GroupId,
    /// Its members, all of which are committed.
    pub members: &'a Membership,
    /// This node, which leads it.
    pub me: NodeId,
    /// The nodes that are to vote.
    pub voters: &'a BTreeSet<NodeId>,
    /// Nodes that other groups need first: the meta group is the last one that a node leaves.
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

    /// MEM-5: who lacks for a change from or to these voters; `None`: a majority could commit it now. The consensus library counts by the new voters as soon
    /// as the change is in the leader's log: without a majority of them not even a change back is possible, and no write is while one of that
    /// majority still gets a copy of the data.
    fn missing(&self, voters: &BTreeSet<ReplicaId>, seen: &AllSeen) -> Option<Vec<String>> {
        // The voters that give way only have to commit the change. Those that take over need the data.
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
        // The end of a joint membership needs only the new voters, and may be the way out when the old ones are lost.
        let before = match &self.members.voters[..] {
            [one] => Some(one),
            _ => None,
        };
        let all = before.into_iter().chain(&voters);
        let mut missing = all.filter_map(|voters| self.missing(voters, seen));
        match missing.next() {
            Some(names) if !failpoint(Failpoint::VotersUnready) => {
                Step::Wait(format!("{} to be online with all of the data", names.join(", ")))
            }
            _ => Step::Change(self.with_voters(voters)),
        }
    }

    /// The next step, by the rows and by what is known of the nodes.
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
            // Only a voter can take leadership over: the new ones vote beside this node first.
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
            // With one voter more or less, each majority of the old ones has a node in common with each of the new ones.
            let voters =
                if last.symmetric_difference(&wanted).count() > 1 { vec![last.clone(), wanted] } else { vec![wanted] };
            return self.change_voters(voters, seen);
        }
        // A node that is removed learns so from its replica, if it can.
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

    /// A group with these members, the first of which vote.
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
        // MEM-4: whatever is wanted meanwhile.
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
        // It has not heard yet that it votes no longer.
        seen.get_mut(&NodeId(3)).unwrap().follows = false;
        assert_eq!(next(&learner, &[1, 2], &rows, &seen), Step::Nothing);
        // Its disk is full.
        let mut full = seen.clone();
        full.get_mut(&NodeId(3)).unwrap().writes = false;
        let step = next(&learner, &[1, 2], &rows, &full);
        assert_eq!(step, Step::Change(gone.clone()));
        // One that is given up is not waited for, as when its addition was taken back.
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

    /// A node that was alone moves to another machine.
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
            assert_eq!(step, Step::Wait("node2 to be online with all of the data".into()));
        }
    }
}
