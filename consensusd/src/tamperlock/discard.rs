//! Decides whether a replica may delete its outdated state to make room for a snapshot (ADR 81).
//!
//! TL-10: it may only while a majority of the voters serves a newer state, and nobody disputes its history. The replica
//! keeps its vote and its log, so the state that it gives up is not one that the group could need.

use super::{Group, RootError};
use crate::messages::tamperlock::ChainReport;
use futures::future::join_all;
use mareedb_planted::planted;
use mareedb_trust::tiles::whole_tiles;
use std::sync::Arc;

/// Whether a majority serves a chain with more than `size` leaves. `reports` has the recent report of each voter.
pub fn is_superseded(size: u64, reports: &[Option<Arc<ChainReport>>], byzantine_max: usize) -> bool {
    let is_newer = |report: &&Arc<ChainReport>| {
        report.is_serving() && report.mismatch.is_none() && report.head.as_ref().is_some_and(|it| it.head.size > size)
    };
    let needed = (reports.len() / 2).max(2 * byzantine_max) + 1;
    planted!(DiscardsAlone => let needed = 1);
    reports.iter().flatten().filter(is_newer).count() >= needed
}

/// Whether the first `size` leaves of the local chain are also those of the other replicas. Otherwise the local state is
/// evidence, and may hold the only copy of some writes (TL-9).
pub async fn is_history_shared(group: &Group, size: u64) -> bool {
    match compare_roots(group, size).await {
        // The roots of whole tiles are never pruned.
        Agreement::Pruned => {
            whole_tiles(size) == 0 || compare_roots(group, whole_tiles(size)).await == Agreement::Equal
        }
        agreement => agreement == Agreement::Equal,
    }
}

/// What the other replicas say about the local root.
#[derive(Debug, PartialEq, Eq)]
enum Agreement {
    Equal,
    Pruned,
    /// An honest replica has another root, or too few have responded.
    Doubtful,
}

async fn compare_roots(group: &Group, size: u64) -> Agreement {
    let Ok(own) = group.own_root(size).await else { return Agreement::Doubtful };
    let is_equal = async |member| Ok(group.root_of(member, size).await?.signed.head == own.signed.head);
    agreement(&join_all(group.others().map(is_equal)).await, group.byzantine_max)
}

/// `responses` says for each other replica whether it has signed the local root.
fn agreement(responses: &[Result<bool, RootError>], byzantine_max: usize) -> Agreement {
    let count = |wanted| responses.iter().filter(|response| **response == wanted).count();
    match (count(Ok(false)), count(Ok(true)), count(Err(RootError::Pruned))) {
        (different, ..) if different > byzantine_max => Agreement::Doubtful,
        (_, equal, _) if equal > byzantine_max => Agreement::Equal,
        (_, equal, pruned) if equal + pruned > byzantine_max => Agreement::Pruned,
        _ => Agreement::Doubtful,
    }
}

#[cfg(test)]
mod tests {
    use super::super::Member;
    use super::super::testing::{change, members, outvoted, signed};
    use super::*;

    /// Returns voters with 100 leaves each, except for node 1, which has 40.
    fn first_behind(count: u64) -> Vec<Member> {
        let mut members = members(count);
        change(&mut members, 1, |it| it.head = Some(signed(40, 1)));
        members
    }

    fn may_discard(members: &[Member], byzantine_max: usize) -> bool {
        is_superseded(40, &Vec::from_iter(members.iter().map(|it| it.report.clone())), byzantine_max)
    }

    #[test]
    fn tl_10_a_state_is_discarded_only_while_a_majority_serves_a_newer_one() {
        assert!(may_discard(&first_behind(3), 0));
        let changes: [fn(&mut [Member]); 3] = [
            |members| members[1].report = None,
            |members| change(members, 2, |it| outvoted(it, 50)),
            |members| change(members, 2, |it| it.head = Some(signed(40, 1))),
        ];
        for change in changes {
            let [mut three, mut five] = [3, 5].map(first_behind);
            change(&mut three);
            change(&mut five);
            assert!(!may_discard(&three, 0), "TL-10: only one replica has a newer state");
            assert!(may_discard(&five, 0));
        }
        assert!(!may_discard(&first_behind(2), 0) && !may_discard(&[], 0));
        let mut validators = first_behind(7);
        for (silent, is_allowed) in [(6, true), (5, false)] {
            validators[silent].report = None;
            assert_eq!(may_discard(&validators, 2), is_allowed);
        }
    }

    #[test]
    fn a_disputed_or_unconfirmed_state_is_kept() {
        let (silent, pruned) = (Err(RootError::Failed(String::new())), Err(RootError::Pruned));
        for (responses, byzantine_max, expected) in [
            (vec![Ok(true), silent.clone()], 0, Agreement::Equal),
            (vec![Ok(true), Ok(false)], 0, Agreement::Doubtful),
            (vec![silent.clone(), silent.clone()], 0, Agreement::Doubtful),
            (vec![pruned.clone(), silent.clone()], 0, Agreement::Pruned),
            (vec![pruned.clone(), Ok(false)], 0, Agreement::Doubtful),
            (vec![Ok(true), Ok(true), Ok(false)], 1, Agreement::Equal),
            (vec![Ok(true), Ok(false), silent], 1, Agreement::Doubtful),
            (vec![Ok(true), Ok(false), pruned], 1, Agreement::Pruned),
        ] {
            assert_eq!(agreement(&responses, byzantine_max), expected, "TL-10: {responses:?}");
        }
    }
}
