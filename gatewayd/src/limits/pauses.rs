//! Detects pauses of this process or of the whole machine, and rejects writes that waited through one (ONCE-2, ADR 24).
//!
//! A request does not reveal how long it has waited in a socket, and after a pause the clients' kernels retransmit
//! unacknowledged data. The age of a request is therefore not used at all. Instead, a write is accepted only on a
//! connection established after the last pause. Older connections are closed once their requests have received
//! responses.
//!
//! Each thread measures its own pauses, because requests wait in the sockets of one stalled worker while the other
//! threads keep running.

use crate::workers;
use mareedb_config::bounds::GATEWAY_WORKERS_MAX;
use mareedb_ipc::wire::gateway::Deadline;
use mareedb_ipc::world::uptime_us;
use nix::libc;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// A longer gap between clock readings counts as a pause. A lower threshold would fail requests that wait while a hung
/// daemon is replaced, which by default takes one second plus the startup time.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// Time allowed for proposing a command. After that the command is rejected, and retried if its client is still
/// waiting.
const PROPOSE_LIMIT: Duration = Duration::from_secs(1);
/// Grace period after a pause for responding to requests on older connections.
const CLOSE_DELAY: Duration = Duration::from_millis(100);

/// The earliest time at which a connection may have been established, according to [`uptime_us`]. It is `None` if the
/// connection may have waited arbitrarily long in the accept queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectedAt(Option<u64>);

tokio::task_local! {
    static CONNECTION: ConnectedAt;
}

/// Runs a request's future with the time of its connection in task-local storage.
pub fn serve<F: Future>(connected_at: ConnectedAt, work: F) -> impl Future<Output = F::Output> {
    CONNECTION.scope(connected_at, work)
}

/// The time at which a thread is known to have been running, or 0 before its first reading. It has its own cache line.
#[derive(Default)]
#[repr(align(128))]
struct Reading(AtomicU64);

/// Detects pauses and rejects writes that may predate the most recent one.
pub struct Pauses {
    /// The last clock reading of the main thread, followed by those of the workers.
    awake_us: Vec<Reading>,
    /// The end of the last pause, or 0 if there has been none.
    ended_us: watch::Sender<u64>,
    /// Pauses are ignored while this file exists. This verifies that tests detect the resulting anomalies.
    #[cfg(feature = "faults")]
    ignore_file: std::sync::OnceLock<std::path::PathBuf>,
}

impl Pauses {
    /// Creates a detector that starts measuring now.
    pub fn new() -> Arc<Pauses> {
        let workers = (0..GATEWAY_WORKERS_MAX).map(|_| Reading::default());
        Arc::new(Pauses {
            awake_us: [Reading(uptime_us().into())].into_iter().chain(workers).collect(),
            ended_us: watch::Sender::new(0),
            #[cfg(feature = "faults")]
            ignore_file: std::sync::OnceLock::new(),
        })
    }

    /// Ignores pauses while the file `pauses-overlooked` is in this directory.
    #[cfg(feature = "faults")]
    pub fn ignore_by_file_in(&self, data_dir: &str) {
        let file = std::path::Path::new(data_dir).join("pauses-overlooked");
        let _ = self.ignore_file.set(file);
    }

    /// Measures from the time at which the previous gatewayd last ran, because connections have been queueing since
    /// then. Zero means that there was no previous gatewayd.
    pub fn count_from(&self, awake_us: u64) {
        if awake_us > 0 {
            self.awake_us[0].0.store(awake_us, Ordering::Relaxed);
        }
    }

    /// Reads the clock and records a pause if one occurred since the last reading. All code that accepts external input
    /// calls this first, so no pause is missed.
    pub fn check(&self) -> u64 {
        let now = uptime_us();
        let thread = workers::current().map_or(0, |worker| worker + 1);
        let before = self.awake_us[thread].0.load(Ordering::Acquire);
        let since = |time| Duration::from_micros(now.saturating_sub(time));
        // If another thread has just recorded this pause, no connection that it admits has waited for long.
        if before > 0 && since(before) > PAUSE_MIN && since(self.last_end_us()) > PAUSE_MIN {
            self.record_pause(now, since(before));
        }
        // A thread beside a worker must not hide that worker's stall. If it sees this reading, it also sees the pause.
        if !workers::is_beside() {
            self.awake_us[thread].0.store(now, Ordering::Release);
        }
        now
    }

    /// Records a pause that only a peer's clock reveals. This happens if the machine was suspended together with its
    /// clock, or restored from a memory snapshot.
    pub fn on_missed_pause(&self, gap: Duration) {
        if gap > PAUSE_MIN {
            // Connections established in this same microsecond count as older than the pause.
            self.record_pause(self.check() + 1, gap);
        }
    }

    fn record_pause(&self, now: u64, gap: Duration) {
        #[cfg(feature = "faults")]
        if self.ignore_file.get().is_some_and(|file| file.exists()) {
            return;
        }
        tracing::warn!(ms = gap.as_millis(), "this node was paused: rejecting writes that may predate the pause");
        self.ended_us.send_modify(|ended_us| *ended_us = now.max(*ended_us));
    }

    /// Returns the end of the last pause, or 0 if there has been none.
    pub fn last_end_us(&self) -> u64 {
        *self.ended_us.borrow()
    }

    /// Subscribes to the end times of pauses.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.ended_us.subscribe()
    }

    /// Returns the timestamp for a connection established now.
    pub fn connected_now(&self) -> ConnectedAt {
        ConnectedAt(Some(self.check()))
    }

    /// Returns the timestamp of the connection that this task serves, or the current time in other tasks.
    pub fn connection(&self) -> ConnectedAt {
        CONNECTION.try_with(|connected_at| *connected_at).unwrap_or_else(|_| self.connected_now())
    }

    /// Returns the deadline for proposing a command from this connection, or `None` if the connection predates a pause.
    ///
    /// The check and the deadline use the same clock reading, so a pause immediately after the check expires the
    /// deadline.
    pub fn permit(&self, connected_at: ConnectedAt) -> Option<Deadline> {
        let now = self.check();
        let is_new = connected_at.0.is_some_and(|connected_at| self.last_end_us() <= connected_at);
        is_new.then(|| Deadline::after(now, PROPOSE_LIMIT))
    }

    /// Waits until a pause has occurred since the connection was established.
    pub async fn wait_for_pause(&self, connected_at: ConnectedAt) {
        if let Some(connected_at) = connected_at.0 {
            // The sender lives in `self`.
            let _ = self.watch().wait_for(|last_end_us| *last_end_us > connected_at).await;
        }
    }

    /// Waits until the connection should be closed because of a pause. HTTP/1 connections get a grace period for their
    /// queued requests. HTTP/2 needs none, because it can still respond after telling the client to reconnect, and the
    /// sooner the client does so, the fewer of its writes are rejected.
    pub async fn wait_to_close(&self, connected_at: ConnectedAt, is_http2: bool) {
        self.wait_for_pause(connected_at).await;
        if !is_http2 {
            sleep(CLOSE_DELAY).await;
        }
    }
}

/// The accept queue of a port, oldest connection first. The kernel fills it even during a pause.
#[derive(Debug, Default)]
pub struct AcceptQueue {
    /// Number of connections at the front of the queue that may have waited arbitrarily long.
    stale: u32,
    /// The time at which the stale connections were counted. All other connections are newer.
    counted_us: u64,
    /// While `accept` is failing, the time since which uncounted connections have waited and the time of the last
    /// failure.
    failing_us: Option<(u64, u64)>,
}

impl AcceptQueue {
    /// Counts the waiting connections after a pause. Called before each accept.
    pub fn check(&mut self, pauses: &Pauses, port: &impl AsRawFd) {
        let now = pauses.check();
        if pauses.last_end_us() > self.counted_us {
            self.counted_us = now;
            self.stale = queue_length(port);
        }
    }

    /// Records a failed `accept`. If the failures persist, queued connections become stale, as they do after a pause.
    pub fn on_accept_error(&mut self, port: &impl AsRawFd) {
        let now = uptime_us();
        let is_long = |since| Duration::from_micros(now - since) > PAUSE_MIN;
        let series = self.failing_us.filter(|(_, last)| !is_long(*last));
        let mut since = series.map_or(now, |(since, _)| since);
        if is_long(since) {
            self.stale = queue_length(port);
            since = now;
        }
        self.failing_us = Some((since, now));
    }

    /// Returns the timestamp for the connection that was just accepted.
    pub fn on_accepted(&mut self) -> ConnectedAt {
        if self.stale == 0 {
            return ConnectedAt(Some(self.counted_us));
        }
        self.stale -= 1;
        ConnectedAt(None)
    }
}

/// Length of the accept queue.
fn queue_length(port: &impl AsRawFd) -> u32 {
    // SAFETY: `tcp_info` contains only integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut bytes = libc::socklen_t::try_from(size_of_val(&info)).expect("the size of tcp_info fits in a socklen_t");
    // SAFETY: the kernel writes at most `bytes` bytes, which is the size of `info`.
    let result = unsafe {
        libc::getsockopt(port.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut bytes)
    };
    assert_eq!(result, 0, "the listener is not a TCP socket");
    // For a listening socket, this field holds the length of the accept queue.
    info.tcpi_unacked
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    /// Returns a connection timestamp that is strictly older than any later clock reading.
    fn older_connection(pauses: &Pauses) -> ConnectedAt {
        ConnectedAt(Some(pauses.check() - 1))
    }

    /// Simulates a three-second pause that ends now.
    fn simulate_pause(pauses: &Pauses) {
        let before = uptime_us().saturating_sub(3_000_000);
        pauses.awake_us[0].0.store(before, Ordering::Relaxed);
    }

    #[test]
    fn once_2_only_connections_from_after_the_last_pause_may_write() {
        let pauses = Pauses::new();
        let before = older_connection(&pauses);
        let until = pauses.permit(before).expect("there was no pause");
        assert!(!until.has_passed() && until < Deadline::after(uptime_us(), 2 * PROPOSE_LIMIT));
        simulate_pause(&pauses);
        assert_eq!(pauses.permit(before), None);
        let after = pauses.connected_now();
        assert!(pauses.permit(after).is_some());
        assert_eq!(pauses.permit(before), None, "the connection stays stale");
        pauses.on_missed_pause(PAUSE_MIN / 2);
        assert!(pauses.permit(after).is_some());
        pauses.on_missed_pause(2 * PAUSE_MIN);
        assert_eq!(pauses.permit(after), None);
    }

    #[tokio::test]
    async fn once_2_a_pause_of_one_worker_counts_although_the_main_thread_ran() {
        let pauses = Pauses::new();
        let before = older_connection(&pauses);
        let mut workers = workers::Workers::on_this_thread();
        workers.add(|_| std::future::pending()).unwrap();
        pauses.awake_us[1].0.store(uptime_us().saturating_sub(3_000_000), Ordering::Relaxed);
        assert!(pauses.permit(before).is_some());
        assert_eq!(workers.first().spawn(async move { pauses.permit(before) }).await.unwrap(), None);
        workers.stop();
    }

    #[test]
    fn once_2_connections_that_waited_long_for_a_restarted_gatewayd_may_not_write() {
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let _queued = TcpStream::connect(port.local_addr().unwrap()).unwrap();
        for (elapsed_us, served) in [(10_000, true), (3_000_000, false)] {
            let pauses = Pauses::new();
            pauses.count_from(uptime_us().saturating_sub(elapsed_us));
            let mut queue = AcceptQueue::default();
            queue.check(&pauses, &port);
            assert_eq!(pauses.permit(queue.on_accepted()).is_some(), served);
        }
    }

    #[test]
    fn once_2_connections_that_the_kernel_made_during_a_pause_may_not_write() {
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let connect = || TcpStream::connect(port.local_addr().unwrap()).unwrap();
        let pauses = Pauses::new();
        let mut queue = AcceptQueue::default();
        let mut accepts = |pauses: &Pauses| {
            queue.check(pauses, &port);
            port.accept().unwrap();
            pauses.permit(queue.on_accepted()).is_some()
        };
        let _before = [connect(), connect()];
        assert!(accepts(&pauses));
        simulate_pause(&pauses);
        assert!(!accepts(&pauses));
        // The queue does not stay empty, as when clients reconnect after a rejection.
        let _again = [connect(), connect()];
        assert!(accepts(&pauses) && accepts(&pauses));
    }

    #[test]
    fn once_2_connections_that_could_not_be_accepted_for_long_may_not_write() {
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let connect = || TcpStream::connect(port.local_addr().unwrap()).unwrap();
        let pauses = Pauses::new();
        let mut queue = AcceptQueue::default();
        for (failing_us, served) in [(10_000, true), (3_000_000, false)] {
            let _queued = [connect(), connect()];
            queue.on_accept_error(&port);
            let (since, last) = queue.failing_us.unwrap();
            queue.failing_us = Some((since - failing_us, last));
            queue.on_accept_error(&port);
            let _fresh = connect();
            for served in [served, served, true] {
                port.accept().unwrap();
                assert_eq!(pauses.permit(queue.on_accepted()).is_some(), served);
            }
        }
        queue.failing_us = Some((0, 0));
        let _queued = connect();
        queue.on_accept_error(&port);
        assert!(pauses.permit(queue.on_accepted()).is_some(), "the previous failure is too old to count");
    }

    #[tokio::test]
    async fn a_connection_is_closed_after_a_pause_and_not_after_time() {
        let pauses = Pauses::new();
        serve(older_connection(&pauses), async {
            let connected_at = pauses.connection();
            let mut closes = std::pin::pin!(pauses.wait_to_close(connected_at, false));
            assert!(futures::poll!(closes.as_mut()).is_pending());
            simulate_pause(&pauses);
            assert_eq!(pauses.permit(pauses.connection()), None);
            closes.await;
        })
        .await;
    }
}
