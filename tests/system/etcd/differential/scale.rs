//! Compares concurrent calls, long histories, and data that exceeds a page, an entry and a message.

use super::calls::{Call, Response};
use super::coverage::Coverage;
use super::generator::Generator;
use super::watches::Server;
use super::{Round, Side, start_reference, variable};
use crate::etcd::{EtcdClient, bytes, etcd_cluster};
use futures::StreamExt;
use futures::future::{join, join_all, ready};
use mareedb_api::etcd as pb;
use mareedb_api::keys::{after_prefix, next_key};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use tonic::Code;

pub(super) fn prefix(prefix: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(prefix), range_end: after_prefix(prefix.as_bytes()), ..Default::default() }
}

pub(super) fn put(key: String, value: String) -> Request {
    Request::RequestPut(pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() })
}

pub(super) fn delete(pb::RangeRequest { key, range_end, .. }: pb::RangeRequest) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key, range_end, prev_kv: true }
}

pub(super) fn txn(requests: impl IntoIterator<Item = Request>) -> Call {
    let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    Call::Txn(pb::TxnRequest { success, ..Default::default() })
}

impl Round<'_> {
    /// Sends calls to all nodes at once, and then to etcd in the order of their revisions. A rejected call has no
    /// revision, so it is left out, and any effect that it had shows in the other calls.
    async fn concurrent_calls(&mut self, clients: &[EtcdClient]) {
        let pair = |_| [Call::Txn(self.generator.writing_txn()), Call::Range(self.generator.range())];
        let calls: Vec<_> = (0..40).flat_map(pair).collect();
        let sent = calls.iter().zip(clients.iter().cycle()).map(|(call, client)| call.send(client));
        let mut served = Vec::new();
        for (call, outcome) in calls.iter().zip(join_all(sent).await) {
            let is_shed = |(code, text): &(Code, String)| *code == Code::Unavailable || text.contains("many requests");
            assert!(!outcome.as_ref().is_err_and(is_shed), "a concurrent call was not served: {outcome:?}");
            let Ok(mut response) = outcome else { continue };
            served.push((response.header().unwrap().revision, call, response));
        }
        assert!(served.iter().any(|(_, call, _)| matches!(call, Call::Txn(_))));
        served.sort_by_key(|(revision, call, _)| (*revision, matches!(call, Call::Range(_))));
        for (_, call, response) in served {
            self.compare(call, ready(Ok(response))).await.expect("the outcomes are equal");
        }
        self.compare_watches().await;
        // A serializable read of the next batch must not precede this batch.
        for client in clients {
            client.get("k").await.unwrap();
        }
    }

    /// Reads a range page by page, each through the next node, with Range and then with RangeStream.
    pub(super) async fn list(&self, first: pb::RangeRequest, clients: &[EtcdClient]) {
        for page in [Call::Range, Call::RangeStream] {
            let mut request = first.clone();
            for client in clients.iter().cycle() {
                let call = page(request.clone());
                let expected = self.compare(&call, call.send(client)).await;
                let Ok(Response::Range(pb::RangeResponse { more: true, kvs, .. })) = expected else { break };
                request.key = next_key(&kvs.last().unwrap().key);
            }
        }
    }

    /// Watches a range from an earlier revision, without and with fragments.
    pub(super) async fn replay(&mut self, range: pb::RangeRequest, start_revision: i64) {
        let pb::RangeRequest { key, range_end, .. } = range;
        let whole = pb::WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
        for request in [whole.clone(), pb::WatchCreateRequest { fragment: true, ..whole }] {
            join(self.expected.watches.create(&request), self.actual.watches.create(&request)).await;
            self.compare_watches().await;
        }
    }

    async fn old_data(&mut self, versions: i64, clients: &[EtcdClient]) {
        let first = self.generator.revision + 1;
        for version in 0..versions {
            let change = |number: i64| match format!("old/{number:02}") {
                key if (version + number) % 7 == 0 => Request::RequestDeleteRange(delete(prefix(&key))),
                key => put(key, version.to_string()),
            };
            self.call(txn((version % 5..20).rev().map(change))).await;
        }
        for start in [first, first + versions / 2] {
            self.compare_watches().await;
            self.call(Call::Compact(pb::CompactionRequest { revision: start, physical: true })).await;
            for revision in [start - 1, start, start + versions / 3] {
                self.call(Call::Range(pb::RangeRequest {
                    revision,
                    count_only: true,
                    serializable: true,
                    ..prefix("old/")
                }))
                .await;
                self.list(pb::RangeRequest { revision, limit: 6, ..prefix("old/") }, clients).await;
            }
            self.replay(prefix("old/"), start).await;
        }
    }

    async fn large_data(&mut self, keys: i64, clients: &[EtcdClient]) {
        for batch in 0..keys / 100 {
            // Multiplying by a prime shuffles the keys.
            let pair = |at| put(format!("large/{}", at * 7_919 % keys), format!("{at:1000}"));
            self.call(txn((batch * 100..(batch + 1) * 100).map(pair))).await;
        }
        for digit in ["1", "5"] {
            self.call(txn([put(format!("large/{}", digit.repeat(20_000)), digit.repeat(1_200_000))])).await;
        }
        let (all, revision) = (|| prefix("large/"), self.generator.revision);
        let (sort_order, sort_target) = (SortOrder::Descend.into(), SortTarget::Value.into());
        for request in [
            all(),
            pb::RangeRequest { keys_only: true, sort_order, ..all() },
            pb::RangeRequest { limit: keys / 2, sort_order, sort_target, ..all() },
            pb::RangeRequest { limit: 150, min_mod_revision: revision - 5, ..all() },
        ] {
            self.call(Call::Range(request.clone())).await;
            self.call(Call::RangeStream(request)).await;
        }
        // A limit that equals the number of keys leaves no more of them.
        for limit in [keys + 1, keys + 2] {
            self.call(Call::RangeStream(pb::RangeRequest { limit, ..all() })).await;
        }
        let messages = self.actual.client.range_stream(all()).await.unwrap().count().await;
        assert!(messages > 2, "the streams should have several messages, but have {messages}");
        let (early, read) = (Request::RequestDeleteRange(delete(prefix("large/1"))), Request::RequestRange(all()));
        self.call(txn([put("large/9".into(), "new".into()), early, read, put("large/0".into(), "new".into())])).await;
        self.call(Call::Delete(delete(all()))).await;
        self.list(pb::RangeRequest { revision, limit: 500, ..all() }, clients).await;
        self.replay(all(), revision).await;
        assert!(self.expected.watches.fragments > 0 && self.actual.watches.fragments > 0);
    }
}

async fn compare(scale: i64) {
    let (Some((etcd, release)), testbed) = join(start_reference(), etcd_cluster(3, "")).await else { return };
    let clients: Vec<_> = testbed.cluster.nodes.iter().map(|node| EtcdClient::new(node.etcd())).collect();
    let follower = (testbed.cluster.leader().await.unwrap() + 1) % 3;
    let mut round = Round {
        expected: Side::new(EtcdClient::new(etcd.addr), Server::Etcd).await,
        actual: Side::new(clients[follower].clone(), Server::MareeDb).await,
        generator: &mut Generator::new(variable("ETCD_SEED"), release),
        coverage: &mut Coverage::default(),
    };
    for _ in 0..4 * scale {
        round.concurrent_calls(&clients).await;
    }
    round.old_data(100 * scale, &clients).await;
    round.large_data(2_000 * scale, &clients).await;
}

#[tokio::test]
async fn concurrent_old_and_large_data_get_the_same_responses_as_from_etcd() {
    Box::pin(compare(1)).await;
}

#[tokio::test]
#[ignore = "runs in ./test --long"]
async fn ten_times_the_data_gets_the_same_responses_as_from_etcd() {
    Box::pin(compare(10)).await;
}
