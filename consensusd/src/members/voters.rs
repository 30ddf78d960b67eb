//! Selects the voters: at most seven, and an odd number, because an extra voter adds no fault tolerance. A two-node
//! cluster has two voters, since an acknowledged write must be on two disks. The other members are learners, which
//! replace failed voters.

use super::{AllSeen, NodeRow, NodeState, Rows, Seen};
use mareedb_ipc::wire::NodeId;
use std::collections::BTreeSet;

/// Maximum number of voters. Seven tolerate three failures, and more would slow down writes.
const VOTERS_MAX: usize = 7;
/// How long a voter may be unable to acknowledge entries before a caught-up learner replaces it. No data is copied.
const AWAY_MS: u64 = 30_000;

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
    Votes,
    /// A learner that is caught up.
    Learner,
    /// A voter that is unavailable.
    Away,
}

fn rank(votes: bool, seen: &Seen) -> Option<Rank> {
    match votes {
        true if seen.unable_ms < AWAY_MS => Some(Rank::Votes),
        true => Some(Rank::Away),
        false => seen.could_vote().then_some(Rank::Learner),
    }
}

/// Returns the nodes outside `current` that could vote once they have caught up.
pub fn catching_up<'a>(
    present: &'a BTreeSet<NodeId>,
    rows: &'a Rows,
    seen: &'a AllSeen,
) -> impl Iterator<Item = &'a NodeRow> {
    let catches_up = |(id, row): &(&NodeId, &NodeRow)| {
        let Some(seen) = seen.get(id) else {
            return false;
        };
        let lacks_data = match row.state {
            NodeState::Joining => !row.reads_only,
            _ => row.may_vote() && !seen.could_vote(),
        };
        // Catching up continues across a disk stall or a restart.
        !present.contains(id) && seen.unable_ms < AWAY_MS && lacks_data
    };
    rows.there().filter(catches_up).map(|(_, row)| row)
}

/// Returns the desired voters, given the `current` voters and the leader `me`.
pub fn wanted(present: &BTreeSet<NodeId>, me: NodeId, rows: &Rows, seen: &AllSeen) -> BTreeSet<NodeId> {
    let all_seen = seen;
    let nothing = Seen::default();
    let seen = |id: &NodeId| seen.get(id).unwrap_or(&nothing);
    let able = rows.there().filter(|(_, row)| row.may_vote());
    let ranked = able.clone().filter_map(|(id, _)| {
        let rank = rank(present.contains(id), seen(id))?;
        // If there are too many voters, keep those that could commit a write now.
        Some((rank, !seen(id).could_vote(), *id != me, *id))
    });
    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort_unstable();
    let count = voter_count(ranked.len());
    // A leaving voter stays until its replacement has caught up.
    let leaves = |id: &NodeId| {
        let row = rows.nodes.get(id);
        row.is_some_and(|row| row.state == NodeState::Leaving && !row.is_lost)
    };
    let later = voter_count(ranked.len() + catching_up(present, rows, all_seen).count());
    if count < later && present.iter().any(leaves) {
        return present.clone();
    }
    let next: BTreeSet<NodeId> = ranked.into_iter().take(count).map(|(.., id)| id).collect();
    // A healthy leaving voter also stays while its replacement is offline, so that the voter set does not shrink.
    let mut successors = able.filter(|(id, _)| !next.contains(id));
    let is_early = successors.any(|(_, row)| {
        row.replaces.is_some_and(|old| present.contains(&old) && leaves(&old) && seen(&old).could_vote())
    });
    if next.len() < present.len() && is_early {
        return present.clone();
    }
    next
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::testing::{heard, rows_of, seen_of};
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
        for (nodes, present, expected) in [
            (2, &[1][..], &[1, 2][..]),
            (3, &[1, 2], &[1, 2, 3]),
            (4, &[1, 2, 3], &[1, 2, 3]),
            (5, &[1, 2, 3], &[1, 2, 3, 4, 5]),
            // Formed under release 0.1, where all members voted.
            (4, &[1, 2, 3, 4], &[1, 2, 3]),
        ] {
            let rows = rows_of(nodes);
            let found = wanted(&ids(present), NodeId(1), &rows, &seen_of(&rows));
            assert_eq!(found, ids(expected), "{nodes} nodes, {present:?} vote");
        }
    }

    /// Otherwise the data would be on one disk.
    #[test]
    fn a_voter_that_leaves_stays_until_a_node_that_joins_has_the_data() {
        let mut rows = rows_of(3);
        rows.nodes.get_mut(&NodeId(2)).unwrap().state = NodeState::Leaving;
        rows.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Joining;
        let seen = seen_of(&rows);
        let found = |rows: &Rows| wanted(&ids(&[1, 2]), NodeId(1), rows, &seen);
        assert_eq!(found(&rows), ids(&[1, 2]));
        let late = |rows: &Rows| catching_up(&ids(&[1, 2]), rows, &seen).count();
        assert_eq!(late(&rows), 1);
        // Node 3's disk stalls briefly, or the node restarts.
        let mut stalls = seen.clone();
        for unable_ms in [0, AWAY_MS - 1, AWAY_MS] {
            let away = Seen { unable_ms, ..Seen::default() };
            stalls.insert(NodeId(3), away);
            let waits = catching_up(&ids(&[1, 2]), &rows, &stalls).count();
            assert_eq!(waits, usize::from(unable_ms < AWAY_MS));
        }
        rows.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Member;
        assert_eq!(late(&rows), 0);
        assert_eq!(found(&rows), ids(&[1, 3]));
        rows.nodes.get_mut(&NodeId(3)).unwrap().reads_only = true;
        assert_eq!(found(&rows), ids(&[1]), "node 3 is read-only");
    }

    /// Otherwise acknowledged writes would be on one disk until the new node is back.
    #[test]
    fn a_voter_that_is_replaced_stays_until_the_new_one_votes() {
        let mut rows = rows_of(3);
        rows.nodes.get_mut(&NodeId(2)).unwrap().state = NodeState::Leaving;
        rows.nodes.get_mut(&NodeId(3)).unwrap().replaces = Some(NodeId(2));
        let present = ids(&[1, 2]);
        let mut seen = seen_of(&rows);
        assert_eq!(wanted(&present, NodeId(1), &rows, &seen), ids(&[1, 3]));
        for unable_ms in [0, AWAY_MS] {
            let away = Seen { unable_ms, ..Seen::default() };
            seen.insert(NodeId(3), away);
            assert_eq!(wanted(&present, NodeId(1), &rows, &seen), present);
        }
        rows.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Leaving;
        let found = wanted(&present, NodeId(1), &rows, &seen);
        assert_eq!(found, ids(&[1]), "the replacement was cancelled");
    }

    #[test]
    fn of_too_many_voters_those_stay_that_have_the_data() {
        let rows = rows_of(4);
        let mut seen = seen_of(&rows);
        seen.get_mut(&NodeId(2)).unwrap().is_close = false;
        let present = ids(&[1, 2, 3, 4]);
        let found = wanted(&present, NodeId(1), &rows, &seen);
        assert_eq!(found, ids(&[1, 3, 4]));
    }

    #[test]
    fn a_learner_takes_the_place_of_a_voter_that_is_away_for_long() {
        let rows = rows_of(4);
        let mut seen = seen_of(&rows);
        let away = |unable_ms| Seen { unable_ms, ..Seen::default() };
        seen.insert(NodeId(2), away(AWAY_MS - 1));
        let present = ids(&[1, 2, 3]);
        assert_eq!(wanted(&present, NodeId(1), &rows, &seen), present);
        seen.insert(NodeId(2), away(AWAY_MS));
        let replaced = ids(&[1, 3, 4]);
        assert_eq!(wanted(&present, NodeId(1), &rows, &seen), replaced);
        // Node 2 comes back and remains a learner.
        seen.insert(NodeId(2), heard());
        assert_eq!(wanted(&replaced, NodeId(1), &rows, &seen), replaced);
        // No learner can replace node 2.
        seen.insert(NodeId(2), away(AWAY_MS));
        seen.insert(NodeId(4), Seen { is_close: false, ..heard() });
        assert_eq!(wanted(&present, NodeId(1), &rows, &seen), present);
    }

    #[test]
    fn a_voter_that_leaves_is_replaced_first() {
        let mut rows = rows_of(4);
        let mut seen = seen_of(&rows);
        rows.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Leaving;
        let present = ids(&[1, 2, 3]);
        let find = |rows: &Rows, seen: &AllSeen| wanted(&present, NodeId(1), rows, seen);
        assert_eq!(find(&rows, &seen), ids(&[1, 2, 4]));
        seen.get_mut(&NodeId(4)).unwrap().is_close = false;
        assert_eq!(find(&rows, &seen), present, "node 4 must catch up first");
        rows.nodes.get_mut(&NodeId(3)).unwrap().is_lost = true;
        assert_eq!(find(&rows, &seen), ids(&[1, 2]), "node 3 is permanently lost");
        // The leader is replaced like any other voter.
        rows.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Member;
        rows.nodes.get_mut(&NodeId(1)).unwrap().state = NodeState::Leaving;
        seen.get_mut(&NodeId(4)).unwrap().is_close = true;
        assert_eq!(find(&rows, &seen), ids(&[2, 3, 4]));
    }

    proptest! {
        /// Every desired voter is already a voter or could vote, and the desired set is a fixed point.
        #[test]
        fn what_is_wanted_is_stable(states in proptest::collection::vec((0u8..3, 0u64..60_000, any::<bool>(), any::<bool>()), 1..9),
            votes: u16) {
            let mut rows = rows_of(states.len());
            let mut seen = seen_of(&rows);
            for ((state, unable_ms, is_close, is_heard), id) in states.iter().zip(1..) {
                let row = rows.nodes.get_mut(&NodeId(id)).unwrap();
                row.state = [NodeState::Member, NodeState::Joining, NodeState::Leaving][usize::from(*state)];
                let silence_ms = is_heard.then_some(0);
                let unable_ms = if *is_heard { 0 } else { *unable_ms };
                seen.insert(NodeId(id), Seen { silence_ms, unable_ms, is_close: *is_close, ..heard() });
            }
            let all = rows.nodes.keys().copied();
            let present: BTreeSet<NodeId> = all.filter(|id| votes >> id.0 & 1 == 1).collect();
            let found = wanted(&present, NodeId(1), &rows, &seen);
            for id in found.difference(&present) {
                prop_assert!(seen[id].could_vote() && rows.nodes[id].may_vote());
            }
            let again = wanted(&found, NodeId(1), &rows, &seen);
            prop_assert_eq!(again, found);
        }
    }
}
