//! `./demo`: starts three local nodes, writes and reads keys, and kills daemons under load.

mod etcdctl;
mod ports;

use clap::Parser;
use mareedb_testbed::cluster::{Cluster, DAEMONS, ETCD_PORT, GRPC_PORT, Options, PORTS, REST_PORT};
use mareedb_testbed::directory::lock_and_empty;
use mareedb_testbed::failover::{Failure, Role, Round, fail_daemon, table};
use mareedb_testbed::load::{Load, Plan, Verdict, check};
use mareedb_testbed::process::{build_executables, interrupted, sibling_executable};
use std::io::Write;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

/// Default of `--base`.
const BASE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 0);

/// Start a local three-node cluster, write and read keys, and show how it recovers from killed daemons.
#[derive(Debug, Parser)]
#[command(name = "./demo", version)]
struct Args {
    /// Base address. The nodes listen on the next three addresses.
    #[arg(long, default_value_t = BASE)]
    base: Ipv4Addr,
    /// Exit after the last step instead of running until Ctrl-C.
    #[arg(long)]
    exit: bool,
    /// Directory for configuration, data and logs. It is emptied before the run. Defaults to target/demo, or
    /// target/demo-BASE with a different --base.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Build the server and CLI executables first.
    #[arg(long, hide = true)]
    build: bool,
    /// Writes per second while daemons are killed.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
}

#[tokio::main(worker_threads = 2)]
async fn main() -> ExitCode {
    match run(&Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("error: {reason}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the demo and prints its progress to stdout. Errors describe the problem and its remedy. All started nodes are
/// stopped before this returns.
#[allow(clippy::print_stdout, reason = "the demo prints its progress")]
async fn run(args: &Args) -> Result<(), String> {
    let hosts = hosts(args.base)?;
    if args.build {
        build_executables()?;
    }
    step("Checking that the ports are free");
    let problems = ports::problems(&hosts, &PORTS);
    if !problems.is_empty() {
        return Err(problems.join("\n       "));
    }
    println!("  ports {REST_PORT}, {GRPC_PORT} and {ETCD_PORT} are free on {} to {}", hosts[0], hosts[2]);

    let server = sibling_executable("maree-db-server").map_err(|error| error.to_string())?;
    let cli = sibling_executable("maree-db-cli").map_err(|error| error.to_string())?;
    // Empty the directory only after the port check, because running nodes may still have their data in it.
    let run_dir = lock_and_empty(&directory(args))?;
    step("Starting three nodes");
    let started = Instant::now();
    let mut cluster =
        Cluster::prepare(&Options { server, dir: run_dir.path().to_owned(), hosts, config: String::new() })
            .and_then(|cluster| cluster.enable_etcd().map(|()| cluster))
            .map_err(|error| format!("cannot write the configuration files: {error}"))?;
    cluster.start_all().map_err(|error| format!("cannot start a node: {error}"))?;
    for node in &cluster.nodes {
        println!(
            "  {}  pid {}  http://{}  config {}",
            node.name,
            node.pid().unwrap_or(0),
            node.rest(),
            node.config.display()
        );
    }
    let mut interruption = std::pin::pin!(interrupted());
    let outcome = tokio::select! {
        result = run_steps(args, &cluster, &cli, started) => result,
        () = &mut interruption => Err("interrupted".into()),
    };
    if outcome.is_ok() && !args.exit {
        println!("\nThe cluster keeps running until you press Ctrl-C. In another terminal, try:");
        println!("  curl http://{}/v1/cluster", cluster.nodes[0].rest());
        println!("  {} --endpoint {} cluster status", cli.display(), cluster.nodes[0].grpc());
        println!("  etcdctl --endpoints {} member list", cluster.nodes[0].etcd());
        println!("Or open the web console at http://{}/cluster", cluster.nodes[0].rest());
        interruption.await;
    }
    print_line("\n== Stopping the cluster");
    cluster.stop_all(Duration::from_secs(20)).map_err(|error| error.to_string())?;
    print_line(&format!("  all nodes stopped; logs and data are under {}", run_dir.path().display()));
    outcome
}

/// Prints a line and ignores errors, because the nodes must be stopped even if the terminal has closed.
fn print_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

fn hosts(base: Ipv4Addr) -> Result<Vec<Ipv4Addr>, String> {
    let [a, b, c, last] = base.octets();
    if a != 127 || last > 251 {
        return Err(format!("invalid --base {base}: use a loopback address from 127.x.y.0 to 127.x.y.251"));
    }
    Ok((1..=3).map(|n| Ipv4Addr::new(a, b, c, last + n)).collect())
}

/// Returns the directory for data and logs. The default depends on the base address, so concurrent demos do not share
/// it.
fn directory(args: &Args) -> PathBuf {
    match &args.dir {
        Some(dir) => dir.clone(),
        None if args.base == BASE => PathBuf::from("target/demo"),
        None => PathBuf::from(format!("target/demo-{}", args.base)),
    }
}

#[allow(clippy::print_stdout, reason = "the demo prints its progress")]
fn step(title: &str) {
    println!("\n== {title}");
}

#[allow(clippy::print_stdout, reason = "the demo prints its progress")]
async fn run_steps(args: &Args, cluster: &Cluster, cli: &std::path::Path, started: Instant) -> Result<(), String> {
    cluster.await_healthy(Duration::from_secs(60)).await?;
    cluster.await_etcd(Duration::from_secs(60)).await?;
    println!("  the nodes formed a healthy cluster in {} ms", started.elapsed().as_millis());

    step("maree-db-cli cluster status");
    let status = Command::new(cli)
        .args(["--endpoint", &cluster.nodes[0].grpc(), "cluster", "status"])
        .output()
        .map_err(|error| format!("{}: {error}", cli.display()))?;
    for line in String::from_utf8_lossy(&status.stdout).lines() {
        println!("  {line}");
    }
    if !status.status.success() {
        return Err(format!(
            "`maree-db-cli cluster status` failed with {}: {}",
            status.status,
            String::from_utf8_lossy(&status.stderr)
        ));
    }

    step("Writing through one node and reading through another");
    for (at, (key, value)) in [("greeting", "hello"), ("ship", "maree"), ("port", "7001")].into_iter().enumerate() {
        let (writer, reader) = (&cluster.nodes[at], &cluster.nodes[(at + 1) % 3]);
        println!("  curl -X PUT http://{}/v1/kv/{key} --data {value}", writer.rest());
        let response = writer.client().put(key, value.as_bytes()).await.map_err(|error| error.to_string())?;
        println!("    {} {}", response.status, String::from_utf8_lossy(&response.body).trim_end());
        if response.status != 200 {
            return Err(format!("writing the key {key} failed"));
        }
        println!("  curl http://{}/v1/kv/{key}", reader.rest());
        let response = reader.client().get(&format!("/v1/kv/{key}")).await.map_err(|error| error.to_string())?;
        println!("    {} {}", response.status, String::from_utf8_lossy(&response.body).trim_end());
        if response.body != value.as_bytes() {
            return Err(format!("reading the key {key} did not return the value that was written"));
        }
    }

    step("Using the etcd API with etcdctl");
    etcdctl::show(cluster)?;

    step(&format!(
        "Killing each of the leader's daemons (kill -9) while clients send {} writes/s across all nodes",
        args.rate
    ));
    let (rounds, verdict, acknowledged, failures) = kill_daemons(args, cluster).await?;
    print!("{}", table(&rounds));
    println!(
        "  {acknowledged} writes acknowledged, {} read back, {} lost, {} applied twice, {} failed",
        verdict.found,
        verdict.lost.len(),
        verdict.twice.len(),
        failures.len()
    );
    for failure in failures.iter().take(5) {
        println!("  failed: {failure}");
    }
    if verdict.lost.is_empty() && verdict.twice.is_empty() && failures.is_empty() {
        Ok(())
    } else {
        Err("writes were lost, applied twice, or failed".into())
    }
}

/// Kills each of the leader's daemons under load. Returns the rounds, the verification result, the number of
/// acknowledged writes and the request errors.
async fn kill_daemons(args: &Args, cluster: &Cluster) -> Result<(Vec<Round>, Verdict, u64, Vec<String>), String> {
    let load = Load::start(Plan {
        targets: cluster.nodes.iter().map(|node| node.rest()).collect(),
        clients: 6,
        rate: args.rate,
        value_bytes: 128,
        prefix: "demo-".into(),
    });
    let mut rounds = Vec::new();
    let mut problem = None;
    for daemon in DAEMONS {
        match fail_daemon(cluster, &load, daemon, Role::Leader, Failure::Crash).await {
            Ok(round) => rounds.push(round),
            Err(reason) => {
                problem = Some(reason);
                break;
            }
        }
    }
    let plan = load.plan().clone();
    let summary = load.stop().await;
    if let Some(problem) = problem {
        return Err(problem);
    }
    let verdict = check(&plan, &summary, cluster.nodes[0].rest()).await?;
    Ok((rounds, verdict, summary.acknowledged, summary.failures))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_determines_node_addresses() {
        let moved = hosts(Ipv4Addr::new(127, 0, 77, 0)).unwrap();
        assert_eq!(moved[2], Ipv4Addr::new(127, 0, 77, 3));
        assert!(hosts(Ipv4Addr::new(10, 0, 0, 0)).is_err());
        assert!(hosts(Ipv4Addr::new(127, 0, 0, 253)).is_err());
    }

    #[test]
    fn default_directory_depends_on_base() {
        let of = |options: &[&str]| directory(&Args::parse_from([&["demo"], options].concat()));
        assert_eq!(of(&[]), PathBuf::from("target/demo"));
        assert_eq!(of(&["--base", "127.0.0.0"]), PathBuf::from("target/demo"));
        let moved = of(&["--base", "127.0.77.0"]);
        assert_eq!(moved, PathBuf::from("target/demo-127.0.77.0"));
        let named = of(&["--base", "127.0.77.0", "--dir", "x"]);
        assert_eq!(named, PathBuf::from("x"));
        let none = Args::try_parse_from(["demo", "--rate", "0"]);
        assert!(none.is_err());
    }
}
