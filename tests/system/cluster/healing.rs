//! Tests tampering with the files of real nodes. The replica is quarantined, reported and rebuilt, and no client
//! receives wrong data.

use crate::partitions::client_at;
use crate::support::{
    TIMEOUT, TestCluster, await_json, await_status, cli_at, healthy_three, is_degraded_by, kill_and_await_daemons,
    light_load, metric, poll_until, put_ok, run_ok, stop, stop_and_verify, verify,
};
use http::Method;
use mareedb_ipc::wire::stable::command::{Command, Rules, Stamp, encode_command};
use mareedb_ipc::wire::stable::log::{EntryBody, LogEntry};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, Revision};
use mareedb_storaged::state::{Store, StoreOptions};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::json_u64;
use mareedb_testbed::load::{Load, Plan};
use serde_json::Value;
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The number of keys written before any file is modified.
const KEYS: usize = 3 * KEYS_PER_TXN;
/// A flush can occur between any two entries, so each must be enough for a large table.
const KEYS_PER_TXN: usize = 128;
const VALUE_BYTES: usize = 4000;
const LARGE_TABLE_BYTES: u64 = 500_000;

fn value(key: usize) -> Vec<u8> {
    format!("{key:0VALUE_BYTES$}").into_bytes()
}

/// Polls a node until its status of the data group's chain satisfies `predicate`, and returns that status.
async fn await_chain(node: &Node, predicate: impl Fn(&Value) -> bool) -> Value {
    await_json(node, "/v1/tamperlock", |status| predicate(&status["groups"][1])).await["groups"][1].take()
}

/// Returns whether all three replicas are serving, are identical, and agree on the root of the last seal.
fn is_intact(chain: &Value) -> bool {
    let replicas = chain["nodes"].as_array().into_iter().flatten();
    let is_confirmed = |replica: &&Value| replica["agreement"] == "equal" && replica["is_unconfirmed"] != true;
    replicas.filter(is_confirmed).count() == 3 && json_u64(&chain["seal"]["agreeing"]) == Some(3)
}

/// Waits until a node's replica has been rebuilt and all replicas are intact. Returns the status of the rebuild.
async fn await_rebuilt(testbed: &TestCluster, index: usize) -> Value {
    let is_rebuilt = |chain: &Value| chain["nodes"][index]["last_rebuild"].is_object();
    let chain = await_chain(&testbed.cluster.nodes[index], |it| is_rebuilt(it) && is_intact(it)).await;
    testbed.cluster.await_healthy(TIMEOUT).await.unwrap();
    chain["nodes"][index]["last_rebuild"].clone()
}

/// Writes the initial keys, and waits until each of the three nodes has them in a table.
async fn fill(testbed: &TestCluster) {
    let client = client_at(&testbed.cluster.nodes[0]);
    for keys in Vec::from_iter(0..KEYS).chunks(KEYS_PER_TXN) {
        keys.iter().fold(client.txn(), |txn, key| txn.put(format!("old-{key}"), value(*key))).await.unwrap();
    }
    for node in &testbed.cluster.nodes {
        await_chain(node, |it| is_intact(it) && largest_table(node).is_some()).await;
    }
}

async fn filled_cluster() -> TestCluster {
    let testbed = healthy_three().await;
    fill(&testbed).await;
    testbed
}

fn is_quarantined(chain: &Value, index: usize) -> bool {
    chain["nodes"][index]["quarantine"].is_object()
}

/// Corrupts the initial keys on the first two of three nodes, and waits until both replicas are quarantined.
async fn quarantine_two_nodes(nodes: &mut [Node]) {
    nodes[..2].iter_mut().for_each(stop);
    // The first node's tables cannot even be opened. The largest file alone is not enough, because it may be the output
    // of a compaction that the stop interrupted, which the next start removes.
    for (node, before_end) in nodes.iter().zip([30, 300_000]) {
        large_tables(node).iter().for_each(|(_, path)| flip_bit(path, before_end));
    }
    // Start the nodes in turn, so that neither is a rebuild source for the other before it has checked its own files.
    for index in [1, 0] {
        nodes[index].start().unwrap();
        await_chain(&nodes[index], |chain| is_quarantined(chain, index)).await;
    }
}

/// Corrupts the native keys on all three nodes, and waits until every node knows of all three quarantines. The third
/// node remains the leader of those keys, because no other node can take over.
pub async fn quarantine_all_nodes(testbed: &mut TestCluster) {
    fill(testbed).await;
    // If all tables were corrupted at once, the first node to notice could be rebuilt from another node's block cache.
    quarantine_two_nodes(&mut testbed.cluster.nodes).await;
    let nodes = &testbed.cluster.nodes;
    await_chain(&nodes[2], |chain| is_quarantined(chain, 0) && is_quarantined(chain, 1)).await;
    let has_healthy_leader = |status: &Value| status["groups"][1]["leader"] == nodes[2].name;
    await_status(testbed, has_healthy_leader).await;
    corrupt_running_node(&nodes[2]).await;
    for node in nodes {
        await_chain(node, |chain| (0..3).all(|index| is_quarantined(chain, index))).await;
    }
}

/// Returns the sizes and paths of the table files that hold the initial keys.
fn large_tables(node: &Node) -> Vec<(u64, PathBuf)> {
    let trees = std::fs::read_dir(node.data.join("state")).into_iter().flatten().flatten();
    let trees = trees.filter(|tree| tree.file_name().to_string_lossy().starts_with("tree-"));
    let tables = trees.filter_map(|tree| std::fs::read_dir(tree.path().join("tables")).ok());
    let sized = tables.flatten().flatten().filter_map(|table| {
        let bytes = table.metadata().ok()?.len();
        (bytes > LARGE_TABLE_BYTES).then(|| (bytes, table.path()))
    });
    sized.collect()
}

fn largest_table(node: &Node) -> Option<PathBuf> {
    large_tables(node).into_iter().max().map(|(_, path)| path)
}

/// Flips one bit of a file, `before_end` bytes before its end.
fn flip_bit(path: &Path, before_end: u64) {
    let file = std::fs::File::options().read(true).write(true).open(path);
    let (file, mut byte) = (file.unwrap(), [0]);
    let offset = file.metadata().unwrap().len() - before_end;
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

/// Corrupts the largest table of a running node, and returns the table's path.
///
/// A table that is still being written is not yet part of the store, so an edit to it does not count as a modification.
/// This therefore waits until the reported size of the store includes all large tables.
async fn corrupt_running_node(node: &Node) -> String {
    let path = poll_until(async || {
        let tables = large_tables(node);
        let bytes: u64 = tables.iter().map(|(bytes, _)| bytes).sum();
        let reported = metric(node, "mareedb_data_bytes").await;
        // The reported size omits each table's trailer.
        let largest = tables.iter().max().filter(|_| bytes < reported + LARGE_TABLE_BYTES / 2);
        largest.map(|(_, path)| path.clone()).ok_or(format!("the store has {reported} bytes: {tables:?}"))
    })
    .await;
    flip_bit(&path, 300_000);
    path.display().to_string()
}

/// Reads the initial keys from a node's local replica and returns the number of rejected reads. Asserts that all other
/// reads return the correct value.
async fn rejected_reads(node: &Node) -> usize {
    let (mut client, mut rejected) = (node.client(), 0);
    for key in 0..KEYS {
        let path = format!("/v1/kv/old-{key}?consistency=stale&timeout_ms=200");
        let read = client.get(&path).await.unwrap();
        if read.status == 503 {
            rejected += 1;
        } else {
            assert!(read.body == value(key), "the read returned a wrong value: {read:?}");
        }
    }
    rejected
}

/// Asserts that a node's local replica serves all initial keys.
async fn assert_serves_all_keys(node: &Node) {
    let mut client = node.client();
    for key in 0..KEYS {
        let read = client.get(&format!("/v1/kv/old-{key}?consistency=stale")).await.unwrap();
        assert!(read.body == value(key), "the read failed or returned a wrong value: {read:?}");
    }
}

/// Repeats a command until it succeeds, and returns its output.
pub async fn await_success(node: &Node, arguments: &[&str]) -> String {
    poll_until(async || match cli_at(node, arguments) {
        (0, text) => Ok(text),
        (_, text) => Err(format!("{arguments:?}: {text}")),
    })
    .await
}

async fn post(node: &Node, path: &str) {
    let mut client = node.client();
    let response = client.request(Method::POST, path, &[], bytes::Bytes::new(), TIMEOUT);
    let response = response.await.unwrap();
    assert_eq!(response.status, 200, "{response:?}");
}

/// Opens the state of a stopped node.
fn open_store(node: &Node) -> Store {
    let options = StoreOptions {
        dir: node.data.join("state"),
        cache_bytes: 1 << 20,
        unflushed_bytes_max: 1 << 20,
        proofs_bytes: 1 << 20,
        initial_rules: Rules::default(),
    };
    Store::open(options).unwrap()
}

/// Lists all files under `dir` with their sizes and modification times.
fn files(dir: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let file = entry.metadata().unwrap();
        found.insert(entry.path(), (file.len(), file.modified().unwrap()));
        if file.is_dir() {
            found.extend(files(&entry.path()));
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_locates_corrupt_truncated_and_missing_files_and_changes_nothing() {
    let mut testbed = filled_cluster().await;
    let node = &mut testbed.cluster.nodes[0];
    let revision = put_ok(node, "large", &[7; 9000]).await;
    let read = format!("/v1/kv/large?consistency=stale&revision={revision}");
    assert_eq!(node.client().get(&read).await.unwrap().status, 200);
    assert_eq!(verify(node).0, 75);
    stop(node);
    // Opening the store removes the output of a compaction that the stop interrupted.
    drop(open_store(node));
    let table = largest_table(node).unwrap();
    // Leave a partial table, as a crash would. A normal start would remove it.
    std::fs::write(table.with_file_name("999"), "half a table").unwrap();
    let before = files(&node.data);
    let (code, text) = verify(node);
    assert!(code == 0 && text.contains("match their leaves"), "{text}");
    assert_eq!(files(&node.data), before);
    let find_file = |suffix: &str| before.keys().find(|it| it.ends_with(suffix)).unwrap().clone();
    let segment = find_file("segment-0000000001");
    type Corruption = fn(&mut Vec<u8>);
    let corruptions: [(PathBuf, Corruption, i32, &str); 7] = [
        (table.clone(), |it| it[0] ^= 1, 82, "from byte 0 of"),
        (table.clone(), |it| it[200_000] ^= 1, 82, "from byte 19"),
        (table, |it| it.truncate(100_000), 82, "of 100000 onwards"),
        (find_file("values/1"), |it| it[99] ^= 1, 82, "corrupt value at byte 12"),
        (find_file("manifest"), |it| it[25] ^= 1, 82, "is not a valid manifest"),
        (segment.clone(), |it| it[50_000..60_000].fill(1), 81, "offset"),
        (segment, |it| it.truncate(50_000), 81, "offset"),
    ];
    for (path, corrupt, expected, location) in corruptions {
        let original = std::fs::read(&path).unwrap();
        let mut bytes = original.clone();
        corrupt(&mut bytes);
        std::fs::write(&path, bytes).unwrap();
        let (code, text) = verify(node);
        let is_reported = text.contains(path.to_str().unwrap()) && text.contains(location);
        assert!(code == expected && is_reported, "{path:?}: {code} {text}");
        std::fs::write(&path, original).unwrap();
    }
    let table = largest_table(node).unwrap();
    std::fs::remove_file(&table).unwrap();
    let (_, text) = verify(node);
    let missing = format!("{}: file is missing", table.display());
    assert!(text.contains(&missing), "{text}");
}

/// TL-4, TL-6
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_byte_on_the_leader_is_detected_reported_and_healed_under_load() {
    let testbed = filled_cluster().await;
    let index = testbed.cluster.leader().await.unwrap();
    let node = &testbed.cluster.nodes[index];
    let load = Load::start(Plan { clients: 3, ..light_load(&testbed.cluster.nodes, "load-") });
    let file = corrupt_running_node(node).await;
    rejected_reads(node).await;
    let rebuilt = await_rebuilt(&testbed, index).await;
    let cause = rebuilt["cause_text"].as_str().unwrap();
    assert!(cause.contains(&file), "{file}: {rebuilt}");
    let old_files = node.data.join(rebuilt["old_files"].as_str().unwrap());
    assert!(old_files.join("current").is_file(), "{rebuilt}");
    assert_serves_all_keys(node).await;
    // After a second corruption, the node waits for an operator.
    corrupt_running_node(node).await;
    let healing = |chain: &Value| chain["nodes"][index]["quarantine"]["healing"].clone();
    await_chain(node, |chain| healing(chain) == "needs_operator").await;
    let other = &testbed.cluster.nodes[(index + 1) % 3];
    post(other, &format!("/v1/tamperlock/rebuild?node={}", node.name)).await;
    await_chain(node, is_intact).await;
    stop_and_verify(&testbed, load).await;
}

/// TL-5
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_corrupt_replicas_wait_for_an_operator_while_the_third_serves() {
    let mut testbed = filled_cluster().await;
    let nodes = &mut testbed.cluster.nodes;
    quarantine_two_nodes(nodes).await;
    let waits = |replica: &Value| replica["quarantine"]["healing"] == "needs_operator";
    let both_wait = |chain: &Value| waits(&chain["nodes"][0]) && waits(&chain["nodes"][1]);
    for node in &*nodes {
        await_chain(node, both_wait).await;
    }
    for node in &nodes[..2] {
        assert_eq!(rejected_reads(node).await, KEYS);
        assert_eq!(node.client().get("/readyz").await.unwrap().status, 503);
    }
    for node in &*nodes {
        put_ok(node, "meanwhile", b"v").await;
    }
    let status = nodes[2].get_json("/v1/cluster").await.unwrap();
    assert!(is_degraded_by(&status, "CHAIN_MISMATCH", "node1"), "{status:#}");
    await_chain(&nodes[2], both_wait).await;
    post(&nodes[2], "/v1/tamperlock/rebuild?node=node1&from=node3").await;
    // A majority is then intact, so the second node is rebuilt automatically.
    for index in [0, 1] {
        await_rebuilt(&testbed, index).await;
        assert_serves_all_keys(&testbed.cluster.nodes[index]).await;
    }
}

/// Returns a split cluster in which partition 1 is quarantined on the first two of three nodes.
async fn cluster_with_a_quarantined_partition() -> TestCluster {
    let mut testbed = healthy_three().await;
    run_ok(&testbed.cluster.nodes[0], &["partition", "split", "p"]);
    fill(&testbed).await;
    let nodes = &mut testbed.cluster.nodes;
    client_at(&nodes[0]).put("z", "v").await.unwrap();
    quarantine_two_nodes(nodes).await;
    testbed
}

/// PART-9: the first partition is quarantined on two nodes, and then on all three.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quarantined_partition_affects_only_its_own_keys() {
    let mut testbed = cluster_with_a_quarantined_partition().await;
    let nodes = &mut testbed.cluster.nodes;
    for node in &nodes[..2] {
        poll_until(async || {
            let response = node.client().get("/readyz").await.unwrap();
            (response.status == 200).then_some(()).ok_or(format!("{response:?}"))
        })
        .await;
        assert!(cli_at(node, &["get", "old-1", "--stale"]).1.contains("quarantine"));
        await_success(node, &["cluster", "transfer-leadership", "--to", &node.name]).await;
    }
    let dir = tempfile::tempdir().unwrap();
    let file = |name| dir.path().join(name).to_string_lossy().into_owned();
    assert!(await_success(&nodes[1], &["backup", &file("whole")]).await.contains(&format!(" {} keys", KEYS + 1)));

    corrupt_running_node(&nodes[2]).await;
    await_chain(&nodes[1], |chain| is_quarantined(chain, 2)).await;
    let status = cli_at(&nodes[1], &["cluster", "status"]).1;
    assert!(status.contains("every replica of partition 1 is quarantined, so its keys are unavailable"), "{status}");
    assert!(status.contains("except the following.\nUnavailable: partition 1 (keys before p)"), "{status}");
    let text = await_success(&nodes[1], &["backup", "--partial", &file("partial")]).await;
    assert!(text.contains("PARTIAL: it lacks keys before p"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_meta_group_drops_a_voter_beside_a_quarantined_partition() {
    let mut testbed = cluster_with_a_quarantined_partition().await;
    let nodes = &mut testbed.cluster.nodes;
    nodes[0].kill9().unwrap();
    let remove = "/v1/cluster/nodes/node1?force=true";
    poll_until(async || {
        let response = nodes[1].client().request(Method::DELETE, remove, &[], bytes::Bytes::new(), TIMEOUT).await;
        let status = nodes[1].get_json("/v1/cluster").await.unwrap();
        let mut replicas = status["groups"][0]["replicas"].as_array().unwrap().iter();
        let votes = replicas.any(|replica| replica["node"] == "node1" && replica["kind"] == "voter");
        if votes { Err(format!("{response:?} {status}")) } else { Ok(()) }
    })
    .await;
}

/// TL-2: an attacker who knows the file formats removes a write from one node's history and keeps all checksums valid.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forged_history_is_outvoted_at_its_first_leaf_and_healed() {
    let mut testbed = filled_cluster().await;
    let leader = testbed.cluster.leader().await.unwrap();
    let victim = (leader + 1) % 3;
    let nodes = &mut testbed.cluster.nodes;
    // The restart flushes the node's state, so the next write is stored only in its log.
    stop(&mut nodes[victim]);
    nodes[victim].start().unwrap();
    let revision = put_ok(&nodes[leader], "secret", b"v").await;
    let read = format!("/v1/kv/secret?consistency=stale&revision={revision}");
    testbed.cluster.await_healthy(TIMEOUT).await.unwrap();
    let node = &mut testbed.cluster.nodes[victim];
    assert_eq!(node.client().get(&read).await.unwrap().status, 200);
    kill_and_await_daemons(node);
    let store = open_store(node);
    let last = store.applied(FIRST_DATA_GROUP).unwrap().last_applied;
    let (index, term) = last.map(|last| (last.index + 1, last.term)).unwrap();
    // A blank entry would look like the election of a leader that the others have forgotten, and be kept (TL-9).
    let tick = Stamp { revision: Revision(revision), elapsed_ms: 0 }.prepend_to(&encode_command(&Command::Tick));
    let forged = LogEntry { position: LogPosition { term, index }, body: EntryBody::Normal(tick) };
    store.apply(FIRST_DATA_GROUP, &[forged], 0).unwrap();
    store.flush(FIRST_DATA_GROUP).unwrap();
    drop(store);
    let (code, text) = verify(node);
    let is_reported = text.contains(&format!("does not match entry {index} of the log"));
    assert!(code == 82 && is_reported, "{text}");
    node.start().unwrap();
    let rebuilt = await_rebuilt(&testbed, victim).await;
    assert_eq!(rebuilt["cause"], "outvoted");
    let cause = rebuilt["cause_text"].as_str().unwrap();
    assert!(cause.contains(&format!("log entry {index})")), "{cause}");
    let healed = testbed.cluster.nodes[victim].client().get(&read).await.unwrap();
    assert_eq!(healed.body, &b"v"[..]);
}
