//! Divides the node's memory among the gateway's budgets (ADR 53).

use super::sizes::{etcd_key_bytes_max, memory_bytes};
use mareedb_config::Config;

/// The memory for which the default caches are sized.
const STANDARD_BYTES: usize = 512 << 20;
/// The part of [`STANDARD_BYTES`] that the other daemons and the rings need. It shrinks with the caches.
const OTHERS_BYTES: usize = 270 << 20;
/// Larger budgets would only lengthen queues.
const USEFUL_BYTES_MAX: usize = 4 << 30;
/// The size at which storaged ends a page that has more than one item.
pub(crate) const PAGE_BYTES: usize = 1 << 20;
/// Requests and responses up to this size never queue behind larger ones.
pub(crate) const SMALL_BYTES: usize = 64 << 10;
/// The number of large etcd requests that can wait for memory, unless their first windows would become too small.
const WAITING_REQUESTS: usize = 2_500;
/// An upper bound on the size of an item's numbers and field names in any encoding.
pub(crate) const ITEM_OVERHEAD_BYTES: usize = 128;
/// The memory of a condition or an operation of an etcd transaction as a message, a step and a result.
pub(crate) const ELEMENT_BYTES: usize = 512;
/// The most conditions and operations that etcd admits in its 1.5 MiB. An empty transaction takes 4 bytes.
const ETCD_ELEMENTS_MAX: usize = (1536 << 10) / 4;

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

/// The size of each budget in bytes. None is too small for the largest message that the configuration allows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budgets {
    /// Request bodies. Each is held a second time as a command.
    pub(crate) requests: usize,
    /// What has arrived of the etcd requests that wait for `requests`.
    pub(crate) waiting_requests: usize,
    /// What an HTTP/2 client may send of an etcd request before there is memory for it. A larger request takes one
    /// more round trip.
    pub(crate) first_window: u32,
    /// The flow-control window of such a request afterwards. h2 would replenish it by itself if a third had been read.
    pub(crate) stream_window: u32,
    /// Unread responses that are not streamed. Short ones may exceed this by half.
    pub(crate) responses: usize,
    /// Unread watch messages.
    pub(crate) watches: usize,
    /// Recent changes that the watches of one key space share.
    pub(crate) watch_feeds: usize,
    /// Unread parts of streamed responses.
    pub(crate) streamed: usize,
    /// Pages that are being read or encoded.
    pub(crate) pages: usize,
    /// The keys that are being sorted.
    pub(crate) sorts: usize,
    /// The largest page, which may be a single item.
    pub(crate) largest_page: usize,
    /// The number of conditions and operations in an etcd transaction.
    pub(crate) txn_elements: usize,
}

impl Budgets {
    pub(crate) fn of(config: &Config) -> Budgets {
        let limits = &config.limits;
        let memory = size(memory_bytes(config));
        let own = memory.min(USEFUL_BYTES_MAX) - OTHERS_BYTES * memory.min(STANDARD_BYTES) / STANDARD_BYTES;
        // Workers beyond the default for this memory come on top of the limit.
        let workers = config.ipc.workers_within(memory as u64).min(config.server.gateway_workers.into());
        let own = own - size(config.ipc.worker_bytes() * workers.saturating_sub(1)).min(own / 2);
        let (body, page) =
            (body_bytes_max(config), size(limits.value_bytes_max + etcd_key_bytes_max(limits)).max(PAGE_BYTES));
        let event = body.max(PAGE_BYTES);
        let first_window = u32::try_from(own / 12 / WAITING_REQUESTS).unwrap_or(u32::MAX).clamp(8 << 10, 64 << 10);
        let requests = (own / 12).clamp(2 * body, 16 * body);
        // Large requests may take three quarters of their budget, in which each byte stands for two in memory. One that
        // takes all of that runs alone, so it may also use the memory that the budget's upper bound has left over.
        let txn_elements = 2 * (requests.max(own / 12) / 4 * 3) / ELEMENT_BYTES;
        Budgets {
            requests,
            waiting_requests: own / 12,
            first_window,
            stream_window: (4 * first_window).max(64 << 10),
            responses: (own / 8).clamp(2 * body, 32 * body),
            watches: (own / 8).clamp(6 * event, 24 * event),
            watch_feeds: (own / 32).min(16 << 20),
            streamed: (own / 8).max(6 * page),
            // More pages at a time would only delay short reads in storaged.
            pages: (own / 16).clamp(4 * page, 16 * page),
            sorts: (own / 12).max(4 * page),
            largest_page: page,
            txn_elements: if limits.memory_bytes == 0 {
                ETCD_ELEMENTS_MAX
            } else {
                txn_elements.min(ETCD_ELEMENTS_MAX)
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::responses::WatchBudget;

    #[test]
    fn all_budgets_and_their_copies_fit_beside_the_other_daemons() {
        for memory in [STANDARD_BYTES, 700 << 20, 1 << 30, 2 << 30, 64 << 30] {
            let mut config = Config::default();
            config.limits.memory_bytes = memory as u64;
            let workers = (memory / STANDARD_BYTES).min(8);
            config.server.gateway_workers = u32::try_from(workers).unwrap();
            let it = Budgets::of(&config);
            let requests =
                (2 * it.requests).max(it.txn_elements * ELEMENT_BYTES + it.requests / 2) + it.waiting_requests;
            let responses = it.responses * 3 / 2 + it.streamed + it.pages + it.sorts;
            let watches = it.watches + 2 * WatchBudget::new(it.watches).message_bytes_max() + 2 * it.watch_feeds;
            let others = OTHERS_BYTES + size(config.ipc.worker_bytes()) * (workers - 1);
            assert!(others + requests + responses + watches <= memory, "{memory}: {it:?}");
            assert_eq!(it.txn_elements == ETCD_ELEMENTS_MAX, memory >= 2 << 30, "{memory}: {it:?}");
        }
    }
}
