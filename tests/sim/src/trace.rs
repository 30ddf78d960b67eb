//! The trace of a run: a digest over every step, and the last events as text.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

/// Number of recent events to retain.
const TAIL: usize = 400;

/// The digest so far, and the last events.
pub struct Trace {
    digest: Cell<u64>,
    tail: RefCell<VecDeque<(u64, String)>>,
    is_printed: Cell<bool>,
}

impl Trace {
    /// Creates an empty trace.
    pub fn new() -> Trace {
        Trace { digest: Cell::new(0xCBF2_9CE4_8422_2325), tail: RefCell::default(), is_printed: Cell::new(false) }
    }

    /// Enables printing of events as they occur.
    pub fn print_events(&self) {
        self.is_printed.set(true);
    }

    /// Mixes a number into the digest.
    pub fn mix(&self, number: u64) {
        let mixed = (self.digest.get() ^ number).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        self.digest.set(mixed ^ (mixed >> 29));
    }

    /// Mixes bytes into the digest.
    pub fn mix_bytes(&self, bytes: &[u8]) {
        self.mix(xxhash_rust::xxh3::xxh3_64(bytes));
    }

    /// Adds an event to the digest and the tail.
    pub fn note(&self, ns: u64, message: impl FnOnce() -> String) {
        let message = message();
        self.mix(ns);
        self.mix_bytes(message.as_bytes());
        if self.is_printed.get() {
            print(ns, &message);
        }
        let mut tail = self.tail.borrow_mut();
        if tail.len() == TAIL {
            tail.pop_front();
        }
        tail.push_back((ns, message));
    }

    /// Returns the current digest.
    pub fn digest(&self) -> u64 {
        self.digest.get()
    }

    /// Returns the last `count` events, one per line.
    pub fn tail(&self, count: usize) -> String {
        let tail = self.tail.borrow();
        let skip = tail.len().saturating_sub(count);
        tail.iter().skip(skip).map(|(ns, message)| line(*ns, message) + "\n").collect()
    }
}

/// Prints the daemons' log lines between the events.
pub fn print_logs() {
    let quiet = format!(
        "info,{}=warn,{}=error",
        mareedb_consensusd::raft::LOG_TARGET,
        mareedb_consensusd::bft::core::LOG_TARGET
    );
    let filter = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new(quiet));
    tracing_subscriber::fmt().with_env_filter(filter).with_timer(VirtualTime).with_ansi(false).init();
}

/// Stamps log lines with the daemon's own wall clock.
struct VirtualTime;

impl tracing_subscriber::fmt::time::FormatTime for VirtualTime {
    fn format_time(&self, writer: &mut tracing_subscriber::fmt::format::Writer<'_>) -> std::fmt::Result {
        write!(writer, "{:>5}.......", mareedb_ipc::world::wall_ms() / 1000 % 100_000)
    }
}

fn line(ns: u64, message: &str) -> String {
    let us = ns / 1000;
    format!("{:>5}.{:06} {message}", us / 1_000_000, us % 1_000_000)
}

/// Prints an event immediately.
#[expect(clippy::print_stdout, reason = "the output was requested on the command line")]
pub fn print(ns: u64, message: &str) {
    println!("{}", line(ns, message));
}
