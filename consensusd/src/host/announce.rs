//! Sends periodic announcements: pings to the other nodes, and the cluster view and peer addresses to gatewayd.

use super::Host;
use super::timer::Timer;
use super::view::{Sources, lags, view};
use crate::bootstrap::{Bootstrap, recovered_without};
use crate::raft::State;
use crate::rpc::frame::{Frame, LeaderReport};
use mareedb_ipc::HistogramSnapshot;
use mareedb_ipc::wire::bft::{ValidatorVotes, Votes};
use mareedb_ipc::wire::gateway::{FromConsensus, Target};
use mareedb_ipc::wire::stable::hello::{NodeIdentity, Reason};
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, META_GROUP, NodeId, RandomId, ReplicaId};
use std::collections::BTreeMap;

pub(super) const PING_MS: u64 = 300;
/// Maximum interval between sends of the full view.
const VIEW_MS: u64 = 200;
/// Interval at which the view is rebuilt. Leadership changes are detected in every loop iteration.
const BUILD_MS: u64 = 20;

/// Interval at which the followers' append latencies are sent.
const APPENDS_MS: u64 = 1_000;

/// A group, the role of this node's replica, the leader and its term.
type GroupLeadership = (GroupId, State, Option<ReplicaId>, u64);

pub(super) struct Announcer {
    run: u64,
    sent_view: Option<ClusterView>,
    /// The leadership of each group when the view was last built.
    leadership: Vec<GroupLeadership>,
    sent_targets: Option<(NodeIdentity, Vec<Target>, Vec<RandomId>)>,
    ping: Timer,
    view: Timer,
    build: Timer,
    /// Defers the next check for leadership changes.
    batch: Timer,
    appends: Timer,
    sent_appends: Vec<(NodeId, HistogramSnapshot)>,
}

impl Announcer {
    pub(super) fn new() -> Announcer {
        Announcer {
            run: u64::try_from(RandomId::generate().0 >> 64).expect("the upper half of a u128 fits in u64"),
            sent_view: None,
            leadership: Vec::new(),
            sent_targets: None,
            ping: Timer::default(),
            view: Timer::default(),
            build: Timer::default(),
            batch: Timer::default(),
            appends: Timer::default(),
            sent_appends: Vec::new(),
        }
    }

    pub(super) fn run(&self) -> u64 {
        self.run
    }

    pub(super) fn build_now(&mut self) {
        self.build.expire();
    }

    pub(super) fn build_within(&mut self, now: u64, after_ms: u64) {
        self.build.within(now, after_ms);
    }

    pub(super) fn ping_now(&mut self) {
        self.ping.expire();
    }

    pub(super) fn is_ping_due(&self, now: u64) -> bool {
        self.ping.is_due(now)
    }

    pub(super) fn forget_sent(&mut self) {
        self.sent_view = None;
        self.sent_targets = None;
        self.sent_appends.clear();
    }
}

impl Host {
    pub(super) fn ping_if_due(&mut self, now: u64) {
        if self.announcer.is_ping_due(now) {
            self.announcer.ping.start(now, PING_MS);
            self.ping();
        }
    }

    pub(super) fn ping(&mut self) {
        let now = self.now();
        let meta = self.groups.get(META_GROUP);
        let leads_meta = meta.and_then(|replica| replica.raft().leading_term());
        let report =
            leads_meta.map(|term| LeaderReport { term, lags: lags(self.groups.common(), self.groups.ages(), now) });
        if let Some(report) = &report {
            self.peers.set_report(report.term, report.lags.clone(), now);
        }
        let ping = Frame::Ping { run: self.announcer.run, report };
        let limits = Frame::Limits {
            leadership: self.accepts_leadership(),
            command_bytes: self.rpc.command_limit().own() as u64,
        };
        let report = self.report().map(|report| Frame::Report(report.encode()));
        for addr in self.member_addrs() {
            let hello = self.peers.get(&addr).and_then(|peer| peer.hello.as_ref());
            if let Some(report) = &report
                && hello.is_some_and(|hello| hello.has_release(0, 2))
            {
                self.rpc.send(&addr, report);
            }
            self.rpc.send(&addr, &ping);
            self.rpc.send(&addr, &limits);
            if self.disk.is_stalled() {
                self.rpc.send(&addr, &Frame::DiskStalled);
            }
        }
    }

    /// Sends the followers' append latencies to gatewayd if there are new samples.
    pub(super) fn send_appends(&mut self, now: u64) {
        if !self.announcer.appends.fires(now, APPENDS_MS) {
            return;
        }
        let mut appends: BTreeMap<NodeId, HistogramSnapshot> = BTreeMap::new();
        for replica in self.groups.all() {
            let members = replica.raft().members();
            for (follower, histogram) in replica.raft().timeline().append_latencies() {
                if let Some(location) = members.location(follower) {
                    appends.entry(location.node).or_default().add(&histogram);
                }
            }
        }
        let appends: Vec<(NodeId, HistogramSnapshot)> = appends.into_iter().collect();
        if appends != self.announcer.sent_appends {
            self.announcer.sent_appends.clone_from(&appends);
            self.replies.send(&FromConsensus::Appends(appends));
        }
    }

    fn leadership(&self) -> Vec<GroupLeadership> {
        self.groups
            .awake()
            .map(|replica| {
                let known = replica.raft().leadership();
                let (leader, term) = replica.latest_leader(&known);
                (replica.group(), known.state, leader, term)
            })
            .collect()
    }

    /// Sends the view to gatewayd when it changes or is due. The view is not rebuilt in every loop iteration, because
    /// an iteration takes only microseconds.
    pub(super) fn send_view(&mut self, now: u64) {
        let batch_ms = self.batch_ms();
        if !self.announcer.batch.fires(now, batch_ms) {
            return;
        }
        let leadership = self.leadership();
        if self.announcer.sent_view.is_some()
            && leadership == self.announcer.leadership
            && !self.announcer.build.is_due(now)
        {
            return;
        }
        if std::mem::replace(&mut self.announcer.leadership, leadership) != self.announcer.leadership {
            self.report_soon(now);
        }
        // Building the view costs a few microseconds per partition.
        let partitions = self.cluster.metadata().map_or(0, |metadata| metadata.partitions.len() as u64);
        self.announcer.build.start(now, partitions.clamp(BUILD_MS, VIEW_MS));
        let mut rejected_by = self.peers.rejected_by();
        rejected_by.retain(|addr| self.expects_member_at(addr));
        let rejected = match (&self.recovered_without, &rejected_by[..]) {
            (Some(by), _) => Some(recovered_without(by)),
            (None, []) => None,
            (None, by) => Some(rejected(by)),
        };
        let single_node = self.cluster.single_node_reason(&self.config);
        let moved = self.has_moved().then(|| moved(self.cluster.addr()));
        let isolation_reason = single_node.or(moved);
        let mut view = view(&Sources {
            me: self.cluster.identity(),
            bootstrap: self.cluster.bootstrap(),
            addresses: self.rpc.addresses(),
            metadata: self.cluster.metadata(),
            draining: self.is_draining(),
            waiting: self.waiting_nodes(),
            moved: self.moved_members(now),
            members: self.cluster.members(),
            rejection: self.cluster.rejection().or(rejected.as_ref()).or(isolation_reason.as_ref()),
            replicas: self.groups.by_id(),
            leaders: self.partitions.leaders(),
            peers: &self.peers,
            ages: self.groups.ages(),
            ready: self.groups.are_complete() && !self.awaits_first_leaf(),
            quarantine: self.tamperlock.any_quarantine().map(|it| it.cause.to_string()),
            quarantined: self.tamperlock.quarantined(),
            round_trips: self.clocks.round_trips(),
            heartbeat_ms: self.config.cluster.heartbeat_interval_ms(),
            lease_ms: self.config.cluster.election_timeout_max_ms,
            disk_stalled: self.disk.is_stalled(),
            clock_ahead: self.clocks.is_ahead(),
            now,
        });
        if self.metadata.read_at().is_some() {
            // The metadata has been read, so a missing policy means that no records exist yet.
            view.access.get_or_insert_default();
        }
        // A cluster of release 0.1 has no records, whereas an added node has yet to receive them.
        view.has_metadata |= self.metadata.was_read() && !view.is_missing_data;
        self.record_leader(&view, now);
        self.add_validator_status(&mut view);
        if isolation_reason.is_some() {
            view.ready = false;
            // Keep the meta group so that members can still be added.
            view.groups.retain(|group| group.id.is_meta());
        }
        if self.recovered_without.is_some() || self.cluster.is_removed() {
            view.ready = false;
            view.bft = None;
            view.groups.clear();
        }
        let announcer = &mut self.announcer;
        let sent = announcer.sent_view.as_ref();
        let has_changed = sent.is_none_or(|sent| differs(sent, &view));
        if has_changed || announcer.view.is_due(now) {
            if has_changed {
                // Let a new leader report the lag of all nodes immediately.
                announcer.ping_now();
            }
            announcer.view.start(now, VIEW_MS);
            self.replies.send(&FromConsensus::View(Box::new(view.clone())));
            announcer.sent_view = Some(view);
        }
    }

    pub(super) fn send_targets(&mut self, now: u64) {
        if self.cluster.bootstrap().is_none() {
            return;
        }
        let targets = self.targets(now).into_iter();
        let target = |(addr, node): (String, _)| {
            let member = self.cluster.others().filter(|member| member.info.addr == addr).last();
            Target { member: member.map(|it| (it.info.name.clone(), it.info.incarnation)), addr, node }
        };
        let targets: Vec<Target> = targets.map(target).collect();
        let predecessors =
            self.cluster.metadata().into_iter().flat_map(|metadata| metadata.predecessors.iter().copied());
        let own = self.cluster.bootstrap().and_then(Bootstrap::recovered_from);
        let current = (self.cluster.identity(), targets, predecessors.chain(own).collect::<Vec<_>>());
        if self.announcer.sent_targets.as_ref() != Some(&current) {
            if self.cluster.formed().is_some() {
                let all = current.1.iter().map(|target| target.addr.clone()).collect();
                self.peers.retain(&all);
                self.rpc.retain(&all);
            }
            self.replies.send(&FromConsensus::Targets {
                me: Box::new(current.0.clone()),
                targets: current.1.clone(),
                recovered_from: current.2.clone(),
            });
            self.announcer.sent_targets = Some(current);
        }
    }
}

/// Builds the reason shown by a member that cannot serve because the others do not know its new address.
fn moved(addr: &str) -> Reason {
    Reason {
        code: "MEMBER_MOVED".into(),
        message: format!(
            "this node has moved to {addr}. The other members find it within seconds if their cluster.peers lists \
             that address or discovery is enabled. If this persists, correct their cluster.peers and restart them \
             one at a time"
        ),
    }
}

/// Builds the reason shown when the other nodes reject this one. `by` holds their addresses.
fn rejected(by: &[&str]) -> Reason {
    Reason {
        code: "FOREIGN_CLUSTER".into(),
        message: format!(
            "{} turned this node away because it belongs to another cluster or uses a different peer protocol (see \
             their logs): correct cluster.peers, or run the same version as they do; keep the data directory",
            by.join(", ")
        ),
    }
}

/// Whether two views differ in anything other than ages and log positions.
fn differs(before: &ClusterView, after: &ClusterView) -> bool {
    let without_ages = |view: &ClusterView| {
        let mut view = view.clone();
        // It is sent with the change of `level` that follows it, or with the next periodic view.
        view.saved_level = 0;
        for member in &mut view.members {
            member.last_contact_ms = None;
            member.lag_ms = None;
        }
        for group in &mut view.groups {
            group.local = None;
            if let Some(partition) = &mut group.partition {
                (partition.bytes, partition.committed, partition.is_asleep) = (None, None, false);
            }
        }
        if let Some(bft) = &mut view.bft {
            bft.votes = Votes::default();
            for validator in &mut bft.validators {
                validator.votes = ValidatorVotes::default();
            }
        }
        view
    };
    without_ages(before) != without_ages(after)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node with an empty data directory cannot resume as the same member.
    #[test]
    fn a_rejected_node_is_not_advised_to_empty_its_directory() {
        let Reason { code, message } = rejected(&["10.0.0.2:7001", "10.0.0.3:7001"]);
        assert_eq!(code, "FOREIGN_CLUSTER");
        assert!(message.starts_with("10.0.0.2:7001, 10.0.0.3:7001 turned"));
        assert!(message.contains("keep the data directory"), "{message}");
        assert!(!message.contains("empty"), "{message}");
    }
}
