//! Counts the connections without TLS: an operator requires it when there are no more.

use mareedb_api::v1;
use mareedb_ipc::world::wall_ms;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Addresses that are remembered.
const CALLERS_MAX: usize = 8;

/// Who has made a connection.
#[derive(Clone, Copy)]
pub(crate) enum PlainKind {
    Client,
    Peer,
}

#[derive(Default)]
pub(crate) struct Plain {
    /// By kind: how many were opened, and how many closed.
    counts: [[AtomicU64; 2]; 2],
    /// With when each came last, the newest first.
    callers: Mutex<VecDeque<(IpAddr, u64)>>,
}

/// Counts as open until it is dropped.
pub(crate) struct PlainConnection(Arc<Plain>, PlainKind);

impl Plain {
    pub(crate) fn open(self: &Arc<Self>, kind: PlainKind, from: IpAddr) -> PlainConnection {
        self.counts[kind as usize][0].fetch_add(1, Ordering::Relaxed);
        let mut callers = self.callers.lock();
        callers.retain(|(address, _)| *address != from);
        callers.push_front((from, wall_ms()));
        callers.truncate(CALLERS_MAX);
        PlainConnection(self.clone(), kind)
    }

    /// How many were opened, and how many are open.
    pub(crate) fn count(&self, kind: PlainKind) -> (u64, u64) {
        let [opened, closed] = self.counts[kind as usize].each_ref().map(|count| count.load(Ordering::Relaxed));
        (opened, opened.saturating_sub(closed))
    }

    pub(crate) fn callers(&self) -> Vec<v1::PlainCaller> {
        let caller = |(address, at_unix_ms): &(IpAddr, u64)| v1::PlainCaller {
            address: address.to_string(),
            at_unix_ms: *at_unix_ms,
        };
        self.callers.lock().iter().map(caller).collect()
    }
}

impl Drop for PlainConnection {
    fn drop(&mut self) {
        self.0.counts[self.1 as usize][1].fetch_add(1, Ordering::Relaxed);
    }
}
