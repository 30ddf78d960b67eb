//! What follows from the seals that replicas report: who differs, whose copy is confirmed, and when the next seal is due.

use super::vote::{self, Ballot};
use super::{Member, majority};
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::lasting::tamperlock::{Difference, SealMark};
use mareedb_ipc::wire::tamperlock::Mismatch;

/// The roots of a seal that replicas which serve have reported. Their signatures were verified when they came.
fn ballots(members: &[Member], seal: SealMark) -> Vec<Ballot> {
    let ballot = |member: &Member| {
        let report = member.sound_report()?;
        let head = report.seal.as_ref()?.head;
        (head.size == seal.size).then_some(Ballot {
            node: member.node,
            root: head.root,
            is_voter: member.is_voter,
            is_unconfirmed: report.standing.is_unconfirmed,
        })
    };
    members.iter().filter_map(ballot).collect()
}

fn is_anybody_sealing(members: &[Member]) -> bool {
    let mut reports = members.iter().filter_map(Member::sound_report);
    reports.any(|report| report.is_sealing)
}

/// The replicas that differ at a seal. That there is no majority is said only when all have computed it.
pub fn mismatch(members: &[Member], seal: SealMark) -> Option<Mismatch> {
    let difference = Difference::Seal(seal);
    let found = vote::mismatch(&ballots(members, seal), majority(members), difference)?;
    (found.has_majority || !is_anybody_sealing(members)).then_some(found)
}

/// TL-3: whether a seal confirms a replica's state: a majority of witnesses has its root, or every voter has, so that no right one can be left
/// that differs.
pub fn is_confirmed(members: &[Member], seal: SealMark, node: NodeId) -> bool {
    let ballots = ballots(members, seal);
    let root_of = |node| Some(ballots.iter().find(|ballot| ballot.node == node)?.root);
    let Some(own) = root_of(node) else {
        return false;
    };
    let mut voters = members.iter().filter(|member| member.is_voter);
    vote::majority_root(&ballots, majority(members)) == Some(own)
        || voters.all(|voter| root_of(voter.node) == Some(own))
}

/// Why a leader proposes a seal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// There is none yet, or `storage.seal_interval_ms` has passed.
    Regular,
    /// A replica has no root of the last one: it has a new copy, or was restarted while it computed that. Or one was outvoted since, which
    /// is a reason to look at the others.
    Again,
}

/// Whether a seal is due. `interval_ms` 0: never by time.
pub fn due(
    members: &[Member],
    last: Option<SealMark>,
    interval_ms: u64,
    unix_ms: u64,
) -> Option<Due> {
    let Some(last) = last else {
        return Some(Due::Regular);
    };
    let reports = members.iter().filter_map(|member| member.report.as_deref());
    // A new seal would replace the one that is under way, or hide the mismatch at the last one for a while.
    let has_mismatch = reports.clone().any(|report| report.mismatch.is_some());
    if is_anybody_sealing(members) || has_mismatch {
        return None;
    }
    if interval_ms > 0 && unix_ms.saturating_sub(last.revision.unix_ms()) >= interval_ms {
        return Some(Due::Regular);
    }
    let mut sound = members.iter().filter_map(Member::sound_report);
    let is_missed = sound.any(|report| {
        let size = |signed: &Option<_>| signed.as_ref().map_or(0, super::signed_size);
        size(&report.head) >= last.size && size(&report.seal) < last.size
    });
    let is_outvoted = reports.filter_map(|report| report.outvoted_at()).any(
        |difference| matches!(difference, Difference::Chain { leaf, .. } if leaf >= last.size),
    );
    (is_missed || is_outvoted).then_some(Due::Again)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{SEAL, change, members, outvoted, signed};
    use super::*;

    #[test]
    fn a_seal_without_a_majority_waits_for_those_that_compute_it() {
        let mut members = members(3);
        assert_eq!(mismatch(&members, SEAL), None);
        change(&mut members, 1, |it| it.seal = Some(signed(SEAL.size, 9)));
        let found = mismatch(&members, SEAL).unwrap();
        assert_eq!((found.nodes, found.has_majority), (vec![NodeId(1)], true));
        change(&mut members, 3, |it| {
            (it.seal, it.is_sealing) = (None, true)
        });
        assert_eq!(mismatch(&members, SEAL), None);
        change(&mut members, 3, |it| it.is_sealing = false);
        assert!(!mismatch(&members, SEAL).unwrap().has_majority);
    }

    /// TL-3
    #[test]
    fn a_copy_is_confirmed_by_witnesses_or_by_all() {
        let mut members = members(3);
        // A cluster that has grown from one node.
        for node in [2, 3] {
            change(&mut members, node, |it| it.standing.is_unconfirmed = true);
        }
        assert!(is_confirmed(&members, SEAL, NodeId(2)));
        change(&mut members, 3, |it| it.standing.is_unconfirmed = false);
        members[2].report = None;
        assert!(!is_confirmed(&members, SEAL, NodeId(2)), "its source alone");
        let mut members = super::super::testing::members(5);
        change(&mut members, 2, |it| it.standing.is_unconfirmed = true);
        members[4].report = None;
        assert!(is_confirmed(&members, SEAL, NodeId(2)));
        change(&mut members, 2, |it| it.seal = Some(signed(SEAL.size, 9)));
        assert!(!is_confirmed(&members, SEAL, NodeId(2)));
    }

    #[test]
    fn a_seal_is_due_by_time_and_when_a_replica_needs_one() {
        let at = SEAL.revision.unix_ms();
        let mut members = members(3);
        assert_eq!(due(&members, None, 0, at), Some(Due::Regular));
        assert_eq!(due(&members, Some(SEAL), 1000, at + 999), None);
        assert_eq!(
            due(&members, Some(SEAL), 1000, at + 1000),
            Some(Due::Regular)
        );
        let due = |members: &[Member]| due(members, Some(SEAL), 0, u64::MAX);
        assert_eq!(due(&members), None);
        change(&mut members, 2, |it| it.seal = None);
        assert_eq!(due(&members), Some(Due::Again));
        change(&mut members, 3, |it| it.is_sealing = true);
        assert_eq!(due(&members), None);
        change(&mut members, 3, |it| it.is_sealing = false);
        change(&mut members, 2, |it| it.head = Some(signed(1, 1)));
        assert_eq!(due(&members), None, "it has not come so far");
        change(&mut members, 2, |it| outvoted(it, SEAL.size));
        assert_eq!(due(&members), Some(Due::Again));
    }
}
