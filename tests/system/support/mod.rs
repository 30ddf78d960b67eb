//! Shared helpers for the system tests. They run a cluster of the executable under test on reserved addresses.

pub mod api_spec;
pub mod elections;
pub mod peer;
pub mod pki;
pub mod real_etcd;
pub mod releases;

use bytes::Bytes;
use http::Method;
use mareedb_testbed::cluster::{Addresses, Cluster, Node, Options, Placement};
use mareedb_testbed::http::{Response, json_u64};
use mareedb_testbed::load::{Load, Plan, check};
use mareedb_testbed::net::Network;
use mareedb_testbed::tls::{self, Protection};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The timeout for every wait. It is long enough for a busy machine, so only a hang should exceed it.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// A test cluster, together with its temporary directory and its reserved addresses.
pub struct TestCluster {
    /// The nodes.
    pub cluster: Cluster,
    protection: Protection,
    /// The directory that holds the nodes' files.
    _dir: TempDir,
    /// The reservation of the nodes' addresses, or `None` if the caller reserves them.
    _addresses: Option<Addresses>,
}

impl TestCluster {
    /// Wraps a cluster whose files and addresses the caller has set up.
    pub fn from_parts(cluster: Cluster, dir: TempDir) -> TestCluster {
        TestCluster { cluster, protection: Protection::Open, _dir: dir, _addresses: None }
    }

    /// Makes the nodes require TLS unless `protection` is `Open`. With `Users`, [`healthy`] also enables
    /// authentication, and this module's helpers then act as a user with all permissions.
    pub fn protected_by(mut self, protection: Protection) -> TestCluster {
        for node in self.cluster.nodes.iter().filter(|_| protection != Protection::Open) {
            tls::require(node, &cli_path()).expect("the certificate should be issued");
        }
        self.protection = protection;
        self
    }

    /// Enables authentication if the cluster's protection includes users. The first node must be serving.
    pub fn enable_auth(&self) {
        let nodes = &self.cluster.nodes;
        if self.protection == Protection::Users {
            tls::require_authentication(&nodes[0], nodes, &cli_path()).expect("authentication should be enabled");
        }
    }
}

/// Returns whether all these programs are installed, and reports the test as skipped if not. Each is a name in `PATH`
/// or an absolute path, and `|` separates alternatives.
pub fn are_installed(programs: &[&str]) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let exists = |name: &str| std::env::split_paths(&path).any(|dir| dir.join(name).exists());
    let missing = programs.iter().find(|names| !names.split('|').any(exists));
    if let Some(names) = missing {
        eprintln!("SKIPPED: {} is not installed; see ./test --install", names.replace('|', " or "));
    }
    missing.is_none()
}

/// Returns whether network namespaces can be created, and reports the test as skipped if not.
pub fn has_namespaces() -> bool {
    let is_available = Network::is_available();
    if !is_available {
        eprintln!("SKIPPED: network namespaces need root, ip and nsenter");
    }
    is_available
}

/// Prepares `count` nodes without starting them.
pub fn test_cluster(count: u8, config: &str) -> TestCluster {
    test_cluster_of(env!("CARGO_BIN_EXE_maree-db-server").into(), count, config)
}

/// Prepares `count` nodes that run `server`, without starting them. The executable must be of the current version.
pub fn test_cluster_of(server: PathBuf, count: u8, config: &str) -> TestCluster {
    let has_faults = server.ends_with("maree-db-server-faults");
    let testbed = plain_test_cluster_of(server, count, config);
    let mixed = testbed.cluster.mix_io();
    mixed.expect("the configuration files should be writable");
    if has_faults {
        testbed.cluster.allow_faults().expect("the configuration files should be writable");
    }
    testbed
}

/// Prepares `count` nodes without the I/O and fault injection settings, so that `server` can be of any release.
pub fn plain_test_cluster_of(server: PathBuf, count: u8, config: &str) -> TestCluster {
    let addresses = Addresses::claim(count);
    let dir = tempfile::tempdir().expect("the temporary directory should be created");
    let cluster = Cluster::prepare(&Options {
        server,
        dir: dir.path().to_owned(),
        hosts: addresses.hosts.clone(),
        config: config.to_owned(),
    })
    .expect("the configuration files should be writable");
    TestCluster { cluster, protection: Protection::Open, _dir: dir, _addresses: Some(addresses) }
}

/// Prepares nodes at addresses that the caller has reserved, such as in network namespaces, without starting them.
pub fn test_cluster_at(placements: &[Placement]) -> TestCluster {
    let dir = tempfile::tempdir().expect("the temporary directory should be created");
    let options = Options {
        server: env!("CARGO_BIN_EXE_maree-db-server").into(),
        dir: dir.path().to_owned(),
        hosts: Vec::new(),
        config: String::new(),
    };
    let cluster = Cluster::prepare_at(&options, placements);
    TestCluster::from_parts(cluster.expect("the configuration files should be writable"), dir)
}

/// Starts a cluster of one node and waits until it is healthy.
pub async fn one_node() -> TestCluster {
    healthy(test_cluster(1, "")).await
}

/// Starts three nodes and waits until they have formed a healthy cluster.
pub async fn healthy_three() -> TestCluster {
    healthy(test_cluster(3, "")).await
}

/// Starts all nodes and waits until they have formed a healthy cluster.
pub async fn healthy(mut testbed: TestCluster) -> TestCluster {
    testbed.cluster.start_all().expect("the nodes should start");
    await_healthy(&testbed).await;
    testbed.enable_auth();
    testbed
}

/// Waits until all nodes report a healthy cluster.
pub async fn await_healthy(testbed: &TestCluster) {
    let is_healthy = testbed.cluster.await_healthy(TIMEOUT).await;
    is_healthy.unwrap_or_else(|error| panic!("{error}"));
}

/// Waits until the cluster status of every running node satisfies `predicate`.
pub async fn await_status(testbed: &TestCluster, predicate: impl Fn(&Value) -> bool) {
    testbed.cluster.await_status(TIMEOUT, predicate).await.unwrap_or_else(|error| panic!("{error}"));
}

/// Calls `poll` until it succeeds, for state changes that nodes send no event for. Panics with the last error after
/// [`TIMEOUT`].
pub async fn poll_until<T>(mut poll: impl AsyncFnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match poll().await {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until a node's cluster status has a reason with `code`.
pub async fn await_reason(node: &Node, code: &str) {
    await_json(node, "/v1/cluster", |status| {
        status["reasons"].as_array().into_iter().flatten().any(|reason| reason["code"] == code)
    })
    .await;
}

/// Polls `path` on a node until the JSON response satisfies `predicate`, and returns that response.
pub async fn await_json(node: &Node, path: &str, predicate: impl Fn(&Value) -> bool) -> Value {
    poll_until(async || match node.get_json(path).await {
        Ok(document) if predicate(&document) => Ok(document),
        other => Err(format!("{path}: {other:?}\n{}", node.log_tail())),
    })
    .await
}

/// Sends a REST request, and panics unless a response arrives within ten seconds.
pub async fn call(node: &Node, method: Method, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Response {
    let (body, limit) = (Bytes::copy_from_slice(body), Duration::from_secs(10));
    node.client().request(method, path, headers, body, limit).await.unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Writes a key over REST, asserts that the write succeeds, and returns its revision.
pub async fn put_ok(node: &Node, key: &str, value: &[u8]) -> u64 {
    let response = call(node, Method::PUT, &format!("/v1/kv/{key}"), &[], value).await;
    assert_eq!(response.status, 200, "{key} through {}: {response:?}", node.name);
    json_u64(&response.json()["revision"]).expect("the response should have a revision")
}

/// Stops a node gracefully.
pub fn stop(node: &mut Node) {
    node.signal(nix::sys::signal::Signal::SIGTERM);
    assert_eq!(node.await_exit(TIMEOUT).expect("the node should exit"), Some(0));
}

/// Kills a node and waits until its files are no longer in use.
pub fn kill_and_await_daemons(node: &mut Node) {
    node.kill9().expect("the node should be killed");
    await_daemons(node);
}

/// Waits until the files of a stopped node are no longer in use. The daemons briefly outlive a killed supervisor.
fn await_daemons(node: &Node) {
    // A node that was killed early in its first start has no lock file.
    let Ok(lock) = fs::File::open(node.data.join(mareedb_supervisor::lock::LOCK_FILE)) else { return };
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(lock.lock().and_then(|()| lock.unlock())));
    receiver.recv_timeout(TIMEOUT).expect("the daemons should exit").expect("the data directory should be lockable");
}

/// Waits until one node leads all groups. If two nodes were elected, one transfers its leadership a few seconds later.
pub async fn await_one_leader(testbed: &TestCluster) {
    let has_one_leader = |status: &Value| {
        let groups = status["groups"].as_array().expect("the status should list the groups");
        groups.iter().all(|group| group["leader"].is_string() && group["leader"] == groups[0]["leader"])
    };
    await_status(testbed, has_one_leader).await;
}

/// Returns the plan of a light write load through `nodes`.
pub fn light_load<'a>(nodes: impl IntoIterator<Item = &'a Node>, prefix: &str) -> Plan {
    let targets = nodes.into_iter().map(Node::rest).collect();
    Plan { targets, clients: 6, rate: 100, value_bytes: 100, prefix: prefix.into() }
}

/// Stops a load, and asserts that no request failed and that every node has applied each acknowledged write exactly
/// once (DUR-1, ONCE-1).
pub async fn stop_and_verify(testbed: &TestCluster, load: Load) {
    let plan = load.plan().clone();
    let summary = load.stop().await;
    assert_eq!(summary.failures, Vec::<String>::new(), "failed requests");
    assert!(summary.acknowledged > 0);
    for node in &testbed.cluster.nodes {
        let verdict = check(&plan, &summary, node.rest()).await.unwrap();
        assert_eq!(verdict.lost, Vec::<String>::new(), "writes lost on {}", node.name);
        assert_eq!(verdict.twice, Vec::<String>::new(), "writes applied twice on {}", node.name);
        assert_eq!(verdict.found, summary.acknowledged);
    }
}

/// Runs a future on a new runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("the runtime should start")
        .block_on(future)
}

/// Returns the path of the server executable that supports fault injection (see storaged/src/io/faults.rs).
pub fn server_with_faults() -> PathBuf {
    env!("CARGO_BIN_EXE_maree-db-server-faults").into()
}

/// Writes a file into a node's data directory. The write is atomic, because the node may read the file at any time.
pub fn put_file(node: &Node, name: &str, text: &str) {
    let new = node.data.join(format!("{name}.new"));
    fs::write(&new, text).expect("the data directory should be writable");
    fs::rename(new, node.data.join(name)).expect("the data directory should be writable");
}

/// Returns whether a cluster status is degraded and has a reason with `code` whose message contains `name`.
pub fn is_degraded_by(status: &Value, code: &str, name: &str) -> bool {
    let reasons = status["reasons"].as_array();
    status["verdict"] == "degraded"
        && reasons.into_iter().flatten().any(|reason| {
            let message = reason["message"].as_str().unwrap_or_default();
            reason["code"] == code && message.contains(name)
        })
}

/// Returns whether every group has a leader other than the node `name`.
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
        .expect("maree-db-cli should run")
}

/// Runs the command line client against `node`, and returns its exit code and combined output.
pub fn cli_at(node: &Node, arguments: &[&str]) -> (i32, String) {
    code_and_text(cli_with(tls::variables(node), &node.grpc(), arguments))
}

/// Returns a command's exit code and its combined stdout and stderr.
pub fn code_and_text(output: Output) -> (i32, String) {
    (
        output.status.code().expect("the command should exit with a code"),
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into(),
    )
}

/// Runs `--verify` on a stopped node's data directory, and returns the exit code and the output.
pub fn verify(node: &Node) -> (i32, String) {
    let mut command = Command::new(releases::this_server());
    code_and_text(command.arg("--verify").arg("--config").arg(&node.config).output().unwrap())
}

/// Stops a node, and asserts that `--verify` reports its data as intact.
#[track_caller]
pub fn stop_and_verify_data(node: &mut Node) {
    stop(node);
    let (code, text) = verify(node);
    assert_eq!(code, 0, "{text}");
}

/// Runs a CLI command against `node`, asserts that it exits with `code`, and returns its output.
#[track_caller]
pub fn run(node: &Node, arguments: &[&str], code: i32) -> String {
    let (exit_code, text) = cli_at(node, arguments);
    assert_eq!(exit_code, code, "{arguments:?}: {text}\n{}", node.log_tail());
    text
}

/// Runs a CLI command against `node`, asserts that it succeeds, and returns its output.
#[track_caller]
pub fn run_ok(node: &Node, arguments: &[&str]) -> String {
    run(node, arguments, 0)
}

/// Runs `maree-db-server recover` on a node that was killed.
pub fn run_recover(node: &Node, arguments: &[&str]) -> Output {
    await_daemons(node);
    Command::new(env!("CARGO_BIN_EXE_maree-db-server"))
        .arg("recover")
        .args(arguments)
        .arg("--config")
        .arg(&node.config)
        .output()
        .expect("the server should run")
}

/// Recovers the cluster from a stopped node's data, and starts that node.
pub fn recover(node: &mut Node) {
    let plan = run_recover(node, &["plan"]);
    assert!(plan.status.success(), "{plan:?}");
    let text = String::from_utf8_lossy(&plan.stdout);
    let id = text.lines().next().and_then(|line| line.rsplit(' ').next());
    let applied = run_recover(node, &["apply", "--cluster", id.expect("the cluster id should be present")]);
    assert!(applied.status.success(), "{applied:?}");
    node.start().expect("the node should start");
}

/// Returns the value of an integer metric, or 0 if the node does not report it. `series` includes any labels.
pub async fn metric(node: &Node, series: &str) -> u64 {
    let page = node.client().request(Method::GET, "/metrics", &[], Bytes::new(), TIMEOUT).await.unwrap();
    let page = String::from_utf8_lossy(&page.body);
    let value = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    value.map_or(0, |value| value.parse().unwrap())
}
