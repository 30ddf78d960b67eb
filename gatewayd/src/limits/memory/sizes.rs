//! Derives the size of the budget and of its classes from the node's memory.

use super::CLASSES;
use crate::limits::ledger::{FULL, Level};
use crate::limits::sizes::etcd_key_bytes_max;
use mareedb_config::Config;
use mareedb_config::bounds::REPLICA_BYTES;
use mareedb_ipc::wire::stable::partition::PARTITIONS_MAX;
use mareedb_planted::planted;

/// The memory for which the default caches are sized.
const STANDARD_BYTES: usize = 512 << 20;
/// The part of [`STANDARD_BYTES`] that the other daemons, their partitions and the rings need. It shrinks with the
/// caches.
const OTHERS_BYTES: usize = 270 << 20;
/// The memory of each further storage shard.
const SHARD_BYTES: usize = 40 << 20;
/// The memory of a router that no supervisor has started.
const ASSUMED_BYTES: usize = 1 << 30;
/// More memory for messages would only lengthen queues.
const USEFUL_BYTES_MAX: usize = 4 << 30;
/// The minimum for connections, and that for calls.
const STATE_BYTES_MIN: usize = 16 << 20;
/// The size at which storaged ends a page that has more than one item.
pub(crate) const PAGE_BYTES: usize = 1 << 20;
/// Requests and responses up to this size never queue behind larger ones.
pub(crate) const SMALL_BYTES: usize = 64 << 10;
/// Bytes reserved for each request or response in addition to its body. This bounds the number of empty messages.
pub(crate) const OVERHEAD_BYTES: usize = 4 << 10;
/// The number of large etcd requests that can wait on a connection, unless their first windows would become too small.
const WAITING_REQUESTS: usize = 2_500;
/// An upper bound on the size of an item's numbers and field names in any encoding.
pub(crate) const ITEM_OVERHEAD_BYTES: usize = 128;
/// The memory of a condition or an operation of an etcd transaction as a message, a step and a result.
pub(crate) const ELEMENT_BYTES: usize = 512;
/// The most conditions and operations that etcd admits in its 1.5 MiB. An empty transaction takes 4 bytes.
pub(super) const ETCD_ELEMENTS_MAX: usize = (1536 << 10) / 4;
/// Watches may fill the class for calls. Streams, such as those that renew leases, and other calls go beyond that.
pub(crate) const STREAM_LEVEL: Level = 110;
pub(crate) const CALL_LEVEL: Level = 125;

/// Returns the memory to reserve for data, which may be sent in base64.
pub(crate) const fn with_encoding(bytes: usize) -> usize {
    bytes / 2 * 3
}

fn size(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Returns the maximum size of a request body.
pub(crate) fn body_bytes_max(config: &Config) -> usize {
    size(config.limits.request_bytes_max).saturating_mul(2).saturating_add(64 << 10)
}

/// The bounds of a class's size, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quota {
    /// The guaranteed size, which suffices for the largest message that the configuration allows.
    pub(super) min: usize,
    pub(super) max: usize,
    /// The memory that the class needs, as a percentage of its size. It covers copies and the levels above full.
    pub(super) weight: usize,
    /// The size of one connection's share.
    pub(super) per_connection: usize,
}

impl Quota {
    fn new(min: usize, max: usize) -> Quota {
        Quota { min, max: max.max(min), weight: FULL, per_connection: max }
    }

    /// Returns the memory that other classes must leave to this one while it has `reserved` bytes.
    pub(super) fn memory_for(&self, reserved: usize) -> usize {
        reserved.clamp(self.min, self.max) * self.weight / FULL
    }

    /// Returns the size of the class if `memory` is left to it.
    pub(super) fn size_within(&self, memory: usize) -> usize {
        (memory / self.weight * FULL).clamp(self.min, self.max)
    }
}

/// The sizes that follow from the node's memory, in bytes unless stated otherwise.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    /// The memory that all classes share.
    pub(super) total: usize,
    /// In the order of [`super::Class`].
    pub(super) quotas: [Quota; CLASSES],
    /// What may have arrived of the etcd requests that wait on one connection.
    pub(crate) waiting_requests: usize,
    /// What an HTTP/2 client may send of an etcd request before there is memory for it. A larger request takes one
    /// more round trip.
    pub(crate) first_window: u32,
    /// The flow-control window of such a request afterwards. h2 would replenish it by itself if a third had been read.
    pub(crate) stream_window: u32,
    /// The cache of recent changes that the watches of one key space share.
    pub(crate) watch_feeds: usize,
    /// The largest watch message that is held as a whole. Two are assembled at a time.
    pub(crate) watch_message: usize,
    /// A large sort. Two run at a time if memory allows.
    pub(crate) sort: usize,
    /// The largest page, which may be a single item.
    pub(crate) largest_page: usize,
    /// The number of conditions and operations in an etcd transaction.
    pub(crate) txn_elements: usize,
}

/// Returns the memory of the shards and the partitions that [`OTHERS_BYTES`] does not cover.
fn further_storage_bytes(config: &Config, memory: usize) -> usize {
    let shards = config.ipc.shards_within(memory as u64).min(config.storage.shards.into());
    let partitions = config.limits.partitions_max().unwrap_or(0).min(PARTITIONS_MAX as u64);
    SHARD_BYTES * size(shards.saturating_sub(1)) + size(REPLICA_BYTES * partitions).saturating_sub(STANDARD_BYTES / 8)
}

impl Sizes {
    pub(crate) fn of(config: &Config) -> Sizes {
        let limits = &config.limits;
        let memory = if limits.memory_bytes == 0 { ASSUMED_BYTES } else { size(limits.memory_bytes) };
        let others = OTHERS_BYTES * memory.min(STANDARD_BYTES) / STANDARD_BYTES;
        // Workers and shards beyond the default for this memory come on top of the limit.
        let workers = config.ipc.workers_within(memory as u64).min(config.server.gateway_workers.into());
        let workers = size(config.ipc.worker_bytes() * workers.saturating_sub(1));
        let own = memory.min(USEFUL_BYTES_MAX) - others;
        let own = own - workers.min(own / 2);
        let (body, page) =
            (body_bytes_max(config), size(limits.value_bytes_max + etcd_key_bytes_max(limits)).max(PAGE_BYTES));
        let event = body.max(PAGE_BYTES);
        let (requests, responses) = ((own / 12).clamp(2 * body, 16 * body), (own / 8).clamp(2 * body, 32 * body));
        let (events, sorts) = ((own / 8).clamp(6 * event, 24 * event), (own / 12).max(4 * page));
        // More pages at a time would only delay short reads in storaged.
        let (frames, pages) = ((own / 8).max(6 * page), (own / 16).clamp(4 * page, 16 * page));
        planted!(StreamedMemoryUnlimited => let frames = 1 << 40);
        let (waiting_requests, watch_feeds, watch_message) = (own / 12, (own / 32).min(16 << 20), events / 3);
        let first_window = u32::try_from(own / 12 / WAITING_REQUESTS).unwrap_or(u32::MAX).clamp(8 << 10, 64 << 10);
        // Large requests may take three quarters of their class, in which each byte stands for two in memory. One that
        // takes all of that runs alone, so it may also use the memory that the class's upper bound has left over.
        let txn_elements = 2 * (requests.max(own / 12) / 4 * 3) / ELEMENT_BYTES;
        let state = Quota::new(STATE_BYTES_MIN, memory / 2);
        let fixed = others + workers + further_storage_bytes(config, memory) + 2 * (watch_feeds + watch_message);
        Sizes {
            total: memory.saturating_sub(fixed),
            quotas: [
                state,
                Quota { weight: CALL_LEVEL, per_connection: waiting_requests, ..state },
                // Each body is held a second time as a command.
                Quota { weight: 200, ..Quota::new(2 * body, requests) },
                Quota { weight: 150, per_connection: responses / 4, ..Quota::new(2 * body, responses) },
                Quota::new((events / 4).max(2 * event), events),
                Quota::new((sorts / 2).max(4 * page), sorts),
                // ETCD-21: one frame and one page fit beside the most spare memory that can have been taken.
                Quota { per_connection: frames / 2, ..Quota::new(frames / 2 + 3 * page, frames) },
                Quota::new(pages / 2 + 2 * page, pages),
            ],
            waiting_requests: waiting_requests * CALL_LEVEL / FULL,
            first_window,
            stream_window: (4 * first_window).max(64 << 10),
            watch_feeds,
            watch_message,
            sort: sorts / 2,
            largest_page: page,
            txn_elements: if limits.memory_bytes == 0 {
                ETCD_ELEMENTS_MAX
            } else {
                txn_elements.min(ETCD_ELEMENTS_MAX)
            },
        }
    }
}
