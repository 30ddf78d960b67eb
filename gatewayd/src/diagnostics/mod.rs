//! Diagnoses the cluster: its problems, their impact and their remedies. The console, the CLI and the monitor only
//! display the result.
//!
//! The diagnosis is a pure function of what this node knows. This module sends no requests and keeps no state.

pub(crate) mod bft;
mod chains;
mod etcd;
mod explain;
mod findings;
mod headline;
mod node_reports;
mod obstacles;
mod placement;
mod quorum;
mod security;
mod stalls;
mod transactions;

pub(crate) use chains::{CHAIN_MISMATCH, tamperlock};
pub(crate) use explain::{Explain, finding, level};
pub(crate) use findings::{LAGGING_MS, disk_full, is_voter, member_status};
pub(crate) use headline::{Headline, fault_tolerance, headline, starting};
pub(crate) use node_reports::{SLOW_FACTOR, SLOW_WRITE_US, disk_low, has_slow_disk, report_findings};
pub(crate) use obstacles::{DATA_COPIED, NO_SPACE_TO_CATCH_UP};
pub(crate) use security::expiries;

use findings::Voters;
use mareedb_api::v1;
use mareedb_api::values::Verdict;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::view::{ClusterView, MemberView};
use mareedb_planted::planted;
use std::collections::BTreeMap;

/// The input to a diagnosis, in addition to the cluster view.
pub(crate) struct DiagnosticInput<'a> {
    /// The current Unix time in milliseconds.
    pub(crate) now_ms: u64,
    /// The reason why each address is unreachable. Connected and untried addresses have no entry.
    pub(crate) unreachable: BTreeMap<String, DownReason>,
    /// The latest report from each member, by name.
    pub(crate) reports: &'a BTreeMap<String, NodeReport>,
    /// Each member's daemon restart counts over the last ten minutes, in the order of [`mareedb_ipc::Role::DAEMONS`].
    pub(crate) restarts: BTreeMap<String, [u32; 3]>,
    /// When this node last saw each member offline, or first observed it. Online members have been reachable ever
    /// since.
    pub(crate) last_offline_ms: BTreeMap<String, u64>,
    /// The number of this node's transactions across partitions that have had to wait for each group.
    pub(crate) waiting_transactions: BTreeMap<GroupId, usize>,
    /// The TamperLock chains of the groups that have one.
    pub(crate) chains: Vec<v1::Chain>,
    /// Whether this node is in BFT mode.
    pub(crate) is_bft: bool,
    /// Whether a restore is in progress.
    pub(crate) is_restoring: bool,
    /// Whether anonymous clients may write all keys.
    pub(crate) is_open: bool,
    /// Whether this node requires TLS.
    pub(crate) requires_tls: bool,
    /// Whether the etcd API is enabled on this node.
    pub(crate) is_etcd_enabled: bool,
    /// Whether this node has `etcd.await_data`.
    pub(crate) awaits_etcd_data: bool,
    /// Whether this node rejects clients because of `storage.await_data`.
    pub(crate) awaits_native_data: bool,
}

/// Time without contact after which a peer counts as unreachable.
pub(crate) const SILENT_MS: u64 = 2_000;
/// Age at which a member's report becomes stale. Members are polled every ten seconds.
const REPORT_MAX_AGE_MS: u64 = 25_000;

impl DiagnosticInput<'_> {
    /// Returns a member's statistics, unless its report is stale.
    pub(crate) fn recent_stats(&self, node: &str) -> Option<&v1::VitalsResponse> {
        let report = self.reports.get(node)?;
        (self.now_ms.saturating_sub(report.at_ms) < REPORT_MAX_AGE_MS).then_some(&report.stats)
    }

    /// Returns whether `node` recently reported contact with `other`, or `None` if that is unknown.
    fn reaches(&self, node: &str, other: &str) -> Option<bool> {
        let report = self.recent_stats(node)?;
        let contact = report.heard.iter().find(|contact| contact.node == other)?;
        Some(contact.last_contact_ms.is_some_and(|ms| ms < SILENT_MS))
    }

    fn last_offline_ms(&self, member: &MemberView) -> u64 {
        self.last_offline_ms.get(&member.name).copied().unwrap_or(0)
    }

    /// Returns whether `member` cannot reach `other`, although both have been reachable from this node for long enough.
    /// A report from while either was offline, or had just returned, is no evidence about the link between them.
    fn is_disconnected_from(&self, member: &MemberView, other: &MemberView) -> bool {
        let settled_ms = self.last_offline_ms(member).max(self.last_offline_ms(other)) + 2 * SILENT_MS;
        let is_current = self.reports.get(&member.name).is_some_and(|report| report.at_ms > settled_ms);
        member.online && other.online && is_current && self.reaches(&member.name, &other.name) == Some(false)
    }

    /// Returns whether the online member `third` has had contact with `other` since this node lost it. If so, only this
    /// node's link to `other` is down.
    pub(crate) fn still_reaches(&self, third: &MemberView, other: &MemberView) -> bool {
        // This node is connected to the member's address, but has no hello from the member: a different node responds
        // there, so a report of contact with the member is outdated.
        if other.last_contact_ms.is_none() && other.version.is_empty() && self.down_reason(&other.addr).is_none() {
            return false;
        }
        let report = self.reports.get(&third.name).filter(|_| third.online);
        let contact_at = report.and_then(|report| {
            let mut contact = report.stats.heard.iter();
            let contact = contact.find(|contact| contact.node == other.name)?;
            report.at_ms.checked_sub(contact.last_contact_ms?)
        });
        // Ignore the period in which this node could not reach `third` either.
        let silent_since =
            self.now_ms.saturating_sub(other.last_contact_ms.unwrap_or(u64::MAX)).max(self.last_offline_ms(third));
        contact_at.is_some_and(|at| at > silent_since.saturating_add(SILENT_MS))
            && self.reaches(&third.name, &other.name) == Some(true)
    }

    /// Returns a third member that can reach both this node and `other`, which this node cannot reach.
    fn witness<'v>(&self, view: &'v ClusterView, other: &MemberView) -> Option<&'v MemberView> {
        let thirds = view.members.iter().filter(|third| Some(third.id) != view.me.id && third.id != other.id);
        let mut thirds = thirds.filter(|third| self.reaches(&third.name, &view.me.name) == Some(true));
        thirds.find(|third| self.still_reaches(third, other))
    }

    /// Returns a reachable member and its leader, if that leader is unreachable from this node.
    fn unreachable_leader<'v>(&self, view: &'v ClusterView) -> Option<(&'v MemberView, &'v MemberView)> {
        let others = view.members.iter().filter(|member| member.online);
        let mut others = others.filter(|member| Some(member.id) != view.me.id);
        others.find_map(|other| {
            let recent = self.recent_stats(&other.name)?.lately.as_ref()?;
            let leader = view.members.iter().find(|member| member.id.0 == recent.leader)?;
            let is_reached = !leader.online && self.still_reaches(other, leader);
            (is_reached && !other.rest_addr.is_empty()).then_some((other, leader))
        })
    }

    /// Returns the baseline latency of a write step: the lower of `node`'s own baseline and the current latency of the
    /// fastest other node. Returns 0 if it is unknown.
    pub(crate) fn baseline_us(&self, node: &str, step: usize) -> u64 {
        let own = self.recent_stats(node).and_then(|report| report.usual_us.get(step));
        let others = self.reports.keys().filter(|name| *name != node);
        let others = others.filter_map(|name| self.recent_stats(name)?.step_us.get(step));
        let known = own.into_iter().chain(others).copied();
        known.filter(|us| *us > 0).min().unwrap_or(0)
    }

    fn down_reason(&self, addr: &str) -> Option<DownReason> {
        self.unreachable.get(addr).copied()
    }
}

/// The result of diagnosing the cluster.
pub(crate) struct Diagnosis {
    pub(crate) verdict: Verdict,
    /// The reasons why the cluster is not healthy.
    pub(crate) reasons: Vec<v1::Reason>,
    /// Findings that do not affect the verdict. A healthy cluster can have them too.
    pub(crate) notices: Vec<v1::Reason>,
    pub(crate) quorum: usize,
    /// How many more members may fail before the quorum is lost.
    pub(crate) failures_tolerated: usize,
    /// Whether a group has too few voters with writable disks for a quorum.
    pub(crate) writes_blocked: bool,
    /// Online members that do not count towards fault tolerance, because they may fail at any moment or have a bad
    /// replica.
    pub(crate) unstable: Vec<String>,
    /// Members that have a quarantined replica.
    pub(crate) quarantined: Vec<String>,
    /// The groups of a split cluster whose keys are unavailable because all online voters are quarantined.
    pub(crate) quarantined_groups: Vec<u64>,
    /// The status of the etcd API, if the cluster uses it.
    pub(crate) etcd: Option<v1::EtcdStatus>,
}

impl Diagnosis {
    /// Returns the findings that require operator action.
    pub(crate) fn problems(&self) -> Vec<&v1::Reason> {
        let all = self.reasons.iter().chain(&self.notices);
        all.filter(|reason| reason.level != level::INFO).collect()
    }

    /// Splits the findings into those that require action and those that are informational.
    pub(crate) fn split(&self) -> (Vec<v1::Reason>, Vec<v1::Reason>) {
        let all = self.reasons.iter().chain(&self.notices).cloned();
        let (mut findings, notices): (Vec<_>, Vec<_>) = all.partition(|reason| reason.level != level::INFO);
        // List the nodes to start first, and the options that remain without a quorum last.
        findings.sort_by_key(|found| found.code == "NO_QUORUM");
        (findings, notices)
    }
}

/// Diagnoses the cluster from consensusd's view and the members' reports.
///
/// `report_findings` is the result of [`report_findings`].
pub(crate) fn diagnose(input: &DiagnosticInput<'_>, view: &ClusterView, report_findings: Vec<v1::Reason>) -> Diagnosis {
    let (mut verdict, mut reasons) = findings::verdict(input, view);
    let report_findings = report_findings.into_iter().filter(|found| node_reports::is_current(input, view, found));
    // A node with a full disk cannot acknowledge writes, so the finding affects the verdict.
    let (full, report_findings): (Vec<_>, Vec<_>) = report_findings.partition(|found| found.code == "DISK_FULL");
    let (expiring, report_findings): (Vec<_>, Vec<_>) = report_findings
        .into_iter()
        .partition(|found| found.code == security::CERTIFICATE_EXPIRES && found.level == level::WARN);
    let chain_findings = chains::findings(view, &input.chains);
    let mut obstacles = obstacles::findings(view);
    let is_explained = |by: &[v1::Reason], found: &v1::Reason| {
        found.code == "MEMBER_BEHIND" && by.iter().any(|it| it.node == found.node)
    };
    let mut discarded = chains::discarded(view, &input.chains);
    discarded.retain(|found| !is_explained(&obstacles, found));
    obstacles.extend(discarded);
    reasons.retain(|found| !is_explained(&obstacles, found));
    if verdict == Verdict::Healthy && [&full, &chain_findings, &expiring, &obstacles].iter().any(|it| !it.is_empty()) {
        verdict = Verdict::Degraded;
    }
    // If a quarantine is the cause, neither an election nor waiting will help.
    if chain_findings.iter().any(|found| found.level == level::BAD) {
        verdict = Verdict::NoQuorum;
        reasons.retain(|found| found.code != "NO_LEADER");
    }
    if view.quarantine.is_some() {
        reasons.retain(|found| found.code != "STARTING");
    }
    let voters = Voters::of(view);
    let can_write = |member: &MemberView| {
        member.online && !member.disk_stalled && !full.iter().any(|found| found.node.as_ref() == Some(&member.name))
    };
    let groups = || view.data_groups().iter().filter(|group| group.partition.is_some());
    let writers = view.members.iter().filter(|member| is_voter(view, member) && can_write(member)).count();
    let mut group_counts =
        groups().map(|group| crate::view::count_voters(view, group, can_write)).chain([(writers, voters.quorum())]);
    let writes_blocked = view.members.iter().any(|member| member.online && !can_write(member))
        && group_counts.any(|(able, quorum)| able < quorum);
    let crash_looping = report_findings.iter().filter(|found| found.code == "CRASH_LOOP");
    let mut unstable: Vec<String> = crash_looping.filter_map(|found| found.node.clone()).collect();
    let stuck = reasons.iter().filter(|found| found.code == stalls::REPLICA_STALLED);
    let failed = chain_findings.iter().chain(&full).chain(&obstacles).chain(stuck);
    unstable.extend(failed.filter_map(|found| found.node.clone()));
    reasons.extend(chain_findings);
    reasons.extend(obstacles);
    reasons.extend(full);
    reasons.extend(expiring);
    unstable.extend(bft::unhealthy_validators(view).filter(|member| member.online).map(|member| member.name.clone()));
    unstable.dedup();
    let is_stalled = reasons.iter().any(|found| found.code == stalls::GROUP_STALLED);
    let failures_tolerated = if verdict == Verdict::NoQuorum || is_stalled {
        0
    } else {
        // A disk also appears stalled while storaged restarts. Count such a node as one failure.
        let is_stable = |member: &MemberView| {
            // MEM-9: a member counts only while it is shown to replicate.
            let lags = member.lag_ms.is_some_and(|lag| lag > LAGGING_MS);
            planted!(LagIgnored => let lags = false);
            member.online && !member.disk_stalled && !lags && !unstable.contains(&member.name)
        };
        let stable = view.members.iter().filter(|member| is_voter(view, member) && is_stable(member));
        // The least redundant group determines the result.
        let spares = groups()
            .map(|group| crate::view::count_voters(view, group, is_stable))
            .map(|(able, quorum)| able.saturating_sub(quorum));
        spares.fold(stable.count().saturating_sub(voters.quorum()), usize::min)
    };
    let mut notices = findings::notices(view, verdict != Verdict::NoQuorum);
    notices.extend(report_findings);
    if verdict != Verdict::NoQuorum {
        notices.extend(placement::notices(view));
    }
    notices.extend(input.awaits_native_data.then(findings::awaiting_data));
    notices.extend(transactions::notices(input, view));
    notices.extend(chains::notices(&input.chains, input.now_ms));
    let etcd = etcd::status(input, view);
    notices.extend(etcd.iter().flat_map(|status| etcd::notices(input, view, status)));
    Diagnosis {
        verdict,
        reasons,
        notices,
        quorum: voters.quorum(),
        failures_tolerated,
        writes_blocked,
        unstable,
        quarantined_groups: chains::quarantined_groups(view, &input.chains),
        quarantined: chains::quarantined_nodes(view, &input.chains),
        etcd,
    }
}

/// The statistics that a node reported about itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeReport {
    pub(crate) stats: v1::VitalsResponse,
    /// When the report arrived, in Unix milliseconds on this node's clock.
    pub(crate) at_ms: u64,
    pub(crate) round_trip_us: u64,
}

#[cfg(test)]
mod tests;
