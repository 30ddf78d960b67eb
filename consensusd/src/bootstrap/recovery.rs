//! A cluster that has lost most of its members for good: one that is left begins a new cluster with what it has.
//!
//! `maree-db-server recover apply` leaves a request in the stopped node's directory. At its next start the node takes the new cluster's id, with itself as
//! the only member, and gives each of its groups an entry that says the same, behind all that its log has. Only then do the groups run. Each step is
//! repeated after a crash, until the record `recovered` is there.
//!
//! REC-1: the new cluster has another id. So the lost members, should they come back, are another cluster, and never half of this one.

use super::{Bootstrap, Identity};
use crate::members::InitialCluster;
use mareedb_ipc::wire::lasting::log::NodeRecord;
use mareedb_ipc::wire::{RandomId, decode, encode};
use serde::{Deserialize, Serialize};

/// Name of the record with the [`Request`], which storaged makes of a file.
pub const REQUEST: &str = "recover";
/// Name of the record with the [`Request`] that was carried out. Since release 0.2.
pub const DONE: &str = "recovered";

/// Asks a node to begin a new cluster with what it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The cluster that has lost its majority.
    pub before: RandomId,
    /// The new cluster.
    pub cluster: RandomId,
}

/// Where a recovery is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Recovery {
    pub(super) request: Request,
    pub(super) is_done: bool,
}

impl Recovery {
    /// By the records, of which a damaged one counts as none: the file may be anything.
    pub(super) fn of(records: &[NodeRecord], identity: &Identity) -> Option<Recovery> {
        let request = |name: &str| -> Option<Request> {
            let record = records.iter().find(|record| record.name == name)?;
            decode(&record.value).ok()
        };
        let (wanted, done) = (request(REQUEST), request(DONE));
        let cluster = identity.formed.as_ref()?.cluster;
        let is_ours = |request: &Request| [request.before, request.cluster].contains(&cluster);
        let begun = wanted.filter(|wanted| is_ours(wanted) && done != Some(*wanted));
        match (begun, done) {
            (Some(request), _) => Some(Recovery { request, is_done: false }),
            (None, done) => done.filter(is_ours).map(|request| Recovery { request, is_done: true }),
        }
    }

    /// Makes this node the only member. Returns whether the identity has changed.
    pub(super) fn begin(&self, identity: &mut Identity) -> bool {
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
    /// Whether a recovery is under way: the groups get their new member before they run.
    pub fn is_recovering(&self) -> bool {
        self.recovery.is_some_and(|recovery| !recovery.is_done)
    }

    /// The cluster that this one goes on for, since it has lost its majority.
    pub fn recovered_from(&self) -> Option<RandomId> {
        self.recovery.map(|recovery| recovery.request.before)
    }

    /// The record that ends a recovery. To be saved once all groups have their new member.
    pub fn recovery_done(&self) -> Option<NodeRecord> {
        let recovery = self.recovery.filter(|recovery| !recovery.is_done)?;
        Some(NodeRecord { name: DONE.into(), value: encode(&recovery.request).into() })
    }

    pub(super) fn recovery_saved(&mut self) {
        if let Some(recovery) = &mut self.recovery {
            recovery.is_done = true;
            tracing::warn!(cluster = %recovery.request.cluster, before = %recovery.request.before, "this node has begun a new cluster with what it has");
        }
    }
}
