//! Tests that a lease with keys in several partitions ends at one point for all of them.

use super::{client_at, run_ok};
use crate::support::{TIMEOUT, healthy, metric, test_cluster};
use futures::future::join_all;
use mareedb_api::v1::{self, op::Op};
use mareedb_client::backup::Writer;
use mareedb_client::prefix;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::json_u64;
use std::time::Duration;
use tokio::time::{interval, timeout};

/// Grants a lease that nothing renews.
pub(super) fn grant(node: &Node, ttl: &str) -> String {
    run_ok(node, &["lease", "grant", ttl]).split_whitespace().find(|word| word.len() > 12).unwrap().to_owned()
}

/// Attaches a key to a lease, and returns the HTTP status.
pub(super) async fn put_with(node: &Node, key: &str, lease: &str) -> u16 {
    node.client().put(&format!("{key}?lease={lease}"), b"old").await.unwrap().status.as_u16()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_8_an_expired_holder_cannot_touch_the_key_of_its_successor() {
    let testbed = healthy(test_cluster(1, "")).await;
    let (node, client) = (&testbed.cluster.nodes[0], client_at(&testbed.cluster.nodes[0]));
    run_ok(node, &["partition", "split", "service/"]);
    let (successor, old) = (client.lease(TIMEOUT).await.unwrap(), grant(node, "3s"));
    for key in [&format!("leader/{old}"), "service/primary", "service/worker"] {
        assert_eq!(put_with(node, key, &old).await, 200);
    }
    let mut watch = client.watch(prefix("service/worker")).await.unwrap();

    let _lock = timeout(TIMEOUT, client.lock("leader", &successor)).await.unwrap().unwrap();
    client.put("service/primary", "new").lease(&successor).await.unwrap();
    assert_eq!(put_with(node, "service/primary", &old).await, 404, "LEASE-8");
    assert!(timeout(TIMEOUT, watch.changes()).await.unwrap().unwrap()[0].expired);
    assert_eq!(client.get("service/primary").await.unwrap().unwrap().value, "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_11_an_expiry_deletes_all_keys_and_runs_their_puts_at_one_revision() {
    let testbed = healthy(test_cluster(1, "")).await;
    let (node, client) = (&testbed.cluster.nodes[0], client_at(&testbed.cluster.nodes[0]));
    run_ok(node, &["partition", "split", "g", "m", "t"]);
    let lease = grant(node, "5s").parse().unwrap();
    let mut txn = client.txn();
    for (key, target) in [("a", None), ("h", Some("i")), ("n", Some("z")), ("o", Some("b"))] {
        txn = txn.then(leased_put(key.into(), lease, target));
    }
    txn.await.unwrap();
    let mut watch = client.watch(prefix("")).await.unwrap();
    let changes = timeout(TIMEOUT, watch.changes()).await.unwrap().unwrap();
    let keys = Vec::from_iter(changes.iter().filter(|it| it.revision == changes[0].revision).map(|it| it.key.clone()));
    assert_eq!(keys, ["a", "b", "h", "i", "n", "o", "z"], "LEASE-11");
    assert!(changes[0].expired);
    assert_eq!(client.get("z").await.unwrap().unwrap().value, "n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_9_a_lease_that_needs_several_revisions_runs_its_puts_first() {
    let testbed = healthy(test_cluster(1, "")).await;
    let (node, client) = (&testbed.cluster.nodes[0], client_at(&testbed.cluster.nodes[0]));
    run_ok(node, &["partition", "split", "m"]);
    let lease = grant(node, "10m");
    let put = |key: String, target| leased_put(key, lease.parse().unwrap(), target);
    for batch in 0..42 {
        let puts = (0..100).map(|number| put(format!("x/{batch}/{number}"), None));
        puts.fold(client.txn(), |txn, put| txn.then(put)).await.unwrap();
    }
    client.txn().then(put("a".into(), None)).then(put("z".into(), Some("b"))).await.unwrap();
    let revoked_at = revoke(node, &lease).await;
    let left = client.list_by(v1::RangeRequest { revision: revoked_at, ..Default::default() }).await.unwrap().items;
    assert_eq!(Vec::from_iter(left.iter().map(|item| item.key.clone())), ["b"], "LEASE-11");
    let mut after_put = v1::RangeRequest { revision: left[0].mod_revision, limit: 1, ..Default::default() };
    assert_eq!(client.next_page(&mut after_put).await.unwrap().items[0].key, "a", "LEASE-9");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_11_an_end_that_races_with_other_requests_happens_once_and_spares_overwritten_keys() {
    let testbed = healthy(test_cluster(1, "")).await;
    let (node, client) = (&testbed.cluster.nodes[0], &client_at(&testbed.cluster.nodes[0]));
    run_ok(node, &["partition", "split", "m"]);
    let race = |number: u32| async move {
        let [source, target, contended] = ["x", "a", "y"].map(|prefix| format!("{prefix}/{number}"));
        let lease = client.lease(TIMEOUT).await.unwrap();
        client.put(source, "job").lease(&lease).on_expiry(target.clone(), None).await.unwrap();
        client.put(contended.clone(), "old").lease(&lease).await.unwrap();
        let id = lease.id().to_string();
        // The write that finds the lease closed tries to end it too.
        let until_rejected = async { while put_with(node, &format!("z/{number}"), &id).await == 200 {} };
        let overwrite = async { client.put(contended.clone(), "new").await.unwrap() };
        let (revoked_at, _, ()) = tokio::join!(revoke(node, &id), overwrite, until_rejected);
        let put = client.get(target).await.unwrap().unwrap();
        assert_eq!((put.mod_revision, put.version), (revoked_at, 1), "LEASE-11");
    };
    join_all((0..32).map(race)).await;
    for (keys, count) in [("x/", 0), ("y/", 32), ("z/", 0)] {
        assert_eq!(client.count(prefix(keys)).await.unwrap(), count, "LEASE-11: {keys}");
    }
}

/// Returns the HTTP status of a request without a body.
async fn status(node: &Node, method: http::Method, path: &str) -> u16 {
    node.client().request(method, path, &[], Default::default(), TIMEOUT).await.unwrap().status.as_u16()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_8_a_lease_that_has_lost_some_of_its_keys_is_not_shown() {
    let testbed = healthy(test_cluster(1, "")).await;
    let (node, client) = (&testbed.cluster.nodes[0], client_at(&testbed.cluster.nodes[0]));
    run_ok(node, &["partition", "split", "m"]);
    let lease = grant(node, "10m");
    for batch in 0..84 {
        let puts = (0..100).map(|number| leased_put(format!("x/{batch}/{number}"), lease.parse().unwrap(), None));
        puts.fold(client.txn(), |txn, put| txn.then(put)).await.unwrap();
    }
    let mut watch = client.watch(prefix("x/0/0")).await.unwrap();
    let path = format!("/v1/leases/{lease}?timeout_ms=20000");
    let reads = async {
        timeout(TIMEOUT, watch.changes()).await.unwrap().unwrap();
        tokio::join!(status(node, http::Method::GET, &path), node.get_json("/v1/leases?timeout_ms=20000"))
    };
    let (_, (found, listed)) = tokio::join!(revoke(node, &lease), reads);
    assert_eq!(found, 404, "LEASE-8");
    assert_eq!(listed.unwrap()["leases"].as_array().unwrap().len(), 0, "LEASE-8");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_targets_in_another_partition_are_replaced_in_several_revisions() {
    let testbed = healthy(test_cluster(1, "")).await;
    let (node, client) = (&testbed.cluster.nodes[0], client_at(&testbed.cluster.nodes[0]));
    run_ok(node, &["partition", "split", "m"]);
    let (lease, mut txn) = (grant(node, "10m"), client.txn());
    for number in 0..20 {
        let (key, target) = (format!("a/{number}"), format!("z/{number}"));
        client.put(target.clone(), "v".repeat(1 << 20)).await.unwrap();
        let on_expiry = Some(v1::OnExpiry { key: target.into(), value: Some("expired".into()), put_back: false });
        let put = v1::op::Put { key: key.into(), lease: lease.parse().unwrap(), on_expiry, ..Default::default() };
        txn = txn.then(Op::Put(put));
    }
    txn.await.unwrap();
    revoke(node, &lease).await;
    let left = client.list_by(v1::RangeRequest::default()).await.unwrap().items;
    assert!(left.len() == 20 && left.iter().all(|item| item.value == "expired"));
    let revisions = std::collections::BTreeSet::from_iter(left.iter().map(|item| item.mod_revision));
    assert_eq!(revisions.len(), 2, "one revision may replace 16 MiB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_8_a_lease_that_was_ending_in_the_backup_has_ended_after_the_restore() {
    use v1::backup_record::{Lease, Record};
    let testbed = healthy(test_cluster(1, "")).await;
    let (node, client) = (&testbed.cluster.nodes[0], client_at(&testbed.cluster.nodes[0]));
    let item = |key: &'static str| {
        let (create_revision, mod_revision, version) = (9, 9, 1);
        Record::Item(v1::Item {
            key: key.into(),
            create_revision,
            mod_revision,
            version,
            lease: 7,
            ..Default::default()
        })
    };
    let records = [Record::Lease(Lease { lease: 7, ttl_ms: 600_000, by: String::new() }), item("a"), item("x")];
    let records = records.map(|record| v1::BackupRecord { record: Some(record), left_ms: 0 }).into();
    let moment = v1::BackupMoment { id: vec![1; 16].into(), ..Default::default() };
    let mut writer = Writer::new(tempfile::NamedTempFile::new().unwrap(), &moment, None).unwrap();
    writer.page(&v1::BackupPage { records, ..Default::default() }).unwrap();
    let (file, _) = writer.finish().unwrap();
    for is_split in [false, true] {
        if is_split {
            run_ok(node, &["partition", "split", "m"]);
        }
        let revoked = grant(node, "10m");
        assert_eq!(put_with(node, "x", &revoked).await, 200);
        revoke(node, &revoked).await;
        let text = run_ok(node, &["restore", file.path().to_str().unwrap(), "--replace", "--yes"]);
        assert!(text.contains("0 native keys, 0 leases"), "{text}");
        assert_eq!(put_with(node, "y", "7").await, 404, "RESTORE-8");
        assert_eq!(status(node, http::Method::POST, "/v1/leases/7/keep-alive").await, 404, "RESTORE-8");
        assert_eq!(client.count(prefix("")).await.unwrap(), 0, "RESTORE-8");
    }
}

fn leased_put(key: String, lease: u64, target: Option<&'static str>) -> Op {
    let on_expiry = target.map(|key| v1::OnExpiry { key: key.into(), value: None, put_back: false });
    Op::Put(v1::op::Put { key: key.clone().into(), value: key.into(), ttl_ms: 0, lease, on_expiry })
}

/// Revokes a lease, and returns the revision of its end.
async fn revoke(node: &Node, lease: &str) -> u64 {
    let path = format!("/v1/leases/{lease}?timeout_ms=20000");
    let revoked = node.client().request(http::Method::DELETE, &path, &[], Default::default(), TIMEOUT).await.unwrap();
    json_u64(&revoked.json()["revision"]).unwrap_or_else(|| panic!("{revoked:?}"))
}

/// Revokes a lease, and returns whether it had adopters. It then takes at least five entries instead of one: the
/// revocation, two that close it, a hold and a round.
async fn revoke_had_adopters(node: &Node, lease: &str) -> bool {
    let before = metric(node, "mareedb_entries_applied_total").await;
    revoke(node, lease).await;
    metric(node, "mareedb_entries_applied_total").await >= before + 5
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn lease_10_an_adopter_is_dropped_only_while_it_has_no_keys() {
    let testbed = healthy(test_cluster(1, "")).await;
    let (node, client) = (&testbed.cluster.nodes[0], client_at(&testbed.cluster.nodes[0]));
    run_ok(node, &["partition", "split", "m"]);
    let leases = [(); 24].map(|()| grant(node, "10m"));
    let [kept, reused, early, probes @ ..] = &leases;
    for lease in &leases {
        assert_eq!(put_with(node, &format!("a/{lease}"), lease).await, 200);
        assert_eq!(put_with(node, &format!("x/{lease}"), lease).await, 200);
        if lease == early {
            assert!(revoke_had_adopters(node, early).await);
        } else if lease != kept {
            assert!(client.delete(format!("x/{lease}")).await.unwrap());
        }
    }

    // Only its revocation shows the adopters of a lease, so each poll consumes one.
    let (mut probes, mut polls) = (probes.iter(), interval(Duration::from_secs(3)));
    while revoke_had_adopters(node, probes.next().expect("the adopter should have been dropped")).await {
        polls.tick().await;
    }
    assert_eq!(put_with(node, "x/again", reused).await, 200);
    for lease in [kept, reused] {
        assert!(revoke_had_adopters(node, lease).await, "LEASE-10");
    }
    assert_eq!(client.count(prefix("x/")).await.unwrap(), 0, "LEASE-11");
}
