//! The main loop's rings. Each ring to gatewayd has an outbox in front of it.

use mareedb_ipc::wire::gateway::ToConsensus;
use mareedb_ipc::wire::peer::{PeerIn, Way};
use mareedb_ipc::wire::storage::FromStorage;
use mareedb_ipc::{Inheritance, Lane, Outbox, Receiver, RingError, Role, Sender};
use serde::de::DeserializeOwned;
use std::sync::Arc;
use tokio::sync::Notify;

/// consensusd's ring endpoints, except for the sender to storaged, which the log link owns.
pub struct Lanes {
    from_storage: Receiver,
    to_client: Sender,
    from_client: Receiver,
    to_peer: Sender,
    from_peer: Receiver,
    to_bulk: Sender,
    from_bulk: Receiver,
}

impl Lanes {
    /// Attaches to the rings.
    pub fn take(inheritance: &mut Inheritance) -> Lanes {
        Lanes {
            from_storage: inheritance.receiver(Role::Storage, Lane::Log(0)),
            to_client: inheritance.sender(Role::Gateway, Lane::Client),
            from_client: inheritance.receiver(Role::Gateway, Lane::Client),
            to_peer: inheritance.sender(Role::Gateway, Lane::Peer),
            from_peer: inheritance.receiver(Role::Gateway, Lane::Peer),
            to_bulk: inheritance.sender(Role::Gateway, Lane::Bulk),
            from_bulk: inheritance.receiver(Role::Gateway, Lane::Bulk),
        }
    }
}

pub(super) struct Rings {
    lanes: Lanes,
    client: Arc<Outbox>,
    peer: Arc<Outbox>,
    bulk: Arc<Outbox>,
}

fn next<T: DeserializeOwned>(ring: &mut Receiver) -> Result<Option<T>, RingError> {
    let Some((message, end)) = ring.try_recv()? else {
        return Ok(None);
    };
    ring.release(end);
    Ok(Some(message))
}

impl Rings {
    /// Creates the outboxes. `wake` wakes the main loop, which must then call [`Rings::flush`].
    pub(super) fn new(lanes: Lanes, wake: &Arc<Notify>) -> Rings {
        let outbox = |sender: &Sender| {
            let wake = wake.clone();
            Outbox::before(sender, move || wake.notify_one())
        };
        Rings { client: outbox(&lanes.to_client), peer: outbox(&lanes.to_peer), bulk: outbox(&lanes.to_bulk), lanes }
    }

    pub(super) fn client(&self) -> &Arc<Outbox> {
        &self.client
    }

    pub(super) fn peer(&self) -> &Arc<Outbox> {
        &self.peer
    }

    pub(super) fn bulk(&self) -> &Arc<Outbox> {
        &self.bulk
    }

    /// Returns the maximum message size, which is the same for all rings to and from gatewayd.
    pub(super) fn message_max(&self) -> usize {
        self.lanes.to_peer.max_message()
    }

    pub(super) fn attachment(&self) -> u64 {
        self.lanes.to_client.attachment()
    }

    pub(super) fn next_from_storage(&mut self) -> Result<Option<FromStorage>, RingError> {
        next(&mut self.lanes.from_storage)
    }

    pub(super) fn next_from_gateway(&mut self) -> Result<Option<ToConsensus>, RingError> {
        next(&mut self.lanes.from_client)
    }

    pub(super) fn next_from_peers(&mut self, way: Way) -> Result<Option<PeerIn>, RingError> {
        next(match way {
            Way::Peer => &mut self.lanes.from_peer,
            Way::Bulk => &mut self.lanes.from_bulk,
        })
    }

    /// Flushes the outboxes. Returns `true` if nothing more can be sent until the doorbell rings.
    pub(super) fn flush(&mut self) -> Result<bool, RingError> {
        let mut quiet = self.client.flush(&mut self.lanes.to_client)?;
        quiet &= self.peer.flush(&mut self.lanes.to_peer)?;
        quiet &= self.bulk.flush(&mut self.lanes.to_bulk)?;
        Ok(quiet)
    }

    /// Arms the doorbell for new messages. Returns `false` if messages are already waiting.
    pub(super) fn arm(&mut self) -> Result<bool, RingError> {
        let mut quiet = self.lanes.from_storage.arm()?;
        quiet &= self.lanes.from_client.arm()?;
        quiet &= self.lanes.from_peer.arm()?;
        quiet &= self.lanes.from_bulk.arm()?;
        Ok(quiet)
    }
}
