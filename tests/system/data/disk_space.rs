//! Disk use follows the live data.

use super::cluster;
use crate::support::until;
use mareedb_client::{Txn, prefix, v1};
use std::path::Path;

/// Bytes of the tables and the files of large values below a directory.
fn stored_bytes(dir: &Path) -> u64 {
    let is_stored = dir.ends_with("tables") || dir.ends_with("values");
    let bytes = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => stored_bytes(&entry.path()),
        Ok(found) if is_stored => found.len(),
        _ => 0,
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(bytes).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_node_gives_back_the_space_of_deleted_keys() {
    const LIVE_BYTES: u64 = 128 * 3_000;
    let (bed, db) = cluster(1, "[storage]\nhistory_ms = 1000\n").await;
    let batches = (0..32).map(|batch| format!("old/{batch}")).chain(["live".into()]);
    for batch in batches {
        let put = |number| {
            let (key, value) = (format!("{batch}/{number}").into(), vec![7; 3_000].into());
            v1::op::Op::Put(v1::op::Put { key, value, ..Default::default() })
        };
        (0..128).map(put).fold(db.txn(), Txn::then).await.unwrap();
    }
    let stored_within = async |range: std::ops::Range<u64>| {
        let stored = || stored_bytes(&bed.cluster.nodes[0].data);
        until(async || {
            Some(stored()).filter(|bytes| range.contains(bytes)).ok_or_else(|| format!("{} bytes", stored()))
        })
        .await
    };
    stored_within(8 << 20..u64::MAX).await;
    super::done(&bed.cluster.nodes[0], &["del", "--prefix", "old/"]);
    stored_within(0..2 * LIVE_BYTES + (1 << 20)).await;
    assert_eq!(db.count(prefix("")).await, Ok(128));
}
