//! Tests the threat model (docs/threat-model.md) on real nodes: TLS, users, the audit log and sandboxes.

mod audit;
mod operations;
mod peers;
mod random_requests;
mod revocation;
#[cfg(target_arch = "x86_64")]
mod sandbox;
mod tls;
mod users;

use crate::support::{Bed, PATIENCE};
use crate::support::{await_healthy, stop, until};
use mareedb_client::{Client, Connection, Credentials, Error, ErrorCode, Security};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::load::{Load, Plan};
use mareedb_testbed::tls::{Authority, Protection};
use nix::sys::signal::Signal;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Runs a command with `input` on stdin. Returns its exit code and its combined stdout and stderr.
fn run(command: &mut Command, input: &str) -> (i32, String) {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    // The command may exit without reading its input.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    let output = child.wait_with_output().unwrap();
    (output.status.code().unwrap(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

/// Builds a CLI command that runs on a node's machine. It does not inherit credentials from the test's environment.
fn command(node: &Node, line: &str) -> Command {
    let mut command = Command::new(crate::support::cli_path());
    command.env_clear().arg("--config").arg(&node.config).args(["--timeout", "30s"]).args(line.split(' '));
    command
}

/// Runs a CLI command on a node's machine, asserts that it succeeds, and returns its output.
#[track_caller]
fn root(node: &Node, line: &str) -> String {
    let (code, text) = run(&mut command(node, line), "");
    assert_eq!(code, 0, "{line}: {text}\n{}", node.log_tail());
    text
}

#[track_caller]
fn fails(command: &mut Command, why: &str) {
    let (code, text) = run(command, "");
    assert!(code != 0 && text.contains(why), "{command:?}: {code}: {text}");
}

/// Adds a user and returns a token for that user.
fn user(node: &Node, name: &str, rights: &str) -> String {
    root(node, format!("user add {name} --no-password {rights}").trim_end());
    root(node, &format!("user token {name}")).lines().next().unwrap().into()
}

fn token(token: &str) -> Credentials {
    Credentials { token: Some(token.into()), ..Credentials::default() }
}

/// Returns a client that connects only to `node`.
fn client(node: &Node, security: Security) -> Client {
    Connection::secured(vec![node.grpc()], PATIENCE / 2, security).into()
}

fn authority(bed: &Bed, name: &str) -> Authority {
    Authority::new(crate::support::cli_path(), &bed.cluster.nodes[0].config.with_file_name(name)).unwrap()
}

/// Configures all nodes to require TLS from their next start, and returns the certificate authority.
fn secure(bed: &Bed) -> Authority {
    for node in &bed.cluster.nodes {
        mareedb_testbed::tls::require(node, &crate::support::cli_path()).unwrap();
    }
    authority(bed, "../ca")
}

/// Makes the cluster require authentication. The testbed's clients continue as a user with all permissions.
fn close(bed: &Bed) -> Security {
    let nodes = &bed.cluster.nodes;
    mareedb_testbed::tls::close(&nodes[0], nodes, &crate::support::cli_path()).unwrap();
    mareedb_testbed::tls::security(nodes[0].rest())
}

/// Starts a cluster that requires TLS and authentication. Also returns a client with all permissions for its first
/// node.
async fn closed(nodes: u8, config: &str) -> (Bed, Client) {
    let bed = crate::support::healthy(crate::support::bed(nodes, config).protected_by(Protection::Users)).await;
    let all = client(&bed.cluster.nodes[0], mareedb_testbed::tls::security(bed.cluster.nodes[0].rest()));
    (bed, all)
}

/// Adds a user, and returns the TLS settings and credentials with which that user connects.
fn secured_user(node: &Node, name: &str, rights: &str) -> Security {
    let token = Some(user(node, name, rights));
    Security::new(&Credentials { token, ..mareedb_testbed::tls::credentials(node) }).unwrap()
}

fn code<T>(answer: Result<T, Error>) -> Option<ErrorCode> {
    answer.err().map(|error| error.code().unwrap_or_else(|| panic!("{error}")))
}

const DENIED: Option<ErrorCode> = Some(ErrorCode::PermissionDenied);
const UNKNOWN: Option<ErrorCode> = Some(ErrorCode::Unauthenticated);

fn load(bed: &Bed) -> Load {
    Load::start(Plan {
        targets: bed.cluster.nodes.iter().map(Node::rest).collect(),
        clients: 6,
        rate: 60,
        value_bytes: 200,
        prefix: "load-".into(),
    })
}

/// Reruns a CLI command until its output contains `expected`.
async fn until_says(node: &Node, line: &str, wanted: &str) {
    until(async || {
        let (_, text) = run(&mut command(node, line), "");
        text.contains(wanted).then_some(()).ok_or_else(|| format!("{line}: no '{wanted}' in {text}"))
    })
    .await;
}
