//! Tests that partition leaders stay in place while daemons restart.

use super::{are_stable, await_partitions, client_at};
use crate::support::elections::Evidence;
use crate::support::{healthy_three, run_ok, stop_and_verify};
use mareedb_api::v1::PartitionStatus;
use mareedb_testbed::cluster::{DAEMONS, Node};
use mareedb_testbed::failover::{Failure, Role, fail_daemon};
use mareedb_testbed::load::{Load, Plan};
use std::collections::BTreeSet;

/// Waits until each of the three nodes leads one partition, and returns the partitions' leaders and each group's term.
async fn balanced_terms(node: &Node) -> (Vec<Option<String>>, Vec<u64>) {
    let leaders = |all: &[PartitionStatus]| all.iter().flat_map(|it| &it.leader).collect::<BTreeSet<_>>().len();
    let all = await_partitions(node, "one leader per node", |all| are_stable(all) && leaders(all) == 3).await;
    let metrics = node.client().get("/metrics").await.unwrap().body;
    let lines = std::str::from_utf8(&metrics).unwrap().lines();
    let terms = lines.filter(|line| line.starts_with("mareedb_raft_term{"));
    let terms: Vec<u64> = terms.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect();
    assert_eq!(terms.len(), 4, "the meta group and three partitions should have a term: {terms:?}");
    (all.into_iter().map(|partition| partition.leader).collect(), terms)
}

/// LIVE-12: one partition is under load, and the other two are idle.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_keep_their_leaders_when_daemons_are_killed() {
    let testbed = healthy_three().await;
    let nodes = &testbed.cluster.nodes;
    run_ok(&nodes[0], &["partition", "split", "m", "t"]);
    // With an empty log, storaged would restart between two checks of the coordinator.
    for number in 0..48 {
        client_at(&nodes[0]).put(format!("a{number}"), vec![0_u8; 1 << 20]).await.unwrap();
    }
    let targets = nodes.iter().map(Node::rest).collect();
    let load = Load::start(Plan { targets, clients: 6, rate: 100, value_bytes: 100, prefix: "p-".into() });
    let (mut terms, mut changes) = (balanced_terms(&nodes[0]).await, Vec::new());
    for daemon in DAEMONS.into_iter().chain(["storaged"]) {
        for role in [Role::Leader, Role::Follower] {
            let round = fail_daemon(&testbed.cluster, &load, daemon, role, Failure::Crash).await.unwrap();
            let before = std::mem::replace(&mut terms, balanced_terms(&nodes[0]).await);
            // RAFT-3: a restarted consensusd continues to lead in the next term.
            let added = 0..=u64::from(daemon == "consensusd");
            let kept_terms = before.1.iter().zip(&terms.1).all(|(before, after)| added.contains(&(after - before)));
            if before.0 != terms.0 || !kept_terms || !round.kept_leader() {
                let evidence = Evidence::collect(&testbed.cluster, &round).await;
                let change = format!("{daemon} of the {role:?}: {before:?} -> {terms:?}");
                assert!(evidence.explains_elections(), "terms changed: {change}\n{evidence:#?}");
                changes.push(change);
            }
        }
    }
    stop_and_verify(&testbed, load).await;
    // Several changes mean that restarts are slow as a rule.
    assert!(changes.len() <= 1, "terms changed: {changes:#?}");
}
