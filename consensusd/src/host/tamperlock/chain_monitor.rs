//! Tracks one group's chain: the local replica's status, the other replicas' reports, and the comparison results.

use crate::messages::tamperlock::ChainReport;
use crate::tamperlock::{Group, Member, Tree, seals};
use mareedb_ipc::wire::stable::tamperlock::{Head, SignedHead};
use mareedb_ipc::wire::tamperlock::{Agreement, ChainState, ChainStatus, ChainView, Healing, Mismatch, ReplicaChain};
use mareedb_ipc::wire::{NodeId, ReplicaId};
use mareedb_planted::planted;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// How long a report or comparison result stays valid. This tolerates three lost reports.
const FRESH_MS: u64 = 3_500;
/// A replica is behind if it is missing leaves that another replica already had this long ago.
const BEHIND_MS: u64 = 3_000;

/// The state of a replica according to its reports.
struct ReportedState {
    report: Arc<ChainReport>,
    at: u64,
    /// A head to compare once the local chain reaches it. Under load, the newest head may always be ahead.
    pending: Option<Head>,
    /// When one of the replica's heads last matched the local chain.
    equal_at: Option<u64>,
}

#[derive(Default)]
pub(super) struct ChainMonitor {
    /// The status that storaged last reported.
    pub(super) status: Option<ChainStatus>,
    /// The reported state of each replica, including the local one.
    reported: BTreeMap<NodeId, ReportedState>,
    /// The last learner that has responded on each node.
    learners: BTreeMap<NodeId, ReplicaId>,
    /// The mismatch found by the last chain comparison, if any.
    chain_mismatch: Option<Mismatch>,
    /// Timestamped samples of the largest chain size among the replicas, covering the last few seconds.
    sizes: VecDeque<(u64, u64)>,
}

impl ChainMonitor {
    pub(super) fn chain(&self) -> Option<&ChainState> {
        self.status.as_ref()?.chain.as_ref()
    }

    /// Returns a replica's report unless it has expired.
    pub(super) fn report_of(&self, node: NodeId, now: u64) -> Option<Arc<ChainReport>> {
        let reported = self.reported.get(&node)?;
        (now.saturating_sub(reported.at) <= FRESH_MS).then(|| reported.report.clone())
    }

    /// Extends the validity of the reports and comparison results of online members, which send no reports while the
    /// group sleeps.
    pub(super) fn keep_fresh(&mut self, is_present: impl Fn(NodeId) -> bool, now: u64) {
        for (_, reported) in self.reported.iter_mut().filter(|(node, _)| is_present(**node)) {
            let is_fresh = |at: &u64| now.saturating_sub(*at) <= FRESH_MS;
            if is_fresh(&reported.at) {
                reported.at = now;
                reported.equal_at = reported.equal_at.filter(is_fresh).map(|_| now);
            }
        }
    }

    /// A replica's last report, however old.
    pub(super) fn last_report_of(&self, node: NodeId) -> Option<&ChainReport> {
        Some(&self.reported.get(&node)?.report)
    }

    /// Returns the voters according to the most advanced healthy replica.
    pub(super) fn reported_voters(&self) -> &[NodeId] {
        let reports = self.reported.values().map(|reported| &reported.report);
        let known = reports.filter(|report| !report.voters.is_empty());
        let best = known.max_by_key(|it| (it.is_serving(), it.head.as_ref().map(|it| it.head.size)));
        best.map_or(&[], |report| &report.voters)
    }

    pub(super) fn record_report(&mut self, node: NodeId, report: ChainReport, now: u64) {
        let before = self.reported.remove(&node).filter(|_| report.is_serving());
        let reported = ReportedState {
            report: Arc::new(report),
            at: now,
            pending: before.as_ref().and_then(|before| before.pending),
            equal_at: before.and_then(|before| before.equal_at),
        };
        self.reported.insert(node, reported);
    }

    /// TL-3: records that a learner has responded to the local leader. A report from before its first response may
    /// describe the node's previous replica, and would let the new one vote without a seal.
    pub(super) fn learner_responded(&mut self, node: NodeId, replica: ReplicaId) {
        let is_first_response = self.learners.insert(node, replica) != Some(replica);
        // A quarantine stays known, because it can only delay the vote.
        let is_serving = self.last_report_of(node).is_some_and(ChainReport::is_serving);
        planted!(PreviousReportCounts => return);
        if is_first_response && is_serving {
            self.reported.remove(&node);
        }
    }

    /// Forgets nodes that no longer have a replica, and samples the progress of the others.
    pub(super) fn sample_progress(&mut self, members: &[Member], byzantine_max: usize, now: u64) {
        self.reported.retain(|node, reported| {
            now.saturating_sub(reported.at) <= FRESH_MS || members.iter().any(|member| member.node == *node)
        });
        self.learners.retain(|node, _| members.iter().any(|member| member.node == *node));
        let heads = members.iter().filter_map(|it| it.healthy_report()?.head.as_ref());
        let mut sizes: Vec<u64> = heads.map(|signed| signed.head.size).collect();
        sizes.sort_unstable();
        // Use the largest size that an honest replica has reached.
        self.sizes.push_back((now, sizes.into_iter().nth_back(byzantine_max).unwrap_or(0)));
        while self.sizes.get(1).is_some_and(|(at, _)| now.saturating_sub(*at) >= BEHIND_MS) {
            self.sizes.pop_front();
        }
    }

    /// Returns, for every other healthy replica, its newest head that the local chain has reached.
    pub(super) fn heads_to_compare(&mut self, group: &Group, size: u64) -> Vec<(NodeId, Head)> {
        let mut heads = Vec::new();
        for member in group.others() {
            let newest = member.healthy_report().and_then(|it| it.head.as_ref());
            let (Some(newest), Some(reported)) = (newest, self.reported.get_mut(&member.node)) else {
                continue;
            };
            let mut known = [Some(newest.head), reported.pending].into_iter().flatten();
            let reached = known.find(|head| head.size <= size);
            heads.extend(reached.map(|head| (member.node, head)));
            if reached.is_some() || reported.pending.is_none() {
                reported.pending = Some(newest.head);
            }
        }
        heads
    }

    pub(super) fn record_comparison(&mut self, equal: &[NodeId], mismatch: Option<Mismatch>, now: u64) {
        self.chain_mismatch = mismatch;
        for (_, reported) in self.reported.iter_mut().filter(|it| equal.contains(it.0)) {
            reported.equal_at = Some(now);
        }
    }

    /// Returns the mismatch among the serving replicas that this replica has detected, if any.
    pub(super) fn mismatch(&self, members: &[Member]) -> Option<Mismatch> {
        if self.status.as_ref()?.integrity.quarantine.is_some() {
            return None;
        }
        let serves = |node: &NodeId| {
            let report = self.last_report_of(*node);
            report.is_none_or(ChainReport::is_serving)
        };
        // A mismatch is resolved once the divergent replicas are in quarantine.
        let in_chain = self.chain_mismatch.clone();
        let in_chain = in_chain.filter(|found| found.nodes.iter().any(serves));
        in_chain.or_else(|| seals::mismatch(members, self.chain()?.seal?))
    }

    /// Builds the local replica's report. Returns `None` if the group has no chain.
    pub(super) fn own_report(&self, group: &Group, healing: Option<Healing>) -> Option<ChainReport> {
        let status = self.status.as_ref()?;
        if status.chain.is_none() && status.integrity.quarantine.is_none() {
            return None;
        }
        let last = self.last_report_of(group.me);
        let sign = |tree, head: Head, last: Option<&SignedHead>| {
            let last = last.filter(|last| last.head == head).cloned();
            last.unwrap_or_else(|| group.sign(tree, head))
        };
        let (head, seal) = (status.chain.map(|it| it.head), status.integrity.seal);
        let voters = group.members.iter().filter(|member| member.is_voter);
        Some(ChainReport {
            group: group.id,
            voters: voters.map(|member| member.node).collect(),
            head: head.map(|it| sign(Tree::Chain, it, last.and_then(|it| it.head.as_ref()))),
            seal: seal.map(|it| sign(Tree::Seal, it, last.and_then(|it| it.seal.as_ref()))),
            is_sealing: status.is_sealing,
            integrity: status.integrity.clone(),
            healing,
            mismatch: last.and_then(|last| last.mismatch.clone()),
        })
    }

    fn agreement(&self, group: &Group, member: &Member, divergent: &[NodeId], now: u64) -> Agreement {
        let last = self.last_report_of(member.node);
        if last.is_some_and(|report| !report.is_serving()) {
            return Agreement::Quarantined;
        }
        let Some(head) = member.report.as_ref().and_then(|it| it.head.as_ref()) else {
            return Agreement::Unknown;
        };
        let earlier = self.sizes.front().filter(|(at, _)| now.saturating_sub(*at) >= BEHIND_MS);
        let equal_at = self.reported.get(&member.node).and_then(|it| it.equal_at);
        // A quarantined replica makes no comparisons and relies on the results of the others.
        let is_compared = member.node == group.me
            || equal_at.is_some_and(|at| now.saturating_sub(at) <= FRESH_MS)
            || !divergent.is_empty()
            || self.last_report_of(group.me).is_some_and(|it| !it.is_serving());
        if divergent.contains(&member.node) {
            Agreement::Differs
        } else if earlier.is_some_and(|(_, size)| head.head.size < *size) {
            Agreement::Behind
        } else if is_compared {
            Agreement::Equal
        } else {
            Agreement::Unknown
        }
    }

    /// Builds the chain view for gatewayd. Returns `None` if the group has no chain.
    pub(super) fn view(&self, group: &Group, now: u64) -> Option<ChainView> {
        let own = self.last_report_of(group.me)?;
        // A lagging or quarantined replica cannot detect a mismatch itself.
        let reports = group.others().filter_map(Member::healthy_report);
        let is_open = |found: &Mismatch| {
            let mut divergent = found.nodes.iter().map(|node| self.last_report_of(*node));
            divergent.any(|report| report.is_none_or(ChainReport::is_serving))
        };
        // Byzantine nodes could report a false mismatch.
        let reported = reports.filter_map(|report| report.mismatch.clone().filter(is_open)).nth(group.byzantine_max);
        let mismatch = own.mismatch.clone().or(reported);
        let divergent = mismatch.as_ref().map_or(&[][..], |found| &found.nodes);
        let replica = |member: &Member| {
            let last = self.last_report_of(member.node);
            ReplicaChain {
                node: member.node,
                is_voter: member.is_voter,
                public_key: member.public_key.clone(),
                agreement: self.agreement(group, member, divergent, now),
                head: last.and_then(|report| report.head.clone()),
                seal: last.and_then(|report| report.seal.clone()),
                is_sealing: member.report.as_ref().is_some_and(|it| it.is_sealing),
                integrity: last.map(|it| it.integrity.clone()).unwrap_or_default(),
                healing: last.and_then(|report| report.healing.clone()),
            }
        };
        Some(ChainView {
            group: group.id,
            chain: self.chain().copied(),
            replicas: group.members.iter().map(replica).collect(),
            mismatch,
        })
    }
}
