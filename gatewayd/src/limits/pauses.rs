//! Pauses: this process or the whole machine stood still, and what waited meanwhile is not carried out (ONCE-2, ADR 24).
//!
//! A request does not say how long it has waited in a socket, and after a pause clients' kernels send again what nobody has acknowledged.
//! So its age is not asked for at all: a write is taken only over a connection that was made after the last pause. Older connections are
//! closed once their requests are answered.

use mareedb_ipc::wire::gateway::Until;
use mareedb_ipc::world::up_us;
use nix::libc;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// Readings of the clock further apart are a pause. A shorter limit would fail requests that wait for a daemon which hangs and is replaced:
/// with default settings that takes a second and what a start takes.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// Time to propose a command. Later it is refused, and sent again if its client still waits.
const PROPOSE_LIMIT: Duration = Duration::from_secs(1);
/// Time in which requests over older connections get an answer after a pause.
const CLOSE_DELAY: Duration = Duration::from_millis(100);

/// Earliest time at which a connection was made, by [`up_us`]. `None`: it may have waited to be accepted for any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectedAt(Option<u64>);

tokio::task_local! {
    static CONNECTION: ConnectedAt;
}

/// Does the work of a request that came over this connection.
pub async fn serve<F: Future>(connected_at: ConnectedAt, work: F) -> F::Output {
    CONNECTION.scope(connected_at, work).await
}

/// Notices pauses, and refuses what may have waited since before the last one.
pub struct Pauses {
    /// Last reading of the clock: this process ran then.
    awake_us: AtomicU64,
    /// When the last pause was over; 0: there was none.
    ended_us: watch::Sender<u64>,
    /// While this file exists pauses are ignored, to show that tests find the harm.
    #[cfg(feature = "faults")]
    ignore_file: std::sync::OnceLock<std::path::PathBuf>,
}

impl Pauses {
    /// Counts from now on.
    pub fn new() -> Arc<Pauses> {
        Arc::new(Pauses {
            awake_us: AtomicU64::new(up_us()),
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

    /// Counts from when the previous gatewayd ran last: connections wait since then. 0: there was none.
    pub fn count_from(&self, awake_us: u64) {
        if awake_us > 0 {
            self.awake_us.store(awake_us, Ordering::Relaxed);
        }
    }

    /// Reads the clock, and notices a pause since the last reading. Whatever takes something from outside calls this first, so that no
    /// pause goes unnoticed.
    pub fn check(&self) -> u64 {
        let now = up_us();
        let before = self.awake_us.swap(now, Ordering::Relaxed);
        let still = Duration::from_micros(now.saturating_sub(before));
        if still > PAUSE_MIN {
            self.record_pause(now, still);
        }
        now
    }

    /// A peer's clock shows a pause that this machine's does not: it was stopped with its clock, or restored with its memory.
    pub fn on_missed_pause(&self, still: Duration) {
        if still > PAUSE_MIN {
            // Connections of this very microsecond count as older.
            self.record_pause(self.check() + 1, still);
        }
    }

    fn record_pause(&self, now: u64, still: Duration) {
        #[cfg(feature = "faults")]
        if self.ignore_file.get().is_some_and(|file| file.exists()) {
            return;
        }
        tracing::warn!(
            ms = still.as_millis(),
            "this node stood still: writes that may have waited since before are refused"
        );
        self.ended_us.send_replace(now);
    }

    /// When the last pause was over; 0: there was none.
    pub fn last_end_us(&self) -> u64 {
        *self.ended_us.borrow()
    }

    /// Notifies of the end of each pause.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.ended_us.subscribe()
    }

    /// For a connection that is made now.
    pub fn connected_now(&self) -> ConnectedAt {
        ConnectedAt(Some(self.check()))
    }

    /// The connection whose request this task serves; in other tasks, as if made now.
    pub fn connection(&self) -> ConnectedAt {
        CONNECTION.try_with(|connected_at| *connected_at).unwrap_or_else(|_| self.connected_now())
    }

    /// Until when a command of this connection may be proposed. `None`: there was a pause since it was made.
    ///
    /// One reading of the clock decides both: a pause right after it uses up the time that is given.
    pub fn permit(&self, connected_at: ConnectedAt) -> Option<Until> {
        let now = self.check();
        let is_new = connected_at.0.is_some_and(|connected_at| self.last_end_us() <= connected_at);
        is_new.then(|| Until::after(now, PROPOSE_LIMIT))
    }

    /// Waits until there was a pause since the connection was made.
    pub async fn wait_for_pause(&self, connected_at: ConnectedAt) {
        if let Some(connected_at) = connected_at.0 {
            // The sender lives in `self`.
            let _ = self.watch().wait_for(|last_end_us| *last_end_us > connected_at).await;
        }
    }

    /// [`Pauses::wait_for_pause`]. A connection over HTTP/1 gets time to answer the requests that wait; over HTTP/2 they are answered after the
    /// client was asked to go elsewhere, and the sooner it is asked, the fewer of its writes are refused.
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
    /// How many of the oldest may have waited for any time.
    stale: u32,
    /// When they were counted; the others are newer.
    counted_us: u64,
    /// While accept fails: since when connections wait that are not counted, and the last failure.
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

    /// Accept has failed. If that lasts, the waiting connections count as after a pause.
    pub fn on_accept_error(&mut self, port: &impl AsRawFd) {
        let now = up_us();
        let is_long = |since| Duration::from_micros(now - since) > PAUSE_MIN;
        let series = self.failing_us.filter(|(_, last)| !is_long(*last));
        let mut since = series.map_or(now, |(since, _)| since);
        if is_long(since) {
            self.stale = queue_length(port);
            since = now;
        }
        self.failing_us = Some((since, now));
    }

    /// When the connection was made that was just accepted.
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
    // SAFETY: it is made of numbers, which may be zero.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut bytes = libc::socklen_t::try_from(size_of_val(&info)).expect("some bytes");
    // SAFETY: the kernel writes no more than so many bytes, all of them of `info`.
    let result = unsafe {
        libc::getsockopt(port.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut bytes)
    };
    assert_eq!(result, 0, "the port is no TCP socket");
    // Of a listening socket this field has the length of its accept queue.
    info.tcpi_unacked
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    /// A connection that is older than all that follow, however little time passes.
    fn older_connection(pauses: &Pauses) -> ConnectedAt {
        ConnectedAt(Some(pauses.check() - 1))
    }

    /// As if it had stood still for three seconds until now.
    fn stand_still(pauses: &Pauses) {
        let before = up_us().saturating_sub(3_000_000);
        pauses.awake_us.store(before, Ordering::Relaxed);
    }

    #[test]
    fn once_2_only_connections_from_after_the_last_pause_may_write() {
        let pauses = Pauses::new();
        let before = older_connection(&pauses);
        let until = pauses.permit(before).expect("there was no pause");
        assert!(!until.is_over() && until < Until::after(up_us(), 2 * PROPOSE_LIMIT));
        stand_still(&pauses);
        assert_eq!(pauses.permit(before), None);
        let after = pauses.connected_now();
        assert!(pauses.permit(after).is_some());
        assert_eq!(pauses.permit(before), None, "for ever");
        pauses.on_missed_pause(PAUSE_MIN / 2);
        assert!(pauses.permit(after).is_some());
        pauses.on_missed_pause(2 * PAUSE_MIN);
        assert_eq!(pauses.permit(after), None);
    }

    #[test]
    fn once_2_connections_that_waited_long_for_a_restarted_gatewayd_may_not_write() {
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let _waits = TcpStream::connect(port.local_addr().unwrap()).unwrap();
        for (passed_us, served) in [(10_000, true), (3_000_000, false)] {
            let pauses = Pauses::new();
            pauses.count_from(up_us().saturating_sub(passed_us));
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
        stand_still(&pauses);
        assert!(!accepts(&pauses));
        // The queue is never empty, as after a refusal.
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
            let _waits = [connect(), connect()];
            queue.on_accept_error(&port);
            let (since, last) = queue.failing_us.unwrap();
            queue.failing_us = Some((since - failing_us, last));
            queue.on_accept_error(&port);
            let _comes = connect();
            for served in [served, served, true] {
                port.accept().unwrap();
                assert_eq!(pauses.permit(queue.on_accepted()).is_some(), served);
            }
        }
        queue.failing_us = Some((0, 0));
        let _waits = connect();
        queue.on_accept_error(&port);
        assert!(pauses.permit(queue.on_accepted()).is_some(), "it failed long ago");
    }

    #[tokio::test]
    async fn a_connection_is_closed_after_a_pause_and_not_after_time() {
        let pauses = Pauses::new();
        serve(older_connection(&pauses), async {
            let connected_at = pauses.connection();
            let mut closes = std::pin::pin!(pauses.wait_to_close(connected_at, false));
            assert!(futures::poll!(closes.as_mut()).is_pending());
            stand_still(&pauses);
            assert_eq!(pauses.permit(pauses.connection()), None);
            closes.await;
        })
        .await;
    }
}
