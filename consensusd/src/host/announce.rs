//! Sends periodic announcements: pings to the other nodes, and the cluster view and peer addresses to gatewayd.

use super::admin::Requests;
use super::cluster::Cluster;
use super::groups::Groups;
use super::health::Health;
use super::io::Io;
use super::mode::Mode;
use super::raft::RaftMode;
use super::tamperlock::TamperLock;
use super::timer::{Schedule, Timer};
use super::view::{Sources, lags, view};
use crate::bootstrap::{Bootstrap, recovered_without};
use crate::messages::node_report::NodeReport;
use crate::partitions::leaders::Leaders;
use crate::raft::State;
use crate::replica::Replica;
use crate::rpc::frame::{Frame, LeaderReport};
use mareedb_ipc::HistogramSnapshot;
use mareedb_ipc::wire::bft::{ValidatorVotes, Votes};
use mareedb_ipc::wire::gateway::{FromConsensus, Target};
use mareedb_ipc::wire::keyring::Keyring;
use mareedb_ipc::wire::stable::hello::{NodeIdentity, Reason};
use mareedb_ipc::wire::stable::members::Obstacles;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, META_GROUP, NodeId, RandomId, ReplicaId};
use mareedb_ipc::world::min_level;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum interval between sends of the full view.
const VIEW_MS: u64 = 200;
/// Interval at which the view is rebuilt. Leadership changes are detected in every loop iteration.
const BUILD_MS: u64 = 20;

/// Interval at which the followers' append latencies are sent.
const APPENDS_MS: u64 = 1_000;

/// Maximum number of groups in each list of a node's obstacles.
const OBSTACLES_MAX: usize = 1_024;

/// A group, the role of this node's replica, the leader and its term.
type GroupLeadership = (GroupId, State, Option<ReplicaId>, u64);

/// What gatewayd was last sent.
#[derive(Default)]
pub(super) struct Announcer {
    sent_view: Option<ClusterView>,
    /// The leadership of each group when the view was last built.
    leadership: Vec<GroupLeadership>,
    sent_targets: Option<(NodeIdentity, Vec<Target>, Vec<RandomId>, Keyring)>,
    /// Repeats an unchanged view.
    resend: Timer,
    /// Defers the next check for leadership changes.
    batch: Timer,
    appends: Timer,
    sent_appends: Vec<(NodeId, HistogramSnapshot)>,
}

impl Announcer {
    pub(super) fn forget_sent(&mut self) {
        self.sent_view = None;
        self.sent_targets = None;
        self.sent_appends.clear();
    }

    /// Sends the followers' append latencies to gatewayd if there are new samples.
    pub(super) fn send_appends(&mut self, io: &Io, groups: &Groups, now: u64) {
        if !self.appends.fires(now, APPENDS_MS) {
            return;
        }
        let mut appends: BTreeMap<NodeId, HistogramSnapshot> = BTreeMap::new();
        for replica in groups.all() {
            let members = replica.raft().members();
            for (follower, histogram) in replica.raft().timeline().append_latencies() {
                if let Some(location) = members.location(follower) {
                    appends.entry(location.node).or_default().add(&histogram);
                }
            }
        }
        let appends: Vec<(NodeId, HistogramSnapshot)> = appends.into_iter().collect();
        if appends != self.sent_appends {
            self.sent_appends.clone_from(&appends);
            io.replies.send(&FromConsensus::Appends(appends));
        }
    }

    /// Returns whether to build the view now. It is not rebuilt in every loop iteration, because an iteration takes
    /// only microseconds.
    pub(super) fn is_view_due(
        &mut self,
        cluster: &Cluster,
        groups: Option<&Groups>,
        schedule: &mut Schedule,
        now: u64,
    ) -> bool {
        if !self.batch.fires(now, cluster.batch_ms()) {
            return false;
        }
        let leadership = groups.map(leadership).unwrap_or_default();
        if leadership != self.leadership {
            self.leadership = leadership;
            schedule.partition_report.within(now, cluster.batch_ms());
        } else if self.sent_view.is_some() && !schedule.view.is_due(now) {
            return false;
        }
        // Building the view costs a few microseconds per partition.
        let partitions = cluster.metadata().map_or(0, |metadata| metadata.partitions.len() as u64);
        schedule.view.start(now, partitions.clamp(BUILD_MS, VIEW_MS));
        true
    }

    /// Sends the view to gatewayd when it changes or is due.
    pub(super) fn send_view(&mut self, io: &Io, schedule: &mut Schedule, view: ClusterView, now: u64) {
        let sent = self.sent_view.as_ref();
        let has_changed = sent.is_none_or(|sent| differs(sent, &view));
        if has_changed || self.resend.is_due(now) {
            if has_changed {
                // Let a new leader report the lag of all nodes immediately.
                schedule.ping.expire();
            }
            self.resend.start(now, VIEW_MS);
            io.replies.send(&FromConsensus::View(Box::new(view.clone())));
            self.sent_view = Some(view);
        }
    }

    pub(super) fn send_targets(&mut self, io: &Io, cluster: &mut Cluster, requests: &Requests, now: u64) {
        if cluster.bootstrap().is_none() {
            return;
        }
        let targets = cluster.targets(requests.new_nodes(), now).into_iter();
        let target = |(addr, node): (String, _)| {
            let member = cluster.others().filter(|member| member.info.addr == addr).last();
            Target { member: member.map(|it| (it.info.name.clone(), it.info.incarnation)), addr, node }
        };
        let targets: Vec<Target> = targets.map(target).collect();
        let predecessors = cluster.metadata().into_iter().flat_map(|metadata| metadata.predecessors.iter().copied());
        let own = cluster.bootstrap().and_then(Bootstrap::recovered_from);
        let current = (cluster.identity(), targets, predecessors.chain(own).collect::<Vec<_>>(), cluster.keyring());
        if self.sent_targets.as_ref() != Some(&current) {
            if cluster.formed().is_some() {
                let all = current.1.iter().map(|target| target.addr.clone()).collect();
                cluster.peers.retain(&all);
                io.rpc.retain(&all);
            }
            io.replies.send(&FromConsensus::Targets {
                me: Box::new(current.0.clone()),
                targets: current.1.clone(),
                recovered_from: current.2.clone(),
                keyring: Box::new(current.3.clone()),
            });
            self.sent_targets = Some(current);
        }
    }
}

/// Returns what keeps this node's replicas from taking part. `copied` are the groups of an unverified copy.
pub(super) fn obstacles(tamperlock: &TamperLock, copied: Option<&Groups>) -> Obstacles {
    let abstaining = || copied.into_iter().flat_map(Groups::all).filter(|replica| replica.abstains());
    let awaited: BTreeSet<NodeId> = abstaining().flat_map(Replica::awaited_nodes).collect();
    Obstacles {
        lacks_space: tamperlock.lacking_space().take(OBSTACLES_MAX).collect(),
        abstains: abstaining().map(Replica::group).take(OBSTACLES_MAX).collect(),
        awaited: awaited.into_iter().collect(),
    }
}

/// Sends this node's state to the other members.
pub(super) fn ping(io: &Io, cluster: &mut Cluster, health: &Health, groups: Option<&Groups>, accepts_leadership: bool) {
    let now = io.now();
    let report = groups.and_then(|groups| {
        let term = groups.get(META_GROUP)?.raft().leading_term()?;
        Some(LeaderReport { term, lags: lags(groups.common(), groups.ages(), now) })
    });
    if let Some(report) = &report {
        cluster.peers.set_report(report.term, report.lags.clone(), now);
    }
    let ping = Frame::Ping { run: io.run, report };
    let limits = Frame::Limits { leadership: accepts_leadership, command_bytes: io.rpc.command_limit().own() as u64 };
    let progress = Some(health.progress.report());
    let report = cluster.report().map(|report| Frame::Report(NodeReport { progress, ..report }.encode()));
    for addr in cluster.member_addrs() {
        for frame in cluster.endorsements_for(&addr).iter().chain(&report) {
            io.rpc.send(&addr, frame);
        }
        io.rpc.send(&addr, &ping);
        io.rpc.send(&addr, &limits);
        if health.disk.is_stalled() {
            io.rpc.send(&addr, &Frame::DiskStalled);
        }
    }
}

fn leadership(groups: &Groups) -> Vec<GroupLeadership> {
    groups
        .awake()
        .map(|replica| {
            let known = replica.raft().leadership();
            let (leader, term) = replica.latest_leader(&known);
            (replica.group(), known.state, leader, term)
        })
        .collect()
}

/// Whether all replicas run and the cluster has its format level. The chains start when that is raised.
fn are_serving(cluster: &Cluster, groups: &Groups, tamperlock: &TamperLock) -> bool {
    let has_started = |group| tamperlock.has_chain(group) || tamperlock.quarantine(group).is_some() || min_level() == 0;
    groups.are_complete()
        && cluster.metadata().is_none_or(|metadata| metadata.cluster.level >= min_level())
        && groups.common().all(|replica| has_started(replica.group()))
}

/// Builds the view for gatewayd, and records whether it shows a leader.
pub(super) fn build_view(
    io: &Io,
    cluster: &mut Cluster,
    health: &Health,
    tamperlock: &TamperLock,
    mode: &Mode,
    now: u64,
) -> ClusterView {
    let (raft, meta) = (mode.raft(), mode.replica(META_GROUP));
    let mut rejected_by = cluster.peers.rejected_by();
    rejected_by.retain(|addr| cluster.expects_member_at(addr));
    let rejected = match (cluster.recovered_without(), &rejected_by[..]) {
        (Some(by), _) => Some(recovered_without(by)),
        (None, []) => None,
        (None, by) => Some(rejected(by)),
    };
    let single_node = cluster.single_node_reason();
    let moved = cluster.has_moved(meta).then(|| moved(cluster.addr()));
    let isolation_reason = single_node.or(moved);
    let mut view = view(&Sources {
        me: cluster.identity(),
        bootstrap: cluster.bootstrap(),
        addresses: io.rpc.addresses(),
        metadata: cluster.metadata(),
        draining: io.is_draining(),
        waiting: cluster.waiting_nodes(),
        moved: cluster.moved_members(meta, now),
        members: cluster.members(),
        rejection: cluster
            .rejection()
            .or(rejected.as_ref())
            .or(cluster.migration_reason())
            .or(isolation_reason.as_ref()),
        replicas: raft.map_or(&BTreeMap::new(), |raft| raft.groups().by_id()),
        leaders: raft.map_or(&Leaders::default(), RaftMode::leaders),
        peers: &cluster.peers,
        ready: raft.is_some_and(|raft| are_serving(cluster, raft.groups(), tamperlock)),
        quarantine: tamperlock.any_quarantine().map(|it| it.cause.to_string()),
        quarantined: tamperlock.quarantined(),
        clock_offsets: health.clocks.offsets(),
        wall_ms: io.clock.wall_ms(),
        round_trips: health.clocks.round_trips(),
        heartbeat_ms: io.config.cluster.heartbeat_interval_ms(),
        lease_ms: io.config.cluster.election_timeout_max_ms,
        disk_stalled: health.disk.is_stalled(),
        clock_ahead: health.clocks.is_ahead(),
        now,
    });
    view.obstacles = cluster.all_obstacles(now);
    view.stalls = health.progress.stalls(io, cluster, now);
    // LIVE-24: the leader that is missing here may well serve the clients of a node that reaches more members.
    view.ready &= !health.progress.is_cut_off() || view.groups.iter().all(|group| group.leader.is_some());
    cluster.record_leader(&view, now);
    match mode {
        Mode::Raft(raft) => raft.complete_view(cluster, &mut view, now),
        Mode::Bft(bft) => bft.complete_view(tamperlock, &mut view),
    }
    if isolation_reason.is_some() {
        view.ready = false;
        // Keep the meta group so that members can still be added.
        view.groups.retain(|group| group.id.is_meta());
    }
    if cluster.recovered_without().is_some() || cluster.is_removed() || cluster.awaits_migration() {
        view.ready = false;
        view.bft = None;
        view.groups.clear();
    }
    view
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
