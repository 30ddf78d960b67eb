//! Tests what etcd's clients rely on when a node lags, is busy or has lost its quorum.

use super::{EtcdClient, bytes, etcd_cluster};
use crate::support::{await_one_leader, poll_until, stop};
use futures::future::{join_all, try_join_all};
use futures::stream;
use mareedb_api::etcd as pb;
use mareedb_ipc::file_broker::SharedValue;
use mareedb_testbed::cluster::Node;
use nix::sys::signal::Signal;
use pb::watch_create_request::FilterType;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};
use tonic::{Code, Request, Status};

fn serializable(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(key), serializable: true, ..Default::default() }
}

fn with_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    request
}

async fn put_leased(client: &EtcdClient, id: i64, ttl: i64) -> Result<(), Status> {
    client.leases().lease_grant(pb::LeaseGrantRequest { id, ttl }).await?;
    let put = pb::PutRequest { key: format!("leased/{id}").into(), lease: id, ..Default::default() };
    client.kv().put(put).await.map(drop)
}

/// ETCD-14
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_waits_for_its_slots_and_each_writer_reads_its_write() {
    let testbed = etcd_cluster(3, "[limits]\nrequests_in_flight_max = 32\n").await;
    let clients: Vec<_> = testbed.cluster.nodes.iter().map(|node| EtcdClient::new(node.etcd())).collect();
    let write_and_read = async |number: usize| {
        let (client, key) = (&clients[number % 3], number.to_string());
        let revision = client.put(&key, "").await?;
        let read = client.kv().range(serializable(&key)).await?.into_inner();
        assert_eq!(read.kvs.first().map(|kv| kv.mod_revision), Some(revision));
        Ok::<_, Status>(())
    };
    try_join_all((0..600).map(&write_and_read)).await.unwrap();
    // A queue gives the followers time to catch up, so they lag only now.
    for number in 0..60 {
        write_and_read(number).await.unwrap();
    }
    each_lease_ends_in_its_own_revision(&clients[0]).await;
}

/// ETCD-14
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_restarts_without_a_quorum_serves_nothing_older_than_its_responses() {
    let mut testbed = etcd_cluster(3, "").await;
    await_one_leader(&testbed).await;
    let leader = testbed.cluster.leader().await.unwrap();
    let nodes = &mut testbed.cluster.nodes;
    nodes.rotate_left(leader);
    let read = async |node: &Node| {
        let mut request = Request::new(serializable("k"));
        request.set_timeout(Duration::from_secs(2));
        Ok::<_, Status>(EtcdClient::new(node.etcd()).kv().range(request).await?.into_inner().kvs[0].value.clone())
    };
    let client = EtcdClient::new(nodes[1].etcd());
    client.put("k", "old").await.unwrap();
    assert_eq!(read(&nodes[1]).await.unwrap(), "old");

    // This follower responds to a write that its replica never receives.
    nodes[1].signal_daemon("consensusd", Signal::SIGSTOP).unwrap();
    let revision = client.put("k", "new").await.unwrap();
    let saved =
        || SharedValue::<u64>::from(OwnedFd::from(File::open(nodes[1].data.join("etcd-revision")).ok()?)).read();
    poll_until(async || (saved() == Some(revision.unsigned_abs())).then_some(()).ok_or("not saved".into())).await;
    nodes[1..].iter_mut().for_each(|node| node.kill9().unwrap());
    assert_eq!(read(&nodes[0]).await.unwrap(), "new");
    stop(&mut nodes[0]);

    nodes[1].start().unwrap();
    let rejection = async || client.leases().lease_leases(with_leader(Default::default())).await.unwrap_err();
    poll_until(async || Some(rejection().await).filter(|it| it.message().contains("no leader")).ok_or("down".into()))
        .await;
    assert_ne!(read(&nodes[1]).await.unwrap_or_default(), "old", "ETCD-14");
    nodes[1].kill9().unwrap();

    // A replica that has all responses of its node needs no leader.
    nodes[0].start().unwrap();
    assert_eq!(poll_until(async || read(&nodes[0]).await.map_err(|status| status.to_string())).await, "new");
}

/// ETCD-13
async fn each_lease_ends_in_its_own_revision(client: &EtcdClient) {
    let (key, range_end, filters) = (bytes("leased/"), bytes("leased0"), vec![FilterType::Noput.into()]);
    let mut watch =
        client.watch(pb::WatchCreateRequest { key, range_end, filters, ..Default::default() }).await.unwrap();
    assert!(watch.next().await.created);
    let put = async |id| {
        let started = Instant::now();
        let result = put_leased(client, id, 3).await;
        // A lease ends before it gets its key only if the two calls take as long as its TTL.
        assert!(result.is_ok() || started.elapsed() >= Duration::from_secs(3), "{result:?}");
        result
    };
    let leased = join_all((1..=300).map(put)).await.iter().flatten().count();
    let mut revisions = Vec::new();
    while revisions.len() < leased {
        revisions.extend(watch.next().await.events.into_iter().map(|event| event.kv.unwrap().mod_revision));
    }
    assert!(leased > 1 && revisions.is_sorted_by(|earlier, later| earlier < later), "{revisions:?}");
}

async fn calls_that_require_a_leader_fail(client: &EtcdClient) {
    let read = async || client.kv().range(with_leader(serializable("k"))).await.err().ok_or("it is served".into());
    let read = poll_until(read).await;
    let put = client.kv().put(with_leader(pb::PutRequest::default())).await.unwrap_err();
    // This request is invalid, so it would get another response if it were read.
    let create = pb::WatchCreateRequest { start_revision: -1, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let mut watches = pb::watch_client::WatchClient::new(client.channel.clone());
    let watch =
        watches.watch(with_leader(stream::iter([create]))).await.unwrap().get_mut().message().await.unwrap_err();
    for status in [read, put, watch] {
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));
    }
}

/// ETCD-15
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_calls_fail_early_and_leases_do_not_end() {
    const TTL_S: i64 = 8;
    let config = "[limits]\ntimeout_ms_max = 300000\nidempotency_ttl_ms = 600000\n";
    let mut testbed = etcd_cluster(3, config).await;
    await_one_leader(&testbed).await;
    let leader = testbed.cluster.leader().await.unwrap();
    let client = EtcdClient::new(testbed.cluster.nodes[leader].etcd());
    let followers = [1, 2].map(|distance| (leader + distance) % 3);
    put_leased(&client, 1, TTL_S).await.unwrap();
    followers.iter().for_each(|at| testbed.cluster.nodes[*at].kill9().unwrap());

    calls_that_require_a_leader_fail(&client).await;
    assert_eq!(client.kv().range(serializable("leased/1")).await.unwrap().get_ref().count, 1);
    // The test's client gives up long before this deadline. The lease is overdue once the node has given up.
    let mut patient = Request::new(pb::RangeRequest { key: bytes("k"), ..Default::default() });
    patient.set_timeout(Duration::from_secs(300));
    assert_eq!(client.kv().range(patient).await.unwrap_err().message(), "etcdserver: request timed out");

    testbed.cluster.nodes[followers[0]].start().unwrap();
    poll_until(async || client.put("k", "").await.map_err(|status| status.to_string())).await;
    let lease = client.leases().lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 1, keys: true }).await.unwrap();
    assert!((1..TTL_S).contains(&lease.get_ref().ttl) && lease.get_ref().keys == ["leased/1"], "{lease:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revision_above_the_watch_budget_is_one_message() {
    const KEYS: usize = 250;
    let limits = "[limits]\nrequest_bytes_max = 65536\nvalue_bytes_max = 50000\nmemory_bytes = 67108864\n";
    let testbed = etcd_cluster(1, limits).await;
    let addr = testbed.cluster.nodes[0].etcd();
    let (client, value) = (EtcdClient::new(addr), "v".repeat(48_000));
    for number in 0..KEYS {
        client.put(&format!("a{number:03}"), &value).await.unwrap();
    }
    let create = pb::WatchCreateRequest { key: bytes("a"), range_end: bytes("b"), prev_kv: true, ..Default::default() };
    let mut watch = client.watch(create).await.unwrap();
    assert!(watch.next().await.created);
    let all = pb::DeleteRangeRequest { key: bytes("a"), range_end: bytes("b"), prev_kv: false };
    client.kv().delete_range(all).await.unwrap();
    client.put("after", "").await.unwrap();
    let response = watch.next().await;
    assert_eq!((response.events.len(), response.fragment), (KEYS, false));
    assert!(response.events.iter().all(|event| event.prev_kv.as_ref().unwrap().value == value));
    assert_eq!(watch.next().await.events.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn a_watch_receives_a_million_deletions_as_one_message_in_little_memory() {
    let testbed = etcd_cluster(1, "[limits]\ntxn_operations_max = 4000\nmemory_bytes = 536870912\n").await;
    let node = &testbed.cluster.nodes[0];
    let client = EtcdClient::new(node.etcd());
    for batch in 0..250 {
        let put = |number| pb::PutRequest { key: format!("a/{batch:03}/{number:04}").into(), ..Default::default() };
        let op = |put| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
        let success = (0..4_000).map(put).map(op).collect();
        client.kv().txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
    }
    let create = pb::WatchCreateRequest { key: bytes("a"), range_end: bytes("b"), prev_kv: true, ..Default::default() };
    let mut watch = client.watch(create).await.unwrap();
    assert!(watch.next().await.created);
    let mut all = Request::new(pb::DeleteRangeRequest { key: bytes("a"), range_end: bytes("b"), prev_kv: false });
    all.set_timeout(crate::support::TIMEOUT);
    client.kv().delete_range(all).await.unwrap();
    let response = watch.responses.message().await.unwrap().unwrap();
    assert_eq!((response.events.len(), response.fragment), (1_000_000, false));
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.daemon_pid("gatewayd").unwrap())).unwrap();
    let peak = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap();
    assert!(peak.parse::<u64>().unwrap() < 160 << 10, "gatewayd has used {peak} KiB");
}
