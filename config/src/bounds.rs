//! Bounds that the implementation places on settings. The daemons use the same constants, so they never reject a value
//! that a valid configuration allows.
//!
//! The bounds that storaged enforces when it applies an entry (on keys, values, outcomes and idempotency keys) are part
//! of the log format. A node with different bounds would compute a different outcome from the same entry (DET-1).

use crate::{Ipc, Limits};

/// Maximum length of a native key, and of an etcd key in a log entry below format level 5.
pub const KEY_BYTES_MAX: usize = 32_000;
/// Maximum length of an etcd key. It is the size of etcd's largest request.
pub const ETCD_KEY_BYTES_MAX: usize = 1536 << 10;
/// Maximum value size.
pub const VALUE_BYTES_MAX: usize = 8 << 20;
/// Maximum total size of the keys and values in a request. The request and its headers must fit in one peer frame.
pub const REQUEST_BYTES_MAX: usize = 7 << 20;
/// Maximum length of an idempotency key.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// Maximum size of a transaction outcome, enough for a key and a value of the default `limits.value_bytes_max`.
/// Outcomes are stored, sent over rings, and included in snapshots as single key-value pairs.
pub const OUTCOME_BYTES_MAX: usize = 1600 << 10;
/// Maximum size of a batch of log entries. A larger entry forms its own batch.
pub const BATCH_BYTES_MAX: usize = 1 << 20;
/// The free disk space that a node reserves, besides the size of its tables (docs/history.md).
pub const DISK_RESERVE_BYTES: u64 = 96 << 20;
/// Maximum size of the tables that counts towards the reserve. Larger trees are cleaned up in steps that need less.
pub const DISK_RESERVE_TABLES_MAX: u64 = 3 << 29;
/// With less data than this nothing is reserved, because deleting it would not help.
pub const DISK_RESERVE_STORED_MIN: u64 = 4 << 20;
/// The reserve is at most this multiple of the data, so that a very small disk remains usable.
pub const DISK_RESERVE_FACTOR: u64 = 4;
/// Minimum ring size. Tests use smaller rings, but a real node would constantly wait for free space.
pub const RING_BYTES_MIN: u64 = 1 << 20;
/// Maximum ring size.
pub const RING_BYTES_MAX: u64 = 4 << 30;
/// Maximum number of gatewayd's workers.
pub const GATEWAY_WORKERS_MAX: u32 = 64;
/// Maximum number of storage shards.
pub const STORAGE_SHARDS_MAX: u16 = 32;
/// Minimum number of validators in BFT mode, enough to tolerate two Byzantine nodes.
pub const BFT_VALIDATORS_MIN: usize = 7;
/// Maximum `cluster.max_clock_offset_ms` in BFT mode, where TTLs are extended by twice that offset.
pub const BFT_CLOCK_OFFSET_MS_MAX: u64 = 1_000;
/// Maximum number of members in BFT mode, where every member sends its votes to all others.
pub const BFT_VALIDATORS_MAX: usize = 64;
/// Minimum TTL of a key or lease.
pub const TTL_MS_MIN: u64 = 100;
/// Maximum TTL, and maximum history retention for a prefix: ten years.
pub const TTL_MS_MAX: u64 = 3_650 * 86_400_000;
/// Maximum TTL of an etcd lease, as in etcd.
pub const ETCD_TTL_MS_MAX: u64 = 9_000_000_000_000;
/// Maximum combined size of the key and value that are written when a key expires. Every version and item of the
/// expiring key carries a copy of them.
pub const ON_EXPIRY_BYTES_MAX: usize = 16 << 10;
/// Maximum length of a user or role name.
pub const USER_BYTES_MAX: usize = 64;
/// The memory of one partition's replica in all daemons, without the caches that all replicas share.
pub const REPLICA_BYTES: u64 = 256 << 10;

impl Limits {
    /// Returns the number of partitions whose replicas fit in an eighth of the node's memory, or `None` if the
    /// supervisor has not determined that memory.
    pub fn partitions_max(&self) -> Option<u64> {
        (self.memory_bytes > 0).then(|| (self.memory_bytes / 8 / REPLICA_BYTES).max(1))
    }
}

impl Ipc {
    /// Returns the size of the rings that each gateway worker adds.
    pub fn worker_bytes(&self) -> u64 {
        self.client_ring_bytes.saturating_add(self.read_ring_bytes).saturating_mul(2)
    }

    /// Returns the highest default number of storage shards for a memory limit. It leaves seven eighths to other uses,
    /// and allows as much for a shard's caches as for its two rings.
    pub fn shards_within(&self, memory_bytes: u64) -> u64 {
        (memory_bytes / 8 / 4 / self.log_ring_bytes.max(Ipc::default().log_ring_bytes)).max(1)
    }

    /// Returns the highest default number of gateway workers for a memory limit. It leaves seven eighths to other uses.
    pub fn workers_within(&self, memory_bytes: u64) -> u64 {
        (memory_bytes / 8 / self.worker_bytes().max(Ipc::default().worker_bytes())).max(1)
    }
}
