//! Raft mode. This module lends each part what it needs, and runs the parts in order.

mod coordinator;
mod leadership;
mod metadata;
mod migration;
mod partitions;
mod placement;

pub(super) use partitions::survivors::no_partitions;

use super::events::RaftEvent;
use super::groups::{Engine, Groups, voting_nodes};
use super::health::Work;
use super::io::Io;
use super::node::Node;
use super::timer::{RECONCILE_MS, Timer};
use crate::bootstrap::Action;
use crate::gateway_replies::Call;
use crate::group::Group;
use crate::members::plan;
use crate::migrate;
use crate::partitions::leaders::Leaders;
use crate::replica::tickets::Tickets;
use crate::replica::{Replica, SnapshotSources};
use crate::rt;
use coordinator::observer::Observer;
use coordinator::partitions::are_partitions_converged;
use coordinator::requests::RequestHandler;
use coordinator::{Coordinator, Round, is_coordinator, with_predecessor};
use leadership::policy::LeaderPolicy;
use leadership::{Leadership, LeadershipHandler};
use mareedb_ipc::wire::gateway::FromConsensus;
use mareedb_ipc::wire::stable::members::MembersError;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, META_GROUP, Revision};
use mareedb_planted::planted;
use metadata::MetadataSync;
use migration::Survey;
use partitions::etcd::update_etcd_rules;
use partitions::recovery::is_sole_survivor;
use partitions::reports::ReportHandler;
use partitions::survivors::Takeovers;
use partitions::{Partitions, idle_interval_ms};
use placement::PlacementHandler;

/// Interval at which a node that waits for a ticket requests another one.
const TICKET_PROBE_MS: u64 = 500;

/// The main loop's parts in Raft mode.
pub(super) struct RaftMode {
    groups: Groups,
    tickets: Tickets,
    ticket_probe: Timer,
    metadata: MetadataSync,
    survey: Survey,
    leadership: Leadership,
    partitions: Partitions,
    takeovers: Takeovers,
    coordinator: Coordinator,
}

fn leader_policy<'a>(node: &'a Node, groups: &'a Groups) -> LeaderPolicy<'a> {
    LeaderPolicy::new(&node.io, &node.cluster, &node.health, &node.tamperlock, groups)
}

impl RaftMode {
    pub(super) fn new(io: &Io) -> RaftMode {
        RaftMode {
            groups: Groups::default(),
            tickets: Tickets::new(io.rpc.clone()),
            ticket_probe: Timer::default(),
            metadata: MetadataSync::default(),
            survey: Survey::default(),
            leadership: Leadership::default(),
            partitions: Partitions::default(),
            takeovers: Takeovers::default(),
            coordinator: Coordinator::default(),
        }
    }

    pub(super) fn groups(&self) -> &Groups {
        &self.groups
    }

    pub(super) fn groups_mut(&mut self) -> &mut Groups {
        &mut self.groups
    }

    /// Adds what only this mode knows to the view.
    pub(super) fn complete_view(&self, cluster: &super::cluster::Cluster, view: &mut ClusterView, now: u64) {
        self.metadata.complete_view(cluster, view);
        self.partitions.complete_view(view, now);
    }

    /// Returns the work that is waiting. A sleeping replica has none.
    pub(super) fn work(&mut self, node: &Node, now: u64) -> Work {
        if self.ticket_probe.fires(now, TICKET_PROBE_MS) {
            self.tickets.probe();
        }
        let meta = self.groups.get(META_GROUP);
        let tickets = meta.and_then(|meta| self.tickets.backlog(meta));
        let backlogs = Vec::from_iter(self.groups.awake().flat_map(Group::backlogs).chain(tickets));
        let replicas = backlogs.iter().filter_map(|backlog| self.groups.get(backlog.group));
        // A quarantined replica skips its entries, so it never waits and would seem to get further (LIVE-23).
        let serving_voters = |replica: &Replica| {
            let mut voters = voting_nodes(replica);
            voters.retain(|voter| !node.tamperlock.is_quarantined_in(replica.group(), *voter));
            voters
        };
        let voters = replicas.map(|replica| (replica.group(), serving_voters(replica))).collect();
        Work { backlogs, voters, meta_leader: meta.and_then(Replica::leader_node) }
    }

    pub(super) fn leaders(&self) -> &Leaders {
        self.partitions.leaders()
    }

    pub(super) fn engine(&mut self) -> Engine<'_> {
        Engine::Raft(&mut self.groups, self.partitions.leaders(), self.partitions.states())
    }

    pub(super) fn policy<'a>(&'a self, node: &'a Node) -> LeaderPolicy<'a> {
        leader_policy(node, &self.groups)
    }

    pub(super) fn leadership<'a>(&'a mut self, node: &'a Node) -> LeadershipHandler<'a> {
        LeadershipHandler { leadership: &mut self.leadership, policy: leader_policy(node, &self.groups) }
    }

    pub(super) fn placement<'a>(&'a mut self, node: &'a mut Node) -> PlacementHandler<'a> {
        let Node { io, cluster, stored, tamperlock, .. } = node;
        let RaftMode { groups, partitions, takeovers, .. } = self;
        PlacementHandler { io, cluster, states: partitions.states(), takeovers, groups, stored, tamperlock }
    }

    pub(super) fn reports<'a>(&'a mut self, node: &'a mut Node) -> ReportHandler<'a> {
        let Node { io, cluster, tamperlock, schedule, .. } = node;
        ReportHandler { io, cluster, groups: &self.groups, partitions: &mut self.partitions, tamperlock, schedule }
    }

    /// Starts and drops replicas as needed, and reloads the metadata.
    pub(super) fn maintain(&mut self, node: &mut Node, now: u64) {
        self.placement(node).start_replicas(now);
        let read_at = self.metadata.read_at();
        self.placement(node).record_verified_replicas(read_at);
        self.metadata.refresh(&node.io, &self.groups);
    }

    /// Runs instead of [`RaftMode::maintain`] while this node's data is below the minimum format level.
    pub(super) fn await_migration(&mut self, node: &mut Node) {
        self.survey.advance(&node.io, &mut node.cluster, &node.stored);
    }

    /// Runs the maintenance that depends on which replicas are in quarantine.
    pub(super) fn maintain_replicas(&mut self, node: &Node, now: u64) {
        if node.tamperlock.any_quarantine().is_some() {
            // Candidacy depends on how long the group has been without a leader.
            self.leadership(node).update_candidacy();
        }
        self.groups.trim_logs(&node.io, node.tamperlock.quarantined(), now);
        self.leadership(node).follow_meta(now);
    }

    /// Runs the periodic work for this node's partitions.
    pub(super) fn tick_partitions(&mut self, node: &mut Node, now: u64) {
        if node.cluster.awaits_migration()
            || node.cluster.metadata().is_none() && self.groups.partitions().next().is_none()
        {
            return;
        }
        let RaftMode { groups, partitions, .. } = self;
        partitions.read_if_due(&node.io, &node.cluster, groups, now);
        partitions.lead_if_due(&node.io, &node.cluster, groups, &leader_policy(node, groups), now);
        partitions.tick_if_due(&node.io, &node.cluster, groups, &mut node.tamperlock, now);
        self.reports(node).report_if_due(now);
    }

    /// Performs the next reconciliation step if this node is the coordinator.
    pub(super) fn coordinate(&mut self, node: &mut Node, now: u64) {
        let Node { io, cluster, health, tamperlock, requests, schedule, .. } = node;
        let RaftMode { groups, metadata: sync, leadership, partitions, coordinator, .. } = self;
        let (meta, leaders) = (groups.get(META_GROUP), partitions.leaders());
        if !is_coordinator(cluster, groups, sync) {
            coordinator.stand_by(groups);
            return requests.reject(io, meta.is_some_and(|meta| meta.raft().leading_term().is_some()), now);
        }
        let (Some(metadata), Some(me)) = (cluster.metadata(), cluster.my_id()) else {
            return;
        };
        let observer = Observer { io, cluster, health, groups, leaders, tamperlock };
        let observed = &observer.observe_all(&mut coordinator.history, metadata, now);
        let round = Round { metadata, read_at: sync.read_at(), observed, me, now };
        // Metadata and memberships never change concurrently, so each change is based on the previous one.
        if coordinator.is_changing() || coordinator.finish_joint_changes(io, groups, round) || sync.is_writing() {
            return;
        }
        if let Some(next) = migrate::raised(metadata).or_else(|| with_predecessor(cluster, metadata)) {
            return sync.write(io, groups, next.change(metadata), None);
        }
        // Without a majority, a step would fail, and be logged and repeated until the majority returns.
        let has_majority = meta.is_some_and(|meta| meta.raft().has_contact());
        planted!(RowsOutdated => let has_majority = true);
        if has_majority {
            coordinator.raise_levels(io, groups, metadata);
        }
        if let Some(txn) = coordinator.complete_meta_recovery(cluster, groups, round) {
            return sync.write(io, groups, txn, None);
        }
        let handler = RequestHandler { io, cluster, groups, leaders, tamperlock, coordinator };
        if let Some((txn, call)) = handler.serve(requests, round) {
            return sync.write(io, groups, txn, Some(call));
        }
        if is_sole_survivor(cluster, groups) {
            match coordinator.repair.surviving_metadata(groups, partitions.states(), metadata, me) {
                Some(next) if next != *metadata => return sync.write(io, groups, next.change(metadata), None),
                Some(_) => {}
                None => return,
            }
        }
        if !has_majority {
            return;
        }
        let next = plan::next(metadata, observed, me);
        if let Some(next) = next.or_else(|| coordinator.partitions.plan(io, groups, leaders, round)) {
            return sync.write(io, groups, next.change(metadata), None);
        }
        let policy = LeaderPolicy::new(io, cluster, health, tamperlock, groups);
        coordinator.change_groups(io, groups, LeadershipHandler { leadership, policy }, round);
        coordinator.partitions.send_steps(io, groups, leaders, round);
        if requests.is_empty() && are_partitions_converged(leaders, metadata, now) {
            schedule.reconcile.start(now, idle_interval_ms(cluster, RECONCILE_MS));
        }
    }

    pub(super) fn handle_event(&mut self, node: &mut Node, event: RaftEvent) {
        let Node { io, cluster, schedule, .. } = node;
        match event {
            RaftEvent::ReplicaStarted(replica) => self.replica_started(node, replica),
            RaftEvent::ReplicaStopped(group) => node.stored.request_for_restart(io, group),
            RaftEvent::ReplicaDropped(group) => {
                self.groups.forget(group);
                node.stored.forget_shard(group);
                self.partitions.read_now();
                io.replies.send(&FromConsensus::ChainsRetained(self.groups.ids()));
            }
            RaftEvent::CloneFailed(group) => {
                self.groups.record_failed_clone(group);
                self.partitions.read_now();
            }
            RaftEvent::StartFailed(reason) => panic!("failed to start a replica: {reason}"),
            RaftEvent::MetadataRead { metadata, applied } => {
                self.survey.metadata_read(io, &mut node.stored);
                if self.metadata.read_finished(io, cluster, &mut self.groups, schedule, *metadata, applied) {
                    self.partitions.check_now();
                    update_etcd_rules(io, cluster, &self.groups);
                }
            }
            RaftEvent::MetadataWritten(call) => {
                if let Some(call) = call {
                    node.requests.written(call);
                }
                self.metadata.write_finished(io, &self.groups);
            }
            RaftEvent::MembersChanged { group, has_changed } => {
                self.coordinator.members_changed(schedule, group, has_changed)
            }
            RaftEvent::LevelRaised { group, is_raised } => {
                if is_raised {
                    io.migration_step("group");
                }
                self.coordinator.level_raised(group, is_raised);
            }
            RaftEvent::LeaderResponded(group, confirmed) => {
                self.coordinator.partitions.leader_responded(schedule, group, confirmed)
            }
            RaftEvent::Partition(event) => {
                self.partitions.handle_event(io, cluster, &self.groups, &self.tickets, schedule, event)
            }
        }
    }

    fn replica_started(&mut self, node: &mut Node, replica: Replica) {
        tracing::info!(group = %replica.group(), replica = %replica.id(), "replica started");
        let catch_up = || {
            planted!(StartedUnapplied => return);
            Group::apply_again(&replica);
        };
        catch_up();
        replica.set_candidacy(self.leadership(node).candidacy(replica.group()));
        if self.groups.has_record(replica.group()) {
            replica.raft().stop_timers();
        }
        if node.tamperlock.quarantine(replica.group()).is_some() {
            replica.update_accept_policy(|intake| intake.snapshots = SnapshotSources::None);
        }
        if replica.group().is_meta() {
            self.tickets.set_meta(&replica);
        } else if !replica.group().is_etcd() {
            replica.proposals().set_tickets(self.tickets.clone());
        }
        node.tamperlock.poll_chain_now(replica.group());
        self.partitions.read_now();
        self.groups.add(replica);
        update_etcd_rules(&node.io, &node.cluster, &self.groups);
        if node.cluster.is_removed() {
            // The removal notice arrived while this replica was starting.
            self.groups.shut_down_all();
        }
        if self.groups.are_complete() {
            // A recovery is complete once all groups have their new membership.
            node.cluster.save_in_bootstrap(|bootstrap| bootstrap.recovery_done().map(Action::Save));
        }
        // An added node serves stale reads once it has read its member record.
        node.schedule.maintenance.expire();
        // Notify the other members that this node accepts leadership.
        node.schedule.ping.expire();
    }

    /// Schedules a read of the partitions' states from storaged.
    pub(super) fn partitions_changed(&mut self) {
        self.partitions.read_now();
    }

    /// Suspects the leaders on the node at `addr`, which has refused a connection.
    pub(super) fn connection_refused(&mut self, node: &Node, addr: &str) {
        self.partitions.leader_down(&node.io, &node.cluster, addr);
        self.groups.all().for_each(|replica| replica.suspect(addr));
    }

    /// Responds to gatewayd with a ticket that exceeds `above`.
    pub(super) fn take_ticket(&self, io: &Io, call: Call, above: Revision) {
        let (replies, tickets) = (io.replies.clone(), self.tickets.clone());
        rt::spawn(async move { replies.ticket(call, tickets.take(above).await) });
    }

    /// Whether a partition takes its revisions from tickets.
    pub(super) fn uses_tickets(&self, group: GroupId) -> bool {
        self.partitions.states().get(&group).is_some_and(|state| state.ticket_clock.is_some())
    }

    /// Continues the meta group from this node's replica, without the `lost` nodes. `by` is the caller.
    pub(super) fn recover_meta(&mut self, node: &Node, lost: &[String], by: &str) -> Result<(), MembersError> {
        self.takeovers.recover_meta(&node.cluster, self.partitions.leaders(), lost, node.io.now())?;
        by.clone_into(&mut self.coordinator.recovered_by);
        self.takeovers.start(&node.io, &node.cluster, &mut self.groups);
        Ok(())
    }
}
