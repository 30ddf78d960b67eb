//! Collects the responses on a watch stream in a form that does not depend on timing.

use super::differences;
use crate::etcd::{EtcdClient, WatchStream, bytes};
use crate::support::TIMEOUT;
use mareedb_api::etcd as pb;
use pb::watch_request::RequestUnion;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::timeout;

/// The id of a response that belongs to no single watch.
const NO_WATCH: i64 = -1;
/// etcd ignores a progress request while a watch is catching up, so the request is repeated at this interval.
const PROGRESS_RETRY: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Server {
    Etcd,
    MareeDb,
}

pub(super) struct Watches {
    server: Server,
    stream: WatchStream,
    /// The latest request that received each id.
    requests: BTreeMap<i64, pb::WatchCreateRequest>,
    active: BTreeSet<i64>,
    /// The watches whose cancellation has not been confirmed.
    canceling: BTreeSet<i64>,
    /// The revision of the latest progress response.
    progress: i64,
    received: Vec<pb::WatchResponse>,
    /// The fragments of an incomplete response, joined.
    incomplete: Option<pb::WatchResponse>,
    /// The number of messages that were marked as fragments.
    pub(super) fragments: usize,
}

impl Watches {
    /// Opens a stream whose watch 0 receives every change.
    pub(super) async fn open(client: &EtcdClient, server: Server) -> Watches {
        let (key, range_end) = (bytes("\0"), bytes("\0"));
        let all = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
        let stream = client.watch(all.clone()).await.unwrap();
        let (requests, active, canceling, received, incomplete) = Default::default();
        let mut watches =
            Watches { server, stream, requests, active, canceling, progress: 0, received, incomplete, fragments: 0 };
        watches.await_created(&all).await;
        watches
    }

    pub(super) fn request(&self, id: i64) -> Option<&pb::WatchCreateRequest> {
        self.requests.get(&id)
    }

    pub(super) async fn create(&mut self, request: &pb::WatchCreateRequest) {
        self.stream.send(RequestUnion::CreateRequest(request.clone()));
        self.await_created(request).await;
    }

    async fn await_created(&mut self, request: &pb::WatchCreateRequest) {
        loop {
            if let pb::WatchResponse { created: true, watch_id, .. } = self.receive().await {
                self.requests.insert(watch_id, request.clone());
                return;
            }
        }
    }

    pub(super) async fn cancel(&mut self, watch_id: i64) {
        self.start_cancel(watch_id);
        while !self.canceling.is_empty() {
            self.receive().await;
        }
    }

    fn start_cancel(&mut self, watch_id: i64) {
        self.stream.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
        // An unknown id has no response to wait for.
        self.canceling.extend(self.active.get(&watch_id));
    }

    /// Waits until all watches have reached `revision`, the newest one. Returns the new responses, grouped by watch.
    pub(super) async fn drain(&mut self, revision: i64) -> Vec<pb::WatchResponse> {
        let progress = timeout(TIMEOUT, self.await_progress(revision)).await.map(|()| self.progress);
        assert_eq!(progress, Ok(revision), "the progress of {:?} after {:?}", self.server, self.received);
        self.received.sort_by_key(|response| response.watch_id);
        std::mem::take(&mut self.received)
    }

    async fn await_progress(&mut self, revision: i64) {
        let request = || RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        self.stream.send(request());
        while self.progress < revision || !self.canceling.is_empty() {
            if timeout(PROGRESS_RETRY, self.receive()).await.is_err() && self.server == Server::Etcd {
                self.stream.send(request());
            }
        }
    }

    /// Returns the next response with all of its fragments, whose sizes each server chooses. etcd's client keeps the
    /// header of the first, and loses events if anything comes between them.
    async fn next_response(&mut self) -> pb::WatchResponse {
        loop {
            let mut response = self.stream.next().await;
            if let Some(mut first) = self.incomplete.take() {
                assert!(response.watch_id == first.watch_id && !response.events.is_empty(), "{:?}", self.server);
                first.events.append(&mut response.events);
                response = pb::WatchResponse { fragment: response.fragment, ..first };
            }
            if !response.fragment {
                return response;
            }
            assert!(self.requests[&response.watch_id].fragment, "{:?} sent unrequested fragments", self.server);
            self.fragments += 1;
            self.incomplete = Some(response);
        }
    }

    async fn receive(&mut self) -> pb::WatchResponse {
        let response = self.next_response().await;
        if response.watch_id == NO_WATCH && !response.created {
            self.progress = response.header.unwrap().revision;
        } else {
            self.record(response.clone());
        }
        response
    }

    fn record(&mut self, response: pb::WatchResponse) {
        let watch_id = response.watch_id;
        if differences::blocks_progress(&response) {
            self.start_cancel(watch_id);
        } else if response.canceled {
            self.active.remove(&watch_id);
            self.canceling.remove(&watch_id);
        } else if response.created {
            self.active.insert(watch_id);
        }
        self.received.extend(differences::normalize_watch(response));
    }
}
