//! Selects the voters: at most seven, and an odd number, because an extra voter adds no fault tolerance. A two-node
//! cluster has two voters, since an acknowledged write must be on two disks. The other members are learners, which
//! replace failed voters.

use super::{MemberRecord, Metadata, NodeState, Observation, Observations};
use mareedb_ipc::wire::NodeId;
use std::collections::BTreeSet;

/// Maximum number of voters. Seven tolerate three failures, and more would slow down writes.
const VOTERS_MAX: usize = 7;
/// How long a voter may be unable to acknowledge entries before a caught-up learner replaces it. No data is copied.
pub(super) const UNAVAILABLE_MS: u64 = 30_000;

/// Returns the number of voters for `nodes` eligible nodes.
pub fn voter_count(nodes: usize) -> usize {
    match nodes.min(VOTERS_MAX) {
        2 => 2,
        count => count - usize::from(count % 2 == 0 && count > 0),
    }
}

/// A node's priority as a voter. Lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Voter,
    /// A learner that is caught up.
    Learner,
    /// A voter that is unavailable.
    Unavailable,
}

fn rank(votes: bool, observed: &Observation) -> Option<Rank> {
    match votes {
        true if observed.unavailable_ms < UNAVAILABLE_MS => Some(Rank::Voter),
        true => Some(Rank::Unavailable),
        false => observed.could_vote().then_some(Rank::Learner),
    }
}

/// Returns the nodes outside `current` that could vote once they have caught up.
pub fn catching_up<'a>(
    current: &'a BTreeSet<NodeId>,
    metadata: &'a Metadata,
    observed: &'a Observations,
) -> impl Iterator<Item = &'a MemberRecord> {
    let catches_up = |(id, record): &(&NodeId, &MemberRecord)| {
        let Some(observed) = observed.get(id) else {
            return false;
        };
        let is_missing_data = match record.state {
            NodeState::Joining => !record.reads_only,
            _ => record.may_vote() && !observed.could_vote(),
        };
        // Catching up continues across a disk stall or a restart.
        !current.contains(id) && observed.unavailable_ms < UNAVAILABLE_MS && is_missing_data
    };
    metadata.current_nodes().filter(catches_up).map(|(_, record)| record)
}

/// Returns the desired voters, given the `current` voters and the leader `me`.
pub fn desired(
    current: &BTreeSet<NodeId>,
    me: NodeId,
    metadata: &Metadata,
    observed: &Observations,
) -> BTreeSet<NodeId> {
    let observations = observed;
    let nothing = Observation::default();
    let observed = |id: &NodeId| observed.get(id).unwrap_or(&nothing);
    let eligible = metadata.current_nodes().filter(|(_, record)| record.may_vote());
    let ranked = eligible.clone().filter_map(|(id, _)| {
        let rank = rank(current.contains(id), observed(id))?;
        // If there are too many voters, keep those that could commit a write now.
        Some((rank, !observed(id).could_vote(), *id != me, *id))
    });
    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort_unstable();
    let count = voter_count(ranked.len());
    // A leaving voter stays until its replacement has caught up.
    let leaves = |id: &NodeId| {
        let record = metadata.nodes.get(id);
        record.is_some_and(|record| record.state == NodeState::Leaving && !record.is_lost)
    };
    let later = voter_count(ranked.len() + catching_up(current, metadata, observations).count());
    if count < later && current.iter().any(leaves) {
        return current.clone();
    }
    let mut next = BTreeSet::new();
    for _ in 0..count {
        // PART-8: an available node in the zone with the fewest voters comes first.
        let best = ranked
            .iter()
            .filter(|(.., id)| !next.contains(id))
            .min_by_key(|(rank, .., id)| (*rank == Rank::Unavailable, metadata.zone_mates(*id, next.iter().copied())));
        next.extend(best.map(|(.., id)| *id));
    }
    // A healthy leaving voter also stays while its replacement is offline, so that the voter set does not shrink.
    let mut successors = eligible.filter(|(id, _)| !next.contains(id));
    let is_early = successors.any(|(_, record)| {
        record.replaces.is_some_and(|old| current.contains(&old) && leaves(&old) && observed(&old).could_vote())
    });
    if next.len() < current.len() && is_early {
        return current.clone();
    }
    next
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::testing::{all_healthy, healthy_node, metadata_of};
    use proptest::prelude::*;

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn voters_are_odd_and_at_most_seven() {
        let counts: Vec<usize> = (0..=9).map(voter_count).collect();
        assert_eq!(counts, [0, 1, 2, 3, 3, 5, 5, 7, 7, 7]);
    }

    #[test]
    fn learners_vote_once_they_make_the_number_odd() {
        for (nodes, current, expected) in [
            (2, &[1][..], &[1, 2][..]),
            (3, &[1, 2], &[1, 2, 3]),
            (4, &[1, 2, 3], &[1, 2, 3]),
            (5, &[1, 2, 3], &[1, 2, 3, 4, 5]),
            // Formed under release 0.1, where all members voted.
            (4, &[1, 2, 3, 4], &[1, 2, 3]),
        ] {
            let metadata = metadata_of(nodes);
            let actual = desired(&ids(current), NodeId(1), &metadata, &all_healthy(&metadata));
            assert_eq!(actual, ids(expected), "{nodes} nodes, {current:?} vote");
        }
    }

    /// PART-8
    #[test]
    fn voters_spread_over_zones_and_return_after_an_outage() {
        let mut metadata = metadata_of(4);
        metadata.zones = (1..).map(NodeId).zip(["a", "a", "b", "c"].map(String::from)).collect();
        let mut observed = all_healthy(&metadata);
        for current in [[1, 2, 3], [1, 3, 4]] {
            assert_eq!(desired(&ids(&current), NodeId(1), &metadata, &observed), ids(&[1, 3, 4]));
        }
        observed.insert(NodeId(4), Observation { unavailable_ms: UNAVAILABLE_MS, ..Observation::default() });
        assert_eq!(desired(&ids(&[1, 3, 4]), NodeId(1), &metadata, &observed), ids(&[1, 2, 3]));
    }

    /// Otherwise the data would be on one disk.
    #[test]
    fn a_voter_that_leaves_stays_until_a_node_that_joins_has_the_data() {
        let mut metadata = metadata_of(3);
        metadata.nodes.get_mut(&NodeId(2)).unwrap().state = NodeState::Leaving;
        metadata.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Joining;
        let observed = all_healthy(&metadata);
        let actual = |metadata: &Metadata| desired(&ids(&[1, 2]), NodeId(1), metadata, &observed);
        assert_eq!(actual(&metadata), ids(&[1, 2]));
        let late = |metadata: &Metadata| catching_up(&ids(&[1, 2]), metadata, &observed).count();
        assert_eq!(late(&metadata), 1);
        // Node 3's disk stalls briefly, or the node restarts.
        let mut stalls = observed.clone();
        for unavailable_ms in [0, UNAVAILABLE_MS - 1, UNAVAILABLE_MS] {
            let unavailable = Observation { unavailable_ms, ..Observation::default() };
            stalls.insert(NodeId(3), unavailable);
            let waits = catching_up(&ids(&[1, 2]), &metadata, &stalls).count();
            assert_eq!(waits, usize::from(unavailable_ms < UNAVAILABLE_MS));
        }
        metadata.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Member;
        assert_eq!(late(&metadata), 0);
        assert_eq!(actual(&metadata), ids(&[1, 3]));
        metadata.nodes.get_mut(&NodeId(3)).unwrap().reads_only = true;
        assert_eq!(actual(&metadata), ids(&[1]), "node 3 is read-only");
    }

    /// Otherwise acknowledged writes would be on one disk until the new node is back.
    #[test]
    fn a_voter_that_is_replaced_stays_until_the_new_one_votes() {
        let mut metadata = metadata_of(3);
        metadata.nodes.get_mut(&NodeId(2)).unwrap().state = NodeState::Leaving;
        metadata.nodes.get_mut(&NodeId(3)).unwrap().replaces = Some(NodeId(2));
        let current = ids(&[1, 2]);
        let mut observed = all_healthy(&metadata);
        assert_eq!(desired(&current, NodeId(1), &metadata, &observed), ids(&[1, 3]));
        for unavailable_ms in [0, UNAVAILABLE_MS] {
            let unavailable = Observation { unavailable_ms, ..Observation::default() };
            observed.insert(NodeId(3), unavailable);
            assert_eq!(desired(&current, NodeId(1), &metadata, &observed), current);
        }
        metadata.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Leaving;
        let actual = desired(&current, NodeId(1), &metadata, &observed);
        assert_eq!(actual, ids(&[1]), "the replacement was cancelled");
    }

    #[test]
    fn lagging_surplus_voters_are_demoted_first() {
        let metadata = metadata_of(4);
        let mut observed = all_healthy(&metadata);
        observed.get_mut(&NodeId(2)).unwrap().is_caught_up = false;
        let current = ids(&[1, 2, 3, 4]);
        let actual = desired(&current, NodeId(1), &metadata, &observed);
        assert_eq!(actual, ids(&[1, 3, 4]));
    }

    #[test]
    fn learner_replaces_a_voter_after_a_long_outage() {
        let metadata = metadata_of(4);
        let mut observed = all_healthy(&metadata);
        let unavailable = |unavailable_ms| Observation { unavailable_ms, ..Observation::default() };
        observed.insert(NodeId(2), unavailable(UNAVAILABLE_MS - 1));
        let current = ids(&[1, 2, 3]);
        assert_eq!(desired(&current, NodeId(1), &metadata, &observed), current);
        observed.insert(NodeId(2), unavailable(UNAVAILABLE_MS));
        let replaced = ids(&[1, 3, 4]);
        assert_eq!(desired(&current, NodeId(1), &metadata, &observed), replaced);
        // Node 2 comes back and remains a learner.
        observed.insert(NodeId(2), healthy_node());
        assert_eq!(desired(&replaced, NodeId(1), &metadata, &observed), replaced);
        // No learner can replace node 2.
        observed.insert(NodeId(2), unavailable(UNAVAILABLE_MS));
        observed.insert(NodeId(4), Observation { is_caught_up: false, ..healthy_node() });
        assert_eq!(desired(&current, NodeId(1), &metadata, &observed), current);
    }

    #[test]
    fn a_voter_that_leaves_is_replaced_first() {
        let mut metadata = metadata_of(4);
        let mut observed = all_healthy(&metadata);
        metadata.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Leaving;
        let current = ids(&[1, 2, 3]);
        let find = |metadata: &Metadata, observed: &Observations| desired(&current, NodeId(1), metadata, observed);
        assert_eq!(find(&metadata, &observed), ids(&[1, 2, 4]));
        observed.get_mut(&NodeId(4)).unwrap().is_caught_up = false;
        assert_eq!(find(&metadata, &observed), current, "node 4 must catch up first");
        metadata.nodes.get_mut(&NodeId(3)).unwrap().is_lost = true;
        assert_eq!(find(&metadata, &observed), ids(&[1, 2]), "node 3 is permanently lost");
        // The leader is replaced like any other voter.
        metadata.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Member;
        metadata.nodes.get_mut(&NodeId(1)).unwrap().state = NodeState::Leaving;
        observed.get_mut(&NodeId(4)).unwrap().is_caught_up = true;
        assert_eq!(find(&metadata, &observed), ids(&[2, 3, 4]));
    }

    proptest! {
        /// Every desired voter is already a voter or could vote, and the desired set is a fixed point.
        #[test]
        fn desired_voters_are_stable(states in proptest::collection::vec((0u8..3, 0u64..60_000, any::<bool>(), any::<bool>()), 1..9),
            votes: u16) {
            let mut metadata = metadata_of(states.len());
            let mut observed = all_healthy(&metadata);
            for ((state, unavailable_ms, is_caught_up, is_responsive), id) in states.iter().zip(1..) {
                let record = metadata.nodes.get_mut(&NodeId(id)).unwrap();
                record.state = [NodeState::Member, NodeState::Joining, NodeState::Leaving][usize::from(*state)];
                let silence_ms = is_responsive.then_some(0);
                let unavailable_ms = if *is_responsive { 0 } else { *unavailable_ms };
                observed.insert(NodeId(id), Observation { silence_ms, unavailable_ms, is_caught_up: *is_caught_up, ..healthy_node() });
            }
            let all = metadata.nodes.keys().copied();
            let current: BTreeSet<NodeId> = all.filter(|id| votes >> id.0 & 1 == 1).collect();
            let actual = desired(&current, NodeId(1), &metadata, &observed);
            for id in actual.difference(&current) {
                prop_assert!(observed[id].could_vote() && metadata.nodes[id].may_vote());
            }
            let again = desired(&actual, NodeId(1), &metadata, &observed);
            prop_assert_eq!(again, actual);
        }
    }
}
