//! Decides whether a replica may delete its outdated state to make room for a snapshot (ADR 81).
//!
//! TL-10: it may only while a majority of the voters serves a newer state, and nobody disputes its history. The replica
//! keeps its vote and its log, so the state that it gives up is not one that the group could need.

use super::Group;
use super::compare::ballots;
use super::vote::Ballot;
use crate::messages::tamperlock::ChainReport;
use mareedb_ipc::wire::NodeId;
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
    let agree = async |size, needed| roots_agree(&ballots(group, size).await, group.me, needed, group.byzantine_max);
    // The others may have pruned the last leaves, but they keep the roots of whole tiles.
    agree(size, 0).await && (whole_tiles(size) == 0 || agree(whole_tiles(size), group.byzantine_max + 1).await)
}

/// Whether `needed` other replicas have signed the same root as `me`, and no honest one a different root.
fn roots_agree(ballots: &[Ballot], me: NodeId, needed: usize, byzantine_max: usize) -> bool {
    ballots.iter().find(|ballot| ballot.node == me).is_some_and(|own| {
        let equal = ballots.iter().filter(|ballot| ballot.root == own.root).count();
        equal > needed && ballots.len() - equal <= byzantine_max
    })
}

#[cfg(test)]
mod tests {
    use super::super::Member;
    use super::super::testing::{ballots, change, members, outvoted, signed};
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
        for (roots, needed, byzantine_max, expected) in [
            ("AAA", 1, 0, true),
            ("A", 0, 0, true),
            ("A", 1, 0, false),
            ("AAB", 0, 0, false),
            ("AAAB", 2, 1, true),
            ("AAB", 2, 1, false),
            ("ABBA", 0, 1, false),
            ("", 0, 0, false),
        ] {
            assert_eq!(roots_agree(&ballots(roots, 4), NodeId(1), needed, byzantine_max), expected, "{roots}");
        }
    }
}
