//! The one judge: what is wrong with the cluster, since when, what it means, and what to do next. Page, command line and monitor only show
//! what it says.
//!
//! A pure function of what this node knows. Non-goals: asking anybody, and remembering.

pub(crate) mod bft;
mod chains;
mod explain;
mod findings;
mod headline;
mod node_reports;
mod security;

pub(crate) use chains::{CHAIN_MISMATCH, tamperlock};
pub(crate) use explain::{Explain, finding, level};
pub(crate) use findings::{LAGGING_MS, disk_full, member_status, votes};
pub(crate) use headline::{Headline, headline, spare, starting};
pub(crate) use node_reports::{by_vitals, disk_low, has_slow_disk};
pub(crate) use security::expiries;

use findings::Voters;
use mareedb_api::v1;
use mareedb_api::values::Verdict;
use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::view::{ClusterView, MemberView};
use std::collections::BTreeMap;

/// What the judge looks at.
pub(crate) struct Scene<'a> {
    /// Now, in milliseconds since 1970.
    pub(crate) now_ms: u64,
    /// Why there is no connection to an address; `None`: there is one, or it was not tried.
    pub(crate) unreachable: BTreeMap<String, DownReason>,
    /// What members told of themselves, by name.
    pub(crate) told: &'a BTreeMap<String, Told>,
    /// How often the daemons of members were started again in the last ten minutes, in the order of [`mareedb_ipc::Role::DAEMONS`].
    pub(crate) restarts: BTreeMap<String, [u32; 3]>,
    /// When this node has last missed each member, or has begun to look. It has heard those that are online ever since.
    pub(crate) missed_ms: BTreeMap<String, u64>,
    /// The groups that have a chain.
    pub(crate) chains: Vec<v1::Chain>,
    /// Whether this node is in BFT mode.
    pub(crate) is_bft: bool,
    /// Whether a restore is under way.
    pub(crate) is_restoring: bool,
    /// Whether this node requires TLS.
    pub(crate) requires_tls: bool,
}

/// Who was not heard for so long is silent.
pub(crate) const SILENT_MS: u64 = 2_000;
/// What a member told is old after this time: it is asked every ten seconds.
const TOLD_LATELY_MS: u64 = 25_000;

impl Scene<'_> {
    /// What a member told of itself lately.
    pub(crate) fn told_lately(&self, node: &str) -> Option<&v1::VitalsResponse> {
        let told = self.told.get(node)?;
        (self.now_ms.saturating_sub(told.at_ms) < TOLD_LATELY_MS).then_some(&told.vitals)
    }

    /// Whether a node hears another one, by what it told lately; `None`: not known.
    fn hears(&self, node: &str, other: &str) -> Option<bool> {
        let told = self.told_lately(node)?;
        let heard = told.heard.iter().find(|heard| heard.node == other)?;
        Some(heard.last_contact_ms.is_some_and(|ms| ms < SILENT_MS))
    }

    fn missed_ms(&self, member: &MemberView) -> u64 {
        self.missed_ms.get(&member.name).copied().unwrap_or(0)
    }

    /// Whether a member does not hear another one, though this node has heard both for long enough: what it told while one of them was away, or had
    /// just come back, says nothing of the link between them.
    fn is_cut_from(&self, member: &MemberView, other: &MemberView) -> bool {
        let settled_ms = self.missed_ms(member).max(self.missed_ms(other)) + 2 * SILENT_MS;
        let is_news = self.told.get(&member.name).is_some_and(|told| told.at_ms > settled_ms);
        member.online && other.online && is_news && self.hears(&member.name, &other.name) == Some(false)
    }

    /// Whether a member that this node hears has heard another one since that fell silent here: then only the way between them is cut.
    fn still_hears(&self, third: &MemberView, other: &MemberView) -> bool {
        let told = self.told.get(&third.name).filter(|_| third.online);
        let heard_at = told.and_then(|told| {
            let mut heard = told.vitals.heard.iter();
            let heard = heard.find(|heard| heard.node == other.name)?;
            told.at_ms.checked_sub(heard.last_contact_ms?)
        });
        // Its silence says nothing of the time in which this node missed the third one, too.
        let silent_since =
            self.now_ms.saturating_sub(other.last_contact_ms.unwrap_or(u64::MAX)).max(self.missed_ms(third));
        heard_at.is_some_and(|at| at > silent_since.saturating_add(SILENT_MS))
            && self.hears(&third.name, &other.name) == Some(true)
    }

    /// A third member that hears this node and another one, which this one does not hear.
    fn between<'v>(&self, view: &'v ClusterView, other: &MemberView) -> Option<&'v MemberView> {
        let thirds = view.members.iter().filter(|third| Some(third.id) != view.me.id && third.id != other.id);
        let mut thirds = thirds.filter(|third| self.hears(&third.name, &view.me.name) == Some(true));
        thirds.find(|third| self.still_hears(third, other))
    }

    /// A member that this node hears and that has a leader, and that leader, which this one does not hear.
    fn led_elsewhere<'v>(&self, view: &'v ClusterView) -> Option<(&'v MemberView, &'v MemberView)> {
        let others = view.members.iter().filter(|member| member.online);
        let mut others = others.filter(|member| Some(member.id) != view.me.id);
        others.find_map(|other| {
            let lately = self.told_lately(&other.name)?.lately.as_ref()?;
            let leader = view.members.iter().find(|member| member.id.0 == lately.leader)?;
            let is_heard = !leader.online && self.still_hears(other, leader);
            (is_heard && !other.rest_addr.is_empty()).then_some((other, leader))
        })
    }

    /// What a step takes usually: on this node, or on the quickest other one, if that is less; 0: not known.
    pub(crate) fn usual_us(&self, node: &str, step: usize) -> u64 {
        let own = self.told_lately(node).and_then(|told| told.usual_us.get(step));
        let others = self.told.keys().filter(|name| *name != node);
        let others = others.filter_map(|name| self.told_lately(name)?.step_us.get(step));
        let known = own.into_iter().chain(others).copied();
        known.filter(|us| *us > 0).min().unwrap_or(0)
    }

    fn down_reason(&self, addr: &str) -> Option<DownReason> {
        self.unreachable.get(addr).copied()
    }
}

/// What the judge says.
pub(crate) struct Judgement {
    pub(crate) verdict: Verdict,
    /// Why the cluster is not healthy.
    pub(crate) reasons: Vec<v1::Reason>,
    /// What an operator may want to do or know, also for a healthy cluster.
    pub(crate) notices: Vec<v1::Reason>,
    pub(crate) quorum: usize,
    /// How many more members may fail before the quorum is lost.
    pub(crate) to_spare: usize,
    /// Whether a group has too few voters whose disks take writes.
    pub(crate) writes_wait: bool,
    /// Members that are online and no spare: they may be gone at the next moment, or their copy is wrong.
    pub(crate) unsteady: Vec<String>,
    /// Members that have a copy in quarantine.
    pub(crate) quarantined: Vec<String>,
}

impl Judgement {
    /// All that somebody has to act on.
    pub(crate) fn wrong(&self) -> Vec<&v1::Reason> {
        let all = self.reasons.iter().chain(&self.notices);
        all.filter(|reason| reason.level != level::INFO).collect()
    }

    /// What somebody has to act on, and what else there is to know.
    pub(crate) fn split(&self) -> (Vec<v1::Reason>, Vec<v1::Reason>) {
        let all = self.reasons.iter().chain(&self.notices).cloned();
        let (mut findings, notices): (Vec<_>, Vec<_>) = all.partition(|reason| reason.level != level::INFO);
        // First what can be started, then what is left without it.
        findings.sort_by_key(|found| found.code == "NO_QUORUM");
        (findings, notices)
    }
}

/// Judges a cluster by the view of consensusd and by what its members tell.
///
/// `by_vitals`: what [`by_vitals`] has found.
pub(crate) fn judge(scene: &Scene<'_>, view: &ClusterView, by_vitals: Vec<v1::Reason>) -> Judgement {
    let (mut verdict, mut reasons) = findings::verdict(scene, view);
    // It acknowledges nothing, which is more than a notice.
    let (full, by_vitals): (Vec<_>, Vec<_>) = by_vitals.into_iter().partition(|found| found.code == "DISK_FULL");
    let (expiring, by_vitals): (Vec<_>, Vec<_>) = by_vitals
        .into_iter()
        .partition(|found| found.code == security::CERTIFICATE_EXPIRES && found.level == level::WARN);
    let of_chains = chains::findings(view, &scene.chains);
    if verdict == Verdict::Healthy && !(full.is_empty() && of_chains.is_empty() && expiring.is_empty()) {
        verdict = Verdict::Degraded;
    }
    // Where a quarantine is the cause, neither an election nor patience helps.
    if of_chains.iter().any(|found| found.level == level::BAD) {
        verdict = Verdict::NoQuorum;
        reasons.retain(|found| found.code != "NO_LEADER");
    }
    if view.quarantine.is_some() {
        reasons.retain(|found| found.code != "STARTING");
    }
    let voters = Voters::of(view);
    let writes = |member: &MemberView| {
        member.online && !member.disk_stalled && !full.iter().any(|found| found.node.as_ref() == Some(&member.name))
    };
    let partitions = || view.partitions().iter().filter(|group| group.partition.is_some());
    let writers = view.members.iter().filter(|member| votes(view, member) && writes(member)).count();
    let mut of_groups =
        partitions().map(|group| crate::view::able_voters(view, group, writes)).chain([(writers, voters.quorum())]);
    let writes_wait = view.members.iter().any(|member| member.online && !writes(member))
        && of_groups.any(|(able, quorum)| able < quorum);
    let dying = by_vitals.iter().filter(|found| found.code == "CRASH_LOOP");
    let mut unsteady: Vec<String> = dying.filter_map(|found| found.node.clone()).collect();
    let failed = of_chains.iter().chain(&full);
    unsteady.extend(failed.filter_map(|found| found.node.clone()));
    reasons.extend(of_chains);
    reasons.extend(full);
    reasons.extend(expiring);
    unsteady.extend(bft::unsound(view).filter(|member| member.online).map(|member| member.name.clone()));
    unsteady.dedup();
    let to_spare = if verdict == Verdict::NoQuorum {
        0
    } else {
        // A disk stands still, too, while the storaged of its node starts again: that node fails once.
        let is_steady = |member: &MemberView| {
            // MEM-9: a member counts only while it is shown to replicate.
            let lags = member.lag_ms.is_some_and(|lag| lag > LAGGING_MS);
            member.online && !member.disk_stalled && !lags && !unsteady.contains(&member.name)
        };
        let steady = view.members.iter().filter(|member| votes(view, member) && is_steady(member));
        // The weakest partition counts.
        let spares = partitions()
            .map(|group| crate::view::able_voters(view, group, is_steady))
            .map(|(able, quorum)| able.saturating_sub(quorum));
        spares.fold(steady.count().saturating_sub(voters.quorum()), usize::min)
    };
    let mut notices = findings::notices(view, verdict != Verdict::NoQuorum);
    notices.extend(by_vitals);
    notices.extend(chains::notices(&scene.chains, scene.now_ms));
    Judgement {
        verdict,
        reasons,
        notices,
        quorum: voters.quorum(),
        to_spare,
        writes_wait,
        unsteady,
        quarantined: chains::quarantined_nodes(view, &scene.chains),
    }
}

/// What a node told of itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct Told {
    pub(crate) vitals: v1::VitalsResponse,
    /// When that arrived, in milliseconds since 1970 by this node's clock.
    pub(crate) at_ms: u64,
    pub(crate) round_trip_us: u64,
}

#[cfg(test)]
mod tests;
