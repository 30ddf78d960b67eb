//! Tests that scans, watches, idempotency keys, leases, backups and TamperLock keep their guarantees across partition
//! boundaries.

use super::{are_stable, await_partitions, cli, client_at, run_ok};
use crate::support::{TIMEOUT, healthy, healthy_three, poll_until, test_cluster};
use mareedb_api::v1;
use mareedb_client::{Client, Watch, prefix};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

async fn keys(client: &Client, request: v1::RangeRequest) -> Vec<String> {
    let mut request = v1::RangeRequest { prefix: Some("k/".into()), ..request };
    let mut all = Vec::new();
    loop {
        let page = client.next_page(&mut request).await.unwrap();
        if page.items.is_empty() {
            return all;
        }
        all.extend(page.items.iter().map(|item| String::from_utf8_lossy(&item.key).into_owned()));
    }
}

/// Waits for at least `count` changes, and returns their revisions and keys.
async fn changes(watch: &mut Watch, count: usize) -> Vec<(u64, String)> {
    let mut all = Vec::new();
    while all.len() < count {
        let next = tokio::time::timeout(TIMEOUT, watch.changes()).await.expect("a change should arrive").unwrap();
        all.extend(next.iter().map(|change| (change.revision, String::from_utf8_lossy(&change.key).into_owned())));
    }
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_is_transparent_to_clients() {
    let mut testbed = healthy_three().await;
    let nodes = &testbed.cluster.nodes;
    let (client, other) = (client_at(&nodes[0]), client_at(&nodes[1]));
    let mut watch = other.watch(prefix("k/")).await.unwrap();
    let mut written = Vec::new();
    for key in ["k/z", "k/a", "k/p"] {
        written.push((client.put(key, "1").idempotency_key(key).await.unwrap(), key.to_owned()));
    }
    let lease = client.lease(Duration::from_secs(60)).await.unwrap();
    client.put("z/before", "1").lease(&lease).await.unwrap();

    assert_eq!(
        run_ok(&nodes[2], &["partition", "split", "k/m", "k/t"]),
        "Partition 2 begins at k/m.\nPartition 3 begins at k/t.\n"
    );
    assert_eq!(run_ok(&nodes[0], &["partition", "split", "k/m"]), "Partition 2 begins at k/m.\n");
    let leaders = |all: &[v1::PartitionStatus]| all.iter().map(|it| it.leader.clone()).collect::<BTreeSet<_>>().len();
    await_partitions(&nodes[0], "a leader on each node", |all| are_stable(all) && leaders(all) == 3).await;

    // ONCE-1: the child partition inherits the idempotency keys.
    assert_eq!(other.put("k/z", "1").idempotency_key("k/z").await.unwrap(), written[0].0);
    // PART-6: writes through one node get increasing revisions, regardless of the partition.
    for key in ["k/u", "k/b", "k/n"] {
        written.push((client.put(key, "1").await.unwrap(), key.to_owned()));
    }
    assert!(written.is_sorted(), "{written:?}");
    // WATCH-7: check a watch opened before the split, and a new watch that starts at a revision before the split.
    assert_eq!(changes(&mut watch, 6).await, written);
    let request = v1::WatchRequest { ranges: vec![prefix("k/")], from_revision: written[1].0, ..Default::default() };
    assert_eq!(changes(&mut client.watch_by(request).await.unwrap(), 4).await, written[2..]);

    // A watch's progress reaches a revision written in one partition, although no watched key has changed.
    let request = v1::WatchRequest { ranges: vec![prefix("k/")], progress_ms: 100, ..Default::default() };
    let mut idle_watch = client.watch_by(request).await.unwrap();
    let elsewhere = client.put("a/0", "1").await.unwrap();
    let reached = async {
        while !matches!(idle_watch.next().await.unwrap(), mareedb_client::Event::Progress(index) if index >= elsewhere)
        {
        }
    };
    tokio::time::timeout(TIMEOUT, reached).await.expect("the watch should report progress");
    drop(idle_watch);

    let in_order =
        |order: v1::Order| keys(&other, v1::RangeRequest { limit: 2, order: order.into(), ..Default::default() });
    assert_eq!(in_order(v1::Order::Key).await, ["k/a", "k/b", "k/n", "k/p", "k/u", "k/z"]);
    assert_eq!(in_order(v1::Order::KeyDescending).await, ["k/z", "k/u", "k/p", "k/n", "k/b", "k/a"]);
    assert_eq!(in_order(v1::Order::Oldest).await, ["k/z", "k/a", "k/p", "k/u", "k/b", "k/n"]);
    assert_eq!(
        keys(&other, v1::RangeRequest { revision: written[3].0, ..Default::default() }).await,
        ["k/a", "k/p", "k/u", "k/z"]
    );

    // PART-6: a revision invented by a client advances no clock, even if no partition remains to be scanned that would
    // reject it.
    let made_up = v1::RangeRequest {
        prefix: Some("k/".into()),
        order: v1::Order::KeyDescending.into(),
        revision: 1 << 62,
        after: Some(Default::default()),
        ..Default::default()
    };
    drop(client.next_page(&mut { made_up }).await);
    let hour = 3_600_000 << 18;
    assert!(client.put("a/0", "1").await.unwrap() < written[5].0 + hour);

    assert!(cli(&nodes[0], &["partition", "merge", "2"]).1.contains("cannot be merged"));

    // LEASE-6: a lease can have keys in any partition. They are deleted when the lease is revoked or expires.
    other.put("k/o", "1").lease(&lease).await.unwrap();
    // A reader learns the expiry without access to the lease.
    let expires_ms = other.get("k/o").await.unwrap().unwrap().expires_unix_ms;
    assert!(expires_ms > 0 && client.list(prefix("k/o")).await.unwrap().items[0].expires_unix_ms >= expires_ms);
    let exported = run_ok(&nodes[0], &["export", "--prefix", "k/o"]);
    let exported: serde_json::Value = serde_json::from_str(exported.lines().next().unwrap()).unwrap();
    assert!(mareedb_testbed::http::json_u64(&exported["expires_unix_ms"]) > Some(1), "{exported}");
    lease.revoke().await.unwrap();
    assert_eq!((other.get("k/o").await.unwrap(), other.get("z/before").await.unwrap()), (None, None));
    let mut expiry_watch = other.watch(prefix("y/")).await.unwrap();
    // On a busy machine, the lease may expire before the put uses it.
    poll_until(async || {
        let start = Instant::now();
        let short = run_ok(&nodes[0], &["lease", "grant", "2s"]);
        let short = short.split_whitespace().find(|word| word.len() > 12).unwrap();
        let (code, text) = cli(&nodes[0], &["put", "y/lease", "1", "--lease", short]);
        assert!(code == 0 || start.elapsed() >= Duration::from_secs(2), "{text}");
        (code == 0).then_some(()).ok_or(text)
    })
    .await;
    client.put("y/ttl", "1").ttl(Duration::from_secs(1)).await.unwrap();
    changes(&mut expiry_watch, 4).await;
    assert_eq!(client.count(prefix("y/")).await.unwrap(), 0);

    run_ok(&nodes[0], &["tamperlock", "verify"]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup").to_string_lossy().into_owned();
    let lease = client.lease(Duration::from_secs(600)).await.unwrap();
    client.put("z/leased", "1").lease(&lease).await.unwrap();
    let summary = run_ok(&nodes[1], &["backup", &file]);
    assert!(summary.contains(" keys, 1 lease, "), "{summary}");
    assert!(summary.contains("the backup has 3 partitions and "), "{summary}");
    let all = client.list(prefix("k/")).await.unwrap().items;

    // LIVE-8: a sleeping partition also gets a new leader. Close the watches first, because they keep partitions awake.
    drop((watch, expiry_watch));
    let asleep = await_partitions(&nodes[0], "sleep", |all| all[1].state == "asleep" && are_stable(all)).await;
    let index = nodes.iter().position(|node| Some(&node.name) == asleep[1].leader.as_ref()).unwrap();
    testbed.cluster.nodes[index].kill9().unwrap();
    assert_eq!(client_at(&testbed.cluster.nodes[(index + 1) % 3]).delete_range(prefix("k/")).await.unwrap(), 6);

    let new = healthy(crate::support::test_cluster(1, "")).await;
    run_ok(&new.cluster.nodes[0], &["restore", &file]);
    let (node, restored) = (&new.cluster.nodes[0], client_at(&new.cluster.nodes[0]));
    assert_eq!(restored.list(prefix("k/")).await.unwrap().items, all);
    await_partitions(node, "the boundaries", |all| all.iter().map(|it| &it.start).eq(["", "k/m", "k/t"])).await;
    assert_eq!(restored.put("k/z", "1").idempotency_key("k/z").await.unwrap(), written[0].0);
    let lease = restored.get("z/leased").await.unwrap().unwrap().lease;

    run_ok(node, &["lease", "revoke", &lease.to_string()]);
    assert_eq!(restored.get("z/leased").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_split_by_size_when_enabled_and_an_import_spans_them() {
    let testbed = test_cluster(1, "");
    testbed.cluster.nodes[0].add_setting("cluster", "split_bytes = 100000").unwrap();
    let mut testbed = healthy(testbed).await;
    let node = &mut testbed.cluster.nodes[0];
    let lines: String = (0..100)
        .map(|index| format!("{{\"key\":\"k/{index:03}\",\"value\":\"{}\"}}\n", "v".repeat(3_000 + index * 20)))
        .collect();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, lines).unwrap();
    let import = ["import", file.path().to_str().unwrap()];
    run_ok(node, &import);
    let are_small = |all: &[v1::PartitionStatus]| {
        are_stable(all) && all.iter().all(|it| it.bytes.is_some_and(|bytes| bytes <= 100_000))
    };
    let all = await_partitions(node, "splits by size", |all| all.len() > 1 && are_small(all)).await;
    assert!((4..=8).contains(&all.len()), "{all:?}");
    // SM-5: each partition has removed the keys outside its range.
    assert_eq!(
        all.iter().filter_map(|it| it.bytes).sum::<u64>(),
        (0..100).map(|index| 5 + 3_000 + index * 20).sum::<u64>()
    );
    run_ok(node, &import);
    node.kill9().unwrap();
    node.start().unwrap();
    let items = client_at(node).list(prefix("k/")).await.unwrap().items;
    assert_eq!(items.len(), 100);
    assert!(items.iter().enumerate().all(|(index, item)| item.value.len() == 3_000 + index * 20 && item.version == 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_and_its_on_expiry_puts_cross_boundaries_at_one_revision() {
    let testbed = healthy(test_cluster(1, "")).await;
    let node = &testbed.cluster.nodes[0];
    run_ok(node, &["partition", "split", "m"]);
    let line = |(key, target): (&str, &str)| {
        serde_json::json!({ "key": key, "value": "1", "ttl_ms": 600_000, "on_expiry": { "key": target } }).to_string()
    };
    let lines = [("a/long", "b/long"), ("z/1", "n/1"), ("c/1", "a/1"), ("x", "d")].map(line);
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    std::fs::write(path, lines.join("\n")).unwrap();
    assert!(run_ok(node, &["import", path]).contains("imported 4 keys"));
    let items = client_at(node).list(prefix("")).await.unwrap().items;
    assert!(items.len() == 4 && items.iter().all(|item| item.mod_revision == items[0].mod_revision), "{items:?}");
}
