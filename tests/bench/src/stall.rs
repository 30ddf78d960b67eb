//! `maree-db-bench stall`: how long clients of the other nodes cannot write when the leader's file system is frozen.
//!
//! Each node's data is on its own file system, in a loop-mounted image. While `fsfreeze` freezes it, every write waits. Needs root.
//!
//! Invariants: a file system is thawed before its node is ended, which could not end otherwise; after a killed run the next one in the same directory
//! thaws and unmounts what is left.

use crate::system::{Api, Client, Plan, Servers, check_installed};
use bytes::Bytes;
use clap::builder::RangedU64ValueParser;
use hdrhistogram::Histogram;
use mareedb_testbed::directory::{self, RunDirectory};
use mareedb_testbed::disk::{Disk, unmount_stale};
use mareedb_testbed::load::histogram;
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Number of clients, spread over the other nodes.
const CLIENTS: usize = 8;
/// Time between two writes of a client.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// Pause before and after each stall, in which the node catches up.
const CATCH_UP: Duration = Duration::from_secs(5);

/// Options of the measurement.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Systems, in the order in which they have their turns.
    #[arg(long, value_delimiter = ',', default_values_t = [Api::Etcd, Api::MareeGrpc], value_enum)]
    pub systems: Vec<Api>,
    /// Stalls of each system.
    #[arg(long, default_value_t = 3, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub rounds: usize,
    /// How long the file system stands still.
    #[arg(long, default_value_t = 8)]
    pub seconds: u64,
    /// Directory for data and logs, made anew.
    #[arg(long, default_value = "target/stall")]
    pub dir: PathBuf,
    /// Writes all figures as JSON to this file.
    #[arg(long)]
    pub json: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct Round {
    system: Api,
    /// Longest time without an acknowledged write, and when it began in the stall.
    gap_ms: u64,
    gap_began_ms: u64,
    /// Time until another node says that it leads; `None`: none did during the stall.
    moved_ms: Option<u64>,
    /// Longest time without an acknowledged write after the stall.
    gap_after_ms: u64,
    acknowledged: u64,
    failed: u64,
    p99_ms: f64,
}

/// Runs it and prints what happened.
///
/// # Errors
/// No root, a tool is missing, or a cluster does not start. What was measured before is printed all the same.
pub async fn run(args: &Args) -> Result<(), String> {
    check_installed(&args.systems)?;
    let run_dir = directory::lock(&args.dir)?;
    let images = run_dir.path().join("images");
    unmount_stale(run_dir.path());
    run_dir.empty()?;
    std::fs::create_dir(&images).map_err(|error| format!("{}: {error}", images.display()))?;
    let mut rounds = Vec::new();
    let mut done = Ok(());
    for system in &args.systems {
        done = measure(args, &run_dir, &images, *system, &mut rounds).await;
        if done.is_err() {
            break;
        }
    }
    if done.is_ok() || !rounds.is_empty() {
        print(&rounds);
        if let Some(path) = &args.json {
            let text = serde_json::to_string_pretty(&rounds).map_err(|error| error.to_string())?;
            std::fs::write(path, text).map_err(|error| error.to_string())?;
        }
    }
    done
}

async fn measure(
    args: &Args,
    run_dir: &RunDirectory,
    images: &Path,
    system: Api,
    rounds: &mut Vec<Round>,
) -> Result<(), String> {
    // Declared before the servers, so that it is dropped after them.
    let mut mounts = Vec::new();
    let servers = Servers::start_on(&Plan::new(system, ""), run_dir, &mut |data| {
        let image = images.join(format!("{system}-{}", mounts.len()));
        mounts.push(Disk::new(&image, data).map_err(|error| error.to_string())?);
        Ok(())
    })
    .await?;
    for number in 0..args.rounds {
        let leader = servers.leader(None).await.ok_or("no node leads")?;
        let time = Duration::from_secs(args.seconds);
        let round = round(&servers, leader, &mounts[leader], number, time).await?;
        eprintln!("{system}, stall {}: no write acknowledged for {} ms", number + 1, round.gap_ms);
        rounds.push(round);
    }
    servers.stop().await
}

/// One stall of the leader's file system.
async fn round(servers: &Servers, leader: usize, disk: &Disk, number: usize, time: Duration) -> Result<Round, String> {
    let load = Load::start(servers, leader, number).await?;
    tokio::time::sleep(CATCH_UP).await;
    load.take();
    let began = Instant::now();
    let frozen = Frozen(disk);
    disk.freeze().map_err(|error| error.to_string())?;
    let mut moved_ms = None;
    while began.elapsed() < time {
        // Polled, as an operator would: nodes send no event to wait for.
        tokio::time::sleep(Duration::from_millis(50)).await;
        // The frozen node may still say that it leads, or not answer.
        let other = servers.leader(Some(leader));
        let other = tokio::time::timeout(Duration::from_millis(500), other).await;
        if moved_ms.is_none() && matches!(other, Ok(Some(_))) {
            moved_ms = Some(millis(began.elapsed()));
        }
    }
    let during = load.take();
    drop(frozen);
    tokio::time::sleep(CATCH_UP).await;
    let after = load.stop().await;
    Ok(Round {
        system: servers.api,
        gap_ms: millis(during.gap),
        gap_began_ms: millis(during.gap_began.saturating_duration_since(began)),
        moved_ms,
        gap_after_ms: millis(after.gap),
        acknowledged: during.acknowledged + after.acknowledged,
        failed: during.failed + after.failed,
        p99_ms: during.took_us.value_at_quantile(0.99) as f64 / 1000.0,
    })
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// What all clients measured in some time.
struct Window {
    /// When the last write was acknowledged.
    last: Instant,
    gap: Duration,
    gap_began: Instant,
    acknowledged: u64,
    failed: u64,
    took_us: Histogram<u64>,
}

impl Window {
    fn from(now: Instant) -> Window {
        Window { last: now, gap: Duration::ZERO, gap_began: now, acknowledged: 0, failed: 0, took_us: histogram() }
    }

    /// Counts the time from the last acknowledgement to `now` as a gap.
    fn extend_gap(&mut self, now: Instant) {
        let gap = now.saturating_duration_since(self.last);
        if gap > self.gap {
            (self.gap, self.gap_began) = (gap, self.last);
        }
    }
}

struct Load {
    window: Arc<Mutex<Window>>,
    stop: Arc<AtomicBool>,
    tasks: tokio::task::JoinSet<()>,
}

impl Load {
    /// Starts clients of all nodes but `except`. They do not wait for each other.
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
                    let began = Instant::now();
                    let done = client.put(key, Bytes::from_static(&[b'v'; 256])).await;
                    let now = Instant::now();
                    let mut window = window.lock().expect("not poisoned");
                    if done.is_ok() {
                        window.extend_gap(now);
                        window.last = now;
                        window.acknowledged += 1;
                        let us = u64::try_from((now - began).as_micros()).unwrap_or(u64::MAX);
                        window.took_us.saturating_record(us);
                    } else {
                        window.failed += 1;
                    }
                }
            });
        }
        Ok(Load { window, stop, tasks })
    }

    /// What was measured since the last call, with a gap that is still open.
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
        // Writes that still waited count, too; that no more are sent is no gap.
        let rest = self.take();
        window.acknowledged += rest.acknowledged;
        window.failed += rest.failed;
        window
    }
}

/// Thaws a disk when it is dropped: its node could not end otherwise.
struct Frozen<'a>(&'a Disk);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.0.heal();
    }
}

#[allow(clippy::print_stdout, reason = "its output is its purpose")]
fn print(rounds: &[Round]) {
    println!(
        "| system | no write acknowledged for, ms | of that from, ms | another node leads after, ms | longest gap afterwards, ms | acknowledged | failed |"
    );
    println!("|---|---|---|---|---|---|---|");
    for round in rounds {
        let moved = round.moved_ms.map_or("-".into(), |ms| ms.to_string());
        println!(
            "| {} | {} | {} | {moved} | {} | {} | {} |",
            round.system, round.gap_ms, round.gap_began_ms, round.gap_after_ms, round.acknowledged, round.failed
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_gap_counts_from_its_beginning_even_while_it_is_open() {
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        let mut window = Window::from(began);
        for ms in [10, 20, 500, 510] {
            window.extend_gap(at(ms));
            window.last = at(ms);
        }
        assert_eq!((window.gap, window.gap_began), (Duration::from_millis(480), at(20)));
        window.extend_gap(at(2_000));
        assert_eq!((window.gap, window.gap_began), (Duration::from_millis(1_490), at(510)));
    }
}
