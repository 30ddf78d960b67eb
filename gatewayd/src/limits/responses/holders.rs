//! Disconnects the clients that have stopped reading while others wait for the memory of their responses.

use super::client::Connection;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::timeout;

/// While other responses wait for memory, a client that holds some is disconnected if it reads nothing for this long.
pub(super) const STALL_LIMIT: Duration = Duration::from_secs(10);
/// The interval at which a waiting response looks for such clients.
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

/// The connections whose large responses have used a budget.
#[derive(Debug, Default)]
pub(crate) struct Holders(Mutex<Vec<Weak<Connection>>>);

impl Holders {
    /// Adds a connection that has not been added before.
    pub(super) fn add(&self, connection: &Arc<Connection>) {
        let mut all = self.0.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(connection));
    }

    /// Waits for memory that clients may hold, and disconnects those that have stopped reading.
    pub(super) async fn wait_evicting<F: Future>(&self, turn: F) -> F::Output {
        let mut turn = std::pin::pin!(turn);
        loop {
            if let Ok(memory) = timeout(EVICTION_INTERVAL, &mut turn).await {
                return memory;
            }
            self.evict_stalled();
        }
    }

    fn evict_stalled(&self) {
        for connection in self.0.lock().iter().filter_map(Weak::upgrade) {
            let stalled = connection.unsent_frames.stalled_since();
            if stalled.is_some_and(|since| since.max(connection.unwritten.last_progress()).elapsed() >= STALL_LIMIT) {
                connection.must_close.notify_one();
            }
        }
    }
}
