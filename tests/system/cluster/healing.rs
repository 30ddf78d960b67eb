//! Tests tampering with the files of real nodes. The replica is quarantined, reported and rebuilt, and no client
//! receives wrong data.

use crate::support::stop;
use crate::support::{Bed, PATIENCE, bed, healthy, says, settle};
use http::Method;
use mareedb_ipc::wire::lasting::command::Rules;
use mareedb_ipc::wire::lasting::log::{EntryBody, LogEntry};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition};
use mareedb_storaged::state::{Store, StoreOptions};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::json_u64;
use mareedb_testbed::load::{Load, Plan};
use serde_json::Value;
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// The number of keys written before any file is modified. Their values fit in one table.
const KEYS: usize = 600;
const VALUE_BYTES: usize = 2000;

fn value(key: usize) -> Vec<u8> {
    format!("{key:0VALUE_BYTES$}").into_bytes()
}

/// Polls a node until its status of the data group's chain satisfies `predicate`, and returns that status.
async fn await_chain(node: &Node, is_wanted: impl Fn(&Value) -> bool) -> Value {
    let end = Instant::now() + PATIENCE;
    loop {
        let status = node.get_json("/v1/tamperlock").await;
        let chain = status.map_or(Value::Null, |status| status["groups"][1].clone());
        if is_wanted(&chain) {
            return chain;
        }
        assert!(Instant::now() < end, "{chain:#}\n{}", node.log_tail());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns whether all three replicas are serving, are identical, and agree on the root of the last seal.
fn is_whole(chain: &Value) -> bool {
    let copies = chain["nodes"].as_array().into_iter().flatten();
    let is_sound = |copy: &&Value| copy["agreement"] == "equal" && copy["is_unconfirmed"] != true;
    copies.filter(is_sound).count() == 3 && json_u64(&chain["seal"]["agreeing"]) == Some(3)
}

/// Waits until a node's replica has been rebuilt and all replicas are intact. Returns the status of the rebuild.
async fn await_rebuilt(bed: &Bed, at: usize) -> Value {
    let is_rebuilt = |chain: &Value| chain["nodes"][at]["last_rebuild"].is_object();
    let chain = await_chain(&bed.cluster.nodes[at], |it| is_rebuilt(it) && is_whole(it)).await;
    bed.cluster.await_healthy(PATIENCE).await.unwrap();
    chain["nodes"][at]["last_rebuild"].clone()
}

async fn filled() -> Bed {
    let bed = healthy(bed(3, "")).await;
    let mut client = bed.cluster.nodes[0].client();
    for key in 0..KEYS {
        let written = client.put(&format!("old-{key}"), &value(key)).await;
        assert_eq!(written.unwrap().status, 200);
    }
    for node in &bed.cluster.nodes {
        await_chain(node, |it| is_whole(it) && largest_table(node).is_some()).await;
    }
    bed
}

fn largest_table(node: &Node) -> Option<PathBuf> {
    let trees = std::fs::read_dir(node.data.join("state")).ok()?.flatten();
    let trees = trees.filter(|tree| tree.file_name().to_string_lossy().starts_with("tree-"));
    let tables = trees.filter_map(|tree| std::fs::read_dir(tree.path().join("tables")).ok());
    let sized = tables.flatten().flatten().filter_map(|table| {
        let bytes = table.metadata().ok()?.len();
        (bytes > 500_000).then(|| (bytes, table.path()))
    });
    sized.max().map(|(_, path)| path)
}

/// Flips one bit of a node's largest table, `before_end` bytes before its end. Returns the table's path.
fn edit(node: &Node, before_end: u64) -> String {
    let path = largest_table(node).expect("a table file should exist");
    let file = std::fs::File::options().read(true).write(true).open(&path);
    let (file, mut byte) = (file.unwrap(), [0]);
    let at = file.metadata().unwrap().len() - before_end;
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
    path.display().to_string()
}

fn load(bed: &Bed) -> Load {
    Load::start(Plan {
        targets: bed.cluster.nodes.iter().map(Node::rest).collect(),
        clients: 3,
        rate: 100,
        value_bytes: 100,
        prefix: "load-".into(),
    })
}

/// Reads the initial keys from a node's local replica and returns the number of rejected reads. Asserts that all other
/// reads return the correct value.
async fn refused_reads(node: &Node) -> usize {
    let (mut client, mut refused) = (node.client(), 0);
    for key in 0..KEYS {
        let path = format!("/v1/kv/old-{key}?consistency=stale&timeout_ms=200");
        let read = client.get(&path).await.unwrap();
        if read.status == 503 {
            refused += 1;
        } else {
            assert!(read.body == value(key), "the read returned a wrong value: {read:?}");
        }
    }
    refused
}

async fn order(node: &Node, path: &str) {
    let mut client = node.client();
    let ordered = client.request(Method::POST, path, &[], bytes::Bytes::new(), PATIENCE);
    let ordered = ordered.await.unwrap();
    assert_eq!(ordered.status, 200, "{ordered:?}");
}

/// Runs `--verify` on a node's data directory, and returns the exit code and the output.
fn verify(node: &Node) -> (i32, String) {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_maree-db-server"));
    let output = command.arg("--verify").arg("--config").arg(&node.config);
    let output = output.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    let code = output.status.code().unwrap();
    (code, String::from_utf8(text).unwrap())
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
async fn verify_names_edited_truncated_and_missing_files_with_their_place_and_changes_nothing() {
    let mut bed = filled().await;
    let node = &mut bed.cluster.nodes[0];
    let large = node.client().put("large", &[7; 9000]).await.unwrap();
    let revision = json_u64(&large.json()["revision"]).unwrap();
    let read = format!("/v1/kv/large?consistency=stale&revision={revision}");
    assert_eq!(node.client().get(&read).await.unwrap().status, 200);
    assert_eq!(verify(node).0, 75);
    stop(node);
    let table = largest_table(node).unwrap();
    // Leave a partial table, as a crash would. A normal start would remove it.
    std::fs::write(table.with_file_name("999"), "half a table").unwrap();
    let before = files(&node.data);
    let (code, text) = verify(node);
    assert!(code == 0 && text.contains("match their leaves"), "{text}");
    assert_eq!(files(&node.data), before);
    let named = |end: &str| before.keys().find(|it| it.ends_with(end)).unwrap().clone();
    let segment = named("segment-0000000001");
    type Harm = fn(&mut Vec<u8>);
    let harms: [(PathBuf, Harm, i32, &str); 7] = [
        (table.clone(), |it| it[0] ^= 1, 82, "from byte 0 of"),
        (table.clone(), |it| it[200_000] ^= 1, 82, "from byte 19"),
        (table, |it| it.truncate(100_000), 82, "of 100000 onwards"),
        (named("values/1"), |it| it[99] ^= 1, 82, "corrupt value at byte 12"),
        (named("manifest"), |it| it[25] ^= 1, 82, "is not a valid manifest"),
        (segment.clone(), |it| it[50_000..60_000].fill(1), 81, "offset"),
        (segment, |it| it.truncate(50_000), 81, "offset"),
    ];
    for (path, harm, expected, place) in harms {
        let sound = std::fs::read(&path).unwrap();
        let mut bytes = sound.clone();
        harm(&mut bytes);
        std::fs::write(&path, bytes).unwrap();
        let (code, text) = verify(node);
        let is_named = text.contains(path.to_str().unwrap()) && text.contains(place);
        assert!(code == expected && is_named, "{path:?}: {code} {text}");
        std::fs::write(&path, sound).unwrap();
    }
    let table = largest_table(node).unwrap();
    std::fs::remove_file(&table).unwrap();
    let (_, text) = verify(node);
    let missing = format!("{}: file is missing", table.display());
    assert!(text.contains(&missing), "{text}");
}

/// TL-4, TL-6
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_changed_byte_on_the_leader_is_found_named_and_healed_under_load() {
    let bed = filled().await;
    let at = bed.cluster.leader().await.unwrap();
    let (node, load) = (&bed.cluster.nodes[at], load(&bed));
    let file = edit(node, 300_000);
    refused_reads(node).await;
    let rebuilt = await_rebuilt(&bed, at).await;
    let cause = rebuilt["cause_text"].as_str().unwrap();
    assert!(cause.contains(&file), "{file}: {rebuilt}");
    let old_files = node.data.join(rebuilt["old_files"].as_str().unwrap());
    assert!(old_files.join("current").is_file(), "{rebuilt}");
    assert_eq!(refused_reads(node).await, 0);
    // After a second corruption, the node waits for an operator.
    edit(node, 300_000);
    let healing = |chain: &Value| chain["nodes"][at]["quarantine"]["healing"].clone();
    await_chain(node, |chain| healing(chain) == "needs_operator").await;
    let other = &bed.cluster.nodes[(at + 1) % 3];
    order(other, &format!("/v1/tamperlock/rebuild?node={}", node.name)).await;
    await_chain(node, is_whole).await;
    settle(&bed, load).await;
}

/// TL-5
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_edited_copies_of_three_wait_for_an_operator_while_the_third_serves() {
    let mut bed = filled().await;
    let nodes = &mut bed.cluster.nodes;
    nodes[..2].iter_mut().for_each(stop);
    // This corruption prevents the first node's table from being opened.
    edit(&nodes[0], 30);
    edit(&nodes[1], 300_000);
    // Start the nodes in turn, so that neither is a rebuild source for the other before it has checked its own files.
    nodes[1].start().unwrap();
    await_chain(&nodes[1], |it| it["nodes"][1]["quarantine"].is_object()).await;
    nodes[0].start().unwrap();
    let waits = |copy: &Value| copy["quarantine"]["healing"] == "needs_operator";
    let both_wait = |chain: &Value| waits(&chain["nodes"][0]) && waits(&chain["nodes"][1]);
    for node in &*nodes {
        await_chain(node, both_wait).await;
    }
    for node in &nodes[..2] {
        assert_eq!(refused_reads(node).await, KEYS);
        assert_eq!(node.client().get("/readyz").await.unwrap().status, 503);
    }
    for node in &*nodes {
        let written = node.client().put("meanwhile", b"v").await.unwrap();
        assert_eq!(written.status, 200, "{written:?}");
    }
    let status = nodes[2].get_json("/v1/cluster").await.unwrap();
    assert!(says(&status, "CHAIN_MISMATCH", "node1"), "{status:#}");
    await_chain(&nodes[2], both_wait).await;
    order(&nodes[2], "/v1/tamperlock/rebuild?node=node1&from=node3").await;
    // A majority is then intact, so the second node is rebuilt automatically.
    for at in [0, 1] {
        await_rebuilt(&bed, at).await;
        assert_eq!(refused_reads(&bed.cluster.nodes[at]).await, 0);
    }
}

/// TL-2: an attacker who knows the file formats removes a write from one node's history and keeps all checksums valid.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forged_history_is_outvoted_at_its_first_leaf_and_healed() {
    let mut bed = filled().await;
    let leader = bed.cluster.leader().await.unwrap();
    let at = (leader + 1) % 3;
    let nodes = &mut bed.cluster.nodes;
    // The restart flushes the node's state, so the next write is stored only in its log.
    stop(&mut nodes[at]);
    nodes[at].start().unwrap();
    let written = nodes[leader].client().put("secret", b"v").await.unwrap();
    let revision = json_u64(&written.json()["revision"]).unwrap();
    let read = format!("/v1/kv/secret?consistency=stale&revision={revision}");
    bed.cluster.await_healthy(PATIENCE).await.unwrap();
    let node = &mut bed.cluster.nodes[at];
    assert_eq!(node.client().get(&read).await.unwrap().status, 200);
    node.kill9().unwrap();
    let store = Store::open(StoreOptions {
        dir: node.data.join("state"),
        cache_bytes: 1 << 20,
        unflushed_bytes_max: 1 << 20,
        proofs_bytes: 1 << 20,
        first_rules: Rules::default(),
    });
    let store = store.unwrap();
    let last = store.applied(FIRST_DATA_GROUP).unwrap().last_applied;
    let (index, term) = last.map(|last| (last.index + 1, last.term)).unwrap();
    let blank = LogEntry { position: LogPosition { term, index }, body: EntryBody::Blank };
    store.apply(FIRST_DATA_GROUP, &[blank], 0).unwrap();
    store.flush(FIRST_DATA_GROUP).unwrap();
    drop(store);
    let (code, text) = verify(node);
    let is_named = text.contains(&format!("does not match entry {index} of the log"));
    assert!(code == 82 && is_named, "{text}");
    node.start().unwrap();
    let rebuilt = await_rebuilt(&bed, at).await;
    assert_eq!(rebuilt["cause"], "outvoted");
    let cause = rebuilt["cause_text"].as_str().unwrap();
    assert!(cause.contains(&format!("log entry {index})")), "{cause}");
    let healed = bed.cluster.nodes[at].client().get(&read).await.unwrap();
    assert_eq!(healed.body, &b"v"[..]);
}
