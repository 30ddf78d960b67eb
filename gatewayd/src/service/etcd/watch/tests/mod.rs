//! Tests watch streams together with the real feed. Everything runs on one thread, and time is counted in turns of the
//! scheduler.

mod replica;

use super::{EtcdError, NO_WATCH, Part};
use crate::auth::Caller;
use crate::limits::responses::MessageSize;
use crate::service::Services;
use futures::channel::mpsc;
use futures::stream::BoxStream;
use futures::{StreamExt, poll};
use mareedb_api::etcd as pb;
use mareedb_config::Config;
use mareedb_ipc::wire::Revision;
use mareedb_planted::{Fault, plant};
use pb::watch_request::RequestUnion;
use prost::Message;
use replica::Replica;
use std::task::Poll;

/// A stream that has produced nothing for this many turns is waiting for the test.
const TURNS_MAX: usize = 200;
/// The keys of a revision that exceeds both a page and a message.
const LARGE: [&str; 11] = ["a7", "a1", "a9", "a8", "b", "a5", "a6", "a0", "a3", "a2", "a4"];

struct Client {
    requests: mpsc::UnboundedSender<Result<pb::WatchRequest, EtcdError>>,
    responses: BoxStream<'static, Result<(pb::WatchResponse, Part), EtcdError>>,
}

fn watch(key: &'static str, end: &'static str, start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.into(), range_end: end.into(), start_revision, ..Default::default() }
}

impl Client {
    fn new(services: &Services) -> Client {
        let (requests, receiver) = mpsc::unbounded();
        Client { requests, responses: services.etcd.watch(Caller::internal().clone(), receiver.boxed()) }
    }

    fn send(&self, request: RequestUnion) {
        self.requests.unbounded_send(Ok(pb::WatchRequest { request_union: Some(request) })).unwrap();
    }

    fn create(&self, request: pb::WatchCreateRequest) {
        self.send(RequestUnion::CreateRequest(request));
    }

    fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
    }

    fn request_progress(&self) {
        self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    async fn next(&mut self) -> Option<pb::WatchResponse> {
        let (response, part) = self.next_part().await?.unwrap();
        assert_eq!(part, Part::WHOLE);
        Some(response)
    }

    async fn next_part(&mut self) -> Option<Result<(pb::WatchResponse, Part), EtcdError>> {
        for _ in 0..TURNS_MAX {
            if let Poll::Ready(response) = poll!(self.responses.next()) {
                return Some(response.unwrap());
            }
            tokio::task::yield_now().await;
        }
        None
    }

    /// Describes the responses that the stream produces until it waits.
    async fn drain(&mut self) -> Vec<String> {
        let mut all = Vec::new();
        while let Some(response) = self.next().await {
            all.push(describe(&response));
        }
        all
    }
}

fn describe(response: &pb::WatchResponse) -> String {
    let (id, revision) = (response.watch_id, response.header.unwrap().revision);
    match response {
        pb::WatchResponse { created: true, canceled: true, cancel_reason, .. } => format!("{id}: {cancel_reason}"),
        pb::WatchResponse { created: true, .. } => format!("{id}: created"),
        pb::WatchResponse { canceled: true, compact_revision: 0, .. } => format!("{id}: cancelled"),
        pb::WatchResponse { canceled: true, compact_revision, .. } => format!("{id}: compacted at {compact_revision}"),
        pb::WatchResponse { fragment: true, events, .. } => format!("{id}: fragment of {}", events.len()),
        pb::WatchResponse { events, .. } => format!("{id}: {} up to {revision}", events.len()),
    }
}

/// Returns whether a watch has received exactly its events up to `revision`, so that a client can resume after it.
fn can_resume(replica: &Replica, watch: &pb::WatchCreateRequest, received: &[pb::KeyValue], revision: i64) -> bool {
    let all = replica.log.iter().map(|change| (change.revision.0.cast_signed(), &change.key));
    all.filter(|(at, key)| {
        (watch.start_revision..=revision).contains(at) && (&watch.key..&watch.range_end).contains(key)
    })
    .eq(received.iter().map(|kv| (kv.mod_revision, &kv.key)))
}

/// Requests progress again and again from watches that start far behind, while writes continue.
async fn watch_under_load() -> Result<(), &'static str> {
    let (services, replica) = replica::start(Config::default());
    let write = |step: usize| replica.lock().delete([&["a1"][..], &["b"], &["z"], &LARGE, &["a2", "b"]][step % 5]);
    (0..20).for_each(write);
    let fragmented = pb::WatchCreateRequest { fragment: true, ..watch("a", "c", 9) };
    let watches = [watch("a", "b", 1), fragmented, watch("b", "c", 22), watch("x", "y", 1)];
    let (mut client, mut received) = (Client::new(&services), [const { Vec::new() }; 4]);
    watches.iter().for_each(|watch| client.create(watch.clone()));
    let (mut step, mut unfinished) = (0, None);
    for _ in 0..8 {
        let requested_at = replica.lock().newest.0.cast_signed();
        client.request_progress();
        loop {
            step += 1;
            if step % 2 == 0 {
                write(step);
            }
            let response = client.next().await.filter(|_| step < 2_000).ok_or("no progress")?;
            let (id, revision) = (response.watch_id, response.header.unwrap().revision);
            assert!(unfinished.is_none_or(|it| it == id) && (id == 1 || !response.fragment), "{response:?}");
            unfinished = response.fragment.then_some(id);
            let is_resumable = |id: usize, kvs: &[_]| can_resume(&replica.lock(), &watches[id], kvs, revision);
            if id == NO_WATCH {
                assert!(revision >= requested_at);
                (0..4).all(|id| is_resumable(id, &received[id])).then_some(()).ok_or("wrong progress")?;
                break;
            }
            let id = usize::try_from(id).unwrap();
            received[id].extend(response.events.into_iter().filter_map(|event| event.kv));
            if !response.created && !response.fragment && !is_resumable(id, &received[id]) {
                return Err("wrong events");
            }
        }
    }
    assert_eq!(services.etcd.router.highest_seen(), Revision(0), "etcd revisions must not reach the native clock");
    Ok(())
}

#[tokio::test]
async fn etcd_5_a_client_can_resume_after_any_message_without_gaps_or_duplicates() {
    assert_eq!(watch_under_load().await, Ok(()));
    plant(Some(Fault::FirstPartLost));
    assert_eq!(watch_under_load().await, Err("wrong events"));
    plant(Some(Fault::EventsOvertakeProgress));
    assert_eq!(watch_under_load().await, Err("wrong progress"));
}

/// Watches `a`, and requests progress twice after a change to `key` that the feed has not seen yet.
async fn progress_after_change(key: &'static str) -> Vec<String> {
    let (services, replica) = replica::start(Config::default());
    let mut client = Client::new(&services);
    client.create(watch("a", "", 2));
    assert_eq!(client.drain().await, ["0: created"]);
    replica.lock().is_slow = true;
    replica.lock().delete(&[key]);
    client.request_progress();
    client.request_progress();
    let early = client.drain().await;
    replica.lock().is_slow = false;
    [early, client.drain().await].concat()
}

#[tokio::test]
async fn etcd_6_progress_never_overtakes_an_event() {
    assert_eq!(progress_after_change("a").await, ["0: 1 up to 2", "-1: 0 up to 2", "-1: 0 up to 2"]);
    plant(Some(Fault::ProgressOvertakesEvents));
    assert_eq!(progress_after_change("a").await[0], "-1: 0 up to 2");
}

#[tokio::test]
async fn etcd_7_progress_arrives_even_if_no_watched_key_changes() {
    assert_eq!(progress_after_change("b").await, ["-1: 0 up to 2"; 2]);
    plant(Some(Fault::ProgressNeedsEvent));
    assert_eq!(progress_after_change("b").await, [""; 0]);
}

#[tokio::test]
async fn a_future_watch_waits_and_reports_no_progress_before_its_start() {
    let (services, replica) = replica::start(Config::default());
    let mut client = Client::new(&services);
    client.create(watch("a", "", 4));
    client.request_progress();
    client.create(watch("b", "", 2));
    assert_eq!(client.drain().await, ["0: created", "1: created"]);
    client.request_progress();
    assert_eq!(client.drain().await, [""; 0]);
    client.requests.close_channel();
    (0..3).for_each(|_| replica.lock().delete(&["a"]));
    assert_eq!(client.drain().await, ["0: 1 up to 4"]);
}

#[tokio::test]
async fn rejected_watches_take_no_id_and_leave_the_stream_open() {
    let mut config = Config::default();
    config.limits.watches_max = 3;
    let (services, _) = replica::start(config);
    let mut client = Client::new(&services);
    for (watch_id, end) in [(1, ""), (1, ""), (0, "a"), (0, ""), (0, ""), (0, "")] {
        client.create(pb::WatchCreateRequest { watch_id, ..watch("a", end, 1) });
    }
    client.cancel(9);
    client.cancel(0);
    client.create(watch("a", "", 1));
    let expected = [
        "1: created",
        "-1: mvcc: duplicate watch ID provided on the WatchStream",
        "-1: mvcc: watcher range is empty",
        "0: created",
        "2: created",
        "-1: this node has reached its limit of 3 watches (limits.watches_max)",
        "0: cancelled",
        "3: created",
    ];
    assert_eq!(client.drain().await, expected);
    assert_eq!(services.watches.count(), 3);
    drop(client);
    assert_eq!(services.watches.count(), 0);
}

#[tokio::test]
async fn a_busy_stream_reads_thousands_of_requests_ahead_but_not_all() {
    let (services, replica) = replica::start(Config::default());
    let mut client = Client::new(&services);
    replica.lock().is_slow = true;
    client.create(watch("a", "", 1));
    client.request_progress();
    (0..20_000).for_each(|id| client.cancel(id));
    assert_eq!(client.drain().await, ["0: created"]);
    assert!((1..15_000).contains(&client.requests.len()), "{} are unread", client.requests.len());
}

#[tokio::test]
async fn a_compaction_ends_only_the_watches_that_are_behind_it() {
    let (services, replica) = replica::start(Config::default());
    let (mut slow, mut fast) = (Client::new(&services), Client::new(&services));
    for client in [&mut slow, &mut fast] {
        client.create(watch("a", "b", 2));
        client.create(watch("idle", "", 2));
        assert_eq!(client.drain().await.len(), 2);
    }
    for revision in 2..=4 {
        replica.lock().delete(&LARGE);
        assert_eq!(fast.drain().await, [format!("0: 10 up to {revision}")]);
    }
    replica.lock().oldest = Revision(3);
    slow.request_progress();
    slow.cancel(0);
    assert_eq!(slow.drain().await, ["0: compacted at 4", "-1: 0 up to 4", "0: cancelled"]);
    fast.create(watch("b", "", 3));
    fast.create(watch("b", "", 4));
    assert_eq!(fast.drain().await, ["2: created", "2: compacted at 4", "3: created", "3: 1 up to 4"]);
}

#[tokio::test]
async fn watch_6_a_rebuild_makes_etcd_clients_list_again() {
    let (services, replica) = replica::start(Config::default());
    let mut client = Client::new(&services);
    replica.lock().delete(&LARGE);
    client.create(pb::WatchCreateRequest { fragment: true, ..watch("a", "b", 2) });
    assert_eq!(client.drain().await, ["0: created", "0: fragment of 4", "0: fragment of 4", "0: 2 up to 2"]);
    replica.lock().rebuild = Some(7);
    replica.lock().delete(&["a"]);
    assert_eq!(client.drain().await, ["0: compacted at 1"]);
}

/// ETCD-5
#[tokio::test]
async fn a_message_in_parts_has_the_announced_size_or_ends_the_stream() {
    let keys: Vec<_> = (0..26).rev().map(|at| &"abcdefghijklmnopqrstuvwxyz"[at..=at]).collect();
    let faults: [fn(&mut Replica); 3] = [|_| {}, |it| it.oldest = it.newest, |it| drop(it.log.pop())];
    for (fault, expected) in
        faults.into_iter().zip([Ok(26), Err(tonic::Code::Unavailable), Err(tonic::Code::Unavailable)])
    {
        let (services, replica) = replica::start(Config::default());
        let mut client = Client::new(&services);
        replica.lock().delete(&keys);
        client.create(watch("a", "~", 2));
        client.request_progress();
        assert!(client.next().await.unwrap().created);
        let (first, Part { mut bytes_left, .. }) = client.next_part().await.unwrap().unwrap();
        fault(&mut replica.lock());
        let received = async {
            let mut events = first.events.len();
            while bytes_left > 0 {
                let (response, part) = client.next_part().await.unwrap().map_err(|error| error.code())?;
                (events, bytes_left) = (events + response.events.len(), bytes_left - response.encoded_len());
                assert_eq!(part, Part { is_first: false, bytes_left });
            }
            assert_eq!(client.drain().await, ["-1: 0 up to 2"]);
            Ok(events)
        };
        assert_eq!((first.fragment, received.await), (false, expected));
    }
}

/// Returns how many of the 60 watches of 20 streams get an event while the budget has room for only a few. All events
/// arrive in the end.
async fn watches_served_at_once() -> usize {
    let (services, replica) = replica::start(Config::default());
    let budget = &services.etcd.router.memory;
    let create = || Ok(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch("a", "", 2))) });
    let open = |_| {
        let requests = futures::stream::repeat_with(create).take(3).boxed();
        services.etcd.watch_replies(Caller::internal().clone(), requests)
    };
    let mut streams = futures::stream::select_all((0..20).map(open));
    for _ in 0..60 {
        assert!(streams.next().await.unwrap().unwrap().0.head.created);
    }
    // Each reservation takes a little over 4 KiB, about as much as an event.
    let reserve = || {
        let mut capacity = None;
        budget
            .cover_events(&mut capacity, MessageSize { bytes: 200, expansion: MessageSize::BINARY })
            .then_some(capacity)
    };
    let mut others: Vec<_> = std::iter::from_fn(reserve).take(100_000).collect();
    others.truncate(others.len() - 3);
    replica.lock().delete(&["a"]);
    let mut unsent = Vec::new();
    for _ in 0..5 * TURNS_MAX {
        if let Poll::Ready(reply) = poll!(streams.next()) {
            unsent.push(reply.unwrap().unwrap());
        }
        tokio::task::yield_now().await;
    }
    let served = std::mem::take(&mut unsent).len();
    for _ in served..60 {
        assert_eq!(streams.next().await.unwrap().unwrap().0.to_response().events.len(), 1);
    }
    served
}

/// WATCH-9
#[tokio::test]
async fn watch_9_events_wait_for_memory_before_they_are_encoded() {
    let served = watches_served_at_once().await;
    assert!((3..=4).contains(&served), "{served}");
    plant(Some(Fault::WatchMemoryUnreserved));
    assert_eq!(watches_served_at_once().await, 60);
}
