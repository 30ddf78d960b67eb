//! The main loop, which moves messages between the rings and the replicas and runs periodic work.
//!
//! The loop never waits for the disk or for a peer. Such work runs in tasks, which report back through events. Each
//! part of the loop's state is owned and modified by a single file in this folder.

mod announce;
mod bft;
mod cluster;
mod events;
mod groups;
mod health;
mod main_loop;
mod raft;
mod rings;
mod stored;
mod tamperlock;
mod timer;
pub mod view;

pub use rings::Channels;

use crate::clock::{Clock, HybridClock};
use crate::gateway_replies::GatewayReplies;
use crate::group::Group;
use crate::replica::tickets::Tickets;
use crate::replica::{Replica, SnapshotSources};
use crate::rpc::PeerRpc;
use crate::rpc::command_limit::CommandLimit;
use crate::rpc::peers::Peers;
use crate::rt;
use crate::storage::log_link::LogLink;
use crate::tasks::Tasks;
use announce::Announcer;
use bft::Bft;
use cluster::Cluster;
use cluster::reachability::Reachability;
use events::Event;
use groups::Groups;
use health::clock_monitor::ClockMonitor;
use health::disk_monitor::DiskMonitor;
use mareedb_config::Config;
use mareedb_ipc::world::{Failpoint, failpoint};
use mareedb_ipc::{Gauge, RingError, Sender, StatusPageReader, StatusPageWriter};
use raft::coordinator::Coordinator;
use raft::coordinator::requests::PendingRequest;
use raft::leadership::policy::Leadership;
use raft::metadata::MetadataSync;
use rings::Rings;
use std::sync::Arc;
use std::time::Instant;
use stored::Recovery;
use tamperlock::TamperLock;
use timer::Timer;
use tokio::sync::Notify;

/// Maximum number of messages consumed from one ring before moving on to the next.
const BATCH: usize = 256;
/// Interval of maintenance work: bootstrap, log retention and leader co-location.
const MAINTENANCE_MS: u64 = 100;

/// The state of consensusd. Times in it are milliseconds since the process started.
pub struct Host {
    config: Config,
    started: Instant,
    status_page: StatusPageWriter,
    storage_status_page: StatusPageReader,
    rings: Rings,
    link: Arc<LogLink>,
    replies: Arc<GatewayReplies>,
    rpc: Arc<PeerRpc>,
    clock: Arc<dyn Clock>,
    tickets: Tickets,
    events: Tasks<Event>,
    recovery: Recovery,
    cluster: Cluster,
    peers: Peers,
    groups: Groups,
    /// Set in BFT mode, where `groups` stays empty.
    bft: Option<Bft>,
    metadata: MetadataSync,
    reachability: Reachability,
    coordinator: Coordinator,
    partitions: raft::partitions::Partitions,
    /// Pending membership requests.
    requests: Vec<PendingRequest>,
    leadership: Leadership,
    disk: DiskMonitor,
    clocks: ClockMonitor,
    tamperlock: TamperLock,
    announcer: Announcer,
    maintenance: Timer,
    /// REC-1: the address of a node that reported that the cluster was recovered without this node. Once it is set,
    /// this node no longer participates in the old cluster.
    recovered_without: Option<String>,
}

impl Host {
    /// Creates a host on the given rings. `name` is this node's configured name or host name. `wake` is notified
    /// whenever [`Host::turn`] must be called.
    pub fn new(
        config: Config,
        name: String,
        status_page: StatusPageWriter,
        storage_status_page: StatusPageReader,
        channels: Channels,
        to_storage: Sender,
        wake: Arc<Notify>,
    ) -> Host {
        let rings = Rings::new(channels, &wake);
        let replies = GatewayReplies::new(rings.client().clone());
        let limit = CommandLimit::new(to_storage.max_message(), rings.message_max());
        let limit = limit.stored_on(status_page.clone());
        let rpc = PeerRpc::new(rings.peer().clone(), rings.bulk().clone(), limit);
        let link = LogLink::new(to_storage, wake.clone());

        let held_ms = status_page.reader().get(Gauge::ClockHeldMs);
        let is_ahead = held_ms > config.cluster.max_clock_offset_ms;
        #[cfg(not(feature = "faults"))]
        let clock = HybridClock::new(config.cluster.max_clock_offset_ms, held_ms);
        #[cfg(feature = "faults")]
        let clock = HybridClock::with_offset_file(&config.server.data_dir, config.cluster.max_clock_offset_ms, held_ms);
        Host {
            cluster: Cluster::new(&config, name),
            bft: config.cluster.bft_mode.then(|| Bft::new(wake.clone())),
            config,
            started: rt::now(),
            status_page,
            storage_status_page,
            rings,
            link,
            replies,
            tickets: Tickets::new(rpc.clone()),
            rpc,
            clock: Arc::new(clock),
            events: Tasks::new(wake),
            recovery: Recovery::default(),
            peers: Peers::default(),
            groups: Groups::default(),
            metadata: MetadataSync::default(),
            reachability: Reachability::default(),
            coordinator: Coordinator::default(),
            partitions: raft::partitions::Partitions::default(),
            requests: Vec::new(),
            leadership: Leadership::default(),
            disk: DiskMonitor::default(),
            clocks: ClockMonitor::restored(is_ahead.then_some(held_ms)),
            tamperlock: TamperLock::new(),
            announcer: Announcer::new(),
            maintenance: Timer::default(),
            recovered_without: None,
        }
    }

    /// Announces this process to gatewayd and storaged.
    pub fn hello(&mut self) {
        self.hello_to_gateway();
        self.hello_to_storage();
    }

    /// Whether replicas are being started from the state that storaged has reported.
    pub fn is_starting(&self) -> bool {
        self.groups.are_starting() || self.bft.as_ref().is_some_and(Bft::is_restoring)
    }

    /// Returns the running replicas.
    pub fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.groups.all()
    }

    fn now(&self) -> u64 {
        let elapsed = rt::now().saturating_duration_since(self.started);
        u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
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
        self.status_page.heartbeat();
        let mut idle = self.link.progress()?;
        idle &= self.receive_from_storage()?;
        idle &= self.receive_from_gateway()?;
        idle &= self.receive_from_peers()?;
        self.handle_events();
        self.run_periodic_work();
        idle &= self.rings.flush()?;
        idle &= self.rings.arm()?;
        Ok(idle)
    }

    fn handle_events(&mut self) {
        while let Some(event) = self.events.next() {
            match event {
                Event::RecordSaved(name) => self.record_saved(&name),
                Event::ReplicaStarted(replica) => self.replica_started(replica),
                Event::ReplicaStopped(group) => self.restart_after_recovery(group),
                Event::MetadataRead { metadata, applied } => self.metadata_read(metadata, applied),
                Event::MetadataWritten(call) => self.metadata_written(call),
                Event::MembersChanged { group, has_changed } => {
                    self.members_changed(group, has_changed);
                }
                Event::LevelRaised { group, is_raised } => self.level_raised(group, is_raised),
                Event::CloneFailed(group) => {
                    self.groups.record_failed_clone(group);
                    self.partitions.read_now();
                }
                Event::ReplicaDropped(group) => self.replica_dropped(group),
                Event::Partition(event) => self.partition_event(event),
                Event::Chain(group, event) => self.chain_event(group, event),
                Event::Restored(restored) => self.validator_restored(*restored),
                Event::StartFailed(reason) => panic!("failed to start a replica: {reason}"),
            }
        }
    }

    fn replica_started(&mut self, replica: Replica) {
        tracing::info!(group = %replica.group(), replica = %replica.id(), "replica started");
        if !failpoint(Failpoint::StartedUnapplied) {
            replica.apply_again();
        }
        replica.set_candidacy(self.candidacy());
        if self.groups.has_record(replica.group()) {
            replica.raft().stop_timers();
        }
        if self.tamperlock.quarantine(replica.group()).is_some() {
            replica.update_accept_policy(|intake| intake.snapshots = SnapshotSources::None);
        }
        if replica.group().is_meta() {
            self.tickets.set_meta(&replica);
        } else if !replica.group().is_etcd() {
            replica.proposals().set_tickets(self.tickets.clone());
        }
        self.tamperlock.poll_chain_now(replica.group());
        self.partitions.read_now();
        self.groups.add(replica);
        self.update_etcd_rules();
        if self.cluster.is_removed() {
            // The removal notice arrived while this replica was starting.
            self.groups.shut_down_all();
        }
        self.finish_recovery();
        // An added node serves stale reads once it has read its member record.
        self.maintenance.expire();
        // Notify the other members that this node accepts leadership.
        self.announcer.ping_now();
    }

    /// Runs the periodic work. The order matters: most steps can trigger a ping, and all of them can change the view.
    fn run_periodic_work(&mut self) {
        let now = self.now();
        self.groups.refresh_awake_if_woken();
        if self.maintenance.fires(now, MAINTENANCE_MS) {
            self.tick_bootstrap(now);
            self.find_members(now);
            self.send_targets(now);
            self.start_replicas(now);
            self.maintain_validator();
            self.refresh_metadata();
            self.send_hello_to_new_nodes();
            self.monitor_chains(now);
            self.trim_logs(now);
            self.follow_meta(now);
        }
        self.turn_validator(now);
        self.tick_partitions(now);
        self.coordinate(now);
        self.monitor_disk(now);
        self.monitor_clock(now);
        self.report_clock(now);
        self.monitor_groups(now);
        self.ping_if_due(now);
        self.send_view(now);
        self.send_appends(now);
    }
}
