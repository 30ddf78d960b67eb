//! The gateway's memory budget (ADR 80).
//!
//! Everything that grows with the clients holds a [`Reservation`] in one [`Class`]. Each class has a queue and a
//! guaranteed minimum, so none can block another. The rest of the budget goes to the classes that need it.
//!
//! **Invariant.** RAM-1: a class grows beyond its minimum only into memory that the others neither use nor are
//! guaranteed. Connections, calls and watches that do not fit are rejected.

mod backlog;
mod reservation;
mod sizes;

pub(crate) use backlog::{Backlog, Holder};
pub(crate) use reservation::Reservation;
pub(crate) use sizes::{
    CALL_LEVEL, ELEMENT_BYTES, ITEM_OVERHEAD_BYTES, OVERHEAD_BYTES, PAGE_BYTES, SMALL_BYTES, STREAM_LEVEL, Sizes,
    body_bytes_max, with_encoding,
};

use super::ledger::{FULL, Ledger, Level, SPARE};
use backlog::Backlogs;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::time::timeout;

/// What memory is reserved for.
///
/// A task that waits for one class holds none of that class, nor of a later one. The exceptions are spare memory and
/// small responses, for which every minimum leaves room (ETCD-21). Waits therefore cannot deadlock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// The state and the buffers of connections. Nothing waits for this class.
    Connections,
    /// The state of etcd calls, watches and waiting requests. Nothing waits for this class.
    Calls,
    /// Request bodies.
    Requests,
    /// Unread responses that are not streamed.
    Responses,
    /// Unread watch messages.
    Events,
    /// The keys that a streamed response is sorting.
    Sorts,
    /// The unread parts of streamed responses.
    Frames,
    /// The pages of streamed responses that are being read or encoded.
    Pages,
}

pub(crate) const CLASSES: usize = Class::Pages as usize + 1;

/// The memory of a gateway.
pub(crate) struct Budget {
    pub(crate) sizes: Sizes,
    ledgers: [Ledger; CLASSES],
    backlogs: [Backlogs; CLASSES],
    pub(super) rejected_responses: AtomicU64,
}

impl Budget {
    pub(crate) fn new(sizes: Sizes) -> Arc<Budget> {
        let (ledgers, backlogs) = (sizes.quotas.map(|quota| Ledger::new(quota.max)), Default::default());
        Arc::new(Budget { sizes, ledgers, backlogs, rejected_responses: AtomicU64::new(0) })
    }

    /// Returns the size of a class while the others need little.
    pub(crate) fn max(&self, class: Class) -> usize {
        self.sizes.quotas[class as usize].max
    }

    pub(crate) fn reserved(&self, class: Class) -> usize {
        self.ledgers[class as usize].reserved()
    }

    /// Returns the size that the other classes leave to this one.
    fn size(&self, class: Class) -> usize {
        let others = self.sizes.quotas.iter().zip(&self.ledgers).enumerate().filter(|(at, _)| *at != class as usize);
        let needed = others.map(|(_, (quota, ledger))| quota.memory_for(ledger.reserved())).sum();
        self.sizes.quotas[class as usize].size_within(self.sizes.total.saturating_sub(needed))
    }

    /// Returns the ledger of a class, whose size is up to date if that can matter for `bytes` more.
    fn ledger_for(&self, class: Class, bytes: usize) -> &Ledger {
        let ledger = &self.ledgers[class as usize];
        if ledger.reserved().saturating_add(bytes) > self.sizes.quotas[class as usize].min / FULL * SPARE {
            ledger.set_size(self.size(class));
        }
        ledger
    }

    /// Returns whether a class is filled to less than `level`.
    pub(crate) fn is_below(&self, class: Class, level: Level) -> bool {
        self.reserved(class) < self.size(class) / FULL * level
    }

    /// Reserves `bytes` unless they would have to wait.
    pub(crate) fn try_reserve(self: &Arc<Self>, class: Class, bytes: usize, level: Level) -> Option<Reservation> {
        Some(self.empty(class)).filter(|reservation| reservation.try_grow(bytes, level))
    }

    /// Waits for `bytes`, and reserves them.
    pub(crate) async fn reserve(self: &Arc<Self>, class: Class, bytes: usize, level: Level) -> Reservation {
        let reservation = self.empty(class);
        reservation.wait_for(bytes, level).await;
        reservation
    }

    /// Waits in the queue of a class, and evicts the clients that hold its memory without making progress. The caller
    /// must release `bytes`.
    async fn wait_in_queue(&self, class: Class, bytes: usize, level: Level) {
        let interval = if class == Class::Events { backlog::CHECK_INTERVAL } else { Duration::from_secs(1) };
        let mut served = pin!(self.ledger_for(class, bytes).reserve(bytes, level));
        loop {
            if let Ok(entry) = timeout(interval, &mut served).await {
                return entry.keep();
            }
            // A response keeps its sort until the client has read its frames.
            self.evict_stalled(if class == Class::Sorts { Class::Frames } else { class });
            self.ledgers[class as usize].set_size(self.size(class));
        }
    }
}

#[cfg(test)]
mod tests;
