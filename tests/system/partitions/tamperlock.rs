//! Tests receipts, checkpoints, seals and rebuilds for partitions that are split and moved.

use super::spread::are_fully_replicated;
use super::{await_partitions, cli, client_at, run_ok};
use crate::support::{
    TIMEOUT, TestCluster, await_json, healthy, put_file, server_with_faults, test_cluster, test_cluster_of,
};
use mareedb_api::ErrorCode;
use mareedb_client::prefix;
use mareedb_testbed::http::json_u64;
use mareedb_testbed::tls::Protection;
use serde_json::json;
use std::time::Instant;
use tokio::time::timeout;

/// Starts five nodes with three replicas per partition, so that a majority of a partition's replicas can move.
async fn five_nodes() -> TestCluster {
    spread(test_cluster(5, "")).await
}

async fn spread(mut testbed: TestCluster) -> TestCluster {
    for node in &mut testbed.cluster.nodes {
        node.add_setting("cluster", "placement = \"spread\"").unwrap();
        node.start().unwrap();
    }
    await_partitions(&testbed.cluster.nodes[0], "three replicas among five nodes", are_fully_replicated).await;
    testbed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proofs_remain_valid_after_a_partition_moves() {
    let testbed = five_nodes().await;
    let nodes = &testbed.cluster.nodes;
    let dir = tempfile::tempdir().unwrap();
    let [history, early, late, again] =
        ["history", "early", "late", "again"].map(|name| dir.path().join(name).display().to_string());
    let first = &nodes[0];
    run_ok(first, &["put", "z/early", "1", "--receipt", &early]);
    run_ok(first, &["tamperlock", "checkpoint", &history]);
    run_ok(first, &["partition", "split", "z/"]);
    run_ok(first, &["put", "z/late", "2", "--receipt", &late]);
    let advance_checkpoint = ["tamperlock", "verify", "--since", &history, "--save", &history];
    assert!(run_ok(first, &advance_checkpoint[..4]).contains("New partitions: 1."));
    assert!(run_ok(first, &advance_checkpoint).contains("and 1 more with"));
    let from_receipt = dir.path().join("from-receipt").display().to_string();
    run_ok(first, &["tamperlock", "verify", "--receipt", &late, "--save", &from_receipt]);
    assert!(run_ok(first, &["tamperlock", "verify", "--since", &from_receipt]).contains("and 1 more with"));

    let all = await_partitions(first, "two", |all| all.len() == 2 && are_fully_replicated(all)).await;
    let (id, voters) = (all[1].id.to_string(), &all[1].voters);
    let others = nodes.iter().filter(|node| !voters.contains(&node.name));
    for (from, to) in voters.iter().zip(others) {
        run_ok(first, &["partition", "move", &id, "--from", from, "--to", &to.name]);
    }
    // TL-7: only one of the original voters remains, and the queried node no longer holds the partition.
    let former_voter = nodes.iter().find(|node| node.name == voters[0]).unwrap();
    await_partitions(former_voter, "moved", |all| are_fully_replicated(all) && !all[1].voters.contains(&voters[1]))
        .await;
    run_ok(former_voter, &["tamperlock", "receipt", &again, "--key", "z/early"]);
    for receipt in [&early, &late, &again] {
        let verify = ["tamperlock", "verify", "--receipt", receipt, "--since", &history, "--offline"];
        for arguments in [&verify[..4], &verify[..6], &verify] {
            assert!(!run_ok(former_voter, arguments).contains("Members have changed"));
        }
    }
    assert!(run_ok(former_voter, &advance_checkpoint).ends_with("VERIFIED\n"));

    let sealed = run_ok(former_voter, &["tamperlock", "seal", "--limit", "1m"]);
    assert!(sealed.contains(&format!("Group {id}: root")), "{sealed}");
    let rebuilt = run_ok(former_voter, &["tamperlock", "rebuild", &voters[2], "--limit", "1m"]);
    assert!(rebuilt.contains(&format!("Group {id}: {} was rebuilt", voters[2])), "{rebuilt}");
}

/// LIVE-17
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_17_a_new_partition_is_sealed_after_its_sweep() {
    /// Each step of a sweep removes up to 1,024 keys, and adds a leaf to the chain. The sweep outlasts the second
    /// after which a partition without one is sealed.
    const STEPS: u64 = 400;
    let testbed = healthy(test_cluster_of(server_with_faults(), 1, "")).await;
    let node = &testbed.cluster.nodes[0];
    let file = tempfile::NamedTempFile::new().unwrap();
    let lines = (0..STEPS * 1_024).map(|index| json!({"key": format!("a/{index}"), "value": ""}).to_string());
    std::fs::write(&file, Vec::from_iter(lines).join("\n")).unwrap();
    run_ok(node, &["import", file.path().to_str().unwrap()]);
    let are_sealed = |status: &serde_json::Value, count| {
        let groups = status["groups"].as_array();
        groups.is_some_and(|all| all.len() == count && all.iter().all(|group| !group["seal"].is_null()))
    };
    let before = await_json(node, "/v1/tamperlock", |status| are_sealed(status, 2)).await;
    let inherited = json_u64(&before["groups"][1]["size"]).unwrap();

    run_ok(node, &["partition", "split", "b"]);
    let after = await_json(node, "/v1/tamperlock", |status| are_sealed(status, 3)).await;
    let sealed_at = json_u64(&after["groups"][2]["seal"]["size"]).unwrap();
    assert!(sealed_at > inherited + STEPS, "the partition was sealed before its sweep: {inherited}, {sealed_at}");
}

/// TXN-11
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receipt_proves_all_parts_of_a_transaction() {
    let testbed = healthy(test_cluster(3, "").protected_by(Protection::Users)).await;
    let (node, dir) = (&testbed.cluster.nodes[0], tempfile::tempdir().unwrap());
    let [txn, history, whole, later, fenced, partial] = ["txn", "history", "whole", "later", "fenced", "partial"]
        .map(|name| dir.path().join(name).display().to_string());
    run_ok(node, &["partition", "split", "g", "m", "t"]);
    run_ok(node, &["tamperlock", "checkpoint", &history]);
    let run_txn = |keys: &[&str], receipt: &str| {
        // The second partition is only compared, and the last one deletes nothing.
        let puts = keys.iter().map(|key| json!({"put": {"key": key, "value": "1"}}));
        let success = Vec::from_iter(puts.chain([json!({"delete": {"key": "z"}})]));
        let compare = [json!({"key": "h", "target": "version", "op": "==", "value": 0})];
        std::fs::write(&txn, json!({"compare": compare, "success": success}).to_string()).unwrap();
        run_ok(node, &["txn", &txn, "--receipt", receipt]);
        serde_json::from_slice::<serde_json::Value>(&std::fs::read(receipt).unwrap()).unwrap()
    };
    let mut file = run_txn(&["n", "a", "c", "o"], &whole);
    assert_eq!(run_txn(&["b"], &fenced)["version"], 1);

    // Two partitions now have the leaf of the first part.
    run_ok(node, &["partition", "split", "b"]);
    run_ok(node, &["tamperlock", "receipt", &later, "--key", "a", "--key", "c", "--key", "n", "--key", "o"]);
    for receipt in [&whole, &later] {
        let verify = ["tamperlock", "verify", "--receipt", receipt, "--since", &history, "--offline"];
        for arguments in [&verify[..4], &verify[..6], &verify] {
            let text = run_ok(node, arguments);
            assert!(
                text.contains("chains of 2 partitions:\n  put a = 1\n  put c = 1\n  put n = 1\n  put o = 1\n"),
                "{text}"
            );
        }
    }
    let revision = file["revision"].to_string();
    let (_, text) = cli(node, &["tamperlock", "receipt", &partial, "--revision", revision.trim_matches('"')]);
    assert!(text.contains("in several partitions") && text.contains("--key"), "{text}");
    let (_, text) = cli(node, &["tamperlock", "receipt", &partial, "--key", "n", "--key", "o"]);
    assert!(text.contains("specify every key"), "{text}");
    file.as_object_mut().unwrap().retain(|name, _| name != "parts" && name != "version");
    std::fs::write(&partial, file.to_string()).unwrap();
    let (_, text) = cli(node, &["tamperlock", "verify", "--receipt", &partial, "--offline"]);
    assert!(text.contains("did not write exactly these keys"), "TXN-11: {text}");
}

/// WATCH-6
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_is_closed_when_a_former_leader_that_served_it_is_rebuilt() {
    let testbed = spread(test_cluster(4, "")).await;
    let nodes = &testbed.cluster.nodes;
    let partition = await_partitions(&nodes[0], "a leader", are_fully_replicated).await.remove(0);
    let outsider = nodes.iter().find(|node| !partition.voters.contains(&node.name)).unwrap();
    let client = client_at(outsider);
    let mut watch = client.watch(prefix("k")).await.unwrap();
    for leader in &partition.voters[..2] {
        run_ok(outsider, &["partition", "move", "1", "--leader", leader]);
        for _ in 0..2 {
            client.put("k", "v").await.unwrap();
            timeout(TIMEOUT, watch.changes()).await.unwrap().expect("a leader change alone should not close the watch");
        }
    }
    run_ok(outsider, &["tamperlock", "rebuild", &partition.voters[0], "--limit", "1m"]);
    let error = timeout(TIMEOUT, watch.changes()).await.expect("the watch should be closed").unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::RevisionCompacted), "{error}");
}

/// TL-3: both correct replicas move away, and the first replacement is copied from the divergent replica. It must be
/// repaired before it votes, or the two would outvote the remaining correct replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_do_not_give_a_divergent_replica_a_majority() {
    let testbed = spread(test_cluster_of(
        server_with_faults(),
        5,
        "[storage]\nsegment_bytes = 8388608\nlog_retain_bytes = 16777216\n",
    ))
    .await;
    let nodes = &testbed.cluster.nodes;
    let first = await_partitions(&nodes[0], "a leader", are_fully_replicated).await.remove(0);
    let leader = nodes.iter().find(|node| Some(&node.name) == first.leader.as_ref()).unwrap();
    let client = client_at(leader);
    run_ok(leader, &["partition", "move", "1", "--leader", &leader.name]);
    // A seal that is still due for the new replicas would repair the leader before the moves.
    run_ok(leader, &["tamperlock", "seal", "--limit", "1m"]);
    put_file(leader, "odd-outcome", "pair");
    let deadline = std::time::Instant::now() + TIMEOUT;
    while client.get("~odd-outcome").await.unwrap().is_none() {
        assert!(std::time::Instant::now() < deadline, "the leader did not diverge");
        client.put("k", vec![7; 100_000]).await.unwrap();
    }
    // Write enough data that the start of the log is purged, so that a new replica needs a snapshot.
    for _ in 0..300 {
        client.put("k", vec![7; 100_000]).await.unwrap();
    }
    assert!(client.get("~odd-outcome").await.unwrap().is_some(), "the leader was repaired before the moves");
    let followers = first.voters.iter().filter(|name| **name != leader.name);
    let newcomers: Vec<_> = nodes.iter().filter(|node| !first.voters.contains(&node.name)).collect();
    for (from, to) in followers.zip(&newcomers) {
        run_ok(leader, &["partition", "move", "1", "--from", from, "--to", &to.name]);
        await_partitions(leader, "moved", |all| are_fully_replicated(all) && !all[0].voters.contains(from)).await;
        let is_outvoted = std::fs::read_to_string(&newcomers[0].log).unwrap().contains("goes into quarantine");
        assert!(is_outvoted, "the first replacement was not a copy of the divergent replica, or was not outvoted");
    }
    assert_eq!(client.get("~odd-outcome").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revision_alone_finds_its_receipt_unless_two_partitions_have_it() {
    let testbed = crate::api::receipts::start_with_chains(test_cluster(1, "")).await;
    let node = &testbed.cluster.nodes[0];
    run_ok(node, &["put", "early", "1"]);
    run_ok(node, &["partition", "split", "m"]);
    let (client, dir) = (client_at(node), tempfile::tempdir().unwrap());
    let revision_of = async |key| client.get(key).await.unwrap().unwrap().mod_revision.to_string();
    let receipt = |name: &str, option: &str, value: &str| {
        let path = dir.path().join(name);
        let (code, text) = cli(node, &["tamperlock", "receipt", path.to_str().unwrap(), option, value]);
        let file = std::fs::read(path).map(|bytes| serde_json::from_slice::<serde_json::Value>(&bytes).unwrap());
        file.map(|file| file["data"].as_str().unwrap().to_owned()).map_err(|_| (code, text))
    };

    run_ok(node, &["put", "z", "2"]);
    // Both partitions' chains contain the write from before the split.
    for key in ["early", "z"] {
        let by_revision = receipt(&format!("{key}-revision"), "--revision", &revision_of(key).await).unwrap();
        assert_eq!(by_revision, receipt(key, "--key", key).unwrap());
    }

    // Equal revisions come from one ticket, which only the partitions of one node can share.
    let deadline = Instant::now() + TIMEOUT;
    while revision_of("early").await != revision_of("z").await {
        assert!(Instant::now() < deadline, "no two concurrent writes got the same revision");
        tokio::try_join!(client.put("early", "3"), client.put("z", "4")).unwrap();
    }
    let (code, text) = receipt("both", "--revision", &revision_of("z").await).unwrap_err();
    assert!(code != 0 && text.contains("several partitions"), "{text}");
    assert_ne!(receipt("first", "--key", "early").unwrap(), receipt("second", "--key", "z").unwrap());
}
