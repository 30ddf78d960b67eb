//! Checks REST, gRPC and the command line against the public API contract: names, structure and codes, on a real node.

mod bad_input;
mod console;
mod http_semantics;
mod limits;
mod members;
mod status;
mod tamperlock;

use crate::support::{TIMEOUT, TestCluster, await_status, call, cli, one_node, poll_until, put_ok, test_cluster};
use bytes::Bytes;
use http::Method;
use mareedb_api::v1::kv_client::KvClient;
use mareedb_api::v1::{DeleteRequest, GetRequest, PutRequest, RangeRequest};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::Response;
use serde_json::Value;
use std::time::Duration;

/// Sends a transaction whose keys and values are text.
async fn txn(node: &Node, body: &str) -> Response {
    let json = [("content-type", "application/json")];
    let path = "/v1/txn?encoding=utf8";
    call(node, Method::POST, path, &json, body.as_bytes()).await
}

/// Asserts that the JSON object has all of `fields`.
fn assert_fields(value: &Value, fields: &[&str]) {
    for field in fields {
        assert!(value.get(field).is_some(), "no field {field} in {value}");
    }
}

fn assert_error(response: &Response, status: u16, code: &str) {
    assert_eq!(response.status, status, "{response:?}");
    let body = response.json();
    assert_fields(&body, &["code", "message", "remedy", "retryable"]);
    assert_eq!(body["code"], code, "{body}");
    assert!(!body["message"].as_str().unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rest_fields_and_codes_match_the_contract() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];

    let put = call(node, Method::PUT, "/v1/kv/a%2Fb", &[], b"1").await;
    assert_eq!(put.status, 200, "{put:?}");
    let body = put.json();
    assert_eq!(body["key"], "YS9i", "keys are base64 of the decoded bytes: {body}");
    assert!(body["revision"].is_string(), "revisions are decimal strings: {body}");
    let revision = body["revision"].as_str().unwrap().to_owned();

    let get = call(node, Method::GET, "/v1/kv/a%2Fb", &[], b"").await;
    assert_eq!(&get.body[..], b"1");
    assert_eq!(get.headers["mareedb-revision"].to_str().unwrap(), revision);
    assert_eq!(get.headers["etag"].to_str().unwrap(), format!("\"{revision}\""));
    let stale = call(node, Method::GET, "/v1/kv/a%2Fb?consistency=stale", &[], b"").await;
    assert_eq!(&stale.body[..], b"1");

    let list = call(node, Method::GET, "/v1/kv?prefix=a&encoding=utf8", &[], b"").await;
    let list = list.json();
    assert_fields(&list["items"][0], &["key", "value", "create_revision", "mod_revision", "version"]);
    assert_eq!(list["items"][0]["version"], 1, "{list}");

    // Test If-Match with a quoted and an unquoted revision, and then If-None-Match.
    let quoted = format!("\"{revision}\"");
    let matched = call(node, Method::PUT, "/v1/kv/a%2Fb", &[("if-match", &quoted)], b"2").await;
    assert_eq!(matched.status, 200, "{matched:?}");
    let failed = call(node, Method::PUT, "/v1/kv/a%2Fb", &[("if-match", &revision)], b"3").await;
    assert_error(&failed, 412, "PRECONDITION_FAILED");
    let failed = call(node, Method::PUT, "/v1/kv/a%2Fb", &[("if-none-match", "*")], b"3").await;
    assert_error(&failed, 412, "PRECONDITION_FAILED");
    let absent = [("if-none-match", "*")];
    let rejected = call(node, Method::DELETE, "/v1/kv/a%2Fb", &absent, b"").await;
    assert_error(&rejected, 412, "PRECONDITION_FAILED");

    let deleted = call(node, Method::DELETE, "/v1/kv/a%2Fb", &[], b"").await;
    assert_eq!(deleted.json()["deleted"], true);
    assert_fields(&deleted.json(), &["revision"]);
    let deleted = call(node, Method::DELETE, "/v1/kv/a%2Fb", &[], b"").await;
    assert_eq!(deleted.json()["deleted"], false);
    assert_error(&call(node, Method::GET, "/v1/kv/a%2Fb", &[], b"").await, 404, "NOT_FOUND");

    let key = [("idempotency-key", "k1")];
    let first = call(node, Method::PUT, "/v1/kv/i", &key, b"1").await;
    let again = call(node, Method::PUT, "/v1/kv/i", &key, b"1").await;
    assert_eq!(first.body, again.body);
    assert_error(&call(node, Method::PUT, "/v1/kv/i", &key, b"2").await, 422, "IDEMPOTENCY_KEY_REUSED");

    let long = "k".repeat(4097);
    assert_error(&call(node, Method::PUT, &format!("/v1/kv/{long}"), &[], b"").await, 400, "KEY_TOO_LARGE");
    let big = vec![0; 1536 * 1024 + 1];
    assert_error(&call(node, Method::PUT, "/v1/kv/big", &[], &big).await, 413, "VALUE_TOO_LARGE");
    for path in [
        "/v1/kv/x?timeout_ms=soon",
        "/v1/kv/x?timeout_ms=60001",
        "/v1/kv/x?revision=-1",
        "/v1/kv/x?consistency=perhaps",
        "/v1/kv/x?consistency=stale&max_staleness_ms=5",
        "/v1/kv/x?consistency=linearizable&max_staleness_ms=5",
        "/v1/kv/x?max_staleness_ms=0",
        "/v1/kv/%zz",
    ] {
        assert_error(&call(node, Method::GET, path, &[], b"").await, 400, "BAD_REQUEST");
    }
    assert_error(&call(node, Method::GET, "/v1/nothing", &[], b"").await, 404, "NOT_FOUND");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_response_matches_the_contract() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let body = r#"{"compare":[{"key":"x","target":"mod_revision","op":"==","value":0}],
            "success":[{"put":{"key":"x","value":"1"}},{"get":{"key":"x"}},{"delete":{"key":"y"}},{"range":{"start":"a","end":"z","limit":5}}],
            "failure":[{"get":{"key":"x"}}]}"#;
    let response = txn(node, body).await;
    assert_eq!(response.status, 200, "{response:?}");
    let response = response.json();
    assert_fields(&response, &["succeeded", "revision", "results"]);
    assert_eq!(response["succeeded"], true);
    assert!(response["results"][0]["put"].is_object(), "{response}");
    assert_eq!(response["results"][1]["get"]["item"]["value"], "1", "{response}");
    assert_eq!(response["results"][2]["delete"]["deleted"], false, "{response}");
    assert_eq!(response["results"][3]["range"]["more"], false, "{response}");
    // A byte order mark is accepted, because some editors add one.
    let response = txn(node, &format!("\u{feff}{body}")).await.json();
    assert_eq!(response["succeeded"], false, "{response}");
    assert_eq!(response["results"].as_array().unwrap().len(), 1);

    let twice = r#"{"compare":[],"success":[{"put":{"key":"x","value":"1"}},{"delete":{"key":"x"}}],"failure":[]}"#;
    assert_error(&txn(node, twice).await, 400, "BAD_REQUEST");
    let op = r#"{"get":{"key":"x"}}"#;
    let many = format!(r#"{{"compare":[],"success":[{}],"failure":[]}}"#, [op; 129].join(","));
    assert_error(&txn(node, &many).await, 400, "BAD_REQUEST");
    for invalid in ["", "{", r#"{"success":[{"paint":{}}]}"#, r#"{"sucess":[]}"#] {
        assert_error(&txn(node, invalid).await, 400, "BAD_REQUEST");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_and_rest_return_the_same_results() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let mut client = KvClient::connect(format!("http://{}", node.grpc())).await.unwrap();
    let key = Bytes::from_static(b"g");
    let create = PutRequest { key: key.clone(), value: "v".into(), if_absent: true, ..PutRequest::default() };
    let put = client.put(create.clone()).await.unwrap().into_inner();
    let over_rest = call(node, Method::GET, "/v1/kv/g", &[], b"").await;
    assert_eq!(over_rest.headers["mareedb-revision"].to_str().unwrap(), put.revision.to_string());
    let again = client.put(create).await.unwrap_err();
    assert_eq!(again.code(), tonic::Code::FailedPrecondition, "{again:?}");
    let item = client
        .get(GetRequest { key: key.clone(), ..GetRequest::default() })
        .await
        .unwrap()
        .into_inner()
        .item
        .expect("the key should exist");
    assert_eq!((&item.value[..], item.version), (&b"v"[..], 1));
    let mut pages = client
        .range(RangeRequest { prefix: Some(Bytes::new()), ..RangeRequest::default() })
        .await
        .unwrap()
        .into_inner();
    let page = pages.message().await.unwrap().expect("the scan should return a page");
    assert_eq!(page.items, vec![item]);
    let deleted =
        client.delete(DeleteRequest { key: key.clone(), ..DeleteRequest::default() }).await.unwrap().into_inner();
    assert!(deleted.deleted);
    let absent = client.get(GetRequest { key, ..GetRequest::default() }).await.unwrap().into_inner();
    assert_eq!(absent.item, None);
    let large =
        client.put(PutRequest { key: Bytes::from(vec![b'k'; 4097]), ..PutRequest::default() }).await.unwrap_err();
    assert_eq!(large.code(), tonic::Code::InvalidArgument, "{large:?}");
    assert!(String::from_utf8_lossy(large.details()).contains("KEY_TOO_LARGE"), "details carry the code: {large:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cli_exit_codes_match_the_contract() {
    let testbed = one_node().await;
    let endpoint = testbed.cluster.nodes[0].grpc();
    for (arguments, code) in [
        (&["cluster", "status"][..], 0),
        (&["put", "a", "b"], 0),
        (&["get", "a"], 0),
        (&["get", "absent"], 1),
        (&["node", "status"], 0),
        (&["cluster", "elections"], 0),
        (&["paint", "it"], 64),
        (&["put"], 64),
    ] {
        let output = cli(&endpoint, arguments);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {output:?}");
    }
    let output = cli("127.0.0.1:1", &["get", "a"]);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    let output = cli(&endpoint, &["-o", "json", "cluster", "status"]);
    let over_cli: Value = serde_json::from_slice(&output.stdout).unwrap();
    let over_rest = testbed.cluster.nodes[0].get_json("/v1/cluster").await.unwrap();
    assert_eq!(over_cli["cluster_id"], over_rest["cluster_id"]);
    assert_eq!(over_cli["verdict"], "healthy");
}
