//! Spreads measurements over several copies, so that the threads that record them do not contend.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Number of copies. Further threads share them.
const SHARDS: usize = 16;

/// The alignment keeps neighbouring shards out of each other's cache lines.
#[derive(Default)]
#[repr(align(128))]
struct Shard<T>(T);

/// A value of which each thread updates one copy, and whose readers combine all copies.
pub(super) struct Sharded<T>(Box<[Shard<T>]>);

impl<T: Default> Default for Sharded<T> {
    fn default() -> Sharded<T> {
        Sharded((0..SHARDS).map(|_| Shard::default()).collect())
    }
}

impl<T> Sharded<T> {
    /// Returns the copy that this thread updates.
    pub(super) fn local(&self) -> &T {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            static INDEX: usize = THREADS.fetch_add(1, Ordering::Relaxed) % SHARDS;
        }
        &self.0[INDEX.with(|index| *index)].0
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|shard| &shard.0)
    }
}
