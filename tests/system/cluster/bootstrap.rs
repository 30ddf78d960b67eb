//! Tests cluster formation. Nodes form exactly one cluster regardless of the order in which they start and crash, and a
//! node that must not join reports the reason in its status.

use crate::support::{
    TIMEOUT, TestCluster, await_healthy, await_json, await_reason, await_status, healthy_three, kill_and_await_daemons,
    one_node, put_ok, test_cluster,
};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::time::Duration;

async fn await_one_cluster(testbed: &TestCluster) -> String {
    await_healthy(testbed).await;
    let mut ids = Vec::new();
    for node in &testbed.cluster.nodes {
        let status = node.get_json("/v1/cluster").await.unwrap();
        ids.push(status["cluster_id"].as_str().expect("the cluster id should be present").to_owned());
    }
    // FORM-1
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    ids.swap_remove(0)
}

fn has_reason(status: &Value, code: &str) -> bool {
    status["reasons"].as_array().into_iter().flatten().any(|reason| reason["code"] == code)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_started_one_after_the_other_form_one_cluster() {
    let mut testbed = test_cluster(3, "");
    for index in [2, 0] {
        testbed.cluster.nodes[index].start().unwrap();
        await_status(&testbed, |status| status["verdict"] == "forming").await;
    }
    testbed.cluster.nodes[1].start().unwrap();
    await_one_cluster(&testbed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_killed_in_the_middle_of_formation_form_one_cluster() {
    let mut testbed = test_cluster(3, "");
    for round in 0..4u64 {
        testbed.cluster.start_all().unwrap();
        tokio::time::sleep(Duration::from_millis(120 + 90 * round)).await;
        let victim = usize::try_from(round % 3).unwrap();
        testbed.cluster.nodes[victim].kill9().unwrap();
    }
    testbed.cluster.start_all().unwrap();
    let id = await_one_cluster(&testbed).await;
    for node in &mut testbed.cluster.nodes {
        node.kill9().unwrap();
    }
    testbed.cluster.start_all().unwrap();
    assert_eq!(await_one_cluster(&testbed).await, id, "the cluster id should survive a restart of all nodes");
}

/// FORM-3
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newly_formed_cluster_survives_the_loss_of_any_one_node() {
    for lost in 0..3 {
        let mut testbed = test_cluster(3, "");
        testbed.cluster.start_all().unwrap();
        let deadline = std::time::Instant::now() + TIMEOUT;
        let other = (lost + 1) % 3;
        loop {
            let status = testbed.cluster.nodes[other].get_json("/v1/cluster").await;
            if status.is_ok_and(|status| status["cluster_id"].is_string()) {
                break;
            }
            assert!(std::time::Instant::now() < deadline, "{}", testbed.cluster.nodes[other].log_tail());
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        testbed.cluster.nodes[lost].kill9().unwrap();
        put_ok(&testbed.cluster.nodes[other], "k", b"v").await;
        testbed.cluster.start_all().unwrap();
        await_one_cluster(&testbed).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_an_empty_directory_is_rejected_with_a_remedy() {
    let mut testbed = healthy_three().await;
    kill_and_await_daemons(&mut testbed.cluster.nodes[2]);
    std::fs::remove_dir_all(&testbed.cluster.nodes[2].data).unwrap();
    testbed.cluster.nodes[2].start().unwrap();
    let status = await_json(&testbed.cluster.nodes[2], "/v1/cluster", |it| has_reason(it, "EMPTY_DIRECTORY")).await;
    let text = status.to_string();
    assert!(text.contains("put the original directory back") && text.contains("--replace node3"), "{text}");
    let response = testbed.cluster.nodes[0].client().put("k", b"v").await.unwrap();
    assert_eq!(response.status, 200, "the other two nodes should accept writes: {response:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_a_foreign_cluster_is_rejected() {
    let mut home = healthy_three().await;
    let mut foreign = one_node().await;
    foreign.cluster.stop_all(TIMEOUT).unwrap();
    // Start node3 with the foreign node's data directory.
    home.cluster.nodes[2].signal(Signal::SIGTERM);
    home.cluster.nodes[2].await_exit(TIMEOUT).unwrap();
    std::fs::remove_dir_all(&home.cluster.nodes[2].data).unwrap();
    std::fs::rename(&foreign.cluster.nodes[0].data, &home.cluster.nodes[2].data).unwrap();
    home.cluster.nodes[2].start().unwrap();
    // FORM-2: the node's status reports that the directory belongs to another cluster or another node.
    let is_rejected = |status: &Value| has_reason(status, "FOREIGN_CLUSTER") || has_reason(status, "NAME_CHANGED");
    await_json(&home.cluster.nodes[2], "/v1/cluster", is_rejected).await;
    put_ok(&home.cluster.nodes[0], "k", b"v").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_with_the_same_name_do_not_form_a_cluster_and_report_it() {
    let mut testbed = test_cluster(3, "");
    let config = &testbed.cluster.nodes[1].config;
    let text = std::fs::read_to_string(config).unwrap();
    std::fs::write(config, text.replace("node_id = \"node2\"", "node_id = \"node1\"")).unwrap();
    testbed.cluster.start_all().unwrap();
    await_status(&testbed, |status| status["verdict"] == "forming" && status.to_string().contains("node1")).await;
    await_reason(&testbed.cluster.nodes[0], "NAME_TAKEN").await;
}
