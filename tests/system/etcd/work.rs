//! Tests that one request cannot keep the etcd key space from applying other writes for long.

use super::{EtcdClient, bytes, etcd_cluster};
use crate::support::TIMEOUT;
use mareedb_api::etcd as pb;
use pb::request_op::Request::{self, RequestPut, RequestRange, RequestTxn};
use std::iter::repeat_n;
use tonic::Code;

fn txn(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

#[tokio::test]
async fn work_1_a_transaction_that_counts_the_same_keys_too_often_is_rejected() {
    let testbed = etcd_cluster(1, "").await;
    let client = EtcdClient::new(testbed.cluster.nodes[0].etcd());
    let put = |key: u32| RequestPut(pb::PutRequest { key: bytes(&format!("k/{key}")), ..Default::default() });
    let puts = |group: u32| RequestTxn(txn((0..50).map(|key| put(50 * group + key))));
    client.kv().txn(txn((0..20).map(puts))).await.unwrap();

    let count = pb::RangeRequest { key: bytes("k/"), range_end: bytes("k0"), count_only: true, ..Default::default() };
    let counts = RequestTxn(txn(repeat_n(RequestRange(count), 50)));
    let mut request = tonic::Request::new(txn(repeat_n(counts, 11).chain([put(1_000)])));
    request.set_timeout(TIMEOUT);
    let status = client.kv().txn(request).await.expect_err("WORK-1");
    assert!(status.code() == Code::InvalidArgument && status.message().contains("over 500000 keys"), "{status}");
    assert_eq!(client.get("k/1000").await.unwrap(), None);
}
