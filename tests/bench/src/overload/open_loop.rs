//! An open-loop write generator. Each request is scheduled for a fixed time, whether or not earlier requests have
//! completed.
//!
//! If too many requests are outstanding, a due request is counted but never sent.

use super::Args;
use crate::http2::Http2;
use crate::outcome::Outcome;
use bytes::{Buf, Bytes};
use hdrhistogram::Histogram;
use mareedb_api::v1;
use mareedb_testbed::load::{histogram, micros};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

/// Interval at which due requests are flushed to a connection.
const FLUSH_INTERVAL: Duration = Duration::from_millis(4);
/// Number of connections, which are spread over the nodes.
const CONNECTIONS: usize = 12;
/// Maximum number of outstanding requests on all connections together.
pub const OUTSTANDING_MAX: usize = 2048;
const TIMEOUT_MS: u64 = 2000;
/// Additional time after `timeout_ms` within which a response must arrive.
const GRACE: Duration = Duration::from_secs(3);

/// Request and response statistics for one interval.
#[derive(Debug)]
pub struct Counts {
    /// Requests that were sent.
    pub sent: u64,
    /// Requests that were not sent, because too many were outstanding.
    pub unsent: u64,
    /// Requests that succeeded.
    pub accepted: u64,
    /// Requests that were rejected with OVERLOADED.
    pub overloaded: u64,
    /// OVERLOADED responses without a `retry-after` header.
    pub without_retry_after: u64,
    /// Requests with another outcome, by code.
    pub others: BTreeMap<String, u64>,
    /// Latency of accepted requests in microseconds, measured from when they were sent.
    pub accepted_us: Histogram<u64>,
    /// Latency of rejected requests in microseconds, measured from when they were sent.
    pub rejected_us: Histogram<u64>,
}

impl Default for Counts {
    fn default() -> Counts {
        Counts {
            sent: 0,
            unsent: 0,
            accepted: 0,
            overloaded: 0,
            without_retry_after: 0,
            others: BTreeMap::new(),
            accepted_us: histogram(),
            rejected_us: histogram(),
        }
    }
}

impl Counts {
    fn count(&mut self, outcome: Outcome, delay: Duration) {
        let us = micros(delay);
        match outcome {
            Outcome::Accepted => {
                self.accepted += 1;
                self.accepted_us.saturating_record(us);
            }
            Outcome::Overloaded { retry_after } => {
                self.overloaded += 1;
                self.without_retry_after += u64::from(!retry_after);
                self.rejected_us.saturating_record(us);
            }
            Outcome::Other(code) => *self.others.entry(code).or_default() += 1,
        }
    }

    /// Adds other counts to these.
    pub fn add(&mut self, other: &Counts) {
        self.sent += other.sent;
        self.unsent += other.unsent;
        self.accepted += other.accepted;
        self.overloaded += other.overloaded;
        self.without_retry_after += other.without_retry_after;
        for (code, count) in &other.others {
            *self.others.entry(code.clone()).or_default() += count;
        }
        // Adding cannot fail, because all histograms have the same bounds.
        let _ = self.accepted_us.add(&other.accepted_us);
        let _ = self.rejected_us.add(&other.rejected_us);
    }
}

struct Shared {
    stop: AtomicBool,
    keys: u64,
    value: Bytes,
    number: AtomicU64,
    counts: Mutex<Counts>,
}

/// A running open loop.
pub struct OpenLoop {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<Result<(), String>>>,
}

impl OpenLoop {
    /// Starts sending `rate` requests per second to the given nodes.
    ///
    /// # Errors
    /// Returns an error if a node is unreachable.
    pub async fn start(args: &Args, addrs: &[SocketAddr], rate: f64) -> Result<OpenLoop, String> {
        let shared = Arc::new(Shared {
            stop: AtomicBool::new(false),
            keys: args.keys.max(1),
            value: vec![b'v'; args.value_bytes].into(),
            number: AtomicU64::new(0),
            counts: Mutex::default(),
        });
        let interval = Duration::from_secs_f64(CONNECTIONS as f64 / rate.max(1.0));
        let mut tasks = Vec::new();
        for connection in 0..CONNECTIONS {
            let connection = Connection::connect(shared.clone(), addrs[connection % addrs.len()]).await?;
            tasks.push(tokio::spawn(connection.run(interval)));
        }
        Ok(OpenLoop { shared, tasks })
    }

    /// Returns and resets the counts.
    pub fn take(&self) -> Counts {
        std::mem::take(&mut *self.shared.counts.lock().expect("not poisoned"))
    }

    /// Stops sending and waits for all responses.
    ///
    /// # Errors
    /// Returns an error if a lost connection could not be reopened.
    pub async fn stop(&mut self) -> Result<(), String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut result = Ok(());
        for task in self.tasks.drain(..) {
            let joined = task.await.map_err(|error| error.to_string());
            result = result.and(joined.and_then(|joined| joined));
        }
        result
    }
}

struct Connection {
    shared: Arc<Shared>,
    addr: SocketAddr,
    stream: TcpStream,
    http2: Http2,
}

impl Connection {
    async fn connect(shared: Arc<Shared>, addr: SocketAddr) -> Result<Connection, String> {
        let with_addr = |error: io::Error| format!("{addr}: {error}");
        let stream = TcpStream::connect(addr).await.map_err(with_addr)?;
        stream.set_nodelay(true).map_err(with_addr)?;
        Ok(Connection { http2: Http2::new(addr), shared, addr, stream })
    }

    /// Sends one request per `interval` until the loop is stopped, then waits for all responses.
    async fn run(mut self, interval: Duration) -> Result<(), String> {
        let started = Instant::now();
        let mut scheduled = 0u64;
        let mut ticker = tokio::time::interval(FLUSH_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut input = vec![0; 64 << 10];
        loop {
            let writing = !self.http2.out.is_empty();
            let lost = tokio::select! {
                read = self.stream.readable() => read.and_then(|()| self.receive(&mut input)),
                written = self.stream.writable(), if writing => written.and_then(|()| self.send()),
                _ = ticker.tick() => {
                    if self.shared.stop.load(Ordering::Relaxed) {
                        if self.http2.outstanding() == 0 {
                            return Ok(());
                        }
                    } else {
                        let due = started.elapsed().as_nanos() / interval.as_nanos().max(1);
                        let due = u64::try_from(due).unwrap_or(u64::MAX);
                        self.start_requests(due - scheduled);
                        scheduled = due;
                    }
                    self.send().and_then(|()| self.check_oldest())
                }
            };
            if lost.is_err() || (self.http2.is_exhausted() && self.http2.outstanding() == 0) {
                self.reconnect().await?;
            }
        }
    }

    /// Starts as many of the `due` requests as the limits allow, and counts the rest as unsent.
    fn start_requests(&mut self, due: u64) {
        let now = Instant::now();
        let mut sent = 0;
        while sent < due && self.http2.outstanding() < OUTSTANDING_MAX.div_ceil(CONNECTIONS) {
            let number = self.shared.number.load(Ordering::Relaxed);
            // Scramble the number, so that consecutive requests do not write neighbouring keys.
            let key = number.wrapping_mul(0x9E37_79B9_7F4A_7C15) % self.shared.keys;
            let put = v1::PutRequest {
                key: crate::system::key(key).into(),
                value: self.shared.value.clone(),
                timeout_ms: TIMEOUT_MS,
                ..v1::PutRequest::default()
            };
            if !self.http2.can_start() {
                break;
            }
            self.shared.number.fetch_add(1, Ordering::Relaxed);
            self.http2.call("/mareedb.v1.Kv/Put", &put, now);
            sent += 1;
        }
        let mut counts = self.shared.counts.lock().expect("not poisoned");
        counts.sent += sent;
        counts.unsent += due - sent;
    }

    fn send(&mut self) -> io::Result<()> {
        while !self.http2.out.is_empty() {
            match self.stream.try_write(&self.http2.out) {
                Ok(bytes) => self.http2.out.advance(bytes),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn receive(&mut self, input: &mut [u8]) -> io::Result<()> {
        let bytes = match self.stream.try_read(input) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error),
        };
        let now = Instant::now();
        let mut counts = self.shared.counts.lock().expect("not poisoned");
        self.http2
            .receive(&input[..bytes], |started, outcome| counts.count(outcome, now - started))
            .map_err(io::Error::other)
    }

    /// Returns an error if a request has had no response within `timeout_ms` plus [`GRACE`], which means that the
    /// server lost it.
    fn check_oldest(&self) -> io::Result<()> {
        let limit = Duration::from_millis(TIMEOUT_MS) + GRACE;
        match self.http2.oldest() {
            Some(started) if started.elapsed() > limit => Err(io::ErrorKind::TimedOut.into()),
            _ => Ok(()),
        }
    }

    async fn reconnect(&mut self) -> Result<(), String> {
        let counts = &self.shared.counts;
        self.http2.fail_all(|_, outcome| counts.lock().expect("not poisoned").count(outcome, Duration::ZERO));
        *self = Connection::connect(self.shared.clone(), self.addr).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_add_up() {
        let ms = Duration::from_millis;
        let mut all = Counts::default();
        let mut partial = Counts::default();
        partial.count(Outcome::Accepted, ms(5));
        partial.count(Outcome::Overloaded { retry_after: false }, ms(1));
        partial.count(Outcome::Other("NO_QUORUM".into()), ms(1));
        all.add(&partial);
        all.add(&partial);
        assert_eq!((all.accepted, all.overloaded, all.without_retry_after), (2, 2, 2));
        assert_eq!(all.others["NO_QUORUM"], 2);
        assert_eq!(all.accepted_us.len(), 2);
    }
}
