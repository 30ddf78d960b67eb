//! Tests discovery on real networks. Hosts on one segment find each other through multicast DNS, using the clustering
//! guide's unmodified configuration.

use crate::support::await_healthy;
use crate::support::{Bed, PATIENCE, await_one_leader, bed_at, block_on, cli};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::net::{Network, Segment};
use serde_json::Value;
use std::fs;
use std::time::{Duration, Instant};

/// The configuration shown in the clustering guide.
const FILE: &str =
    "[cluster]\nenabled = true\nauto_discover = true\n# peers = [] — not needed when auto_discover is true\n";

/// Prepares hosts with the guide's configuration without starting them. Returns `None` if network namespaces are
/// unavailable.
fn hosts(count: u8) -> Option<(Segment, Bed)> {
    if !Network::is_available() {
        eprintln!("SKIPPED: network namespaces need root, ip and nsenter");
        return None;
    }
    let segment = Segment::new(count).expect("the namespaces should be created");
    let bed = bed_at(&segment.placements());
    for node in &bed.cluster.nodes {
        set_file(node, FILE);
    }
    Some((segment, bed))
}

fn set_file(node: &Node, text: &str) {
    let data = node.data.display();
    let text = format!("[server]\ndata_dir = \"{data}\"\n{text}");
    fs::write(&node.config, text).expect("the configuration file should be accessible");
}

/// Waits until a node's status has a reason or notice with `code`, and returns its message.
async fn says(node: &Node, kind: &str, code: &str) -> String {
    let find = |status: &Value| {
        Some(status[kind].as_array()?.iter().find(|one| one["code"] == code)?["message"].as_str()?.to_owned())
    };
    find(&crate::support::shown(node, "/v1/cluster", |status| find(status).is_some()).await).expect("the finding should have a message")
}

#[test]
fn three_hosts_with_the_guides_file_are_a_cluster_at_any_addresses() {
    let Some((mut segment, mut bed)) = hosts(3) else {
        return;
    };
    block_on(async {
        bed.cluster.start_all().expect("the nodes should start");
        await_healthy(&bed).await;
        let written = bed.cluster.nodes[0].client().put("kept", b"1").await;
        assert_eq!(written.expect("the node should respond").status, 200);
        let log = fs::read_to_string(&bed.cluster.nodes[0].log).expect("the log file should exist");
        assert!(log.contains("Disable it on untrusted networks"), "{log}");
        for node in &mut bed.cluster.nodes {
            node.kill9().expect("the node should be killed");
        }
        // Give every host a new address, as may happen after a power cut.
        for (at, number) in (0..3).zip(101..) {
            let place = segment.renumber(at, number).expect("the address should change");
            (bed.cluster.nodes[at].host, bed.cluster.nodes[at].advertised) = (place.host, place.advertised);
        }
        bed.cluster.start_all().expect("the nodes should start");
        await_healthy(&bed).await;
        let addrs: Vec<String> = bed.cluster.nodes.iter().map(Node::peer_addr).collect();
        let shows_all = |status: &Value| {
            let members = status["members"].as_array().into_iter().flatten();
            members.filter(|one| addrs.iter().any(|addr| one["addr"] == **addr)).count() == 3
        };
        let shown = bed.cluster.await_status(PATIENCE, shows_all).await;
        shown.unwrap_or_else(|why| panic!("{why}"));
        // A cluster that has formed needs neither discovery nor peers.
        bed.cluster.stop_all(PATIENCE).expect("the nodes should stop");
        for node in &bed.cluster.nodes {
            set_file(node, &FILE.replace("auto_discover = true\n", "auto_discover = false\n"));
        }
        bed.cluster.start_all().expect("the nodes should start");
        await_healthy(&bed).await;
        await_one_leader(&bed).await;
        // The cluster must stay healthy while leaders record their addresses and the other nodes dial them.
        let end = Instant::now() + Duration::from_secs(3);
        while Instant::now() < end {
            for node in &bed.cluster.nodes {
                let status = node.get_json("/v1/cluster").await.expect("the node should return its status");
                assert_eq!(status["verdict"], "healthy", "{status}");
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let shown = bed.cluster.await_status(PATIENCE, shows_all).await;
        shown.unwrap_or_else(|why| panic!("{why}"));
        let kept = bed.cluster.nodes[2].client().get("/v1/kv/kept").await;
        assert_eq!(kept.expect("the node should respond").status, 200);
    });
}

#[test]
fn a_later_host_waits_to_be_added_and_other_names_stay_apart() {
    let Some((_segment, mut bed)) = hosts(5) else {
        return;
    };
    block_on(async {
        set_file(&bed.cluster.nodes[4], &format!("{FILE}name = \"other\"\n"));
        let later = bed.cluster.nodes.split_off(3);
        bed.cluster.start_all().expect("the nodes should start");
        await_healthy(&bed).await;
        bed.cluster.nodes.extend(later);
        for at in [3, 4] {
            bed.cluster.nodes[at].start().expect("the node should start");
        }
        let [first, .., fourth, other] = &bed.cluster.nodes[..] else {
            panic!("expected five nodes");
        };
        let command = format!("maree-db-cli cluster add-node {}", fourth.peer_addr());
        let waits = says(first, "notices", "NODE_WAITS").await;
        assert_eq!(waits, format!("host4 is waiting to be added to this cluster: {command}"));
        let own = says(fourth, "reasons", "WAITING_FOR_ADD_NODE").await;
        assert!(own.contains(&command), "{own}");
        let nobody = says(other, "reasons", "NOBODY_FOUND").await;
        assert!(nobody.contains("named other responded on eth0"), "{nobody}");
        let added = cli(&first.grpc(), &["cluster", "add-node", &fourth.peer_addr()]);
        assert!(added.status.success(), "{added:?}");
        let status = first.get_json("/v1/cluster").await.expect("the node should return its status");
        assert_eq!(status["members_total"], 4, "{status}");
        assert!(!status["notices"].to_string().contains("host5"), "{status}");
    });
}

#[test]
fn without_multicast_a_node_says_where_it_has_looked_and_what_to_do() {
    let Some((segment, mut bed)) = hosts(2) else {
        return;
    };
    block_on(async {
        segment.drop_multicast().expect("ip should disable multicast");
        bed.cluster.start_all().expect("the nodes should start");
        for node in &bed.cluster.nodes {
            let why = says(node, "reasons", "NOBODY_FOUND").await;
            let own = format!("responded on eth0 ({})", node.advertised);
            assert!(why.contains(&own) && why.contains("cluster.peers"), "{why}");
        }
    });
}

#[test]
fn a_segment_that_is_whole_again_in_time_gives_one_cluster() {
    let Some((segment, mut bed)) = hosts(3) else {
        return;
    };
    block_on(async {
        segment.put(2, 1).expect("ip should disconnect the host");
        bed.cluster.start_all().expect("the nodes should start");
        // The test cannot reach the third node yet.
        let away = bed.cluster.nodes.split_off(2);
        let have_met = |status: &Value| status["reasons"].to_string().contains("2 nodes are present");
        let met = bed.cluster.await_status(PATIENCE, have_met).await;
        met.unwrap_or_else(|why| panic!("{why}"));
        segment.put(2, 0).expect("ip should reconnect the host");
        bed.cluster.nodes.extend(away);
        await_healthy(&bed).await;
    });
}

#[test]
fn a_segment_that_is_cut_from_the_start_gives_two_clusters_and_both_say_so() {
    let Some((segment, mut bed)) = hosts(6) else {
        return;
    };
    block_on(async {
        for at in 3..6 {
            segment.put(at, 1).expect("ip should disconnect the host");
        }
        bed.cluster.start_all().expect("the nodes should start");
        let away = bed.cluster.nodes.split_off(3);
        await_healthy(&bed).await;
        let end = Instant::now() + PATIENCE;
        let serves = |node: &Node| {
            let log = fs::read_to_string(&node.log).unwrap_or_default();
            log.matches("replica started").count() == 2
        };
        while !away.iter().all(serves) {
            assert!(Instant::now() < end, "{}", away[0].log_tail());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        for at in 3..6 {
            segment.put(at, 0).expect("ip should reconnect the host");
        }
        bed.cluster.nodes.extend(away);
        for (at, node) in bed.cluster.nodes.iter().enumerate() {
            let two = says(node, "notices", "TWO_CLUSTERS").await;
            let others = if at < 3 { 4..=6 } else { 1..=3 };
            let mut others = others.map(|number| format!("host{number} (10."));
            let names_others = others.any(|other| two.contains(&other));
            assert!(two.contains("is also named mareedb") && names_others, "{two}");
        }
    });
}
