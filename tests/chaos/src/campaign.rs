//! Runs rounds until the time limit, records their results, and saves the evidence for violations.

use crate::checks::{Finding, LogCursors};
use crate::cluster::files::save_nodes;
use crate::cluster::{BackgroundTasks, Setup, TestCluster};
use crate::contents::RetainedKeys;
use crate::fault::parse_list;
use crate::results::{RoundResult, append, read};
use crate::round::{Plan, Round, recheck_retained, run};
use crate::workload::PlantedFault;
use crate::{partitions, stopped_nodes};
use clap::ValueEnum;
use mareedb_history::Random;
use mareedb_history::json;
use mareedb_testbed::disk::Disk;
use mareedb_testbed::net::Network;
use mareedb_testbed::release::Release;
use mareedb_testbed::tls::Protection;
use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Node logs above this size are truncated after a round without violations.
const LOG_BYTES_MAX: u64 = 8 << 20;
/// Number of rounds after which the retained keys of an earlier round are checked again.
const RECHECK_AFTER: u64 = 10;
/// A round needs this many acknowledged writes for each second of load, or 1 % of `--rate` if that is less.
const MIN_WRITES_PER_S: u64 = 20;

/// Command-line options of a campaign.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Seed of the first round. It is incremented for each further round.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Duration of the campaign in minutes.
    #[arg(long, default_value_t = 10.0)]
    pub minutes: f64,
    /// Maximum number of rounds.
    #[arg(long)]
    pub rounds: Option<u64>,
    /// Number of nodes.
    #[arg(long, default_value_t = 3, default_value_if("bft", "true", "7"), default_value_if("partitions", "true", "4"), value_parser = clap::value_parser!(u8).range(1..=10))]
    pub nodes: u8,
    /// Run in BFT mode, with seven nodes unless `--nodes` specifies more. The last two of seven, or three of ten,
    /// are Byzantine, with a different behaviour in each round.
    #[arg(long)]
    pub bft: bool,
    /// Split and move partitions with three replicas each. Uses four nodes unless `--nodes` is given.
    #[arg(long, conflicts_with = "bft")]
    pub partitions: bool,
    /// Make the clients use the etcd API instead of the native APIs.
    #[arg(long, conflicts_with = "bft")]
    pub etcd: bool,
    /// Security mode of the cluster. By default, the seed of each cluster's first round selects it.
    #[arg(long, value_enum)]
    pub protection: Option<Protection>,
    /// Form each cluster with the latest release, and upgrade it during its first round.
    #[arg(long)]
    pub upgrade: bool,
    /// Number of gateway workers and storage shards on each node. With 0, two nodes have six workers and four
    /// shards, and the others one of each.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=8))]
    pub threads: u8,
    /// Put the nodes in three zones.
    #[arg(long, conflicts_with = "bft")]
    pub zones: bool,
    /// Make the nodes' wall clocks differ by up to 400 ms.
    #[arg(long)]
    pub skewed_clocks: bool,
    /// Start each cluster with this many megabytes of data, and an eighth as much history. With `--mixed`, this applies
    /// to every third cluster.
    #[arg(long, value_name = "MB", default_value_t = 0)]
    pub fill_mb: u32,
    /// Start a new cluster every five rounds, and let the seed choose its mode, size, features and initial release.
    #[arg(long, conflicts_with_all = ["nodes", "partitions", "etcd", "protection", "upgrade"])]
    #[arg(conflicts_with_all = ["threads", "zones", "skewed_clocks"])]
    pub mixed: bool,
    /// The commit to record in the results. By default, it is the one that is checked out.
    #[arg(long)]
    pub commit: Option<String>,
    /// Faults to inject: all, none, or a list of names and families, for example kill,net-oneway.
    #[arg(long, default_value = "all")]
    pub faults: String,
    /// Duration of the load in each round, in seconds. Long faults need more than ten.
    #[arg(long, default_value_t = 30)]
    pub load_s: u64,
    /// Maximum number of operations per second.
    #[arg(long, default_value_t = 1200)]
    pub rate: u32,
    /// Number of clients per node. Above four, the number of objects grows in proportion, and the further clients
    /// avoid their node while it fails.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..))]
    pub clients: u8,
    /// Directory for data and logs.
    #[arg(long, default_value = "target/chaos")]
    pub dir: PathBuf,
    /// Append one JSON line per round to this file.
    #[arg(long)]
    pub results: Option<PathBuf>,
    /// Resume after the last seed in the results file.
    #[arg(long, requires = "results")]
    pub resume: bool,
    /// Continue with a new cluster after a violation.
    #[arg(long)]
    pub keep_going: bool,
    /// Save the schedule and history of every round, including rounds without a violation.
    #[arg(long)]
    pub keep: bool,
    /// Run the nodes on loopback addresses, without network faults. This is implied when not running as root.
    #[arg(long)]
    pub loopback: bool,
    /// Build the node executables first.
    #[arg(long, hide = true)]
    pub build: bool,
    /// Plant a bug that the checks must detect.
    #[arg(long, value_enum, default_value_t = PlantedFault::None, num_args = 0..=1, default_missing_value = "lost-write")]
    pub plant: PlantedFault,
    /// Print a summary table of a results file, and exit.
    #[arg(long, value_name = "FILE")]
    pub summary: Option<PathBuf>,
}

/// A running cluster and the state carried over from its earlier rounds.
struct Session {
    cluster: Arc<TestCluster>,
    cursors: LogCursors,
    first_seed: u64,
    /// The retained keys of an earlier round, and the number of rounds since then.
    retained: Option<(RetainedKeys, u64)>,
    _tasks: BackgroundTasks,
}

/// Runs rounds until the time limit or the round limit is reached.
///
/// # Errors
/// Returns an error if the campaign cannot run, or if a guarantee was violated. In the latter case the message names
/// the seeds that reproduce it.
#[allow(clippy::print_stdout, reason = "the runner prints its results")]
pub async fn campaign(args: &Args, server: &Path) -> Result<(), String> {
    let faults = parse_list(&args.faults)?;
    if args.bft && args.nodes < 7 {
        return Err("--bft needs 7 nodes or more".into());
    }
    if args.partitions && args.nodes < 3 {
        return Err("--partitions needs 3 nodes or more".into());
    }
    if args.mixed || args.upgrade {
        Release::latest().server()?;
    }
    let commit = args.commit.clone().unwrap_or_else(checked_out_commit);
    let network = !args.loopback && Network::is_available();
    if !network && !args.loopback {
        println!("skipping network faults: they require root, ip, nsenter and /dev/net/tun");
    }
    let to_text = |error: std::io::Error| error.to_string();
    let dir = std::path::absolute(&args.dir).map_err(to_text)?;
    let disks = Disk::is_available(&dir);
    if !disks {
        println!("skipping disk faults: they require root, mkfs.ext4, mount and fsfreeze");
    }
    let given = Setup {
        server: server.to_owned(),
        dir: dir.join("running"),
        nodes: args.nodes,
        network,
        disks,
        is_bft: args.bft,
        has_partitions: args.partitions,
        uses_etcd: args.etcd,
        protection: Protection::Open,
        upgrades_from: args.upgrade.then(Release::latest),
        threads: args.threads,
        has_zones: args.zones,
        has_skewed_clocks: args.skewed_clocks,
        fill_mb: args.fill_mb,
    };
    let mut setup = given.clone();
    let mut seed = args.seed;
    if let (true, Some(path)) = (args.resume, &args.results)
        && path.exists()
    {
        let last = read(path)?.iter().map(|line| line.seed).max();
        seed = last.map_or(seed, |last| last + 1);
    }
    let deadline = Instant::now() + Duration::from_secs_f64(args.minutes * 60.0);
    let mut running: Option<Session> = None;
    let mut failed_seeds = Vec::new();
    let failure_dir = |seed: u64| dir.join(format!("failed-{seed}-{}", std::process::id()));
    for rounds_left in (0..args.rounds.unwrap_or(u64::MAX)).rev() {
        let started = Instant::now();
        // A running cluster still gets its last round, which has further checks.
        if started >= deadline && running.is_none() {
            break;
        }
        let record = |line: &mut RoundResult| {
            (line.commit, line.elapsed_s) = (commit.clone(), started.elapsed().as_secs());
            args.results.as_ref().map_or(Ok(()), |path| append(path, line)).map_err(to_text)
        };
        let abort = |cluster: &TestCluster, reason: String| {
            let (nodes, features) = (cluster.count(), cluster.feature_names());
            let mut line = RoundResult { seed, nodes, features, ..RoundResult::default() };
            line.set_findings(&[Finding::runner(&reason)]);
            match record(&mut line).and_then(|()| stop_and_save(cluster, &failure_dir(seed), Vec::new())) {
                Ok(()) => format!("{reason}\nsaved in {}", failure_dir(seed).display()),
                Err(error) => format!("{reason}\nnot saved: {error}"),
            }
        };
        let mut session = match running.take() {
            Some(session) => session,
            None => {
                let chosen = *Random::new(seed).fork("protection", 0).pick(Protection::value_variants());
                setup.protection = args.protection.unwrap_or(chosen);
                if args.mixed {
                    setup = given.with_features_of(seed);
                }
                println!("starting a new cluster with {}", setup.options());
                let (cluster, tasks) = TestCluster::spawn(&setup)?;
                cluster.await_ready().await.map_err(|reason| abort(&cluster, reason))?;
                println!("the cluster is ready after {:.0?}", started.elapsed());
                Session { cluster, cursors: LogCursors::default(), first_seed: seed, retained: None, _tasks: tasks }
            }
        };
        let load = Duration::from_secs(args.load_s);
        let is_last = rounds_left == 0
            || Instant::now() + load >= deadline
            || (args.mixed || args.partitions) && seed.is_multiple_of(partitions::ROUNDS);
        let plan = Plan {
            seed,
            load,
            rate: args.rate,
            clients: args.clients,
            faults: faults.clone(),
            planted_fault: args.plant,
            keep_keys: session.retained.is_none(),
            restores: is_last,
            min_writes: args.load_s * u64::from(args.rate / 100).min(MIN_WRITES_PER_S),
        };
        let round = Box::pin(run(&session.cluster, &plan, &mut session.cursors)).await;
        let mut round = round.map_err(|reason| abort(&session.cluster, reason))?;
        if let Some((retained, rounds)) = &mut session.retained {
            *rounds += 1;
            if (is_last || *rounds >= RECHECK_AFTER) && round.findings.is_empty() {
                round.add_finding(recheck_retained(&session.cluster, retained).await.err());
                session.retained = None;
            }
        }
        if let Some(retained) = round.retained.take() {
            session.retained = Some((retained, 0));
        }
        if round.findings.is_empty() && is_last {
            session.cluster.stop()?;
            round.add_finding(tokio::task::block_in_place(|| stopped_nodes::verify(&session.cluster)).err());
        }
        record(&mut round.line)?;
        println!("{}", summary_line(&round));
        if args.keep {
            save(&round, &dir.join(format!("kept-{seed}"))).map_err(to_text)?;
        }
        if round.findings.is_empty() {
            session.cursors.truncate_large(&session.cluster, LOG_BYTES_MAX);
            running = (!is_last).then_some(session);
        } else {
            let saved = failure_dir(seed);
            save(&round, &saved).map_err(to_text)?;
            stop_and_save(&session.cluster, &saved, std::mem::take(&mut round.responses))?;
            let text = failure_report(&round, args, &setup, session.first_seed, &saved);
            println!("{text}");
            failed_seeds.push(seed);
            if !args.keep_going {
                return Err(format!("a guarantee was violated with seed {seed}"));
            }
        }
        seed += 1;
    }
    if failed_seeds.is_empty() { Ok(()) } else { Err(format!("guarantees were violated with seeds {failed_seeds:?}")) }
}

/// Stops the nodes and copies their files, which the next cluster would delete. Also saves the failed responses.
#[allow(clippy::print_stdout, reason = "the runner prints its results")]
fn stop_and_save(cluster: &TestCluster, to: &Path, mut responses: Vec<String>) -> Result<(), String> {
    cluster.stop().unwrap_or_else(|reason| println!("{reason}"));
    responses.extend(cluster.take_responses());
    let note = std::fs::create_dir_all(to)
        .and_then(|()| std::fs::write(to.join("responses.txt"), responses.join("\n")))
        .and_then(|()| save_nodes(&cluster.dir, &to.join("nodes")))
        .map_err(|error| error.to_string())?;
    if let Some(note) = note {
        println!("{note}");
    }
    Ok(())
}

fn summary_line(round: &Round) -> String {
    let line = &round.line;
    let faults: u64 = line.faults.values().sum();
    let worst = line.gaps_ms.values().flatten().max();
    let byzantine = round
        .byzantine_behaviour
        .map(|byzantine_behaviour| format!("Byzantine behaviour {byzantine_behaviour}, "))
        .unwrap_or_default();
    format!(
        "seed {}: {byzantine}{} {faults} faults, {:?}, {} per second, {:?}, worst gap {} ms, healed in {} ms, \
         undecided {}, took {} s: {}",
        line.seed,
        line.manner,
        line.ops,
        line.rate(),
        line.programs,
        worst.map_or("-".to_owned(), u64::to_string),
        line.heal_ms,
        line.undecided,
        line.elapsed_s,
        if line.violations.is_empty() {
            "passed".to_owned()
        } else {
            format!("FAILED: {}", line.violations.join(", "))
        }
    )
}

/// Writes a round's schedule, history and findings to a directory.
fn save(round: &Round, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(to)?;
    let schedule = serde_json::to_string_pretty(&round.schedule)?;
    std::fs::write(to.join("schedule.json"), schedule)?;
    let findings: Vec<String> =
        round.findings.iter().map(|finding| format!("{}: {}\n", finding.invariant, finding.evidence)).collect();
    std::fs::write(to.join("findings.txt"), findings.concat())?;
    let mut file = BufWriter::new(File::create(to.join("history.jsonl"))?);
    for operation in round.history.operations() {
        json::write(&mut file, operation)?;
    }
    std::io::Write::flush(&mut file)
}

/// Formats a round's violations and the command that reruns the round.
fn failure_report(round: &Round, args: &Args, setup: &Setup, first_seed: u64, saved: &Path) -> String {
    let first: Vec<String> = round
        .findings
        .iter()
        .take(5)
        .map(|Finding { invariant, evidence }| {
            let evidence: String = evidence.chars().take(600).collect();
            format!("  {invariant}: {evidence}")
        })
        .collect();
    let schedule = serde_json::to_string(&round.schedule).unwrap_or_else(|error| error.to_string());
    let seed = round.line.seed;
    // Only a cluster's first round upgrades it, so a later round cannot be rerun alone.
    let from = if setup.upgrades_from.is_some() { first_seed } else { seed };
    format!(
        "FAILED with seed {seed}:\n{}\nschedule: {schedule}\nsaved in {}\nto reproduce: cargo chaos --seed {from} \
         --rounds {} --faults {} --load-s {} --rate {} --clients {} {}",
        first.join("\n"),
        saved.display(),
        seed - from + 1,
        args.faults,
        args.load_s,
        args.rate,
        args.clients,
        setup.options(),
    )
}

/// Returns the commit in the current directory, or an empty string outside a repository.
fn checked_out_commit() -> String {
    let output = std::process::Command::new("git").args(["describe", "--always", "--dirty", "--exclude=*"]).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}
