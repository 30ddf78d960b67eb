//! `cargo sim` runs clusters of real consensus hosts, logs and state machines on one thread, with virtual time, a
//! simulated network and disk, and seeded faults (docs/internals/simulation.md). It prints a summary, and a command to
//! reproduce each failure.
//!
//! A run depends only on its seed and the code. The simulation does not cover gatewayd, the supervisor, the kernel, or
//! the speed of real machines.

#![expect(clippy::print_stdout, reason = "this is a command-line tool")]

mod bft;
mod chains;
mod checks;
mod client;
mod cluster;
mod consensus;
mod discovery;
mod disk;
mod early_loss;
mod executor;
mod gateway;
mod history_check;
mod holds;
mod idle_partitions;
mod migration;
mod missed_split;
mod nemesis;
mod network;
mod node;
mod operator;
mod panics;
mod partitions;
mod plan;
mod planted;
mod rebuilds;
mod recorded;
#[cfg(test)]
mod recount;
mod run;
mod search;
mod snapshots;
mod storage;
mod summary;
mod tamper;
mod trace;

use crate::plan::Plan;
use crate::planted::{requires_bft, requires_partitions, requires_snapshots, requires_transactions, simulated_faults};
use crate::run::{Options, Report, run};
use crate::summary::Summary;
use clap::Parser;
use mareedb_planted::Fault;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Run a deterministic cluster simulation. The same seed always produces the same run.
#[derive(Parser)]
#[command(name = "cargo sim")]
struct Arguments {
    /// Seeds to run: one seed, or a range `A..B` that excludes B. The default is 0..100 or, with --planted, the first
    /// 500 seeds that are likely to detect the fault.
    #[arg(long, value_parser = seeds)]
    seeds: Option<Range<u64>>,
    /// Run seven-node clusters in BFT mode, with Byzantine nodes. Implied by a planted BFT fault.
    #[arg(long)]
    bft: bool,
    /// Also split and move partitions. Implied by a planted partition fault.
    #[arg(long, conflicts_with = "bft")]
    partitions: bool,
    /// Like --partitions, but with the group of the etcd API.
    #[arg(long, conflicts_with = "bft")]
    etcd: bool,
    /// Like --partitions, but in short runs with many transactions across partitions. Implied by their planted faults.
    #[arg(long, conflicts_with_all = ["bft", "etcd"])]
    transactions: bool,
    /// Stage snapshots that conflict with a follower's log, instead of random faults. Implied by their planted faults.
    #[arg(long, conflicts_with_all = ["bft", "partitions", "etcd", "transactions"])]
    snapshots: bool,
    /// Run only those of the seeds whose cluster starts at format level 0 and is migrated, about one in forty.
    #[arg(long, conflicts_with_all = ["bft", "partitions", "etcd", "transactions", "snapshots", "planted"])]
    migrations: bool,
    /// Number of seeds that run concurrently. The default is the number of processors.
    #[arg(long)]
    jobs: Option<NonZeroUsize>,
    /// Print each seed's digest.
    #[arg(long)]
    digest: bool,
    /// Print events and daemon logs as they occur. Use this with a single seed.
    #[arg(long)]
    verbose: bool,
    /// Continue after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Plant a fault, and succeed if a seed detects it. Several faults (A,B or all) are tried in turn.
    #[arg(long, value_parser = faults)]
    planted: Option<Planted>,
    /// Try each planted fault's recorded seed first. If it does not detect the fault, search for a new seed and record
    /// it.
    #[arg(long, requires = "planted")]
    record: bool,
    /// Number of events to print for a failure.
    #[arg(long, default_value_t = 40)]
    tail: usize,
    /// Directory for the state machines' trees. The default is /dev/shm if it exists, or else the temporary directory.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Stop after this many seconds, even if seeds remain.
    #[arg(long)]
    limit_s: Option<u64>,
}

impl Arguments {
    fn options(&self, planted: Option<Fault>) -> Options {
        Options {
            planted,
            bft: self.bft || planted.is_some_and(requires_bft),
            partitions: self.partitions || planted.is_some_and(requires_partitions),
            etcd: self.etcd,
            transactions: self.transactions || planted.is_some_and(requires_transactions),
            snapshots: self.snapshots || planted.is_some_and(requires_snapshots),
            verbose: self.verbose,
            dir: self.dir.clone(),
            cancelled: Arc::default(),
        }
    }
}

#[derive(Clone)]
struct Planted(Vec<Fault>);

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text}: {error}"));
    match text.split_once("..") {
        Some((from, "")) => Ok(number(from)?..u64::MAX),
        Some((from, to)) => Ok(number(from)?..number(to)?),
        None => number(text).map(|seed| seed..seed + 1),
    }
}

fn faults(text: &str) -> Result<Planted, String> {
    let all = || simulated_faults().into_iter();
    if text == "all" {
        return Ok(Planted(all().collect()));
    }
    let named = |name: &str| {
        all()
            .find(|fault| format!("{fault:?}") == name)
            .ok_or_else(|| format!("'{name}' is neither 'all' nor one of {:?}", simulated_faults()))
    };
    text.split(',').map(named).collect::<Result<_, _>>().map(Planted)
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    panics::install();
    if arguments.verbose {
        trace::print_logs();
    }
    match &arguments.planted {
        None => simulate(&arguments),
        Some(Planted(faults)) => search::find(&arguments, faults),
    }
}

/// State that the threads share.
struct Shared {
    next: AtomicU64,
    end: u64,
    stop: AtomicBool,
    summary: Mutex<Summary>,
}

/// Runs the seeds whose plan satisfies `wanted`, on `--jobs` threads. `on_report` receives every report and returns
/// whether to continue.
fn run_all(
    arguments: &Arguments,
    seeds: Range<u64>,
    planted: Option<Fault>,
    wanted: &(dyn Fn(&Plan) -> bool + Sync),
    on_report: &(dyn Fn(&Report, &mut Summary) -> bool + Sync),
) -> Summary {
    let shared = Shared {
        next: AtomicU64::new(seeds.start),
        end: seeds.end,
        stop: AtomicBool::new(false),
        summary: Mutex::new(Summary::new()),
    };
    let options = arguments.options(planted);
    let limit = arguments.limit_s.map(Duration::from_secs);
    let jobs = arguments.jobs.or_else(|| std::thread::available_parallelism().ok()).map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while !shared.stop.load(Ordering::Relaxed) {
                    let seed = shared.next.fetch_add(1, Ordering::Relaxed);
                    if seed >= shared.end {
                        return;
                    }
                    if !wanted(&options.plan(seed)) {
                        continue;
                    }
                    let report = run(seed, &options);
                    let mut summary = shared.summary.lock().expect("lock poisoned");
                    if options.cancelled.load(Ordering::Relaxed) {
                        return;
                    }
                    summary.add(&report);
                    let timed_out = limit.is_some_and(|limit| summary.elapsed() > limit);
                    if !on_report(&report, &mut summary) || timed_out {
                        shared.stop.store(true, Ordering::Relaxed);
                        // Cancel the other runs. They are no longer needed, and a planted fault can keep a cluster busy
                        // for minutes.
                        let cancel = planted.is_some();
                        options.cancelled.store(cancel, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    shared.summary.into_inner().expect("lock poisoned")
}

fn simulate(arguments: &Arguments) -> ExitCode {
    let failed = AtomicBool::new(false);
    let wanted = |plan: &Plan| !arguments.migrations || plan.migration.is_some();
    let summary = run_all(arguments, arguments.seeds.clone().unwrap_or(0..100), None, &wanted, &|report, summary| {
        if arguments.digest {
            let Report { seed, digest, steps, virtual_ns, committed, .. } = report;
            println!("seed {seed}: digest {digest:016x}, {steps} steps, {virtual_ns} ns, {committed} entries");
        }
        if let Some(reason) = unsuccessful(report, arguments.tail, arguments.options(None).mode_argument()) {
            failed.store(true, Ordering::Relaxed);
            println!("{reason}");
            return arguments.keep_going;
        }
        if summary.seeds % 500 == 0 {
            println!("{summary}");
        }
        true
    });
    println!("{summary}");
    if failed.load(Ordering::Relaxed) { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Describes why a run failed, or returns `None` if it passed. A run fails if an invariant is violated or an object is
/// undecided.
fn unsuccessful(report: &Report, tail: usize, options: &str) -> Option<String> {
    if report.violation.is_some() {
        return Some(failure(report, tail, options));
    }
    let seed = report.seed;
    let open = report.undecided.join("\n  ");
    let text = format!("seed {seed} is undecided:\n  {open}\n  to reproduce: cargo sim --seeds {seed}{options}\n");
    (!report.undecided.is_empty()).then_some(text)
}

/// Describes a violation and how to reproduce it.
fn failure(report: &Report, tail: usize, options: &str) -> String {
    let lines: Vec<&str> = report.tail.lines().collect();
    let printed = &lines[lines.len().saturating_sub(tail)..];
    let message = report
        .violation
        .as_ref()
        .map_or_else(String::new, |violation| format!("{}: {}", violation.id, violation.message));
    format!(
        "seed {} fails: {message}\n  digest {:016x}; last events (virtual time in seconds):\n{}\n  to reproduce: \
         cargo sim --seeds {}{options} --verbose\n",
        report.seed,
        report.digest,
        printed.join("\n"),
        report.seed,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_undecided_object_is_a_failure() {
        let clean = Report::default();
        assert_eq!(unsuccessful(&clean, 10, ""), None);
        let open = Report { seed: 7, undecided: vec!["register k1: no order was found".into()], ..clean };
        let text = unsuccessful(&open, 10, "").expect("an undecided run should fail");
        assert!(text.contains("seed 7 is undecided") && text.contains("register k1"));
    }
}
