//! `maree-db-bench stall`: measures the write outage for clients of the followers when the leader's file system is
//! frozen.
//!
//! Each node stores its data on a separate loop-mounted file system. While `fsfreeze` has it frozen, all writes to it
//! block. Requires root.
//!
//! Invariants: a file system is thawed before its node is stopped, because the node could not exit otherwise. If a run
//! is killed, the next run in the same directory thaws and unmounts the leftover file systems.

use crate::system::{Api, Client, Plan, Servers, check_installed};
use bytes::Bytes;
use clap::builder::RangedU64ValueParser;
use mareedb_testbed::directory::{self, RunDirectory};
use mareedb_testbed::disk::{Disk, unmount_stale};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Number of clients, spread over the followers.
const CLIENTS: usize = 8;
/// Time between two writes of a client.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// Pause before and after each stall, in which the node catches up.
const CATCH_UP: Duration = Duration::from_secs(5);

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Systems to benchmark, in order.
    #[arg(long, value_delimiter = ',', default_values_t = [Api::Etcd, Api::MareeGrpc], value_enum)]
    pub systems: Vec<Api>,
    /// Number of stalls per system.
    #[arg(long, default_value_t = 3, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub rounds: usize,
    /// Time to keep the file system frozen, in seconds.
    #[arg(long, default_value_t = 8)]
    pub seconds: u64,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/stall")]
    pub dir: PathBuf,
}

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Returns an error if the process is not root, a tool is missing, or a cluster does not start.
pub async fn run(args: &Args) -> Result<(), String> {
    check_installed(&args.systems)?;
    let run_dir = directory::lock(&args.dir)?;
    let images = run_dir.path().join("images");
    unmount_stale(run_dir.path());
    run_dir.empty()?;
    std::fs::create_dir(&images).map_err(|error| format!("{}: {error}", images.display()))?;
    println!(
        "| system | longest write gap, ms | gap start, ms | new leader after, ms | longest gap after the stall, ms \
         | acknowledged | failed |\n|---|---|---|---|---|---|---|"
    );
    for system in &args.systems {
        measure(args, &run_dir, &images, *system).await?;
    }
    Ok(())
}

async fn measure(args: &Args, run_dir: &RunDirectory, images: &Path, system: Api) -> Result<(), String> {
    // Declared before the servers, so that it is dropped after them.
    let mut mounts = Vec::new();
    let servers = Servers::start_on(&Plan::new(system, ""), run_dir, &mut |data| {
        let image = images.join(format!("{system}-{}", mounts.len()));
        mounts.push(Disk::new(&image, data).map_err(|error| error.to_string())?);
        Ok(())
    })
    .await?;
    for number in 0..args.rounds {
        let leader = servers.leader(None).await.ok_or("no node reports a leader")?;
        round(&servers, leader, &mounts[leader], number, Duration::from_secs(args.seconds)).await?;
    }
    servers.stop().await
}

/// Freezes the leader's file system once, and prints a row with the effect on clients. A gap is a time without an
/// acknowledged write, and times count from the start of the stall.
async fn round(servers: &Servers, leader: usize, disk: &Disk, number: usize, time: Duration) -> Result<(), String> {
    let load = Load::start(servers, leader, number).await?;
    tokio::time::sleep(CATCH_UP).await;
    load.take();
    let started = Instant::now();
    let frozen = Frozen(disk);
    disk.freeze().map_err(|error| error.to_string())?;
    let mut moved_ms = None;
    while started.elapsed() < time {
        // Poll as an operator would, because nodes send no notification.
        tokio::time::sleep(Duration::from_millis(50)).await;
        // Skip the frozen node, which may still report itself as leader or may not respond.
        let other = servers.leader(Some(leader));
        let other = tokio::time::timeout(Duration::from_millis(500), other).await;
        if moved_ms.is_none() && matches!(other, Ok(Some(_))) {
            moved_ms = Some(started.elapsed().as_millis());
        }
    }
    let during = load.take();
    drop(frozen);
    tokio::time::sleep(CATCH_UP).await;
    let after = load.stop().await;
    println!(
        "| {} | {} | {} | {} | {} | {} | {} |",
        servers.api,
        during.gap.as_millis(),
        during.gap_start.saturating_duration_since(started).as_millis(),
        moved_ms.map_or("-".into(), |ms| ms.to_string()),
        after.gap.as_millis(),
        during.acknowledged + after.acknowledged,
        during.failed + after.failed,
    );
    Ok(())
}

/// Combined statistics of all clients for one interval.
struct Window {
    /// When the last write was acknowledged.
    last: Instant,
    gap: Duration,
    gap_start: Instant,
    acknowledged: u64,
    failed: u64,
}

impl Window {
    fn from(now: Instant) -> Window {
        Window { last: now, gap: Duration::ZERO, gap_start: now, acknowledged: 0, failed: 0 }
    }

    /// Counts the time from the last acknowledgement to `now` as a gap.
    fn extend_gap(&mut self, now: Instant) {
        let gap = now.saturating_duration_since(self.last);
        if gap > self.gap {
            (self.gap, self.gap_start) = (gap, self.last);
        }
    }
}

struct Load {
    window: Arc<Mutex<Window>>,
    stop: Arc<AtomicBool>,
    tasks: tokio::task::JoinSet<()>,
}

impl Load {
    /// Starts independent clients on all nodes other than `except`.
    async fn start(servers: &Servers, except: usize, round: usize) -> Result<Load, String> {
        let window = Arc::new(Mutex::new(Window::from(Instant::now())));
        let stop = Arc::new(AtomicBool::new(false));
        let number = Arc::new(AtomicU64::new(0));
        let mut tasks = tokio::task::JoinSet::new();
        let others: Vec<_> = (0..servers.count()).filter(|node| *node != except).collect();
        for at in 0..CLIENTS {
            let addr = servers.addrs[others[at % others.len()]];
            let mut client = Client::connect(servers.api, addr).await?;
            let (window, stop, number) = (window.clone(), stop.clone(), number.clone());
            tasks.spawn(async move {
                let mut due = tokio::time::interval(WRITE_INTERVAL);
                due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
                while !stop.load(Ordering::Relaxed) {
                    due.tick().await;
                    let key = format!("stall-{round}-{}", number.fetch_add(1, Ordering::Relaxed));
                    let result = client.put(key, Bytes::from_static(&[b'v'; 256])).await;
                    let now = Instant::now();
                    let mut window = window.lock().expect("not poisoned");
                    if result.is_ok() {
                        window.extend_gap(now);
                        window.last = now;
                        window.acknowledged += 1;
                    } else {
                        window.failed += 1;
                    }
                }
            });
        }
        Ok(Load { window, stop, tasks })
    }

    /// Returns and resets the statistics. A gap that is still open is included.
    fn take(&self) -> Window {
        let now = Instant::now();
        let mut window = self.window.lock().expect("not poisoned");
        window.extend_gap(now);
        let mut next = Window::from(now);
        next.last = window.last;
        std::mem::replace(&mut *window, next)
    }

    async fn stop(mut self) -> Window {
        let mut window = self.take();
        self.stop.store(true, Ordering::Relaxed);
        while self.tasks.join_next().await.is_some() {}
        // Count the writes that were still in flight, but do not count the time after sending stopped as a gap.
        let rest = self.take();
        window.acknowledged += rest.acknowledged;
        window.failed += rest.failed;
        window
    }
}

/// A guard that thaws a disk on drop. A node cannot exit while its disk is frozen.
struct Frozen<'a>(&'a Disk);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.0.heal();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_gap_includes_a_gap_that_is_still_open() {
        let started = Instant::now();
        let at = |ms| started + Duration::from_millis(ms);
        let mut window = Window::from(started);
        for ms in [10, 20, 500, 510] {
            window.extend_gap(at(ms));
            window.last = at(ms);
        }
        assert_eq!((window.gap, window.gap_start), (Duration::from_millis(480), at(20)));
        window.extend_gap(at(2_000));
        assert_eq!((window.gap, window.gap_start), (Duration::from_millis(1_490), at(510)));
    }
}
