//! Tests reads at a past time, per-prefix retention, and counting, sorting and deleting ranges.

use super::{cluster, rest, run_ok};
use http::Method;
use mareedb_client::{prefix, time};
use serde_json::{Value, json};

fn keys(response: &Value) -> Vec<&str> {
    response["items"].as_array().unwrap().iter().map(|item| item["key"].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_is_readable_by_time_and_retained_per_prefix() {
    let (testbed, db) = cluster(1, "[storage]\nhistory_ms = 1000\n").await;
    let node = &testbed.cluster.nodes[0];
    run_ok(node, &["retention", "kept/", "30d"]);
    let first = db.txn().put("kept/a", "old").put("other", "old").await.unwrap().revision;
    let timestamp = time::show(time::of_revision(first));
    // Nothing has been written since that time, but the result must still be repeatable.
    assert_eq!(run_ok(node, &["get", "other", "--at", &timestamp]), "old");
    db.txn().put("kept/a", "new").put("other", "new").await.unwrap();
    let txn = json!({"success": [{"get": {"key": "other", "at": timestamp}}, {"delete": {"key": "kept/a"}}, {"get": {"key": "other"}}]});
    let results = rest(node, Method::POST, "/v1/txn?encoding=utf8", &txn.to_string()).await.json()["results"].clone();
    assert_eq!([&results[0]["get"]["item"]["value"], &results[2]["get"]["item"]["value"]], ["old", "new"], "{results}");
    while rest(node, Method::GET, &format!("/v1/kv/other?at={timestamp}"), "").await.status != 410 {
        db.put("clock", "").await.unwrap();
    }
    assert_eq!(run_ok(node, &["scan", "kept/", "--at", &timestamp]), "kept/a\told\n");
    let change_columns = |text: String| {
        text.lines().filter_map(|line| Some(line.splitn(3, '\t').nth(2)?.to_owned())).collect::<Vec<_>>()
    };
    assert_eq!(
        change_columns(run_ok(node, &["history", "kept/a"])),
        ["delete\tkept/a", "put\tkept/a\tnew", "put\tkept/a\told"]
    );
    assert_eq!(
        change_columns(run_ok(node, &["watch", "kept/", "--since", &timestamp, "--count", "2"])),
        ["put\tkept/a\tnew", "delete\tkept/a"]
    );
    for invalid in ["2999-01-01T00:00Z", "2026-12-18T10:00"] {
        assert_eq!(rest(node, Method::GET, &format!("/v1/kv/other?at={invalid}"), "").await.status, 400, "{invalid}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_are_counted_sorted_and_deleted() {
    let (testbed, db) = cluster(1, "").await;
    let node = &testbed.cluster.nodes[0];
    for key in ["r/b", "r/c", "r/a", "r/b"] {
        db.put(key, "").await.unwrap();
    }
    for (order, expected) in [
        ("key_descending", ["r/c", "r/b", "r/a"]),
        ("newest", ["r/b", "r/a", "r/c"]),
        ("oldest", ["r/b", "r/c", "r/a"]),
    ] {
        let path = format!("/v1/kv?prefix=r/&encoding=utf8&limit=2&order={order}");
        let first = node.get_json(&path).await.unwrap();
        let second =
            node.get_json(&format!("{path}&page_token={}", first["next_page_token"].as_str().unwrap())).await.unwrap();
        assert_eq!([keys(&first), keys(&second)].concat(), expected, "{order}");
    }
    let txn = json!({
        "compare": [{"key": "none", "target": "value", "op": "==", "value": "x", "or_absent": true}],
        "success": [{"delete_range": {"prefix": "r/"}}, {"put": {"key": "r/a", "value": "only"}}, {"count": {"prefix": "r/"}}],
    });
    let response = rest(node, Method::POST, "/v1/txn?encoding=utf8", &txn.to_string()).await.json();
    assert_eq!(response["results"][2]["count"]["count"], 1, "{response}");
    for hundred in 0..110 {
        (0..100).fold(db.txn(), |txn, number| txn.put(format!("many/{hundred}/{number}"), "")).await.unwrap();
    }
    assert_eq!(db.count(prefix("many/")).await, Ok(11_000));
    assert_eq!(rest(node, Method::DELETE, "/v1/kv?prefix=", "").await.status, 400);
    assert_eq!(run_ok(node, &["del", "--prefix", "many/"]), "deleted: 11000\n");
    assert_eq!(node.get_json("/v1/kv?count=true").await.unwrap()["count"], 1);
}
