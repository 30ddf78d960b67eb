//! Tests the audit log.

use super::*;
use crate::support::{healthy, test_cluster};
use mareedb_client::compare;
use serde_json::Value;
use std::fs;
use std::path::Path;

/// Waits for an audit log line whose fields contain the `expected` values, and returns all lines.
pub(crate) async fn await_line(file: &Path, expected: &[(&str, &str)]) -> Vec<Value> {
    poll_until(async || {
        let text = fs::read_to_string(file).unwrap_or_default();
        let lines: Vec<Value> = text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        let is_match = |line: &Value| {
            expected.iter().all(|(name, value)| line[*name].as_str().is_some_and(|it| it.contains(value)))
        };
        lines.iter().any(is_match).then_some(lines).ok_or(format!("no {expected:?} in {text}"))
    })
    .await
}

/// SEC-13
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_events_denials_and_audited_keys_are_logged_and_strict_mode_blocks_unlogged_writes() {
    let dir = tempfile::tempdir().unwrap();
    let (logs, moved) = (dir.path().join("logs"), dir.path().join("moved"));
    fs::create_dir(&logs).unwrap();
    let file = logs.join("audit.jsonl");
    let testbed = healthy(test_cluster(
        1,
        &format!("[audit]\nfile = '{}'\nprefixes = ['pay/']\nstrict = true\n", file.display()),
    ))
    .await;
    let node = &testbed.cluster.nodes[0];
    let secret = add_user(node, "anna", "--write pay/ --write other/");
    run_as_root(node, "auth close");
    let anna = client(node, Security::new(&token(&secret)).unwrap());
    anna.put("other/k", "v").await.unwrap();
    for _ in 0..200 {
        anna.get("hidden").await.unwrap_err();
    }
    anna.put("pay/k", "a value").await.unwrap();
    await_line(&file, &[("event", "act"), ("by", "socket, uid"), ("what", "add the user anna"), ("outcome", "OK")])
        .await;
    await_line(&file, &[("event", "refused"), ("user", "anna"), ("outcome", "PERMISSION_DENIED")]).await;
    let lines = await_line(
        &file,
        &[("event", "write"), ("user", "anna"), ("what", "pay/k"), ("by", "token"), ("revision", "")],
    )
    .await;
    let text = Value::from(&lines[..]).to_string();
    assert!(lines.len() < 20 && ["other/k", "a value", &secret].iter().all(|it| !text.contains(it)), "{text}");

    fs::rename(&logs, &moved).unwrap();
    anna.put("pay/waits", "v").await.unwrap();
    await_cli_output(node, "node status", "The audit log is not being written").await;
    // The client retries until its timeout. If an attempt is in flight then, it reports an unknown outcome instead.
    poll_until(async || {
        let rejected = anna.with_timeout(Duration::from_secs(1)).put("pay/refused", "v").await.unwrap_err();
        (rejected.code() == Some(ErrorCode::NotReady)).then_some(()).ok_or(rejected.to_string())
    })
    .await;
    anna.put("other/k", "v").await.unwrap();
    fs::create_dir(&logs).unwrap();
    await_line(&file, &[("what", "pay/waits")]).await;
    assert_eq!(anna.get("pay/refused").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_6_each_line_has_the_real_outcome_and_nothing_is_left_out() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("audit.jsonl");
    let (testbed, _) =
        cluster_with_auth(1, &format!("[audit]\nfile = '{}'\nprefixes = ['pay/']\n", file.display())).await;
    let node = &testbed.cluster.nodes[0];
    let reads: Vec<String> = (0..60).map(|number| format!("--read team-{number}/")).collect();
    let anna = client(node, secured_user(node, "anna", &format!("{} --write pay/", reads.join(" "))));
    assert!(run_as_root(node, "auth log").contains("write 'pay/'"));
    let put = |key: &'static str| {
        mareedb_client::v1::op::Op::Put(mareedb_client::v1::op::Put { key: key.into(), ..Default::default() })
    };
    anna.txn()
        .when(compare::value("pay/absent", "v"))
        .then(put("pay/skipped"))
        .otherwise(put("pay/written"))
        .await
        .unwrap();
    anna.delete("pay/never").await.unwrap();
    let lease = anna.lease(TIMEOUT).await.unwrap();
    anna.put("pay/leased", "v").lease(&lease).on_expiry("pay/later", None).await.unwrap();
    lease.revoke().await.unwrap();
    for key in ["first", "second"] {
        anna.get(key).await.unwrap_err();
    }
    for (call, detail, outcome) in [
        ("Auth/Change", "write 'pay/'", "OK"),
        ("txn", "pay/skipped", "NOT_RUN"),
        ("txn", "pay/written", "OK"),
        ("delete", "pay/never", "NO_CHANGE"),
        ("put", "pay/later", "SCHEDULED"),
        ("revoke", "pay/later", "OK"),
        ("get", "second", "PERMISSION_DENIED"),
    ] {
        await_line(&file, &[("call", call), ("what", detail), ("outcome", outcome)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_log_level_silences_the_audit_log() {
    let testbed = healthy(test_cluster(1, "[log]\nlevel = 'error,audit=off'\n[audit]\nprefixes = ['pay/']\n")).await;
    let node = &testbed.cluster.nodes[0];
    run_as_root(node, "put pay/1 v");
    poll_until(async || node.log_tail().contains("pay/1").then_some(()).ok_or(node.log_tail())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_6_a_transaction_across_partitions_is_authorized_and_logged_as_one_request() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("audit.jsonl");
    let (testbed, _) =
        cluster_with_auth(1, &format!("[audit]\nfile = '{}'\nprefixes = ['pay/']\n", file.display())).await;
    let node = &testbed.cluster.nodes[0];
    run_as_root(node, "partition split pay/ pay/m");
    let anna = client(node, secured_user(node, "anna", "--write own/ --write pay/"));
    let denied = anna.txn().put("own/denied", "v").put("secret", "v").await;
    assert_eq!((error_code(denied), anna.get("own/denied").await.unwrap()), (Some(ErrorCode::PermissionDenied), None));
    anna.txn().put("pay/a", "v").put("pay/z", "v").await.unwrap();
    assert_eq!(anna.get("pay/z").await.unwrap().unwrap().by, "anna");

    // The key's own partition has no audited keys, but its target has.
    let lease = anna.lease(TIMEOUT).await.unwrap();
    anna.put("own/job", "v").lease(&lease).on_expiry("pay/later", None).await.unwrap();
    lease.revoke().await.unwrap();
    let lines = await_line(&file, &[("call", "revoke"), ("what", "pay/later"), ("outcome", "OK")]).await;
    for key in ["pay/a", "pay/z"] {
        let is_write =
            |line: &&Value| line["call"] == "txn" && line["what"].as_str().is_some_and(|it| it.contains(key));
        assert_eq!(lines.iter().filter(is_write).count(), 1, "{lines:?}");
    }
}
