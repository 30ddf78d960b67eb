//! The main loop's rings to and from gatewayd. Each ring to gatewayd has an outbox in front of it, which all threads use.

use crate::rt;
use mareedb_ipc::wire::gateway::ToConsensus;
use mareedb_ipc::wire::peer::{PeerChannel, PeerIn};
use mareedb_ipc::{Channel, Inheritance, Outbox, Receiver, RingError, Role, Sender};
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

struct Channels {
    /// The links for gatewayd's calls: the client channel, and then one for each worker.
    clients: Vec<(Sender, Receiver)>,
    to_peer: Sender,
    from_peer: Receiver,
    to_bulk: Sender,
    from_bulk: Receiver,
}

impl Channels {
    fn take(inheritance: &mut Inheritance) -> Channels {
        let workers = (0..inheritance.topology().workers).map(Channel::Worker);
        let ends = |channel| (inheritance.sender(Role::Gateway, channel), inheritance.receiver(Role::Gateway, channel));
        Channels {
            clients: [Channel::Client].into_iter().chain(workers).map(ends).collect(),
            to_peer: inheritance.sender(Role::Gateway, Channel::Peer),
            from_peer: inheritance.receiver(Role::Gateway, Channel::Peer),
            to_bulk: inheritance.sender(Role::Gateway, Channel::Bulk),
            from_bulk: inheritance.receiver(Role::Gateway, Channel::Bulk),
        }
    }
}

/// Wakes the main loop when a message is queued.
struct Flusher {
    wake: Arc<Notify>,
    /// Whether each thread has a task that is about to wake the main loop.
    is_scheduled: Vec<AtomicBool>,
}

impl Flusher {
    /// Another thread first runs its ready tasks. The main loop would otherwise wake up for each reply of a batch.
    fn request(self: &Arc<Self>) {
        let thread = usize::from(rt::thread_number());
        if thread == 0 {
            self.wake.notify_one();
        } else if !self.is_scheduled[thread].swap(true, Ordering::Relaxed) {
            let me = self.clone();
            rt::spawn(async move {
                me.is_scheduled[thread].store(false, Ordering::Relaxed);
                me.wake.notify_one();
            });
        }
    }
}

pub(super) struct Rings {
    channels: Channels,
    clients: Vec<Arc<Outbox>>,
    /// The link from which the next call is received.
    next_link: usize,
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
    /// Attaches to the rings. `wake` wakes the main loop, which must then call [`Rings::flush`].
    pub(super) fn new(inheritance: &mut Inheritance, wake: &Arc<Notify>) -> Rings {
        let channels = Channels::take(inheritance);
        let is_scheduled = (0..inheritance.topology().shards).map(|_| AtomicBool::new(false)).collect();
        let flusher = Arc::new(Flusher { wake: wake.clone(), is_scheduled });
        let outbox = |sender: &Sender| {
            let flusher = flusher.clone();
            Outbox::for_sender(sender, move || flusher.request())
        };
        Rings {
            clients: channels.clients.iter().map(|(sender, _)| outbox(sender)).collect(),
            next_link: 0,
            peer: outbox(&channels.to_peer),
            bulk: outbox(&channels.to_bulk),
            channels,
        }
    }

    pub(super) fn clients(&self) -> &[Arc<Outbox>] {
        &self.clients
    }

    pub(super) fn peer(&self) -> &Arc<Outbox> {
        &self.peer
    }

    pub(super) fn bulk(&self) -> &Arc<Outbox> {
        &self.bulk
    }

    /// Returns the maximum message size, which is the same for all rings to and from gatewayd.
    pub(super) fn message_max(&self) -> usize {
        self.channels.to_peer.max_message()
    }

    pub(super) fn attachment(&self, link: usize) -> u64 {
        self.channels.clients[link].0.attachment()
    }

    /// Returns the next call and its link. A link is drained before the next one is tried.
    pub(super) fn next_from_gateway(&mut self) -> Result<Option<(usize, ToConsensus)>, RingError> {
        for _ in 0..self.clients.len() {
            if let Some(message) = next(&mut self.channels.clients[self.next_link].1)? {
                return Ok(Some((self.next_link, message)));
            }
            self.skip_link();
        }
        Ok(None)
    }

    /// Moves on to the next link, so that a busy one cannot starve the others.
    pub(super) fn skip_link(&mut self) {
        self.next_link = (self.next_link + 1) % self.clients.len();
    }

    pub(super) fn next_from_peers(&mut self, channel: PeerChannel) -> Result<Option<PeerIn>, RingError> {
        next(match channel {
            PeerChannel::Peer => &mut self.channels.from_peer,
            PeerChannel::Bulk => &mut self.channels.from_bulk,
        })
    }

    /// Flushes the outboxes. Returns `true` if nothing more can be sent until the doorbell rings.
    pub(super) fn flush(&mut self) -> Result<bool, RingError> {
        let mut idle = true;
        for (outbox, (sender, _)) in self.clients.iter().zip(&mut self.channels.clients) {
            idle &= outbox.flush(sender)?;
        }
        idle &= self.peer.flush(&mut self.channels.to_peer)?;
        idle &= self.bulk.flush(&mut self.channels.to_bulk)?;
        Ok(idle)
    }

    /// Arms the doorbell for new messages. Returns `false` if messages are already waiting.
    pub(super) fn arm(&mut self) -> Result<bool, RingError> {
        let mut idle = true;
        for (_, receiver) in &mut self.channels.clients {
            idle &= receiver.arm()?;
        }
        idle &= self.channels.from_peer.arm()?;
        idle &= self.channels.from_bulk.arm()?;
        Ok(idle)
    }
}
