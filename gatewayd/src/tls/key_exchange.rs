//! Computes the key exchanges of handshakes beside the workers (LIVE-13). Each takes up to a millisecond.
//!
//! The threads are created at startup, so that a handshake cannot fail on the limit for threads.

use mareedb_ipc::world::uptime_us;
use parking_lot::Mutex;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, OnceLock};
use tokio::sync::oneshot;

/// The start time of a thread that is not computing a key exchange.
const IDLE: u64 = u64::MAX;

/// The argument is where the job records its start time while it computes.
type Job = Box<dyn FnOnce(&AtomicU64) + Send>;

/// A queue of key exchanges, and the threads that serve it in order.
#[derive(Default)]
pub(super) struct KeyExchanges {
    jobs: OnceLock<Sender<Job>>,
    /// The time at which each thread started its key exchange, or [`IDLE`].
    started_us: OnceLock<Vec<Arc<AtomicU64>>>,
    queue: Arc<Mutex<Queue>>,
}

/// The jobs that no thread has taken yet.
#[derive(Default)]
struct Queue {
    length: usize,
    /// The time at which the first job became the first, so that a long queue that moves does not appear hung.
    moved_us: u64,
}

impl Queue {
    fn push(&mut self) {
        if self.length == 0 {
            self.moved_us = uptime_us();
        }
        self.length += 1;
    }

    fn pop(&mut self) {
        self.length -= 1;
        self.moved_us = uptime_us();
    }

    fn waiting_since_us(&self) -> u64 {
        if self.length == 0 { IDLE } else { self.moved_us }
    }
}

impl KeyExchanges {
    pub(super) fn start(&self, name: &str, threads: u32) -> io::Result<()> {
        let (sender, jobs) = channel::<Job>();
        let jobs = Arc::new(Mutex::new(jobs));
        for started_us in self.started_us.get_or_init(|| (0..threads).map(|_| Arc::new(AtomicU64::new(IDLE))).collect())
        {
            let (jobs, started_us) = (jobs.clone(), started_us.clone());
            let next = move || jobs.lock().recv().ok();
            let serve = move || std::iter::from_fn(next).for_each(|job| job(&started_us));
            std::thread::Builder::new().name(name.into()).spawn(serve)?;
        }
        self.jobs.get_or_init(|| sender);
        Ok(())
    }

    /// Returns the time since which a key exchange has been computed or has been first in the queue, whichever is
    /// earliest, or `u64::MAX` if there is none.
    pub(super) fn oldest_start_us(&self) -> u64 {
        let waiting_since_us = self.queue.lock().waiting_since_us();
        let started = self.started_us.get().into_iter().flatten().map(|time| time.load(Ordering::Relaxed));
        started.fold(waiting_since_us, u64::min)
    }

    /// Runs `work` in its turn, unless the caller has given up by then.
    pub(super) async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let Some(jobs) = self.jobs.get() else {
            return Ok(work());
        };
        let (sender, result) = oneshot::channel();
        let queue = self.queue.clone();
        queue.lock().push();
        let job = move |started_us: &AtomicU64| {
            queue.lock().pop();
            if !sender.is_closed() {
                started_us.store(uptime_us(), Ordering::Relaxed);
                let result = work();
                started_us.store(IDLE, Ordering::Relaxed);
                let _ = sender.send(result);
            }
        };
        // If the threads are gone, this drops the job, which fails the wait.
        let _ = jobs.send(Box::new(job));
        result.await.map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// SUP-3
    #[test]
    fn a_queue_is_timed_from_when_it_last_moved() {
        let mut queue = Queue { length: 1, moved_us: 1 };
        queue.push();
        assert_eq!(queue.waiting_since_us(), 1);
        let before_us = uptime_us();
        queue.pop();
        assert!((before_us..IDLE).contains(&queue.waiting_since_us()));
        queue.pop();
        assert_eq!(queue.waiting_since_us(), IDLE);
    }

    /// SUP-3
    #[tokio::test]
    async fn a_hung_key_exchange_is_reported_although_other_threads_make_progress() {
        let exchanges = KeyExchanges::default();
        exchanges.start("tls-test", 2).unwrap();
        let ((start, started), (release, released)) = (oneshot::channel(), channel::<()>());
        let hung = exchanges.run(move || {
            start.send(()).unwrap();
            released.recv().unwrap_err();
        });
        let others = async {
            started.await.unwrap();
            let since_us = exchanges.oldest_start_us();
            assert!(since_us <= uptime_us());
            exchanges.run(|| ()).await.unwrap();
            assert_eq!(exchanges.oldest_start_us(), since_us);
            drop(release);
        };
        tokio::join!(hung, others).0.unwrap();
        assert_eq!(exchanges.oldest_start_us(), IDLE);
    }
}
