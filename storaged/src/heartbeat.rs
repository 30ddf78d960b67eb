//! Sends heartbeats while startup is blocked in a single long call.
//!
//! The supervisor considers a daemon hung if it sends no heartbeat within its startup limit. Log recovery sends
//! heartbeats between reads, but opening a large store is a single call into the engine.

use flume::{RecvTimeoutError, bounded};
use mareedb_ipc::StatusPageWriter;
use nix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// Interval at which the working thread's CPU time is sampled.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Runs `work` on this thread, and sends heartbeats while the thread's CPU time advances. It advances after every
/// completed read, but not while the thread is blocked on a hung disk.
pub fn beat_during<T>(status_page: &StatusPageWriter, work: impl FnOnce() -> T) -> T {
    let clock = thread_cpu_clock();
    std::thread::scope(|scope| {
        let (working, finished) = bounded::<()>(0);
        scope.spawn(move || {
            let mut last = None;
            while finished.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // Without a clock there are no heartbeats.
                let used = clock.and_then(|clock| clock_gettime(clock).ok());
                if used != last {
                    last = used;
                    status_page.heartbeat();
                }
            }
        });
        let result = work();
        drop(working);
        result
    })
}

/// Returns the CPU-time clock of the calling thread.
fn thread_cpu_clock() -> Option<ClockId> {
    let mut clock = 0;
    // SAFETY: the id of the calling thread is valid, and `clock` is only written during the call.
    let failed = unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &mut clock) };
    (failed == 0).then(|| ClockId::from_raw(clock))
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::Role;
    use mareedb_ipc::testing::NodeInProcess;
    use std::time::Instant;

    #[test]
    fn heartbeats_are_sent_only_while_work_progresses() {
        let node = NodeInProcess::small("{}");
        let status_page = node.attach(Role::Storage).status_page();
        let beats = || status_page.reader().heartbeats();
        let before = beats();
        beat_during(&status_page, || {
            let started = Instant::now();
            while beats() < before + 3 {
                assert!(started.elapsed() < Duration::from_secs(60), "no heartbeat");
            }
        });
        let waited = beat_during(&status_page, || {
            let before = beats();
            std::thread::sleep(6 * CHECK_INTERVAL);
            beats() - before
        });
        assert!(waited <= 1, "a blocked thread sent {waited} heartbeats");
    }
}
