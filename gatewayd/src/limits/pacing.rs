//! Keeps watch events from monopolizing a thread.
//!
//! One write can make thousands of watches ready, each with a message to copy and send. A request needs several turns
//! of its thread, and would wait behind all of those messages each time.
//!
//! **Invariant.** WATCH-10: a thread starts only [`ROUND_BYTES`] of messages before its other tasks have had a turn.

use mareedb_planted::planted;
use std::cell::RefCell;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::task::coop::unconstrained;
use tokio::task::{JoinHandle, yield_now};

/// The memory of the messages in one round, which take less than a millisecond to encode and send.
const ROUND_BYTES: usize = 1 << 20;

thread_local! {
    /// Has a permit for each byte that is left in this round. Permits are handed to the waiters, so a watch that is not
    /// being polled delays no other.
    static ALLOWANCE: Arc<Semaphore> = Arc::new(Semaphore::new(ROUND_BYTES));
    static ROUNDS: RefCell<Option<JoinHandle<()>>> = const { RefCell::new(None) };
}

/// Waits until this thread may encode a message for which `bytes` have been reserved.
pub(crate) async fn pace(bytes: usize) {
    planted!(WatchEventsUnpaced => return);
    let (allowance, bytes) = (ALLOWANCE.with(Arc::clone), bytes.min(ROUND_BYTES));
    if allowance.available_permits() < bytes {
        ROUNDS.with_borrow_mut(|rounds| {
            if rounds.as_ref().is_none_or(JoinHandle::is_finished) {
                *rounds = Some(tokio::spawn(run_rounds(allowance.clone())));
            }
        });
    }
    // The watch must join the queue in this poll, because the rounds end when they find it empty.
    let permits = unconstrained(allowance.acquire_many(u32::try_from(bytes).unwrap_or(u32::MAX))).await;
    permits.expect("the semaphore is never closed").forget();
}

/// Renews the allowance whenever the other tasks have had a turn, until no watch waits.
async fn run_rounds(allowance: Arc<Semaphore>) {
    loop {
        yield_now().await;
        allowance.add_permits(ROUND_BYTES.saturating_sub(allowance.available_permits()));
        if allowance.available_permits() > 0 {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test]
    async fn watch_10_other_tasks_run_between_large_messages() {
        // A stalled client's watch is not polled again.
        pace(ROUND_BYTES).await;
        let mut stalled = Box::pin(pace(ROUND_BYTES));
        let _ = stalled.as_mut().now_or_never();
        let sent = Arc::new(AtomicUsize::new(0));
        for _ in 0..100 {
            let sent = sent.clone();
            tokio::spawn(pace(ROUND_BYTES / 2).map(move |()| sent.fetch_add(1, Ordering::Relaxed)));
        }
        let mut seen = 0;
        while seen < 100 {
            tokio::spawn(async {}).await.unwrap();
            let before = std::mem::replace(&mut seen, sent.load(Ordering::Relaxed));
            assert!(seen - before <= 4, "WATCH-10: a task has waited for {} messages", seen - before);
        }
    }
}
