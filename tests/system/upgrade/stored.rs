//! Tests that the data directories of each release open, both freshly written and archived.

use super::data::{self, Content};
use crate::etcd::serving_etcd;
use crate::support::releases::{recorded, released_server, this_server};
use crate::support::{TIMEOUT, TestCluster, block_on, healthy, plain_test_cluster_of};
use mareedb_testbed::cluster::{Cluster, GRPC_PORT, Options};
use mareedb_testbed::release::Release;
use nix::sys::signal::Signal;
use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// If this environment variable is set, the test below archives the data of each release that has no archive yet.
const ARCHIVE_VARIABLE: &str = "MAREEDB_STORE_DATA";
const ARCHIVE: &str = "data.tar.gz";

/// Writes the archive that [`assert_archive_opens`] reads.
fn write_archive(testbed: &TestCluster, content: &Content, archive: &Path) {
    let dir = tempfile::tempdir().expect("the temporary directory should be created");
    let expected = serde_json::to_vec(content).expect("the content should serialize");
    fs::write(dir.path().join("expected.json"), expected).expect("the file should be writable");
    for (node, name) in testbed.cluster.nodes.iter().zip(["n1", "n2", "n3"]) {
        std::os::unix::fs::symlink(&node.data, dir.path().join(name)).expect("the symlink should be created");
    }
    let stored = Command::new("tar")
        .args(["--directory", &dir.path().to_string_lossy()])
        .args(["--create", "--gzip", "--dereference", "--owner=0", "--group=0"])
        .args(["--file", &archive.to_string_lossy(), "expected.json", "n1", "n2", "n3"])
        .status();
    assert!(stored.is_ok_and(|status| status.success()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_written_by_released_nodes_is_intact_after_an_upgrade() {
    for release in Release::all() {
        let Some(old) = released_server(release.version) else { continue };
        let testbed = plain_test_cluster_of(old, 3, "[storage]\nsegment_bytes = 4325376\n");
        let mut testbed = start(testbed, release).await;
        let content = data::fill(&testbed, release).await;
        // Two nodes stop gracefully, and the third is killed.
        testbed.cluster.nodes[2].signal(Signal::SIGKILL);
        testbed.cluster.stop_all(TIMEOUT).expect("the nodes should stop");
        let archive = recorded(release, ARCHIVE);
        if std::env::var_os(ARCHIVE_VARIABLE).is_some() && !archive.exists() {
            // The idempotency key will have expired when the archive is opened.
            write_archive(&testbed, &Content { idempotent: None, ..content.clone() }, &archive);
        }
        for node in &mut testbed.cluster.nodes {
            node.set_executable(this_server());
        }
        let testbed = healthy(testbed).await;
        data::assert_content(&testbed, &content).await;
    }
}

/// Starts prepared nodes, with the etcd API if `release` has it.
async fn start(testbed: TestCluster, release: Release) -> TestCluster {
    if release.has_partitions_and_etcd() { serving_etcd(testbed).await } else { healthy(testbed).await }
}

/// Starts a cluster from an archive and verifies its data. The archive holds the data directories `n1`, `n2` and `n3`,
/// and a [`Content`] in `expected.json`.
fn assert_archive_opens(archive: &Path, release: Release) {
    let dir = tempfile::tempdir().expect("the temporary directory should be created");
    let extracted = Command::new("tar")
        .args(["--directory", &dir.path().to_string_lossy()])
        .args(["--extract", "--file", &archive.to_string_lossy()])
        .status();
    assert!(extracted.is_ok_and(|status| status.success()), "{}", archive.display());
    let expected = fs::read(dir.path().join("expected.json")).expect("the archive should contain expected.json");
    let expected: Content = serde_json::from_slice(&expected).expect("expected.json should be valid");
    // The data contains the members' addresses, so the nodes must reuse them.
    let host =
        |last: u8| -> Ipv4Addr { format!("{}.{last}", expected.base).parse().expect("the address should be valid") };
    let deadline = Instant::now() + TIMEOUT;
    let _claim = loop {
        match TcpListener::bind((host(254), GRPC_PORT)) {
            Ok(claim) => break claim,
            // Another run of this test on the same machine is using the addresses.
            Err(error) if Instant::now() < deadline => {
                eprintln!("waiting for {}: {error}", host(254));
                std::thread::sleep(Duration::from_millis(200));
            }
            Err(error) => panic!("{}: {error}", host(254)),
        }
    };
    let hosts = vec![host(1), host(2), host(3)];
    let cluster = Cluster::prepare(&Options {
        server: this_server(),
        dir: dir.path().to_owned(),
        hosts: hosts.clone(),
        config: String::new(),
    });
    let cluster = cluster.expect("the configuration files should be writable");
    for (node, name) in cluster.nodes.iter().zip(["n1", "n2", "n3"]) {
        fs::rename(dir.path().join(name), &node.data).expect("the data directory should be writable");
    }
    block_on(async {
        let testbed = start(TestCluster::from_parts(cluster, dir), release).await;
        data::assert_content(&testbed, &expected).await;
    });
}

#[test]
fn archived_data_of_each_release_opens_intact() {
    for release in Release::all() {
        eprintln!("opening the data of release {release}");
        assert_archive_opens(&recorded(release, ARCHIVE), release);
        // A larger archive may be stored with the executables.
        if let Some(larger) = release.dir().ok().map(|dir| dir.join("data.tar.zst")).filter(|it| it.is_file()) {
            assert_archive_opens(&larger, release);
        }
    }
}
