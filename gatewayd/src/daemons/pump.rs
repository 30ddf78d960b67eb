//! Moves messages between the rings and this process. Each thread has a pump for the rings that wake it.

use super::Calls;
use crate::peer::Peers;
use mareedb_ipc::wire::gateway::ToConsensus;
use mareedb_ipc::wire::peer::PeerChannel;
use mareedb_ipc::{Channel, Doorbell, Inheritance, Outbox, Receiver, RingError, Role, Sender, Waiter};
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;
use tokio::time::{Interval, MissedTickBehavior, interval};

/// Interval at which expired calls are dropped.
const EXPIRY_INTERVAL_US: u64 = 250_000;
/// Maximum number of messages to consume from one ring before moving to the next.
const BATCH: usize = 256;
/// A batch also ends once it exceeds this size, because multi-megabyte pages can arrive as fast as they are consumed.
const BATCH_BYTES: u64 = 1 << 20;

/// gatewayd's end of a channel.
struct Link {
    channel: Channel,
    sender: Sender,
    receiver: Receiver,
    /// The messages that are queued for `sender`.
    outbox: Arc<Outbox>,
}

/// Moves messages between one thread's rings and this process.
pub struct Pump {
    /// Handles responses and cluster views.
    pub calls: Arc<Calls>,
    /// Sends frames to peers.
    pub peers: Arc<Peers>,
    /// The links, in order of priority.
    links: Vec<Link>,
    waiter: Waiter,
    /// Notified when a message is queued.
    wake: Arc<Notify>,
    next_expiry_us: u64,
}

impl Pump {
    /// Attaches to all of gatewayd's rings. Returns the main thread's pump, and one for each worker.
    pub fn attach(inheritance: &mut Inheritance) -> (Pump, Vec<Pump>) {
        let topology = *inheritance.topology();
        let workers = || (0..topology.workers).map(Channel::Worker);
        let readers = || (0..topology.readers).map(Channel::Read);
        let channels = || [Channel::Peer, Channel::Client, Channel::Bulk].into_iter().chain(workers()).chain(readers());
        let mut take_links = |waiter: Waiter| {
            let wake = Arc::new(Notify::new());
            let own = channels().filter(|channel| topology.waiter_of(Role::Gateway, *channel) == waiter);
            let links = own.map(|channel| {
                let other = if matches!(channel, Channel::Read(_)) { Role::Storage } else { Role::Consensus };
                let (sender, wake) = (inheritance.sender(other, channel), wake.clone());
                let outbox = Outbox::for_sender(&sender, move || wake.notify_one());
                Link { channel, sender, receiver: inheritance.receiver(other, channel), outbox }
            });
            (waiter, links.collect::<Vec<_>>(), wake)
        };
        let main = take_links(Waiter::Gateway);
        let others: Vec<_> = (0..topology.workers).map(Waiter::Worker).map(take_links).collect();
        let outbox = |channel| {
            let mut links = others.iter().chain([&main]).flat_map(|(_, links, _)| links);
            links.find(|link| link.channel == channel).expect("every channel has a thread").outbox.clone()
        };
        let (for_workers, for_readers) = (workers().map(outbox).collect(), readers().map(outbox).collect());
        let calls = Calls::with_workers(outbox(Channel::Client), for_workers, for_readers);
        let peers = Peers::new(inheritance.start(), outbox(Channel::Peer), outbox(Channel::Bulk));
        let pump = |(waiter, links, wake)| Pump {
            calls: calls.clone(),
            peers: peers.clone(),
            links,
            waiter,
            wake,
            next_expiry_us: 0,
        };
        (pump(main), others.into_iter().map(pump).collect())
    }

    /// Returns the thread that must run this pump.
    pub(crate) fn waiter(&self) -> Waiter {
        self.waiter
    }

    /// Announces this process to consensusd.
    pub(crate) fn announce(&mut self) -> Result<(), RingError> {
        for link in self.links.iter_mut().filter(|link| matches!(link.channel, Channel::Client | Channel::Worker(_))) {
            // A hello always fits.
            let _ = link.outbox.push(&ToConsensus::Hello { attachment: link.sender.attachment() });
            link.outbox.flush(&mut link.sender)?;
        }
        Ok(())
    }

    /// Returns the wake-ups of the calling thread, which runs this pump and owns `doorbell`. There is one at
    /// least every `tick`.
    pub(crate) fn start(&self, doorbell: Doorbell, tick: Duration) -> io::Result<WakeUps> {
        // SAFETY: the doorbell owns its descriptor, and neither replaces nor closes it while `AsyncFd` owns the doorbell.
        let doorbell = unsafe { AsyncFd::register_with_interest(doorbell, Interest::READABLE) }?;
        let mut ticks = interval(tick);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(WakeUps { doorbell, wake: self.wake.clone(), ticks })
    }

    /// Checks for a pause of the calling thread, and drops its expired calls. Returns the time.
    pub(crate) fn check_time(&mut self) -> u64 {
        let now_us = self.peers.pauses.check();
        if now_us >= self.next_expiry_us {
            self.calls.drop_expired();
            self.next_expiry_us = now_us + EXPIRY_INTERVAL_US;
        }
        now_us
    }

    /// Moves one batch of messages per ring. Returns `true` if there is no more work until a doorbell or a task wakes
    /// the loop.
    ///
    /// # Errors
    /// Returns an error if a ring is corrupt.
    pub fn turn(&mut self) -> Result<bool, RingError> {
        let Pump { calls, peers, links, .. } = self;
        let mut idle = true;
        for Link { channel, receiver, .. } in links.iter_mut() {
            idle &= match *channel {
                Channel::Peer => receive_batch(receiver, |frame| peers.send(frame, PeerChannel::Peer)),
                Channel::Bulk => receive_batch(receiver, |frame| peers.send(frame, PeerChannel::Bulk)),
                Channel::Client => receive_batch(receiver, |message| calls.on_message(None, message, peers)),
                Channel::Worker(worker) => {
                    receive_batch(receiver, |message| calls.on_message(Some(worker.into()), message, peers))
                }
                Channel::Read(reader) => receive_batch(receiver, |reply| calls.on_reader_message(reader.into(), reply)),
                Channel::Log(_) => unreachable!("gatewayd has no log channel"),
            }?;
        }
        for link in links.iter_mut() {
            idle &= link.outbox.flush(&mut link.sender)?;
        }
        for link in links {
            idle &= link.receiver.arm()?;
        }
        Ok(idle)
    }
}

/// The events after which a pump must turn.
pub(crate) struct WakeUps {
    doorbell: AsyncFd<Doorbell>,
    wake: Arc<Notify>,
    /// This timer keeps running, which is cheaper than starting one for each wait.
    ticks: Interval,
}

impl WakeUps {
    /// Waits for the doorbell, a queued message or the next tick.
    pub(crate) async fn next(&mut self) -> io::Result<()> {
        let WakeUps { doorbell, wake, ticks } = self;
        // The registration is edge-triggered, so the doorbell need not be drained.
        let rung = poll_fn(|context| doorbell.poll_read_ready(context).map_ok(|mut ready| ready.clear_ready()));
        tokio::select! {
            biased;
            rung = rung => rung?,
            () = wake.notified() => {}
            _ = ticks.tick() => {}
        }
        Ok(())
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
