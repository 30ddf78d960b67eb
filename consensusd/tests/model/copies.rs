//! Tests nodes that start from a copy of their data directory (MEM-13).

use crate::cluster::{Cluster, DEFAULT};
use crate::storage::Content;
use mareedb_ipc::wire::META_GROUP;
use std::time::{Duration, Instant};

fn kill(cluster: &mut Cluster, node: usize) {
    cluster.kill_consensus(node);
    cluster.kill_storage(node);
    cluster.renew_links(node);
}

fn start(cluster: &mut Cluster, node: usize) {
    cluster.start_storage(node);
    cluster.start_consensus(node);
}

/// Asserts that none of `nodes` accepts a write for several election timeouts.
fn assert_unavailable(cluster: &mut Cluster, nodes: [usize; 2]) {
    let until = Instant::now() + Duration::from_millis(4 * DEFAULT.max_ms);
    while Instant::now() < until {
        for node in nodes {
            assert!(cluster.try_write(node, "early", "").is_err(), "MEM-13: the copy has helped to elect a leader");
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn mem_13_an_older_copy_and_a_lagging_voter_elect_no_leader() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader_of_all();
    let (copied, lagging) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.write(&[leader], "before", "1");
    cluster.settle(&[0, 1, 2]);
    let older = cluster.disk(copied).inspect(Content::clone);
    kill(&mut cluster, lagging);
    cluster.write(&[leader, copied], "acknowledged", "2");
    kill(&mut cluster, leader);
    kill(&mut cluster, copied);
    cluster.disk(copied).restore(older);
    start(&mut cluster, lagging);
    start(&mut cluster, copied);
    assert_unavailable(&mut cluster, [copied, lagging]);
    kill(&mut cluster, copied);
    start(&mut cluster, copied);
    assert_unavailable(&mut cluster, [copied, lagging]);
    let awaited = cluster.network().wait("the copy to name the node that it waits for", |views| {
        let (_, obstacles) = views[&lagging].obstacles.first()?;
        obstacles.abstains.contains(&META_GROUP).then(|| (obstacles.awaited.clone(), views[&leader].me.id))
    });
    assert_eq!(awaited.0, Vec::from_iter(awaited.1));

    start(&mut cluster, leader);
    cluster.write(&[0, 1, 2], "after", "3");
    assert!(cluster.settle(&[0, 1, 2]).contains_key("acknowledged".as_bytes()));
    // The copy is a full member from now on, even after a restart.
    cluster.disk(copied).wait("the verification to be complete", |content| {
        content.records.get("copy-verified").filter(|record| record.value.ends_with(&[0, 1])).map(drop)
    });
    kill(&mut cluster, leader);
    kill(&mut cluster, copied);
    start(&mut cluster, copied);
    cluster.write(&[copied, lagging], "without the old leader", "4");
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

#[test]
fn copies_of_all_nodes_continue_from_the_newest() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    cluster.write(&[0, 1, 2], "before", "1");
    cluster.settle(&[0, 1, 2]);
    let older = [0, 1].map(|node| cluster.disk(node).inspect(Content::clone));
    cluster.write(&[0, 1, 2], "acknowledged", "2");
    cluster.settle(&[0, 1, 2]);
    (0..3).for_each(|node| kill(&mut cluster, node));
    let newest = cluster.disk(2).inspect(Content::clone);
    for (node, copy) in older.into_iter().chain([newest]).enumerate() {
        cluster.disk(node).restore(copy);
        start(&mut cluster, node);
    }
    cluster.write(&[0, 1, 2], "after", "3");
    assert!(cluster.settle(&[0, 1, 2]).contains_key("acknowledged".as_bytes()));
    assert_eq!(cluster.violations(), Vec::<String>::new());
}
