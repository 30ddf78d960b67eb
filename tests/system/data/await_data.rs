//! Tests that native clients never see the empty or half-filled store of a restore or a replacing import.

use super::{Protection, client_at, cluster, rest, run_ok};
use crate::etcd::{EtcdClient, serving_etcd};
use crate::support::{await_healthy, await_json, run, stop, test_cluster};
use http::Method;
use mareedb_client::{ErrorCode, prefix};
use mareedb_testbed::cluster::Node;
use std::cell::Cell;
use std::time::{Duration, Instant};

const AWAITING: &str = "[storage]\nawait_data = true\n";

async fn assert_awaits_data(node: &Node) {
    for (method, path, body) in [
        (Method::GET, "/v1/kv/a", ""),
        (Method::GET, "/v1/kv/a?max_staleness_ms=60000", ""),
        (Method::GET, "/v1/kv?prefix=", ""),
        (Method::PUT, "/v1/kv/a", "early"),
        (Method::POST, "/v1/leases", r#"{"ttl_ms": 60000}"#),
        (Method::GET, "/v1/watch?prefix=", ""),
    ] {
        let response = rest(node, method, path, body).await;
        let text = response.json().to_string();
        assert!(response.status == 503 && text.contains("storage.await_data"), "RESTORE-7: {path}: {text}");
    }
}

/// RESTORE-7
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_native_client_is_served_before_a_restore_has_filled_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup").to_str().unwrap().to_owned();
    let ((old, source), mut new) = tokio::join!(cluster(1, ""), serving_etcd(test_cluster(3, AWAITING)));
    source.put("a", "saved").await.unwrap();
    run_ok(&old.cluster.nodes[0], &["backup", &file]);
    for node in &new.cluster.nodes {
        assert_awaits_data(node).await;
    }
    let node = &new.cluster.nodes[0];
    await_json(node, "/v1/cluster", |status| status["notices"].to_string().contains("AWAITING_DATA")).await;
    assert!(run_ok(node, &["cluster", "status"]).contains("import FILE --space native --replace"));
    let early = format!("{file}.early");
    assert!(run(node, &["backup", &early], 1).contains("the backup would be empty"));
    assert!(!std::path::Path::new(&early).exists());
    EtcdClient::new(node.etcd()).put("etcd", "is served").await.unwrap();
    run_ok(node, &["backup", &early]);

    run_ok(node, &["restore", &file]);
    for node in &new.cluster.nodes {
        assert_eq!(rest(node, Method::GET, "/v1/kv/a", "").await.body, "saved");
    }
    await_json(node, "/v1/cluster", |status| !status["notices"].to_string().contains("AWAITING_DATA")).await;

    // The setting does not close a key space that its clients have emptied.
    client_at(&new, 0).delete_range(prefix("a")).await.unwrap();
    new.cluster.nodes.iter_mut().for_each(stop);
    new.cluster.start_all().unwrap();
    await_healthy(&new).await;
    assert_eq!(client_at(&new, 0).get("a").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_backup_is_rejected_before_the_awaited_etcd_key_space_exists() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup").to_str().unwrap().to_owned();
    let (testbed, db) = cluster(1, "[etcd]\nawait_data = true\n").await;
    let node = &testbed.cluster.nodes[0];
    assert!(run(node, &["backup", &file], 1).contains("waiting for its data (etcd.await_data)"));
    assert!(!std::path::Path::new(&file).exists());
    db.put("native", "is served").await.unwrap();
    run_ok(node, &["backup", &file]);
}

/// RESTORE-1, RESTORE-7
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_see_all_keys_of_a_replacing_import_or_none() {
    const KEYS: u64 = 3_000;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("keys.csv").to_str().unwrap().to_owned();
    // The keys are not sorted, fill several pages, and the first one occurs again.
    let value = "v".repeat(500);
    let rows = Vec::from_iter((0..KEYS).map(|number| format!("k/{},{value},\n", number * 7 % KEYS))).concat();
    std::fs::write(&file, format!("key,value,ttl_ms\n{rows}k/0,later,600000\n")).unwrap();
    let testbed = crate::support::healthy(test_cluster(1, AWAITING).protected_by(Protection::Users)).await;
    let (node, db) = (&testbed.cluster.nodes[0], client_at(&testbed, 0));
    let import = ["import", &file, "--space", "native", "--replace", "--yes"];
    assert!(run(node, &["import", &file, "--replace", "--yes"], 64).contains("--space"));
    assert!(run(node, &import[..5], 64).contains("needs a confirmation"));
    assert!(run_ok(node, &[&import[..5], &["--dry-run"]].concat()).contains("nothing was imported"));
    assert_awaits_data(node).await;
    for command in [&["import", &file][..], &["import", &file, "--dry-run"], &["export"]] {
        let started = Instant::now();
        assert!(run(node, command, 1).contains("--space native --replace"));
        assert!(started.elapsed() < Duration::from_secs(20), "{command:?} retried until its timeout");
    }
    assert!(run(node, &["restore", &file], 1).contains("--space native --replace"));

    let is_done = Cell::new(false);
    let mut command = std::process::Command::new(crate::support::cli_path());
    command.envs(mareedb_testbed::tls::variables(node)).args(["--endpoint", &node.grpc()]).args(import);
    let importing = async {
        let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
        is_done.set(true);
        crate::support::code_and_text(output)
    };
    let reading = async {
        while !is_done.get() {
            // This is the last key of the file.
            let response = rest(node, Method::GET, "/v1/kv/k/0", "").await;
            assert!(response.status == 503 || response.body == "later", "RESTORE-1: {:?}", response.body);
        }
    };
    let ((code, text), ()) = tokio::join!(importing, reading);
    assert!(code == 0 && text.contains(&format!("imported {KEYS} keys")), "{text}");
    let first = db.get("k/0").await.unwrap().unwrap();
    assert!(first.value == "later" && first.expires_unix_ms > 0, "{first:?}");

    // A second import deletes the other keys in all partitions, and a comparison with an old key fails.
    db.put("z", "old").await.unwrap();
    run_ok(node, &["partition", "split", "k/2"]);
    run_ok(node, &import);
    assert_eq!(db.get("z").await.unwrap(), None);
    assert_eq!(db.count(prefix("")).await.unwrap(), KEYS);
    let outdated = db.put("k/0", "lost").if_revision(first.mod_revision).await;
    assert_eq!(outdated.unwrap_err().code(), Some(ErrorCode::PreconditionFailed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacing_import_rejects_a_large_on_expiry_before_it_deletes_the_keys() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("keys.jsonl").to_str().unwrap().to_owned();
    let on_expiry = serde_json::json!({"key": "b", "value": "v".repeat(16 << 10)});
    let line =
        serde_json::json!({"key": "a", "value": "", "encoding": "utf8", "ttl_ms": 60_000, "on_expiry": on_expiry});
    std::fs::write(&file, line.to_string()).unwrap();
    let (testbed, db) = cluster(1, "").await;
    db.put("old", "kept").await.unwrap();
    let node = &testbed.cluster.nodes[0];
    let text = run(node, &["import", &file, "--space", "native", "--replace", "--yes"], 1);
    assert!(text.contains("keys.jsonl:1: on_expiry has 16385 bytes"), "{text}");
    assert_eq!(rest(node, Method::GET, "/v1/kv/old", "").await.body, "kept");
}
