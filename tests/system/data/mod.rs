//! Tests the data features on real nodes: watches, expiry, locks, historical reads, backups and the example programs.

mod backup;
mod disk_space;
mod expiry;
mod locks;
mod past;
mod programs;
mod slow_watchers;
mod transfer;
mod watch;

use crate::support::{Bed, PATIENCE};
use crate::support::{cli_at as cli, done};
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
async fn cluster(nodes: u8, config: &str) -> (Bed, Client) {
    cluster_with(Protection::Open, nodes, config).await
}

async fn cluster_with(protection: Protection, nodes: u8, config: &str) -> (Bed, Client) {
    let bed = crate::support::healthy(crate::support::bed(nodes, config).protected_by(protection)).await;
    let client = client_at(&bed, 0);
    drop(client.watch(mareedb_client::key("k")).await.unwrap());
    (bed, client)
}

/// Returns a client for all nodes that tries the node at `index` first.
fn client_at(bed: &Bed, at: usize) -> Client {
    let nodes = &bed.cluster.nodes;
    let (endpoints, security) = (nodes.iter().map(Node::grpc).collect(), tls::security(nodes[at].rest()));
    Client::from(Connection::secured(endpoints, PATIENCE / 4, security).with_first(nodes[at].grpc()))
}

async fn rest(node: &Node, method: Method, path: &str, body: &str) -> Response {
    node.client().request(method, path, &[], body.to_owned().into(), PATIENCE).await.unwrap()
}

/// Kills each daemon of a node in turn, then kills and restarts the whole node. Awaits `between` after each kill.
async fn kill_all_of(cluster: &mut Cluster, at: usize, mut between: impl AsyncFnMut()) {
    for daemon in DAEMONS {
        let pid = cluster.nodes[at].signal_daemon(daemon, Signal::SIGKILL).unwrap();
        between().await;
        cluster.nodes[at].await_restart(daemon, pid, PATIENCE).await.unwrap();
    }
    cluster.nodes[at].kill9().unwrap();
    between().await;
    cluster.start_all().unwrap();
    cluster.await_healthy(PATIENCE).await.unwrap();
}

/// A child process whose output is read line by line. The process is killed on drop.
struct Running {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl Running {
    fn start(command: &mut Command, bed: &Bed) -> Running {
        let endpoints: Vec<String> = bed.cluster.nodes.iter().map(Node::grpc).collect();
        let mut child = command
            .env("MAREEDB_ENDPOINT", endpoints.join(","))
            .envs(tls::variables(&bed.cluster.nodes[0]))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (output, (sender, lines)) = (BufReader::new(child.stdout.take().unwrap()), mpsc::channel());
        std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Running { child, lines }
    }

    fn line(&self) -> String {
        self.lines.recv_timeout(PATIENCE).expect("the process should print a line")
    }

    /// Waits for the process to exit, and returns its remaining output lines and its exit code.
    fn end(&mut self) -> (Vec<String>, Option<i32>) {
        let rest = std::iter::from_fn(|| match self.lines.recv_timeout(PATIENCE) {
            Err(mpsc::RecvTimeoutError::Timeout) => panic!("timed out waiting for the process to exit"),
            line => line.ok(),
        });
        (rest.collect(), self.child.wait().unwrap().code())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
