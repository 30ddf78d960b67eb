//! Which nodes are to vote: an odd number, seven at most, so that none of them is needed only for itself. Two nodes are two voters, since an
//! acknowledged write has to lie on two disks. The other members are learners, which take the place of voters that are dead.

use super::{AllSeen, NodeRow, NodeState, Rows, Seen};
use mareedb_ipc::wire::NodeId;
use std::collections::BTreeSet;

/// More voters make writes slower, and three of seven may fail.
const VOTERS_MAX: usize = 7;
/// A voter that cannot acknowledge anything for longer gives its vote to a learner, if there is one that has the data. Nothing is copied for that.
const AWAY_MS: u64 = 30_000;

/// The number of voters among so many nodes that could vote.
pub fn voter_count(nodes: usize) -> usize {
    match nodes.min(VOTERS_MAX) {
        2 => 2,
        count => count - usize::from(count % 2 == 0 && count > 0),
    }
}

/// How much a node is wanted as a voter: less is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Votes,
    /// It has the data.
    Learner,
    /// It votes, and is away.
    Away,
}

fn rank(votes: bool, seen: &Seen) -> Option<Rank> {
    match votes {
        true if seen.unable_ms < AWAY_MS => Some(Rank::Votes),
        true => Some(Rank::Away),
        false => seen.could_vote().then_some(Rank::Learner),
    }
}

/// The nodes that could vote besides `present` once they have all of the data.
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
        // Its copy outlasts a slow disk and a restart.
        !present.contains(id) && seen.unable_ms < AWAY_MS && lacks_data
    };
    rows.there().filter(catches_up).map(|(_, row)| row)
}

/// The nodes that are to vote, if `present` vote now and `me` leads.
pub fn wanted(present: &BTreeSet<NodeId>, me: NodeId, rows: &Rows, seen: &AllSeen) -> BTreeSet<NodeId> {
    let all_seen = seen;
    let nothing = Seen::default();
    let seen = |id: &NodeId| seen.get(id).unwrap_or(&nothing);
    let able = rows.there().filter(|(_, row)| row.may_vote());
    let ranked = able.clone().filter_map(|(id, _)| {
        let rank = rank(present.contains(id), seen(id))?;
        // Of too many voters those stay that could commit a write now.
        Some((rank, !seen(id).could_vote(), *id != me, *id))
    });
    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort_unstable();
    let count = voter_count(ranked.len());
    // A voter that leaves stays until the node that takes its place has the data.
    let leaves = |id: &NodeId| {
        let row = rows.nodes.get(id);
        row.is_some_and(|row| row.state == NodeState::Leaving && !row.is_lost)
    };
    let later = voter_count(ranked.len() + catching_up(present, rows, all_seen).count());
    if count < later && present.iter().any(leaves) {
        return present.clone();
    }
    let next: BTreeSet<NodeId> = ranked.into_iter().take(count).map(|(.., id)| id).collect();
    // Nor does one that is there leave fewer behind, while the node that was to take its place is away.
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
        // Its disk is slow for a moment, or it restarts.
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
        assert_eq!(found(&rows), ids(&[1]), "it will never vote");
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
        assert_eq!(found, ids(&[1]), "somebody has given the new one up");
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
        // It comes back, and stays a learner.
        seen.insert(NodeId(2), heard());
        assert_eq!(wanted(&replaced, NodeId(1), &rows, &seen), replaced);
        // Nobody can take the place.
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
        assert_eq!(find(&rows, &seen), present, "node 4 gets the data first");
        rows.nodes.get_mut(&NodeId(3)).unwrap().is_lost = true;
        assert_eq!(find(&rows, &seen), ids(&[1, 2]), "it is gone for good");
        // The leader itself goes like any other.
        rows.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Member;
        rows.nodes.get_mut(&NodeId(1)).unwrap().state = NodeState::Leaving;
        seen.get_mut(&NodeId(4)).unwrap().is_close = true;
        assert_eq!(find(&rows, &seen), ids(&[2, 3, 4]));
    }

    proptest! {
        /// Whoever is wanted can vote or votes already, and what is wanted does not change once it is there.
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
