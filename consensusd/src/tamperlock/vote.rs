//! Tallies the replicas' roots for one tree and identifies the replicas that differ from the majority (TL-2, TL-3).

use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::stable::tamperlock::{Difference, Hash};
use mareedb_ipc::wire::tamperlock::Mismatch;
use mareedb_planted::planted;

/// The root reported by a serving replica.
#[derive(Clone, Copy, Debug)]
pub struct Ballot {
    /// The node that hosts the replica.
    pub node: NodeId,
    /// The replica's root.
    pub root: Hash,
    /// Whether the replica is a voter.
    pub is_voter: bool,
    /// Whether the replica's state was copied from another replica and no seal has confirmed it yet.
    pub is_unconfirmed: bool,
}

impl Ballot {
    /// TL-3: whether the ballot counts towards a majority. An unconfirmed copy only mirrors its source. If it counted,
    /// a corrupt replica and its copy could outvote the correct one.
    pub fn is_witness(&self) -> bool {
        planted!(CopiesOutvote => return self.is_voter);
        self.is_voter && !self.is_unconfirmed
    }
}

/// Returns the root on which at least `majority` witnesses agree, if any.
pub fn majority_root(ballots: &[Ballot], majority: usize) -> Option<Hash> {
    let roots = ballots.iter().filter(|ballot| ballot.is_witness());
    let roots = roots.map(|ballot| ballot.root);
    let has_majority = |root: &Hash| roots.clone().filter(|it| it == root).count() >= majority;
    roots.clone().find(has_majority)
}

/// Returns the replicas that differ from the majority, or `None` if all roots are equal.
pub fn mismatch(ballots: &[Ballot], majority: usize, difference: Difference) -> Option<Mismatch> {
    if ballots.is_sorted_by(|one, next| one.root == next.root) {
        return None;
    }
    planted!(AbsentVotersIgnored => let majority = ballots.len() / 2 + 1);
    let winning_root = majority_root(ballots, majority);
    let divergent = ballots.iter().filter(|ballot| Some(ballot.root) != winning_root);
    Some(Mismatch {
        difference,
        nodes: divergent.map(|ballot| ballot.node).collect(),
        has_majority: winning_root.is_some(),
    })
}

#[cfg(test)]
mod tests {
    use super::super::testing::ballots;
    use super::*;

    fn verdict(roots: &str, voters: usize) -> Option<(Vec<u64>, bool)> {
        let difference = Difference::Chain { leaf: 0, index: 0, revision: None };
        let found = mismatch(&ballots(roots, voters), voters / 2 + 1, difference)?;
        let nodes = found.nodes.iter().map(|node| node.0).collect();
        Some((nodes, found.has_majority))
    }

    /// TL-2
    #[test]
    fn only_a_majority_of_all_voters_outvotes() {
        assert_eq!(verdict("AAA", 3), None);
        assert_eq!(verdict("ABA", 3), Some((vec![2], true)));
        assert_eq!(verdict("ABC", 3), Some((vec![1, 2, 3], false)));
        // One voter is down.
        assert_eq!(verdict("AB", 3), Some((vec![1, 2], false)));
        assert_eq!(verdict("AAB", 5), Some((vec![1, 2, 3], false)));
        assert_eq!(verdict("ABACA", 5), Some((vec![2, 4], true)));
        // Learners can be outvoted, but cannot outvote other replicas.
        assert_eq!(verdict("AAABBB", 3), Some((vec![4, 5, 6], true)));
        assert_eq!(verdict("ABCAA", 3), Some((vec![1, 2, 3, 4, 5], false)));
    }

    /// TL-3: node 3 was offline and caught up from a snapshot of node 1, which is corrupt.
    #[test]
    fn a_wrong_replica_and_its_copy_do_not_outvote_the_right_one() {
        assert_eq!(verdict("ABa", 3), Some((vec![1, 2, 3], false)));
        assert_eq!(verdict("BBa", 3), Some((vec![3], true)));
    }
}
