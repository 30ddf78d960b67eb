//! Balances leaders where no single transfer helps.
//!
//! The node with the most leaders may share no partition with the node that has the fewest. A chain of transfers then
//! evens them out: each node in between takes over one partition and gives up another.

use mareedb_ipc::wire::{GroupId, NodeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A partition whose leader may change.
pub(super) struct Choice {
    pub(super) leader: NodeId,
    /// The nodes that could lead it.
    pub(super) eligible: Vec<NodeId>,
}

/// Changes leaders until no chain of transfers improves the balance. `counts` has the number of partitions that each
/// node leads, including those that are not in `choices`.
pub(super) fn even_out(choices: &mut BTreeMap<GroupId, Choice>, mut counts: BTreeMap<NodeId, usize>) {
    // Each chain lowers the sum of the squared counts.
    while let Some(chain) = next_chain(choices, &counts) {
        for (group, to) in chain {
            let choice = choices.get_mut(&group).expect("a chain consists of choices");
            *counts.entry(choice.leader).or_default() -= 1;
            *counts.entry(to).or_default() += 1;
            choice.leader = to;
        }
    }
}

/// Searches breadth-first for transfers that lead from one node to another with at least two leaders fewer.
fn next_chain(choices: &BTreeMap<GroupId, Choice>, counts: &BTreeMap<NodeId, usize>) -> Option<Vec<(GroupId, NodeId)>> {
    let count = |node: NodeId| counts.get(&node).copied().unwrap_or(0);
    let mut busiest: Vec<NodeId> = counts.keys().copied().collect();
    busiest.sort_by_key(|node| Reverse(count(*node)));
    // A node that was a dead end for a busier node is one for all later nodes too.
    let mut visited = BTreeSet::new();
    for start in busiest {
        let mut queue = VecDeque::from_iter(visited.insert(start).then(|| (start, Vec::new())));
        while let Some((node, chain)) = queue.pop_front() {
            if count(node) + 2 <= count(start) {
                return Some(chain);
            }
            for (group, choice) in choices.iter().filter(|(_, choice)| choice.leader == node) {
                for to in choice.eligible.iter().copied().filter(|to| visited.insert(*to)) {
                    queue.push_back((to, [&chain[..], &[(*group, to)]].concat()));
                }
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the new leaders. Each partition lists its eligible nodes, starting with its leader.
    fn balanced(partitions: &[&[u64]]) -> Vec<u64> {
        let (mut choices, mut counts) = (BTreeMap::new(), BTreeMap::new());
        for (group, nodes) in (1..).zip(partitions) {
            let eligible: Vec<NodeId> = nodes.iter().copied().map(NodeId).collect();
            *counts.entry(eligible[0]).or_default() += 1;
            choices.insert(GroupId(group), Choice { leader: eligible[0], eligible });
        }
        even_out(&mut choices, counts);
        choices.values().map(|choice| choice.leader.0).collect()
    }

    #[test]
    fn a_chain_of_transfers_reaches_a_node_without_leaders() {
        assert_eq!(balanced(&[&[1], &[1, 2], &[2, 3], &[3, 4]]), [1, 2, 3, 4]);
    }

    #[test]
    fn no_leader_changes_without_a_gain() {
        assert_eq!(balanced(&[&[1, 2], &[1, 2], &[2, 3], &[3, 1]]), [1, 1, 2, 3]);
        assert_eq!(balanced(&[&[1], &[1], &[2, 3]]), [1, 1, 2]);
    }
}
