//! Tests that disk usage tracks the amount of live data.

use super::{cli, client_at, cluster, run_ok};
use crate::etcd::{EtcdClient, serving_etcd};
use crate::support::{TestCluster, await_healthy, await_reason, await_status, healthy, poll_until, stop, test_cluster};
use mareedb_api::etcd as pb;
use mareedb_client::{Client, Error, ErrorCode, prefix};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::disk::Disk;
use std::ops::Range;
use std::path::{Path, PathBuf};

const SHORT_HISTORY: &str = "[storage]\nhistory_ms = 1000\n";
const DISCARDED: &str = "discarded this node's outdated replica";
const MIB: u64 = 1 << 20;

/// Returns the total size of the tables and value files under `dir`.
fn stored_bytes(dir: &Path) -> u64 {
    let is_stored = dir.ends_with("tables") || dir.ends_with("values");
    let bytes = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => stored_bytes(&entry.path()),
        Ok(metadata) if is_stored => metadata.len(),
        _ => 0,
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(bytes).sum()
}

async fn await_stored(node: &Node, range: Range<u64>) {
    poll_until(async || match stored_bytes(&node.data) {
        bytes if range.contains(&bytes) => Ok(()),
        bytes => Err(format!("{bytes} bytes are stored, expected {range:?}")),
    })
    .await
}

/// Writes batches of 128 values (375 KiB per batch). The values are small enough to be stored in tables.
async fn fill(db: &Client, prefix: &str, batches: u32) -> Result<(), Error> {
    for batch in 0..batches {
        (0..128).fold(db.txn(), |txn, number| txn.put(format!("{prefix}{batch}/{number}"), vec![7; 3_000])).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_partitions_reclaim_the_space_of_deleted_keys_and_retained_history() {
    let (testbed, db) = cluster(1, SHORT_HISTORY).await;
    let node = &testbed.cluster.nodes[0];
    // This prefix's history expires after the cleanup that the deletes trigger.
    run_ok(node, &["retention", "old/retained/", "7s"]);
    for (prefix, batches) in [("live/", 1), ("old/plain/", 16), ("old/retained/", 16)] {
        fill(&db, prefix, batches).await.unwrap();
    }
    run_ok(node, &["partition", "split", "old/r"]);
    await_stored(node, 8 * MIB..u64::MAX).await;
    run_ok(node, &["del", "--prefix", "old/"]);
    await_stored(node, 0..2 * MIB).await;
    assert_eq!(db.count(prefix("")).await, Ok(128));
}

fn set_data_dir(node: &mut Node, data: PathBuf) {
    let config = std::fs::read_to_string(&node.config).unwrap();
    std::fs::write(&node.config, config.replace(node.data.to_str().unwrap(), data.to_str().unwrap())).unwrap();
    node.data = data;
}

/// Starts a node on a new file system in `dir` that has `free_bytes` of free space. Returns `None` if file systems
/// cannot be mounted. The caller must drop the cluster before the disk.
async fn node_on_small_disk(dir: &Path, free_bytes: u64, has_etcd: bool) -> Option<(Disk, TestCluster)> {
    if !Disk::is_available(dir) {
        eprintln!("SKIPPED: mounting a file system needs root");
        return None;
    }
    let disk = Disk::new(&dir.join("image"), &dir.join("disk")).unwrap();
    let mut testbed = test_cluster(1, SHORT_HISTORY);
    set_data_dir(&mut testbed.cluster.nodes[0], dir.join("disk/data"));
    disk.fill(free_bytes).unwrap();
    let testbed = if has_etcd { serving_etcd(testbed).await } else { healthy(testbed).await };
    Some((disk, testbed))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_free_space_after_another_program_has_filled_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let Some((disk, testbed)) = node_on_small_disk(dir.path(), u64::MAX / 2, false).await else { return };
    let (node, db) = (&testbed.cluster.nodes[0], client_at(&testbed, 0));
    fill(&db, "live/", 1).await.unwrap();
    fill(&db, "old/", 72).await.unwrap();
    let ballast = node.data.join("state/ballast");
    poll_until(async || ballast.metadata().map_err(|error| format!("{}: {error}", ballast.display()))).await;
    disk.fill(0).unwrap();

    // Deletes pause while a cleanup is pending.
    poll_until(async || db.delete_range(prefix("old/")).await.map_err(|error| error.to_string())).await;
    await_stored(node, 0..4 * MIB).await;
    assert_eq!(db.count(prefix("")).await, Ok(128));
    poll_until(async || db.put("first", "").await.map_err(|error| error.to_string())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_filled_its_disk_accepts_deletes_and_then_puts_again() {
    let dir = tempfile::tempdir().unwrap();
    let Some((_disk, testbed)) = node_on_small_disk(dir.path(), 200 * MIB, false).await else { return };
    let (node, db) = (&testbed.cluster.nodes[0], client_at(&testbed, 0));

    let error = fill(&db, "old/", 600).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::QuotaExceeded), "{error}");
    assert!(error.to_string().contains("the disk is nearly full on node1"), "{error}");
    await_stored(node, 16 * MIB..u64::MAX).await;
    // Deletes pause for a cleanup if they use up half of the reserve. The rest may be too little for another cleanup.
    poll_until(async || db.delete_range(prefix("old/")).await.map_err(|error| error.to_string())).await;
    await_stored(node, 0..4 * MIB).await;
    assert_eq!(db.count(prefix("")).await, Ok(0));
    poll_until(async || db.put("first", "").await.map_err(|error| error.to_string())).await;
    fill(&db, "new/", 24).await.unwrap();
}

/// RESTORE-11
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_that_the_disk_cannot_hold_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let Some((disk, testbed)) = node_on_small_disk(dir.path(), u64::MAX / 2, true).await else { return };
    let (node, db) = (&testbed.cluster.nodes[0], client_at(&testbed, 0));
    let (source, _) = (serving_etcd(test_cluster(1, "")).await, db.put("own", "").await.unwrap());
    let source = source.cluster.nodes[0].etcd();
    for number in 0..16 {
        EtcdClient::new(source).put(&number.to_string(), &"v".repeat(500_000)).await.unwrap();
    }
    // The data would fit, but not with its reserve.
    disk.fill(24 * MIB).unwrap();
    let source = source.to_string();
    let import =
        |options: &str| cli(node, &Vec::from_iter(["import", "--etcd", &source].into_iter().chain(options.split(' '))));
    poll_until(async || Some(import("--dry-run")).filter(|(code, _)| *code == 1).ok_or("it fits".to_owned())).await;
    for options in ["--space native", "--space native --replace --yes", "--space etcd", "--space etcd --dry-run"] {
        let (code, text) = import(options);
        assert!(
            code == 1 && text.contains("node1 lacks at least") && !text.contains("incomplete"),
            "{options}: {text}"
        );
    }
    assert_eq!(db.count(prefix("")).await, Ok(1));
    assert_eq!(import("--prefix 2").0, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_etcd_delete_whose_history_would_not_fit_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let Some((disk, testbed)) = node_on_small_disk(dir.path(), u64::MAX / 2, true).await else { return };
    let client = EtcdClient::new(testbed.cluster.nodes[0].etcd());
    // Long keys have the most history for their size.
    for batch in 0..110 {
        let put = |number| pb::PutRequest { key: format!("{batch:03}{number:4000}").into(), ..Default::default() };
        let success =
            (0..100).map(|it| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(it))) }).collect();
        client.kv().txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
    }
    disk.fill(90 * MIB).unwrap();
    poll_until(async || client.put("probe", "").await.err().ok_or("the disk still has space".to_owned())).await;
    let health = mareedb_testbed::http::Client::new(testbed.cluster.nodes[0].etcd()).get("/health").await.unwrap();
    assert_eq!(health.json()["reason"], "ALARM NOSPACE");

    let below = |end: &'static str| pb::DeleteRangeRequest { key: "0".into(), range_end: end.into(), prev_kv: false };
    let error = client.kv().delete_range(below("2")).await.unwrap_err();
    assert!(error.message().contains("too little disk space"), "{error}");
    assert_eq!(client.kv().delete_range(below("001")).await.unwrap().into_inner().deleted, 100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wide_transaction_whose_history_would_not_fit_is_rejected() {
    use pb::request_op::Request;
    let dir = tempfile::tempdir().unwrap();
    let Some((disk, testbed)) = node_on_small_disk(dir.path(), u64::MAX / 2, true).await else { return };
    let client = EtcdClient::new(testbed.cluster.nodes[0].etcd());
    let op = |request| pb::RequestOp { request: Some(request) };
    let txn = |ops: &[pb::RequestOp]| pb::TxnRequest { success: ops.to_vec(), ..Default::default() };
    let put = |number: u64| {
        // The values must not compress, so that they fill the tables.
        let word = |at: u64| (number * 500 + at).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes();
        let (key, value) = (number.to_string().into(), Vec::from_iter((0..500).flat_map(word)).into());
        op(Request::RequestPut(pb::PutRequest { key, value, ..Default::default() }))
    };
    for first in (0..12_000).step_by(100) {
        client.kv().txn(txn(&Vec::from_iter((first..first + 100).map(put)))).await.unwrap();
    }
    disk.fill(64 * MIB).unwrap();
    // The deletes are in the branch that is not taken, so they can be sent until the node has noticed its disk.
    let deletes = |keys: u64| {
        let delete = |number: u64| pb::DeleteRangeRequest { key: number.to_string().into(), ..Default::default() };
        let mut failure = Vec::from_iter((0..keys).map(|number| op(Request::RequestDeleteRange(delete(number)))));
        while failure.len() > 28 {
            failure = failure.chunks(28).map(|ops| op(Request::RequestTxn(txn(ops)))).collect();
        }
        pb::TxnRequest { failure, ..Default::default() }
    };
    let rejection = async || client.kv().txn(deletes(12_000)).await.err().ok_or("it was accepted".to_owned());
    let error = poll_until(rejection).await;
    assert!(error.message().contains("too little disk space"), "{error}");
    client.kv().txn(deletes(1_000)).await.unwrap();
}

/// Writes a value of 1 MB to each of the keys `a/N` and `z/N`.
async fn put_large(db: &Client, numbers: Range<u32>) {
    for key in numbers.flat_map(|number| [format!("a/{number}"), format!("z/{number}")]) {
        poll_until(async || db.put(key.clone(), vec![7; 1_000_000]).await.map_err(|error| error.to_string())).await;
    }
}

/// Waits until a node serves a key from its own replica.
async fn await_local(node: &Node, key: &str) {
    poll_until(async || match node.client().get(&format!("/v1/kv/{key}?consistency=stale")).await {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}\n{}", node.log_tail())),
    })
    .await;
}

/// Three nodes with two partitions and 100 MB of data. The third node has a disk of its own, and is stopped.
struct Outage {
    // The nodes must stop before their disk is unmounted.
    testbed: TestCluster,
    disk: Disk,
    _dir: tempfile::TempDir,
}

impl Outage {
    /// `settings` are added to `[storage]` on the first two nodes. Returns `None` if file systems cannot be mounted.
    async fn begin(settings: &str, free_bytes: u64) -> Option<Outage> {
        let dir = tempfile::tempdir().unwrap();
        if !Disk::is_available(dir.path()) {
            eprintln!("SKIPPED: mounting a file system needs root");
            return None;
        }
        let disk = Disk::new(&dir.path().join("image"), &dir.path().join("disk")).unwrap();
        let mut testbed = test_cluster(3, &format!("{SHORT_HISTORY}{settings}"));
        let third = &mut testbed.cluster.nodes[2];
        set_data_dir(third, dir.path().join("disk/data"));
        std::fs::write(&third.config, std::fs::read_to_string(&third.config).unwrap().replace(settings, "")).unwrap();
        let mut testbed = healthy(testbed).await;
        run_ok(&testbed.cluster.nodes[0], &["partition", "split", "m"]);
        put_large(&client_at(&testbed, 0), 0..50).await;
        await_stored(&testbed.cluster.nodes[2], 80 * MIB..u64::MAX).await;
        stop(&mut testbed.cluster.nodes[2]);
        // The leaders keep their logs for a member that may only be slow.
        await_status(&testbed, |status| status["failures_tolerated"] == 0).await;
        disk.fill(free_bytes).unwrap();
        Some(Outage { testbed, disk, _dir: dir })
    }

    /// Writes the keys with these numbers repeatedly, and then starts the third node.
    async fn end_after(&mut self, numbers: Range<u32>, times: u32) -> &mut Node {
        let db = client_at(&self.testbed, 0);
        for _ in 0..times {
            put_large(&db, numbers.clone()).await;
        }
        for key in ["a-last", "z-last"] {
            db.put(key, "").await.unwrap();
        }
        let third = &mut self.testbed.cluster.nodes[2];
        third.start().unwrap();
        third
    }

    /// Waits until the third node has caught up, and returns its log.
    async fn await_caught_up(&self) -> String {
        let third = &self.testbed.cluster.nodes[2];
        for key in ["a-last", "z-last"] {
            await_local(third, key).await;
        }
        await_healthy(&self.testbed).await;
        std::fs::read_to_string(&third.log).unwrap()
    }
}

/// TL-10
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes 200 MB to each of three nodes"]
async fn a_returning_node_catches_up_on_a_disk_without_room_for_a_second_copy() {
    let Some(mut outage) = Outage::begin("", 100 * MIB).await else { return };
    outage.end_after(0..50, 1).await;
    let log = outage.await_caught_up().await;
    assert!(log.contains(DISCARDED) && !log.contains("the disk is stalled"), "{log}");
}

/// TL-10
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes 300 MB to each of three nodes"]
async fn a_returning_node_reports_that_the_data_has_outgrown_its_disk() {
    let Some(mut outage) = Outage::begin("", 100 * MIB).await else { return };
    let third = outage.end_after(50..150, 1).await;
    let has_discarded = |node: &Node| std::fs::read_to_string(&node.log).unwrap().contains(DISCARDED);
    poll_until(async || has_discarded(third).then_some(()).ok_or_else(|| third.log_tail())).await;
    third.kill9().unwrap();
    third.start().unwrap();
    await_reason(&outage.testbed.cluster.nodes[0], "NO_SPACE_TO_CATCH_UP").await;
    outage.disk.free();
    outage.await_caught_up().await;
}

/// LIVE-25
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes 400 MB to each of three nodes"]
async fn live_25_a_returning_node_catches_up_from_a_log_that_is_larger_than_its_free_space() {
    let Some(mut outage) = Outage::begin("log_retain_bytes = 4000000000\n", 110 * MIB).await else { return };
    outage.end_after(0..50, 3).await;
    let log = outage.await_caught_up().await;
    assert!(!log.contains(DISCARDED) && !log.contains("the disk is stalled"), "LIVE-25: {log}");
}
