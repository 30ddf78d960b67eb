//! Evaluates the reported seals: which replicas diverge, which are confirmed, and when the next seal is due.

use super::vote::{self, Ballot};
use super::{Member, majority};
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::stable::tamperlock::{Difference, SealMark};
use mareedb_ipc::wire::tamperlock::Mismatch;
use mareedb_planted::planted;

/// Returns the roots that the serving replicas reported for a seal. Their signatures were verified on receipt.
fn ballots(members: &[Member], seal: SealMark) -> Vec<Ballot> {
    let ballot = |member: &Member| {
        let report = member.healthy_report()?;
        let head = report.seal.as_ref()?.head;
        (head.size == seal.size).then_some(Ballot {
            node: member.node,
            root: head.root,
            is_voter: member.is_voter,
            is_unconfirmed: report.integrity.is_unconfirmed,
        })
    };
    members.iter().filter_map(ballot).collect()
}

fn is_any_sealing(members: &[Member]) -> bool {
    let mut reports = members.iter().filter_map(Member::healthy_report);
    reports.any(|report| report.is_sealing)
}

/// Returns the replicas that differ at a seal. A missing majority is reported only after all have finished sealing.
pub fn mismatch(members: &[Member], seal: SealMark) -> Option<Mismatch> {
    let difference = Difference::Seal(seal);
    let found = vote::mismatch(&ballots(members, seal), majority(members), difference)?;
    (found.has_majority || !is_any_sealing(members)).then_some(found)
}

/// TL-3: whether a seal confirms a replica's state. It does if a majority of witnesses has the same root, or if every
/// replica has it, in which case no correct one can differ. That includes the non-voters outside quarantine, because a
/// smaller cluster has fewer voters, and the last correct replica may have lost its vote.
pub fn is_confirmed(members: &[Member], seal: SealMark, node: NodeId) -> bool {
    let ballots = ballots(members, seal);
    let root_of = |node| Some(ballots.iter().find(|ballot| ballot.node == node)?.root);
    let Some(own) = root_of(node) else {
        return false;
    };
    let may_be_correct = |member: &&Member| {
        planted!(NonVotersIgnored => return member.is_voter);
        member.is_voter || member.report.as_ref().is_none_or(|report| report.is_serving())
    };
    vote::majority_root(&ballots, majority(members)) == Some(own)
        || members.iter().filter(may_be_correct).all(|member| root_of(member.node) == Some(own))
}

/// TL-3: whether a new replica must wait for a seal before it votes. Otherwise two moves could leave only copies of a
/// single, possibly corrupt replica. The replica does not wait if too few voters are available to verify it, because
/// the group then needs its vote. While a non-voter is down, which it may be meant to replace, it waits only until it
/// has the same seal as all voters.
pub fn needs_confirmation(members: &[Member], node: NodeId) -> bool {
    let is_witness =
        |member: &&Member| member.healthy_report().is_some_and(|it| it.head.is_some() && !it.integrity.is_unconfirmed);
    if members.iter().filter(is_witness).any(|member| member.node == node) {
        return false;
    }
    let voters = || members.iter().filter(|member| member.is_voter);
    let is_disputed = |member: &Member| member.healthy_report().is_some_and(|it| it.mismatch.is_some());
    let seal_of = |member: &Member| Some(member.healthy_report()?.seal.as_ref()?.head);
    let own_seal = members.iter().find(|it| it.node == node).and_then(seal_of);
    let is_confirmed_by_voters_only = members.iter().any(|it| !it.is_voter && it.report.is_none())
        && own_seal.is_some()
        && voters().all(|it| seal_of(it) == own_seal);
    voters().filter(is_witness).count() >= majority(members)
        || voters().all(|it| it.healthy_report().is_some()) && !is_confirmed_by_voters_only
        || voters().any(is_disputed)
}

/// The age of a group's last seal. It uses the monotonic clock, because the wall clock may jump and revisions need not
/// follow it.
#[derive(Default)]
pub struct SealAge {
    /// The seal's size, when it was first seen, and how old it was then.
    observed: Option<(u64, u64, u64)>,
}

impl SealAge {
    /// Records the latest seal. The wall clock determines the age only for the first seal that a process observes. A
    /// chain without a seal ages from its first observation.
    pub fn observe(&mut self, seal: Option<SealMark>, now: u64, unix_ms: u64) {
        let size = seal.map_or(0, |seal| seal.size);
        let age = match (self.observed, seal) {
            (Some((known, ..)), _) if known == size => return,
            (None | Some((0, ..)), Some(seal)) => unix_ms.saturating_sub(seal.revision.unix_ms()),
            _ => 0,
        };
        self.observed = Some((size, now, age));
    }

    /// Whether the seal is at least `interval_ms` old. An interval of 0 disables periodic seals.
    pub fn exceeds(&self, interval_ms: u64, now: u64) -> bool {
        let age = self.observed.map(|(_, at, age)| age + now.saturating_sub(at));
        interval_ms > 0 && age >= Some(interval_ms)
    }
}

/// The reason for proposing a seal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// There is no seal yet, or `storage.seal_interval_ms` has elapsed.
    Regular,
    /// A replica has no root for the last seal, because it received a snapshot or restarted while sealing. Also used to
    /// check the other replicas after one was outvoted.
    Again,
}

/// Whether a validator requests a regular seal although it reports a mismatch. A faulty validator may never enter the
/// quarantine that would resolve the mismatch, and must not block the others' seals.
pub fn is_due_despite_outvoted(own: &Member, is_old: bool) -> bool {
    let is_of_others = |mismatch: &Mismatch| mismatch.has_majority && !mismatch.nodes.contains(&own.node);
    is_old && own.healthy_report().is_some_and(|it| !it.is_sealing && it.mismatch.as_ref().is_some_and(is_of_others))
}

/// LIVE-17: whether a partition's first seal can wait for the end of its sweep. Until then, each new partition would
/// hash all the data of its parent, and delay the seals that moves wait for. `is_old` is true once it has waited for a
/// whole interval.
pub fn can_await_sweep(members: &[Member], last: Option<SealMark>, is_old: bool) -> bool {
    let mut reports = members.iter().filter_map(|member| member.report.as_ref());
    last.is_none() && !is_old && reports.all(|report| report.is_settled())
}

/// Returns why a seal is due, if one is. `is_old` is true if the last seal is older than the interval.
pub fn due(members: &[Member], last: Option<SealMark>, is_old: bool) -> Option<Due> {
    let Some(last) = last else {
        return Some(Due::Regular);
    };
    // A new seal would replace the one in progress.
    if is_any_sealing(members) {
        return None;
    }
    let mut healthy = members.iter().filter_map(Member::healthy_report);
    let is_missed = healthy.any(|report| {
        let size = |signed: &Option<_>| signed.as_ref().map_or(0, super::signed_size);
        size(&report.head) >= last.size && size(&report.seal) < last.size
    });
    let reports = members.iter().filter_map(|member| member.report.as_deref());
    let mut mismatches = reports.clone().filter_map(|it| it.mismatch.as_ref()).peekable();
    if mismatches.peek().is_some() {
        // A new seal temporarily hides a mismatch at the last one. This is acceptable if one more root could form a
        // majority, unless a quarantined replica could fetch a snapshot in the meantime.
        let is_open = |it: &Mismatch| !it.has_majority && it.difference == Difference::Seal(last);
        let all_serve = reports.clone().all(|report| report.is_serving());
        return (is_missed && all_serve && mismatches.all(is_open)).then_some(Due::Again);
    }
    if is_old {
        return Some(Due::Regular);
    }
    let is_outvoted = reports
        .filter_map(|report| report.outvoted_at())
        .any(|difference| matches!(difference, Difference::Chain { leaf, .. } if leaf >= last.size));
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
        change(&mut members, 3, |it| (it.seal, it.is_sealing) = (None, true));
        assert_eq!(mismatch(&members, SEAL), None);
        change(&mut members, 3, |it| it.is_sealing = false);
        assert!(!mismatch(&members, SEAL).unwrap().has_majority);
    }

    /// TL-3
    #[test]
    fn a_new_replica_votes_once_it_is_confirmed_or_cannot_be() {
        let (mut members, new) = (members(4), NodeId(4));
        members[3].is_voter = false;
        assert!(!needs_confirmation(&members, new));
        change(&mut members, 4, |it| it.integrity.is_unconfirmed = true);
        assert!(needs_confirmation(&members, new));
        members[2].report = None;
        assert!(needs_confirmation(&members, new), "two witnesses can verify the replica");
        change(&mut members, 2, |it| it.integrity.is_unconfirmed = true);
        assert!(!needs_confirmation(&members, new), "too few witnesses remain to verify the replica");
    }

    #[test]
    fn a_non_voter_that_is_down_does_not_block_its_replacement() {
        let (mut members, new) = (members(4), NodeId(4));
        (members[2].is_voter, members[3].is_voter) = (false, false);
        for node in [2, 4] {
            change(&mut members, node, |it| it.integrity.is_unconfirmed = true);
        }
        assert!(needs_confirmation(&members, new) && is_confirmed(&members, SEAL, new));
        members[2].report = None;
        assert!(!needs_confirmation(&members, new) && !is_confirmed(&members, SEAL, new));
        change(&mut members, 4, |it| it.seal = None);
        assert!(needs_confirmation(&members, new), "the voters can still verify the replica");
    }

    #[test]
    fn the_first_seal_awaits_the_sweep_unless_a_replica_needs_it() {
        let mut members = members(3);
        assert!(can_await_sweep(&members, None, false) && !can_await_sweep(&members, Some(SEAL), false));
        let mut age = SealAge::default();
        age.observe(None, 50, SEAL.revision.unix_ms());
        age.observe(None, 500, SEAL.revision.unix_ms());
        assert!(can_await_sweep(&members, None, age.exceeds(1000, 1049)));
        assert!(!can_await_sweep(&members, None, age.exceeds(1000, 1050)));
        age.observe(Some(SEAL), 2000, SEAL.revision.unix_ms() + 900);
        assert!(age.exceeds(1000, 2100), "a first seal that is replayed late keeps its age");
        change(&mut members, 3, |it| it.integrity.is_unconfirmed = true);
        assert!(!can_await_sweep(&members, None, false));
    }

    #[test]
    fn validator_keeps_sealing_despite_an_outvoted_replica() {
        let mut members = members(3);
        change(&mut members, 1, |it| it.seal = Some(signed(SEAL.size, 9)));
        let found = mismatch(&members, SEAL);
        for node in [1, 2] {
            change(&mut members, node, |it| it.mismatch = found.clone());
        }
        assert!(is_due_despite_outvoted(&members[1], true));
        assert!(!is_due_despite_outvoted(&members[1], false) && !is_due_despite_outvoted(&members[0], true));
    }

    #[test]
    fn a_seal_without_a_majority_is_repeated_for_a_replica_that_has_missed_it() {
        let mut members = members(3);
        let due = |members: &mut Vec<Member>| {
            let found = mismatch(members, SEAL);
            assert!(found.is_some());
            change(members, 2, |it| it.mismatch = found);
            due(members, Some(SEAL), true)
        };
        change(&mut members, 1, |it| it.seal = Some(signed(SEAL.size, 9)));
        assert_eq!(due(&mut members), None, "node 1 is outvoted");
        change(&mut members, 3, |it| it.seal = Some(signed(SEAL.size, 8)));
        assert_eq!(due(&mut members), None, "all three differ");
        change(&mut members, 3, |it| it.seal = None);
        assert_eq!(due(&mut members), Some(Due::Again));
        let mut five = super::super::testing::members(5);
        five[..3].clone_from_slice(&members);
        change(&mut five, 5, |it| outvoted(it, 0));
        assert_eq!(due(&mut five), None, "node 5 could copy node 1");
    }

    /// TL-3
    #[test]
    fn replica_is_confirmed_by_witnesses_or_by_all_voters() {
        let mut members = members(3);
        // A cluster that has grown from one node.
        for node in [2, 3] {
            change(&mut members, node, |it| it.integrity.is_unconfirmed = true);
        }
        assert!(is_confirmed(&members, SEAL, NodeId(2)));
        change(&mut members, 3, |it| it.integrity.is_unconfirmed = false);
        members[2].report = None;
        assert!(!is_confirmed(&members, SEAL, NodeId(2)), "the source alone must not confirm its copy");
        let mut members = super::super::testing::members(5);
        change(&mut members, 2, |it| it.integrity.is_unconfirmed = true);
        members[4].report = None;
        assert!(is_confirmed(&members, SEAL, NodeId(2)));
        change(&mut members, 2, |it| it.seal = Some(signed(SEAL.size, 9)));
        assert!(!is_confirmed(&members, SEAL, NodeId(2)));
    }

    /// TL-3: nodes 1 to 3 have copies of one corrupt replica, and node 4 lost its vote when a fifth node was removed.
    #[test]
    fn voters_do_not_confirm_each_other_against_a_non_voter() {
        let mut members = members(4);
        members[3].is_voter = false;
        for node in 1..=3 {
            change(&mut members, node, |it| it.integrity.is_unconfirmed = true);
        }
        assert!(is_confirmed(&members, SEAL, NodeId(1)));
        change(&mut members, 4, |it| it.seal = Some(signed(SEAL.size, 9)));
        assert!(!is_confirmed(&members, SEAL, NodeId(1)));
        change(&mut members, 4, |it| outvoted(it, 0));
        assert!(is_confirmed(&members, SEAL, NodeId(1)), "a quarantined replica may be waiting for a source");
        members[3].report = None;
        assert!(!is_confirmed(&members, SEAL, NodeId(1)), "the replica that is down may be the correct one");
    }

    #[test]
    fn seal_age_ignores_wall_clock_jumps() {
        const YEAR_MS: u64 = 31_536_000_000;
        let logged = SEAL.revision.unix_ms();
        let mut age = SealAge::default();
        age.observe(Some(SEAL), 50, logged + 400);
        assert!(!age.exceeds(1000, 649) && age.exceeds(1000, 650));
        assert!(!age.exceeds(0, YEAR_MS));
        for (size, now, unix_ms) in [(1, 700, logged + YEAR_MS), (2, 1700, 0)] {
            let size = SEAL.size + size;
            age.observe(Some(SealMark { size, ..SEAL }), now, unix_ms);
            age.observe(Some(SealMark { size, ..SEAL }), now + 500, unix_ms);
            assert!(!age.exceeds(1000, now + 999) && age.exceeds(1000, now + 1000));
        }
    }

    #[test]
    fn a_seal_is_due_by_time_and_when_a_replica_needs_one() {
        let mut members = members(3);
        assert_eq!(due(&members, None, false), Some(Due::Regular));
        assert_eq!(due(&members, Some(SEAL), true), Some(Due::Regular));
        let due = |members: &[Member]| due(members, Some(SEAL), false);
        assert_eq!(due(&members), None);
        change(&mut members, 2, |it| it.seal = None);
        assert_eq!(due(&members), Some(Due::Again));
        change(&mut members, 3, |it| it.is_sealing = true);
        assert_eq!(due(&members), None);
        change(&mut members, 3, |it| it.is_sealing = false);
        change(&mut members, 2, |it| it.head = Some(signed(1, 1)));
        assert_eq!(due(&members), None, "node 2 has not reached the seal");
        change(&mut members, 2, |it| outvoted(it, SEAL.size));
        assert_eq!(due(&members), Some(Due::Again));
    }
}
