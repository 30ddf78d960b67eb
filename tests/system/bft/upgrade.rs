//! Tests rolling upgrades from 0.2.0, the first release with BFT mode, and from the latest release.

use super::{QUORUM, load_on, start_bft};
use crate::security::{assert_fails, command};
use crate::support::releases::{released_server, replace, this_server};
use crate::support::{
    TIMEOUT, await_healthy, await_json, cli_at, plain_test_cluster_of, poll_until, run, run_ok, stop, stop_and_verify,
};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::release::Release;
use mareedb_testbed::tls::Protection;

fn can_finalize(status: &serde_json::Value) -> bool {
    status["notices"].to_string().contains("UPGRADE_CAN_BE_FINISHED")
}

async fn finalize_on_a_quorum(nodes: &[Node]) {
    for node in &nodes[..QUORUM] {
        await_json(node, "/v1/cluster", can_finalize).await;
        run_ok(node, &["cluster", "finalize"]);
    }
    await_json(&nodes[6], "/v1/cluster", |status| !can_finalize(status)).await;
    assert!(run_ok(&nodes[6], &["cluster", "finalize"]).starts_with("The upgrade is finished"));
}

/// MEM-6, BFT-20
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seven_nodes_are_upgraded_under_load_and_a_quorum_finalizes_the_upgrade() {
    let Some(old) = released_server("0.2.0") else {
        return;
    };
    let (new, finalize) = (this_server(), ["cluster", "finalize"]);
    let mut testbed = start_bft(plain_test_cluster_of(old.clone(), 7, "").protected_by(Protection::Tls)).await;
    let load = load_on(&testbed.cluster.nodes);
    run_ok(&testbed.cluster.nodes[0], &["put", "lasts", "v", "--ttl", "1h"]);
    for index in 0..6 {
        replace(&mut testbed, index, &new, &load).await;
    }
    await_json(&testbed.cluster.nodes[0], "/v1/cluster", |it| {
        it["notices"].to_string().contains("this release is running on node7")
    })
    .await;
    assert!(run(&testbed.cluster.nodes[0], &finalize, 1).contains("node7 must be online with this release"));
    assert!(run(&testbed.cluster.nodes[6], &finalize, 1).contains("still runs the previous release"));
    replace(&mut testbed, 6, &new, &load).await;

    // After a downgrade, this name would make the node reject every change to its users.
    assert_fails(&mut command(&testbed.cluster.nodes[6], "user add a:b --no-password"), "cluster finalize");

    // A node can be downgraded until a quorum has approved. The downgrade cancels the approvals.
    await_json(&testbed.cluster.nodes[0], "/v1/cluster", can_finalize).await;
    assert!(run_ok(&testbed.cluster.nodes[0], &finalize).contains("run the same command on the others"));
    replace(&mut testbed, 6, &old, &load).await;
    await_json(&testbed.cluster.nodes[0], "/v1/bft", |status| status["pending"][0].is_null()).await;
    replace(&mut testbed, 6, &new, &load).await;

    let nodes = &mut testbed.cluster.nodes;
    run_ok(&nodes[0], &["put", "expires", "v", "--ttl", "2s"]);
    finalize_on_a_quorum(nodes).await;
    poll_until(async || {
        let (_, text) = cli_at(&nodes[6], &["get", "expires"]);
        text.contains("NOT_FOUND").then_some(()).ok_or(text)
    })
    .await;

    stop(&mut nodes[6]);
    nodes[6].set_executable(old);
    nodes[6].start().unwrap();
    assert_eq!(nodes[6].await_exit(TIMEOUT).unwrap(), Some(84), "{}", nodes[6].log_tail());
    nodes[6].set_executable(new);
    nodes[6].start().unwrap();
    await_healthy(&testbed).await;
    stop_and_verify(&testbed, load).await;
    for command in [["get", "lasts"], ["tamperlock", "seal"], ["tamperlock", "verify"]] {
        run_ok(&testbed.cluster.nodes[6], &command);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn validators_of_the_latest_release_and_of_this_build_form_a_quorum() {
    let Some(old) = released_server(Release::latest().version) else {
        return;
    };
    let mut testbed = start_bft(plain_test_cluster_of(old.clone(), 7, "")).await;
    let load = load_on(&testbed.cluster.nodes);
    // With three upgraded nodes, neither version has a quorum of its own.
    for index in 0..3 {
        replace(&mut testbed, index, &this_server(), &load).await;
    }
    replace(&mut testbed, 0, &old, &load).await;
    let finalize = ["cluster", "finalize"];
    assert!(run(&testbed.cluster.nodes[0], &finalize, 1).contains("still runs the previous release"));
    assert!(run(&testbed.cluster.nodes[1], &finalize, 1).contains("must be online with this release"));
    run_ok(&testbed.cluster.nodes[1], &["tamperlock", "seal"]);

    // The cluster has raised its format level once before, when it was formed.
    for index in [0, 3, 4, 5, 6] {
        replace(&mut testbed, index, &this_server(), &load).await;
    }
    finalize_on_a_quorum(&testbed.cluster.nodes).await;
    stop_and_verify(&testbed, load).await;
    for command in ["seal", "verify"] {
        run_ok(&testbed.cluster.nodes[1], &["tamperlock", command]);
    }
}
