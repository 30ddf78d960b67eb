//! Compares the local chain with the heads that other replicas report. On a mismatch, finds the first differing leaf
//! and requests every replica's root at that leaf.

use super::vote::{self, Ballot};
use super::{Group, Member, RootError, Tree, majority};
use futures::future::join_all;
use mareedb_ipc::wire::stable::tamperlock::{Difference, Head};
use mareedb_ipc::wire::tamperlock::{ChainQuery, ChainQueryResponse, ChainState, Mismatch};
use mareedb_ipc::wire::{NodeId, Revision};
use mareedb_trust::leaf::Leaf;
use mareedb_trust::tiles::{WIDTH, whole_tiles};
use std::ops::Range;

/// The result of a comparison.
#[derive(Debug, Default)]
pub struct Comparison {
    /// Replicas whose head matches the local chain.
    pub equal: Vec<NodeId>,
    /// The earliest difference.
    pub mismatch: Option<Mismatch>,
}

/// Compares heads that the local chain has reached. A differing head only triggers queries; the verdict is based on the
/// signed roots that they return.
pub async fn compare(group: &Group, own: &ChainState, heads: &[(NodeId, Head)]) -> Comparison {
    let mut comparison = Comparison::default();
    let mut earliest: Option<Range<u64>> = None;
    // Replicas that signed a different root but do not respond. A replica whose log contradicts the leader's fails
    // repeatedly.
    let mut silent = Vec::new();
    for (node, head) in heads {
        let local = if head.size == own.head.size {
            Ok(own.head)
        } else {
            group.head(ChainQuery::Head { size: head.size }).await
        };
        let (Ok(local), Some(member)) = (local, group.member(*node)) else {
            continue;
        };
        if local == *head {
            comparison.equal.push(*node);
            continue;
        }
        match first_difference(head.size, |size| differs(group, member, size)).await {
            Ok(Some(found)) if earliest.as_ref().is_none_or(|it| found.end < it.end) => {
                earliest = Some(found);
            }
            Ok(_) => {}
            Err(reason) => {
                tracing::debug!(group = %group.id, %node, %reason, "failed to locate the first differing leaf");
                silent.extend(reported_ballot(group, member, *head));
            }
        }
    }
    // A replica that has stopped applying never reaches the others' heads, so it queries a peer that reports it as
    // divergent.
    let names_me = |member: &&Member| {
        let found = member.healthy_report().and_then(|it| it.mismatch.as_ref());
        found.is_some_and(|found| found.nodes.contains(&group.me))
    };
    if let Some(member) = group.others().find(names_me).filter(|_| heads.is_empty()) {
        let found = first_difference(own.head.size, |size| differs(group, member, size));
        earliest = found.await.ok().flatten();
    }
    if let Some(leaves) = earliest {
        let ballots = ballots(group, leaves.end).await;
        let difference = difference(group, own, &leaves).await;
        comparison.mismatch = vote::mismatch(&ballots, majority(&group.members), difference);
    } else if let Some((size, reported)) = silent.pop() {
        let mut ballots = ballots(group, size).await;
        if ballots.iter().all(|ballot| ballot.node != reported.node) {
            ballots.push(reported);
        }
        let majority = majority(&group.members);
        comparison.mismatch = mismatch_at_unknown_leaf(&ballots, majority, group.me, own.first_index);
    }
    comparison
}

/// Returns the verdict when the first differing leaf is unknown. It never outvotes `me`, because the cause of a
/// quarantine is permanent and must identify the leaf.
fn mismatch_at_unknown_leaf(ballots: &[Ballot], majority: usize, me: NodeId, first_index: u64) -> Option<Mismatch> {
    let difference = Difference::Chain { leaf: 0, index: first_index, revision: None };
    let is_own = |it: &Mismatch| it.has_majority && it.nodes.contains(&me);
    vote::mismatch(ballots, majority, difference).filter(|it| !is_own(it))
}

/// Returns the chain size and a ballot from a replica's latest report, if the report has `head` and a valid signature.
/// The ballot cannot outvote other replicas.
fn reported_ballot(group: &Group, member: &Member, head: Head) -> Option<(u64, Ballot)> {
    let signed = member.healthy_report()?.head.as_ref()?;
    let is_signed = signed.head == head && group.is_signed(Tree::Chain, signed, &member.public_key);
    let ballot = Ballot { node: member.node, root: head.root, is_voter: member.is_voter, is_unconfirmed: true };
    is_signed.then_some((head.size, ballot))
}

async fn differs(group: &Group, other: &Member, size: u64) -> Result<bool, RootError> {
    let local = group.own_root(size).await?;
    Ok(group.root_of(other, size).await?.signed.head != local.signed.head)
}

/// Finds, by binary search, the first leaf below `size` at which two chains differ. If the leaves are pruned, returns a
/// range that contains it. Returns `None` if the chains are equal. `differs` compares the roots at a given size.
async fn first_difference<F: Future<Output = Result<bool, RootError>>>(
    size: u64,
    differs: impl Fn(u64) -> F,
) -> Result<Option<Range<u64>>, RootError> {
    if !differs(size).await? {
        return Ok(None);
    }
    let (mut equal, mut different) = (0, size);
    while different - equal > 1 {
        // Probe tile boundaries first, because their roots are never pruned.
        let middle = equal.midpoint(different);
        let tile_end = whole_tiles(middle).max(whole_tiles(equal) + WIDTH);
        let size = if tile_end < different { tile_end } else { middle };
        match differs(size).await {
            Ok(true) => different = size,
            Ok(false) => equal = size,
            Err(RootError::Pruned) => break,
            Err(failed) => return Err(failed),
        }
    }
    Ok(Some(equal..different))
}

/// Collects the root at `size` from every replica that returns one.
pub async fn ballots(group: &Group, size: u64) -> Vec<Ballot> {
    let pending = group.members.iter().map(async |member| {
        let root = group.root_of(member, size).await.ok()?;
        Some(Ballot {
            node: member.node,
            root: root.signed.head.root,
            is_voter: member.is_voter,
            is_unconfirmed: root.is_unconfirmed,
        })
    });
    join_all(pending).await.into_iter().flatten().collect()
}

async fn difference(group: &Group, own: &ChainState, leaves: &Range<u64>) -> Difference {
    let (leaf, size) = (leaves.start, leaves.end);
    let revision = match group.query(ChainQuery::Inclusion { leaf, size }).await {
        Ok(ChainQueryResponse::Inclusion(found)) if size == leaf + 1 => Leaf::decode(&found.data),
        _ => None,
    };
    Difference::Chain { leaf, index: own.first_index + leaf, revision: revision.map(|leaf| Revision(leaf.revision)) }
}

#[cfg(test)]
mod tests {
    use super::super::testing;
    use super::*;
    use futures::FutureExt;
    use proptest::prelude::*;
    use std::cell::Cell;

    #[test]
    fn unknown_leaf_reports_others_but_never_quarantines_self() {
        let named = |roots| {
            let found = mismatch_at_unknown_leaf(&testing::ballots(roots, 3), 2, NodeId(1), 0)?;
            Some((found.nodes.len(), found.has_majority))
        };
        assert_eq!(named("AAB"), Some((1, true)));
        assert_eq!(named("ABC"), Some((3, false)));
        assert_eq!(named("BAA"), None);
    }

    proptest! {
        #[test]
        fn the_first_differing_leaf_is_found_or_its_tile_if_that_is_pruned(
            size in 1_u64..100_000, leaf in 0_u64..110_000, pruned_tiles in 0_u64..300,
        ) {
            let oldest = (pruned_tiles * WIDTH).min(whole_tiles(size));
            let queries = Cell::new(0);
            let differs = |size: u64| {
                queries.set(queries.get() + 1);
                let is_pruned = size < oldest && size != whole_tiles(size);
                std::future::ready(if is_pruned { Err(RootError::Pruned) } else { Ok(size > leaf) })
            };
            let found = first_difference(size, differs).now_or_never().unwrap().unwrap();
            let tile = whole_tiles(leaf);
            let expected = if leaf < oldest { tile..tile + WIDTH } else { leaf..leaf + 1 };
            prop_assert_eq!(found, (leaf < size).then_some(expected));
            prop_assert!(queries.get() <= 20, "{}", queries.get());
        }
    }
}
