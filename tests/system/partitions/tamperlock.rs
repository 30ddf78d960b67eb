//! Tests receipts, checkpoints, seals and rebuilds for partitions that are split and moved.

use super::spread::are_whole;
use super::{await_partitions, client_at, done};
use crate::support::{Bed, PATIENCE, bed, bed_of, put_file, server_with_faults};
use mareedb_api::ErrorCode;
use mareedb_client::prefix;
use tokio::time::timeout;

/// Starts five nodes with three replicas per partition, so that a majority of a partition's replicas can move.
async fn five() -> Bed {
    spread(bed(5, "")).await
}

async fn spread(mut bed: Bed) -> Bed {
    for node in &mut bed.cluster.nodes {
        node.add_setting("cluster", "placement = \"spread\"").unwrap();
        node.start().unwrap();
    }
    await_partitions(&bed.cluster.nodes[0], "three replicas among five nodes", are_whole).await;
    bed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proofs_hold_wherever_a_partition_goes() {
    let bed = five().await;
    let nodes = &bed.cluster.nodes;
    let dir = tempfile::tempdir().unwrap();
    let [history, early, late, again] =
        ["history", "early", "late", "again"].map(|name| dir.path().join(name).display().to_string());
    let first = &nodes[0];
    done(first, &["put", "z/early", "1", "--receipt", &early]);
    done(first, &["tamperlock", "checkpoint", &history]);
    done(first, &["partition", "split", "z/"]);
    done(first, &["put", "z/late", "2", "--receipt", &late]);
    let move_on = ["tamperlock", "verify", "--since", &history, "--save", &history];
    assert!(done(first, &move_on[..4]).contains("New partitions: 1."));
    assert!(done(first, &move_on).contains("and 1 more with"));
    let from_receipt = dir.path().join("from-receipt").display().to_string();
    done(first, &["tamperlock", "verify", "--receipt", &late, "--save", &from_receipt]);
    assert!(done(first, &["tamperlock", "verify", "--since", &from_receipt]).contains("and 1 more with"));

    let all = await_partitions(first, "two", |all| all.len() == 2 && are_whole(all)).await;
    let (id, voters) = (all[1].id.to_string(), &all[1].voters);
    let others = nodes.iter().filter(|node| !voters.contains(&node.name));
    for (from, to) in voters.iter().zip(others) {
        done(first, &["partition", "move", &id, "--from", from, "--to", &to.name]);
    }
    // TL-7: only one of the original voters remains, and the queried node no longer holds the partition.
    let asked = nodes.iter().find(|node| node.name == voters[0]).unwrap();
    await_partitions(asked, "moved", |all| are_whole(all) && !all[1].voters.contains(&voters[1])).await;
    done(asked, &["tamperlock", "receipt", &again, "--key", "z/early"]);
    for receipt in [&early, &late, &again] {
        let verify = ["tamperlock", "verify", "--receipt", receipt, "--since", &history, "--offline"];
        for arguments in [&verify[..4], &verify[..6], &verify] {
            assert!(!done(asked, arguments).contains("Members have changed"));
        }
    }
    assert!(done(asked, &move_on).ends_with("VERIFIED\n"));

    let sealed = done(asked, &["tamperlock", "seal", "--limit", "1m"]);
    assert!(sealed.contains(&format!("Group {id}: root")), "{sealed}");
    let rebuilt = done(asked, &["tamperlock", "rebuild", &voters[2], "--limit", "1m"]);
    assert!(rebuilt.contains(&format!("Group {id}: {} was rebuilt", voters[2])), "{rebuilt}");
}

/// WATCH-6
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_ends_when_a_former_leader_that_fed_it_is_rebuilt() {
    let bed = spread(bed(4, "")).await;
    let nodes = &bed.cluster.nodes;
    let partition = await_partitions(&nodes[0], "a leader", are_whole).await.remove(0);
    let outsider = nodes.iter().find(|node| !partition.voters.contains(&node.name)).unwrap();
    let client = client_at(outsider);
    let mut watch = client.watch(prefix("k")).await.unwrap();
    for leader in &partition.voters[..2] {
        done(outsider, &["partition", "move", "1", "--leader", leader]);
        for _ in 0..2 {
            client.put("k", "v").await.unwrap();
            timeout(PATIENCE, watch.changes()).await.unwrap().expect("a leader change alone should not close the watch");
        }
    }
    done(outsider, &["tamperlock", "rebuild", &partition.voters[0], "--limit", "1m"]);
    let ended = timeout(PATIENCE, watch.changes()).await.expect("the watch should be closed").unwrap_err();
    assert_eq!(ended.code(), Some(ErrorCode::RevisionCompacted), "{ended}");
}

/// TL-3: both correct replicas move away, and their replacements are copied from the divergent replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_do_not_let_a_wrong_copy_win() {
    let bed =
        spread(bed_of(server_with_faults(), 5, "[storage]\nsegment_bytes = 8388608\nlog_retain_bytes = 16777216\n"))
            .await;
    let nodes = &bed.cluster.nodes;
    let first = await_partitions(&nodes[0], "a leader", are_whole).await.remove(0);
    let leader = nodes.iter().find(|node| Some(&node.name) == first.leader.as_ref()).unwrap();
    let client = client_at(leader);
    done(leader, &["partition", "move", "1", "--leader", &leader.name]);
    put_file(leader, "odd-outcome", "pair");
    // Write enough data that the start of the log is purged.
    let end = std::time::Instant::now() + PATIENCE;
    let mut after = 0;
    while after < 300 {
        client.put("k", vec![7; 100_000]).await.unwrap();
        after += usize::from(client.get("~odd-outcome").await.unwrap().is_some());
        assert!(std::time::Instant::now() < end);
    }
    let followers = first.voters.iter().filter(|name| **name != leader.name);
    for (from, to) in followers.zip(nodes.iter().filter(|node| !first.voters.contains(&node.name))) {
        done(leader, &["partition", "move", "1", "--from", from, "--to", &to.name]);
        await_partitions(leader, "moved", |all| are_whole(all) && !all[0].voters.contains(from)).await;
    }
    assert_eq!(client.get("~odd-outcome").await.unwrap(), None);
}
