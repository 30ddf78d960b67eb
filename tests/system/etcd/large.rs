//! Tests requests and responses that are larger than a node's memory budgets.

use super::protocol::{RawGrpc, framed, outcome, post};
use super::{EtcdClient, bytes, etcd_cluster};
use crate::security::{add_user, require_tls, run_as_root, token};
use crate::support::real_etcd::RealEtcd;
use crate::support::{TIMEOUT, test_cluster};
use futures::TryStreamExt;
use futures::future::{join_all, try_join_all};
use mareedb_api::etcd as pb;
use mareedb_api::keys::after_prefix;
use mareedb_ipc::wire::stable::etcd::HOLD_MS;
use mareedb_testbed::cluster::Node;
use nix::sys::signal::Signal;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request::{self, RequestDeleteRange, RequestPut, RequestRange, RequestTxn};
use prost::Message;
use std::time::Duration;
use tonic::Code;

/// Streamed responses then have 9 MiB, a sort has 3 MiB, and requests have 8 MiB.
pub(super) const LITTLE_MEMORY: &str = "[limits]\nmemory_bytes = 67108864\n";

fn range(prefix: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(prefix), range_end: after_prefix(prefix.as_bytes()), ..Default::default() }
}

fn sorted(order: SortOrder, target: SortTarget, limit: i64) -> pb::RangeRequest {
    pb::RangeRequest { sort_order: order.into(), sort_target: target.into(), limit, ..range("big/") }
}

fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: bytes(key), value: bytes(value), prev_kv: true, ..Default::default() }
}

fn delete(prefix: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: bytes(prefix), range_end: range(prefix).range_end, prev_kv: true }
}

fn txn(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

/// Writes 100 keys whose values have up to `100 * step` bytes. Their orders by key, value and revision all differ.
async fn fill(client: &EtcdClient, step: usize) {
    for number in 0..100 {
        let value = format!("{:02}", number * 7 % 100).repeat(number * 13 % 100 * step / 2);
        client.put(&format!("big/{:02}", number * 31 % 100), &value).await.unwrap();
    }
}

/// Starts a Range whose response is not read yet.
async fn start_list(raw: &RawGrpc) -> http::Response<h2::RecvStream> {
    let (response, mut request) = raw.start("/etcdserverpb.KV/Range").await;
    request.send_data(framed(0, &range("big/").encode_to_vec()).into(), true).unwrap();
    response.await.unwrap()
}

async fn assert_lists(response: http::Response<h2::RecvStream>, expected: &pb::RangeResponse) {
    let (status, body) = outcome(response).await;
    assert_eq!(status.code(), Code::Ok, "{status:?}");
    assert!(pb::RangeResponse::decode(&body[5..]).unwrap().kvs == expected.kvs, "the keys differ");
}

async fn assert_same_range(ours: &EtcdClient, theirs: &EtcdClient, request: pb::RangeRequest) {
    let found = ours.kv().range(request.clone()).await.unwrap().into_inner();
    let expected = theirs.kv().range(request.clone()).await.unwrap().into_inner();
    assert!(found == pb::RangeResponse { header: found.header, ..expected }, "{request:?}");

    let mut stream = ours.range_stream(request.clone()).await.unwrap();
    let mut merged = pb::RangeResponse::default();
    while let Some(chunk) = stream.try_next().await.unwrap() {
        assert_eq!((merged.header, merged.more, merged.count), (None, false, 0), "only the last message has these");
        assert!(chunk.encoded_len() < 2 << 20, "a message has {} bytes", chunk.encoded_len());
        assert!(!chunk.kvs.is_empty() || found.kvs.is_empty(), "a message has no keys for {request:?}");
        merged.merge(&chunk.encode_to_vec()[..]).unwrap();
    }
    assert!(merged == found, "RangeStream differs for {request:?}");
}

async fn assert_same_txn(ours: &EtcdClient, theirs: &EtcdClient, request: pb::TxnRequest) {
    let found = ours.kv().txn(request.clone()).await.unwrap().into_inner().responses;
    let expected = theirs.kv().txn(request.clone()).await.unwrap().into_inner().responses;
    assert_eq!(found.len(), expected.len());
    for ((found, expected), operation) in found.iter().zip(&expected).zip(&request.success) {
        assert!(found == expected, "{operation:?}");
    }
}

#[tokio::test]
async fn large_reads_match_etcd_through_every_node() {
    let (testbed, Some(real)) = tokio::join!(etcd_cluster(3, LITTLE_MEMORY), RealEtcd::start()) else { return };
    let (nodes, theirs) = (&testbed.cluster.nodes, EtcdClient::new(real.addr));
    let ours: Vec<_> = nodes.iter().map(|node| EtcdClient::new(node.etcd())).collect();
    tokio::join!(fill(&ours[0], 1_600), fill(&theirs, 1_600));
    let requests = [
        range("big/"),
        range("none/"),
        pb::RangeRequest { limit: 70, revision: 90, ..range("big/") },
        pb::RangeRequest { limit: 50, min_mod_revision: 20, ..range("big/") },
        pb::RangeRequest { keys_only: true, ..sorted(SortOrder::Descend, SortTarget::Value, 0) },
        pb::RangeRequest { max_create_revision: 80, ..sorted(SortOrder::Descend, SortTarget::Key, 0) },
        sorted(SortOrder::Ascend, SortTarget::Value, 90),
        sorted(SortOrder::None, SortTarget::Mod, 60),
        sorted(SortOrder::Descend, SortTarget::Create, 1),
    ];
    for (request, ours) in requests.iter().zip(ours.iter().cycle()) {
        assert_same_range(ours, &theirs, request.clone()).await;
    }
    let [all, none, past, ..] = requests.map(RequestRange);
    assert_same_txn(&ours[1], &theirs, txn([RequestTxn(txn([none, past])), all])).await;
    let list = r#"{"request_range":{"key":"AA==","range_end":"AA==","limit":30}}"#;
    let body = format!(r#"{{"success":[{list},{{"request_range":{{"key":"AA=="}}}},{list}]}}"#);
    assert!(post(nodes[2].etcd(), "/v3/kv/txn", &body).await == post(real.addr, "/v3/kv/txn", &body).await);
}

#[tokio::test]
async fn large_results_of_writes_match_etcd() {
    let (testbed, Some(real)) = tokio::join!(etcd_cluster(1, LITTLE_MEMORY), RealEtcd::start()) else { return };
    let addr = testbed.cluster.nodes[0].etcd();
    let (ours, theirs) = (EtcdClient::new(addr), EtcdClient::new(real.addr));
    tokio::join!(fill(&ours, 1_000), fill(&theirs, 1_000));
    assert_same_txn(&ours, &theirs, txn([RequestDeleteRange(delete("none/")), RequestRange(range("big/"))])).await;
    let steps = [
        RequestRange(range("big/")),
        RequestPut(put("big/55", "replaced")),
        RequestDeleteRange(delete("big/2")),
        RequestPut(put("big/44+", "created")),
        RequestRange(sorted(SortOrder::Descend, SortTarget::Key, 80)),
        RequestRange(pb::RangeRequest { revision: 95, ..range("big/") }),
        RequestDeleteRange(pb::DeleteRangeRequest { key: bytes("big/"), ..delete("big/3") }),
        RequestRange(range("big/")),
        RequestPut(put("big/77", "too late for the reads")),
    ];
    assert_same_txn(&ours, &theirs, txn(steps)).await;
    for (path, body) in [
        // This is big/99, whose value has 77,000 bytes.
        ("/v3/kv/put", r#"{"key":"YmlnLzk5","prev_kv":true}"#),
        ("/v3/kv/deleterange", r#"{"key":"AA==","range_end":"AA==","prev_kv":true}"#),
    ] {
        assert!(post(addr, path, body).await == post(real.addr, path, body).await, "{path}");
    }
}

#[tokio::test]
async fn transactions_that_put_and_delete_one_key_match_etcd() {
    let (testbed, Some(real)) = tokio::join!(etcd_cluster(1, LITTLE_MEMORY), RealEtcd::start()) else { return };
    let (ours, theirs) = (EtcdClient::new(testbed.cluster.nodes[0].etcd()), EtcdClient::new(real.addr));
    let delete_from = |key| RequestDeleteRange(pb::DeleteRangeRequest { range_end: bytes("\0"), ..delete(key) });
    // With large values, the gateway reads the results from the history.
    for step in [2, 1_000] {
        tokio::join!(fill(&ours, step), fill(&theirs, step));
        let steps = [
            delete_from("big/9"),
            RequestPut(put("big/95", "deleted before and after")),
            RequestPut(put("big/55", "replaced")),
            RequestPut(pb::PutRequest { ignore_value: true, ..put("big/56", "") }),
            RequestPut(put("big/44+", "created")),
            RequestRange(range("big/")),
            RequestRange(sorted(SortOrder::Descend, SortTarget::Key, 80)),
            delete_from("big/1"),
            RequestPut(put("big/77", "created again")),
            RequestRange(range("big/")),
        ];
        assert_same_txn(&ours, &theirs, txn(steps)).await;
        let nested = [RequestPut(put("big/0+", "")), RequestDeleteRange(delete("big/0+"))];
        assert_same_txn(&ours, &theirs, txn(nested.map(|request| RequestTxn(txn([request]))))).await;
        assert_eq!(ours.put("next", "").await.unwrap(), theirs.put("next", "").await.unwrap());
        assert_same_range(&ours, &theirs, range("big/")).await;
    }
}

/// ETCD-17
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_of_writes_that_is_larger_than_the_memory_waits_with_its_clients() {
    let testbed = etcd_cluster(1, LITTLE_MEMORY).await;
    let addr = testbed.cluster.nodes[0].etcd();
    let (client, value) = (EtcdClient::new(addr), "x".repeat(100_000));
    // The client learns the size of its windows.
    client.put("first", "").await.unwrap();
    let write = async |number: usize| {
        let mut request = tonic::Request::new(txn([RequestPut(put(&number.to_string(), &value))]));
        request.set_timeout(TIMEOUT);
        client.kv().txn(request).await.map(drop).map_err(|status| status.message().to_owned())
    };
    let failures = Vec::from_iter(join_all((0..300).map(write)).await.into_iter().filter_map(Result::err));
    assert_eq!((failures.len(), failures.first()), (0, None));

    let body = format!(r#"{{"key":"aw==","value":"{value}"}}"#);
    let statuses = join_all((0..200).map(async |_| post(addr, "/v3/kv/put", &body).await.0)).await;
    assert_eq!(statuses, [200; 200]);
}

#[tokio::test]
async fn many_keys_and_leases_are_listed_and_deleted() {
    let testbed = etcd_cluster(1, "[limits]\ntxn_operations_max = 4096\n").await;
    let client = EtcdClient::new(testbed.cluster.nodes[0].etcd());
    for ids in Vec::from_iter(1..=600).chunks(100) {
        let grant = async |&id| client.leases().lease_grant(pb::LeaseGrantRequest { id, ttl: 99_000 - 100 * id }).await;
        try_join_all(ids.iter().map(grant)).await.unwrap();
    }
    let leases = client.leases().lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner().leases;
    assert!(leases.iter().map(|lease| lease.id).eq((1..=600).rev()));

    let keys: Vec<_> = (0..101_000).map(|number| format!("many/{number:06}")).collect();
    for keys in keys.chunks(3_000) {
        let puts = keys.iter().zip([1, 0, 0].into_iter().cycle());
        let puts = puts.map(|(key, lease)| pb::PutRequest { key: bytes(key), lease, ..Default::default() });
        client.kv().txn(txn(puts.map(RequestPut))).await.unwrap();
    }
    let lease = client.leases().lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 1, keys: true }).await.unwrap();
    assert!(lease.get_ref().keys.iter().eq(keys.iter().step_by(3)));
    // An unoptimized build on a busy machine can need more than the default of 7 s.
    let mut request = tonic::Request::new(delete("many/"));
    request.set_timeout(TIMEOUT);
    let deleted = client.kv().delete_range(request).await.unwrap().into_inner();
    assert_eq!(deleted.deleted, 101_000);
    assert!(deleted.prev_kvs.iter().map(|pair| &pair.key).eq(&keys));
    assert_eq!(client.kv().range(range("many/")).await.unwrap().get_ref().count, 0);
}

#[tokio::test]
async fn etcd_20_a_slow_client_gets_one_revision_despite_a_restart_and_a_compaction() {
    let testbed = etcd_cluster(1, LITTLE_MEMORY).await;
    let node = &testbed.cluster.nodes[0];
    let (client, raw) = (EtcdClient::new(node.etcd()), RawGrpc::connect(node.etcd()).await);
    fill(&client, 1_600).await;
    let expected = client.kv().range(range("big/")).await.unwrap().into_inner();
    let unread = start_list(&raw).await;
    node.await_restart("storaged", node.signal_daemon("storaged", Signal::SIGKILL).unwrap(), TIMEOUT).await.unwrap();
    client.put("big/98", "newer").await.unwrap();
    let revision = client.put("big/99", "newer").await.unwrap();
    client.kv().compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    // Only a hold that is renewed lasts this long.
    tokio::time::sleep(Duration::from_millis(HOLD_MS + 3_000)).await;
    assert_lists(unread, &expected).await;
}

pub(super) fn gateway_heap_mib(node: &Node) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.daemon_pid("gatewayd").unwrap())).unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB")).unwrap();
    kib.parse::<u64>().unwrap() >> 10
}

#[tokio::test]
async fn etcd_21_large_requests_wait_for_memory_while_small_ones_are_served() {
    let testbed = etcd_cluster(1, LITTLE_MEMORY).await;
    let node = &testbed.cluster.nodes[0];
    let (client, value) = (EtcdClient::new(node.etcd()), "x".repeat(1_000_000));
    fill(&client, 1_000).await;
    client.put("large", &value).await.unwrap();
    let expected = client.kv().range(range("big/")).await.unwrap().into_inner();
    let (before_mib, mut stalled) = (gateway_heap_mib(node), Vec::new());
    for _ in 0..30 {
        stalled.push(start_list(&RawGrpc::connect(node.etcd()).await).await);
    }
    let growth_mib = gateway_heap_mib(node).saturating_sub(before_mib);
    assert!(growth_mib < 50, "unread lists of 150 MB take {growth_mib} MiB");

    client.put("small", &value[..20_000]).await.unwrap();
    assert_eq!(client.get("small").await.unwrap().unwrap().value.len(), 20_000);
    let oldest = client.kv().range(sorted(SortOrder::Ascend, SortTarget::Create, 1)).await.unwrap().into_inner();
    assert_eq!((&oldest.kvs[..], oldest.count), (&expected.kvs[..1], 100));
    // The write is applied although there is no memory for its response yet.
    let (replaced, mut request) = RawGrpc::connect(node.etcd()).await.start("/etcdserverpb.KV/Put").await;
    request.send_data(framed(0, &put("large", "").encode_to_vec()).into(), true).unwrap();
    let replaced = replaced.await.unwrap();
    let lists = join_all(stalled.into_iter().map(|response| assert_lists(response, &expected)));
    let (_, (_, body)) = tokio::join!(lists, outcome(replaced));
    assert!(pb::PutResponse::decode(&body[5..]).unwrap().prev_kv.unwrap().value == value);

    let keys: Vec<_> = (0..20).map(|number| format!("burst/{number}")).collect();
    try_join_all(keys.iter().map(|key| client.put(key, &value))).await.unwrap();
    let status = client.kv().txn(txn(vec![RequestRange(range("burst/")); 110])).await.map(drop).unwrap_err();
    assert!(status.code() == Code::ResourceExhausted && status.message().contains("2 GiB"), "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_21_lists_of_keys_with_a_long_common_prefix_wait_for_each_other() {
    let testbed = etcd_cluster(1, LITTLE_MEMORY).await;
    let client = EtcdClient::new(testbed.cluster.nodes[0].etcd());
    let keys: Vec<_> = (10..18).map(|number| format!("big/{}{number}", "k".repeat(400_000))).collect();
    client.leases().lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await.unwrap();
    for key in &keys {
        client.kv().put(pb::PutRequest { lease: 7, ..put(key, "v") }).await.unwrap();
    }
    client.put("unleased", "v").await.unwrap();
    let (ascending, descending) = (range("big/"), sorted(SortOrder::Descend, SortTarget::Key, 0));
    let is_complete = |list: &pb::RangeResponse, is_descending: bool| {
        let mut found: Vec<_> = list.kvs.iter().map(|kv| &kv.key[..]).collect();
        if is_descending {
            found.reverse();
        }
        list.count == 8 && found.into_iter().eq(keys.iter().map(String::as_bytes))
    };
    let lists = join_all((0..12).map(async |number| {
        let is_descending = number % 6 == 0;
        let request = if is_descending { descending.clone() } else { ascending.clone() };
        assert!(is_complete(client.kv().range(request).await.unwrap().get_ref(), is_descending));
    }));
    // These ranges need more positions together than the node has memory for.
    let several = async {
        let requests = [ascending.clone(), descending.clone(), ascending.clone()].map(RequestRange);
        let responses = client.kv().txn(txn(requests)).await.unwrap().into_inner().responses;
        assert_eq!(responses.len(), 3);
        for (at, op) in responses.into_iter().enumerate() {
            let Some(pb::response_op::Response::ResponseRange(list)) = op.response else { panic!("not a range") };
            assert!(is_complete(&list, at == 1));
        }
    };
    let leased = async {
        let found = client.leases().lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 7, keys: true }).await;
        assert!(found.unwrap().get_ref().keys.iter().map(|key| &key[..]).eq(keys.iter().map(String::as_bytes)));
    };
    let all = tokio::time::timeout(TIMEOUT, async { tokio::join!(lists, Box::pin(several), Box::pin(leased)) });
    all.await.expect("the lists should not block each other");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_2_a_streamed_response_ends_with_its_permission() {
    let testbed = test_cluster(1, "");
    let ca = require_tls(&testbed);
    let testbed = super::serving_etcd(testbed).await;
    let node = &testbed.cluster.nodes[0];
    let secret = add_user(node, "anna", "--etcd-write big/");
    run_as_root(node, "auth close");
    let anna = EtcdClient::secured(node.etcd(), &ca.security(token(&secret)).unwrap());
    fill(&anna, 2_000).await;
    let stream = anna.range_stream(range("big/")).await.unwrap();
    run_as_root(node, "user remove anna");
    let rest = stream.try_collect::<Vec<_>>().await;
    assert_eq!(rest.map(drop).unwrap_err().code(), Code::Unauthenticated);
}
