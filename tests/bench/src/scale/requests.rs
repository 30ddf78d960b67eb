//! The requests that kube-apiserver sends to its store.

use super::objects::Kind;
use crate::output::to_text;
use bytes::Bytes;
use futures::channel::mpsc;
use mareedb_api::etcd as pb;
use mareedb_api::keys::after_prefix;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use std::cell::Cell;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

const PAGE_ITEMS: i64 = 500;
/// kube-apiserver's default for `--request-timeout`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// kube-apiserver's default for `--etcd-compaction-interval`.
pub(crate) const COMPACT_INTERVAL: Duration = Duration::from_secs(300);

/// Sends each request to the next node, as etcd's Go client does.
pub(crate) struct Endpoints {
    channels: Vec<Channel>,
    turn: Cell<usize>,
}

fn with_deadline<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(REQUEST_TIMEOUT);
    request
}

fn bounds(prefix: String) -> (Bytes, Bytes) {
    let end = after_prefix(prefix.as_bytes());
    (prefix.into(), end)
}

/// Returns a request for the first page of objects.
pub(crate) fn first_page(kind: Kind) -> pb::RangeRequest {
    let (key, range_end) = bounds(kind.prefix());
    pb::RangeRequest { key, range_end, limit: PAGE_ITEMS, ..Default::default() }
}

impl Endpoints {
    pub(crate) fn new(addrs: &[SocketAddr]) -> Endpoints {
        let connect = |addr| Endpoint::from_shared(format!("http://{addr}")).expect("the URL is valid").connect_lazy();
        Endpoints { channels: addrs.iter().map(connect).collect(), turn: Cell::new(0) }
    }

    fn channel(&self) -> Channel {
        self.channels[self.turn.replace(self.turn.get() + 1) % self.channels.len()].clone()
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel()).max_decoding_message_size(usize::MAX)
    }

    pub(crate) async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, String> {
        Ok(self.kv().range(with_deadline(request)).await.map_err(to_text)?.into_inner())
    }

    pub(crate) async fn revision(&self) -> Result<i64, String> {
        let response = self.range(pb::RangeRequest { key: "/".into(), ..Default::default() }).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// Reads all pages at the revision of the first, and checks each page's count.
    pub(crate) async fn list(&self, kind: Kind, expected: u64) -> Result<(), String> {
        self.list_at(0, kind, expected, |_| Ok(())).await
    }

    /// Like [`Endpoints::list`], but reads at `revision` unless that is 0, and passes each object to `check`.
    pub(crate) async fn list_at(
        &self,
        revision: i64,
        kind: Kind,
        expected: u64,
        mut check: impl FnMut(&pb::KeyValue) -> Result<(), String>,
    ) -> Result<(), String> {
        let (mut request, mut remaining) = (pb::RangeRequest { revision, ..first_page(kind) }, expected.cast_signed());
        while remaining > 0 {
            let page = self.range(request.clone()).await?;
            let found = (page.count, page.kvs.len() as i64, page.more);
            if found != (remaining, remaining.min(PAGE_ITEMS), remaining > PAGE_ITEMS) {
                return Err(format!("{remaining} objects remain, but a page's count, length and `more` are {found:?}"));
            }
            page.kvs.iter().try_for_each(&mut check)?;
            remaining -= found.1;
            request.key = [&page.kvs[page.kvs.len() - 1].key[..], &[0]].concat().into();
            if request.revision == 0 {
                request.revision = page.header.unwrap_or_default().revision;
            }
        }
        Ok(())
    }

    /// Sends `writes` to some of `count` objects in one transaction. A `lease` of 0 means none.
    pub(crate) async fn write(&self, kind: Kind, writes: Range<u64>, count: u64, lease: i64) -> Result<(), String> {
        let puts = writes.map(|write| {
            let (key, value) = kind.pair(write, count);
            let put = pb::PutRequest { key: key.into(), value, lease, ..Default::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        });
        let request = pb::TxnRequest { success: puts.collect(), ..Default::default() };
        self.kv().txn(with_deadline(request)).await.map(drop).map_err(to_text)
    }

    /// Grants a lease for events.
    pub(crate) async fn grant(&self, ttl: Duration) -> Result<i64, String> {
        let request = with_deadline(pb::LeaseGrantRequest { ttl: ttl.as_secs().cast_signed(), id: 0 });
        Ok(LeaseClient::new(self.channel()).lease_grant(request).await.map_err(to_text)?.into_inner().id)
    }

    /// Deletes a prefix, and returns the number of its keys.
    pub(crate) async fn delete(&self, prefix: String) -> Result<u64, String> {
        let (key, range_end) = bounds(prefix);
        let request = with_deadline(pb::DeleteRangeRequest { key, range_end, prev_kv: false });
        Ok(self.kv().delete_range(request).await.map_err(to_text)?.into_inner().deleted.cast_unsigned())
    }

    pub(crate) async fn compact(&self, revision: i64) -> Result<(), String> {
        let request = with_deadline(pb::CompactionRequest { revision, physical: false });
        self.kv().compact(request).await.map(drop).map_err(to_text)
    }

    /// Compacts up to `first`, and then like kube-apiserver up to the revision of the previous round.
    pub(crate) async fn compact_periodically(&self, first: i64, interval: Duration) -> Result<Infallible, String> {
        self.compact(first).await?;
        let mut previous = first + 1;
        loop {
            tokio::time::sleep(interval).await;
            self.compact(std::mem::replace(&mut previous, self.revision().await?)).await?;
        }
    }

    /// Watches all objects after a revision, with their previous versions.
    pub(crate) async fn watch(&self, after: i64) -> Result<Watch, String> {
        let (key, range_end) = bounds("/registry/".into());
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision: after + 1, prev_kv: true, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut client = WatchClient::new(self.channel()).max_decoding_message_size(usize::MAX);
        let (mut requests, receiver) = mpsc::channel(1);
        requests.try_send(request).map_err(to_text)?;
        Ok(Watch { responses: client.watch(receiver).await.map_err(to_text)?.into_inner(), _requests: requests })
    }
}

/// One watch, which ends when this is dropped.
pub(crate) struct Watch {
    responses: Streaming<pb::WatchResponse>,
    /// The stream, and with it the connection, stays open until its requests end.
    _requests: mpsc::Sender<pb::WatchRequest>,
}

impl Watch {
    /// Waits for the next response, and returns its events.
    pub(crate) async fn next_events(&mut self) -> Result<Vec<pb::Event>, String> {
        match tokio::time::timeout(REQUEST_TIMEOUT, self.responses.message()).await {
            Ok(Ok(Some(response))) if !response.canceled => Ok(response.events),
            other => Err(format!("the watch stopped: {other:?}")),
        }
    }

    /// Waits for `expected` events.
    pub(crate) async fn receive(mut self, expected: u64) -> Result<(), String> {
        let mut received = 0;
        while received < expected {
            let events = self.next_events().await;
            received +=
                events.map_err(|reason| format!("after {received} of {expected} events, {reason}"))?.len() as u64;
        }
        Ok(())
    }
}
