//! Moves messages between the rings and this process.

use super::Calls;
use crate::peer::Peers;
use mareedb_ipc::wire::gateway::ToConsensus;
use mareedb_ipc::wire::peer::{PeerChannel, PeerOut};
use mareedb_ipc::{Outbox, Receiver, RingError, Sender};
use std::sync::Arc;

/// Maximum number of messages to consume from one ring before moving to the next.
const BATCH: usize = 256;
/// A batch also ends once it exceeds this size, because multi-megabyte pages can arrive as fast as they are consumed.
const BATCH_BYTES: u64 = 1 << 20;

/// gatewayd's ends of all rings.
pub struct Channels {
    /// Calls to consensusd.
    pub to_client: Sender,
    /// Responses and cluster state from consensusd.
    pub from_client: Receiver,
    /// Frames received from peers, and stream events.
    pub to_peer: Sender,
    /// Frames to send to peers.
    pub from_peer: Receiver,
    /// Snapshots and appends received from peers.
    pub to_bulk: Sender,
    /// Snapshots and appends to send to peers.
    pub from_bulk: Receiver,
    /// The rings to and from each of storaged's readers.
    pub readers: Vec<(Sender, Receiver)>,
}

/// Moves messages between the rings and this process.
pub struct Pump {
    /// gatewayd's ends of all rings.
    pub channels: Channels,
    /// Handles responses and cluster views.
    pub calls: Arc<Calls>,
    /// Sends frames to peers.
    pub peers: Arc<Peers>,
    /// Messages queued for `channels.to_client`.
    pub client: Arc<Outbox>,
    /// Messages queued for `channels.to_peer`.
    pub peer: Arc<Outbox>,
    /// Messages queued for `channels.to_bulk`.
    pub bulk: Arc<Outbox>,
    /// Calls queued for `channels.readers`.
    pub readers: Vec<Arc<Outbox>>,
}

impl Pump {
    /// Announces this process to consensusd.
    pub fn send_hello(&self) {
        let hello = ToConsensus::Hello { attachment: self.channels.to_client.attachment() };
        // A hello always fits.
        let _ = self.client.push(&hello);
    }

    /// Moves one batch of messages per ring. Returns `true` if there is no more work until a doorbell or a task wakes
    /// the loop.
    ///
    /// # Errors
    /// Returns an error if a ring is corrupt.
    pub fn turn(&mut self) -> Result<bool, RingError> {
        let mut idle = true;
        idle &= receive_batch(&mut self.channels.from_peer, |message: PeerOut| {
            self.peers.send(message, PeerChannel::Peer);
        })?;
        idle &= receive_batch(&mut self.channels.from_client, |message| {
            self.calls.on_message(message, &self.peers);
        })?;
        idle &= receive_batch(&mut self.channels.from_bulk, |message: PeerOut| {
            self.peers.send(message, PeerChannel::Bulk);
        })?;
        for (index, (_, receiver)) in self.channels.readers.iter_mut().enumerate() {
            idle &= receive_batch(receiver, |reply| self.calls.on_reader_message(index, reply))?;
        }
        // Peer traffic goes first.
        idle &= self.peer.flush(&mut self.channels.to_peer)?;
        idle &= self.client.flush(&mut self.channels.to_client)?;
        idle &= self.bulk.flush(&mut self.channels.to_bulk)?;
        for ((sender, _), outbox) in self.channels.readers.iter_mut().zip(&self.readers) {
            idle &= outbox.flush(sender)?;
        }
        idle &= self.channels.from_client.arm()?;
        idle &= self.channels.from_peer.arm()?;
        idle &= self.channels.from_bulk.arm()?;
        for (_, receiver) in &mut self.channels.readers {
            idle &= receiver.arm()?;
        }
        Ok(idle)
    }
}

/// Consumes a batch of messages from a ring. Returns `true` if the ring is now empty.
fn receive_batch<T: serde::de::DeserializeOwned>(
    receiver: &mut Receiver,
    mut handle: impl FnMut(T),
) -> Result<bool, RingError> {
    let start = receiver.cursor();
    for _ in 0..BATCH {
        let Some((message, end)) = receiver.try_recv::<T>()? else {
            return Ok(true);
        };
        receiver.release(end);
        handle(message);
        if end - start > BATCH_BYTES {
            break;
        }
    }
    Ok(false)
}
