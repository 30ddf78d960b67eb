//! Moves messages between the rings and this process.

use super::Calls;
use crate::peer::Peers;
use mareedb_ipc::wire::gateway::ToConsensus;
use mareedb_ipc::wire::peer::{PeerOut, Way};
use mareedb_ipc::{Outbox, Receiver, RingError, Sender};
use std::sync::Arc;

/// Messages taken from one ring before others have their turn, ...
const BATCH: usize = 256;
/// ... or fewer when they have so many bytes: pages of megabytes come as fast as they are taken.
const BATCH_BYTES: u64 = 1 << 20;

/// gatewayd's ends of all rings.
pub struct Lanes {
    /// Calls to consensusd.
    pub to_client: Sender,
    /// Answers, and the state of the cluster.
    pub from_client: Receiver,
    /// Frames of peers, and events of streams.
    pub to_peer: Sender,
    /// Frames for peers.
    pub from_peer: Receiver,
    /// Snapshots and appends of peers.
    pub to_bulk: Sender,
    /// Snapshots and appends for peers.
    pub from_bulk: Receiver,
    /// To and from each reader of storaged.
    pub readers: Vec<(Sender, Receiver)>,
}

/// Moves messages between the rings and this process.
pub struct Pump {
    /// gatewayd's ends of all rings.
    pub lanes: Lanes,
    /// Takes answers and views.
    pub calls: Arc<Calls>,
    /// Takes frames for peers.
    pub peers: Arc<Peers>,
    /// Messages that wait for `lanes.to_client`.
    pub client: Arc<Outbox>,
    /// Messages that wait for `lanes.to_peer`.
    pub peer: Arc<Outbox>,
    /// Messages that wait for `lanes.to_bulk`.
    pub bulk: Arc<Outbox>,
    /// Calls that wait for `lanes.readers`.
    pub readers: Vec<Arc<Outbox>>,
}

impl Pump {
    /// Announces this process to consensusd.
    pub fn send_hello(&self) {
        let hello = ToConsensus::Hello { attachment: self.lanes.to_client.attachment() };
        // A hello always fits.
        let _ = self.client.push(&hello);
    }

    /// Moves a batch from each ring. `true`: nothing is left until a doorbell or a task wakes the loop.
    ///
    /// # Errors
    /// A ring is corrupt.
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

/// Takes a batch of messages from a ring. `true`: none is left.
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
