//! Compares the longest keys, and the deepest and widest transactions that etcd accepts.

use super::calls::Call;
use super::coverage::Coverage;
use super::generator::Generator;
use super::scale::{delete, prefix, put, txn};
use super::watches::Server;
use super::{Round, Side, start_reference, variable};
use crate::etcd::protocol::{RawGrpc, framed, outcome, post};
use crate::etcd::{EtcdClient, bytes, etcd_cluster, serving_etcd};
use crate::support::{TIMEOUT, poll_until, test_cluster};
use flate2::read::GzDecoder;
use futures::future::join;
use mareedb_api::etcd as pb;
use mareedb_testbed::http::Client;
use pb::election_client::ElectionClient;
use pb::lock_client::LockClient;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use prost::Message;
use std::io::Read;
use std::net::SocketAddr;
use tonic::Code;

/// With the other fields, a key of this length nearly fills etcd's largest request.
const LONGEST: usize = (1536 << 10) - 200;
/// The client's deadline. Without one, a call has 7 s, and this build is not optimized.
const DEADLINE: [(&str, &str); 1] = [("grpc-timeout", "60S")];

fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(key), ..Default::default() }
}

impl Round<'_> {
    async fn longest_keys(&mut self, clients: &[EtcdClient]) {
        let [a, b] = ["a", "b"].map(|end| format!("long/{}{end}", "k".repeat(LONGEST)));
        self.call(Call::Grant(pb::LeaseGrantRequest { id: 9, ttl: 3_600 })).await;
        for key in [&b, &a, &b] {
            let (key, value) = (bytes(key), self.generator.revision.to_string().into());
            self.call(Call::Put(pb::PutRequest { key, value, lease: 9, prev_kv: true, ..Default::default() })).await;
        }
        self.call(txn([put("long/z".into(), "short".into())])).await;
        let (revision, beyond) = (self.generator.revision, a.clone() + &"k".repeat(400_000));
        let (sort_order, sort_target) = (SortOrder::Descend.into(), SortTarget::Mod.into());
        for request in [
            get(&a),
            get(&beyond),
            pb::RangeRequest { key: bytes(&beyond), ..prefix("long/") },
            pb::RangeRequest { sort_order, sort_target, ..prefix("long/") },
        ] {
            self.call(Call::Range(request)).await;
        }
        self.call(Call::TimeToLive(pb::LeaseTimeToLiveRequest { id: 9, keys: true })).await;
        self.call(Call::Put(pb::PutRequest { key: bytes(&beyond), ..Default::default() })).await;
        let compare = vec![pb::Compare { key: bytes(&a), ..Default::default() }];
        let failure = vec![pb::RequestOp { request: Some(put("long/y".into(), "exists".into())) }];
        self.call(Call::Txn(pb::TxnRequest { compare, success: Vec::new(), failure })).await;
        // The command has each of these keys twice.
        let many = (0..128).map(|number| Request::RequestDeleteRange(delete(get(&format!("{number:12000}")))));
        self.call(txn(many)).await;
        self.call(Call::Delete(delete(get(&a)))).await;
        self.call(Call::Revoke(pb::LeaseRevokeRequest { id: 9 })).await;
        self.list(pb::RangeRequest { revision, limit: 1, ..prefix("long/") }, clients).await;
        self.replay(get(&b), revision - 1).await;
    }
}

/// Takes a lock and wins an election with the longest names that etcd allows. Returns their keys.
async fn longest_names(client: &EtcdClient) -> [bytes::Bytes; 2] {
    client.leases().lease_grant(pb::LeaseGrantRequest { id: 10, ttl: 3_600 }).await.unwrap();
    let (mut locks, mut elections) =
        (LockClient::new(client.channel.clone()), ElectionClient::new(client.channel.clone()));
    let lock = locks.lock(pb::LockRequest { name: bytes(&"l".repeat(220_000)), lease: 10 }).await.unwrap().into_inner();
    let campaign = pb::CampaignRequest { name: bytes(&"e".repeat(520_000)), lease: 10, value: bytes("1") };
    let leader = elections.campaign(campaign).await.unwrap().into_inner().leader.unwrap();
    elections.proclaim(pb::ProclaimRequest { leader: Some(leader.clone()), value: bytes("2") }).await.unwrap();
    let elected = elections.leader(pb::LeaderRequest { name: leader.name.clone() }).await.unwrap().into_inner();
    assert_eq!(elected.kv.unwrap().value, "2");
    elections.resign(pb::ResignRequest { leader: Some(leader.clone()) }).await.unwrap();
    locks.unlock(pb::UnlockRequest { key: lock.key.clone() }).await.unwrap();
    [lock.key, leader.key]
}

#[tokio::test]
async fn the_longest_keys_get_the_same_responses_as_from_etcd() {
    let (Some((etcd, release)), testbed) = join(start_reference(), etcd_cluster(3, "")).await else { return };
    let clients: Vec<_> = testbed.cluster.nodes.iter().map(|node| EtcdClient::new(node.etcd())).collect();
    let follower = (testbed.cluster.leader().await.unwrap() + 1) % 3;
    let mut round = Round {
        expected: Side::new(EtcdClient::new(etcd.addr), Server::Etcd).await,
        actual: Side::new(clients[follower].clone(), Server::MareeDb).await,
        generator: &mut Generator::new(0, release),
        coverage: &mut Coverage::default(),
    };
    Box::pin(round.longest_keys(&clients)).await;
    assert!(longest_names(&round.expected.client).await == longest_names(&round.actual.client).await);
    let body = format!(r#"{{"key":"{}"}}"#, "A".repeat(LONGEST / 3 * 4));
    for path in ["/v3/kv/put", "/v3/kv/range", "/v3/kv/deleterange"] {
        let (expected, actual) =
            join(post(etcd.addr, path, &body), post(testbed.cluster.nodes[0].etcd(), path, &body)).await;
        assert!(actual.0 == 200 && expected == actual, "{path}");
    }
}

#[tokio::test]
#[ignore = "runs in ./test --long"]
async fn random_calls_with_long_keys_get_the_same_responses_as_from_etcd() {
    let (Some((etcd, release)), testbed) = join(start_reference(), etcd_cluster(1, "")).await else { return };
    let mut round = Round {
        expected: Side::new(EtcdClient::new(etcd.addr), Server::Etcd).await,
        actual: Side::new(EtcdClient::new(testbed.cluster.nodes[0].etcd()), Server::MareeDb).await,
        generator: &mut Generator::new(variable("ETCD_SEED"), release).with_long_keys(),
        coverage: &mut Coverage::default(),
    };
    Box::pin(round.run()).await;
}

/// Encodes a transaction of `depth` levels around `innermost`, without recursion.
fn nested(depth: usize, innermost: &[u8]) -> Vec<u8> {
    let wrap = |number, contents: &Vec<u8>| {
        let mut message = Vec::new();
        prost::encoding::bytes::encode(number, contents, &mut message);
        message
    };
    (1..depth).fold(innermost.to_vec(), |txn, _| wrap(2, &wrap(4, &txn)))
}

/// Returns the outcome of a transaction without its header, which is the first field. prost could not decode it.
async fn raw_txn(addr: SocketAddr, txn: &[u8]) -> (Code, String, Vec<u8>) {
    let (response, mut request) = RawGrpc::connect(addr).await.start_with("/etcdserverpb.KV/Txn", &DEADLINE).await;
    request.send_data(framed(0, txn).into(), true).unwrap();
    let (status, body) = outcome(response.await.unwrap()).await;
    let mut message = body.get(5..).unwrap_or_default().to_vec();
    // etcd compresses its response, because the request names an encoding.
    if body.first() == Some(&1) {
        message.clear();
        GzDecoder::new(&body[5..]).read_to_end(&mut message).unwrap();
    }
    let rest = message.get(1).map_or(&[][..], |header_bytes| &message[2 + usize::from(*header_bytes)..]);
    (status.code(), status.message().into(), rest.to_vec())
}

/// Like [`raw_txn`], for a read in JSON.
async fn json_txn(addr: SocketAddr, depth: usize) -> (u16, String) {
    let (open, close) = (r#"{"success":[{"request_txn":"#.repeat(depth - 1), "}]}".repeat(depth - 1));
    post_txn(addr, &format!(r#"{open}{{"success":[{{"request_range":{{"key":"YQ=="}}}}]}}{close}"#)).await
}

/// Returns the status and the document of a transaction's response, without its header.
async fn post_txn(addr: SocketAddr, body: &str) -> (u16, String) {
    let response =
        Client::new(addr).request(http::Method::POST, "/v3/kv/txn", &DEADLINE, bytes(body), TIMEOUT).await.unwrap();
    let text = String::from_utf8_lossy(&response.body);
    (response.status.as_u16(), text.split_once('}').unwrap().1.split_whitespace().collect())
}

#[tokio::test]
async fn the_deepest_transactions_get_the_same_responses_as_from_etcd() {
    let (Some((etcd, _)), testbed) = join(start_reference(), etcd_cluster(1, "")).await else { return };
    let addr = testbed.cluster.nodes[0].etcd();
    let only =
        |request| pb::TxnRequest { success: vec![pb::RequestOp { request: Some(request) }], ..Default::default() };
    // The value makes the responses streamed.
    let write = only(put("a".into(), "v".repeat(200_000))).encode_to_vec();
    let read = only(Request::RequestRange(get("a"))).encode_to_vec();
    for (depth, innermost, code) in [
        (128, &write[..], Code::Ok),
        (128, &read[..], Code::Ok),
        (129, &[][..], Code::Ok),
        (129, &read[..], Code::InvalidArgument),
        (130, &[][..], Code::InvalidArgument),
        // etcd 3.7 cannot decode more than 5,000 levels, and then reports an internal error.
        (4_000, &[][..], Code::InvalidArgument),
    ] {
        let txn = nested(depth, innermost);
        let (expected, actual) = join(raw_txn(etcd.addr, &txn), raw_txn(addr, &txn)).await;
        assert!(actual.0 == code && expected == actual, "depth {depth}: {} and {}", expected.1, actual.1);
    }
    for (depth, status) in [(128, 200), (129, 400)] {
        let (expected, actual) = join(json_txn(etcd.addr, depth), json_txn(addr, depth)).await;
        assert!(actual.0 == status && expected == actual, "depth {depth}: {:.200}\n{:.200}", expected.1, actual.1);
    }
    assert_eq!(raw_txn(addr, &nested(10_000, &[])).await.0, Code::InvalidArgument);
    assert_eq!(json_txn(addr, 10_000).await.0, 400);
}

/// Nests operations in transactions of 28, so that four levels stay within etcd's limit of 128.
fn nest<T>(mut operations: Vec<T>, wrap: impl Fn(&[T]) -> T) -> Vec<T> {
    while operations.len() > 28 {
        operations = operations.chunks(28).map(&wrap).collect();
    }
    operations
}

fn wide(requests: impl Iterator<Item = Request>) -> Vec<u8> {
    let op = |request| pb::RequestOp { request: Some(request) };
    let txn_of = |ops: &[pb::RequestOp]| pb::TxnRequest { success: ops.to_vec(), ..Default::default() };
    txn_of(&nest(requests.map(op).collect(), |ops| op(Request::RequestTxn(txn_of(ops))))).encode_to_vec()
}

/// Returns a put with the shortest key that is unique among those of a request.
fn shortest_put(number: u32) -> Request {
    Request::RequestPut(pb::PutRequest { key: number.to_be_bytes()[1..].to_vec().into(), ..Default::default() })
}

/// Sends transactions to etcd and to a cluster, through a follower if it has one.
async fn compare_wide(nodes: u8, transactions: Vec<Vec<u8>>, document: Option<String>) {
    let (Some((etcd, _)), testbed) = join(start_reference(), etcd_cluster(nodes, "")).await else { return };
    let addr = testbed.cluster.nodes[(testbed.cluster.leader().await.unwrap() + 1) % usize::from(nodes)].etcd();
    for (number, txn) in transactions.into_iter().enumerate() {
        let (expected, actual) = join(raw_txn(etcd.addr, &txn), raw_txn(addr, &txn)).await;
        assert!(actual.0 == Code::Ok && expected == actual, "transaction {number}: {} and {}", expected.1, actual.1);
    }
    if let Some(document) = document {
        let (expected, actual) = join(post_txn(etcd.addr, &document), post_txn(addr, &document)).await;
        assert!(actual.0 == 200 && expected == actual, "{:.200}\n{:.200}", expected.1, actual.1);
    }
}

/// The first has the most operations of any request that etcd admits. The others cover each kind of step.
#[tokio::test]
async fn the_widest_transactions_get_the_same_responses_as_from_etcd() {
    let empty = wide(std::iter::repeat_n(Request::RequestTxn(pb::TxnRequest::default()), 377_000));
    let key = |number: usize| format!("key/{number:04}");
    let puts = wide((0..5_000).map(|number| put(key(number), "v".repeat(100))));
    let reads = |revision: i64| {
        let (sort_order, count) = (SortOrder::Descend.into(), pb::RangeRequest { count_only: true, ..prefix("key/") });
        let last = pb::RangeRequest { sort_order, limit: 2, keys_only: true, revision, ..prefix("key/") };
        // The items do not fit in an outcome, so the response is streamed.
        let all = (0..5_000).map(move |number| get(&key(number))).chain([prefix("key/"), count, last]);
        all.map(Request::RequestRange)
    };
    let changes = (0..5_000).map(|number| {
        let (name, prev_kv) = (key(number), true);
        let kept = pb::PutRequest { key: bytes(&name), ignore_value: true, prev_kv, ..Default::default() };
        let compare = vec![pb::Compare { key: bytes(&name), ..Default::default() }];
        let failure = vec![pb::RequestOp { request: Some(Request::RequestDeleteRange(delete(get(&name)))) }];
        match number % 2 {
            0 => Request::RequestPut(kept),
            _ => Request::RequestTxn(pb::TxnRequest { compare, success: Vec::new(), failure }),
        }
    });
    compare_wide(1, vec![empty, puts, wide(reads(0)), wide(changes.chain(reads(2)))], None).await;
}

#[tokio::test]
async fn the_member_with_the_least_memory_limits_the_width_of_a_transaction() {
    let testbed = test_cluster(3, "");
    testbed.cluster.nodes[2].add_setting("limits", "memory_bytes = 67108864").unwrap();
    let testbed = serving_etcd(testbed).await;
    let addr = testbed.cluster.nodes[0].etcd();
    let empty = |count| wide(std::iter::repeat_n(Request::RequestTxn(pb::TxnRequest::default()), count));
    // The members poll each other for their limits.
    poll_until(async || match raw_txn(addr, &empty(30_000)).await {
        (_, message, _) if message.contains("too many operations") => Ok(()),
        (code, message, _) => Err(format!("{code:?}: {message}")),
    })
    .await;
    assert_eq!(raw_txn(addr, &empty(20_000)).await.0, Code::Ok);
}

/// Each of these nearly fills etcd's largest request.
#[tokio::test]
#[ignore = "runs in ./test --long"]
async fn the_most_reads_and_writes_get_the_same_responses_as_from_etcd() {
    let gets = wide(std::iter::repeat_n(Request::RequestRange(get("a")), 217_000));
    let deletes = wide(std::iter::repeat_n(Request::RequestDeleteRange(delete(get("a"))), 170_000));
    let list = |ops: &[String]| format!(r#"{{"success":[{}]}}"#, ops.join(","));
    let ops = vec![r#"{"request_range":{"key":"YQ=="}}"#.to_owned(); 217_000];
    let document = list(&nest(ops, |ops| format!(r#"{{"request_txn":{}}}"#, list(ops))));
    compare_wide(3, vec![gets, deletes, wide((0..170_000).map(shortest_put))], Some(document)).await;
}
