//! Two watches on one stream, which resume as etcd's Go client does: after the last event or progress notification.
//!
//! One covers all keys. The other covers only the programs' keys, so it depends on progress notifications.

use super::Client;
use crate::checks::Finding;
use crate::client::etcd::revision_of;
use crate::programs::{STEP_INTERVAL, TIMEOUT};
use futures::{StreamExt, stream};
use mareedb_api::etcd as pb;
use mareedb_api::keys::after_prefix;
use mareedb_history::check::events;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::Status;

const PROGRESS_REQUEST_INTERVAL: Duration = Duration::from_millis(300);
/// The watch id of a response that concerns the whole stream.
const ALL_WATCHES: i64 = -1;

pub(super) struct Watcher {
    client: Client,
    /// The numbers under which the watches are recorded, which are also their ids in the stream.
    numbers: [usize; 2],
}

fn watch_id(number: usize) -> i64 {
    i64::try_from(number).expect("there are only a few watches")
}

fn to_change(event: pb::Event) -> events::Change {
    let is_put = event.r#type() == pb::event::EventType::Put;
    let pair = event.kv.unwrap_or_default();
    events::Change {
        revision: pair.mod_revision.cast_unsigned(),
        key: pair.key.into(),
        value: is_put.then(|| pair.value.into()),
        previous: event.prev_kv.map(|previous| previous.mod_revision.cast_unsigned()),
    }
}

impl Watcher {
    /// Registers the watches of the stream with this index. They cover the changes after revision `from`.
    pub(super) fn new(client: Client, index: usize, from: u64) -> Watcher {
        // The id 0 would ask the node to choose one.
        let watcher = Watcher { client, numbers: [2 * index + 1, 2 * index + 2] };
        watcher.register(from);
        watcher
    }

    fn register(&self, from: u64) {
        let shared = &self.client.shared;
        shared.add_watch(self.numbers[0], &[String::new()], from);
        shared.add_watch(self.numbers[1], &shared.prefixes[1..], from);
    }

    pub(super) async fn run(mut self) {
        loop {
            match self.follow().await {
                Ok(cancellation) => self.replace(&cancellation).await,
                Err(status) => self.client.fail_over("watch failed", &status),
            }
            sleep(STEP_INTERVAL).await;
        }
    }

    /// Records a cancellation, and starts new watches at the current revision. A corrupt replica explains only a
    /// compaction (WATCH-6).
    async fn replace(&mut self, cancellation: &pb::WatchResponse) {
        let shared = self.client.shared.clone();
        let evidence = format!("a node cancelled a watch: {cancellation:?}");
        if cancellation.compact_revision > 0 {
            let at_ns = shared.now_ns();
            shared.seen().cancellations.push((at_ns, evidence));
        } else {
            shared.seen().findings.push(Finding::new("ETCD-3", evidence));
        }
        let (revision, _) = self.client.list(&shared.prefixes[1]).await;
        self.register(revision);
    }

    fn resume_request(&self, number: usize) -> RequestUnion {
        let seen = self.client.shared.seen();
        let watch = &seen.watches[&number];
        let (key, range_end) = match &watch.prefixes[0][..] {
            [] => ("\0".into(), "\0".into()),
            prefix => (prefix.to_vec().into(), after_prefix(prefix)),
        };
        RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: watch.progress().cast_signed() + 1,
            watch_id: watch_id(number),
            prev_kv: true,
            progress_notify: true,
            ..Default::default()
        })
    }

    /// Records the responses of one stream until it fails, or until one cancels a watch. Returns that response.
    async fn follow(&self) -> Result<pb::WatchResponse, Status> {
        let progress_requests = stream::repeat(()).then(|()| async {
            sleep(PROGRESS_REQUEST_INTERVAL).await;
            RequestUnion::ProgressRequest(pb::WatchProgressRequest {})
        });
        let requests = stream::iter(self.numbers.map(|number| self.resume_request(number))).chain(progress_requests);
        let mut request =
            tonic::Request::new(requests.map(|request| pb::WatchRequest { request_union: Some(request) }));
        request.metadata_mut().insert("hasleader", tonic::metadata::MetadataValue::from_static("true"));
        let mut client = WatchClient::new(self.client.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut responses = client.watch(request).await?.into_inner();
        loop {
            let response = timeout(TIMEOUT, responses.message()).await.unwrap_or(Ok(None))?;
            match response.ok_or_else(|| Status::unavailable("the stream has ended or stalled"))? {
                response if response.canceled => return Ok(response),
                response if response.created => {}
                response => self.record(response)?,
            }
        }
    }

    fn record(&self, response: pb::WatchResponse) -> Result<(), Status> {
        let shared = &self.client.shared;
        let mut changes: Vec<_> = response.events.into_iter().map(to_change).collect();
        // The checker expects key order within a revision. The differential test checks the order of the operations.
        for revision in changes.chunk_by_mut(|a, b| a.revision == b.revision) {
            revision.sort_by(|a, b| a.key.cmp(&b.key));
        }
        // The header is a progress notification only in a response without events.
        let progress = changes.last().map_or(revision_of(response.header), |last| Ok(last.revision))?;
        for deletion in changes.iter().filter(|change| change.value.is_none()) {
            shared.record_expiry(&deletion.key);
        }
        for number in self.numbers {
            if [ALL_WATCHES, watch_id(number)].contains(&response.watch_id) {
                shared.record_message(number, progress, changes.clone());
            }
        }
        Ok(())
    }
}
