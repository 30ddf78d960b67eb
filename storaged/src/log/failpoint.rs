//! Failpoints that disable the log's safety rules, to verify that the crash tests detect violations. They have no
//! effect outside tests.

/// A bug that the log exhibits while the failpoint is set.
#[allow(dead_code, reason = "set by tests only")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failpoint {
    /// Batch checksums are not verified.
    Checksum,
    /// Batches of other segments, which a recycled file still holds, are accepted (LOG-7).
    Segment,
    /// A completed batch also acknowledges all earlier batches (LOG-1).
    Prefix,
    /// The durable-up-to LSN of later batches is ignored (LOG-3).
    Confirmed,
    /// The checkpoint that seals the end is not written (LOG-4).
    Seal,
    /// A segment is recycled before the batch that made it obsolete is durable (LOG-7).
    Unneeded,
    /// A segment is recycled while a reader has it pinned (LOG-7).
    Pinned,
    /// An entry is evicted from the cache before its batch is durable (LOG-8).
    Evicted,
    /// Leftover segments in a copied directory are treated as corruption (LOG-11).
    LeftOver,
    /// The check for missing entries after leftover segments is skipped (LOG-11).
    Hole,
    /// A state machine that is ahead of the log is always treated as a received snapshot that is not logged yet
    /// (LOG-10).
    Ahead,
    /// A batch gets its hint before it is durable (LOG-12).
    HintEarly,
}

#[cfg(not(test))]
pub(crate) const fn failpoint(_: Failpoint) -> bool {
    false
}

#[cfg(test)]
pub(crate) use planted::{failpoint, plant};

#[cfg(test)]
mod planted {
    use super::Failpoint;
    use std::cell::Cell;

    thread_local! {
        static PLANTED: Cell<Option<Failpoint>> = const { Cell::new(None) };
    }

    pub(crate) fn failpoint(failpoint: Failpoint) -> bool {
        PLANTED.get() == Some(failpoint)
    }

    /// Sets this thread's failpoint, or clears it with `None`.
    pub(crate) fn plant(failpoint: Option<Failpoint>) {
        PLANTED.set(failpoint);
    }
}
