//! Drives TamperLock ([`crate::tamperlock`]). Once a second, each replica's chain is read from storaged, reported to
//! the peers and compared with theirs. The result can trigger a quarantine, a confirmation, a new seal or a rebuild.

mod calls;
mod chain_monitor;
mod handler;
mod members;
mod rebuild;
mod seal_backoff;
mod sealing;

pub(super) use handler::{ChainHandler, ChainUpdate};

use super::io::Io;
use super::timer::Timer;
use crate::members::InitialCluster;
use crate::messages::tamperlock::ChainReport;
use crate::tamperlock::Group;
use crate::tamperlock::seals::SealAge;
use calls::CALLS_MAX;
use chain_monitor::ChainMonitor;
use mareedb_ipc::wire::gateway::FromConsensus;
use mareedb_ipc::wire::stable::tamperlock::Quarantine;
use mareedb_ipc::wire::tamperlock::{ChainStatus, ChainView};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, NodeId, ReplicaId};
use rebuild::Rebuild;
use seal_backoff::SealBackoff;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Poll interval for a sleeping group. It applies after [`POLLS_ASLEEP`] regular polls, in which the replicas compare
/// their chains.
const ASLEEP_POLL_MS: u64 = 60_000;
const POLLS_ASLEEP: u32 = 3;
/// Maximum number of chain views in one message to gatewayd.
const VIEWS_MAX: usize = 64;

/// The TamperLock state of one group.
#[derive(Default)]
struct Chain {
    monitor: ChainMonitor,
    rebuild: Rebuild,
    poll: Timer,
    is_polling: bool,
    /// Number of polls since the group went to sleep.
    polls_asleep: u32,
    asleep_poll: Timer,
    is_comparing: bool,
    is_changing_integrity: bool,
    is_proposing_seal: bool,
    /// Whether a report has arrived since the last evaluation.
    has_new_report: bool,
    seal_age: SealAge,
    seal_backoff: SealBackoff,
}

impl Chain {
    fn quarantine(&self) -> Option<&Quarantine> {
        self.monitor.status.as_ref()?.integrity.quarantine.as_ref()
    }

    /// Returns whether to skip a due poll. Nothing changes while the group sleeps, and storaged reports corruption
    /// itself.
    fn skips_poll(&mut self, is_asleep: bool, now: u64) -> bool {
        self.polls_asleep =
            if is_asleep && self.quarantine().is_none() { self.polls_asleep.saturating_add(1) } else { 0 };
        if self.polls_asleep <= POLLS_ASLEEP {
            self.asleep_poll.start(now, ASLEEP_POLL_MS);
        }
        self.polls_asleep > POLLS_ASLEEP && !self.asleep_poll.fires(now, ASLEEP_POLL_MS)
    }
}

/// The chains of this node's groups, and the limits that they share.
pub(super) struct TamperLock {
    io: Arc<Io>,
    chains: BTreeMap<GroupId, Chain>,
    /// The groups whose local replica is in quarantine according to its last status.
    quarantined: BTreeSet<GroupId>,
    /// The source address of each node's reports. With a quarantined meta replica, there is no metadata to look it up
    /// in.
    addrs: BTreeMap<NodeId, String>,
    sent: BTreeMap<GroupId, ChainView>,
    calls: Arc<Semaphore>,
    /// Request permits per member, so that no member can starve the others.
    requests: BTreeMap<String, Arc<Semaphore>>,
}

impl TamperLock {
    pub(super) fn new(io: Arc<Io>) -> TamperLock {
        let groups = InitialCluster::groups().into_iter();
        TamperLock {
            io,
            chains: groups.map(|(group, _)| (group, Chain::default())).collect(),
            quarantined: BTreeSet::new(),
            addrs: BTreeMap::new(),
            sent: BTreeMap::new(),
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            requests: BTreeMap::new(),
        }
    }

    fn chain_mut(&mut self, group: GroupId) -> &mut Chain {
        self.chains.entry(group).or_default()
    }

    pub(super) fn poll_now(&mut self) {
        for chain in self.chains.values_mut() {
            chain.poll.expire();
            chain.polls_asleep = 0;
        }
    }

    pub(super) fn poll_chain_now(&mut self, group: GroupId) {
        if let Some(chain) = self.chains.get_mut(&group) {
            chain.poll.expire();
            chain.polls_asleep = 0;
        }
    }

    pub(super) fn add_chain(&mut self, group: GroupId) {
        self.chain_mut(group);
    }

    pub(super) fn remove_chain(&mut self, group: GroupId) {
        if let Some(chain) = self.chains.remove(&group) {
            chain.rebuild.cancel();
        }
        self.sent.remove(&group);
        self.quarantined.remove(&group);
    }

    /// Records that a learner has responded to the local leader of a group.
    pub(super) fn learner_responded(&mut self, group: GroupId, node: NodeId, replica: ReplicaId) {
        if let Some(chain) = self.chains.get_mut(&group) {
            chain.monitor.learner_responded(node, replica);
        }
    }

    /// The quarantine of this node's replica of a group.
    pub(super) fn quarantine(&self, group: GroupId) -> Option<&Quarantine> {
        self.chain_status(group)?.integrity.quarantine.as_ref()
    }

    fn chain_status(&self, group: GroupId) -> Option<&ChainStatus> {
        self.chains.get(&group)?.monitor.status.as_ref()
    }

    /// Whether storaged has reported a chain for a group.
    pub(super) fn has_chain(&self, group: GroupId) -> bool {
        self.chain_status(group).is_some_and(|status| status.chain.is_some())
    }

    /// Whether this node's replica of a group is computing a seal.
    pub(super) fn is_sealing(&self, group: GroupId) -> bool {
        self.chain_status(group).is_some_and(|status| status.is_sealing)
    }

    /// Whether `node` has reported that it is computing a seal.
    pub(super) fn is_member_sealing(&self, group: GroupId, node: NodeId) -> bool {
        self.chains.get(&group).and_then(|chain| chain.monitor.last_report_of(node)).is_some_and(|it| it.is_sealing)
    }

    /// Whether the validator should now replace this node's replica of a group with a snapshot.
    pub(super) fn needs_snapshot(&self, group: GroupId) -> bool {
        self.chains.get(&group).is_some_and(|chain| chain.rebuild.needs_snapshot)
    }

    /// Whether `node` has signed the same latest seal as this node. Returns `None` if the seals differ in size, in
    /// which case the next seal decides.
    pub(super) fn has_matching_seal(&self, group: GroupId, node: NodeId) -> Option<bool> {
        let Some(report) = self.chains.get(&group)?.monitor.last_report_of(node).filter(|it| !it.is_sealing) else {
            return Some(false);
        };
        let (own, other) = (self.chain_status(group)?.integrity.seal?, report.seal.as_ref()?.head);
        (own.size == other.size).then_some(own == other)
    }

    /// Returns the quarantine of this node's first quarantined replica, if any.
    pub(super) fn any_quarantine(&self) -> Option<&Quarantine> {
        self.quarantine(*self.quarantined.first()?)
    }

    pub(super) fn quarantined(&self) -> &BTreeSet<GroupId> {
        &self.quarantined
    }

    /// Returns the groups whose snapshot does not fit on this node's disk.
    pub(super) fn lacking_space(&self) -> impl Iterator<Item = GroupId> {
        self.chains.keys().copied().filter(|group| self.chain_status(*group).is_some_and(|status| status.lacks_space))
    }

    /// Whether a replica of a data group is in quarantine.
    pub(super) fn has_data_in_quarantine(&self) -> bool {
        self.quarantined.last() >= Some(&FIRST_DATA_GROUP)
    }

    /// Whether a node's replica of a group is in quarantine according to its last report.
    pub(super) fn is_quarantined_in(&self, group: GroupId, node: NodeId) -> bool {
        let report = self.chains.get(&group).and_then(|chain| chain.monitor.last_report_of(node));
        report.is_some_and(|report| !report.is_serving())
    }

    /// Whether a node's replica of a group is settled according to its last report. It is not if there is no report, or
    /// if the report has expired at `fresh_at`.
    pub(super) fn is_settled_in(&self, group: GroupId, node: NodeId, fresh_at: Option<u64>) -> bool {
        self.chains.get(&group).is_some_and(|Chain { monitor, .. }| match fresh_at {
            Some(now) => monitor.report_of(node, now).is_some_and(|report| report.is_settled()),
            None => monitor.last_report_of(node).is_some_and(ChainReport::is_settled),
        })
    }

    /// Whether `node` is a voter of a group according to the other replicas' reports.
    fn is_reported_voter(&self, group: GroupId, node: NodeId) -> bool {
        self.chains.get(&group).is_some_and(|chain| chain.monitor.reported_voters().contains(&node))
    }

    /// Whether any of a node's replicas is in quarantine according to its last reports.
    pub(super) fn is_quarantined(&self, node: NodeId) -> bool {
        let chains = self.chains.values();
        let mut reports = chains.filter_map(|chain| chain.monitor.last_report_of(node));
        reports.any(|report| !report.is_serving())
    }

    /// Resends the chain views to a restarted gatewayd. They must precede the cluster view, or gatewayd would assume
    /// that chains are disabled.
    pub(super) fn send_chains_again(&self) {
        let sent: Vec<ChainView> = self.sent.values().cloned().collect();
        for views in sent.chunks(VIEWS_MAX) {
            self.io.replies.send(&FromConsensus::Chains(views.to_vec()));
        }
    }

    fn send_chain_view(&mut self, group: &Group, now: u64) {
        let Some(view) = self.chain_mut(group.id).monitor.view(group, now) else {
            return;
        };
        let sent = &mut self.sent;
        if sent.get(&group.id) != Some(&view) {
            sent.insert(group.id, view.clone());
            self.io.replies.send(&FromConsensus::Chains(vec![view]));
        }
    }
}
