//! What the whole-system tests share: a cluster of the executable under test, on addresses of its own.

pub mod description;
pub mod peer;
pub mod releases;

use mareedb_testbed::cluster::{Addresses, Cluster, Node, Options, Placement};
use mareedb_testbed::load::{Load, check};
use mareedb_testbed::tls::{self, Protection};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A generous bound: a loaded machine is slow, a hang is for ever.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// A cluster with its directory and addresses, which live as long as it does.
pub struct Bed {
    /// The nodes.
    pub cluster: Cluster,
    protection: Protection,
    /// Where they live.
    _dir: TempDir,
    /// Their addresses, claimed as long as they run; `None`: somebody else claims them.
    _addresses: Option<Addresses>,
}

impl Bed {
    /// Nodes whose files and addresses are somebody else's choice.
    pub fn over(cluster: Cluster, dir: TempDir) -> Bed {
        Bed { cluster, protection: Protection::Open, _dir: dir, _addresses: None }
    }

    /// Makes the nodes require TLS, and [`healthy`] turn users on. The helpers of this module then act as a user with all permissions.
    pub fn protected_by(mut self, protection: Protection) -> Bed {
        for node in self.cluster.nodes.iter().filter(|_| protection != Protection::Open) {
            tls::require(node, &cli_path()).expect("a certificate");
        }
        self.protection = protection;
        self
    }

    /// Turns users on, if the cluster is to have them. Its first node has to serve.
    pub fn close(&self) {
        let nodes = &self.cluster.nodes;
        if self.protection == Protection::Users {
            tls::close(&nodes[0], nodes, &cli_path()).expect("the cluster is closed");
        }
    }
}

/// Prepares `count` nodes; nothing is started.
pub fn bed(count: u8, config: &str) -> Bed {
    bed_of(env!("CARGO_BIN_EXE_maree-db-server").into(), count, config)
}

/// Prepares `count` nodes of an executable of this version; nothing is started.
pub fn bed_of(server: PathBuf, count: u8, config: &str) -> Bed {
    let has_faults = server.ends_with("maree-db-server-faults");
    let bed = plain_bed_of(server, count, config);
    let mixed = bed.cluster.mix_io();
    mixed.expect("configurations can be written");
    if has_faults {
        bed.cluster.allow_faults().expect("configurations can be written");
    }
    bed
}

/// The same of any executable.
pub fn plain_bed_of(server: PathBuf, count: u8, config: &str) -> Bed {
    let addresses = Addresses::claim(count);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::prepare(&Options {
        server,
        dir: dir.path().to_owned(),
        hosts: addresses.hosts.clone(),
        config: config.to_owned(),
    })
    .expect("configurations can be written");
    Bed { cluster, protection: Protection::Open, _dir: dir, _addresses: Some(addresses) }
}

/// Prepares nodes at places that somebody else claims, for example in network namespaces; nothing is started.
pub fn bed_at(placements: &[Placement]) -> Bed {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let options = Options {
        server: env!("CARGO_BIN_EXE_maree-db-server").into(),
        dir: dir.path().to_owned(),
        hosts: Vec::new(),
        config: String::new(),
    };
    let cluster = Cluster::prepare_at(&options, placements);
    Bed::over(cluster.expect("configurations can be written"), dir)
}

/// Three nodes that have formed a healthy cluster.
pub async fn healthy_three() -> Bed {
    healthy(bed(3, "")).await
}

/// Starts all nodes and waits until they have formed a healthy cluster.
pub async fn healthy(mut bed: Bed) -> Bed {
    bed.cluster.start_all().expect("nodes start");
    await_healthy(&bed).await;
    bed.close();
    bed
}

/// Waits until all nodes are a healthy cluster.
pub async fn await_healthy(bed: &Bed) {
    let is_healthy = bed.cluster.await_healthy(PATIENCE).await;
    is_healthy.unwrap_or_else(|why| panic!("{why}"));
}

/// Asks until the answer is right, as an operator would: nodes send no event for these.
pub async fn until<T>(mut ask: impl AsyncFnMut() -> Result<T, String>) -> T {
    let end = Instant::now() + PATIENCE;
    loop {
        match ask().await {
            Ok(answer) => return answer,
            Err(last) => assert!(Instant::now() < end, "{last}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until a node's status has this reason.
pub async fn await_reason(node: &Node, code: &str) {
    shown(node, "/v1/cluster", |status| {
        status["reasons"].as_array().into_iter().flatten().any(|reason| reason["code"] == code)
    })
    .await;
}

/// A node's document at a path, once it is as wanted.
pub async fn shown(node: &Node, path: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
    until(async || match node.get_json(path).await {
        Ok(document) if is_wanted(&document) => Ok(document),
        other => Err(format!("{path}: {other:?}\n{}", node.log_tail())),
    })
    .await
}

/// Stops a node gracefully.
pub fn stop(node: &mut Node) {
    node.signal(nix::sys::signal::Signal::SIGTERM);
    assert_eq!(node.await_exit(PATIENCE).expect("it ends"), Some(0));
}

/// Waits until one node leads all groups: if two were elected, one hands over some seconds later.
pub async fn await_one_leader(bed: &Bed) {
    let has_one_leader = |status: &Value| {
        let groups = status["groups"].as_array().expect("groups");
        groups.iter().all(|group| group["leader"] == groups[0]["leader"])
    };
    let agreed = bed.cluster.await_status(PATIENCE, has_one_leader).await;
    agreed.unwrap_or_else(|why| panic!("{why}"));
}

/// Stops a load and holds what every node has against what was acknowledged (DUR-1, ONCE-1); and no request has failed.
pub async fn settle(bed: &Bed, load: Load) {
    let plan = load.plan().clone();
    let summary = load.stop().await;
    assert_eq!(summary.failures, Vec::<String>::new(), "failed requests");
    assert!(summary.acknowledged > 0);
    for node in &bed.cluster.nodes {
        let verdict = check(&plan, &summary, node.rest()).await.unwrap();
        assert_eq!(verdict.lost, Vec::<String>::new(), "lost, by {}", node.name);
        assert_eq!(verdict.twice, Vec::<String>::new(), "applied twice, by {}", node.name);
        assert_eq!(verdict.found, summary.acknowledged);
    }
}

/// Runs a test on a runtime of its own.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime")
        .block_on(future)
}

/// The node that can be asked for faults, see storaged/src/io/faults.rs.
pub fn server_with_faults() -> PathBuf {
    env!("CARGO_BIN_EXE_maree-db-server-faults").into()
}

/// Puts a file into a node's data directory that is read at any moment: whole or not at all.
pub fn put_file(node: &Node, name: &str, text: &str) {
    let new = node.data.join(format!("{name}.new"));
    fs::write(&new, text).expect("a data directory");
    fs::rename(new, node.data.join(name)).expect("a data directory");
}

/// Whether a cluster's status is degraded, for this reason, which names a node.
pub fn says(status: &Value, code: &str, name: &str) -> bool {
    let reasons = status["reasons"].as_array();
    status["verdict"] == "degraded"
        && reasons.into_iter().flatten().any(|reason| {
            let message = reason["message"].as_str().unwrap_or_default();
            reason["code"] == code && message.contains(name)
        })
}

/// Whether every group has a leader, and that is not this node.
pub fn leads_nothing(status: &Value, name: &str) -> bool {
    let elsewhere = |group: &Value| group["leader"] != name && !group["leader"].is_null();
    let groups = status["groups"].as_array();
    groups.is_some_and(|groups| groups.iter().all(elsewhere))
}

/// Returns the path of another package's executable. Cargo does not build those for a test; `./test` does.
pub fn executable(name: &str) -> PathBuf {
    let path = PathBuf::from(env!("CARGO_BIN_EXE_maree-db-server")).with_file_name(name);
    assert!(path.is_file(), "{} is not built: run the system tests with ./test", path.display());
    path
}

/// Returns the path of the command line client.
pub fn cli_path() -> PathBuf {
    executable("maree-db-cli")
}

/// Returns the path of a program in `lib/examples/`.
pub fn example(name: &str) -> PathBuf {
    executable(&format!("example-{name}"))
}

/// Returns the path of the tool that issues licences.
pub fn licence_tool() -> PathBuf {
    executable("maree-db-licence")
}

/// Runs the command line client.
pub fn cli(endpoint: &str, arguments: &[&str]) -> Output {
    cli_with(Vec::new(), endpoint, arguments)
}

fn cli_with(variables: Vec<(&str, String)>, endpoint: &str, arguments: &[&str]) -> Output {
    Command::new(cli_path())
        .envs(variables)
        .args(["--endpoint", endpoint])
        .args(arguments)
        .env_remove("MAREEDB_ENDPOINT")
        .output()
        .expect("maree-db-cli runs")
}

/// Exit code and all output of the command line client, which asks this node.
pub fn cli_at(node: &Node, arguments: &[&str]) -> (i32, String) {
    let output = cli_with(tls::variables(node), &node.grpc(), arguments);
    (
        output.status.code().expect("an exit code"),
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into(),
    )
}

/// The output of a command that has to end with this code.
#[track_caller]
pub fn run(node: &Node, arguments: &[&str], code: i32) -> String {
    let (ended, text) = cli_at(node, arguments);
    assert_eq!(ended, code, "{arguments:?}: {text}\n{}", node.log_tail());
    text
}

/// The output of a command that has to succeed.
#[track_caller]
pub fn done(node: &Node, arguments: &[&str]) -> String {
    run(node, arguments, 0)
}

/// Runs `maree-db-server recover` at a node that was killed.
pub fn run_recover(node: &Node, arguments: &[&str]) -> Output {
    let end = Instant::now() + PATIENCE;
    loop {
        let output = Command::new(env!("CARGO_BIN_EXE_maree-db-server"))
            .arg("recover")
            .args(arguments)
            .arg("--config")
            .arg(&node.config)
            .output()
            .expect("it runs");
        // The daemons outlive a killed supervisor for a moment.
        let still_runs = String::from_utf8_lossy(&output.stderr).contains("the node runs");
        if !still_runs || Instant::now() >= end {
            return output;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Lets the cluster go on with what a stopped node has, and starts that.
pub fn recover(node: &mut Node) {
    let plan = run_recover(node, &["plan"]);
    assert!(plan.status.success(), "{plan:?}");
    let text = String::from_utf8_lossy(&plan.stdout);
    let id = text.lines().next().and_then(|line| line.rsplit(' ').next());
    let applied = run_recover(node, &["apply", "--cluster", id.expect("an id")]);
    assert!(applied.status.success(), "{applied:?}");
    node.start().expect("it starts");
}
