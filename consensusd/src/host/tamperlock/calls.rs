//! Handles chain calls from gatewayd and chain requests from peers. Each runs as a task, with limited concurrency.

use super::TamperLock;
use super::handler::ChainHandler;
use crate::gateway_replies::Call;
use crate::host::groups::Engine;
use crate::messages::tamperlock::ChainRequest;
use crate::rpc::frame::{Frame, Response, Route};
use crate::rt;
use crate::tamperlock::cosign::Signatories;
use crate::tamperlock::{channel_for, serve};
use mareedb_ipc::wire::tamperlock::{ChainCall, ChainError};
use mareedb_ipc::wire::{GroupId, META_GROUP};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent calls from gatewayd. Each peer may have twice as many, so that client calls leave
/// capacity for comparisons.
pub(super) const CALLS_MAX: usize = 64;
/// BFT-14: the number of requests as which a snapshot chunk counts in BFT mode. An honest member reads one at a time.
/// storaged serves chunks in order, so a long queue of them would starve the other members' transfers.
const BFT_CHUNK_REQUESTS: u32 = 32;

impl TamperLock {
    /// Acquires a permit for a call from gatewayd. Returns `None` if too many calls are in flight.
    pub(crate) fn call_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.calls.clone().try_acquire_owned().ok()
    }

    /// Acquires a permit for `requests` requests from the member at `addr`. Returns `None` if it has too many in
    /// flight.
    pub(crate) fn request_permit(&mut self, addr: &str, requests: u32) -> Option<OwnedSemaphorePermit> {
        let all = &mut self.requests;
        all.retain(|_, permits| permits.available_permits() < 2 * CALLS_MAX);
        let permits = all.entry(addr.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(2 * CALLS_MAX)));
        permits.clone().try_acquire_many_owned(requests).ok()
    }
}

impl ChainHandler<'_> {
    pub(crate) fn chain_called(&self, call: Call, group: GroupId, request: ChainCall) {
        let Some(group) = self.chain_group(group) else {
            let reason = ChainError::NotReady("this node is not a member of a cluster".into());
            return self.io.replies.chain(call, Err(reason));
        };
        let Some(permit) = self.tamperlock.call_permit() else {
            return self.io.replies.chain(call, Err(ChainError::Overloaded));
        };
        // TL-7: only the metadata determines who signs for a partition.
        if matches!(self.engine, Engine::Raft(..))
            && self.cluster.metadata().is_none()
            && matches!(request, ChainCall::Checkpoint { .. } | ChainCall::Receipt { .. })
        {
            let reason = ChainError::NotReady("this node has not loaded the cluster membership yet".into());
            return self.io.replies.chain(call, Err(reason));
        }
        let placed = self.tamperlock.group_from_metadata(self.cluster, group.id, &group);
        let signatories = placed.and_then(|placed| Some(Signatories { placed, meta: self.chain_group(META_GROUP)? }));
        let replies = self.io.replies.clone();
        rt::spawn(async move {
            replies.chain(call, serve::call(&group, signatories.as_ref(), request).await);
            drop(permit);
        });
    }

    /// Serves a request from the member at `addr`, even while the group is restarting.
    pub(crate) fn chain_requested(&mut self, addr: &str, route: Route, call: u64, request: ChainRequest) {
        let group = self.chain_group(route.group);
        // FORM-2, RAFT-5: the request must be addressed to this cluster and this replica.
        let group = group.filter(|group| group.route_to(group.me).to == route.to);
        let group = group.filter(|group| group.cluster == route.cluster);
        let group = match &request {
            ChainRequest::Countersign { group: id, .. } => {
                group.and_then(|meta| self.tamperlock.group_from_metadata(self.cluster, *id, &meta))
            }
            _ => group,
        };
        let is_bft_chunk = self.io.config.cluster.bft_mode && matches!(request, ChainRequest::ReadSnapshot { .. });
        let permit = self.tamperlock.request_permit(addr, if is_bft_chunk { BFT_CHUNK_REQUESTS } else { 1 });
        #[cfg(any(feature = "faults", feature = "simulation"))]
        let byzantine_behaviour = self.engine.validator().and_then(crate::bft::Validator::misbehaviour);
        let (rpc, addr) = (self.io.rpc.clone(), addr.to_owned());
        rt::spawn(async move {
            let channel = channel_for(&rpc, &addr, &request);
            let response = match (group, permit) {
                (Some(group), Some(_permit)) => serve::request(&group, request).await,
                (Some(_), None) => Err("too many requests are in flight".into()),
                (None, _) => Err("the node does not host the requested replica".into()),
            };
            #[cfg(any(feature = "faults", feature = "simulation"))]
            let response = response.map(|response| crate::bft::byzantine::respond(byzantine_behaviour, response));
            let response = Frame::Response {
                route: route.reversed(),
                call,
                response: response.map_or_else(Response::Rejected, Response::Chain),
            };
            rpc.send_on(channel, &addr, &response);
        });
    }
}
