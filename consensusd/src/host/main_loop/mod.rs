//! One iteration of the main loop: it passes messages and events to the parts, and runs their periodic work.

mod gateway;
mod peers;
#[cfg(test)]
pub(super) mod tests;

use super::admin::Requests;
use super::announce::{Announcer, build_view, obstacles, ping};
use super::bft::BftMode;
use super::cluster::Cluster;
use super::events::{ChainEvent, Event};
use super::health::{Health, Work};
use super::io::Io;
use super::mode::Mode;
use super::node::Node;
use super::raft::RaftMode;
use super::rings::Rings;
use super::shard_loop::{ShardLoop, Watchdog};
use super::stored::{Report, Reported, StoredState};
use super::tamperlock::{ChainHandler, ChainUpdate, TamperLock};
use super::timer::{MAINTENANCE_MS, PING_MS, RECONCILE_MS, Schedule};
use crate::bft::Validator;
use crate::bootstrap::REMOVED;
use crate::clock::HybridClock;
use crate::gateway_replies::GatewayReplies;
use crate::group::Group;
use crate::replica::Replica;
use crate::rpc::PeerRpc;
use crate::rpc::command_limit::CommandLimit;
use crate::rt::{self, Thread};
use crate::tasks::Tasks;
use mareedb_config::Config;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::storage::FromStorage;
use mareedb_ipc::wire::{GroupId, RandomId};
use mareedb_ipc::{Gauge, Inheritance, RingError, Role};
use std::sync::Arc;
use tokio::sync::Notify;

/// Maximum number of messages consumed from one ring before moving on to the next.
const BATCH: usize = 256;

/// The state of consensusd.
pub struct Host {
    rings: Rings,
    first_shard: ShardLoop,
    watchdog: Watchdog,
    events: Tasks<Event>,
    node: Node,
    mode: Mode,
    announcer: Announcer,
}

impl Host {
    /// Creates a host on the inherited rings. `name` is this node's configured name or host name. `wake` is notified
    /// whenever [`Host::turn`] must be called.
    ///
    /// The calling thread serves shard 0, and `threads` has a thread for each further shard. The caller must run the
    /// returned loops on them.
    pub fn new(
        config: Config,
        name: String,
        inheritance: &mut Inheritance,
        threads: Vec<Thread>,
        wake: Arc<Notify>,
    ) -> (Host, Vec<ShardLoop>) {
        let (status_page, storage_status_page) =
            (inheritance.status_page(), inheritance.peer_status_page(Role::Storage));
        let (rings, events) = (Rings::new(inheritance, &wake), Tasks::new(wake.clone()));
        let first_shard = ShardLoop::new(inheritance, &config, 0, Thread::current(), wake.clone(), events.spawner());
        let attach =
            |(number, thread)| ShardLoop::new(inheritance, &config, number, thread, Arc::default(), events.spawner());
        let other_shards: Vec<ShardLoop> = (1..).zip(threads).map(attach).collect();
        let shards = [&first_shard].into_iter().chain(&other_shards).map(|it| it.shard().clone()).collect();
        let link = first_shard.shard().link.clone();
        let replies = GatewayReplies::new(rings.clients().iter().cloned());
        let limit = CommandLimit::new(link.message_max(), rings.message_max());
        let limit = limit.stored_on(status_page.clone());
        let rpc = PeerRpc::new(rings.peer().clone(), rings.bulk().clone(), limit);

        let held_ms = status_page.reader().get(Gauge::ClockHeldMs);
        let is_ahead = held_ms > config.cluster.max_clock_offset_ms;
        #[cfg(not(feature = "faults"))]
        let clock = HybridClock::new(config.cluster.max_clock_offset_ms, held_ms);
        #[cfg(feature = "faults")]
        let clock = HybridClock::with_offset_file(&config.server.data_dir, config.cluster.max_clock_offset_ms, held_ms);

        let io = Arc::new(Io {
            config,
            run: u64::try_from(RandomId::generate().0 >> 64).expect("the upper half of a u128 fits in u64"),
            started: rt::now(),
            status_page,
            storage_status_page,
            link,
            shards,
            replies,
            rpc,
            clock: Arc::new(clock),
            events: events.spawner(),
        });
        let mode = match io.config.cluster.bft_mode {
            true => Mode::Bft(Box::new(BftMode::new(wake))),
            false => Mode::Raft(Box::new(RaftMode::new(&io))),
        };
        let node = Node {
            schedule: Schedule::default(),
            stored: StoredState::new(&io.config, inheritance.topology().shards),
            cluster: Cluster::new(&io, name),
            health: Health::new(&io.config, is_ahead.then_some(held_ms)),
            tamperlock: TamperLock::new(io.clone()),
            requests: Requests::default(),
            io,
        };
        let (watchdog, announcer) = (Watchdog::new(node.io.config.server.hang_limit_ms), Announcer::default());
        (Host { rings, first_shard, watchdog, events, node, mode, announcer }, other_shards)
    }

    /// Announces this process to gatewayd and storaged.
    pub fn hello(&mut self) {
        (0..self.rings.clients().len()).for_each(|link| self.hello_to_gateway(link));
        self.node.stored.request_all(&self.node.io);
    }

    /// Whether replicas are being started from the state that storaged has reported.
    pub fn is_starting(&self) -> bool {
        match &self.mode {
            Mode::Raft(raft) => raft.groups().are_starting(),
            Mode::Bft(bft) => bft.is_restoring(),
        }
    }

    /// Returns the running replicas.
    pub fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.mode.raft().into_iter().flat_map(|raft| raft.groups().all())
    }

    /// Returns this node's validator if it is running.
    pub fn validator_mut(&mut self) -> Option<&mut Validator> {
        self.mode.validator_mut()
    }

    /// Whether a replica of this node leads its group.
    pub fn leads(&self) -> bool {
        self.mode.raft().is_some_and(|raft| raft.groups().led().next().is_some())
    }

    /// Prepares for shutdown: transfers leadership, to a lagging node if necessary, and stops accepting it. Returns
    /// `false` if there is nothing to wait for, because this node leads no group or no node can take over.
    pub fn leave(&mut self) -> bool {
        self.node.health.is_stopping = true;
        self.node.schedule.ping.expire();
        match &mut self.mode {
            Mode::Raft(raft) => raft.leadership(&self.node).leave(self.node.io.now()),
            Mode::Bft(_) => false,
        }
    }

    /// Runs one loop iteration: receives messages, runs due work and flushes outgoing messages. Returns `true` if the
    /// caller may sleep until the next doorbell, wake-up or tick.
    ///
    /// # Errors
    /// Returns an error if a ring is corrupt.
    ///
    /// # Panics
    /// Panics if a replica cannot start or fails repeatedly, so that the process exits.
    pub fn turn(&mut self) -> Result<bool, RingError> {
        if self.watchdog.are_running(&self.node.io.shards[1..]) {
            self.node.io.status_page.heartbeat();
        }
        let mut idle = self.first_shard.receive()?;
        idle &= self.receive_from_gateway()?;
        idle &= self.receive_from_peers()?;
        self.handle_events();
        self.run_periodic_work();
        idle &= self.rings.flush()?;
        idle &= self.rings.arm()?;
        idle &= self.first_shard.arm()?;
        Ok(idle)
    }

    fn chains(&mut self) -> ChainHandler<'_> {
        let Node { io, cluster, tamperlock, .. } = &mut self.node;
        ChainHandler { io, cluster, tamperlock, engine: self.mode.engine() }
    }

    fn storage_message(&mut self, shard: u16, message: FromStorage) {
        let Node { io, stored, tamperlock, schedule, .. } = &mut self.node;
        match (message, &mut self.mode) {
            (FromStorage::Recovered { attachment, number, generation, replicas, dropped, records }, mode)
                if attachment == io.shard(shard).link.attachment() =>
            {
                // A request is repeated when storaged announces itself, because its predecessor may have consumed it.
                if !stored.has_report(shard) {
                    let after_ms = io.now();
                    tracing::info!(shard, after_ms, groups = replicas.len(), "received the stored state from storaged");
                }
                match (stored.reported(shard, Report { number, generation, replicas, dropped, records }), mode) {
                    (Reported::Start(records), _) => self.start_bootstrap(&records),
                    (Reported::Restart(stopped), Mode::Raft(raft)) => {
                        stopped.into_iter().for_each(|group| raft.placement(&mut self.node).start_replica(group, None));
                    }
                    (Reported::Restart(_), Mode::Bft(_)) => {}
                }
            }
            (FromStorage::Up { .. }, mode) => {
                stored.storage_restarted(io, shard);
                mode.engine().apply_again(|group| stored.shard_of(group) == shard);
                tamperlock.poll_now();
                if let Mode::Raft(raft) = mode {
                    raft.partitions_changed();
                }
            }
            (FromStorage::PartitionsChanged, Mode::Raft(raft)) => raft.partitions_changed(),
            (FromStorage::ChainsChanged(groups), _) => {
                groups.into_iter().for_each(|group| tamperlock.poll_chain_now(group));
                schedule.maintenance.expire();
            }
            _ => {}
        }
    }

    fn start_bootstrap(&mut self, records: &[NodeRecord]) {
        if let Mode::Bft(bft) = &mut self.mode
            && let Err(name) = bft.read_records(&self.node.io, records)
        {
            self.node.cluster.record_damaged(name);
        }
        self.node.cluster.start(records);
        self.node.cluster.exclude_older_peers(self.node.io.now());
        self.node.io.status_page.set(Gauge::Ready, 1);
        // Start the existing replicas in this loop iteration.
        self.node.schedule.maintenance.expire();
        self.ping();
    }

    fn handle_events(&mut self) {
        while let Some(event) = self.events.next() {
            match (event, &mut self.mode) {
                (Event::Storage(shard, message), _) => self.storage_message(shard, *message),
                (Event::RecordSaved(name), _) => self.record_saved(&name),
                (Event::Chain(group, event), _) => self.chain_event(group, event),
                (Event::Raft(event), Mode::Raft(raft)) => raft.handle_event(&mut self.node, event),
                (Event::Restored(Ok(restored)), Mode::Bft(bft)) => bft.validator_restored(&mut self.node, *restored),
                (Event::Restored(Err(reason)), _) => panic!("failed to start a replica: {reason}"),
                (Event::Raft(_) | Event::Restored(_), _) => unreachable!("the other consensus mode starts no tasks"),
            }
        }
    }

    fn record_saved(&mut self, name: &str) {
        let has_left = name == REMOVED && self.node.cluster.leave();
        match &mut self.mode {
            Mode::Raft(raft) if has_left => raft.groups_mut().shut_down_all(),
            Mode::Raft(_) => {}
            Mode::Bft(bft) if has_left => bft.stop_validator(),
            Mode::Bft(bft) => bft.record_saved(name),
        }
        self.node.cluster.record_saved(name);
        // A format level takes effect once all nodes have reported saving it.
        self.node.schedule.ping.expire();
        self.node.schedule.maintenance.expire();
    }

    fn chain_event(&mut self, group: GroupId, event: ChainEvent) {
        match self.chains().chain_event(group, event) {
            Some(ChainUpdate::Status { has_quarantine_changed }) => {
                if has_quarantine_changed {
                    self.node.schedule.ping.expire();
                }
                match &mut self.mode {
                    Mode::Raft(raft) if has_quarantine_changed => raft.leadership(&self.node).update_candidacy(),
                    Mode::Raft(_) => {}
                    Mode::Bft(bft) => bft.update_host_state(&self.node),
                }
            }
            Some(ChainUpdate::ReplicaStopped) => self.node.stored.request_for_restart(&self.node.io, group),
            None => {}
        }
    }

    /// Runs the periodic work. The order matters: most steps can trigger a ping, and all of them can change the view.
    fn run_periodic_work(&mut self) {
        let now = self.node.io.now();
        if let Mode::Raft(raft) = &mut self.mode {
            raft.groups_mut().refresh_awake_if_woken();
        }
        if self.node.schedule.maintenance.fires(now, MAINTENANCE_MS) {
            self.run_maintenance(now);
        }
        match &mut self.mode {
            Mode::Raft(raft) => raft.tick_partitions(&mut self.node, now),
            Mode::Bft(bft) => bft.turn_validator(&mut self.node, now),
        }
        if self.node.schedule.reconcile.fires(now, RECONCILE_MS) {
            match &mut self.mode {
                Mode::Raft(raft) => raft.coordinate(&mut self.node, now),
                Mode::Bft(bft) => bft.serve_requests(&mut self.node, now),
            }
        }
        self.monitor(now);
        self.announce(now);
    }

    fn run_maintenance(&mut self, now: u64) {
        let Host { node, mode, announcer, .. } = self;
        node.cluster.exclude_older_peers(now);
        node.cluster.tick_bootstrap(now);
        node.cluster.find_members(now);
        announcer.send_targets(&node.io, &mut node.cluster, &node.requests, now);
        match mode {
            Mode::Raft(raft) if node.cluster.awaits_migration() => return raft.await_migration(node),
            Mode::Bft(bft) if node.cluster.awaits_migration() => return bft.await_migration(node),
            Mode::Raft(raft) => raft.maintain(node, now),
            Mode::Bft(bft) => bft.maintain(node),
        }
        node.requests.send_hello_to_new_nodes(&node.io, &node.cluster);
        self.chains().monitor_chains(now);
        if let Mode::Raft(raft) = &mut self.mode {
            raft.maintain_replicas(&self.node, now);
        }
    }

    /// Checks this node's progress, disk, clock and replicas. A problem with the first three costs it its leadership.
    fn monitor(&mut self, now: u64) {
        let Host { node, mode, .. } = self;
        if node.health.progress.is_check_due(now) {
            let work = match mode {
                Mode::Raft(raft) => raft.work(node, now),
                Mode::Bft(bft) => {
                    Work { backlogs: bft.validator().map(Group::backlogs).unwrap_or_default(), ..Work::default() }
                }
            };
            if node.health.progress.check(&node.io, &node.cluster, &work, now) {
                node.schedule.ping.expire();
                // That check also decides whether this node campaigns.
                node.health.clocks.check_now();
            }
        }
        if let Some(has_stall_changed) = node.health.disk.check_if_due(&node.io, &mut node.schedule, now)
            && let Mode::Raft(raft) = mode
        {
            if has_stall_changed {
                raft.leadership(node).update_candidacy();
            }
            raft.leadership(node).retry_transfer(now);
        }
        if node.health.clocks.is_check_due(now) {
            let avoids_leadership =
                mode.raft().map_or(node.io.is_draining(), |raft| raft.policy(node).avoids_leadership());
            node.health.clocks.check(&node.io, &node.cluster, avoids_leadership, now);
            if let Mode::Raft(raft) = mode {
                raft.leadership(node).clock_checked(now);
            }
        }
        node.health.clocks.report_if_due(&node.io, &node.cluster, now);
        if let Mode::Raft(raft) = mode {
            raft.groups_mut().monitor(&node.io, node.tamperlock.quarantined(), now);
        }
    }

    fn announce(&mut self, now: u64) {
        if self.node.schedule.ping.fires(now, PING_MS) {
            self.ping();
        }
        let Node { io, cluster, health, tamperlock, schedule, .. } = &mut self.node;
        let groups = self.mode.raft().map(RaftMode::groups);
        if self.announcer.is_view_due(cluster, groups, schedule, now) {
            let view = build_view(io, cluster, health, tamperlock, &self.mode, now);
            self.announcer.send_view(io, schedule, view, now);
        }
        if let Some(groups) = groups {
            self.announcer.send_appends(io, groups, now);
        }
    }

    fn ping(&mut self) {
        let (groups, accepts_leadership) = (self.mode.raft().map(RaftMode::groups), self.accepts_leadership());
        let copied = groups.filter(|_| self.node.stored.copy.is_pending());
        self.node.cluster.obstacles = obstacles(&self.node.tamperlock, copied);
        ping(&self.node.io, &mut self.node.cluster, &self.node.health, groups, accepts_leadership);
    }

    fn accepts_leadership(&self) -> bool {
        let Node { io, cluster, health, .. } = &self.node;
        match &self.mode {
            Mode::Raft(raft) => raft.policy(&self.node).accepts_leadership(),
            // A cluster in BFT mode has no leader. Until it is formed, a node reports the same in both modes.
            Mode::Bft(_) => cluster.formed().is_none() && health.can_lead() && !io.is_draining(),
        }
    }
}
