//! Transport-independent load generation: creates, verifies and counts messages.

use crate::job::{Job, Load};
use crate::message::{Message, Phase, check};
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

/// Warm-up time for opening connections, faulting in memory and filling caches.
const WARM_UP: Duration = Duration::from_millis(60);
/// Maximum number of recorded latency samples.
const ROUND_TRIPS_MAX: usize = 4_000_000;

/// Result of a run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Figure {
    /// Messages per second.
    Rate(f64),
    /// Duration of a round trip, in nanoseconds.
    Latency {
        /// Median.
        p50: u64,
        /// 99th percentile.
        p99: u64,
    },
}

/// Produces messages until the measurement time has elapsed. The last message has [`Phase::End`].
pub(crate) struct Source {
    message: Message,
    next: u64,
    batch: u64,
    phase: Phase,
    started: Instant,
    measured_since: Option<Instant>,
    duration: Duration,
    is_done: bool,
}

impl Source {
    pub(crate) fn new(job: &Job) -> Source {
        let load = job.case.load;
        Source {
            message: Message::new(load.bytes()),
            next: 0,
            batch: load.batch(),
            phase: Phase::WarmUp,
            started: Instant::now(),
            measured_since: None,
            duration: Duration::from_millis(job.ms),
            is_done: false,
        }
    }

    /// Returns whether the last message has been produced.
    pub(crate) fn is_done(&self) -> bool {
        self.is_done
    }

    /// Returns whether the next message starts a batch.
    pub(crate) fn begins_batch(&self) -> bool {
        self.next.is_multiple_of(self.batch)
    }

    /// Returns the next message.
    pub(crate) fn next(&mut self) -> &[u8] {
        if self.begins_batch() {
            let now = Instant::now();
            if self.measured_since.is_some_and(|since| now - since > self.duration) {
                self.phase = Phase::End;
                self.is_done = true;
            } else if self.measured_since.is_none() && now - self.started > WARM_UP {
                self.phase = Phase::Measured;
                self.measured_since = Some(now);
            }
        }
        let number = self.next;
        self.next += 1;
        self.message.fill(number, self.phase)
    }
}

/// Checks received messages, and measures their rate.
pub(crate) struct Sink {
    bytes: usize,
    next: u64,
    /// Arrival time and sequence number of the first measured message.
    first: Option<(Instant, u64)>,
    rate: Option<f64>,
}

impl Sink {
    pub(crate) fn new(load: Load) -> Sink {
        Sink { bytes: load.bytes(), next: 0, first: None, rate: None }
    }

    /// Verifies and counts a message. Returns `true` if it is the last one.
    ///
    /// # Errors
    /// Returns an error if the message is corrupt or out of sequence.
    pub(crate) fn receive(&mut self, bytes: &[u8]) -> Result<bool, String> {
        let phase = check(bytes, self.bytes, self.next)?;
        match (phase, self.first) {
            (Phase::Measured, None) => self.first = Some((Instant::now(), self.next)),
            (Phase::End, Some((at, first))) => {
                let count = (self.next - first) as f64;
                self.rate = Some(count / at.elapsed().as_secs_f64());
            }
            (Phase::End, None) => return Err("nothing was measured".into()),
            _ => {}
        }
        self.next += 1;
        Ok(phase == Phase::End)
    }

    pub(crate) fn figure(&self) -> Result<Figure, String> {
        let rate = self.rate.ok_or("the last message was not received")?;
        Ok(Figure::Rate(rate))
    }
}

/// Produces requests and measures their round-trip latency.
pub(crate) struct Requester {
    source: Source,
    sink: Sink,
    sent_at: Instant,
    latencies_ns: Vec<u64>,
}

impl Requester {
    pub(crate) fn new(job: &Job) -> Requester {
        Requester {
            source: Source::new(job),
            sink: Sink::new(job.case.load),
            sent_at: Instant::now(),
            latencies_ns: Vec::with_capacity(ROUND_TRIPS_MAX),
        }
    }

    pub(crate) fn next_request(&mut self) -> &[u8] {
        self.sent_at = Instant::now();
        self.source.next()
    }

    /// Processes the response to the pending request. Returns `true` if it is the last one.
    ///
    /// # Errors
    /// Returns an error if the response is corrupt or belongs to another request.
    pub(crate) fn receive(&mut self, bytes: &[u8]) -> Result<bool, String> {
        let latency = self.sent_at.elapsed();
        let last = self.sink.receive(bytes)?;
        if self.sink.first.is_some() && !last && self.latencies_ns.len() < ROUND_TRIPS_MAX {
            self.latencies_ns.push(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX));
        }
        Ok(last)
    }

    pub(crate) fn figure(mut self) -> Result<Figure, String> {
        self.latencies_ns.sort_unstable();
        let last = self.latencies_ns.len().checked_sub(1).ok_or("nothing was measured")?;
        Ok(Figure::Latency { p50: self.latencies_ns[last / 2], p99: self.latencies_ns[last * 99 / 100] })
    }
}

/// Produces a response with the same sequence number for each request.
pub(crate) struct Responder {
    bytes: usize,
    next: u64,
    message: Message,
}

impl Responder {
    pub(crate) fn new(load: Load) -> Responder {
        Responder { bytes: load.bytes(), next: 0, message: Message::new(load.bytes()) }
    }

    /// Returns the response to `request`, and whether it is the last one.
    ///
    /// # Errors
    /// Returns an error if the request is corrupt or out of sequence.
    pub(crate) fn respond(&mut self, request: &[u8]) -> Result<(&[u8], bool), String> {
        let phase = check(request, self.bytes, self.next)?;
        let number = self.next;
        self.next += 1;
        Ok((self.message.fill(number, phase), phase == Phase::End))
    }
}

/// Spins between two polls. Yields occasionally, in case both processes share a core.
pub(crate) fn spin(polls: &mut u32) {
    *polls = polls.wrapping_add(1);
    if polls.is_multiple_of(4096) {
        std::thread::yield_now();
    } else {
        std::hint::spin_loop();
    }
}
