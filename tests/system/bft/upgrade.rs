//! Tests the rolling upgrade from the latest release.

use super::{QUORUM, load_on, start_bft};
use crate::support::releases::{released_server, replace, this_server};
use crate::support::{await_json, plain_test_cluster_of, run_ok, stop_and_verify};
use mareedb_testbed::release::Release;
use mareedb_testbed::tls::Protection;
use serde_json::Value;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn validators_of_the_latest_release_and_of_this_build_form_a_quorum() {
    let Some(old) = released_server(Release::latest().version) else { return };
    let mut testbed = start_bft(plain_test_cluster_of(old.clone(), 7, "").protected_by(Protection::Tls)).await;
    let load = load_on(&testbed.cluster.nodes);
    // With three upgraded nodes, neither version has a quorum of its own.
    for index in 0..3 {
        replace(&mut testbed, index, &this_server(), &load).await;
    }
    replace(&mut testbed, 0, &old, &load).await;
    run_ok(&testbed.cluster.nodes[1], &["tamperlock", "seal"]);
    for index in [0, 3, 4, 5, 6] {
        replace(&mut testbed, index, &this_server(), &load).await;
    }
    // MEM-6, BFT-20: the format level rises once a quorum has approved.
    let (nodes, finalize) = (&testbed.cluster.nodes, ["cluster", "finalize", "--stay-open"]);
    let can_finalize = |status: &Value| status["notices"].to_string().contains("UPGRADE_CAN_BE_FINISHED");
    for node in &nodes[..QUORUM] {
        await_json(node, "/v1/cluster", can_finalize).await;
        run_ok(node, &finalize);
    }
    await_json(&nodes[6], "/v1/cluster", |status| !can_finalize(status)).await;
    assert!(run_ok(&nodes[6], &finalize).starts_with("The upgrade is finished"));
    stop_and_verify(&testbed, load).await;
    for command in ["seal", "verify"] {
        run_ok(&testbed.cluster.nodes[1], &["tamperlock", command]);
    }
}
