//! Computes the key exchanges of handshakes beside the workers (LIVE-13). Each takes up to a millisecond.
//!
//! The threads are created at startup, so that a handshake cannot fail on the limit for threads.

use parking_lot::Mutex;
use std::io;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, OnceLock};
use tokio::sync::oneshot;

type Job = Box<dyn FnOnce() + Send>;

/// A queue of key exchanges, and the threads that serve it in order.
#[derive(Default)]
pub(super) struct KeyExchanges(OnceLock<Sender<Job>>);

impl KeyExchanges {
    pub(super) fn start(&self, name: &str, threads: u32) -> io::Result<()> {
        let (sender, jobs) = channel::<Job>();
        let jobs = Arc::new(Mutex::new(jobs));
        for _ in 0..threads {
            let jobs = jobs.clone();
            let next = move || jobs.lock().recv().ok();
            std::thread::Builder::new().name(name.into()).spawn(|| std::iter::from_fn(next).for_each(|job| job()))?;
        }
        self.0.get_or_init(|| sender);
        Ok(())
    }

    /// Runs `work` in its turn, unless the caller has given up by then.
    pub(super) async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let Some(jobs) = self.0.get() else {
            return Ok(work());
        };
        let (sender, result) = oneshot::channel();
        let job = move || {
            if !sender.is_closed() {
                let _ = sender.send(work());
            }
        };
        // If the threads are gone, this drops the job, which fails the wait.
        let _ = jobs.send(Box::new(job));
        result.await.map_err(io::Error::other)
    }
}
