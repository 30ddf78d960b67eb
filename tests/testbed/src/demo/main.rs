//! `./demo`: starts three real nodes on this machine, uses them, and kills their daemons under load.

mod ports;

use clap::Parser;
use mareedb_testbed::cluster::{Cluster, DAEMONS, GRPC_PORT, Options, REST_PORT};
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

/// Three nodes on this machine: used, hurt, and used again.
#[derive(Debug, Parser)]
#[command(name = "./demo", version)]
struct Args {
    /// The nodes listen on the three addresses that follow this one.
    #[arg(long, default_value_t = BASE)]
    base: Ipv4Addr,
    /// End when everything was shown, instead of staying up until Ctrl-C.
    #[arg(long)]
    exit: bool,
    /// Directory for configurations, data and logs, made anew; target/demo, or with another base target/demo-BASE.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Build the executables of the nodes first.
    #[arg(long, hide = true)]
    build: bool,
    /// Writes a second while daemons are killed.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
}

#[tokio::main(worker_threads = 2)]
async fn main() -> ExitCode {
    match run(&Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("error: {why}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the demo; prints to standard output. The error is what went wrong, with the way out; every node that was started is stopped.
#[allow(clippy::print_stdout, reason = "its output is its purpose")]
async fn run(args: &Args) -> Result<(), String> {
    let hosts = hosts(args.base)?;
    if args.build {
        build_executables()?;
    }
    step("Looking for free ports");
    let problems = ports::problems(&hosts, &[REST_PORT, GRPC_PORT]);
    if !problems.is_empty() {
        return Err(problems.join("\n       "));
    }
    println!("  ports {REST_PORT} and {GRPC_PORT} are free on {} to {}", hosts[0], hosts[2]);

    let server = sibling_executable("maree-db-server").map_err(|error| error.to_string())?;
    let cli = sibling_executable("maree-db-cli").map_err(|error| error.to_string())?;
    // After the check of ports: running nodes may have their data there.
    let run_dir = lock_and_empty(&directory(args))?;
    step("Starting three nodes");
    let began = Instant::now();
    let mut cluster =
        Cluster::prepare(&Options { server, dir: run_dir.path().to_owned(), hosts, config: String::new() })
            .map_err(|error| format!("cannot write the configurations: {error}"))?;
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
        done = run_steps(args, &cluster, &cli, began) => done,
        () = &mut interruption => Err("interrupted".into()),
    };
    if outcome.is_ok() && !args.exit {
        println!("\nThe cluster stays up. Ctrl-C stops it. Try:");
        println!("  curl http://{}/v1/cluster", cluster.nodes[0].rest());
        println!("  {} --endpoint {} cluster status", cli.display(), cluster.nodes[0].grpc());
        println!("  a browser: http://{}/cluster", cluster.nodes[0].rest());
        interruption.await;
    }
    print_line("\n== Stopping");
    cluster.stop_all(Duration::from_secs(20)).map_err(|error| error.to_string())?;
    print_line(&format!("  all nodes stopped; logs and data are under {}", run_dir.path().display()));
    outcome
}

/// Prints a line; errors are ignored, since the nodes have to be stopped even if the terminal is gone.
fn print_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

fn hosts(base: Ipv4Addr) -> Result<Vec<Ipv4Addr>, String> {
    let [a, b, c, last] = base.octets();
    if a != 127 || last > 251 {
        return Err(format!("--base {base}: an address 127.x.y.0 to 127.x.y.251 is needed"));
    }
    Ok((1..=3).map(|n| Ipv4Addr::new(a, b, c, last + n)).collect())
}

/// Directory for data and logs; demos that run at once have different bases.
fn directory(args: &Args) -> PathBuf {
    match &args.dir {
        Some(dir) => dir.clone(),
        None if args.base == BASE => PathBuf::from("target/demo"),
        None => PathBuf::from(format!("target/demo-{}", args.base)),
    }
}

#[allow(clippy::print_stdout, reason = "its output is its purpose")]
fn step(title: &str) {
    println!("\n== {title}");
}

#[allow(clippy::print_stdout, reason = "its output is its purpose")]
async fn run_steps(args: &Args, cluster: &Cluster, cli: &std::path::Path, began: Instant) -> Result<(), String> {
    cluster.await_healthy(Duration::from_secs(60)).await?;
    println!("  one cluster after {} ms", began.elapsed().as_millis());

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
            "cluster status ended with {}: {}",
            status.status,
            String::from_utf8_lossy(&status.stderr)
        ));
    }

    step("Writes and reads, through any node");
    for (at, (key, value)) in [("greeting", "hello"), ("ship", "maree"), ("port", "7001")].into_iter().enumerate() {
        let (writer, reader) = (&cluster.nodes[at], &cluster.nodes[(at + 1) % 3]);
        println!("  curl -X PUT http://{}/v1/kv/{key} --data {value}", writer.rest());
        let answer = writer.client().put(key, value.as_bytes()).await.map_err(|error| error.to_string())?;
        println!("    {} {}", answer.status, String::from_utf8_lossy(&answer.body).trim_end());
        if answer.status != 200 {
            return Err(format!("the write of {key} failed"));
        }
        println!("  curl http://{}/v1/kv/{key}", reader.rest());
        let answer = reader.client().get(&format!("/v1/kv/{key}")).await.map_err(|error| error.to_string())?;
        println!("    {} {}", answer.status, String::from_utf8_lossy(&answer.body).trim_end());
        if answer.body != value.as_bytes() {
            return Err(format!("{key} reads back differently"));
        }
    }

    step(&format!("kill -9 of each of the leader's daemons, under {} writes/s from clients of all nodes", args.rate));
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

/// Kills each daemon of the leader under load: rounds, check of the writes, number of acknowledged ones, errors.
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
            Err(why) => {
                problem = Some(why);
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
    fn the_base_moves_the_nodes() {
        let moved = hosts(Ipv4Addr::new(127, 0, 77, 0)).unwrap();
        assert_eq!(moved[2], Ipv4Addr::new(127, 0, 77, 3));
        assert!(hosts(Ipv4Addr::new(10, 0, 0, 0)).is_err());
        assert!(hosts(Ipv4Addr::new(127, 0, 0, 253)).is_err());
    }

    #[test]
    fn another_base_has_another_directory() {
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
