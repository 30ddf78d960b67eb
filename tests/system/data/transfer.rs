//! Tests export and import.

use super::{cli, cluster, run_ok};
use crate::support::real_etcd::RealEtcd;
use crate::support::{TIMEOUT, await_healthy, stop};
use http::Method;
use mareedb_client::{Client, prefix, time};
use std::time::Duration;

async fn contents(db: &Client) -> Vec<(bytes::Bytes, bytes::Bytes, bool)> {
    let items = db.list(prefix("")).await.unwrap().items;
    items.into_iter().map(|item| (item.key, item.value, item.expires_unix_ms != 0)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_round_trips_and_an_invalid_line_prevents_the_import() {
    let (dir, (testbed, db)) = (tempfile::tempdir().unwrap(), cluster(1, "[limits]\ntxn_operations_max = 3\n").await);
    let node = &testbed.cluster.nodes[0];
    for (number, value) in
        [&b"007"[..], b"=1+1", b"a,\"b\"\r\n", b"\xff\0", b"", "grün".as_bytes()].into_iter().enumerate()
    {
        db.put(number.to_string(), value).await.unwrap();
    }
    db.put("timed", "").ttl(Duration::from_secs(600)).await.unwrap();
    let expected = contents(&db).await;
    for name in ["keys.jsonl", "keys.csv"] {
        let path = dir.path().join(name);
        let file = path.to_str().unwrap();
        run_ok(node, &["export", file]);
        run_ok(node, &["del", "--prefix", "--all", ""]);
        let intact = std::fs::read(&path).unwrap();
        std::fs::write(&path, [&intact[..], b"broken\n"].concat()).unwrap();
        let (code, text) = cli(node, &["import", file]);
        let line = if name == "keys.csv" { 9 } else { 8 };
        assert!(code == 1 && text.contains(&format!("{name}:{line}: ")), "{text}");
        assert_eq!(contents(&db).await, []);
        std::fs::write(&path, intact).unwrap();
        assert_eq!(run_ok(node, &["import", file]), "imported 7 keys\n");
        assert_eq!(contents(&db).await, expected, "{name}");
    }
    // Importing a historical export must not permanently restore a key whose lease has been revoked.
    let lease = db.lease(TIMEOUT).await.unwrap();
    let at = time::of_revision(db.put("leased", "").lease(&lease).await.unwrap());
    while time::of_revision(db.put("timed", "").ttl(TIMEOUT).await.unwrap()) == at {}
    lease.revoke().await.unwrap();
    let path = dir.path().join("past.csv");
    run_ok(node, &["export", path.to_str().unwrap(), "--prefix", "leased", "--at", &time::show(at)]);
    assert!(run_ok(node, &["import", path.to_str().unwrap()]).contains("skipped 1 that had expired"));
    // A line that violates only the cluster's limits is also detected before anything is imported.
    let path = dir.path().join("long.csv");
    std::fs::write(&path, format!("key,value\nnew,1\n{},2\n", "k".repeat(5_000))).unwrap();
    let (code, text) = cli(node, &["import", path.to_str().unwrap()]);
    assert!(code == 1 && text.contains("long.csv:3: "), "{text}");
    assert_eq!(contents(&db).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exported_expiry_time_accounts_for_downtime() {
    const DOWNTIME: Duration = Duration::from_secs(2);
    let (mut testbed, db) = cluster(1, "").await;
    db.put("session", "").ttl(TIMEOUT * 10).await.unwrap();
    let exported_expiry = |node: &_| {
        let exported = run_ok(node, &["export"]);
        let item: serde_json::Value = serde_json::from_str(exported.lines().next().unwrap()).unwrap();
        item["expires_unix_ms"].to_string().trim_matches('"').parse::<u64>().unwrap()
    };
    let node = &mut testbed.cluster.nodes[0];
    let before = exported_expiry(node);
    assert_eq!(before, db.get("session").await.unwrap().unwrap().expires_unix_ms);
    stop(node);
    tokio::time::sleep(DOWNTIME).await;
    node.start().unwrap();
    await_healthy(&testbed).await;
    assert!(exported_expiry(&testbed.cluster.nodes[0]) >= before + DOWNTIME.as_secs() * 1_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_imported_from_etcd() {
    let (Some(etcd), (testbed, db)) = tokio::join!(RealEtcd::start(), cluster(1, "")) else { return };
    let mut http = mareedb_testbed::http::Client::new(etcd.addr);
    for (path, body) in [
        ("/v3/lease/grant", r#"{"ID": 7, "TTL": 600}"#),
        ("/v3/kv/put", r#"{"key": "YQ==", "value": "/wA="}"#),
        ("/v3/kv/put", r#"{"key": "Yg==", "value": "dg==", "lease": 7}"#),
    ] {
        assert_eq!(http.request(Method::POST, path, &[], body.into(), TIMEOUT).await.unwrap().status, 200, "{path}");
    }
    assert!(run_ok(&testbed.cluster.nodes[0], &["import", "--etcd", &etcd.url()]).starts_with("imported 2 keys"));
    assert_eq!(contents(&db).await, [("a".into(), vec![255, 0].into(), false), ("b".into(), "v".into(), true)]);
}
