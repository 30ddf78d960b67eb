//! The schema of `maree-db.toml`. The doc comments are written for operators, because docs/config.md is generated from
//! them.
//!
//! Names end in their unit or kind (`_ms`, `_bytes`, `_max`). Every limit of the node is a setting here.

use serde::{Deserialize, Serialize};

/// The configuration of a node, with one field per section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Process settings, such as the data directory and listen address.
    pub server: Server,
    /// The cluster that the node belongs to.
    pub cluster: Cluster,
    /// Log, state machine and cache settings.
    pub storage: Storage,
    /// Shared-memory rings between the daemons.
    pub ipc: Ipc,
    /// Limits on client requests.
    pub limits: Limits,
    /// Logging settings.
    pub log: Log,
    /// Who may use the cluster without credentials.
    pub security: Security,
    /// TLS settings for all ports.
    pub tls: Tls,
    /// Audit log settings.
    pub audit: Audit,
    /// The etcd v3 API.
    pub etcd: Etcd,
}

/// `[server]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Server {
    /// Directory in which the node stores all its data. Only one node can use a directory at a time.
    pub data_dir: String,
    /// IP address on which all ports listen.
    pub listen_addr: String,
    /// Port of the REST API and the console.
    pub rest_port: u16,
    /// IP address that peers and clients use to reach this node. If unset, the node uses `listen_addr` unless it is a
    /// wildcard, then this machine's entry in `peers`, then the source address of the route to the peers if it is the
    /// same for all of them. A loopback address is allowed only if all peers are on loopback.
    pub advertise_addr: Option<String>,
    /// Time without a heartbeat after which a daemon is killed and restarted. Time spent waiting for a CPU extends it,
    /// but not beyond one minute.
    pub hang_limit_ms: u64,
    /// Time allowed for a graceful shutdown after `drain_ms`. Daemons that are still running are then killed. If the
    /// two settings add up to more than 20,000, increase `TimeoutStopSec` in the systemd unit accordingly.
    pub stop_limit_ms: u64,
    /// Time for which a stopping node keeps serving while `/readyz` returns 503, so that load balancers can redirect
    /// traffic. Set it to their health check interval multiplied by their failure threshold. Applies only if `/readyz`
    /// was polled regularly in the last minute.
    pub drain_ms: u64,
    /// Origins that may call the REST API and the etcd API from a browser (CORS), such as `["https://app.example"]` or
    /// `["*"]`. Other origins are rejected, except for [etcd calls with a token](etcd.md#browsers).
    pub origins: Vec<String>,
    /// Whether callers with the `monitor` privilege see the keys of slow requests (up to their last `/`), and partition
    /// boundaries in the console.
    pub show_keys: bool,
    /// Whether each daemon runs in a [sandbox](sandbox.md).
    pub sandbox: bool,
    /// Additional files and directories that sandboxed daemons may read, for example for a preloaded library.
    pub sandbox_reads: Vec<String>,
    /// Number of threads that serve clients. 0 selects it from the [available cores and limits](threads.md).
    pub gateway_workers: u32,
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
            gateway_workers: 0,
        }
    }
}

/// `[cluster]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cluster {
    /// Whether the node is part of a multi-node cluster. If false or unset, it runs as a single-node cluster.
    pub enabled: bool,
    /// Name of this node in the cluster. Defaults to the host name at the time when the node forms or joins a cluster.
    pub node_id: Option<String>,
    /// Addresses of the other nodes as `host:port`, where the port is their `consensus_port`. Each address must be the
    /// same from every node. Listing this node is optional. Requires `enabled`.
    pub peers: Vec<String>,
    /// Port for gRPC clients and peer traffic. 0 selects any free port and is allowed only on a standalone node.
    pub consensus_port: u16,
    /// Minimum number of nodes needed to form a cluster. With `placement = "spread"`, also the number of replicas of
    /// each partition.
    pub replication_factor: u32,
    /// Replica placement. With `"everywhere"`, every member holds every partition. With `"spread"`, each partition is
    /// held by `replication_factor` members. Like `split_bytes`, it takes effect once all members are configured with
    /// the same value. See [partitions](partitions.md).
    pub placement: Placement,
    /// Total size of keys and values above which a partition is split in half. 0 disables automatic splits. After a
    /// split, transactions whose keys span two partitions are slower.
    pub split_bytes: u64,
    /// Time for which a node may be offline before its replicas are recreated on other nodes. Applies only with
    /// `placement = "spread"`.
    pub heal_after_ms: u64,
    /// The rack or data centre of this node. Voters are spread over [zones](partitions.md#zones). A node without one
    /// counts as a zone of its own.
    pub zone: Option<String>,
    /// Whether the cluster tolerates Byzantine nodes. Requires at least 7 nodes, must be the same on all of them, and
    /// cannot be changed once the cluster has formed. See [BFT mode](bft.md).
    pub bft_mode: bool,
    /// Whether nodes on the same network segment discover each other through multicast DNS, without `peers`. Use it
    /// only on trusted networks, because any host on the segment can become an initial member. See
    /// [discovery](discovery.md).
    pub auto_discover: bool,
    /// Name of the cluster. Nodes discover each other only if their cluster names match, so several clusters can share
    /// a network segment. The console shows the name unless it is the default.
    pub name: String,
    /// Interval between leader heartbeats. Heartbeat responses that take longer are ignored. 0 means half
    /// of `election_timeout_min_ms`.
    pub heartbeat_ms: u64,
    /// Minimum time without contact with a leader before a node starts an election.
    pub election_timeout_min_ms: u64,
    /// Maximum time without contact with a leader before a node starts an election. Also the duration of the leader
    /// lease.
    pub election_timeout_max_ms: u64,
    /// Maximum tolerated clock offset. A node whose wall clock is further ahead of the majority cannot be a leader
    /// (`CLOCK_AHEAD`). At most 1,000 in BFT mode.
    pub max_clock_offset_ms: u64,
}
/// The policy for placing the replicas of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Placement {
    /// Every member holds a replica.
    Everywhere,
    /// `cluster.replication_factor` members hold a replica.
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
            zone: None,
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
    /// Returns the effective heartbeat interval, resolving `heartbeat_ms = 0` to its default.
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
    /// Number of storage shards, each with its own log and threads, up to 32. 0 follows the machine's cores and limits.
    /// See [threads](threads.md#storage-shards). Values above 1 require 0.4.
    pub shards: u32,
    /// The CPU to which each storage shard is pinned, for example `[2, 3]` for two shards. If the list is empty, no shard
    /// is pinned.
    pub shard_cores: Vec<u32>,
    /// Number of storage readers, which is raised to the number of gateway workers. Each reader serves all groups, and
    /// keeps serving short reads while up to three long reads are running.
    pub readers: u32,
    /// Size of a log segment. Segments are preallocated and recycled.
    pub segment_bytes: u64,
    /// Size of the log retained per node, up to about 40,000 entries. Older entries are deleted once a snapshot covers
    /// them. The leader also retains the entries that a lagging member needs: while the member receives a snapshot,
    /// afterwards until it makes no progress for 30 s, and while it acknowledges entries more slowly than they are
    /// written. This extra retention stops when the log reaches 32 times this setting or the size of the data,
    /// whichever is larger; when it reaches 2,000,000 entries (each uses about 150 bytes of memory in storaged); or
    /// when it exceeds both this setting and the remaining free disk space. In BFT mode, it also stops when the entries
    /// use an eighth of the node's memory limit.
    pub log_retain_bytes: u64,
    /// Size of the cache of recent log entries per shard. storaged and consensusd each use half of it, for all
    /// partitions together.
    pub log_cache_bytes: u64,
    /// Maximum amount of applied data that is not yet flushed to disk. After a crash it is replayed from the log.
    pub unflushed_bytes_max: u64,
    /// Size of the block cache of the state machines. Under write load, up to 50% more memory is used to cache keys
    /// with their latest values.
    pub cache_bytes: u64,
    /// Time for which old versions of keys are retained for historical reads, measured in logged time. They may be
    /// retained up to one eighth longer. At least 1,000. Set it above the duration of the longest scan that runs
    /// concurrently with writes, because all pages of a scan are read at one revision.
    pub history_ms: u64,
    /// Storage quota. When the data exceeds it, commands that would grow the store are rejected. 0 disables the quota.
    pub quota_bytes: u64,
    /// Whether this node rejects requests for native keys until a [restore](backup.md#restore) has filled them, so that
    /// clients never see an empty store. It has no effect once the cluster has had such keys. Set it on all members.
    pub await_data: bool,
    /// Space that each group uses for its most recent TamperLock leaves, at 50 bytes per write. No new receipts can be
    /// issued for older writes. At least 65,536.
    pub proofs_bytes: u64,
    /// Interval between TamperLock seals. Every node reads all its data to compute a seal. At least 1,000, or 0 to seal
    /// only on request or when a new replica needs a seal.
    pub seal_interval_ms: u64,
    /// Flush duration above which the disk is marked as stalled.
    pub stall_limit_ms: u64,
    /// I/O backend for log writes: `io_uring`, `threads` or `auto`. `auto` uses io_uring if the system allows it, and
    /// threads otherwise. See [containers](containers.md#without-io_uring) for the performance impact.
    pub io: StorageIo,
}
/// The configured I/O backend for log writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StorageIo {
    /// Use io_uring if it is available, and threads otherwise.
    Auto,
    /// Use io_uring, and fail if it is unavailable.
    IoUring,
    /// Use threads.
    Threads,
}
impl StorageIo {
    /// Returns the value as it is written in the configuration file.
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
            shard_cores: Vec::new(),
            readers: 1,
            segment_bytes: 16 << 20,
            log_retain_bytes: 32 << 20,
            log_cache_bytes: 16 << 20,
            unflushed_bytes_max: 8 << 20,
            cache_bytes: 32 << 20,
            history_ms: 300_000,
            quota_bytes: 0,
            await_data: false,
            proofs_bytes: 64 << 20,
            seal_interval_ms: 86_400_000,
            stall_limit_ms: 500,
            io: StorageIo::Auto,
        }
    }
}

/// `[ipc]`: ring sizes, which must be powers of two.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Ipc {
    /// Size of each ring of the log channel between consensusd and a storage shard.
    pub log_ring_bytes: u64,
    /// Size of each ring of the client channels between gatewayd's threads and consensusd.
    pub client_ring_bytes: u64,
    /// Size of each ring of the peer channel between gatewayd and consensusd.
    pub peer_ring_bytes: u64,
    /// Size of each ring of the bulk channel between gatewayd and consensusd. If `peer_ring_bytes` is larger, that size
    /// is used instead. The largest stored key-value pair must fit in a quarter of the ring.
    pub bulk_ring_bytes: u64,
    /// Size of each ring between gatewayd and a reader thread. The largest stored key-value pair must fit in a quarter
    /// of the ring.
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
    /// Maximum key length. At most 32,000. [etcd keys](etcd.md#limits) may be longer unless you lower it.
    pub key_bytes_max: u64,
    /// Maximum size of a value in a request. This setting plus `key_bytes_max` must not exceed `request_bytes_max`, so
    /// the upper bound is 7,340,032 minus `key_bytes_max`. If you raise it, `--check` reports which rings must grow. If
    /// you lower it, larger values that are already stored remain and must still fit in the rings.
    pub value_bytes_max: u64,
    /// Maximum total size of the keys and values in a request. At most 7,340,032.
    pub request_bytes_max: u64,
    /// Maximum number of operations in a transaction. At most 4,096.
    pub txn_operations_max: u64,
    /// Maximum number of items in one page of a scan. At most 1,000,000.
    pub page_items_max: u64,
    /// Maximum size of one page of a scan. Between 1,024 and 2,097,152.
    pub page_bytes_max: u64,
    /// Maximum number of client requests in flight on a node. Further requests fail with `OVERLOADED`. At most
    /// 1,048,576. [etcd calls](etcd.md#limits) wait instead.
    pub requests_in_flight_max: u64,
    /// Latency target for load shedding. While even the fastest request exceeds both this target and four times the
    /// latency of an idle node, the node serves fewer requests concurrently and rejects the excess with `OVERLOADED`. 0
    /// disables this behaviour. At most 60,000.
    pub queueing_target_ms: u64,
    /// Maximum number of open client connections on each port of a node, if they fit in its memory. At most 1,048,576.
    pub connections_max: u64,
    /// Maximum `timeout_ms` that a client may request. The node also abandons a response if the client reads none of it
    /// for this long. Between 5,000 (the client default) and 3,600,000.
    pub timeout_ms_max: u64,
    /// Maximum number of unexpired idempotency keys. At the limit, requests with a new idempotency key fail with
    /// `OVERLOADED`. At most 4,294,967,296.
    pub idempotency_keys_max: u64,
    /// Time for which an idempotency key is retained, measured in logged time. At least twice `timeout_ms_max`, and at
    /// most 86,400,000.
    pub idempotency_ttl_ms: u64,
    /// Time for which an idle gateway session is retained, measured in logged time. Between 120,000 and 86,400,000, and
    /// at least twice `timeout_ms_max`.
    pub session_ttl_ms: u64,
    /// Maximum number of watches on a node, including requests that wait for a lock. Further watches fail with
    /// `OVERLOADED`. At most 1,048,576. [etcd watches](etcd.md#limits) may exceed it unless you lower it.
    pub watches_max: u64,
    /// Memory of the node, which limits its connections, requests, responses, watches and partitions. 0 means the
    /// machine's memory, or the limit of its container, systemd unit or `ulimit -d` if that is lower. Otherwise at
    /// least 67,108,864.
    pub memory_bytes: u64,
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
            memory_bytes: 0,
        }
    }
}

/// `[log]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Log {
    /// Log level: `error`, `warn`, `info`, `debug`, `off`, or a filter such as `warn,consensusd=debug`. Components that
    /// a filter does not cover log at `info`. Release builds treat `trace` as `debug`. At most 1,024 bytes.
    pub level: String,
    /// Log format: `text` or `json`.
    pub format: String,
}
impl Default for Log {
    fn default() -> Self {
        Log { level: "info".into(), format: "text".into() }
    }
}

/// `[security]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Security {
    /// Whether a new cluster lets anyone who can reach a port read and write all keys. Set it on all nodes before they
    /// form the cluster. Afterwards, use the [`auth` commands](users.md#open-or-close-a-cluster).
    pub open: bool,
    /// Whether root and the login users of this machine [need no credentials](users.md#callers-without-credentials). If
    /// not, only the node's own user is trusted.
    pub local_users: bool,
}

impl Default for Security {
    fn default() -> Self {
        Security { open: false, local_users: true }
    }
}

/// `[tls]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Tls {
    /// Whether the node uses a certificate from [your own CA](tls.md#use-your-own-ca): `off` (it uses the cluster's),
    /// `permissive` (it uses `file`) or `required` (peers need one too, and only health checks are served in plaintext).
    /// Setting `file`, `key_file` or `ca_file` changes the default to `permissive`.
    pub mode: TlsMode,
    /// PEM file that contains the node's private key, its certificate and the CA certificates. Changes to the file take
    /// effect within two seconds.
    pub file: String,
    /// PEM file with the node's private key, if that is not in `file`.
    pub key_file: Option<String>,
    /// PEM file with the trusted CAs. If it is set, the CAs in `file` only complete the node's own chain.
    pub ca_file: Option<String>,
    /// PEM file with a separate key and certificate to present to clients, for example one issued by a CA that browsers
    /// trust. A client still gets the certificate in `file` if only that one is valid for the name that it requests, or
    /// for the IP address that the CLI or the Rust client uses.
    pub public_file: Option<String>,
    /// Further host names and IP addresses for the certificate that the node issues to itself, such as those of a load
    /// balancer.
    pub names: Vec<String>,
}

/// How a node uses a certificate from the operator's CA. It accepts TLS in every mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TlsMode {
    /// It has none.
    #[default]
    Off,
    /// It presents its own, but does not need one from its peers.
    Permissive,
    /// Its peers need one, and its clients need TLS.
    Required,
}

impl TlsMode {
    /// Returns the value as it is written in the configuration file.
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
        Tls {
            mode: TlsMode::Off,
            file: "/etc/mareedb/node.pem".into(),
            key_file: None,
            ca_file: None,
            public_file: None,
            names: Vec::new(),
        }
    }
}

/// `[audit]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Audit {
    /// Path of the [audit log](audit.md). If unset, events go to `/var/log/mareedb/audit.jsonl` under the systemd unit,
    /// and to the node's regular log otherwise.
    pub file: Option<String>,
    /// Key prefixes whose reads and writes are also audited.
    pub prefixes: Vec<String>,
    /// Whether to reject audited requests while `file` cannot be written.
    pub strict: bool,
}

/// `[etcd]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Etcd {
    /// Whether this node serves the [etcd v3 API](etcd.md). Its keys are separate from the native keys, and disabling
    /// the API does not delete them. Not supported in BFT mode.
    pub enabled: bool,
    /// Port for etcd clients, which serves both gRPC and JSON.
    pub port: u16,
    /// URL under which the member list announces this node to etcd clients, such as `https://db1.example:2379`. If
    /// empty, it consists of the node's advertised address and `port`. A client that uses TLS always gets the scheme
    /// `https`.
    pub advertise_url: String,
    /// Quota for the current etcd keys and values. Old versions do not count. When the data exceeds it, requests that
    /// would grow it are rejected. 0 disables the quota. Use the same value on all members that serve the API, because
    /// the leader's value applies.
    pub quota_bytes: u64,
    /// Time for which old versions of etcd keys are retained. At least 1,000, or 0 to retain them until a client calls
    /// Compact. Kubernetes does so, but Patroni and CoreDNS do not. Like `quota_bytes`, it should be the same on all
    /// members.
    pub history_ms: u64,
    /// Interval between progress notifications on an idle watch that has requested them. Between 100 and 3,600,000.
    pub progress_ms: u64,
    /// PEM file with the certificate and chain that this port presents instead of the node's own, such as etcd's
    /// `server.crt`. See [existing certificates](tls.md#keep-the-certificates-of-etcd).
    pub cert_file: Option<String>,
    /// PEM file with the private key for `cert_file`, if that is not in the same file.
    pub key_file: Option<String>,
    /// PEM file with further CAs for the clients of this port. Their certificates give access to all etcd keys, unless
    /// a user has their common name.
    pub client_ca_file: Option<String>,
    /// Whether this node rejects etcd clients until an [import](move-from-etcd.md) or a restore has filled the etcd
    /// keys, so that they never see an empty store. It has no effect once there have been any such keys. Set it on all
    /// members.
    pub await_data: bool,
    /// Origins that may call the etcd API [from a browser](etcd.md#browsers), in addition to `server.origins`. `["*"]`
    /// allows all, as etcd does by default.
    pub origins: Vec<String>,
}
impl Default for Etcd {
    fn default() -> Self {
        Etcd {
            enabled: false,
            port: 2379,
            advertise_url: String::new(),
            quota_bytes: 0,
            history_ms: 0,
            progress_ms: 5_000,
            cert_file: None,
            key_file: None,
            client_ca_file: None,
            await_data: false,
            origins: Vec::new(),
        }
    }
}
