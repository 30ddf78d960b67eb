//! The loop that serves the rings of one storage shard, on the thread of that shard's groups (ADR 63).

use super::events::Event;
use crate::raft::tail_cache::TailCache;
use crate::rt::{self, Thread};
use crate::storage::log_link::LogLink;
use crate::tasks::Spawner;
use mareedb_config::Config;
use mareedb_ipc::{Channel, Doorbell, Inheritance, Receiver, RingError, Role, WithheldHeartbeats};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Maximum number of messages that one turn consumes.
const BATCH: usize = 256;

/// The handles through which the main loop reaches a shard.
#[derive(Clone)]
pub(super) struct Shard {
    pub link: Arc<LogLink>,
    /// The cache for the log entries of the shard's groups.
    pub tail_cache: Arc<TailCache>,
    /// The thread that runs the shard's loop and its groups.
    pub thread: Thread,
    turned_at: Arc<Mutex<Instant>>,
}

/// Completes a shard's operations and requests, and passes its other messages to the main loop.
pub struct ShardLoop {
    number: u16,
    shard: Shard,
    receiver: Receiver,
    wake: Arc<Notify>,
    events: Spawner<Event>,
}

/// Wakes storaged once the tasks that are ready have run, so that the groups of a wave share one log write.
fn ring_after_ready_tasks(doorbell: &Arc<Doorbell>) {
    let doorbell = doorbell.clone();
    rt::spawn(async move { doorbell.ring() });
}

impl ShardLoop {
    /// The maximum interval between calls of [`ShardLoop::turn`].
    pub const TICK: Duration = Duration::from_millis(250);

    pub(super) fn new(
        inheritance: &mut Inheritance,
        config: &Config,
        number: u16,
        thread: Thread,
        wake: Arc<Notify>,
        events: Spawner<Event>,
    ) -> ShardLoop {
        let sender = inheritance.sender(Role::Storage, Channel::Log(number)).with_wake_up(ring_after_ready_tasks);
        let link = LogLink::new(sender, wake.clone());
        let tail_cache = TailCache::new(usize::try_from(config.storage.log_cache_bytes / 2).unwrap_or(usize::MAX));
        let shard = Shard { link, tail_cache, thread, turned_at: Arc::new(Mutex::new(rt::now())) };
        ShardLoop { number, shard, receiver: inheritance.receiver(Role::Storage, Channel::Log(number)), wake, events }
    }

    pub(super) fn shard(&self) -> &Shard {
        &self.shard
    }

    /// Returns the number of the shard.
    pub fn number(&self) -> u16 {
        self.number
    }

    /// Returns the thread that must run this loop.
    pub fn thread(&self) -> &Thread {
        &self.shard.thread
    }

    /// Returns what is notified whenever [`ShardLoop::turn`] must be called.
    pub fn wake(&self) -> Arc<Notify> {
        self.wake.clone()
    }

    /// Runs one iteration. Returns `true` if the caller may sleep until the next doorbell, wake-up or tick.
    ///
    /// # Errors
    /// Returns an error if a ring is corrupt.
    pub fn turn(&mut self) -> Result<bool, RingError> {
        *self.shard.turned_at.lock() = rt::now();
        Ok(self.receive()? && self.arm()?)
    }

    /// Handles what storaged has done. Returns `true` if nothing is left.
    pub(super) fn receive(&mut self) -> Result<bool, RingError> {
        let idle = self.shard.link.progress()?;
        for _ in 0..BATCH {
            let Some((message, end)) = self.receiver.try_recv()? else {
                return Ok(idle);
            };
            self.receiver.release(end);
            if let Some(message) = self.shard.link.receive(message) {
                self.events.send(Event::Storage(self.number, Box::new(message)));
            }
        }
        Ok(false)
    }

    /// Arms the doorbell for new messages. Returns `false` if messages are already waiting.
    pub(super) fn arm(&mut self) -> Result<bool, RingError> {
        self.receiver.arm()
    }
}

/// Detects whether one of the threads other than the first is hung.
pub(super) struct Watchdog {
    /// When the slowest loop had last run, as of the previous check.
    slowest: Option<Instant>,
    withheld: WithheldHeartbeats,
}

impl Watchdog {
    pub(super) fn new(hang_limit_ms: u64) -> Watchdog {
        Watchdog { slowest: None, withheld: WithheldHeartbeats::new(hang_limit_ms) }
    }

    /// SUP-3: returns whether all loops are on time, or the slowest has run since the previous call. Loops that are
    /// merely slow need not all be on time at once.
    pub(super) fn are_running(&mut self, shards: &[Shard]) -> bool {
        let Some((slowest, number)) = shards.iter().map(|shard| (*shard.turned_at.lock(), shard.thread.number())).min()
        else {
            return true;
        };
        let are_running = self.slowest.replace(slowest) != Some(slowest) || rt::now() <= slowest + ShardLoop::TICK;
        if are_running {
            self.withheld.end();
        } else {
            self.withheld.record(|| format!("groups-{number}"));
        }
        are_running
    }
}
