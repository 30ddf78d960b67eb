//! Authenticates and filters peer frames in BFT mode. BFT-18: a frame is attributed to a member only if it has a valid
//! MAC for that member's link.

use super::super::Host;
use crate::bft::GROUP;
use crate::bft_types::messages::Message;
use crate::members::InitialCluster;
use crate::messages::tamperlock::ChainRequest;
use crate::rpc::frame::{Frame, Request};
use mareedb_ipc::wire::stable::hello::PeerHello;
use mareedb_ipc::wire::{NodeId, decode_record};

/// Returns whether a member may send this frame to another member.
fn is_allowed(from: NodeId, frame: &Frame) -> bool {
    match frame {
        // A member may read only snapshots that were offered to it, and may not issue administrative commands.
        Frame::Request { request, .. } => matches!(
            request,
            Request::Attest(_) | Request::Chain(ChainRequest::Root { .. } | ChainRequest::ReadSnapshot { .. })
        ),
        Frame::Response { route, .. } => route.from == InitialCluster::replica(GROUP, from),
        // Accepting this frame would mean trusting a single node.
        Frame::BftBootstrap(_) => false,
        _ => true,
    }
}

impl Host {
    pub(crate) fn bft_frame_received(&mut self, from: &PeerHello, frame: Frame, now: u64) {
        let (sender, member) = (from.identity.id, self.sender_addr(from));
        match (frame, sender) {
            (Frame::Authenticated { mac, frame }, Some(node)) if self.rpc.is_from(node, &frame, &mac) => {
                match decode_record(&frame) {
                    Ok(Frame::Bft(Message::Status(_)))
                        if self.cluster.metadata().is_some_and(|rows| rows.is_removed(node)) =>
                    {
                        self.record_caller(&from.identity, now);
                        self.rpc.send_to_removed(node, &from.identity.addr, &Frame::Bft(Message::Removed));
                    }
                    Ok(frame) if is_allowed(node, &frame) && member.is_some() => {
                        self.frame_received(from, member, frame, now)
                    }
                    Ok(_) if member.is_none() => self.record_caller(&from.identity, now),
                    _ => tracing::debug!(%node, "dropped a frame"),
                }
            }
            (Frame::Founding(signed), _) => self.on_genesis_message(*signed),
            (frame @ (Frame::Bootstrap(_) | Frame::BftBootstrap(_)), _) => self.frame_received(from, None, frame, now),
            // A report from a node that is waiting to be added.
            (frame @ Frame::Report(_), None) if self.rpc.addresses().node_at(&from.identity.addr).is_none() => {
                self.frame_received(from, None, frame, now)
            }
            _ => {}
        }
    }

    pub(crate) fn on_bft_message(&mut self, from: &PeerHello, message: Message, now: u64) {
        if let (Some(node), Some(validator)) = (from.identity.id, self.validator_mut()) {
            validator.on_message(node, message, now);
        }
    }
}
