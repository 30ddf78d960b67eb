//! A script's control over the first data group: it sees the replicas, and decides which of their requests are lost.

use crate::cluster::Cluster;
use bytes::Bytes;
use mareedb_consensusd::messages::raft::AppendRequest;
use mareedb_consensusd::replica::Replica;
use mareedb_consensusd::rpc::frame::{Frame, Request};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, decode_record};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

/// Returns whether an append request is delivered to a node.
type AppendFilter = Box<dyn Fn(usize, &AppendRequest) -> bool>;

/// The requests that are delivered.
pub(super) struct Rule {
    /// The only node whose requests are delivered, so that no other can be elected.
    pub(super) speaker: usize,
    pub(super) appends: AppendFilter,
}

/// The state that a script shares with the simulated daemons. It has no effect unless a script is running.
#[derive(Default)]
pub struct Stage {
    pub(super) is_open: Cell<bool>,
    /// The running replicas, by node.
    pub(super) replicas: RefCell<BTreeMap<usize, Replica>>,
    pub(super) rule: RefCell<Option<Rule>>,
    /// Whether the last chunks of snapshots are delivered.
    pub(super) completes_snapshots: Cell<bool>,
    /// The receiver and the position of the snapshot whose last chunk was sent most recently.
    pub(super) offered: Cell<Option<(usize, LogPosition)>>,
}

impl Stage {
    /// Makes a node's running replica available to the script.
    pub fn observe(&self, node: usize, replica: &Replica) {
        if self.is_open.get() && replica.group() == FIRST_DATA_GROUP {
            self.replicas.borrow_mut().insert(node, replica.clone());
        }
    }

    /// Returns whether the script drops a frame.
    pub fn is_lost(&self, cluster: &Cluster, from: usize, to: &str, frame: &Bytes) -> bool {
        let Some(rule) = &*self.rule.borrow() else { return false };
        let (Some(to), Ok(Frame::Request { route, request, .. })) = (cluster.node_at(to), decode_record(frame)) else {
            return false;
        };
        match request {
            _ if route.group != FIRST_DATA_GROUP => false,
            _ if from != rule.speaker => true,
            Request::Append(request) | Request::Stream { request, .. } => !(rule.appends)(to, &request),
            Request::Snapshot { finish: Some((_, meta)), .. } => {
                self.offered.set(meta.last_applied.map(|position| (to, position)));
                !self.completes_snapshots.get()
            }
            Request::Transfer { .. } => true,
            _ => false,
        }
    }

    /// Delivers all frames again, and releases the replicas.
    pub(super) fn close(&self) {
        self.is_open.set(false);
        self.rule.take();
        self.replicas.take();
    }
}
