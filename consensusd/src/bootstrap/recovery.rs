//! Recovery from the permanent loss of a majority: one surviving member starts a new cluster from its own data.
//!
//! `maree-db-server recover apply` leaves a request in the stopped node's data directory. On its next start, the node
//! adopts the new cluster id with itself as the only member, and appends a matching membership entry to the log of each
//! group. Only then do the groups start. After a crash, every step is repeated until the `recovered` record exists.
//!
//! REC-1: the new cluster has a different id. If the lost members come back, they are a separate cluster and can never
//! act as part of this one.

use super::{Bootstrap, Identity};
use crate::members::InitialCluster;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::{RandomId, decode, encode};
use serde::{Deserialize, Serialize};

/// Name of the record with the pending [`Request`], which storaged creates from a file.
pub const REQUEST: &str = "recover";
/// Name of the record with the completed [`Request`]. Since release 0.2.
pub const DONE: &str = "recovered";

/// A request to start a new cluster from this node's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The cluster that has lost its majority.
    pub before: RandomId,
    /// The new cluster.
    pub cluster: RandomId,
}

/// The progress of a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Recovery {
    pub(super) request: Request,
    pub(super) is_done: bool,
}

impl Recovery {
    /// Reads the recovery state from the records. A malformed record is ignored, because the file may contain anything.
    pub(super) fn from_records(records: &[NodeRecord], identity: &Identity) -> Option<Recovery> {
        let request = |name: &str| -> Option<Request> {
            let record = records.iter().find(|record| record.name == name)?;
            decode(&record.value).ok()
        };
        let (wanted, done) = (request(REQUEST), request(DONE));
        let cluster = identity.formed.as_ref()?.cluster;
        let is_ours = |request: &Request| [request.before, request.cluster].contains(&cluster);
        let in_progress = wanted.filter(|wanted| is_ours(wanted) && done != Some(*wanted));
        match (in_progress, done) {
            (Some(request), _) => Some(Recovery { request, is_done: false }),
            (None, done) => done.filter(is_ours).map(|request| Recovery { request, is_done: true }),
        }
    }

    /// Makes this node the only member. Returns whether the identity has changed.
    pub(super) fn start(&self, identity: &mut Identity) -> bool {
        let Some(formed) = identity.formed.as_ref() else {
            return false;
        };
        let me = formed.member(identity.incarnation).cloned();
        let alone = InitialCluster { cluster: self.request.cluster, members: me.into_iter().collect() };
        if self.is_done || *formed == alone || alone.members.is_empty() {
            return false;
        }
        identity.formed = Some(alone);
        true
    }
}

impl Bootstrap {
    /// Whether a recovery is in progress, in which case the groups get their new membership before they start.
    pub fn is_recovering(&self) -> bool {
        self.recovery.is_some_and(|recovery| !recovery.is_done)
    }

    /// Returns the id of the cluster that lost its majority and was recovered as this one.
    pub fn recovered_from(&self) -> Option<RandomId> {
        self.recovery.map(|recovery| recovery.request.before)
    }

    /// Returns the record that completes a recovery. Save it once all groups have their new membership.
    pub fn recovery_done(&self) -> Option<NodeRecord> {
        let recovery = self.recovery.filter(|recovery| !recovery.is_done)?;
        Some(NodeRecord { name: DONE.into(), value: encode(&recovery.request).into() })
    }

    pub(super) fn recovery_saved(&mut self) {
        if let Some(recovery) = &mut self.recovery {
            recovery.is_done = true;
            tracing::warn!(cluster = %recovery.request.cluster, before = %recovery.request.before, "recovery complete: started a new cluster from this node's data");
        }
    }
}
