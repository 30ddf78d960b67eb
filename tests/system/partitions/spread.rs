//! Tests `placement = "spread"` under load. No write is lost, applied twice or rejected while partitions are split,
//! moved and healed.

use super::{are_stable, await_partitions, client_at, run_ok};
use crate::support::{TIMEOUT, TestCluster, test_cluster};
use mareedb_api::v1::PartitionStatus;
use mareedb_client::prefix;
use mareedb_testbed::load::{Load, Plan, check};
use mareedb_testbed::tls::Protection;

fn held_by(all: &[PartitionStatus], node: &str) -> usize {
    all.iter().filter(|it| it.voters.iter().any(|voter| voter == node)).count()
}

pub fn are_fully_replicated(all: &[PartitionStatus]) -> bool {
    are_stable(all) && all.iter().all(|it| it.voters.len() == 3 && it.learners.is_empty() && it.failures_tolerated == 1)
}

/// Prepares five nodes, and forms a cluster with TLS and users from the first four.
async fn four_of_five() -> TestCluster {
    let mut testbed = test_cluster(5, "").protected_by(Protection::Users);
    let hosts: Vec<_> = testbed.cluster.nodes[..4].iter().map(|node| node.host).collect();
    for node in &testbed.cluster.nodes {
        node.set_peers(&hosts).unwrap();
        node.add_setting("cluster", "placement = \"spread\"").unwrap();
        node.add_setting("cluster", "heal_after_ms = 3000").unwrap();
    }
    for node in &mut testbed.cluster.nodes[..4] {
        node.start().unwrap();
    }
    await_partitions(&testbed.cluster.nodes[0], "three replicas among four nodes", are_fully_replicated).await;
    testbed.enable_auth();
    testbed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_are_rebalanced_as_nodes_join_and_leave() {
    let mut testbed = four_of_five().await;
    let nodes = &mut testbed.cluster.nodes;
    let plan = Plan {
        targets: vec![nodes[0].rest(), nodes[1].rest()],
        clients: 6,
        rate: 200,
        value_bytes: 100,
        prefix: "load/".into(),
    };
    let load = Load::start(plan.clone());
    let mut watch = client_at(&nodes[0]).watch(prefix("mark/")).await.unwrap();
    run_ok(
        &nodes[0],
        &["partition", "split", "load/003", "load/001", "load/002", "load/004", "load/005", "mark/", "mark/m"],
    );
    let is_even = |all: &[PartitionStatus], names: &[&str]| {
        are_fully_replicated(all) && names.iter().all(|name| held_by(all, name).abs_diff(24 / names.len()) <= 1)
    };
    await_partitions(&nodes[0], "an even spread over four nodes", |all| {
        is_even(all, &["node1", "node2", "node3", "node4"])
    })
    .await;

    nodes[4].start().unwrap();
    run_ok(&nodes[0], &["cluster", "add-node", &nodes[4].peer_addr()]);
    let all = await_partitions(&nodes[0], "an even spread over five nodes", |all| {
        is_even(all, &["node1", "node2", "node3", "node4", "node5"])
    })
    .await;

    let (id, voters) = (all[1].id.to_string(), &all[1].voters);
    let to = &nodes.iter().find(|node| !voters.contains(&node.name)).unwrap().name;
    assert_eq!(
        run_ok(&nodes[1], &["partition", "move", &id, "--from", &voters[0], "--to", to]),
        format!("Partition {id} has moved from {} to {to}.\n", voters[0])
    );
    assert_eq!(run_ok(&nodes[1], &["partition", "move", &id, "--leader", to]), format!("{to} leads partition {id}.\n"));

    run_ok(&nodes[0], &["cluster", "drain", "node3", "--move-replicas"]);
    assert_eq!(held_by(&await_partitions(&nodes[0], "any response", |_| true).await, "node3"), 0);
    assert!(run_ok(&nodes[0], &["cluster", "remove-node", "node3"]).contains("node3 removed"));

    // PART-7: the replicas of a dead node are recreated on other nodes.
    nodes[3].kill9().unwrap();
    await_partitions(&nodes[0], "healed", |all| are_fully_replicated(all) && held_by(all, "node4") == 0).await;

    for key in ["mark/z", "mark/a"] {
        client_at(&nodes[4]).put(key, "1").await.unwrap();
        assert_eq!(tokio::time::timeout(TIMEOUT, watch.changes()).await.unwrap().unwrap()[0].key, key);
    }
    // LEASE-6: deletions caused by a revocation are attributed to the revoking user, even in other partitions.
    let client = client_at(&nodes[4]);
    let lease = client.lease(TIMEOUT).await.unwrap();
    client.put("mark/z", "2").lease(&lease).await.unwrap();
    let put = watch.changes().await.unwrap().remove(0);
    lease.revoke().await.unwrap();
    let deleted = watch.changes().await.unwrap().remove(0);
    assert!(!put.by.is_empty() && deleted.by == put.by, "{put:?}, {deleted:?}");

    let summary = load.stop().await;
    assert_eq!(summary.failures, Vec::<String>::new(), "failed requests");
    for index in [0, 1, 4] {
        // PART-1, PART-4
        let verdict = check(&plan, &summary, nodes[index].rest()).await.unwrap();
        assert_eq!((verdict.lost, verdict.twice, verdict.found), (Vec::new(), Vec::new(), summary.acknowledged));
    }

    // PART-5: the restarted node drops the replicas that have moved away, and receives new ones.
    nodes[3].start().unwrap();
    await_partitions(&nodes[3], "back", |all| is_even(all, &["node1", "node2", "node4", "node5"])).await;
}
