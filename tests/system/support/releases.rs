//! The executables of earlier releases, which `./test` gets from `scripts/released`.

use super::{TestCluster, await_healthy, poll_until, stop};
use mareedb_testbed::load::Load;
use std::path::{Path, PathBuf};

#[derive(Clone, Copy)]
pub enum Release {
    /// 0.1.0, commit 5eb6252.
    First,
    /// 0.2.0, commit 23c1f6e.
    Second,
}

impl Release {
    /// Returns the name of the environment variable that points to the release's directory.
    pub fn variable(self) -> &'static str {
        match self {
            Release::First => "MAREEDB_RELEASED",
            Release::Second => "MAREEDB_RELEASED_0_2",
        }
    }

    /// Returns the directory with the release's executables. If none is set, reports the test as skipped and returns
    /// `None`.
    pub fn dir(self) -> Option<PathBuf> {
        let Some(dir) = std::env::var_os(self.variable()).map(PathBuf::from) else {
            eprintln!("SKIPPED: {} is not set (see scripts/released)", self.variable());
            return None;
        };
        assert!(dir.join("maree-db-server").is_file(), "{}: {} has no server", self.variable(), dir.display());
        Some(dir)
    }

    pub fn server(self) -> Option<PathBuf> {
        self.dir().map(|dir| dir.join("maree-db-server"))
    }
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
