//! Fills a cluster with data before an upgrade, and verifies the data afterwards.

use crate::etcd::{EtcdClient, await_etcd};
use crate::support::{TIMEOUT, TestCluster, await_json, run_ok};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::Method;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::{Client, Response, percent_encode};
use mareedb_testbed::release::Release;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;

/// A configuration that keeps an archive small.
pub const SMALL_SEGMENTS: &str = "[storage]\nsegment_bytes = 4325376\n";

/// Maps each Base64-encoded key to its value's hash, `create_revision`, `mod_revision` and `version`.
type Items = BTreeMap<String, (String, String, String, u64)>;

/// The client-visible contents of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The first three octets of the nodes' addresses.
    pub base: String,
    pub cluster_id: String,
    pub items: Items,
    /// The keys of the etcd API, each with its value and `mod_revision`.
    #[serde(default)]
    pub etcd: BTreeMap<String, (String, i64)>,
    /// A write that must take effect only once, regardless of which version receives the retry.
    #[serde(default)]
    pub idempotent: Option<Idempotent>,
    /// A lease that has keys.
    #[serde(default)]
    pub lease: Option<String>,
    /// The indexes of the nodes in the order in which they were killed, if that made their logs differ.
    #[serde(default)]
    pub crash_order: Vec<usize>,
}

/// A write with an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Idempotent {
    pub key: String,
    pub revision: String,
}

/// Returns the hexadecimal SHA-256 hash of a Base64-encoded value.
fn hash(value: &str) -> String {
    let value = STANDARD.decode(value).expect("the value should be Base64");
    let hash = ring::digest::digest(&ring::digest::SHA256, &value);
    hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

async fn put(client: &mut Client, key: &str, value: Vec<u8>, headers: &[(&str, &str)]) -> Response {
    let path = format!("/v1/kv/{}", percent_encode(key));
    let response = client.request(Method::PUT, &path, headers, value.into(), TIMEOUT).await;
    let response = response.expect("the node should respond");
    assert_eq!(response.status, 200, "{key}: {response:?}");
    response
}

/// Performs a variety of writes, and returns the resulting contents of the cluster. If it `splits` the keys, it also
/// writes etcd keys.
pub async fn fill(testbed: &TestCluster, release: Release, splits: bool) -> Content {
    let node = &testbed.cluster.nodes[0];
    let mut client = node.client();
    if !release.is_first() {
        // A new cluster raises its format level by itself, which also starts TamperLock.
        await_json(node, "/v1/tamperlock", |status| status["state"] == "on").await;
    }
    for number in 0..60 {
        let value = format!("value {number}").repeat(number);
        put(&mut client, &format!("many/{number:03}"), value.into(), &[]).await;
    }
    let mut etcd = BTreeMap::new();
    if splits {
        run_ok(node, &["partition", "split", "many/030"]);
        let client = EtcdClient::new(node.etcd());
        for number in 0..15 {
            let (key, value) = (format!("many/{:03}", number % 10), format!("etcd {number}"));
            let revision = client.put(&key, &value).await.expect("the put should succeed");
            etcd.insert(key, (value, revision));
        }
    }
    for round in 0..3 {
        for key in ["changed", "a b", "a/b", "a%2Fb", "schl\u{fc}ssel \u{9375}", &"k".repeat(3_000)] {
            put(&mut client, key, format!("round {round}").into(), &[]).await;
        }
    }
    put(&mut client, "large", vec![7; 300_000], &[]).await;
    put(&mut client, "deleted", b"soon".to_vec(), &[]).await;
    let delete = client.request(Method::DELETE, "/v1/kv/deleted", &[], Bytes::new(), TIMEOUT);
    assert_eq!(delete.await.expect("the node should respond").status, 200);
    let txn = json!({"success": [{"put": {"key": "txn/1", "value": "x"}}, {"put": {"key": "txn/2", "value": "y"}}]});
    let headers = [("content-type", "application/json")];
    let txn = client.request(Method::POST, "/v1/txn?encoding=utf8", &headers, txn.to_string().into(), TIMEOUT);
    let txn = txn.await.expect("the node should respond");
    assert_eq!(txn.status, 200, "{txn:?}");
    let key = "once".to_owned();
    let response = put(&mut client, &key, b"once".to_vec(), &[("idempotency-key", "the only one")]).await;
    let revision = response.json()["revision"].as_str().expect("the response should have a revision").to_owned();
    Content { etcd, idempotent: Some(Idempotent { key, revision }), ..read(node).await }
}

/// Reads the native keys of the cluster through `node`.
pub async fn read(node: &Node) -> Content {
    let status = node.get_json("/v1/cluster").await.expect("the node should return its status");
    let cluster_id = status["cluster_id"].as_str().unwrap_or_default().to_owned();
    let [a, b, c, _] = node.host.octets();
    let mut content = Content { base: format!("{a}.{b}.{c}"), cluster_id, ..Content::default() };
    let mut token = String::new();
    loop {
        let path = format!("/v1/kv?page_token={}", percent_encode(&token));
        let page = node.get_json(&path).await.expect("the page should be readable");
        for item in page["items"].as_array().expect("the page should have items") {
            let text = |name: &str| item[name].as_str().unwrap_or_default().to_owned();
            let hash = hash(&text("value"));
            let version = item["version"].as_u64().expect("the version should be a number");
            let found = (hash, text("create_revision"), text("mod_revision"), version);
            content.items.insert(text("key"), found);
        }
        match page["next_page_token"].as_str() {
            Some(next) => next.clone_into(&mut token),
            None => return content,
        }
    }
}

/// Asserts that retrying the idempotent write has no effect, and that every node returns exactly `expected`.
pub async fn assert_content(testbed: &TestCluster, expected: &Content) {
    if let Some(Idempotent { key, revision }) = &expected.idempotent {
        let mut client = testbed.cluster.nodes[1].client();
        let retry = put(&mut client, key, b"once".to_vec(), &[("idempotency-key", "the only one")]).await;
        assert_eq!(retry.json()["revision"], revision.as_str(), "the write was applied twice");
    }
    if !expected.etcd.is_empty() {
        await_etcd(testbed).await;
    }
    for node in &testbed.cluster.nodes {
        for (key, (value, revision)) in &expected.etcd {
            let item = EtcdClient::new(node.etcd()).get(key).await.expect("the get should succeed").expect(key);
            assert_eq!((&item.value[..], item.mod_revision), (value.as_bytes(), *revision), "{}: {key}", node.name);
        }
        let found = read(node).await;
        assert_eq!(found.cluster_id, expected.cluster_id, "{}", node.name);
        let missing: Vec<&String> = expected
            .items
            .iter()
            .filter(|(key, item)| found.items.get(*key) != Some(item))
            .map(|(key, _)| key)
            .collect();
        assert!(missing.is_empty(), "{}: lost or changed: {missing:?}", node.name);
        assert_eq!(found.items.len(), expected.items.len(), "{}: found keys that were not written", node.name);
    }
}
