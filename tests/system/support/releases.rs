//! The executables of earlier releases, which `scripts/released` provides.

use super::{TestCluster, await_healthy, code_and_text, poll_until, stop};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::load::Load;
use mareedb_testbed::release::Release;
use mareedb_testbed::tls;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the directory with the executables of a release. If they are missing, reports the test as skipped and
/// returns `None`, or fails the test in `.ci/run`.
pub fn executables(version: &str) -> Option<PathBuf> {
    let found = version.parse::<Release>().expect("the release should be listed").dir();
    match &found {
        // A test that loops over the releases shows with which one it failed.
        Ok(dir) => eprintln!("using release {version} in {}", dir.display()),
        Err(reason) if std::env::var_os("MAREEDB_REQUIRE_RELEASES").is_some() => panic!("{version}: {reason}"),
        Err(reason) => eprintln!("SKIPPED: {reason}"),
    }
    found.ok()
}

/// Like [`executables`], but returns the path of the server.
pub fn released_server(version: &str) -> Option<PathBuf> {
    executables(version).map(|dir| dir.join("maree-db-server"))
}

/// Returns the path of a file that the repository records for a release.
pub fn recorded(release: Release, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../tests/system/upgrade/{release}/{name}"))
}

/// Returns the path of the server under test.
pub fn this_server() -> PathBuf {
    env!("CARGO_BIN_EXE_maree-db-server").into()
}

/// Restarts a node with another executable, and waits until the cluster is healthy and has acknowledged more writes.
pub async fn replace(testbed: &mut TestCluster, index: usize, server: &Path, load: &Load) {
    let (before, node) = (load.acknowledged(), &mut testbed.cluster.nodes[index]);
    stop(node);
    node.set_executable(server.to_owned());
    node.start().expect("the node should start");
    await_healthy(testbed).await;
    poll_until(async || {
        assert_eq!(load.failed(), 0);
        (load.acknowledged() >= before + 100).then_some(()).ok_or("the load makes no progress".into())
    })
    .await;
}

/// Runs a command of the CLI in the directory `released`, and asserts that it succeeds.
pub fn run_released(released: &Path, node: &Node, arguments: &[&str]) {
    let mut command = Command::new(released.join("maree-db-cli"));
    command.env_clear().envs(tls::variables(node)).args(["--endpoint", &node.grpc()]).args(arguments);
    let (code, text) = code_and_text(command.output().expect("the released CLI should run"));
    assert_eq!(code, 0, "{arguments:?}: {text}");
}
