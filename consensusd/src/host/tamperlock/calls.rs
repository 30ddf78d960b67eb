//! Calls of gatewayd and requests of other nodes about chains. Each is a task, and their number is bounded.

use super::super::Host;
use crate::gateway_replies::Call;
use crate::messages::tamperlock::ChainRequest;
use crate::messages::{Frame, Response, Route};
use crate::rt;
use crate::tamperlock::{serve, way_of};
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::tamperlock::{ChainCall, ChainError};

/// Calls of gatewayd that may be open. Other nodes may have twice as many, so that those of clients leave room for comparisons.
pub(super) const CALLS_MAX: usize = 64;

impl Host {
    pub(in crate::host) fn chain_called(&self, call: Call, group: GroupId, request: ChainCall) {
        let Some(group) = self.chain_group(group) else {
            let why = ChainError::NotReady("this node is no member of a cluster".into());
            return self.replies.chain(call, Err(why));
        };
        let Ok(permit) = self.tamperlock.calls.clone().try_acquire_owned() else {
            return self.replies.chain(call, Err(ChainError::Overloaded));
        };
        let replies = self.replies.clone();
        rt::spawn(async move {
            replies.chain(call, serve::call(&group, request).await);
            drop(permit);
        });
    }

    /// Answers a member at `addr`, also while the group restarts.
    pub(in crate::host) fn chain_requested(
        &self,
        addr: &str,
        route: Route,
        call: u64,
        request: ChainRequest,
    ) {
        let group = self.chain_group(route.group);
        // FORM-2, RAFT-5
        let group = group.filter(|group| group.route_to(group.me).to == route.to);
        let group = group.filter(|group| group.cluster == route.cluster);
        let permit = self.tamperlock.requests.clone().try_acquire_owned();
        let (rpc, addr) = (self.rpc.clone(), addr.to_owned());
        rt::spawn(async move {
            let way = way_of(&rpc, &addr, &request);
            let response = match (group, permit) {
                (Some(group), Ok(_permit)) => serve::request(&group, request).await,
                (Some(_), Err(_)) => Err("too many requests wait".into()),
                (None, _) => Err("that replica is not here".into()),
            };
            let response = Frame::Response {
                route: route.back(),
                call,
                response: response.map_or_else(Response::Refused, Response::Chain),
            };
            rpc.send_on(way, &addr, &response);
        });
    }
}
