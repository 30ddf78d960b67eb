//! `maree-db-bench`: the measurements.

use clap::{Parser, Subcommand};
use mareedb_testbed::process::interrupted;
use std::process::ExitCode;

#[derive(Parser)]
#[command(name = "maree-db-bench", version, about = "The measurements of Maree-DB")]
struct Cli {
    /// The nodes require TLS. For failover and system; etcd stays without.
    #[arg(long, global = true)]
    tls: bool,
    /// Build the executables of the nodes first.
    #[arg(long, global = true, hide = true)]
    build: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Daemons killed under a constant load: stalls, terms, losses.
    Failover(mareedb_bench::failover::Args),
    /// Throughput, latency and what they cost, side by side with etcd.
    System(mareedb_bench::system::Args),
    /// Throughput, latency and what they cost, side by side with another build of the server.
    Compare(mareedb_bench::compare::Args),
    /// Memory, idle CPU, disk, and how fast a node is back, side by side with etcd.
    Footprint(mareedb_bench::footprint::Args),
    /// What a get and a put cost with few keys, with many, and behind many deletions.
    Growth(mareedb_bench::growth::Args),
    /// Many times more requests than can be served: what is refused, and what becomes of the rest.
    Overload(mareedb_bench::overload::Args),
    /// Nodes join, are drained and leave under a constant load: stalls, latency, and how fast a new node gets the data.
    Members(mareedb_bench::members::Args),
    /// Partitions: what they cost at rest, what more leaders bring, and what clients notice while they change.
    Partitions(mareedb_bench::partitions::Args),
    /// The leader's file system stands still for a while, side by side with etcd. Needs root.
    Stall(mareedb_bench::stall::Args),
    /// What the console costs while people look at it.
    Viewers(mareedb_bench::viewers::Args),
    /// How long TamperLock's proofs take, and a seal.
    Proofs(mareedb_bench::proofs::Args),
    /// Every wake-up between a client's request and its answer. Needs perf and root.
    Wakeups(mareedb_bench::wakeups::Args),
    /// Many watches: their memory, how soon an event is at all of them, and that none is missed while nodes are killed.
    Watch(mareedb_bench::watch::Args),
    /// How fast a backup is taken and restored, beside what the disk reads.
    Backup(mareedb_bench::backup::Args),
    /// How much disk space comes back after keys are deleted or overwritten, side by side with etcd.
    Space(mareedb_bench::space::Args),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if cli.tls {
        if !matches!(cli.command, Command::Failover(_) | Command::System(_)) {
            eprintln!("error: --tls is for failover and system");
            return ExitCode::FAILURE;
        }
        mareedb_testbed::tls::require_for_new_nodes();
    }
    if cli.build
        && let Err(why) = mareedb_testbed::process::build_executables()
    {
        eprintln!("error: {why}");
        return ExitCode::FAILURE;
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: cannot start: {error}");
            return ExitCode::FAILURE;
        }
    };
    // What a measurement has started ends with its future.
    let outcome = runtime.block_on(async {
        tokio::select! {

            done = run(&cli.command) => done,
            () = interrupted() => Err("interrupted".to_owned()),
        }
    });
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("error: {why}");
            ExitCode::FAILURE
        }
    }
}

async fn run(command: &Command) -> Result<(), String> {
    match command {
        Command::Failover(args) => mareedb_bench::failover::run(args).await,
        Command::System(args) => mareedb_bench::system::run(args).await,
        Command::Compare(args) => mareedb_bench::compare::run(args).await,
        Command::Footprint(args) => mareedb_bench::footprint::run(args).await,
        Command::Growth(args) => mareedb_bench::growth::run(args).await,
        Command::Overload(args) => mareedb_bench::overload::run(args).await,
        Command::Members(args) => mareedb_bench::members::run(args).await,
        Command::Partitions(args) => mareedb_bench::partitions::run(args).await,
        Command::Stall(args) => mareedb_bench::stall::run(args).await,
        Command::Viewers(args) => mareedb_bench::viewers::run(args).await,
        Command::Proofs(args) => mareedb_bench::proofs::run(args).await,
        Command::Wakeups(args) => mareedb_bench::wakeups::run(args).await,
        Command::Watch(args) => mareedb_bench::watch::run(args).await,
        Command::Backup(args) => mareedb_bench::backup::run(args).await,
        Command::Space(args) => mareedb_bench::space::run(args).await,
    }
}
