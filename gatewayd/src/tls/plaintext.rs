//! Counts plaintext connections, so that an operator can require TLS once none remain.

use mareedb_api::v1;
use mareedb_ipc::world::wall_ms;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum number of remembered addresses.
const CALLERS_MAX: usize = 8;

/// The origin of a plaintext connection.
#[derive(Clone, Copy)]
pub(crate) enum PlaintextKind {
    Client,
    Peer,
}

#[derive(Default)]
pub(crate) struct PlaintextStats {
    /// For each kind, the number of connections that were ever opened and the number that are still open.
    counts: [[AtomicU64; 2]; 2],
    /// Recent addresses with the time of their last connection, newest first.
    callers: Mutex<VecDeque<(IpAddr, u64)>>,
}

/// Counts a plaintext connection as open until dropped.
pub(crate) struct PlaintextConnection(Arc<PlaintextStats>, PlaintextKind);

impl PlaintextStats {
    pub(crate) fn open(self: &Arc<Self>, kind: PlaintextKind, from: IpAddr) -> PlaintextConnection {
        for count in &self.counts[kind as usize] {
            count.fetch_add(1, Ordering::Relaxed);
        }
        let mut callers = self.callers.lock();
        callers.retain(|(address, _)| *address != from);
        callers.push_front((from, wall_ms()));
        callers.truncate(CALLERS_MAX);
        PlaintextConnection(self.clone(), kind)
    }

    /// Returns the total number of connections opened and the number still open.
    pub(crate) fn count(&self, kind: PlaintextKind) -> (u64, u64) {
        let [opened, open] = self.counts[kind as usize].each_ref().map(|count| count.load(Ordering::Relaxed));
        (opened, open)
    }

    pub(crate) fn callers(&self) -> Vec<v1::PlainCaller> {
        let caller = |(address, at_unix_ms): &(IpAddr, u64)| v1::PlainCaller {
            address: address.to_string(),
            at_unix_ms: *at_unix_ms,
        };
        self.callers.lock().iter().map(caller).collect()
    }
}

impl Drop for PlaintextConnection {
    fn drop(&mut self) {
        self.0.counts[self.1 as usize][1].fetch_sub(1, Ordering::Relaxed);
    }
}
