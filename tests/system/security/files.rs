//! Tests that other users of a node's machine cannot read its data.

use crate::support::{await_healthy, healthy, put_ok, server_with_faults, stop, test_cluster_of};
use nix::sys::stat::{Mode, umask};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

/// Returns the entries of `dir` to which other users have any access.
fn open_entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.metadata().is_ok_and(|it| it.mode() & 0o077 != 0)).collect()
}

/// SEC-20
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_20_new_and_existing_data_is_private_whatever_the_umask() {
    umask(Mode::from_bits_truncate(0o022));
    let testbed = test_cluster_of(server_with_faults(), 1, "");
    let data = testbed.cluster.nodes[0].data.clone();
    fs::create_dir_all(&data).unwrap();
    let mut testbed = healthy(testbed).await;
    put_ok(&testbed.cluster.nodes[0], "secret", b"value").await;
    stop(&mut testbed.cluster.nodes[0]);
    assert_eq!(open_entries(&data), Vec::<PathBuf>::new(), "SEC-20");

    // Release 0.4 has left these open, and an operator has moved a log to another disk.
    let other_disk = tempfile::tempdir().unwrap();
    let (shard, moved) = (data.join("log/shard-0"), other_disk.path().join("shard-0"));
    fs::rename(&shard, &moved).unwrap();
    symlink(&moved, &shard).unwrap();
    for dir in [data.join("log"), data.join("state"), moved] {
        fs::set_permissions(dir, Permissions::from_mode(0o755)).unwrap();
    }
    testbed.cluster.nodes[0].start().unwrap();
    await_healthy(&testbed).await;
    assert!(open_entries(&data).is_empty() && open_entries(other_disk.path()).is_empty(), "SEC-20");
    assert_eq!(data.metadata().unwrap().mode() & 0o777, 0o755);
}
