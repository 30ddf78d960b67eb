//! Moves messages between the rings and this process.

use super::Calls;
use crate::peer::Peers;
use mareedb_ipc::wire::gateway::ToConsensus;
use mareedb_ipc::wire::peer::{PeerOut, Way};
use mareedb_ipc::{Outbox, Receiver, RingError, Sender};
use std::sync::Arc;

/// Maximum number of messages to consume from one ring before moving to the next.
const BATCH: usize = 256;
/// A batch also ends once it exceeds this size, because multi-megabyte pages can arrive as fast as they are consumed.
const BATCH_BYTES: u64 = 1 << 20;

/// gatewayd's ends of all rings.
pub struct Lanes {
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
    pub lanes: Lanes,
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
        let hello = ToConsensus::Hello { attachment: self.lanes.to_client.attachment() };
        // A hello always fits.
        let _ = self.client.push(&hello);
    }

    /// Moves one batch of messages per ring. Returns `true` if there is no more work until a doorbell or a task wakes
    /// the loop.
    ///
    /// # Errors
    /// Returns an error if a ring is corrupt.
    pub fn turn(&mut self) -> Result<bool, RingError> {
        let mut quiet = true;
        quiet &= receive_batch(&mut self.lanes.from_peer, |message: PeerOut| {
            self.peers.send(message, Way::Peer);
        })?;
        quiet &= receive_batch(&mut self.lanes.from_client, |message| {
            self.calls.on_message(message, &self.peers);
        })?;
        quiet &= receive_batch(&mut self.lanes.from_bulk, |message: PeerOut| {
            self.peers.send(message, Way::Bulk);
        })?;
        for (at, (_, receiver)) in self.lanes.readers.iter_mut().enumerate() {
            quiet &= receive_batch(receiver, |reply| self.calls.on_reader_message(at, reply))?;
        }
        // Peer traffic goes first.
        quiet &= self.peer.flush(&mut self.lanes.to_peer)?;
        quiet &= self.client.flush(&mut self.lanes.to_client)?;
        quiet &= self.bulk.flush(&mut self.lanes.to_bulk)?;
        for ((sender, _), outbox) in self.lanes.readers.iter_mut().zip(&self.readers) {
            quiet &= outbox.flush(sender)?;
        }
        quiet &= self.lanes.from_client.arm()?;
        quiet &= self.lanes.from_peer.arm()?;
        quiet &= self.lanes.from_bulk.arm()?;
        for (_, receiver) in &mut self.lanes.readers {
            quiet &= receiver.arm()?;
        }
        Ok(quiet)
    }
}

/// Consumes a batch of messages from a ring. Returns `true` if the ring is now empty.
fn receive_batch<T: serde::de::DeserializeOwned>(
    receiver: &mut Receiver,
    mut take: impl FnMut(T),
) -> Result<bool, RingError> {
    let begin = receiver.cursor();
    for _ in 0..BATCH {
        let Some((message, end)) = receiver.try_recv::<T>()? else {
            return Ok(true);
        };
        receiver.release(end);
        take(message);
        if end - begin > BATCH_BYTES {
            break;
        }
    }
    Ok(false)
}
