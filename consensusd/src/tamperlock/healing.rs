//! Decides whether to rebuild a quarantined replica now, and from which source (TL-5).

use super::{Member, majority, signed_size};
use crate::messages::tamperlock::ChainReport;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::stable::tamperlock::{Difference, IntegrityStatus, Quarantine, QuarantineCause};
use mareedb_ipc::wire::tamperlock::Healing;
use mareedb_planted::planted;

/// A replica that is quarantined again within this time waits for an operator, because the rebuild did not fix it.
const RECURRENCE_MS: u64 = 86_400_000;

/// Returns the nodes from which this node may fetch a snapshot, best first.
///
/// # Errors
/// Returns the reason to wait if the rebuild cannot start.
pub fn sources(
    members: &[Member],
    me: NodeId,
    (integrity, quarantine): (&IntegrityStatus, &Quarantine),
    unix_ms: u64,
) -> Result<Vec<NodeId>, Healing> {
    let others = members.iter().filter(|member| member.node != me);
    // An unconfirmed replica may be a copy of a forged state, and the local replica may be the last correct one.
    let healthy = others.clone();
    let healthy = healthy.filter_map(|member| Some((member, member.witness_report()?)));
    match quarantine.order.map(|order| order.from) {
        Some(Some(from)) => return ordered(members, from),
        _ if quarantine.cause == QuarantineCause::Discarded => return serving(members, me),
        Some(None) => {}
        None => check_needs_no_operator(healthy.clone().map(|(_, report)| report), 0, integrity, quarantine, unix_ms)?,
    }
    let (needed, found) = (majority(members), healthy.clone().count());
    if found < needed {
        let is_copy = |it: &&Member| it.is_voter && it.healthy_report().is_some() && it.witness_report().is_none();
        let copies = others
            .clone()
            .filter(is_copy)
            .map(|member| format!("; {} holds only an unconfirmed copy of another replica", member.name));
        let copies: String = copies.collect();
        let silent = others.filter(|member| member.is_voter && member.report.is_none());
        let silent: Vec<&str> = silent.map(|member| member.name.as_str()).collect();
        return Err(if members.is_empty() {
            Healing::Waiting("the other nodes have not reported yet".into())
        } else if found + silent.len() >= needed {
            let silent = silent.join(", ");
            Healing::Waiting(format!("{needed} healthy replicas must agree, but there is no report from {silent}"))
        } else {
            Healing::NeedsOperator(format!(
                "no majority of the replicas is known to be healthy ({found} healthy, {needed} required){copies}"
            ))
        });
    }
    // This includes reports that predate this quarantine.
    let is_about_others = |report: &ChainReport| {
        let mismatch = report.mismatch.as_ref();
        mismatch.is_some_and(|mismatch| !mismatch.has_majority || mismatch.nodes != [me])
    };
    if healthy.clone().any(|(_, report)| is_about_others(report)) {
        let reason = "the other replicas differ among themselves";
        return Err(Healing::Waiting(reason.into()));
    }
    let is_copying = |member: &&Member| {
        let healing = member.report.as_ref().and_then(|it| it.healing.as_ref());
        matches!(healing, Some(Healing::Copying { .. }))
    };
    if let Some(first) = others.clone().find(is_copying) {
        let reason = format!("{} is being rebuilt first", first.name);
        return Err(Healing::Waiting(reason));
    }
    let suspects = suspects(members, quarantine);
    let mut healthy: Vec<_> = healthy.filter(|(member, _)| !suspects.contains(&member.node)).collect();
    if healthy.is_empty() {
        return Err(Healing::Waiting("a majority of the replicas must first report the same seal".into()));
    }
    healthy.sort_by_key(|(_, it)| std::cmp::Reverse(it.head.as_ref().map_or(0, signed_size)));
    Ok(healthy.iter().map(|(member, _)| member.node).collect())
}

/// TL-8: returns the nodes that may have the same wrong data as a replica that was outvoted at a seal. The chain does
/// not reveal such data, so a node is cleared only if it agrees with a majority on that seal or a later one.
pub fn suspects(members: &[Member], quarantine: &Quarantine) -> Vec<NodeId> {
    planted!(SourceUnsealed => return Vec::new());
    let Some(Difference::Seal(lost)) = quarantine.cause.difference() else {
        return Vec::new();
    };
    let seal_of = |report: &ChainReport| Some(report.seal.as_ref()?.head).filter(|head| head.size >= lost.size);
    let witnessed = members.iter().filter_map(Member::witness_report).filter_map(seal_of);
    let has_majority = |seal| witnessed.clone().filter(|it| *it == seal).count() >= majority(members);
    let is_cleared = |member: &Member| member.healthy_report().and_then(seal_of).is_some_and(has_majority);
    members.iter().filter(|member| !is_cleared(member)).map(|member| member.node).collect()
}

/// Checks whether the local replica may be replaced now in BFT mode, where reports may be false and snapshots carry
/// their own proof.
///
/// # Errors
/// Returns the reason if an operator must decide.
pub fn check_among_validators(
    members: &[Member],
    (integrity, quarantine): (&IntegrityStatus, &Quarantine),
    unix_ms: u64,
) -> Result<(), Healing> {
    let validators = members.iter().filter(|member| member.is_voter);
    let faulty = mareedb_trust::attested::tolerance(validators.clone().count());
    match quarantine.order {
        Some(_) => Ok(()),
        None => check_needs_no_operator(
            validators.filter_map(Member::witness_report),
            faulty,
            integrity,
            quarantine,
            unix_ms,
        ),
    }
}

/// Returns the sources for a discarded replica, which was only behind. As with a snapshot from the leader, any serving
/// replica will do, and a seal confirms the copy afterwards (TL-3).
fn serving(members: &[Member], me: NodeId) -> Result<Vec<NodeId>, Healing> {
    let others = members.iter().filter(|member| member.node != me);
    let mut sizes: Vec<_> =
        others.filter_map(|it| Some((signed_size(it.healthy_report()?.head.as_ref()?), it.node))).collect();
    sizes.sort_by_key(|(size, _)| std::cmp::Reverse(*size));
    if sizes.is_empty() {
        return Err(Healing::Waiting("no other replica is serving".into()));
    }
    Ok(sizes.into_iter().map(|(_, node)| node).collect())
}

fn ordered(members: &[Member], from: NodeId) -> Result<Vec<NodeId>, Healing> {
    let Some(source) = members.iter().find(|member| member.node == from) else {
        let reason = "the chosen source node no longer has a replica";
        return Err(Healing::NeedsOperator(reason.into()));
    };
    let reason = match &source.report {
        Some(report) if report.is_serving() => return Ok(vec![from]),
        Some(_) => "is also in quarantine",
        None => "is not responding",
    };
    let name = &source.name;
    Err(Healing::Waiting(format!("the source node {name} {reason}")))
}

/// Checks that a rebuild may start without an operator. `faulty` is the number of reports that may be Byzantine. That
/// many nodes with a different version cannot have outvoted this one.
fn check_needs_no_operator<'a>(
    healthy: impl Iterator<Item = &'a ChainReport>,
    faulty: usize,
    integrity: &'a IntegrityStatus,
    quarantine: &Quarantine,
    unix_ms: u64,
) -> Result<(), Healing> {
    match quarantine.cause {
        QuarantineCause::Discarded => return Ok(()),
        // TL-9
        QuarantineCause::Forked => {
            return Err(Healing::NeedsOperator("it may hold the only copy of acknowledged writes".into()));
        }
        _ => {}
    }
    let last = integrity.rebuilt.as_ref();
    let last =
        last.filter(|last| !matches!(last.quarantine.cause, QuarantineCause::Ordered | QuarantineCause::Discarded));
    if last.is_some_and(|last| unix_ms.abs_diff(last.unix_ms) < RECURRENCE_MS) {
        let reason = "the replica was rebuilt less than a day ago and is in quarantine again";
        return Err(Healing::NeedsOperator(reason.into()));
    }
    let equal_up_to = match quarantine.cause.difference() {
        Some(Difference::Chain { leaf, .. }) => leaf,
        Some(Difference::Seal(seal)) => seal.previous,
        None => return Ok(()),
    };
    // The majority may be running the faulty version.
    let is_other = |it: &IntegrityStatus| it.version != integrity.version || it.version_since > equal_up_to;
    if is_other(integrity) || healthy.filter(|report| is_other(&report.integrity)).count() > faulty {
        let reason = "the replicas may have diverged while the nodes ran different versions";
        return Err(Healing::NeedsOperator(reason.into()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::testing::{SEAL, change, members, outvoted, signed};
    use super::*;
    use mareedb_ipc::wire::stable::tamperlock::{RebuildOrder, Rebuilt};
    use mareedb_ipc::wire::tamperlock::Mismatch;

    const NOW: u64 = 1 << 40;

    /// Node 1 is outvoted at leaf 50.
    fn first_outvoted(count: u64) -> Vec<Member> {
        let mut members = members(count);
        change(&mut members, 1, |it| outvoted(it, 50));
        members
    }

    fn planned(members: &[Member]) -> String {
        let integrity = &members[0].report.as_ref().unwrap().integrity;
        let own = (integrity, integrity.quarantine.as_ref().unwrap());
        match sources(members, NodeId(1), own, NOW) {
            Ok(sources) => format!("{:?}", sources.iter().map(|it| it.0).collect::<Vec<_>>()),
            Err(status) => format!("{status:?}"),
        }
    }

    fn order(members: &mut [Member], from: Option<u64>) {
        let from = from.map(NodeId);
        change(members, 1, |it| {
            it.integrity.quarantine.as_mut().unwrap().order = Some(RebuildOrder { from });
        });
    }

    /// TL-5
    #[test]
    fn rebuild_needs_a_healthy_majority_or_an_explicit_source() {
        let mut members = first_outvoted(3);
        change(&mut members, 3, |it| it.head = Some(signed(999, 1)));
        assert_eq!(planned(&members), "[3, 2]");
        let second = members[1].report.take();
        assert!(planned(&members).ends_with("no report from node2\")"));
        members[1].report = second;
        change(&mut members, 2, |it| it.integrity.is_unconfirmed = true);
        assert!(planned(&members).starts_with("NeedsOperator(\"no majority"));
        assert!(planned(&members).contains("node2 holds only an unconfirmed copy"));
        change(&mut members, 2, |it| outvoted(it, 60));
        assert!(planned(&members).starts_with("NeedsOperator(\"no majority"));
        order(&mut members, None);
        assert!(planned(&members).starts_with("NeedsOperator(\"no majority"));
        order(&mut members, Some(2));
        assert!(planned(&members).contains("node2 is also in quarantine"));
        order(&mut members, Some(3));
        assert_eq!(planned(&members), "[3]");
    }

    /// Node 1 is a learner that copied the divergent node 2, which is the last to finish the seal.
    #[test]
    fn tl_8_a_source_must_have_the_seal_of_the_majority() {
        let mut members = first_outvoted(4);
        members[0].is_voter = false;
        change(&mut members, 1, |it| {
            it.integrity.quarantine.as_mut().unwrap().cause = QuarantineCause::Outvoted(Difference::Seal(SEAL));
        });
        let (earlier, later) = (SEAL.size - 1, SEAL.size + 1);
        for seal in [None, Some(signed(earlier, 2)), Some(signed(SEAL.size, 9)), Some(signed(later, 9))] {
            change(&mut members, 2, |it| it.seal = seal);
            assert_eq!(planned(&members), "[3, 4]", "node 2 must not be a source");
        }
        change(&mut members, 3, |it| it.seal = Some(signed(later, 3)));
        assert!(planned(&members).starts_with("Waiting(\"a majority"));
        change(&mut members, 4, |it| it.seal = Some(signed(later, 3)));
        assert_eq!(planned(&members), "[3, 4]");
        for node in 2..=4 {
            change(&mut members, node, |it| it.seal = Some(signed(earlier, 2)));
        }
        assert!(planned(&members).starts_with("Waiting(\"a majority"));
        order(&mut members, Some(2));
        assert_eq!(planned(&members), "[2]");
    }

    #[test]
    fn tl_9_a_forked_replica_is_kept_and_a_discarded_one_needs_only_one_source() {
        let mut members = first_outvoted(3);
        let set_cause = |members: &mut [Member], cause| {
            change(members, 1, |it| it.integrity.quarantine.as_mut().unwrap().cause = cause);
        };
        set_cause(&mut members, QuarantineCause::Forked);
        assert!(planned(&members).starts_with("NeedsOperator(\"it may hold the only copy"));
        set_cause(&mut members, QuarantineCause::Discarded);
        members[1].report = None;
        assert_eq!(planned(&members), "[3]");
        members[2].report = None;
        assert!(planned(&members).starts_with("Waiting("));
    }

    #[test]
    fn a_rebuild_waits_while_the_others_differ_or_one_is_rebuilt() {
        let mut members = first_outvoted(5);
        let mismatch =
            |node| Mismatch { difference: Difference::Seal(SEAL), nodes: vec![NodeId(node)], has_majority: true };
        change(&mut members, 2, |it| it.mismatch = Some(mismatch(1)));
        assert_eq!(planned(&members), "[2, 3, 4, 5]");
        change(&mut members, 2, |it| it.mismatch = Some(mismatch(5)));
        assert!(planned(&members).contains("differ among themselves"));
        change(&mut members, 2, |it| it.mismatch = None);
        change(&mut members, 5, |it| {
            outvoted(it, 60);
            let from = NodeId(2);
            it.healing = Some(Healing::Copying { from, bytes: 0 });
        });
        assert!(planned(&members).contains("node5 is being rebuilt first"));
    }

    #[test]
    fn validator_needs_an_operator_if_more_than_f_nodes_run_another_version() {
        let mut members = first_outvoted(7);
        for (node, is_allowed) in [(2, true), (3, true), (4, false)] {
            change(&mut members, node, |it| it.integrity.version = "9".into());
            let integrity = &members[0].report.as_ref().unwrap().integrity;
            let checked = check_among_validators(&members, (integrity, integrity.quarantine.as_ref().unwrap()), NOW);
            assert_eq!(checked.is_ok(), is_allowed, "{checked:?}");
        }
    }

    #[test]
    fn a_second_rebuild_in_a_day_and_one_across_versions_need_an_operator() {
        let mut members = first_outvoted(3);
        for (since, is_allowed) in [(51, false), (50, true)] {
            change(&mut members, 3, |it| it.integrity.version_since = since);
            assert_eq!(planned(&members) == "[2, 3]", is_allowed);
        }
        let mut mixed = members.clone();
        change(&mut mixed, 3, |it| it.integrity.version = "9".into());
        assert!(planned(&mixed).contains("different versions"));
        for (ago_ms, is_allowed) in [(RECURRENCE_MS, true), (RECURRENCE_MS - 1, false)] {
            change(&mut members, 1, |it| {
                it.integrity.rebuilt = Some(Rebuilt {
                    quarantine: it.integrity.quarantine.clone().unwrap(),
                    unix_ms: NOW - ago_ms,
                    from: None,
                    suspect: 1,
                });
            });
            assert_eq!(planned(&members) == "[2, 3]", is_allowed);
        }
        order(&mut members, None);
        assert_eq!(planned(&members), "[2, 3]");
    }
}
