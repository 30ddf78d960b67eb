//! Authenticates frames between members in BFT mode with a per-link MAC ([`crate::bft_types::link_keys`]).

use super::frame::Frame;
use super::{PeerRpc, RpcError, envelope};
use crate::bft_types::link_keys::LinkKeys;
use bytes::Bytes;
use mareedb_ipc::wire::peer::PeerChannel;
use mareedb_ipc::wire::{NodeId, encode};
use mareedb_trust::hash::{Hash, sha256};

impl PeerRpc {
    /// Sets the keys that authenticate all subsequent frames to members.
    pub fn set_link_keys(&self, keys: LinkKeys) {
        *self.link_keys.lock() = Some(keys);
    }

    /// BFT-18: returns whether the MAC proves that `node` sent the encoded frame.
    pub fn is_from(&self, node: NodeId, frame: &[u8], mac: &Hash) -> bool {
        let keys = self.link_keys.lock();
        keys.as_ref().is_some_and(|keys| keys.is_from(node, frame, mac))
    }

    /// Sends an authenticated frame to the given members. The frame is encoded and hashed once. If the outbox is full,
    /// the frame is dropped for either all of them or none.
    pub fn send_to_members(&self, channel: PeerChannel, nodes: impl Iterator<Item = NodeId>, frame: &Frame) {
        let targets = nodes.filter_map(|node| Some((node, self.addresses.get(node)?)));
        let _ = self.push_authenticated(channel, targets.filter(|(_, addr)| !addr.is_empty()), frame);
    }

    /// Sends an authenticated frame to a node that is no longer a member.
    pub fn send_to_removed(&self, node: NodeId, addr: &str, frame: &Frame) {
        let _ = self.push_authenticated(PeerChannel::Peer, [(node, addr.to_owned())].into_iter(), frame);
    }

    pub(super) fn push_authenticated(
        &self,
        channel: PeerChannel,
        to: impl Iterator<Item = (NodeId, String)>,
        frame: &Frame,
    ) -> Result<(), RpcError> {
        let (is_public, frame) = (frame.is_public(), Bytes::from(encode(frame)));
        let hash = sha256(&[&frame]);
        let mut is_first = true;
        for (node, addr) in to.filter(|(_, addr)| !self.is_excluded(addr)) {
            let Some(mac) = self.link_keys.lock().as_ref().and_then(|keys| keys.mac(node, &hash)) else {
                continue;
            };
            let message = envelope(&addr, is_public, &Frame::Authenticated { mac, frame: frame.clone() });
            let outbox = self.outbox(if channel == PeerChannel::Bulk { self.bulk_channel(&addr) } else { channel });
            if std::mem::take(&mut is_first) {
                outbox.try_push_encoded(message)?;
            } else {
                outbox.push_encoded(message)?;
            }
        }
        Ok(())
    }
}
