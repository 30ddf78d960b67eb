//! Limits the pauses in the upload of a large request, which has reserved memory that others may be waiting for.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const PAUSE_MAX: Duration = Duration::from_millis(if cfg!(test) { 300 } else { 5_000 });
/// The limit while a connection is stalled. A frozen client may have hundreds of requests ahead of those of others.
const STALLED_PAUSE_MAX: Duration = Duration::from_millis(250);

/// The uploads of one connection. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct Uploads {
    is_stalled: Arc<AtomicBool>,
}

impl Uploads {
    fn pause_max(&self) -> Duration {
        if self.is_stalled.load(Ordering::Relaxed) { STALLED_PAUSE_MAX } else { PAUSE_MAX }
    }

    /// Waits for the next part of a body. Returns `None` if it takes too long.
    pub(crate) async fn next<T>(&self, part: impl Future<Output = T>) -> Option<T> {
        let part = tokio::time::timeout(self.pause_max(), part).await.ok();
        self.is_stalled.fetch_or(part.is_none(), Ordering::Relaxed);
        part
    }

    /// Records that the client has sent data which it was asked for.
    pub(crate) fn on_progress(&self) {
        self.is_stalled.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stalled_connection_holds_memory_only_briefly_until_it_makes_progress() {
        let uploads = Uploads::default();
        assert_eq!(uploads.clone().next(std::future::pending::<()>()).await, None);
        // Data that had arrived before the stall does not end it.
        assert_eq!((uploads.next(async {}).await, uploads.pause_max()), (Some(()), STALLED_PAUSE_MAX));
        uploads.on_progress();
        assert_eq!(uploads.pause_max(), PAUSE_MAX);
    }
}
