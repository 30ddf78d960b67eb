//! Tests export and import.

use super::{cli, client_at, cluster, run_ok};
use crate::etcd::{EtcdClient, serving_etcd};
use crate::support::real_etcd::RealEtcd;
use crate::support::{TIMEOUT, await_healthy, poll_until, run, stop, test_cluster};
use http::Method;
use mareedb_client::{Client, prefix, time, v1};
use std::time::Duration;

async fn contents(db: &Client) -> Vec<(bytes::Bytes, bytes::Bytes, bool, Option<v1::OnExpiry>)> {
    let items = db.list(prefix("")).await.unwrap().items;
    items.into_iter().map(|item| (item.key, item.value, item.expires_unix_ms != 0, item.on_expiry)).collect()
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
    db.put("timed", "").ttl(Duration::from_secs(600)).on_expiry("late", Some(b"")).await.unwrap();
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
    while time::of_revision(db.put("timed", "").ttl(TIMEOUT).on_expiry("late", Some(b"")).await.unwrap()) == at {}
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
    assert_eq!(
        contents(&db).await,
        [("a".into(), vec![255, 0].into(), false, None), ("b".into(), "v".into(), true, None)]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_10_lines_are_never_imported_into_the_other_key_space() {
    let (dir, testbed) = (tempfile::tempdir().unwrap(), serving_etcd(test_cluster(1, "")).await);
    let (node, db) = (&testbed.cluster.nodes[0], client_at(&testbed, 0));
    let [backup, lines] = ["backup", "lines"].map(|name| dir.path().join(name).display().to_string());
    let etcd = EtcdClient::new(node.etcd());
    etcd.put("secret", "etcd").await.unwrap();
    db.put("plain", "native").await.unwrap();
    run_ok(node, &["backup", &backup]);
    std::fs::write(&lines, run_ok(node, &["backup", "cat", &backup, "--space", "etcd"])).unwrap();
    for options in [&[][..], &["--dry-run"], &["--space", "native", "--replace", "--yes"], &["--space", "etcd"]] {
        let (code, text) = cli(node, &[&["import", &lines], options].concat());
        assert!(code == 1 && text.contains("--space etcd"), "RESTORE-10: {text}");
    }
    assert!(run_ok(node, &["export", &lines]).contains("was kept as"));
    run(node, &["import", &lines, "--space", "etcd", "--replace", "--yes"], 1);
    assert_eq!((db.get("secret").await, db.count(prefix("")).await), (Ok(None), Ok(1)));
    assert!(etcd.get("plain").await.unwrap().is_none() && etcd.get("secret").await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_11_an_import_beyond_the_quota_writes_nothing() {
    let (dir, (testbed, db)) = (tempfile::tempdir().unwrap(), cluster(1, "[storage]\nquota_bytes = 300000\n").await);
    let (node, file) = (&testbed.cluster.nodes[0], dir.path().join("keys.csv").display().to_string());
    // Each key has 1,000 bytes with its value.
    let import = |ranges: &[(&str, u32)], options: &[&str]| {
        let keys = ranges.iter().flat_map(|(name, count)| (0..*count).map(move |number| format!("{name}{number:03}")));
        let rows = Vec::from_iter(keys.map(|key| format!("{key},{}\n", "v".repeat(996))));
        std::fs::write(&file, format!("key,value\n{}", rows.concat())).unwrap();
        let (code, text) = cli(node, &[&["import", &file], options].concat());
        assert!(
            code == 0 || text.contains("QUOTA_EXCEEDED") && text.contains("Nothing was imported"),
            "RESTORE-11: {text}"
        );
        code == 0
    };
    assert!(!import(&[("a", 301)], &[]) && !import(&[("a", 301)], &["--dry-run"]));
    assert_eq!(db.count(prefix("")).await, Ok(0));
    // Repeated and overwritten keys count once, and the keys of the cluster count too.
    assert!(import(&[("a", 160), ("a", 160)], &[]));
    assert!(!import(&[("a", 100), ("b", 141)], &[]));
    assert_eq!(db.count(prefix("")).await, Ok(160));
    assert!(import(&[("a", 100), ("b", 140)], &[]));
    // Each partition has a quota of its own.
    run_ok(node, &["partition", "split", "m"]);
    assert!(!import(&[("x", 200), ("c", 1)], &["--dry-run"]));
    // The new partition has its parent's keys until it has swept them.
    poll_until(async || import(&[("x", 300), ("a", 160)], &[]).then_some(()).ok_or("it does not fit".to_owned())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_etcd_beyond_the_quota_replaces_nothing() {
    let testbed = test_cluster(1, "[storage]\nquota_bytes = 1000\n");
    testbed.cluster.nodes[0].add_setting("etcd", "quota_bytes = 1000").unwrap();
    let (Some(real), testbed) = tokio::join!(RealEtcd::start(), serving_etcd(testbed)) else { return };
    let (node, url) = (&testbed.cluster.nodes[0], real.url());
    let (source, target) = (EtcdClient::new(real.addr), EtcdClient::new(node.etcd()));
    for key in ["a", "b"] {
        source.put(key, &"v".repeat(600)).await.unwrap();
    }
    target.put("own", "").await.unwrap();
    let replace = "--space etcd --replace --yes";
    for options in
        ["--dry-run", "--space native", replace, &format!("{replace} --dry-run"), &format!("{replace} --follow")]
    {
        let arguments = Vec::from_iter(["import", "--etcd", &url].into_iter().chain(options.split(' ')));
        let text = run(node, &arguments, 1);
        assert!(text.contains("QUOTA_EXCEEDED") && !text.contains("incomplete"), "{options}: {text}");
    }
    assert!(target.get("own").await.unwrap().is_some());
}
