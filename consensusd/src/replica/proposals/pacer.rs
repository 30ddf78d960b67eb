//! Makes the groups of a node propose at the same moments, in *waves*. The batches of a wave share a ticket, a log write,
//! a wake-up of each daemon and a socket write for each peer.
//!
//! Any group may start the forming wave, and each proposes its part by itself. No group therefore waits for another.

use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::sync::Notify;

/// Assigns a node's proposals to waves. Clones share the same waves.
#[derive(Clone, Default)]
pub struct Pacer {
    forming: Arc<Mutex<Arc<Wave>>>,
}

/// The commands that a node's groups have queued since the previous wave started.
#[derive(Default)]
pub(super) struct Wave {
    commands: AtomicUsize,
    has_started: AtomicBool,
    started: Notify,
}

impl Pacer {
    /// Adds commands to the forming wave, and returns it.
    pub(super) fn add(&self, commands: usize) -> Arc<Wave> {
        let mut forming = self.forming.lock();
        if forming.has_started.load(Ordering::Relaxed) {
            *forming = Arc::default();
        }
        forming.commands.fetch_add(commands, Ordering::Relaxed);
        forming.clone()
    }
}

impl Wave {
    /// Returns the number of commands, in all groups.
    pub(super) fn commands(&self) -> usize {
        self.commands.load(Ordering::Relaxed)
    }

    /// Makes all groups propose their commands.
    pub(super) fn start(&self) {
        if !self.has_started.swap(true, Ordering::SeqCst) {
            self.started.notify_waiters();
        }
    }

    /// Waits until any group starts this wave.
    pub(super) async fn started(&self) {
        let started = self.started.notified();
        if !self.has_started.load(Ordering::SeqCst) {
            started.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::pin::pin;

    #[test]
    fn one_group_starts_the_wave_for_all_and_later_commands_form_the_next() {
        let pacer = Pacer::default();
        let (first, second) = (pacer.add(3), pacer.add(4));
        let mut started = pin!(first.started());
        assert_eq!((first.commands(), started.as_mut().now_or_never()), (7, None));
        second.start();
        assert_eq!(started.now_or_never(), Some(()));
        let next = pacer.add(1);
        assert_eq!((first.commands(), next.commands(), next.started().now_or_never()), (7, 1, None));
    }
}
