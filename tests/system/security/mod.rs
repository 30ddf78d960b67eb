//! Tests the threat model (docs/threat-model.md) on real nodes: TLS, users, the audit log and sandboxes.

pub(crate) mod audit;
mod defaults;
mod files;
mod keys;
mod operations;
mod peers;
mod random_requests;
mod revocation;
#[cfg(target_arch = "x86_64")]
mod sandbox;
mod tls;
mod users;

use crate::support::{TIMEOUT, TestCluster, code_and_text};
use crate::support::{await_healthy, light_load, poll_until, stop};
use mareedb_client::{Client, Connection, Credentials, Error, ErrorCode, Security};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::load::{Load, Plan};
use mareedb_testbed::tls::{Authority, Protection};
use nix::sys::signal::Signal;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

/// The configuration of a cluster that needs no credentials.
pub(crate) const OPEN: &str = "[security]\nopen = true\n";

/// Runs a command with `input` on stdin. Returns its exit code and its combined stdout and stderr.
pub(crate) fn run(command: &mut Command, input: &str) -> (i32, String) {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    // The command may exit without reading its input.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    code_and_text(child.wait_with_output().unwrap())
}

/// Builds a CLI command that runs on a node's machine. It does not inherit credentials from the test's environment.
pub(crate) fn command(node: &Node, line: &str) -> Command {
    let mut command = Command::new(crate::support::cli_path());
    command.env_clear().arg("--config").arg(&node.config).args(["--timeout", "30s"]).args(line.split(' '));
    command
}

/// Runs a CLI command on a node's machine, asserts that it succeeds, and returns its output.
#[track_caller]
pub(crate) fn run_as_root(node: &Node, line: &str) -> String {
    let (code, text) = run(&mut command(node, line), "");
    assert_eq!(code, 0, "{line}: {text}\n{}", node.log_tail());
    text
}

#[track_caller]
pub(crate) fn assert_fails(command: &mut Command, reason: &str) {
    let (code, text) = run(command, "");
    assert!(code != 0 && text.contains(reason), "{command:?}: {code}: {text}");
}

/// Adds a user and returns a token for that user.
pub(crate) fn add_user(node: &Node, name: &str, permissions: &str) -> String {
    run_as_root(node, format!("user add {name} --no-password {permissions}").trim_end());
    run_as_root(node, &format!("user token {name}")).lines().next().unwrap().into()
}

pub(crate) fn token(token: &str) -> Credentials {
    Credentials { token: Some(token.into()), ..Credentials::default() }
}

/// Returns a client that connects only to `node`.
fn client(node: &Node, security: Security) -> Client {
    Connection::secured(vec![node.grpc()], TIMEOUT / 2, security).into()
}

fn authority(testbed: &TestCluster, name: &str) -> Authority {
    Authority::new(crate::support::cli_path(), &testbed.cluster.nodes[0].config.with_file_name(name)).unwrap()
}

/// Configures all nodes to require TLS from their next start, and returns the certificate authority.
pub(crate) fn require_tls(testbed: &TestCluster) -> Authority {
    for node in &testbed.cluster.nodes {
        mareedb_testbed::tls::require(node, &crate::support::cli_path()).unwrap();
    }
    authority(testbed, "../ca")
}

/// Makes the cluster require authentication. The testbed's clients continue as a user with all permissions.
fn require_auth(testbed: &TestCluster) -> Security {
    let nodes = &testbed.cluster.nodes;
    mareedb_testbed::tls::require_authentication(&nodes[0], nodes, &crate::support::cli_path()).unwrap();
    mareedb_testbed::tls::security(nodes[0].rest())
}

/// Starts a cluster that requires TLS and authentication. Also returns a client with all permissions for its first
/// node.
async fn cluster_with_auth(nodes: u8, config: &str) -> (TestCluster, Client) {
    let testbed =
        crate::support::healthy(crate::support::test_cluster(nodes, config).protected_by(Protection::Users)).await;
    let superuser = client(&testbed.cluster.nodes[0], mareedb_testbed::tls::security(testbed.cluster.nodes[0].rest()));
    (testbed, superuser)
}

/// Adds a user, and returns the TLS settings and credentials with which that user connects.
fn secured_user(node: &Node, name: &str, permissions: &str) -> Security {
    let token = Some(add_user(node, name, permissions));
    Security::new(&Credentials { token, ..mareedb_testbed::tls::credentials(node) }).unwrap()
}

fn error_code<T>(result: Result<T, Error>) -> Option<ErrorCode> {
    result.err().map(|error| error.code().unwrap_or_else(|| panic!("{error}")))
}

const DENIED: Option<ErrorCode> = Some(ErrorCode::PermissionDenied);
const UNAUTHENTICATED: Option<ErrorCode> = Some(ErrorCode::Unauthenticated);

fn load(testbed: &TestCluster) -> Load {
    Load::start(Plan { rate: 60, value_bytes: 200, ..light_load(&testbed.cluster.nodes, "load-") })
}

/// Reruns a CLI command until its output contains `expected`.
async fn await_cli_output(node: &Node, line: &str, expected: &str) {
    poll_until(async || {
        let (_, text) = run(&mut command(node, line), "");
        text.contains(expected).then_some(()).ok_or_else(|| format!("{line}: no '{expected}' in {text}"))
    })
    .await;
}
