//! The schema of `maree-db.toml`. The doc comments are the manual: docs/config.md is generated from them.
//!
//! Names carry their unit (`_ms`, `_bytes`, `_max`). Every limit of the node is a setting here.

use serde::{Deserialize, Serialize};

/// All settings; a section each.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The node as a process: where it keeps its data, where it listens.
    pub server: Server,
    /// The cluster that the node belongs to.
    pub cluster: Cluster,
    /// Logs, state machines, memory.
    pub storage: Storage,
    /// Shared-memory rings between the daemons.
    pub ipc: Ipc,
    /// What a request may ask for.
    pub limits: Limits,
    /// The node's own log output.
    pub log: Log,
    /// Encryption of both ports.
    pub tls: Tls,
    /// Who has done what.
    pub audit: Audit,
}

/// `[server]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Server {
    /// Directory of all data; one node owns it at a time.
    pub data_dir: String,
    /// Address that both ports listen on.
    pub listen_addr: String,
    /// Port of the REST API and the console.
    pub rest_port: u16,
    /// Address that peers and clients reach this node by. Without it: a specific `listen_addr`, else the entry of
    /// `peers` that is this machine's, else the source address toward the peers when it is the same for all. On loopback only if
    /// all peers are there.
    pub advertise_addr: Option<String>,
    /// A daemon without a heartbeat for so long is killed and restarted.
    pub hang_limit_ms: u64,
    /// How long a graceful stop may take, after `drain_ms`, before what is left is killed; with more than 20,000 together the unit's
    /// `TimeoutStopSec` has to grow with them.
    pub stop_limit_ms: u64,
    /// How long a node that is asked to stop goes on serving while `/readyz` answers 503, so that load balancers send requests
    /// elsewhere: the interval of their checks times the failures that they count. Only if `/readyz` was polled regularly in the
    /// last minute. Since 0.2.
    pub drain_ms: u64,
    /// Sites whose pages may use the REST API from a browser, as in `["https://app.example"]`, or `["*"]`. Requests of others are refused.
    /// Since 0.2.
    pub origins: Vec<String>,
    /// Whether the list of slow requests has their keys, each up to its last `/`, and the console the borders of partitions. Since 0.2.
    pub show_keys: bool,
    /// Whether each daemon runs in a [sandbox](sandbox.md). Since 0.2.
    pub sandbox: bool,
    /// Further files and directories that daemons may read in their sandboxes, for example for a preloaded library. Since 0.2.
    pub sandbox_reads: Vec<String>,
}
impl Default for Server {
    fn default() -> Self {
        Server {
            data_dir: "/var/lib/mareedb".into(),
            listen_addr: "0.0.0.0".into(),
            rest_port: 8080,
            advertise_addr: None,
            hang_limit_ms: 1000,
            stop_limit_ms: 10_000,
            drain_ms: 5_000,
            origins: Vec::new(),
            show_keys: true,
            sandbox: true,
            sandbox_reads: Vec::new(),
        }
    }
}

/// `[cluster]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cluster {
    /// Whether the node is part of a cluster of several nodes. Absent or false: a cluster of this node alone.
    pub enabled: bool,
    /// The node's name in the cluster; without it the host name.
    pub node_id: Option<String>,
    /// `host:port` of the other nodes' `consensus_port`, the same for all who dial them; this node itself may be listed or not. Only
    /// with `enabled`.
    pub peers: Vec<String>,
    /// Port of gRPC and of the peers; 0, any free one, only for a node alone.
    pub consensus_port: u16,
    /// The smallest number of nodes that form a cluster. With `placement = "spread"` also the number of nodes that hold each partition.
    pub replication_factor: u32,
    /// `"everywhere"`: each member has a replica of each partition. `"spread"`: `replication_factor` of them have. It takes effect when the files of all
    /// members say the same, like `split_bytes`. Since 0.2; how: [partitions](partitions.md).
    pub placement: Placement,
    /// A partition with more bytes of keys and values is split in the middle; 0: never. A transaction whose keys are then in two partitions is refused.
    /// Since 0.2.
    pub split_bytes: u64,
    /// With `placement = "spread"`: the replicas of a node that is away for so long are made anew on others. Since 0.2.
    pub heal_after_ms: u64,
    /// Whether the cluster tolerates nodes that lie. It needs 7 nodes, is the same on all, and cannot be changed once the cluster has formed. Since
    /// 0.2; how: [BFT mode](bft.md).
    pub bft_mode: bool,
    /// Whether nodes on one network segment find each other by multicast DNS, without `peers`. For trusted networks: whoever is on the segment can
    /// be among the nodes that form the cluster. Since 0.2; how: [discovery](discovery.md).
    pub auto_discover: bool,
    /// Only nodes with the same name discover each other, so that several clusters can share a segment. The console shows it, if it is not the default. Since 0.2.
    pub name: String,
    /// Interval of a leader's heartbeats; 0 (since 0.2): half of `election_timeout_min_ms`. An answer that takes longer does not count.
    pub heartbeat_ms: u64,
    /// Shortest time without a leader before an election.
    pub election_timeout_min_ms: u64,
    /// Longest time without a leader before an election; also the leader's lease.
    pub election_timeout_max_ms: u64,
    /// A node whose wall clock is ahead of a majority's by more than this leads nothing (`CLOCK_AHEAD`). In BFT mode 1,000 at most.
    pub max_clock_offset_ms: u64,
}
/// Which nodes have a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Placement {
    /// All members.
    Everywhere,
    /// `cluster.replication_factor` of them.
    Spread,
}

impl Default for Cluster {
    fn default() -> Self {
        Cluster {
            enabled: false,
            node_id: None,
            peers: Vec::new(),
            consensus_port: 7001,
            replication_factor: 3,
            placement: Placement::Everywhere,
            split_bytes: 0,
            heal_after_ms: 600_000,
            bft_mode: false,
            auto_discover: false,
            name: "mareedb".into(),
            heartbeat_ms: 0,
            election_timeout_min_ms: 500,
            election_timeout_max_ms: 1000,
            max_clock_offset_ms: 500,
        }
    }
}
impl Cluster {
    /// Interval of a leader's heartbeats, with the default of `heartbeat_ms` filled in.
    pub fn heartbeat_interval_ms(&self) -> u64 {
        match self.heartbeat_ms {
            0 => self.election_timeout_min_ms / 2,
            set => set,
        }
    }
}

/// `[storage]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Storage {
    /// Storage shards, each with a log of its own: 0 or 1, since in this version all partitions of a node share one.
    pub shards: u32,
    /// Readers; each serves all groups, and goes on with short reads beside up to three long ones.
    pub readers: u32,
    /// Size of a log segment; segments are pre-written and recycled.
    pub segment_bytes: u64,
    /// Bytes of log files kept per shard; older entries are deleted once a snapshot has them. Never more than some 40,000
    /// entries. For a member that is catching up the leader keeps what it lacks: while it gets a snapshot, after that until it
    /// makes no progress for 30 s, and while it acknowledges more slowly than others write. That ends when the log has 32 times
    /// these bytes, or as much as there is data if that is more, or 2,000,000 entries, of which each takes storaged some 150
    /// bytes of memory; and, beyond these bytes, when its files leave less of the disk free than they take.
    pub log_retain_bytes: u64,
    /// Recent log entries kept in memory: so many bytes by storaged, and half of that for each partition by consensusd.
    pub log_cache_bytes: u64,
    /// Applied bytes that may be in memory only; after a crash they are applied again from the log.
    pub unflushed_bytes_max: u64,
    /// Block cache of the state machines. While they are written to, keys take up to half as much again, each with its last value.
    pub cache_bytes: u64,
    /// How long older versions of keys are kept for reads of the past, in logged time; an eighth longer at most. At least 1,000,
    /// and longer than a scan that has to finish beside writes: all its pages are read at one revision.
    pub history_ms: u64,
    /// Data bytes beyond which commands that grow the store are refused; 0: no quota.
    pub quota_bytes: u64,
    /// Bytes of TamperLock's newest leaves that a group keeps, 50 a write. Older writes get no new receipt. At least 65,536.
    pub proofs_bytes: u64,
    /// Time between two seals, for which each node reads all its data: 1,000 or more. 0: only when a seal is asked for, or a new copy needs one.
    pub seal_interval_ms: u64,
    /// A flush that takes longer marks the disk as stalled.
    pub stall_limit_ms: u64,
    /// How the log is written: `io_uring`, by `threads`, or `auto`: over io_uring where the system allows it, else by threads. What that
    /// costs: [containers](containers.md#without-io_uring). Since 0.2.
    pub io: StorageIo,
}
/// How the log is written, as asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StorageIo {
    /// Over io_uring where it is to be had, else by threads.
    Auto,
    /// Over io_uring, or not at all.
    IoUring,
    /// By threads.
    Threads,
}
impl StorageIo {
    /// The word in the configuration file.
    pub fn as_str(self) -> &'static str {
        match self {
            StorageIo::Auto => "auto",
            StorageIo::IoUring => "io_uring",
            StorageIo::Threads => "threads",
        }
    }
}
impl Default for Storage {
    fn default() -> Self {
        Storage {
            shards: 0,
            readers: 1,
            segment_bytes: 16 << 20,
            log_retain_bytes: 32 << 20,
            log_cache_bytes: 16 << 20,
            unflushed_bytes_max: 8 << 20,
            cache_bytes: 32 << 20,
            history_ms: 300_000,
            quota_bytes: 0,
            proofs_bytes: 64 << 20,
            seal_interval_ms: 86_400_000,
            stall_limit_ms: 500,
            io: StorageIo::Auto,
        }
    }
}

/// `[ipc]`: capacities are powers of two.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Ipc {
    /// Each ring of the log lane between consensusd and a storage shard.
    pub log_ring_bytes: u64,
    /// Each ring of the client lane between gatewayd and consensusd.
    pub client_ring_bytes: u64,
    /// Each ring of the peer lane between gatewayd and consensusd.
    pub peer_ring_bytes: u64,
    /// Each ring of the bulk lane between gatewayd and consensusd; one that is set smaller than `peer_ring_bytes` is as large as
    /// that. A quarter of it must hold the largest stored key with its value.
    pub bulk_ring_bytes: u64,
    /// Each ring between gatewayd and a reader thread. A quarter of it must hold the largest stored key with its value.
    pub read_ring_bytes: u64,
}
impl Default for Ipc {
    fn default() -> Self {
        Ipc {
            log_ring_bytes: 16 << 20,
            client_ring_bytes: 16 << 20,
            peer_ring_bytes: 16 << 20,
            bulk_ring_bytes: 8 << 20,
            read_ring_bytes: 16 << 20,
        }
    }
}

/// `[limits]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Longest key; 32,000 at most.
    pub key_bytes_max: u64,
    /// Largest value of a request. Together with `key_bytes_max` no more than `request_bytes_max`, so that 7,340,032 less the key is the
    /// most; `--check` says which rings have to grow with it. Larger values that are stored already stay, and the rings must still hold them.
    pub value_bytes_max: u64,
    /// Largest request, all keys and values together; 7,340,032 at most.
    pub request_bytes_max: u64,
    /// Most operations in a transaction; 4,096 at most.
    pub txn_operations_max: u64,
    /// Most items in one page of a scan; 1,000,000 at most.
    pub page_items_max: u64,
    /// Most bytes in one page of a scan; from 1,024 to 2,097,152.
    pub page_bytes_max: u64,
    /// Client requests in flight on a node; more get OVERLOADED. 1,048,576 at most.
    pub requests_in_flight_max: u64,
    /// While even the fastest request takes longer than this, and four times longer than on a quiet node, fewer are served at
    /// once and more get OVERLOADED; 0: never. 60,000 at most.
    pub queueing_target_ms: u64,
    /// Open client connections on a node, per port; 1,048,576 at most.
    pub connections_max: u64,
    /// Longest `timeout_ms` that a client may ask for; at least 5,000, the default of clients, and 3,600,000 at most. An answer of which a client reads
    /// nothing for so long is given up.
    pub timeout_ms_max: u64,
    /// Live idempotency keys; beyond them new keyed requests get OVERLOADED. 4,294,967,296 at most.
    pub idempotency_keys_max: u64,
    /// How long an idempotency key is kept, in logged time; at least twice `timeout_ms_max`, and 86,400,000 at most.
    pub idempotency_ttl_ms: u64,
    /// How long an unused gateway session is kept, in logged time; at least 120,000 and twice `timeout_ms_max`, and 86,400,000 at most.
    pub session_ttl_ms: u64,
    /// Watches on a node, waits for locks included; more get OVERLOADED. 1,048,576 at most. Since 0.2.
    pub watches_max: u64,
}
impl Default for Limits {
    fn default() -> Self {
        Limits {
            key_bytes_max: 4 << 10,
            value_bytes_max: 1536 << 10,
            request_bytes_max: 2 << 20,
            txn_operations_max: 128,
            page_items_max: 10_000,
            page_bytes_max: 1 << 20,
            requests_in_flight_max: 4096,
            queueing_target_ms: 100,
            connections_max: 4096,
            timeout_ms_max: 60_000,
            idempotency_keys_max: 1_000_000,
            idempotency_ttl_ms: 300_000,
            session_ttl_ms: 600_000,
            watches_max: 20_000,
        }
    }
}

/// `[log]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Log {
    /// `error`, `warn`, `info`, `debug`, `off`, or a filter such as `warn,consensusd=debug`; parts that a filter does not name
    /// log at `info`. `trace` is `debug` in released executables. At most 1,024 bytes.
    pub level: String,
    /// `text` or `json`.
    pub format: String,
}
impl Default for Log {
    fn default() -> Self {
        Log { level: "info".into(), format: "text".into() }
    }
}

/// `[tls]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Tls {
    /// `off`; `permissive`: both ports take connections with and without TLS; `required`: only health checks are answered without. Since 0.2, like all
    /// of this section; how: [TLS](tls.md).
    pub mode: TlsMode,
    /// The node's key, its certificate and the CAs, in one PEM file. A new one is in use within two seconds.
    pub file: String,
    /// Another key with its certificate, which clients are shown; for example of a CA that browsers know.
    pub public_file: Option<String>,
}

/// Which connections a node takes and makes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TlsMode {
    /// Plain ones.
    #[default]
    Off,
    /// Both.
    Permissive,
    /// Encrypted ones.
    Required,
}

impl TlsMode {
    /// The word in the configuration file.
    pub fn as_str(self) -> &'static str {
        match self {
            TlsMode::Off => "off",
            TlsMode::Permissive => "permissive",
            TlsMode::Required => "required",
        }
    }
}

impl Default for Tls {
    fn default() -> Self {
        Tls { mode: TlsMode::Off, file: "/etc/mareedb/node.pem".into(), public_file: None }
    }
}

/// `[audit]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Audit {
    /// The [audit log](audit.md). Without it: `/var/log/mareedb/audit.jsonl` under the unit, else the node's own log. Since 0.2, like all of this section.
    pub file: Option<String>,
    /// Reads and writes of keys with one of these prefixes are logged, too.
    pub prefixes: Vec<String>,
    /// Whether a request that is to be logged is refused while `file` cannot be written.
    pub strict: bool,
}
