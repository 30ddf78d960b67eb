//! Tests a rolling upgrade from 0.2.0, the first release with BFT mode.

use super::{QUORUM, load_on, seven};
use crate::support::releases::{Release, replace, this_server};
use crate::support::{PATIENCE, await_healthy, cli_at, done, plain_bed_of, run, settle, shown, stop, until};
use mareedb_testbed::tls::Protection;

/// MEM-6, BFT-20
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seven_released_nodes_are_replaced_under_load_and_a_quorum_finishes_the_upgrade() {
    let Some(old) = Release::Second.server() else {
        return;
    };
    let (new, finalize) = (this_server(), ["cluster", "finalize"]);
    let mut bed = seven(plain_bed_of(old.clone(), 7, "").protected_by(Protection::Tls)).await;
    let load = load_on(&bed.cluster.nodes);
    done(&bed.cluster.nodes[0], &["put", "lasts", "v", "--ttl", "1h"]);
    for at in 0..6 {
        replace(&mut bed, at, &new, &load).await;
    }
    shown(&bed.cluster.nodes[0], "/v1/cluster", |it| it["notices"].to_string().contains("this release is running on node7"))
        .await;
    assert!(run(&bed.cluster.nodes[0], &finalize, 1).contains("node7 must be online with this release"));
    assert!(run(&bed.cluster.nodes[6], &finalize, 1).contains("still runs the previous release"));
    replace(&mut bed, 6, &new, &load).await;

    // A node can be downgraded until a quorum has approved. The downgrade cancels the approvals.
    let can_finish = |status: &serde_json::Value| status["notices"].to_string().contains("UPGRADE_CAN_BE_FINISHED");
    shown(&bed.cluster.nodes[0], "/v1/cluster", can_finish).await;
    assert!(done(&bed.cluster.nodes[0], &finalize).contains("run the same command on the others"));
    replace(&mut bed, 6, &old, &load).await;
    shown(&bed.cluster.nodes[0], "/v1/bft", |status| status["pending"][0].is_null()).await;
    replace(&mut bed, 6, &new, &load).await;

    let nodes = &mut bed.cluster.nodes;
    done(&nodes[0], &["put", "expires", "v", "--ttl", "2s"]);
    for node in &nodes[..QUORUM] {
        shown(node, "/v1/cluster", can_finish).await;
        done(node, &finalize);
    }
    shown(&nodes[6], "/v1/cluster", |status| !can_finish(status)).await;
    assert!(done(&nodes[6], &finalize).starts_with("The upgrade is finished"));
    until(async || {
        let (_, text) = cli_at(&nodes[6], &["get", "expires"]);
        text.contains("NOT_FOUND").then_some(()).ok_or(text)
    })
    .await;

    stop(&mut nodes[6]);
    nodes[6].runs(old);
    nodes[6].start().unwrap();
    assert_eq!(nodes[6].await_exit(PATIENCE).unwrap(), Some(84), "{}", nodes[6].log_tail());
    nodes[6].runs(new);
    nodes[6].start().unwrap();
    await_healthy(&bed).await;
    settle(&bed, load).await;
    for command in [["get", "lasts"], ["tamperlock", "seal"], ["tamperlock", "verify"]] {
        done(&bed.cluster.nodes[6], &command);
    }
}
