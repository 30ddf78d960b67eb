//! Archives of stopped clusters. Each holds the data directories `n1`, `n2` and so on, a [`Content`] in
//! `expected.json`, and any files that the release's CLI has written.

use super::data::Content;
use crate::support::releases::this_server;
use crate::support::{TIMEOUT, TestCluster};
use mareedb_testbed::cluster::{Cluster, GRPC_PORT, Options};
use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// If this environment variable is set, the tests write each archive that does not exist yet.
const WRITE_VARIABLE: &str = "MAREEDB_STORE_DATA";

/// Returns whether the archive at `path` is to be written.
pub fn is_wanted(path: &Path) -> bool {
    std::env::var_os(WRITE_VARIABLE).is_some() && !path.exists()
}

/// Archives a stopped cluster together with the files in `dir`.
pub fn write(testbed: &TestCluster, content: &Content, dir: &Path, archive: &Path) {
    // The idempotency key will have expired when the archive is opened.
    let expected = serde_json::to_vec(&Content { idempotent: None, ..content.clone() }).unwrap();
    fs::write(dir.join("expected.json"), expected).unwrap();
    for (number, node) in (1..).zip(&testbed.cluster.nodes) {
        std::os::unix::fs::symlink(&node.data, dir.join(format!("n{number}"))).unwrap();
    }
    let mut tar = Command::new("tar");
    tar.args(["--create", "--gzip", "--dereference", "--owner=0", "--group=0", "--directory"]).arg(dir);
    assert!(tar.arg("--file").arg(archive).arg(".").status().unwrap().success());
}

/// The stopped nodes of an archive, which are configured to run this build.
pub struct Unpacked {
    pub testbed: TestCluster,
    pub content: Content,
    dir: PathBuf,
    _claim: TcpListener,
}

impl Unpacked {
    pub fn from(archive: &Path) -> Unpacked {
        let dir = tempfile::tempdir().unwrap();
        let mut tar = Command::new("tar");
        tar.args(["--extract", "--no-same-owner", "--directory"]).arg(dir.path()).arg("--file").arg(archive);
        assert!(tar.status().unwrap().success(), "{}", archive.display());
        let content: Content = serde_json::from_slice(&fs::read(dir.path().join("expected.json")).unwrap()).unwrap();
        // The data contains the members' addresses, so the nodes must reuse them.
        let host = |last: u8| -> Ipv4Addr { format!("{}.{last}", content.base).parse().unwrap() };
        let claim = claim(host(254));
        let stored = |number: u8| dir.path().join(format!("n{number}"));
        let hosts = (1..254).take_while(|number| stored(*number).exists()).map(host).collect();
        let options = Options { server: this_server(), dir: dir.path().to_owned(), hosts, config: String::new() };
        let cluster = Cluster::prepare(&options).unwrap();
        for (number, node) in (1..).zip(&cluster.nodes) {
            fs::rename(stored(number), &node.data).unwrap();
        }
        if !content.etcd.is_empty() {
            cluster.enable_etcd().unwrap();
        }
        Unpacked { testbed: TestCluster::from_parts(cluster, dir), content, dir: options.dir, _claim: claim }
    }

    /// Returns the path of a file in the archive.
    pub fn file(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }
}

/// Reserves the subnet of `host`, which another test may be using.
fn claim(host: Ipv4Addr) -> TcpListener {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match TcpListener::bind((host, GRPC_PORT)) {
            Ok(claim) => return claim,
            Err(error) => assert!(Instant::now() < deadline, "{host}: {error}"),
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}
