//! Admits the connections that fit in the node's memory (RAM-1), up to `limits.connections_max`.
//!
//! A connection reserves memory for the state of its protocols and for the buffers that it keeps. Its requests and
//! responses reserve their own.

use super::PREFACE;
use crate::limits::ledger::FULL;
use crate::limits::memory::{Budget, Class, Holder, Reservation};
use crate::limits::responses::Watchdog;
use crate::router::Router;
use mareedb_planted::planted;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The memory of an HTTP/1 connection whose read buffer has not grown, including its socket.
const HTTP1_BYTES: usize = 32 << 10;
/// The memory of an HTTP/2 connection.
const HTTP2_BYTES: usize = 80 << 10;
/// The memory that TLS adds, most of it for records that the client has not read.
const TLS_BYTES: usize = 48 << 10;
/// The number of connections that may be identified without memory, because they could be peers or probes.
const UNRESERVED_MAX: usize = 64;
/// The first bytes of health checks and of requests for the metrics.
const PROBES: [&[u8]; 4] = [b"GET /hea", b"GET /liv", b"GET /rea", b"GET /met"];
/// The lifetime of a probe's connection that has no memory.
pub(super) const PROBE_LIMIT: Duration = Duration::from_secs(5);
/// The shortest time between two warnings about rejected connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The limits on the connections of one port.
pub(super) struct ConnectionLimits {
    budget: Arc<Budget>,
    /// The memory of a connection whose protocol is not known yet.
    setup_bytes: usize,
    slots: Arc<Semaphore>,
    unreserved: Arc<Semaphore>,
    next_warning: Mutex<Instant>,
}

/// A connection that has not been identified yet.
pub(super) struct Setup {
    memory: Reservation,
    unreserved: Option<OwnedSemaphorePermit>,
}

/// The connection of a client.
pub(super) struct ClientSlot {
    pub(super) slot: OwnedSemaphorePermit,
    pub(super) memory: Reservation,
    /// Set for a probe that does not fit. It gets one response, so that a full node is not taken for a dead one.
    pub(super) unreserved: Option<OwnedSemaphorePermit>,
}

impl ConnectionLimits {
    pub(super) fn new(router: &Router) -> Arc<ConnectionLimits> {
        let slots = usize::try_from(router.config.limits.connections_max).unwrap_or(usize::MAX);
        Arc::new(ConnectionLimits {
            budget: router.memory.clone(),
            setup_bytes: HTTP1_BYTES + TLS_BYTES,
            slots: Arc::new(Semaphore::new(slots.min(Semaphore::MAX_PERMITS))),
            unreserved: Arc::new(Semaphore::new(UNRESERVED_MAX)),
            next_warning: Mutex::new(Instant::now()),
        })
    }

    /// Admits a connection that has just been accepted. Returns `None` if it must be closed.
    pub(super) fn start_setup(&self) -> Option<Setup> {
        let memory = self.budget.empty(Class::Connections);
        if self.cover(&memory, self.setup_bytes) {
            return Some(Setup { memory, unreserved: None });
        }
        Some(Setup { memory, unreserved: Some(self.unreserved.clone().try_acquire_owned().ok()?) })
    }

    /// Awaits the identification of a connection. Returns `None` if that stalls while others lack memory (SEC-6).
    pub(super) async fn unless_evicted<T>(&self, watchdog: &Watchdog, setup: impl Future<Output = T>) -> Option<T> {
        let _stalled = self.budget.new_backlog(Class::Connections, watchdog.connection(), Holder::Handshake).add(1);
        tokio::select! {
            biased;
            () = watchdog.must_close() => None,
            identified = setup => Some(identified),
        }
    }

    /// Admits a client that has sent the bytes `first`. Returns `None` if it must be closed. Peers need no slot.
    pub(super) fn admit(&self, setup: Setup, first: &[u8], has_tls: bool) -> Option<ClientSlot> {
        let slot = self.slots.clone().try_acquire_owned().ok()?;
        let bytes = if first == PREFACE { HTTP2_BYTES } else { HTTP1_BYTES } + if has_tls { TLS_BYTES } else { 0 };
        setup.memory.shrink_to(bytes);
        if self.cover(&setup.memory, bytes) {
            return Some(ClientSlot { slot, memory: setup.memory, unreserved: None });
        }
        let unreserved = setup.unreserved.filter(|_| PROBES.contains(&first))?;
        Some(ClientSlot { slot, memory: setup.memory, unreserved: Some(unreserved) })
    }

    fn cover(&self, memory: &Reservation, bytes: usize) -> bool {
        planted!(ConnectionsUncounted => return true);
        if memory.try_cover(bytes, FULL) {
            return true;
        }
        self.budget.evict_stalled(Class::Connections);
        let (mut next_warning, now) = (self.next_warning.lock(), Instant::now());
        if now >= *next_warning {
            *next_warning = now + WARNING_INTERVAL;
            tracing::warn!(
                connections_mib = self.budget.reserved(Class::Connections) >> 20,
                "closing new connections because they do not fit in this node's memory; give it more memory, or let \
                 clients keep fewer connections open (see docs/containers.md)"
            );
        }
        false
    }
}

impl Setup {
    /// Returns the memory of a connection that has turned out to be a peer's.
    pub(super) fn into_memory(self) -> Reservation {
        self.memory
    }
}
