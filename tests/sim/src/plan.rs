//! The plan of a run: settings and kinds of faults, drawn from the seed, so that each seed stresses something else.

use crate::bft::Faulty;
use crate::discovery;
use crate::early_loss::EarlyLoss;
use crate::partitions::Partitioned;
use mareedb_config::Config;
use mareedb_consensusd::bft::byzantine::Lie;
use mareedb_history::Random;
use mareedb_ipc::{RingSizes, Topology};
use std::path::Path;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// One daemon of a node is killed; the rings stay.
    Daemon,
    /// Two or three daemons of a node are killed, at once or shortly after each other.
    Daemons,
    /// A whole node is killed with its supervisor, so that the rings are lost.
    Node,
    /// Most nodes or all are killed.
    Nodes,
    /// The rings between consensusd and storaged are replaced, and both restarted.
    Rings,
    /// Daemons of a node stand still for a while.
    Pause,
    /// The cluster falls into two parts.
    Partition,
    /// One direction between two nodes is cut.
    OneWay,
    /// The leader is cut off.
    LeaderCutOff,
    /// The leader is cut off, and responses to it arrive late, when another node may lead already.
    LateResponses,
    /// No node can connect to the leader any more, which can still connect to others.
    LeaderUnreachable,
    /// The leader is cut off, and consensusd of the others is restarted, so that they forget the lease.
    LeaseForgotten,
    /// Most nodes are killed right after the next election.
    AfterElection,
    /// consensusd is killed, and storaged as soon as the next run has its state.
    StorageAtStart,
    /// A node is cut off and healed several times.
    Flapping,
    /// One direction between two nodes is slow.
    Slow,
    /// Connections are reset.
    Reset,
    /// A node's disk stalls.
    DiskStall,
    /// A wall clock jumps.
    Clock,
    /// Leadership is handed over on request.
    Transfer,
    /// A node's disk fails: the node is lost for the rest of the run.
    DiskFailure,
    /// A bit flips on the disk of a restarted node, which may be lost for the rest of the run.
    BitRot,
    /// A node's disk is full for a while.
    DiskFull,
    /// In BFT mode a node comes back on an older copy of its disk.
    OldDisk,
    /// In BFT mode a node hears the honest ones late, and the liars at once.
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
    (Kind::LeaseForgotten, 5),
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

/// Quick elections, see [`Plan::timing_ms`].
const QUICK_MS: (u64, u64, u64) = (100, 300, 400);

/// The delay of a long line: 136 ms for a round trip, on average.
const LONG_DELAY_US: u64 = 40_000;
/// With so short a log a follower soon needs a snapshot.
const RETAIN_BYTES_MIN: u64 = 48 << 10;

/// The lines between the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Line {
    /// Little delay.
    Short,
    /// Much delay, as over half a continent.
    Long,
    /// Little bandwidth.
    Narrow,
}

impl Line {
    fn of(rng: &mut Random) -> Line {
        match rng.below(100) {
            0..10 => Line::Long,
            10..16 => Line::Narrow,
            _ => Line::Short,
        }
    }

    /// `narrow` for a narrow line, otherwise `other`.
    fn narrow_or<T>(self, narrow: T, other: T) -> T {
        if self == Line::Narrow { narrow } else { other }
    }
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Number of nodes.
    pub nodes: usize,
    /// Seconds with faults.
    pub faulty_s: u64,
    /// Mean time between faults, in milliseconds.
    pub gap_ms: u64,
    /// Kinds of faults, each as often as its weight says.
    pub kinds: Vec<Kind>,
    /// Number of clients.
    pub clients: usize,
    /// Mean time between a client's operations, in milliseconds.
    pub think_ms: u64,
    /// Clients that share a session, which has as many requests at once.
    pub clients_per_session: usize,
    /// Number of keys.
    pub keys: usize,
    /// Bytes by which values are padded.
    pub value_bytes: usize,
    /// Heartbeat, shortest election timeout, longest one which is also the lease, in milliseconds.
    pub timing_ms: (u64, u64, u64),
    /// Mean delay of a frame, in microseconds.
    pub delay_us: u64,
    /// How long a connection takes for a byte, in nanoseconds.
    pub byte_ns: u64,
    /// Which nodes behave as release 0.1. With [`Plan::spares`] the operator upgrades them.
    pub old: Vec<bool>,
    /// Mean time of a durable write, in microseconds.
    pub write_us: u64,
    /// By how much each node's monotonic clock runs too fast, in millionths.
    pub drift_ppm: Vec<i64>,
    /// Bytes of the rings of client and peer lane: so small that they are full now and then.
    pub ring_bytes: u64,
    /// Bytes of the log lane's rings. A part of a snapshot must fit a quarter, as in every valid configuration.
    pub log_bytes: u64,
    /// Bytes of the bulk lane's rings, with the same condition.
    pub bulk_bytes: u64,
    /// Bytes of a segment.
    pub segment_bytes: u64,
    /// `storage.log_retain_bytes`.
    pub retain_bytes: u64,
    /// `storage.log_cache_bytes`.
    pub cache_bytes: u64,
    /// Whether old versions are collected during the run.
    pub collects: bool,
    /// Whether there are no faults at all.
    pub calm: bool,
    /// Nodes that are lost while the cluster forms.
    pub loss: Option<EarlyLoss>,
    /// When each node is started, in nanoseconds, if they discover each other; `None`: all at once, with each other in their files.
    pub joins_ns: Option<Vec<u64>>,
    /// Nodes that are no members at first, see [`crate::operator`].
    pub spares: usize,
    /// Whether the operator's last change is a new leader whose addition one member has missed (MEM-2).
    pub ends_with_unknown_leader: bool,
    /// If replicas are tampered with, the node that never is and that keeps its disk, see [`crate::tamper`].
    pub honest: Option<usize>,
    /// `storage.proofs_bytes`. 0 is less than a file may set: with it even a short run prunes leaves.
    pub proofs_bytes: u64,
    /// `storage.seal_interval_ms`.
    pub seal_interval_ms: u64,
    /// Set in BFT mode, see [`crate::bft`].
    pub bft: Option<Faulty>,
    /// Set if partitions are split and moved, see [`crate::partitions`].
    pub partitions: Option<Partitioned>,
}

impl Plan {
    /// Draws the plan of a seed.
    pub fn of(seed: u64) -> Plan {
        let mut rng = Random::of(seed, 10);
        let nodes = if rng.chance(750) { 3 } else { 5 };
        // Runs with a few kinds of faults find more than runs with all of them.
        let share = *rng.pick(&[200, 400, 700, 1000]);
        let mut kinds = Vec::new();
        for (kind, weight) in KINDS {
            if rng.chance(share) {
                kinds.extend(std::iter::repeat_n(kind, usize::try_from(weight).expect("a small number")));
            }
        }
        if kinds.is_empty() {
            kinds = vec![Kind::Daemon, Kind::Node];
        }
        let line = Line::of(&mut rng);
        if line == Line::Narrow {
            kinds = vec![Kind::Daemon, Kind::Reset, Kind::Transfer];
        }
        // Late responses seldom show anything among other faults, and never with longer elections.
        let late = line == Line::Short && rng.chance(150);
        if late {
            kinds = vec![Kind::LateResponses];
        }
        // Drawn by itself, so that the other plans stay as they were.
        let spares = 2 * usize::from(line == Line::Short && Random::of(seed, 12).chance(300));
        let mut chains = Random::of(seed, 15);
        let wild = rng.chance(300);
        let drift = if wild { 50_000 } else { 200 };
        let mut plan = Plan {
            nodes,
            bft: None,
            partitions: None,
            spares,
            ends_with_unknown_leader: spares > 0 && Random::of(seed, 25).chance(100),
            honest: chains.chance(300).then(|| chains.index(nodes)),
            proofs_bytes: *chains.pick(&[0, 64 << 20]),
            seal_interval_ms: *chains.pick(&[0, 1_000, 10_000, 86_400_000]),
            faulty_s: rng.within(20..90),
            gap_ms: match *rng.pick(&[300, 1_000, 3_000, 6_000]) {
                _ if late => 2_000,
                any => line.narrow_or(6_000, any),
            },
            kinds,
            clients: line.narrow_or(2, rng.index(4) + 2),
            think_ms: line.narrow_or(2_000, *rng.pick(&[40, 150, 500, 1_500])),
            keys: rng.index(5) + 2,
            // Over a narrow line such a value takes longer than an election timeout.
            value_bytes: line.narrow_or(25_000, *rng.pick(&[0, 0, 100, 2_000])),
            // The default; quick elections; a lease that outlasts most elections.
            timing_ms: match line {
                Line::Short if late => QUICK_MS,
                Line::Short => *rng.pick(&[(0, 500, 1000), QUICK_MS, (100, 300, 2000)]),
                _ => (0, 500, 1000),
            },
            delay_us: match line {
                Line::Long => LONG_DELAY_US,
                _ => *rng.pick(&[50, 200, 1_000, 10_000]),
            },
            byte_ns: line.narrow_or(30_000, 0),
            old: {
                let mixed = rng.chance(150);
                (0..nodes).map(|_| mixed && rng.chance(500)).collect()
            },
            write_us: *rng.pick(&[50, 300, 2_000, 15_000]),
            drift_ppm: (0..nodes).map(|_| rng.below(2 * drift + 1).cast_signed() - drift.cast_signed()).collect(),
            ring_bytes: line.narrow_or(256 << 10, *rng.pick(&[32 << 10, 64 << 10, 256 << 10])),
            log_bytes: *rng.pick(&[512 << 10, 1 << 20]),
            bulk_bytes: *rng.pick(&[512 << 10, 1 << 20]),
            segment_bytes: *rng.pick(&[512 << 10, 1 << 20]),
            retain_bytes: *rng.pick(&[RETAIN_BYTES_MIN, 256 << 10, 8 << 20]),
            cache_bytes: *rng.pick(&[2 << 10, 64 << 10, 4 << 20]),
            collects: Random::of(seed, 14).chance(500),
            calm: rng.chance(20),
            loss: EarlyLoss::of(seed, nodes),
            // Over a narrow line a minority may be cut off for so long that the others do without it.
            joins_ns: discovery::joining(seed, nodes).filter(|_| line != Line::Narrow),
            clients_per_session: *rng.pick(&[1, 1, 2, 3]),
        };
        plan.honest = plan.honest.filter(|_| !plan.calm);
        if plan.honest.is_some() {
            // Snapshots pass odd outcomes on, and copies have to end within short logs.
            plan.retain_bytes = RETAIN_BYTES_MIN;
        }
        if plan.spares > 0 {
            // The operator loses disks, too, and more than that no cluster bears.
            let loses_disk = |kind: &Kind| matches!(kind, Kind::DiskFailure | Kind::BitRot);
            plan.kinds.retain(|kind| !loses_disk(kind));
            plan.kinds.push(Kind::Daemon);
            plan.old.resize(plan.machines(), false);
        }
        plan
    }

    /// Percentage of the faults that are of these kinds.
    pub fn share_of(&self, kinds: &[Kind]) -> usize {
        100 * self.kinds.iter().filter(|kind| kinds.contains(kind)).count() / self.kinds.len()
    }

    /// How a node lies.
    pub fn lie(&self, node: usize) -> Option<Lie> {
        self.bft.as_ref()?.lie(node)
    }

    /// Number of all nodes, members or not.
    pub fn machines(&self) -> usize {
        self.nodes + self.spares
    }

    /// Factor of all time limits: everything takes longer over a narrow line, and so do three steps of votes over a long one.
    pub fn patience(&self) -> u64 {
        let is_far = self.bft.is_some() && self.delay_us >= LONG_DELAY_US;
        if self.byte_ns > 0 || is_far { 4 } else { 1 }
    }

    /// Number and sizes of the rings of a node.
    pub fn topology(&self) -> Topology {
        let ring = self.ring_bytes;
        Topology {
            shards: 1,
            readers: 1,
            sizes: RingSizes {
                log: self.log_bytes,
                client: ring,
                peer: ring,
                // The bulk lane carries appends, too.
                bulk: self.bulk_bytes.max(ring),
                read: 4096,
                may_keep: true,
            },
        }
    }

    /// The configuration of a node, whose trees are in `dir`.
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

/// The address by number.
pub fn host(place: usize) -> String {
    format!("127.0.0.{}", place + 1)
}

/// `ip:port` at which a node is dialled.
pub fn addr(place: usize) -> String {
    format!("{}:7001", host(place))
}
