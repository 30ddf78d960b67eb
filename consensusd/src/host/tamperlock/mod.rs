//! Drives TamperLock ([`crate::tamperlock`]). Once a second, each replica's chain is read from storaged, reported to
//! the peers and compared with theirs. The result can trigger a quarantine, a confirmation, a new seal or a rebuild.

mod calls;
mod chain_monitor;
mod rebuild;
mod seal_backoff;
mod sealing;

use super::Host;
use super::events::Event;
use super::timer::Timer;

use crate::members::InitialCluster;
use crate::messages::tamperlock::ChainReport;
use crate::rpc::frame::Frame;
use crate::tamperlock::compare::{Comparison, compare};
use crate::tamperlock::seals::SealAge;
use crate::tamperlock::{Group, Member, Tree};
use bytes::Bytes;
use mareedb_ipc::wire::gateway::FromConsensus;
use mareedb_ipc::wire::stable::log::SnapshotMeta;
use mareedb_ipc::wire::stable::tamperlock::{CHAIN_LEVEL, Quarantine};

use chain_monitor::ChainMonitor;
use mareedb_ipc::wire::tamperlock::{ChainStatus, ChainView};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, NodeId, ReplicaId};
use mareedb_ipc::world::wall_ms;
use rebuild::Rebuild;
use seal_backoff::SealBackoff;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Semaphore;

const POLL_MS: u64 = 1_000;
/// Poll interval for a sleeping group. It applies after [`POLLS_ASLEEP`] regular polls, in which the replicas compare
/// their chains.
const ASLEEP_POLL_MS: u64 = 60_000;
const POLLS_ASLEEP: u32 = 3;
/// Maximum number of chain views in one message to gatewayd.
const VIEWS_MAX: usize = 64;
/// Maximum time for which a new cluster holds back writes until its chain starts.
const FIRST_LEAF_MS: u64 = 8_000;
/// The shorter limit that applies while a member is down, since starting the chain requires all members.
const FIRST_LEAF_WITHOUT_ALL_MS: u64 = 2_000;

/// Maximum size of an accepted report.
const REPORT_BYTES_MAX: usize = 16 << 10;

/// The result of a task for one group.
pub(super) enum ChainEvent {
    Status(Result<Box<ChainStatus>, String>),
    /// The result of a comparison, with the id of the tree that was compared.
    Compared(u64, Comparison),
    Fetched(Result<SnapshotMeta, String>),
    Finished(Result<(), String>),
    IntegrityChanged,
    /// A seal proposal has ended. A rejected seal is not in the log.
    SealProposed {
        is_rejected: bool,
    },
}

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

pub(super) struct TamperLock {
    chains: BTreeMap<GroupId, Chain>,
    /// The groups whose local replica is in quarantine according to its last status.
    quarantined: BTreeSet<GroupId>,
    /// When this process initialised the logs of a new cluster.
    formed_at: Option<u64>,
    /// The source address of each node's reports. With a quarantined meta replica, there is no metadata to look it up
    /// in.
    addrs: BTreeMap<NodeId, String>,
    sent: BTreeMap<GroupId, ChainView>,
    calls: Arc<Semaphore>,
    /// Request permits per member, so that no member can starve the others.
    requests: BTreeMap<String, Arc<Semaphore>>,
}

impl TamperLock {
    pub(super) fn new() -> TamperLock {
        let groups = InitialCluster::groups().into_iter();
        TamperLock {
            chains: groups.map(|(group, _)| (group, Chain::default())).collect(),
            quarantined: BTreeSet::new(),
            formed_at: None,
            addrs: BTreeMap::new(),
            sent: BTreeMap::new(),
            calls: Arc::new(Semaphore::new(calls::CALLS_MAX)),
            requests: BTreeMap::new(),
        }
    }

    fn chain(&mut self, group: GroupId) -> &mut Chain {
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
        self.chain(group);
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

    /// Starts holding back writes until the chain starts. Call this when initialising the logs of a new cluster.
    pub(super) fn await_first_leaf(&mut self, now: u64) {
        self.formed_at = Some(now);
    }

    /// The quarantine of this node's replica of a group.
    pub(super) fn quarantine(&self, group: GroupId) -> Option<&Quarantine> {
        self.status(group)?.integrity.quarantine.as_ref()
    }

    fn status(&self, group: GroupId) -> Option<&ChainStatus> {
        self.chains.get(&group)?.monitor.status.as_ref()
    }

    /// Whether storaged has reported a chain for a group.
    pub(super) fn has_chain(&self, group: GroupId) -> bool {
        self.status(group).is_some_and(|status| status.chain.is_some())
    }

    /// Whether this node's replica of a group is computing a seal.
    pub(super) fn is_sealing(&self, group: GroupId) -> bool {
        self.status(group).is_some_and(|status| status.is_sealing)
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
        let (own, other) = (self.status(group)?.integrity.seal?, report.seal.as_ref()?.head);
        (own.size == other.size).then_some(own == other)
    }

    /// Returns the quarantine of this node's first quarantined replica, if any.
    pub(super) fn any_quarantine(&self) -> Option<&Quarantine> {
        self.quarantine(*self.quarantined.first()?)
    }

    pub(super) fn quarantined(&self) -> &BTreeSet<GroupId> {
        &self.quarantined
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
    pub(super) fn is_reported_voter(&self, group: GroupId, node: NodeId) -> bool {
        self.chains.get(&group).is_some_and(|chain| chain.monitor.reported_voters().contains(&node))
    }

    /// Whether any of a node's replicas is in quarantine according to its last reports.
    pub(super) fn is_quarantined(&self, node: NodeId) -> bool {
        let chains = self.chains.values();
        let mut reports = chains.filter_map(|chain| chain.monitor.last_report_of(node));
        reports.any(|report| !report.is_serving())
    }
}

impl Host {
    /// Whether this is a new cluster whose chain is about to start. Client writes wait, so that the chain covers them
    /// all.
    pub(super) fn awaits_first_leaf(&self) -> bool {
        let data = self.tamperlock.chains.get(&FIRST_DATA_GROUP);
        let has_started = data.is_some_and(|data| data.monitor.chain().is_some());
        let Some(formed_at) = self.tamperlock.formed_at.filter(|_| !has_started) else {
            return false;
        };
        let now = self.now();
        let is_up = |addr: &String| self.peers.is_online(addr, now);
        if now >= formed_at + FIRST_LEAF_MS
            || now >= formed_at + FIRST_LEAF_WITHOUT_ALL_MS && !self.member_addrs().iter().all(is_up)
        {
            return false;
        }
        // If a node or data directory is from an earlier release, the chain starts when an operator finalizes the
        // upgrade.
        let is_old = |addr: &String| {
            self.peers.get(addr).is_some_and(|peer| {
                let (hello, report) = (peer.hello.as_ref(), peer.report.as_ref());
                hello.is_some_and(|hello| !hello.has_release(0, 2))
                    || report.is_some_and(|report| report.first_level < CHAIN_LEVEL)
            })
        };
        let own = self.report();
        own.is_none_or(|own| own.first_level >= CHAIN_LEVEL) && !self.member_addrs().iter().any(is_old)
    }

    /// Returns this node's current view of a group, or `None` if the group is unknown or this node is not a member.
    fn chain_group(&self, id: GroupId) -> Option<Group> {
        let bootstrap = self.cluster.bootstrap()?;
        let (monitor, me) = (&self.tamperlock.chains.get(&id)?.monitor, bootstrap.my_id()?);
        let mut nodes: BTreeMap<NodeId, (Option<String>, bool)> = BTreeMap::new();
        if let Some(group) = self.group(id) {
            let members = group.members().into_iter();
            nodes.extend(members.map(|it| (it.node, (Some(it.name), it.is_voter))));
        } else if self.bft.is_some() {
            return None;
        }
        // The group is restarting, or its tree cannot be opened.
        if nodes.is_empty() {
            nodes.extend(monitor.reported_voters().iter().map(|it| (*it, (None, true))));
            if !nodes.is_empty() {
                nodes.entry(me).or_default();
            }
        }
        let now = self.now();
        let member = |(node, (name, is_voter)): (NodeId, (Option<String>, bool))| Member {
            node,
            name: name.unwrap_or_else(|| self.name_of(node)),
            addr: self.addr_of(node).unwrap_or_default(),
            is_voter,
            public_key: self.public_key_of(node).unwrap_or_default(),
            report: monitor.report_of(node, now),
        };
        Some(Group {
            id,
            cluster: bootstrap.formed()?.cluster,
            me,
            key: bootstrap.signing_key()?,
            members: nodes.into_iter().map(member).collect(),
            replicas: self.replica_ids(id, me),
            byzantine_max: self.validator().map_or(0, |it| it.config().tolerance()),
            link: self.link.clone(),
            rpc: self.rpc.clone(),
        })
    }

    /// Returns a group's replica ids by node, as far as its partition record lists them.
    fn replica_ids(&self, group: GroupId, me: NodeId) -> BTreeMap<NodeId, ReplicaId> {
        let record = self.cluster.metadata().and_then(|metadata| metadata.partitions.get(&group));
        let named = record.iter().flat_map(|record| &record.replicas).map(|it| (it.node, it.id));
        named.chain(self.groups.registered(group).map(|own| (me, own))).collect()
    }

    fn addr_of(&self, node: NodeId) -> Option<String> {
        let reported = || self.tamperlock.addrs.get(&node).cloned();
        self.rpc.addresses().get(node).or_else(reported)
    }

    fn name_of(&self, node: NodeId) -> String {
        let member = self.cluster.members().iter().find(|it| it.id == node);
        member.map_or_else(|| node.to_string(), |member| member.info.name.clone())
    }

    /// Returns the public key in a node's member record. Until that is available, returns the key that the node
    /// reports.
    fn public_key_of(&self, node: NodeId) -> Option<Bytes> {
        let record = self.cluster.metadata().and_then(|metadata| metadata.nodes.get(&node));
        if let Some(record) = record.filter(|record| !record.public_key.is_empty()) {
            return Some(record.public_key.clone());
        }
        if Some(node) == self.cluster.my_id() {
            return Some(self.report()?.public_key);
        }
        let peer = self.peers.get(&self.addr_of(node)?)?;
        Some(peer.report.as_ref()?.public_key.clone())
    }

    /// Polls storaged when due, and evaluates newly received reports.
    pub(super) fn monitor_chains(&mut self, now: u64) {
        let bootstrap = self.cluster.bootstrap();
        if bootstrap.is_none_or(|bootstrap| bootstrap.saved_level() < CHAIN_LEVEL) {
            // A removed node no longer has any information about the other replicas.
            if !std::mem::take(&mut self.tamperlock.sent).is_empty() {
                self.replies.send(&FromConsensus::ChainsRetained(Vec::new()));
            }
            return;
        }
        for id in self.group_ids() {
            let Some(chain) = self.tamperlock.chains.get_mut(&id) else {
                continue;
            };
            if !chain.is_polling && chain.poll.fires(now, POLL_MS) {
                let sleeping = self.groups.get(id).filter(|replica| replica.raft().is_asleep());
                if let Some(replica) = sleeping {
                    let (leaders, members) = (self.partitions.leaders(), replica.raft().members());
                    // TL-3: a former member's report must expire, or it would count for a new replica on that node.
                    let is_present = |node| {
                        members.all().any(|(_, location)| location.node == node)
                            && leaders.has_reported_within(node, now, crate::rpc::peers::OFFLINE_MS)
                    };
                    chain.monitor.keep_fresh(is_present, now);
                }
                if !chain.skips_poll(sleeping.is_some(), now) {
                    self.poll_chain(id);
                }
            } else if std::mem::take(&mut chain.has_new_report) {
                self.evaluate_chain(id, false);
            }
        }
        if self.tamperlock.any_quarantine().is_some() {
            // Candidacy depends on how long the group has been without a leader.
            self.update_candidacy();
        }
    }

    fn poll_chain(&mut self, id: GroupId) {
        let Some(group) = self.chain_group(id) else {
            return;
        };
        self.tamperlock.chain(id).is_polling = true;
        self.events.spawn(async move { Event::Chain(id, ChainEvent::Status(group.status().await.map(Box::new))) });
    }

    pub(super) fn chain_event(&mut self, id: GroupId, event: ChainEvent) {
        let now = self.now();
        // The replica may have been dropped.
        let Some(chain) = self.tamperlock.chains.get_mut(&id) else {
            return;
        };
        match event {
            ChainEvent::Status(status) => {
                chain.is_polling = false;
                match status {
                    Ok(status) => self.handle_chain_status(id, *status),
                    Err(reason) => tracing::debug!(group = %id, reason, "failed to read the chain status"),
                }
            }
            ChainEvent::Compared(tree, Comparison { equal, mismatch }) => {
                chain.is_comparing = false;
                if chain.monitor.status.as_ref().is_some_and(|it| it.tree == tree) {
                    chain.monitor.record_comparison(&equal, mismatch, now);
                    self.evaluate_chain(id, false);
                }
            }
            ChainEvent::Fetched(fetched) => self.snapshot_fetched(id, fetched),
            ChainEvent::Finished(result) => {
                self.rebuild_finished(id, result);
                self.restart_after_recovery(id);
            }
            ChainEvent::IntegrityChanged => chain.is_changing_integrity = false,
            ChainEvent::SealProposed { is_rejected } => {
                if is_rejected {
                    chain.seal_backoff.cancel(now);
                }
                chain.is_proposing_seal = false;
                chain.poll.expire();
            }
        }
    }

    fn handle_chain_status(&mut self, id: GroupId, status: ChainStatus) {
        let now = self.now();
        let was_quarantined = self.tamperlock.quarantine(id).is_some();
        let (tree, own) = (status.tree, status.chain);
        let is_quarantined = status.integrity.quarantine.is_some();
        let Chain { monitor, seal_age, .. } = self.tamperlock.chain(id);
        if let Some(seal) = own.and_then(|own| own.seal) {
            seal_age.observe(seal, now, wall_ms());
        }
        let before = monitor.status.replace(status);
        if is_quarantined || before.is_some_and(|before| before.tree != tree) {
            monitor.record_comparison(&[], None, now);
        }
        match is_quarantined {
            true => self.tamperlock.quarantined.insert(id),
            false => self.tamperlock.quarantined.remove(&id),
        };
        if is_quarantined != was_quarantined {
            self.update_candidacy();
            self.announcer.ping_now();
            // A replica that an operator released from quarantine must apply the entries that it skipped.
            if let Some(group) = self.group(id) {
                group.apply_again();
            }
        }
        self.evaluate_chain(id, true);
        self.update_host_state();
        let (Some(group), Some(own)) = (self.chain_group(id), own) else {
            return;
        };
        let chain = self.tamperlock.chain(id);
        chain.monitor.sample_progress(&group.members, group.byzantine_max, now);
        if is_quarantined || std::mem::replace(&mut chain.is_comparing, true) {
            return;
        }
        let heads = chain.monitor.heads_to_compare(&group, own.head.size);
        self.events.spawn(async move {
            let compared = compare(&group, &own, &heads).await;
            Event::Chain(id, ChainEvent::Compared(tree, compared))
        });
    }

    /// Handles a member's chain report.
    pub(super) fn chain_reported(&mut self, (node, addr): (NodeId, &str), bytes: &[u8], now: u64) {
        let report = ChainReport::decode(&bytes[..bytes.len().min(REPORT_BYTES_MAX)]);
        let Ok(mut report) = report else {
            return tracing::warn!(%node, "dropping a malformed chain report");
        };
        let id = report.group;
        let Some(chain) = self.tamperlock.chains.get(&id) else {
            return;
        };
        if Some(node) == self.cluster.my_id() {
            return;
        }
        self.tamperlock.addrs.insert(node, addr.to_owned());
        // TL-2: a seal counts only if its signature is valid.
        let known = chain.monitor.last_report_of(node).map(|last| &last.seal);
        if known != Some(&report.seal) {
            let key = self.public_key_of(node).unwrap_or_default();
            let group = self.chain_group(id);
            let is_signed = |seal: &_| group.is_some_and(|it| it.is_signed(Tree::Seal, seal, &key));
            report.seal = report.seal.filter(is_signed);
        }
        let chain = self.tamperlock.chain(id);
        chain.monitor.record_report(node, report, now);
        chain.has_new_report = true;
    }

    /// Acts on the local status and the peers' reports. If `is_due`, the local report is sent even if it is unchanged.
    fn evaluate_chain(&mut self, id: GroupId, is_due: bool) {
        let now = self.now();
        let status = self.tamperlock.chain(id).monitor.status.clone();
        let (Some(mut group), Some(status)) = (self.chain_group(id), status) else {
            return;
        };
        let healing = self.heal(&group, &status.integrity, now);
        let monitor = &mut self.tamperlock.chain(id).monitor;
        let Some(mut report) = monitor.own_report(&group, healing) else {
            return;
        };
        group.set_own_report(&report);
        report.mismatch = monitor.mismatch(&group.members);
        group.set_own_report(&report);
        let last = monitor.last_report_of(group.me);
        if let Some(found) = &report.mismatch
            && last.is_none_or(|last| last.mismatch != report.mismatch)
        {
            tracing::error!(group = %id, nodes = ?found.nodes, has_majority = found.has_majority, "CHAIN_MISMATCH: replicas differ {}", found.difference);
        }
        let is_due = is_due || last != Some(&report);
        monitor.record_report(group.me, report.clone(), now);
        if is_due {
            let frame = Frame::Chain(report.encode());
            // A partition with a record is reported only to the nodes that host it.
            let mut addrs =
                if self.groups.have_records() && !id.is_meta() { Default::default() } else { self.member_addrs() };
            addrs.extend(group.others().map(|member| member.addr.clone()));
            for addr in addrs.iter().filter(|addr| !addr.is_empty()) {
                self.rpc.send(addr, &frame);
            }
        }
        if report.is_serving() {
            self.update_own_integrity(&group, &status, report.mismatch.as_ref());
            self.seal_if_due(&group, &status, now);
        }
        self.send_chain_view(&group, now);
    }

    /// Resends the chain views to a restarted gatewayd. They must precede the cluster view, or gatewayd would assume
    /// that chains are disabled.
    pub(super) fn send_chains_again(&self) {
        let sent: Vec<ChainView> = self.tamperlock.sent.values().cloned().collect();
        for views in sent.chunks(VIEWS_MAX) {
            self.replies.send(&FromConsensus::Chains(views.to_vec()));
        }
    }

    fn send_chain_view(&mut self, group: &Group, now: u64) {
        let Some(view) = self.tamperlock.chain(group.id).monitor.view(group, now) else {
            return;
        };
        let sent = &mut self.tamperlock.sent;
        if sent.get(&group.id) != Some(&view) {
            sent.insert(group.id, view.clone());
            self.replies.send(&FromConsensus::Chains(vec![view]));
        }
    }
}
