//! Memory that has been reserved in the budget.

use super::backlog::{Backlog, BacklogEntry, Holder};
use super::{Budget, Class};
use crate::limits::ledger::{Ledger, Level};
use crate::limits::responses::Connection;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Bytes of one class, released on drop. Several owners may keep it alive, but only one may change its size.
pub(crate) struct Reservation {
    budget: Arc<Budget>,
    class: Class,
    bytes: AtomicUsize,
    /// The connection whose share of the class the bytes also count against.
    connection: Option<Arc<Connection>>,
    /// Set once only the client can free the memory, by reading.
    unsent: Option<BacklogEntry>,
}

impl Budget {
    /// Returns a reservation without bytes.
    pub(crate) fn empty(self: &Arc<Self>, class: Class) -> Reservation {
        Reservation { budget: self.clone(), class, bytes: AtomicUsize::new(0), connection: None, unsent: None }
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Counts the reservation against a connection's share from now on, so that one client cannot fill the class.
    pub(crate) fn for_connection(mut self, connection: Arc<Connection>) -> Reservation {
        let share = &connection.shares[self.class as usize];
        share.set_size(self.budget.sizes.quotas[self.class as usize].per_connection);
        share.resize(0, self.bytes());
        self.connection = Some(connection);
        self
    }

    fn share(&self) -> Option<&Ledger> {
        self.connection.as_ref().map(|connection| &connection.shares[self.class as usize])
    }

    /// Reserves `bytes` more. Returns `false` if they would have to wait.
    pub(crate) fn try_grow(&self, bytes: usize, level: Level) -> bool {
        if self.share().is_some_and(|share| !share.try_reserve(bytes, level)) {
            return false;
        }
        let fits = self.budget.ledger_for(self.class, bytes).try_reserve(bytes, level);
        if fits {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
        } else if let Some(share) = self.share() {
            share.release(bytes);
        }
        fits
    }

    /// Grows to at least `bytes`. Returns `false` if they would have to wait.
    pub(crate) fn try_cover(&self, bytes: usize, level: Level) -> bool {
        bytes <= self.bytes() || self.try_grow(bytes - self.bytes(), level)
    }

    /// Gives up what it holds, and waits for `bytes`: first in the queue of its connection, and then in the node's.
    pub(crate) async fn wait_for(&self, bytes: usize, level: Level) {
        self.resize(0);
        if self.try_grow(bytes, level) {
            return;
        }
        // Boxed, because it is rare and would make the future of every request larger.
        Box::pin(async {
            let share = futures::future::OptionFuture::from(self.share().map(|it| it.reserve(bytes, level))).await;
            self.budget.wait_in_queue(self.class, bytes, level).await;
            if let Some(share) = share {
                share.keep();
            }
            self.bytes.store(bytes, Ordering::Relaxed);
        })
        .await;
    }

    /// Changes the size, even if it does not fit.
    pub(crate) fn resize(&self, bytes: usize) {
        let before = self.bytes.swap(bytes, Ordering::Relaxed);
        self.budget.ledgers[self.class as usize].resize(before, bytes);
        if let Some(share) = self.share() {
            share.resize(before, bytes);
        }
    }

    /// Releases all but `bytes`.
    pub(crate) fn shrink_to(&self, bytes: usize) {
        self.resize(bytes.min(self.bytes()));
    }

    /// Takes over another reservation of the same class. Neither may count against a connection.
    pub(crate) fn join(self, other: Option<Reservation>) -> Reservation {
        if let Some(other) = other {
            assert!(self.class == other.class && self.connection.is_none() && other.connection.is_none());
            self.bytes.fetch_add(other.bytes.swap(0, Ordering::Relaxed), Ordering::Relaxed);
        }
        self
    }

    /// Adds the bytes to a watch's backlog.
    pub(crate) fn into_backlog(mut self, backlog: &Arc<Backlog>) -> Reservation {
        self.unsent = Some(backlog.add(self.bytes()));
        self
    }

    /// Records that the data now waits only for the client, which may be evicted if it stops reading.
    pub(crate) fn into_unsent(self) -> Reservation {
        let Some(connection) = self.connection.clone().filter(|_| self.unsent.is_none()) else { return self };
        let backlog = self.budget.new_backlog(self.class, connection, Holder::Response);
        self.into_backlog(&backlog)
    }

    /// Records that the client has read a part of the data.
    pub(crate) fn on_progress(&self) {
        if let Some(unsent) = &self.unsent {
            unsent.on_progress();
        }
    }

    /// Returns a frame that holds its part of the reservation until it has been written.
    pub(crate) fn attach(self, mut bytes: Vec<u8>) -> Bytes {
        bytes.shrink_to_fit();
        self.shrink_to(bytes.len());
        Bytes::from_owner(ReservedFrame { bytes, _reservation: self.into_unsent() })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

struct ReservedFrame {
    bytes: Vec<u8>,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
