//! Authenticates and filters peer frames in BFT mode. BFT-18: a frame is attributed to a member only if it has a valid
//! MAC for that member's link.

use crate::bft::GROUP;
use crate::bft_types::messages::Message;
use crate::host::cluster::Cluster;
use crate::host::io::Io;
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

/// Returns the frame to handle, or `None` if it is dropped. The address is that of the member that sent the frame.
pub(crate) fn authenticate(
    io: &Io,
    cluster: &mut Cluster,
    from: &PeerHello,
    frame: Frame,
    now: u64,
) -> Option<(Option<String>, Frame)> {
    let (sender, member) = (from.identity.id, cluster.sender_addr(from));
    match (frame, sender) {
        (Frame::Authenticated { mac, frame }, Some(node)) if io.rpc.is_from(node, &frame, &mac) => {
            match decode_record(&frame) {
                Ok(Frame::Bft(Message::Status(_))) if cluster.metadata().is_some_and(|rows| rows.is_removed(node)) => {
                    cluster.record_caller(&from.identity, now);
                    io.rpc.send_to_removed(node, &from.identity.addr, &Frame::Bft(Message::Removed));
                }
                Ok(frame) if is_allowed(node, &frame) && member.is_some() => return Some((member, frame)),
                Ok(_) if member.is_none() => cluster.record_caller(&from.identity, now),
                _ => tracing::debug!(%node, "dropped a frame"),
            }
            None
        }
        (frame @ (Frame::Bootstrap(_) | Frame::BftBootstrap(_)), _) => Some((None, frame)),
        // A report from a node that is waiting to be added.
        (frame @ Frame::Report(_), None) if io.rpc.addresses().node_at(&from.identity.addr).is_none() => {
            Some((None, frame))
        }
        _ => None,
    }
}
