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
use mareedb_testbed::load::histogram;
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Number of clients, spread over the other nodes.
const CLIENTS: usize = 8;
/// Time between two writes of a client.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const IMAGE_MIB: &str = "512";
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
    /// Build the executables of the nodes first.
    #[arg(long, hide = true)]
    pub build: bool,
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
    if args.build {
        mareedb_testbed::process::build_executables()?;
    }
    let run_dir = directory::lock(&args.dir)?;
    let images = run_dir.path().join("images");
    clean_up_stale(&images)?;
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
        mounts.push(Mount::new(&image, data)?);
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
async fn round(
    servers: &Servers,
    leader: usize,
    mount: &Mount,
    number: usize,
    time: Duration,
) -> Result<Round, String> {
    let load = Load::start(servers, leader, number).await?;
    tokio::time::sleep(CATCH_UP).await;
    load.take();
    let began = Instant::now();
    let frozen = mount.freeze()?;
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
    frozen.thaw()?;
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

/// A file system that is mounted over a node's data directory. Unmounted when it is dropped.
struct Mount {
    image: PathBuf,
    at: PathBuf,
}

impl Mount {
    fn new(image: &Path, at: &Path) -> Result<Mount, String> {
        tool("truncate", &["-s".as_ref(), format!("{IMAGE_MIB}M").as_ref(), image])?;
        tool("mkfs.ext4", &["-q".as_ref(), "-F".as_ref(), image])?;
        tool("mount", &["-o".as_ref(), "loop".as_ref(), image, at])?;
        Ok(Mount { image: image.to_owned(), at: at.to_owned() })
    }

    fn freeze(&self) -> Result<Frozen<'_>, String> {
        // Before the call: a tool that fails may have frozen the file system.
        let frozen = Frozen { at: &self.at, thawed: false };
        tool("fsfreeze", &["--freeze".as_ref(), &self.at])?;
        Ok(frozen)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Lazily: a process that is still ending may use it for a moment.
        if let Err(why) = tool("umount", &["--lazy".as_ref(), &self.at]) {
            eprintln!("error: {why}");
        }
        let _ = std::fs::remove_file(&self.image);
    }
}

/// Keeps a file system frozen until it is dropped.
struct Frozen<'a> {
    at: &'a Path,
    thawed: bool,
}

impl Frozen<'_> {
    fn thaw(mut self) -> Result<(), String> {
        self.unfreeze()
    }

    fn unfreeze(&mut self) -> Result<(), String> {
        tool("fsfreeze", &["--unfreeze".as_ref(), self.at])?;
        // Only after success, so that `drop` tries again.
        self.thawed = true;
        Ok(())
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        if !self.thawed
            && let Err(why) = self.unfreeze()
        {
            eprintln!("error: {} may stand still: {why}", self.at.display());
        }
    }
}

/// Thaws and unmounts what a killed run has left mounted from this directory's images, and nothing else.
fn clean_up_stale(images: &Path) -> Result<(), String> {
    // Without the directory there is no earlier run.
    let Ok(images) = images.canonicalize() else {
        return Ok(());
    };
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    for at in mounted_from(&mounts, &images, backing_file) {
        // It fails if the file system is not frozen.
        let _ = tool("fsfreeze", &["--unfreeze".as_ref(), &at]);
        tool("umount", &["--lazy".as_ref(), &at])?;
    }
    Ok(())
}

/// Where devices whose backing file is below `images` are mounted.
fn mounted_from(mounts: &str, images: &Path, backing_file: impl Fn(&str) -> Option<PathBuf>) -> Vec<PathBuf> {
    let mount_points = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        let (device, at) = (fields.next()?, fields.next()?);
        let ours = backing_file(device)?.starts_with(images);
        ours.then(|| unescaped(at).into())
    });
    mount_points.collect()
}

/// The file behind a loop device.
fn backing_file(device: &str) -> Option<PathBuf> {
    let name = device.strip_prefix("/dev/")?;
    let file = std::fs::read_to_string(format!("/sys/block/{name}/loop/backing_file")).ok()?;
    Some(file.trim_end_matches('\n').into())
}

/// A path of /proc/self/mounts without its escapes.
fn unescaped(path: &str) -> String {
    let spaces = path.replace("\\040", " ").replace("\\011", "\t");
    spaces.replace("\\012", "\n").replace("\\134", "\\")
}

fn tool(name: &str, arguments: &[&Path]) -> Result<(), String> {
    let done = Command::new(name).args(arguments).output().map_err(|error| format!("{name}: {error}"))?;
    if done.status.success() {
        return Ok(());
    }
    Err(format!("{name}: {}", String::from_utf8_lossy(&done.stderr).trim()))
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

    #[test]
    fn only_mounts_of_our_images_are_cleaned_up() {
        let mounts = "/dev/vda1 / ext4 rw 0 0\n\
                      /dev/loop0 /a/my\\040dir/etcd/e1 ext4 rw 0 0\n\
                      /dev/loop1 /a/my\\040dir/other ext4 rw 0 0\n\
                      proc /proc proc rw 0 0\n";
        let backing_file = |device: &str| -> Option<PathBuf> {
            match device {
                "/dev/loop0" => Some("/a/my dir/images/etcd-0 (deleted)".into()),
                "/dev/loop1" => Some("/a/my dir/images-of-others/x".into()),
                _ => None,
            }
        };
        let left = mounted_from(mounts, Path::new("/a/my dir/images"), backing_file);
        assert_eq!(left, [PathBuf::from("/a/my dir/etcd/e1")]);
    }
}
