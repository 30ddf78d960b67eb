//! Tests that invalid or oversized input is rejected or served, and never crashes a daemon.

use super::*;
use crate::support::peer::{identity_of, key_of, open_with_key};
use mareedb_gatewayd::peer::frame::{Call, Reply};
use mareedb_ipc::wire::stable::command::{Cause, Command, Rules, encode_command};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, NodeId};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_input_is_rejected_before_it_can_crash_a_daemon() {
    let testbed = crate::support::healthy_three().await;
    let node = &testbed.cluster.nodes[0];
    let pids = || ["consensusd", "storaged", "gatewayd"].map(|daemon| node.daemon_pid(daemon));
    let before = pids();
    // Each value in this transaction is within the limit, but their total size is not.
    let value = "v".repeat(1400 << 10);
    let compare = format!(r#"{{"key":"x","target":"value","op":"==","value":"{value}"}}"#);
    let large = format!(r#"{{"compare":[{compare},{compare}],"success":[{{"get":{{"key":"x"}}}}],"failure":[]}}"#);
    assert_error(&txn(node, &large).await, 413, "VALUE_TOO_LARGE");
    // Use the peer protocol to send an undecodable command, and a command that only a leader may propose.
    let (key, member) = (key_of(&testbed.cluster.nodes[1]), identity_of(&testbed.cluster.nodes[1]).await);
    let lead = Command::Lead { node: NodeId(1), cause: Cause::NoLeader, rules: Rules::default() };
    for command in [Bytes::from_static(&[0xff]), encode_command(&lead)] {
        let propose = Call::ProposeSoon { group: FIRST_DATA_GROUP, command, clock_us_min: 0 };
        let reply = open_with_key(node, &key, member.clone()).await.unwrap().call(propose).await.unwrap();
        assert!(matches!(&reply, Reply::Proposed(Err(ConsensusError::Rejected(_)))), "{reply:?}");
    }
    put_ok(node, "after", b"v").await;
    assert_eq!(pids(), before, "{}", node.log_tail());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_large_responses_all_arrive_without_crashing_a_daemon() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let large = vec![b'v'; 1400 << 10];
    put_ok(node, "large", &large).await;
    let before = node.daemon_pid("storaged");
    // Each response is 1.9 MB. Together they exceed the maximum message size of every ring.
    let read =
        br#"{"compare":[],"success":[{"get":{"key":"bGFyZ2U="}},{"put":{"key":"eA==","value":"eA=="}}],"failure":[]}"#;
    let json = [("content-type", "application/json")];
    let reads = (0..24).map(|_| call(node, Method::POST, "/v1/txn", &json, read));
    for response in futures::future::join_all(reads).await {
        assert_eq!(response.status, 200, "{:?}", response.headers);
        let item = &response.json()["results"][0]["get"]["item"];
        assert!(item["value"].as_str().unwrap().len() > large.len());
    }
    assert_eq!(node.daemon_pid("storaged"), before, "{}", node.log_tail());
}
