//! Tests TTLs and leases.

use super::watch::next;
use super::{cli, cluster, rest, run_ok};
use http::Method;
use mareedb_client::{ErrorCode, prefix};
use std::time::{Duration, Instant};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_and_leases_expire_but_never_early_across_a_leader_change() {
    let (mut testbed, db) = cluster(3, "").await;
    let (ttl, mut watch) = (Duration::from_secs(3), db.watch(prefix("")).await.unwrap());
    let (kept_alive, dropped) = (db.lease(ttl * 3).await.unwrap(), db.lease(ttl).await.unwrap());
    let start = Instant::now();
    db.put("kept", "").lease(&kept_alive).await.unwrap();
    db.put("leased", "job").lease(&dropped).on_expiry("back", None).await.unwrap();
    db.put("timed", "").ttl(ttl).await.unwrap();
    let id = dropped.id();
    drop(dropped);
    let renewed = Instant::now();
    drop(db.keep_alive(id).await.unwrap());
    let leader = testbed.cluster.leader().await.unwrap();
    testbed.cluster.nodes[leader].kill9().unwrap();
    let mut expired = Vec::new();
    while expired.len() < 3 {
        for change in next(&mut watch).await.into_iter().filter(|change| change.expired) {
            let since = if change.key == "timed" { start } else { renewed };
            assert!(since.elapsed() >= ttl, "LEASE-1: {change:?}");
            expired.push((change.key, change.item.map(|item| item.value)));
        }
    }
    expired.sort();
    assert_eq!(
        expired,
        [("back".into(), Some("job".into())), ("leased".into(), None), ("timed".into(), None)],
        "LEASE-2"
    );
    assert!(!kept_alive.is_lost() && db.get("kept").await.unwrap().is_some(), "LEASE-4");
    assert_eq!(db.keep_alive(id).await.err().unwrap().code(), Some(ErrorCode::NotFound), "LEASE-3");
    kept_alive.revoke().await.unwrap();
    assert!(matches!(&next(&mut watch).await[..], [change] if change.key == "kept" && !change.expired));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_and_ttls_over_rest_and_the_command_line() {
    let (testbed, _) = cluster(1, "").await;
    let node = &testbed.cluster.nodes[0];
    let lease = rest(node, Method::POST, "/v1/leases", r#"{"ttl_ms": 60000}"#).await.json()["lease"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(rest(node, Method::PUT, &format!("/v1/kv/a?lease={lease}"), "1").await.status, 200);
    let read = rest(node, Method::GET, "/v1/kv/a", "").await;
    assert!(
        read.headers["mareedb-lease"] == *lease && read.headers.contains_key("mareedb-expires-unix-ms"),
        "{read:?}"
    );
    assert_eq!(rest(node, Method::POST, &format!("/v1/leases/{lease}/keep-alive"), "").await.json()["ttl_ms"], 60_000);
    assert!(run_ok(node, &["lease", "show", &lease]).ends_with("\n  a\n"));
    assert!(run_ok(node, &["lease", "list"]).starts_with(&lease));
    let txn = format!(
        r#"{{"success": [{{"put": {{"key": "b", "value": "", "lease": "{lease}"}}}}, {{"put": {{"key": "c", "value": "", "ttl_ms": 100}}}}]}}"#
    );
    let written = rest(node, Method::POST, "/v1/txn?encoding=utf8", &txn).await;
    assert_eq!(written.status, 200, "{written:?}");
    let revision = written.json()["revision"].as_str().unwrap().to_owned();
    assert!(run_ok(node, &["watch", "--from", &revision, "--only", "expired", "--count", "1"]).contains("\texpire\tc"));
    run_ok(node, &["lease", "revoke", &lease]);
    assert_eq!(run_ok(node, &["scan", "--count"]), "0\n");
    assert_eq!(rest(node, Method::POST, "/v1/txn?encoding=utf8", &txn).await.status, 404);
    assert_eq!(cli(node, &["lease", "renew", &lease]).0, 1);
    for invalid in ["ttl_ms=0", "ttl_ms=5", "ttl_ms=1000&lease=1", "on_expiry_value=x"] {
        assert_eq!(rest(node, Method::PUT, &format!("/v1/kv/a?{invalid}"), "").await.status, 400, "{invalid}");
    }
}
