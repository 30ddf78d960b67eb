//! Tests the migration of data below format level 5, from archives and beside running nodes of the earlier releases.

mod archived;
mod beside_older;
mod crashed;

use crate::support::{await_json, await_reason, call};
use http::Method;
use mareedb_testbed::cluster::Node;

/// Waits until a node explains its wait with `advice`, and asserts that it serves nothing.
async fn assert_waits(node: &Node, advice: &str) {
    await_reason(node, "MIGRATION_WAITING").await;
    await_json(node, "/v1/cluster", |status| status["reasons"].to_string().contains(advice)).await;
    for (method, query) in [(Method::PUT, ""), (Method::GET, ""), (Method::GET, "&consistency=stale")] {
        let response = call(node, method, &format!("/v1/kv/changed?timeout_ms=300{query}"), &[], b"").await;
        let text = String::from_utf8_lossy(&response.body);
        assert!(response.status == 503 && text.contains("NOT_READY") && text.contains("is migrated once"), "{text}");
    }
}
