//! A reader serves gatewayd's reads on a dedicated ring, and parks those whose index or revision is not applied yet.
//!
//! One of the reader's threads serves the ring. When a long read blocks that thread, a spare thread takes over, so that
//! one client's scan does not delay other clients. While there is no spare thread, potentially long reads wait, but
//! gets do not.
//!
//! The serving thread sleeps on one doorbell. gatewayd rings it after sending calls or freeing ring space. The store
//! rings it after applying a batch, but only while calls are parked. A thread that finishes a long read rings it to
//! have its reply sent. Calls that have long expired are not executed, so that they do not delay others.

mod calls;
mod probe;

pub(crate) use probe::Probe;
pub use probe::Progress;

use crate::hangs;
use crate::state::Store;
use calls::{Call, CallResult, Calls};
use mareedb_ipc::wire::read::Read;
use mareedb_ipc::wire::stable::etcd::ScanQuery;
use mareedb_ipc::wire::stable::forwarded::{Query, ReadError};
use mareedb_ipc::wire::stable::local_query::{ChangesQuery, Detail, LocalQueryKind};
use mareedb_ipc::{Doorbell, Receiver, RingError, Sender};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Number of threads per reader. All but one may be executing long reads.
const THREADS: usize = 4;
/// Duration after which a read counts as long.
const LONG_READ_THRESHOLD: Duration = Duration::from_millis(1);
/// A get or an etcd page is still executed this long after its deadline. Followers set a very short deadline to limit
/// the wait for an index, and would mistake time spent in the queue for replication lag.
const LATE_GET_GRACE: Duration = Duration::from_millis(100);

/// The resources that a reader is started with.
pub struct Parts {
    /// State machines to read.
    pub store: Store,
    /// Replies to gatewayd.
    pub sender: Sender,
    /// Calls from gatewayd.
    pub receiver: Receiver,
    /// The doorbell on which the reader sleeps.
    pub doorbell: Doorbell,
    /// The ringing end of the reader's doorbell.
    pub ringer: Arc<Doorbell>,
    /// Shows other threads that the reader is not hung.
    pub progress: Arc<Progress>,
}

/// Starts a reader's threads, which exit only if its ring is corrupt.
///
/// # Errors
/// Returns an error if a thread or the timer cannot be created.
pub fn spawn(parts: Parts, name: &str) -> io::Result<Vec<JoinHandle<RingError>>> {
    let has_parked = Arc::new(AtomicBool::new(false));
    let (ringer, is_awaited) = (parts.ringer.clone(), has_parked.clone());
    parts.store.on_applied(Arc::new(move || {
        // Pairs with the fence in `Calls::check_parked`.
        fence(Ordering::SeqCst);
        if is_awaited.load(Ordering::Relaxed) {
            ringer.ring();
        }
    }));
    let reader = Arc::new(Reader {
        store: parts.store,
        doorbell: parts.doorbell,
        ringer: parts.ringer,
        progress: parts.progress,
        timer: TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_CLOEXEC)?,
        next: Mutex::new(()),
        serving: Mutex::new(Serving {
            calls: Calls::new(parts.sender, parts.receiver, has_parked),
            takeovers: 0,
            spares: THREADS - 1,
            may_be_long: false,
        }),
    });
    let start = |number| {
        let reader = reader.clone();
        std::thread::Builder::new().name(name.to_owned()).spawn(move || reader.run(number == 0))
    };
    (0..THREADS).map(start).collect()
}

struct Reader {
    store: Store,
    /// The doorbell on which the serving thread sleeps.
    doorbell: Doorbell,
    ringer: Arc<Doorbell>,
    progress: Arc<Progress>,
    /// Expires when a read has run for [`LONG_READ_THRESHOLD`].
    timer: TimerFd,
    /// Locked by the spare thread that waits for the timer. The others wait for the lock.
    next: Mutex<()>,
    serving: Mutex<Serving>,
}

/// The serving thread's state. It is unlocked only during reads and sleep, so that the ring has one consumer and one
/// producer at a time (RING-8).
struct Serving {
    calls: Calls,
    /// Number of times that another thread has taken over.
    takeovers: u64,
    /// Number of threads available to take over.
    spares: usize,
    /// Whether the serving thread is executing a potentially long read.
    may_be_long: bool,
}

impl Reader {
    fn run(&self, serves_first: bool) -> RingError {
        if !serves_first {
            self.take_over();
        }
        loop {
            if let Err(error) = self.serve() {
                return error;
            }
            self.take_over();
        }
    }

    /// Waits until a long read blocks the serving thread, and then takes over.
    fn take_over(&self) {
        let _next = self.next.lock();
        loop {
            // An interrupted wait only causes an early check, which is harmless.
            let _ = self.timer.wait();
            let mut serving = self.serving.lock();
            if std::mem::take(&mut serving.may_be_long) {
                serving.takeovers += 1;
                serving.spares -= 1;
                return;
            }
        }
    }

    /// Serves until another thread has taken over.
    fn serve(&self) -> Result<(), RingError> {
        let mut serving = self.serving.lock();
        self.progress.is_reading.store(false, Ordering::Relaxed);
        loop {
            self.progress.turns.fetch_add(1, Ordering::Relaxed);
            while let Some(call) = serving.calls.receive()? {
                if !self.execute(&mut serving, call) {
                    return Ok(());
                }
                if serving.calls.has_full_batch() {
                    break;
                }
            }
            serving.calls.check_parked(&self.store);
            while let Some(call) = serving.calls.next_due() {
                if !self.execute(&mut serving, call) {
                    return Ok(());
                }
            }
            if let Some(sleep) = serving.calls.send()? {
                MutexGuard::unlocked(&mut serving, || self.doorbell.wait(Some(sleep)));
            }
        }
    }

    /// Executes or parks a call. Returns `false` if another thread took over in the meantime.
    fn execute(&self, serving: &mut MutexGuard<'_, Serving>, (deadline, call): Call) -> bool {
        // Getting a key's newest version or a page of the change index is cheap. Other reads may scan many entries.
        let may_be_long = match &call.read {
            Read::Keys(read) => !matches!(read.query, Query::Get { revision: None, .. }),
            Read::LocalQuery(local_query) => match &local_query.kind {
                LocalQueryKind::Status | LocalQueryKind::Changes(ChangesQuery { detail: Detail::Index, .. }) => false,
                LocalQueryKind::EtcdScan(scan) if !scan.keys.is_empty() => true,
                LocalQueryKind::EtcdPage(page) | LocalQueryKind::EtcdScan(ScanQuery { page, .. }) => {
                    page.revision.is_some() || page.span.single_key().is_none()
                }
                _ => true,
            },
        };
        let is_possible = !may_be_long || serving.spares > 0;
        let may_start_late = match &call.read {
            Read::Keys(_) => !may_be_long,
            Read::LocalQuery(local_query) => {
                matches!(local_query.kind, LocalQueryKind::EtcdPage(_) | LocalQueryKind::EtcdScan(_))
            }
        };
        let start_by = if may_start_late { deadline + LATE_GET_GRACE } else { deadline };
        // A call that timed out waiting for a revision is still executed, so that it reports the newest revision.
        let is_wanted = Instant::now() < start_by || call.awaits_revision;
        let group = match &call.read {
            Read::Keys(read) => read.group,
            Read::LocalQuery(local_query) => local_query.group,
        };
        // MIG-3: gatewayd knows only the rules of the current level.
        if !is_possible || !is_wanted || self.store.awaits_migration(group) {
            let outcome = match call.read {
                Read::Keys(_) => CallResult::Keys(Err(ReadError::NotApplied)),
                Read::LocalQuery(_) => CallResult::LocalQuery(Err(ReadError::NotApplied.into())),
            };
            serving.calls.finish((deadline, call), outcome);
            return true;
        }
        if may_be_long {
            serving.may_be_long = true;
            let end = Expiration::OneShot(TimeSpec::from(LONG_READ_THRESHOLD));
            let set = self.timer.set(end, TimerSetTimeFlags::empty());
            set.expect("setting the timer cannot fail");
        }
        let takeovers = serving.takeovers;
        let message_bytes = serving.calls.message_bytes();
        self.progress.is_reading.store(true, Ordering::Relaxed);
        let read = || match &call.read {
            Read::Keys(read) => CallResult::Keys(self.store.read(read)),
            Read::LocalQuery(local_query) => CallResult::LocalQuery(self.store.local_query(local_query, message_bytes)),
        };
        let outcome = MutexGuard::unlocked(serving, || hangs::watched(read));
        serving.calls.finish((deadline, call), outcome);
        if serving.takeovers == takeovers {
            serving.may_be_long = false;
            self.progress.is_reading.store(false, Ordering::Relaxed);
            return true;
        }
        serving.spares += 1;
        // Wake the serving thread to send the reply and to retry deferred calls.
        self.ringer.ring();
        false
    }
}

#[cfg(test)]
mod tests;
