//! Tests what kube-apiserver 1.37 and etcd's client 3.7 rely on, without needing either program.

use super::{EtcdClient, RangeStream, bytes, etcd_cluster};
use crate::support::TIMEOUT;
use bytes::Bytes;
use futures::TryStreamExt;
use mareedb_api::etcd as pb;
use mareedb_api::keys::{after_prefix, next_key};
use nix::sys::signal::Signal;
use pb::request_op::Request::RequestPut;
use tonic::{Code, Status};

const PREFIX: &str = "/registry/events/";

fn key(number: i64) -> Bytes {
    format!("{PREFIX}default/{number:05}").into()
}

fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(PREFIX), range_end: after_prefix(PREFIX.as_bytes()), ..Default::default() }
}

/// Writes the keys `0..count`, and returns the last revision.
async fn fill(client: &EtcdClient, count: i64, value_bytes: usize) -> i64 {
    let (value, mut revision) = (Bytes::from(vec![7; value_bytes]), 0);
    for numbers in Vec::from_iter(0..count).chunks(50) {
        let put = |number: &i64| pb::PutRequest { key: key(*number), value: value.clone(), ..Default::default() };
        let success = numbers.iter().map(|number| pb::RequestOp { request: Some(RequestPut(put(number))) }).collect();
        let response = client.kv().txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
        revision = response.into_inner().header.unwrap().revision;
    }
    revision
}

/// What kube-apiserver makes of a RangeStream.
#[derive(Debug, Default, PartialEq)]
struct Page {
    keys: Vec<Bytes>,
    /// The list's `resourceVersion`.
    revision: i64,
    /// The list's `remainingItemCount`, if it has a continue token.
    remaining: Option<i64>,
}

/// Reads a page as kube-apiserver does. It stops at the message that fills the page, takes the count from that one, and
/// concludes that there are more keys if another message follows. A `revision` of 0 means the latest.
async fn read_page(client: &EtcdClient, key: Bytes, limit: i64, revision: i64) -> Result<Page, Status> {
    let mut stream = client.range_stream(pb::RangeRequest { key, limit, revision, ..all_keys() }).await?;
    let (mut page, mut next) = (Page { revision, ..Page::default() }, stream.try_next().await?);
    while let Some(message) = next {
        next = stream.try_next().await?;
        let has_more = next.is_some() || message.more;
        assert!(!(has_more && message.kvs.is_empty()), "kube-apiserver rejects a message without keys");
        if page.revision == 0 {
            page.revision = message.header.map_or(0, |header| header.revision);
        }
        page.keys.extend(message.kvs.into_iter().map(|pair| pair.key));
        page.remaining = has_more.then_some(message.count - limit);
        if i64::try_from(page.keys.len()) == Ok(limit) {
            break;
        }
    }
    Ok(page)
}

#[tokio::test]
async fn a_client_that_stops_at_a_full_page_gets_the_revision_and_the_remaining_count() {
    const COUNT: i64 = 1_200;
    let testbed = etcd_cluster(1, "").await;
    let client = EtcdClient::new(testbed.cluster.nodes[0].etcd());
    // With the second size, the node reads most of a page while it sends the rest.
    for value_bytes in [1_000, 12_000] {
        // The last page is full with the first limit, and the second one gives a page of a single small message.
        for limit in [400, 5, 500, 0] {
            let newest = fill(&client, if limit == 400 { COUNT } else { 1 }, value_bytes).await;
            let (mut start, mut revision) = (bytes(PREFIX), 0);
            let size = if limit == 0 { COUNT } else { limit };
            for first in (0..COUNT).step_by(usize::try_from(size).unwrap()).take(3) {
                let (page, end) = (read_page(&client, start, limit, revision).await.unwrap(), COUNT.min(first + size));
                let remaining = (end < COUNT).then_some(COUNT - end);
                assert_eq!((page.revision, page.remaining), (newest, remaining), "{limit} keys from {first}");
                assert!(page.keys.iter().cloned().eq((first..end).map(key)), "{limit} keys from {first}");
                (start, revision) = (next_key(page.keys.last().unwrap()), page.revision);
                // The following pages must not show this key.
                client.kv().put(pb::PutRequest { key: key(COUNT), ..Default::default() }).await.unwrap();
            }
            client.kv().delete_range(pb::DeleteRangeRequest { key: key(COUNT), ..Default::default() }).await.unwrap();
        }
    }

    let revision = client.put("compact_rev_key", "").await.unwrap();
    assert_eq!(read_page(&client, key(COUNT), 500, 0).await.unwrap(), Page { revision, ..Page::default() });
    client.kv().compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
    // kube-apiserver recognizes these errors by their whole text.
    for (revision, text) in [(revision - 1, "has been compacted"), (revision + 1, "is a future revision")] {
        let status = read_page(&client, key(500), 500, revision).await.unwrap_err();
        let expected = format!("etcdserver: mvcc: required revision {text}");
        assert_eq!((status.code(), status.message()), (Code::OutOfRange, expected.as_str()));
    }
}

/// Reads the first message of a list that is far larger than the windows of the connection.
async fn start_list(client: &EtcdClient) -> (pb::RangeResponse, RangeStream) {
    let mut stream = client.range_stream(all_keys()).await.unwrap();
    (stream.try_next().await.unwrap().unwrap(), stream)
}

/// etcd's client repeats a Range that has failed, but never a RangeStream. kube-apiserver would take a stream that
/// ends early without an error for a complete list.
#[tokio::test]
async fn a_range_stream_outlasts_the_other_daemons_and_fails_with_its_gateway() {
    const COUNT: i64 = 1_000;
    let testbed = etcd_cluster(1, "").await;
    let node = &testbed.cluster.nodes[0];
    let client = EtcdClient::new(node.etcd());
    let revision = fill(&client, COUNT, 20_000).await;
    for daemon in ["storaged", "consensusd"] {
        let (first, earlier) = start_list(&client).await;
        let killed = node.signal_daemon(daemon, Signal::SIGKILL).unwrap();
        let rest = earlier.try_collect::<Vec<_>>();
        let (rest, later) = tokio::join!(rest, read_page(&client, bytes(PREFIX), 500, 0));
        let keys = [first].into_iter().chain(rest.unwrap()).flat_map(|message| message.kvs).map(|pair| pair.key);
        assert!(keys.eq((0..COUNT).map(key)), "{daemon}");
        assert_eq!(later.map(|page| (page.revision, page.remaining)).unwrap(), (revision, Some(500)), "{daemon}");
        node.await_restart(daemon, killed, TIMEOUT).await.unwrap();
    }
    let (_, stream) = start_list(&client).await;
    node.signal_daemon("gatewayd", Signal::SIGKILL).unwrap();
    assert!(stream.try_collect::<Vec<_>>().await.is_err());
}
