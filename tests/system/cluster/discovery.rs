//! Tests discovery on real networks. Hosts on one segment find each other through multicast DNS, using the clustering
//! guide's unmodified configuration.

use crate::support::{
    TIMEOUT, TestCluster, await_healthy, await_one_leader, await_status, block_on, cli, has_namespaces, poll_until,
    test_cluster_at,
};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::net::Segment;
use serde_json::Value;
use std::fs;
use std::time::{Duration, Instant};

/// The configuration shown in the clustering guide.
const GUIDE_CONFIG: &str =
    "[cluster]\nenabled = true\nauto_discover = true\n# peers = [] — not needed when auto_discover is true\n";

/// Prepares hosts with the guide's configuration without starting them. Returns `None` if network namespaces are
/// unavailable.
fn hosts(count: u8) -> Option<(Segment, TestCluster)> {
    if !has_namespaces() {
        return None;
    }
    let segment = Segment::new(count).expect("the namespaces should be created");
    let testbed = test_cluster_at(&segment.placements());
    for node in &testbed.cluster.nodes {
        write_config(node, GUIDE_CONFIG);
    }
    Some((segment, testbed))
}

fn write_config(node: &Node, text: &str) {
    let data = node.data.display();
    // For the nodes, this process is on another machine.
    let text = format!("{}[server]\ndata_dir = \"{data}\"\n{text}", crate::security::OPEN);
    fs::write(&node.config, text).expect("the configuration file should be accessible");
}

/// Waits until a node's status has a reason or notice with `code`, and returns its message.
async fn await_finding(node: &Node, kind: &str, code: &str) -> String {
    let find = |status: &Value| {
        Some(status[kind].as_array()?.iter().find(|one| one["code"] == code)?["message"].as_str()?.to_owned())
    };
    find(&crate::support::await_json(node, "/v1/cluster", |status| find(status).is_some()).await)
        .expect("the finding should have a message")
}

#[test]
fn three_hosts_with_the_guide_config_form_a_cluster_that_survives_address_changes() {
    let Some((mut segment, mut testbed)) = hosts(3) else {
        return;
    };
    block_on(async {
        testbed.cluster.start_all().expect("the nodes should start");
        await_healthy(&testbed).await;
        let response = testbed.cluster.nodes[0].client().put("kept", b"1").await;
        assert_eq!(response.expect("the node should respond").status, 200);
        let log = fs::read_to_string(&testbed.cluster.nodes[0].log).expect("the log file should exist");
        assert!(log.contains("Disable it on untrusted networks"), "{log}");
        for node in &mut testbed.cluster.nodes {
            node.kill9().expect("the node should be killed");
        }
        // Give every host a new address, as may happen after a power cut.
        for (index, number) in (0..3).zip(101..) {
            let placement = segment.renumber(index, number).expect("the address should change");
            (testbed.cluster.nodes[index].host, testbed.cluster.nodes[index].advertised) =
                (placement.host, placement.advertised);
        }
        testbed.cluster.start_all().expect("the nodes should start");
        await_healthy(&testbed).await;
        let addrs: Vec<String> = testbed.cluster.nodes.iter().map(Node::peer_addr).collect();
        let shows_all = |status: &Value| {
            let members = status["members"].as_array().into_iter().flatten();
            members.filter(|one| addrs.iter().any(|addr| one["addr"] == **addr)).count() == 3
        };
        await_status(&testbed, shows_all).await;
        // A cluster that has formed needs neither discovery nor peers.
        testbed.cluster.stop_all(TIMEOUT).expect("the nodes should stop");
        for node in &testbed.cluster.nodes {
            write_config(node, &GUIDE_CONFIG.replace("auto_discover = true\n", "auto_discover = false\n"));
        }
        testbed.cluster.start_all().expect("the nodes should start");
        await_healthy(&testbed).await;
        await_one_leader(&testbed).await;
        // The cluster must stay healthy while leaders record their addresses and the other nodes dial them.
        let deadline = Instant::now() + Duration::from_secs(3);
        while Instant::now() < deadline {
            for node in &testbed.cluster.nodes {
                let status = node.get_json("/v1/cluster").await.expect("the node should return its status");
                assert_eq!(status["verdict"], "healthy", "{status}");
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        await_status(&testbed, shows_all).await;
        let read = testbed.cluster.nodes[2].client().get("/v1/kv/kept").await;
        assert_eq!(read.expect("the node should respond").status, 200);
    });
}

#[test]
fn a_late_host_waits_to_be_added_and_other_cluster_names_are_ignored() {
    let Some((_segment, mut testbed)) = hosts(5) else {
        return;
    };
    block_on(async {
        write_config(&testbed.cluster.nodes[4], &format!("{GUIDE_CONFIG}name = \"other\"\n"));
        let later = testbed.cluster.nodes.split_off(3);
        testbed.cluster.start_all().expect("the nodes should start");
        await_healthy(&testbed).await;
        testbed.cluster.nodes.extend(later);
        for index in [3, 4] {
            testbed.cluster.nodes[index].start().expect("the node should start");
        }
        let [first, .., fourth, other] = &testbed.cluster.nodes[..] else {
            panic!("expected five nodes");
        };
        let command = format!("maree-db-cli cluster add-node {}", fourth.peer_addr());
        let notice = await_finding(first, "notices", "NODE_WAITS").await;
        assert_eq!(notice, format!("host4 is waiting to be added to this cluster: {command}"));
        let own = await_finding(fourth, "reasons", "WAITING_FOR_ADD_NODE").await;
        assert!(own.contains(&command), "{own}");
        let not_found = await_finding(other, "reasons", "NOBODY_FOUND").await;
        assert!(not_found.contains("named other responded on eth0"), "{not_found}");
        let added = cli(&first.grpc(), &["cluster", "add-node", &fourth.peer_addr()]);
        assert!(added.status.success(), "{added:?}");
        let status = first.get_json("/v1/cluster").await.expect("the node should return its status");
        assert_eq!(status["members_total"], 4, "{status}");
        assert!(!status["notices"].to_string().contains("host5"), "{status}");
    });
}

#[test]
fn without_multicast_a_node_reports_its_interfaces_and_a_remedy() {
    let Some((segment, mut testbed)) = hosts(2) else {
        return;
    };
    block_on(async {
        segment.drop_multicast().expect("ip should disable multicast");
        testbed.cluster.start_all().expect("the nodes should start");
        for node in &testbed.cluster.nodes {
            let message = await_finding(node, "reasons", "NOBODY_FOUND").await;
            let own = format!("responded on eth0 ({})", node.advertised);
            assert!(message.contains(&own) && message.contains("cluster.peers"), "{message}");
        }
    });
}

#[test]
fn a_network_split_that_heals_in_time_yields_one_cluster() {
    let Some((segment, mut testbed)) = hosts(3) else {
        return;
    };
    block_on(async {
        segment.put(2, 1).expect("ip should disconnect the host");
        testbed.cluster.start_all().expect("the nodes should start");
        // The test cannot reach the third node yet.
        let isolated = testbed.cluster.nodes.split_off(2);
        let have_met = |status: &Value| status["reasons"].to_string().contains("2 nodes are present");
        await_status(&testbed, have_met).await;
        segment.put(2, 0).expect("ip should reconnect the host");
        testbed.cluster.nodes.extend(isolated);
        await_healthy(&testbed).await;
    });
}

#[test]
fn a_network_split_during_formation_yields_two_clusters_and_both_report_it() {
    let Some((segment, mut testbed)) = hosts(6) else {
        return;
    };
    block_on(async {
        for index in 3..6 {
            segment.put(index, 1).expect("ip should disconnect the host");
        }
        testbed.cluster.start_all().expect("the nodes should start");
        let isolated = testbed.cluster.nodes.split_off(3);
        await_healthy(&testbed).await;
        let serves = |node: &Node| {
            let log = fs::read_to_string(&node.log).unwrap_or_default();
            log.matches("replica started").count() == 2
        };
        poll_until(async || isolated.iter().all(serves).then_some(()).ok_or_else(|| isolated[0].log_tail())).await;
        for index in 3..6 {
            segment.put(index, 0).expect("ip should reconnect the host");
        }
        testbed.cluster.nodes.extend(isolated);
        for (index, node) in testbed.cluster.nodes.iter().enumerate() {
            let notice = await_finding(node, "notices", "TWO_CLUSTERS").await;
            let others = if index < 3 { 4..=6 } else { 1..=3 };
            let mut others = others.map(|number| format!("host{number} (10."));
            let names_others = others.any(|other| notice.contains(&other));
            assert!(notice.contains("is also named mareedb") && names_others, "{notice}");
        }
    });
}
