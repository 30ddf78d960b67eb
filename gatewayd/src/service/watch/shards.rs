//! Divides the watches of a feed by the thread that serves them (ADR 64).
//!
//! Waking a task of another thread takes a system call, and interleaves the events of a connection with its writes. The
//! feed therefore hands its changes to each thread once, and that thread marks and wakes its own watches. The threads
//! share no lock while they send events.

use super::watchers::Watchers;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::thread::{self, ThreadId};
use tokio::runtime::Handle;

/// The number of watches to wake before yielding to their connections, so that clients read the first events while the
/// rest are encoded.
const WAKE_BATCH_SIZE: usize = 128;

/// The watches of a feed on one thread.
pub(super) struct Shard {
    /// Use [`Shard::update`] for any operation that may wake watches.
    pub(super) watchers: Mutex<Watchers>,
    thread: ThreadId,
    runtime: Handle,
    /// Whether a task will [`deliver`]. It changes only under the lock of `watchers`.
    is_scheduled: AtomicBool,
}

impl Shard {
    fn on_this_thread(watchers: Watchers) -> Arc<Shard> {
        let (thread, runtime) = (thread::current().id(), Handle::current());
        Arc::new(Shard { watchers: Mutex::new(watchers), thread, runtime, is_scheduled: false.into() })
    }

    /// Applies `operation` to the watchers, and leaves what follows from it to their thread.
    pub(super) fn update<T>(self: &Arc<Self>, operation: impl FnOnce(&mut Watchers) -> T) -> T {
        let mut watchers = self.watchers.lock();
        let result = operation(&mut watchers);
        let must_schedule = watchers.has_work() && !self.is_scheduled.swap(true, Ordering::Relaxed);
        drop(watchers);
        if must_schedule {
            self.runtime.spawn(deliver(self.clone()));
        }
        result
    }
}

async fn deliver(shard: Arc<Shard>) {
    let wakes = {
        let mut watchers = shard.watchers.lock();
        shard.is_scheduled.store(false, Ordering::Relaxed);
        watchers.deliver();
        watchers.take_wakes()
    };
    for (number, batch) in wakes.chunks(WAKE_BATCH_SIZE).enumerate() {
        if number > 0 {
            tokio::task::yield_now().await;
        }
        batch.iter().for_each(Waker::wake_by_ref);
    }
}

/// The shards of a feed, of which there is at least one. Lock this before any of them.
pub(super) struct Shards(Mutex<Vec<Arc<Shard>>>);

impl Shards {
    pub(super) fn new(watchers: Watchers) -> Shards {
        Shards(Mutex::new(vec![Shard::on_this_thread(watchers)]))
    }

    /// Returns the shard of the calling thread.
    pub(super) fn local(&self) -> Arc<Shard> {
        let (mut all, thread) = (self.0.lock(), thread::current().id());
        if let Some(shard) = all.iter().find(|shard| shard.thread == thread) {
            return shard.clone();
        }
        let shard = Shard::on_this_thread(all[0].watchers.lock().for_another_thread());
        all.push(shard.clone());
        shard
    }

    /// Applies `operation` to each shard. None is added meanwhile, so all stay at the same point of the feed.
    pub(super) fn update(&self, mut operation: impl FnMut(&mut Watchers)) {
        for shard in self.0.lock().iter() {
            shard.update(&mut operation);
        }
    }

    /// Returns whether any shard meets a condition.
    pub(super) fn any(&self, condition: impl Fn(&Watchers) -> bool) -> bool {
        self.0.lock().iter().any(|shard| condition(&shard.watchers.lock()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::UNBOUNDED;
    use super::super::encodings::SharedChange;
    use super::super::watchers::{Next, Publication, WatchSpec};
    use super::*;
    use crate::router::Authorized;
    use mareedb_ipc::wire::Revision;
    use mareedb_ipc::wire::stable::local_query::{Change, ChangeKind, Filter};
    use std::task::Wake;
    use tokio::sync::mpsc;

    /// Reports the thread that wakes it, and whether that holds the lock.
    struct Probe(Arc<Shard>, mpsc::UnboundedSender<(ThreadId, bool)>);

    impl Wake for Probe {
        fn wake(self: Arc<Self>) {
            let _ = self.1.send((thread::current().id(), self.0.watchers.is_locked()));
        }
    }

    fn publish(shards: &Shards, revision: Revision) {
        let kind = ChangeKind { is_deletion: true, is_expiry: false };
        let changes = vec![Change { revision, key: "a".into(), kind, by: String::new(), item: None, previous: None }];
        shards.update(|watchers| assert!(!watchers.mark_matching(&changes, revision, &mut [false])));
        let publication = Arc::new(Publication {
            read: SharedChange::all(changes),
            unread: Vec::new(),
            upto: revision,
            capacity: 999,
        });
        shards.update(|watchers| watchers.announce(publication.clone()));
    }

    #[tokio::test]
    async fn each_thread_wakes_its_own_watches_even_if_the_feed_has_run_ahead() {
        let shards = Shards::new(Watchers::new(Revision(1), None, false));
        publish(&shards, Revision(2));
        let barrier = std::sync::Barrier::new(2);
        let watch = async {
            let (shard, (sender, mut woken)) = (shards.local(), mpsc::unbounded_channel());
            let spec = WatchSpec { filter: Authorized::internal(Filter::all()), values: true, previous: false };
            let waker = Arc::new(Probe(shard.clone(), sender)).into();
            let id = shard.update(|watchers| watchers.add(Arc::new(spec), Revision(2), waker));
            // This thread is busy while two revisions are published.
            barrier.wait();
            barrier.wait();
            assert_eq!(woken.recv().await, Some((thread::current().id(), false)));
            let next = shard.watchers.lock().next(id, usize::MAX, UNBOUNDED, |_| true);
            let Ok(Next::Changes(changes, _)) = next else { panic!("the changes should be buffered") };
            assert!(changes.iter().map(|change| change.revision.0).eq([3, 4]));
            shard.watchers.lock().remove(id);
        };
        thread::scope(|scope| {
            scope.spawn(|| tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(watch));
            barrier.wait();
            publish(&shards, Revision(3));
            publish(&shards, Revision(4));
            shards.update(|watchers| watchers.set_stale(false));
            barrier.wait();
        });
    }
}
