//! Tests the data features on real nodes: watches, expiry, locks, historical reads, backups and the example programs.

mod await_data;
mod backup;
mod disk_space;
mod expiry;
mod history;
mod large_reads;
mod locks;
mod programs;
mod shrinks;
mod slots;
mod slow_watchers;
mod transfer;
mod watch;

use crate::support::{TIMEOUT, TestCluster};
use crate::support::{cli_at as cli, run_ok};
use http::Method;
use mareedb_client::{Client, Connection};
use mareedb_testbed::cluster::{Cluster, DAEMONS, Node};
use mareedb_testbed::http::Response;
use mareedb_testbed::tls::{self, Protection};
use nix::sys::signal::Signal;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;

/// Starts a cluster and waits until it is healthy and supports all operations. Also returns a client for all its nodes.
async fn cluster(nodes: u8, config: &str) -> (TestCluster, Client) {
    cluster_with(Protection::Open, nodes, config).await
}

async fn cluster_with(protection: Protection, nodes: u8, config: &str) -> (TestCluster, Client) {
    let testbed = crate::support::healthy(crate::support::test_cluster(nodes, config).protected_by(protection)).await;
    let client = client_at(&testbed, 0);
    drop(client.watch(mareedb_client::key("k")).await.unwrap());
    (testbed, client)
}

/// Returns a client for all nodes that tries the node at `index` first.
fn client_at(testbed: &TestCluster, index: usize) -> Client {
    let nodes = &testbed.cluster.nodes;
    let (endpoints, security) = (nodes.iter().map(Node::grpc).collect(), tls::security(nodes[index].rest()));
    Client::from(Connection::secured(endpoints, TIMEOUT / 4, security).with_first(nodes[index].grpc()))
}

async fn rest(node: &Node, method: Method, path: &str, body: &str) -> Response {
    node.client().request(method, path, &[], body.to_owned().into(), TIMEOUT).await.unwrap()
}

/// Kills each daemon of a node in turn, then kills and restarts the whole node. Awaits `between` after each kill.
async fn kill_daemons_then_node(cluster: &mut Cluster, index: usize, mut between: impl AsyncFnMut()) {
    for daemon in DAEMONS {
        let pid = cluster.nodes[index].signal_daemon(daemon, Signal::SIGKILL).unwrap();
        between().await;
        cluster.nodes[index].await_restart(daemon, pid, TIMEOUT).await.unwrap();
    }
    cluster.nodes[index].kill9().unwrap();
    between().await;
    cluster.start_all().unwrap();
    cluster.await_healthy(TIMEOUT).await.unwrap();
}

/// A child process whose output is read line by line. The process is killed on drop.
struct ChildProcess {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl ChildProcess {
    fn start(command: &mut Command, testbed: &TestCluster) -> ChildProcess {
        let endpoints: Vec<String> = testbed.cluster.nodes.iter().map(Node::grpc).collect();
        let mut child = command
            .env("MAREEDB_ENDPOINT", endpoints.join(","))
            .envs(tls::variables(&testbed.cluster.nodes[0]))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (output, (sender, lines)) = (BufReader::new(child.stdout.take().unwrap()), mpsc::channel());
        std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        ChildProcess { child, lines }
    }

    fn next_line(&self) -> String {
        self.lines.recv_timeout(TIMEOUT).expect("the process should print a line")
    }

    /// Waits for the process to exit, and returns its remaining output lines and its exit code.
    fn wait(&mut self) -> (Vec<String>, Option<i32>) {
        let rest = std::iter::from_fn(|| match self.lines.recv_timeout(TIMEOUT) {
            Err(mpsc::RecvTimeoutError::Timeout) => panic!("timed out waiting for the process to exit"),
            line => line.ok(),
        });
        (rest.collect(), self.child.wait().unwrap().code())
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
