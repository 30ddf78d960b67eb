//! Command-line entry point of `maree-db-bench`.

use clap::{Parser, Subcommand};
use mareedb_testbed::process::interrupted;
use std::process::ExitCode;

#[derive(Parser)]
#[command(name = "maree-db-bench", version, about = "Run the Maree-DB benchmarks")]
struct Cli {
    /// Require TLS on the Maree-DB nodes (failover and system only). etcd still runs without TLS.
    #[arg(long, global = true)]
    tls: bool,
    /// Build the server and CLI executables first.
    #[arg(long, global = true, hide = true)]
    build: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Kill daemons under constant load, and report stalls, term changes and lost writes.
    Failover(mareedb_bench::failover::Args),
    /// Compare throughput, latency and resource usage with etcd.
    System(mareedb_bench::system::Args),
    /// Compare throughput, latency and resource usage with another build of the server.
    Compare(mareedb_bench::compare::Args),
    /// Compare this build with the last release, and fail if a figure is more than 10 % slower.
    Release(mareedb_bench::release::Args),
    /// Compare the etcd API with etcd: throughput, latency, CPU time, and memory with many watches.
    Etcd(mareedb_bench::etcd::Args),
    /// Measure how throughput grows with the leader's cores, and compare it with etcd. Emulated cores require root.
    Cores(mareedb_bench::cores::Args),
    /// Kill the leader's processes under a real kube-apiserver, and compare the stalls with etcd.
    Kubernetes(mareedb_bench::kubernetes::Args),
    /// Test a real kube-apiserver's Events and its restart on 1 GB of objects while daemons are killed. Requires root.
    KubernetesStartup(mareedb_bench::kubernetes::startup::Args),
    /// Compare the cost of a large Kubernetes cluster's data and requests with etcd.
    Scale(mareedb_bench::scale::Args),
    /// Run a Kubernetes cluster's load for hours, and fail unless resource usage and latency level off. Requires root.
    Soak(mareedb_bench::soak::Args),
    /// Compare memory, idle CPU, disk usage and restart time with etcd.
    Footprint(mareedb_bench::footprint::Args),
    /// Measure the cost of gets and puts with few keys, with many keys, and after many deletions.
    Growth(mareedb_bench::growth::Args),
    /// Send many times the cluster's capacity, and report on rejected and accepted requests.
    Overload(mareedb_bench::overload::Args),
    /// Add, drain and remove nodes under constant load, and report stalls, latency and a new node's sync speed.
    Members(mareedb_bench::members::Args),
    /// Measure the idle cost of partitions, scaling with more leaders, partition changes, and transactions across them.
    Partitions(mareedb_bench::partitions::Args),
    /// Freeze the leader's file system and compare the write outage with etcd. Requires root.
    Stall(mareedb_bench::stall::Args),
    /// Measure the memory and event latency of many watches, and verify that no event is missed while nodes are killed.
    Watch(mareedb_bench::watch::Args),
    /// Compare backup, restore and import throughput with the disk's read throughput.
    Backup(mareedb_bench::backup::Args),
    /// Move a loaded etcd to Maree-DB, and measure how long its writers wait at the cut-over.
    Cutover(mareedb_bench::cutover::Args),
    /// Measure the disk space reclaimed after deletes and overwrites, and compare it with etcd.
    Space(mareedb_bench::space::Args),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if cli.tls {
        if !matches!(cli.command, Command::Failover(_) | Command::System(_)) {
            eprintln!("error: --tls is supported only by the failover and system benchmarks");
            return ExitCode::FAILURE;
        }
        if matches!(&cli.command, Command::System(args) if args.server.is_some()) {
            eprintln!("error: --tls cannot be combined with --server");
            return ExitCode::FAILURE;
        }
        mareedb_testbed::tls::require_for_new_nodes();
    }
    if cli.build
        && let Err(reason) = mareedb_testbed::process::build_executables()
    {
        eprintln!("error: {reason}");
        return ExitCode::FAILURE;
    }
    let threads = if matches!(cli.command, Command::Cores(_)) { mareedb_bench::cores::client_threads() } else { 2 };
    let runtime = match tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: cannot start the async runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    // Dropping a benchmark's future stops everything that it started.
    let outcome = runtime.block_on(async {
        tokio::select! {
            result = run(&cli.command) => result,
            () = interrupted() => Err("interrupted".to_owned()),
        }
    });
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("error: {reason}");
            ExitCode::FAILURE
        }
    }
}

async fn run(command: &Command) -> Result<(), String> {
    match command {
        Command::Failover(args) => mareedb_bench::failover::run(args).await,
        Command::System(args) => mareedb_bench::system::run(args).await,
        Command::Compare(args) => mareedb_bench::compare::run(args).await,
        Command::Release(args) => mareedb_bench::release::run(args).await,
        Command::Etcd(args) => mareedb_bench::etcd::run(args).await,
        Command::Cores(args) => mareedb_bench::cores::run(args).await,
        Command::Kubernetes(args) => mareedb_bench::kubernetes::run(args).await,
        Command::KubernetesStartup(args) => mareedb_bench::kubernetes::startup::run(args).await,
        Command::Scale(args) => mareedb_bench::scale::run(args).await,
        Command::Soak(args) => mareedb_bench::soak::run(args).await,
        Command::Footprint(args) => mareedb_bench::footprint::run(args).await,
        Command::Growth(args) => mareedb_bench::growth::run(args).await,
        Command::Overload(args) => mareedb_bench::overload::run(args).await,
        Command::Members(args) => mareedb_bench::members::run(args).await,
        Command::Partitions(args) => mareedb_bench::partitions::run(args).await,
        Command::Stall(args) => mareedb_bench::stall::run(args).await,
        Command::Watch(args) => mareedb_bench::watch::run(args).await,
        Command::Backup(args) => mareedb_bench::backup::run(args).await,
        Command::Cutover(args) => mareedb_bench::cutover::run(args).await,
        Command::Space(args) => mareedb_bench::space::run(args).await,
    }
}
