//! A reader: serves gatewayd's reads on a ring of its own, and parks those whose index, or revision, is not applied yet.
//!
//! One of its threads serves the ring. When a long read holds that thread up, a spare one takes over, so that nobody waits for what somebody else
//! scans. While no thread is spare, reads that may be long wait, and gets do not.
//!
//! The serving thread sleeps on one doorbell. gatewayd rings it for calls and for room in the ring, the store for applied batches, but only while calls
//! are parked, and a thread that has ended a long read for its reply. A call whose deadline has passed is not carried out, so that it does not hold up others.

mod calls;

use crate::state::Store;
use calls::{Call, Calls, Found};
use mareedb_ipc::wire::lasting::forwarded::{Query, ReadError};
use mareedb_ipc::wire::lasting::inquiry::{ChangesQuestion, Detail, Question};
use mareedb_ipc::wire::read::Read;
use mareedb_ipc::{Bell, Receiver, RingError, Sender};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Threads of a reader. All but one may be in long reads.
const THREADS: usize = 4;
/// A read that takes longer is a long one.
const SHORT: Duration = Duration::from_millis(1);

/// What a reader has.
pub struct Parts {
    /// State machines to read.
    pub store: Store,
    /// Replies to gatewayd.
    pub sender: Sender,
    /// Calls from gatewayd.
    pub receiver: Receiver,
    /// The reader sleeps on it.
    pub bell: Bell,
    /// Its ringing end.
    pub ringer: Arc<Bell>,
}

/// Starts the threads of a reader, which end only when its ring is corrupt.
///
/// # Errors
/// The system gives no thread, or no timer.
pub fn spawn(parts: Parts, name: &str) -> io::Result<Vec<JoinHandle<RingError>>> {
    let has_parked = Arc::new(AtomicBool::new(false));
    let (ringer, is_awaited) = (parts.ringer.clone(), has_parked.clone());
    parts.store.on_applied(Arc::new(move || {
        // Pairs with the fence in `Calls::look_at_parked`.
        fence(Ordering::SeqCst);
        if is_awaited.load(Ordering::Relaxed) {
            ringer.ring();
        }
    }));
    let reader = Arc::new(Reader {
        store: parts.store,
        bell: parts.bell,
        ringer: parts.ringer,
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
    /// The serving thread sleeps on it.
    bell: Bell,
    ringer: Arc<Bell>,
    /// Expires when a read that may be long has taken so long.
    timer: TimerFd,
    /// Locked by the spare thread that waits for the timer. The others wait for the lock.
    next: Mutex<()>,
    serving: Mutex<Serving>,
}

/// What the serving thread has. It is locked but for reads and sleep, so that the ring has one consumer and one producer at a time (RING-8).
struct Serving {
    calls: Calls,
    /// How often another thread has taken over.
    takeovers: u64,
    /// Threads that could take over.
    spares: usize,
    /// Whether the serving thread is in a read that may be long.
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

    /// Waits until a long read holds up the serving thread, and takes over.
    fn take_over(&self) {
        let _next = self.next.lock();
        loop {
            // If it is interrupted, this looks too early, which does no harm.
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
        loop {
            while let Some(call) = serving.calls.receive()? {
                if !self.carry_out(&mut serving, call) {
                    return Ok(());
                }
            }
            serving.calls.look_at_parked(&self.store);
            while let Some(call) = serving.calls.next_due() {
                if !self.carry_out(&mut serving, call) {
                    return Ok(());
                }
            }
            if let Some(sleep) = serving.calls.send()? {
                MutexGuard::unlocked(&mut serving, || self.bell.wait(Some(sleep)));
            }
        }
    }

    /// Carries out a call, or parks it. `false`: it took long, and another thread has taken over.
    fn carry_out(&self, serving: &mut MutexGuard<'_, Serving>, (deadline, call): Call) -> bool {
        // The newest version of one key is looked up, and a page of the index of changes is short. All else may step over many.
        let may_be_long = match &call.read {
            Read::Keys(read) => !matches!(read.query, Query::Get { revision: None, .. }),
            Read::Inquiry(inquiry) => !matches!(
                &inquiry.question,
                Question::Status | Question::Changes(ChangesQuestion { detail: Detail::Index, .. })
            ),
        };
        let is_possible = !may_be_long || serving.spares > 0;
        // A call that waited for a revision in vain is answered with the newest one.
        let is_wanted = Instant::now() < deadline || call.awaits_revision;
        if !is_possible || !is_wanted {
            let found = match call.read {
                Read::Keys(_) => Found::Keys(Err(ReadError::NotApplied)),
                Read::Inquiry(_) => Found::Answer(Err(ReadError::NotApplied.into())),
            };
            serving.calls.finish((deadline, call), found);
            return true;
        }
        if may_be_long {
            serving.may_be_long = true;
            let end = Expiration::OneShot(TimeSpec::from(SHORT));
            let set = self.timer.set(end, TimerSetTimeFlags::empty());
            set.expect("a timer takes any time");
        }
        let takeovers = serving.takeovers;
        let message_bytes = serving.calls.message_bytes();
        let found = MutexGuard::unlocked(serving, || match &call.read {
            Read::Keys(read) => Found::Keys(self.store.read(read)),
            Read::Inquiry(inquiry) => Found::Answer(self.store.inquire(inquiry, message_bytes)),
        });
        serving.calls.finish((deadline, call), found);
        if serving.takeovers == takeovers {
            serving.may_be_long = false;
            return true;
        }
        serving.spares += 1;
        // For the reply, and for calls that were left out.
        self.ringer.ring();
        false
    }
}

#[cfg(test)]
mod tests;
