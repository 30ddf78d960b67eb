//! The plan of a run. Its settings and fault kinds are generated from the seed, so that each seed stresses something
//! different.

use crate::bft::Faulty;
use crate::discovery;
use crate::early_loss::EarlyLoss;
use crate::partitions::Partitioned;
use crate::snapshots::Schedule;
use mareedb_config::Config;
use mareedb_consensusd::bft::byzantine::Misbehaviour;
use mareedb_history::Random;
use mareedb_ipc::{RingSizes, Topology};
use std::path::Path;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// One daemon of a node is killed. The rings survive.
    Daemon,
    /// Two or three daemons of a node are killed, simultaneously or in quick succession.
    Daemons,
    /// A whole node is killed with its supervisor, so that the rings are lost.
    Node,
    /// Most or all nodes are killed.
    Nodes,
    /// The rings between consensusd and storaged are replaced, and both daemons are restarted.
    Rings,
    /// Some daemons of a node are paused for a while.
    Pause,
    /// The network is partitioned into two sides.
    Partition,
    /// One direction between two nodes is cut.
    OneWay,
    /// The leader is isolated.
    LeaderCutOff,
    /// The leader is isolated, and responses reach it late, when another node may already be the leader.
    LateResponses,
    /// No node can connect to the leader, but the leader can still connect to others.
    LeaderUnreachable,
    /// The leader is isolated, and its address refuses connections, so that the other nodes ignore its lease.
    LeaseBroken,
    /// Most nodes are killed right after the next election.
    AfterElection,
    /// consensusd is killed, and storaged is killed as soon as the restarted consensusd has loaded its state.
    StorageAtStart,
    /// A node is repeatedly isolated and reconnected.
    Flapping,
    /// One direction between two nodes is slow.
    Slow,
    /// Connections are reset.
    Reset,
    /// A node's disk stalls.
    DiskStall,
    /// A wall clock jumps.
    Clock,
    /// Leadership is transferred on request.
    Transfer,
    /// A node's disk fails: the node is lost for the rest of the run.
    DiskFailure,
    /// A bit flips on the disk of a restarted node, which may be lost for the rest of the run.
    BitRot,
    /// A node's disk is full for a while.
    DiskFull,
    /// In BFT mode, a node restarts with an older copy of its disk.
    OldDisk,
    /// In BFT mode, messages from honest nodes to one node are delayed, but those from Byzantine nodes are not.
    Eclipse,
}

/// All kinds of faults, with their weights.
const KINDS: [(Kind, u64); 23] = [
    (Kind::Daemon, 12),
    (Kind::Daemons, 6),
    (Kind::Node, 8),
    (Kind::Nodes, 3),
    (Kind::Rings, 3),
    (Kind::Pause, 6),
    (Kind::Partition, 4),
    (Kind::OneWay, 4),
    (Kind::LeaderCutOff, 5),
    (Kind::LateResponses, 5),
    (Kind::LeaderUnreachable, 3),
    (Kind::LeaseBroken, 5),
    (Kind::AfterElection, 3),
    (Kind::StorageAtStart, 3),
    (Kind::Flapping, 2),
    (Kind::Slow, 4),
    (Kind::Reset, 4),
    (Kind::DiskStall, 5),
    (Kind::Clock, 3),
    (Kind::Transfer, 4),
    (Kind::DiskFailure, 1),
    (Kind::BitRot, 1),
    (Kind::DiskFull, 2),
];

/// Timing for quick elections. See [`Plan::timing_ms`].
const QUICK_MS: (u64, u64, u64) = (100, 300, 400);

/// The delay of a high-latency link, which gives an average round trip of 136 ms.
const LONG_DELAY_US: u64 = 40_000;
/// A log retention so short that a lagging follower soon needs a snapshot.
const RETAIN_BYTES_MIN: u64 = 48 << 10;

/// The characteristics of the links between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NetworkProfile {
    /// Low latency.
    LowLatency,
    /// High latency, as across half a continent.
    HighLatency,
    /// Low bandwidth.
    LowBandwidth,
}

impl NetworkProfile {
    fn of(rng: &mut Random) -> NetworkProfile {
        match rng.below(100) {
            0..10 => NetworkProfile::HighLatency,
            10..16 => NetworkProfile::LowBandwidth,
            _ => NetworkProfile::LowLatency,
        }
    }

    /// Returns `narrow` for low-bandwidth links, and `other` otherwise.
    fn narrow_or<T>(self, narrow: T, other: T) -> T {
        if self == NetworkProfile::LowBandwidth { narrow } else { other }
    }
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Number of nodes.
    pub nodes: usize,
    /// Duration of the fault phase, in seconds.
    pub faulty_s: u64,
    /// Mean time between faults, in milliseconds.
    pub gap_ms: u64,
    /// The enabled fault kinds, each repeated according to its weight.
    pub kinds: Vec<Kind>,
    /// Number of clients.
    pub clients: usize,
    /// Mean time between a client's operations, in milliseconds.
    pub think_ms: u64,
    /// Number of clients that share a session, which is also its maximum number of concurrent requests.
    pub clients_per_session: usize,
    /// Number of keys.
    pub keys: usize,
    /// Number of padding bytes in each value.
    pub value_bytes: usize,
    /// The heartbeat interval and the minimum and maximum election timeouts, in milliseconds. The maximum is also the
    /// leader lease.
    pub timing_ms: (u64, u64, u64),
    /// Mean delay of a frame, in microseconds.
    pub delay_us: u64,
    /// The transmission time per byte, in nanoseconds.
    pub byte_ns: u64,
    /// Set if the nodes start as a release that uses format level 0, and the operator upgrades them. It tells for each
    /// initial member whether it is upgraded late.
    pub migration: Option<Vec<bool>>,
    /// Mean time of a durable write, in microseconds.
    pub write_us: u64,
    /// The drift of each node's monotonic clock, in parts per million.
    pub drift_ppm: Vec<i64>,
    /// The ring size of the client and peer channels. It is small enough that the rings occasionally fill up.
    pub ring_bytes: u64,
    /// The ring size of the log channel. As in every valid configuration, a snapshot chunk must fit in a quarter of it.
    pub log_bytes: u64,
    /// The ring size of the bulk channel. A snapshot chunk must fit in a quarter of it.
    pub bulk_bytes: u64,
    /// The size of a log segment.
    pub segment_bytes: u64,
    /// `storage.log_retain_bytes`.
    pub retain_bytes: u64,
    /// `storage.log_cache_bytes`.
    pub cache_bytes: u64,
    /// Whether old versions are garbage-collected during the run.
    pub collects: bool,
    /// Whether there are no faults at all.
    pub fault_free: bool,
    /// Nodes that are lost while the cluster forms.
    pub loss: Option<EarlyLoss>,
    /// The start time of each node in nanoseconds, if the nodes use discovery. Otherwise they start together, with
    /// configured peers.
    pub joins_ns: Option<Vec<u64>>,
    /// Number of nodes that are not initial members. See [`crate::operator`].
    pub spares: usize,
    /// Whether the operator finishes by adding a node while a member is down, and making that node the leader (MEM-2).
    pub ends_with_unknown_leader: bool,
    /// In runs with tampering, the node that is never tampered with and never loses its disk. See [`crate::tamper`].
    pub honest: Option<usize>,
    /// `storage.proofs_bytes`. The value 0 is below the configurable minimum, and makes even a short run prune leaves.
    pub proofs_bytes: u64,
    /// `storage.seal_interval_ms`.
    pub seal_interval_ms: u64,
    /// The faulty nodes, in BFT mode. See [`crate::bft`].
    pub bft: Option<Faulty>,
    /// The partition settings, if partitions are split and moved. See [`crate::partitions`].
    pub partitions: Option<Partitioned>,
    /// The snapshot installation that is staged, if any. See [`crate::snapshots`].
    pub snapshot: Option<Schedule>,
}

impl Plan {
    /// Generates the plan for a seed.
    pub fn of(seed: u64) -> Plan {
        let mut rng = Random::of(seed, 10);
        let nodes = if rng.chance(750) { 3 } else { 5 };
        // Runs with a few fault kinds find more bugs than runs with all of them.
        let share = *rng.pick(&[200, 400, 700, 1000]);
        let mut kinds = Vec::new();
        for (kind, weight) in KINDS {
            if rng.chance(share) {
                kinds.extend(std::iter::repeat_n(kind, usize::try_from(weight).expect("weights are small")));
            }
        }
        if kinds.is_empty() {
            kinds = vec![Kind::Daemon, Kind::Node];
        }
        let network = NetworkProfile::of(&mut rng);
        if network == NetworkProfile::LowBandwidth {
            kinds = vec![Kind::Daemon, Kind::Reset, Kind::Transfer];
        }
        // Late responses rarely expose a bug when mixed with other faults, and never with longer election timeouts.
        let late = network == NetworkProfile::LowLatency && rng.chance(150);
        if late {
            kinds = vec![Kind::LateResponses];
        }
        // Use a separate random stream, so that existing plans do not change.
        let spares = 2 * usize::from(network == NetworkProfile::LowLatency && Random::of(seed, 12).chance(300));
        let mut chains = Random::of(seed, 15);
        let large_drift = rng.chance(300);
        let drift = if large_drift { 50_000 } else { 200 };
        let mut plan = Plan {
            nodes,
            bft: None,
            partitions: None,
            snapshot: None,
            spares,
            ends_with_unknown_leader: spares > 0 && Random::of(seed, 25).chance(100),
            honest: chains.chance(300).then(|| chains.index(nodes)),
            proofs_bytes: *chains.pick(&[0, 64 << 20]),
            seal_interval_ms: *chains.pick(&[0, 1_000, 10_000, 86_400_000]),
            faulty_s: rng.within(20..90),
            gap_ms: match *rng.pick(&[300, 1_000, 3_000, 6_000]) {
                _ if late => 2_000,
                any => network.narrow_or(6_000, any),
            },
            kinds,
            clients: network.narrow_or(2, rng.index(4) + 2),
            think_ms: network.narrow_or(2_000, *rng.pick(&[40, 150, 500, 1_500])),
            keys: rng.index(5) + 2,
            // On a low-bandwidth link, sending a value of this size takes longer than an election timeout.
            value_bytes: network.narrow_or(25_000, *rng.pick(&[0, 0, 100, 2_000])),
            // Choose between the default, quick elections, and a lease that outlasts most elections.
            timing_ms: match network {
                NetworkProfile::LowLatency if late => QUICK_MS,
                NetworkProfile::LowLatency => *rng.pick(&[(0, 500, 1000), QUICK_MS, (100, 300, 2000)]),
                _ => (0, 500, 1000),
            },
            delay_us: match network {
                NetworkProfile::HighLatency => LONG_DELAY_US,
                _ => *rng.pick(&[50, 200, 1_000, 10_000]),
            },
            byte_ns: network.narrow_or(30_000, 0),
            migration: rng.chance(150).then(|| (0..nodes).map(|_| rng.chance(500)).collect()).filter(|_| spares > 0),
            write_us: *rng.pick(&[50, 300, 2_000, 15_000]),
            drift_ppm: (0..nodes).map(|_| rng.below(2 * drift + 1).cast_signed() - drift.cast_signed()).collect(),
            ring_bytes: network.narrow_or(256 << 10, *rng.pick(&[32 << 10, 64 << 10, 256 << 10])),
            log_bytes: *rng.pick(&[512 << 10, 1 << 20]),
            bulk_bytes: *rng.pick(&[512 << 10, 1 << 20]),
            segment_bytes: *rng.pick(&[512 << 10, 1 << 20]),
            retain_bytes: *rng.pick(&[RETAIN_BYTES_MIN, 256 << 10, 8 << 20]),
            cache_bytes: *rng.pick(&[2 << 10, 64 << 10, 4 << 20]),
            collects: Random::of(seed, 14).chance(500),
            fault_free: rng.chance(20),
            loss: EarlyLoss::of(seed, nodes),
            // On low-bandwidth links, a minority may be isolated for so long that the others form a cluster without it.
            joins_ns: discovery::start_times(seed, nodes).filter(|_| network != NetworkProfile::LowBandwidth),
            clients_per_session: *rng.pick(&[1, 1, 2, 3]),
        };
        plan.honest = plan.honest.filter(|_| !plan.fault_free);
        if plan.honest.is_some() {
            // Use short logs, so that snapshots propagate divergences and rebuilds must finish within the retained log.
            plan.retain_bytes = RETAIN_BYTES_MIN;
        }
        if plan.spares > 0 {
            // The operator also wipes disks, and the cluster cannot tolerate further losses.
            let loses_disk = |kind: &Kind| matches!(kind, Kind::DiskFailure | Kind::BitRot);
            plan.kinds.retain(|kind| !loses_disk(kind));
            plan.kinds.push(Kind::Daemon);
        }
        plan
    }

    /// Returns the percentage of faults that are of these kinds.
    pub fn share_of(&self, kinds: &[Kind]) -> usize {
        100 * self.kinds.iter().filter(|kind| kinds.contains(kind)).count() / self.kinds.len()
    }

    /// Returns a node's Byzantine behaviour, if it has one.
    pub fn misbehaviour(&self, node: usize) -> Option<Misbehaviour> {
        self.bft.as_ref()?.misbehaviour(node)
    }

    /// Returns whether the run concentrates on transactions across partitions.
    pub fn is_about_transactions(&self) -> bool {
        self.partitions.is_some_and(|it| it.is_about_transactions)
    }

    /// Returns whether the hazards of transactions across partitions are staged.
    pub fn stages_hazards(&self) -> bool {
        self.partitions.is_some_and(|it| it.stages_hazards)
    }

    /// Returns whether the run starts with the scenario of [`crate::missed_split`].
    pub fn stages_missed_split(&self) -> bool {
        self.partitions.is_some_and(|it| it.stages_missed_split)
    }

    /// Returns the total number of nodes, including spares.
    pub fn machines(&self) -> usize {
        self.nodes + self.spares
    }

    /// Returns the multiplier for all timeouts. Everything is slower on low-bandwidth links, and the three BFT voting
    /// steps are slow on high-latency links.
    pub fn timeout_factor(&self) -> u64 {
        let is_far = self.bft.is_some() && self.delay_us >= LONG_DELAY_US;
        if self.byte_ns > 0 || is_far { 4 } else { 1 }
    }

    /// Returns the number and sizes of a node's rings.
    pub fn topology(&self) -> Topology {
        let ring = self.ring_bytes;
        Topology {
            shards: self.partitions.map_or(1, |it| it.shards),
            readers: 1,
            workers: 0,
            sizes: RingSizes {
                log: self.log_bytes,
                client: ring,
                peer: ring,
                // The bulk channel also carries appends.
                bulk: self.bulk_bytes.max(ring),
                read: 4096,
                may_retain_memory: true,
            },
        }
    }

    /// Returns the configuration of a node that stores its trees in `dir`.
    pub fn config(&self, node: usize, dir: &Path) -> Config {
        let mut config = Config::default();
        config.server.advertise_addr = Some(host(node));
        config.server.data_dir = dir.display().to_string();
        config.cluster.enabled = true;
        config.cluster.bft_mode = self.bft.is_some();
        config.cluster.node_id = Some(format!("node{}", node + 1));
        config.cluster.peers = (0..self.nodes).map(addr).collect();
        (config.cluster.heartbeat_ms, config.cluster.election_timeout_min_ms, config.cluster.election_timeout_max_ms) =
            self.timing_ms;
        config.storage.segment_bytes = self.segment_bytes;
        config.storage.log_retain_bytes = self.retain_bytes;
        config.storage.log_cache_bytes = self.cache_bytes;
        config.storage.unflushed_bytes_max = 1 << 20;
        config.storage.cache_bytes = 1 << 20;
        config.storage.proofs_bytes = self.proofs_bytes;
        config.storage.seal_interval_ms = self.seal_interval_ms;
        if self.collects {
            config.storage.history_ms = 2_000;
        }
        if let Some(partitions) = self.partitions {
            partitions.configure(&mut config);
        }
        config.ipc.log_ring_bytes = self.log_bytes;
        config.ipc.client_ring_bytes = self.ring_bytes;
        config.ipc.peer_ring_bytes = self.ring_bytes;
        config.ipc.bulk_ring_bytes = self.bulk_bytes;
        config
    }
}

/// Returns the IP address for an address index.
pub fn host(addr_index: usize) -> String {
    format!("127.0.0.{}", addr_index + 1)
}

/// Returns the `ip:port` for an address index.
pub fn addr(addr_index: usize) -> String {
    format!("{}:7001", host(addr_index))
}
