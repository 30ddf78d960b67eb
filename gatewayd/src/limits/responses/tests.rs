use super::body::*;
use super::client::*;
use super::watchdog::*;
use super::*;
use crate::limits::memory::{Budget, Class, OVERHEAD_BYTES};
use axum::body::Body;
use bytes::Bytes;
use futures::{FutureExt, poll};
use http_body_util::BodyExt;
use hyper::body::Body as _;
use hyper::rt::Executor;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

const SOON: Duration = Duration::from_millis(20);
const LATER: Duration = Duration::from_secs(60);
/// Several full chunks and a short final one, which together are not a small response.
const BYTES: usize = 5 * CHUNK_BYTES + 100;

fn body(bytes: usize) -> Body {
    Body::from(vec![7; bytes])
}

/// Returns a body of unknown length that yields pages of the given sizes.
fn pages(pages: &[usize]) -> Body {
    let page = |bytes: &usize| Ok::<_, axum::Error>(Bytes::from(vec![7; *bytes]));
    let pages: Vec<_> = pages.iter().map(page).collect();
    Body::from_stream(futures::stream::iter(pages))
}

/// Returns a budget that fits exactly one response of this size.
fn budget_for(bytes: usize) -> Arc<Budget> {
    Budget::of_size(bytes + OVERHEAD_BYTES)
}

fn response(bytes: usize) -> ResponseBody {
    ResponseBody::new(body(bytes), &budget_for(bytes), ResponseKind::Read).unwrap()
}

async fn chunk(response: &mut ResponseBody) -> Bytes {
    let frame = response.frame().await.unwrap().unwrap();
    frame.into_data().unwrap()
}

/// Runs `work` as a stream on the watchdog's connection.
async fn on_stream<F: Future>(watchdog: &Watchdog, work: F) -> F::Output {
    let client = Client::stream(watchdog.connection.clone());
    CLIENT.scope(client, work).await
}

/// Waits until no stream is running and no response holds capacity.
async fn wait_until_ended(watchdog: &Watchdog) {
    while Arc::strong_count(&watchdog.connection) > 1 {
        tokio::task::yield_now().await;
    }
}

/// Spins until the clock has advanced past `moment`.
fn after(moment: Instant) -> Instant {
    loop {
        let now = Instant::now();
        if now > moment {
            return now;
        }
    }
}

#[tokio::test]
async fn a_response_holds_capacity_until_its_last_chunk_is_written() {
    let budget = budget_for(BYTES);
    let with_capacity = |kind| ResponseBody::new(body(BYTES), &budget, kind);
    let mut first = with_capacity(ResponseKind::Read).unwrap();
    assert_eq!(first.size_hint().exact(), Some(BYTES as u64));
    let mut chunks = Vec::new();
    for _ in 0..BYTES.div_ceil(CHUNK_BYTES) {
        chunks.push(chunk(&mut first).await);
    }
    assert!(chunks.iter().all(|chunk| chunk.len() <= CHUNK_BYTES));
    let whole: Vec<u8> = chunks.iter().flatten().copied().collect();
    assert_eq!(whole, vec![7; BYTES]);
    // The end of the stream is sent only after all chunks are written.
    assert!(!first.is_end_stream());
    assert!(poll!(first.frame()).is_pending());
    chunks.truncate(1);
    assert!(poll!(first.frame()).is_pending());
    assert!(with_capacity(ResponseKind::Read).is_none());
    let status_response = with_capacity(ResponseKind::Status);
    assert!(status_response.is_some() && with_capacity(ResponseKind::Status).is_none());
    let outcome = with_capacity(ResponseKind::Written);
    assert!(outcome.is_some());
    drop((status_response, outcome, chunks));
    assert!(first.frame().await.is_none());
    assert_eq!(budget.reserved(Class::Responses), 0);
    drop(first);
    assert!(with_capacity(ResponseKind::Read).is_some());
}

#[tokio::test]
async fn only_the_clients_that_leave_a_large_response_unread_are_evicted() {
    let budget = Budget::of_size(100 * BYTES);
    let clients @ [stalled, reading, unserved, short] = &<[Arc<Connection>; 4]>::default();
    let reserve =
        |client: &Arc<Connection>| budget.reserve_anyway(Class::Responses, BYTES).for_connection(client.clone());
    drop(reserve(unserved).into_response(BYTES));
    let sent = [(stalled, BYTES), (reading, BYTES), (short, CHUNK_BYTES)];
    let _held = (sent.map(|(client, bytes)| reserve(client).into_response(bytes)), reserve(unserved));
    let later = Instant::now() + LATER;
    reading.unwritten.set_progress(later);
    budget.evict_stalled_at(Class::Responses, later);
    let is_evicted = clients.each_ref().map(|client| client.must_close.notified().now_or_never().is_some());
    assert_eq!(is_evicted, [true, false, false, false]);
}

#[tokio::test]
async fn a_short_response_ends_with_its_only_chunk() {
    let mut short = response(CHUNK_BYTES);
    let _held = chunk(&mut short).await;
    assert!(short.is_end_stream());
    assert!(short.frame().await.is_none());
}

#[tokio::test]
async fn http_1_chunks_are_larger() {
    let watchdog = Watchdog::new(LATER);
    let first = watchdog.serve(async {
        let mut long = response(HTTP1_CHUNK_BYTES + 1);
        chunk(&mut long).await.len()
    });
    assert_eq!(first.await, Some(HTTP1_CHUNK_BYTES));
}

#[test]
fn large_unread_responses_leave_capacity_for_small_ones() {
    const LARGE: usize = 256 << 10;
    let budget = Budget::of_size(20 * LARGE);
    let with_capacity = |bytes, kind| ResponseBody::new(body(bytes), &budget, kind);
    // Each response belongs to a different connection.
    let large = std::iter::from_fn(|| with_capacity(LARGE, ResponseKind::Read));
    let large: Vec<_> = large.take(100).collect();
    assert_eq!(large.len(), 19);
    let small = std::iter::from_fn(|| with_capacity(1, ResponseKind::Read));
    let small: Vec<_> = small.take(10_000).collect();
    assert!((500..10_000).contains(&small.len()), "{}", small.len());
    // Status responses still fit.
    assert!(with_capacity(LARGE, ResponseKind::Status).is_some());
}

#[test]
fn a_connection_exceeds_its_share_only_for_small_responses_or_a_single_one() {
    let budget = Budget::of_size(8 * 4 * (BYTES + OVERHEAD_BYTES));
    let watchdogs = [Watchdog::new(LATER), Watchdog::new(LATER)];
    let with_capacity = |at: usize, bytes, kind| {
        let client = Client::stream(watchdogs[at].connection.clone());
        CLIENT.sync_scope(client, || ResponseBody::new(body(bytes), &budget, kind))
    };
    let mut share: Vec<_> = std::iter::from_fn(|| with_capacity(0, BYTES, ResponseKind::Read)).take(100).collect();
    assert_eq!(share.len(), 8);
    let small: Vec<_> = std::iter::from_fn(|| with_capacity(0, 1, ResponseKind::Read)).take(1_000).collect();
    assert_eq!(small.len(), 4 * (BYTES + OVERHEAD_BYTES) / (1 + OVERHEAD_BYTES), "small ones may add half");
    assert!(with_capacity(0, 1, ResponseKind::Status).is_some());
    drop(small);
    assert!(with_capacity(0, BYTES, ResponseKind::Written).is_some());
    assert!(with_capacity(1, BYTES, ResponseKind::Read).is_some());
    share.pop();
    assert!(with_capacity(0, BYTES, ResponseKind::Read).is_some());
    share.clear();
    // A single response may exceed the share.
    assert!(with_capacity(0, 9 * (BYTES + OVERHEAD_BYTES), ResponseKind::Read).is_some());
}

#[tokio::test]
async fn a_response_of_unknown_length_fails_when_capacity_runs_out() {
    let three = || pages(&[BYTES, BYTES, BYTES]);
    let budget = budget_for(BYTES);
    // Writing a page releases its capacity for the next one.
    let mut quick = ResponseBody::new(three(), &budget, ResponseKind::Read).unwrap();
    for _ in 0..3 * BYTES.div_ceil(CHUNK_BYTES) {
        drop(chunk(&mut quick).await);
    }
    assert!(quick.frame().await.is_none());
    assert_eq!(budget.rejections(), 0);
    let mut slow = ResponseBody::new(three(), &budget, ResponseKind::Read).unwrap();
    let mut chunks = Vec::new();
    for _ in 0..BYTES.div_ceil(CHUNK_BYTES) {
        chunks.push(chunk(&mut slow).await);
    }
    // The second page does not fit while the first is held.
    assert!(poll!(slow.frame()).is_pending());
    assert_eq!(budget.rejections(), 1);
    assert!(ResponseBody::new(body(BYTES), &budget, ResponseKind::Read).is_none());
    assert_eq!(budget.rejections(), 2, "REST rejections are counted too");
    drop(chunks);
    let end = slow.frame().await.unwrap().unwrap();
    let trailers = end.into_trailers().unwrap();
    let status = tonic::Status::from_header_map(&trailers).unwrap();
    let error = ApiError::from_status(&status).unwrap();
    assert_eq!(error.code, ErrorCode::Overloaded);
    assert!(slow.frame().await.is_none());
}

#[tokio::test]
async fn a_wait_for_capacity_ends_with_a_release_or_at_its_deadline() {
    let budget = budget_for(BYTES);
    let later = Instant::now() + LATER;
    let capacity = budget.wait_for_read(BYTES, later).await;
    assert!(capacity.is_some());
    let late = budget.wait_for_read(BYTES, Instant::now());
    assert!(late.await.is_none());
    let mut waits = pin!(budget.wait_for_read(BYTES, later));
    assert!(poll!(waits.as_mut()).is_pending());
    drop(capacity);
    assert!(waits.await.is_some());
    assert_eq!(budget.rejections(), 0, "no response existed yet, so none was rejected");
}

#[tokio::test]
async fn no_other_response_can_take_the_capacity_for_which_a_page_has_waited() {
    let (watchdog, budget) = (Watchdog::new(LATER), budget_for(BYTES));
    on_stream(&watchdog, async {
        let mut range = ResponseBody::new(pages(&[BYTES]), &budget, ResponseKind::Read).unwrap();
        budget.wait_for_read(BYTES, Instant::now()).await.unwrap().pass_to_next_frame();
        assert!(budget.try_reserve(Class::Responses, 1, 100).is_none());
        assert_eq!(chunk(&mut range).await.len(), CHUNK_BYTES);
        drop(range);
        assert_eq!(budget.reserved(Class::Responses), 0);
    })
    .await;
}

#[test]
fn the_capacity_of_a_page_grows_within_the_share_of_its_connection() {
    let budget = Budget::of_size(4 * 4 * BYTES);
    let grows_to =
        |bytes| budget.try_response(ResponseKind::Read, BYTES).unwrap().try_cover_response(ResponseKind::Read, bytes);
    assert!(grows_to(3 * BYTES) && !grows_to(5 * BYTES));
    assert_eq!(budget.reserved(Class::Responses), 0);
}

#[tokio::test]
async fn a_connection_with_an_unread_response_is_closed() {
    let watchdog = Watchdog::new(SOON);
    let served = watchdog.serve(async {
        let mut response = response(BYTES);
        let _held = chunk(&mut response).await;
        pending::<()>().await;
    });
    assert_eq!(served.await, None);
    // A client with nothing to read does not time out.
    let watchdog = Watchdog::new(Duration::ZERO);
    let mut waits = Box::pin(watchdog.serve(async {
        let mut response = response(BYTES);
        drop(chunk(&mut response).await);
        pending::<()>().await;
    }));
    assert!(poll!(waits.as_mut()).is_pending());
}

#[tokio::test]
async fn each_written_chunk_restarts_the_timeout() {
    let chunks = UnwrittenChunks::default();
    chunks.on_queued();
    let before = chunks.stalled_since().unwrap();
    after(before);
    chunks.on_queued();
    assert_eq!(chunks.stalled_since(), Some(before), "only reading by the client extends the deadline");
    chunks.on_written();
    assert!(chunks.stalled_since().unwrap() > before);
    chunks.on_written();
    assert_eq!(chunks.stalled_since(), None);
}

#[tokio::test]
async fn connection_progress_extends_the_stream_deadline() {
    let watchdog = Watchdog::new(LATER);
    let mut long = response(BYTES);
    let (before, later, last_progress) = on_stream(&watchdog, async {
        let _held = chunk(&mut long).await;
        let late = || CLIENT.with(|client| client.stall_deadline(LATER)).unwrap();
        let before = late();
        after(Instant::now());
        // Another stream makes progress.
        on_stream(&watchdog, async {
            let mut long = response(BYTES);
            drop(chunk(&mut long).await);
        })
        .await;
        (before, late(), watchdog.connection.unwritten.last_progress())
    })
    .await;
    assert!(later > before);
    assert_eq!(later, last_progress + LATER);
    // The extension is bounded.
    let stream = Instant::now();
    let max = stream + LIMIT_FACTOR * LATER;
    assert_eq!(stall_deadline(stream, stream + 2 * LATER, LATER), stream + 3 * LATER);
    assert_eq!(stall_deadline(stream, stream + 9 * LATER, LATER), max);
}

#[tokio::test]
async fn an_unread_short_response_closes_the_connection_and_holds_no_stream_task() {
    for limit in [SOON, LATER] {
        let watchdog = Watchdog::new(limit);
        let (sender, receiver) = oneshot::channel();
        watchdog.stream_executor().execute(async move {
            let mut short = response(10);
            let _ = sender.send(chunk(&mut short).await);
        });
        let chunk = receiver.await.unwrap();
        // The chunk and its reservation hold the other references, so the stream's task has finished.
        assert_eq!(Arc::strong_count(&watchdog.connection), 3);
        if limit == SOON {
            let connection = timeout(LATER, watchdog.serve(pending::<()>()));
            assert_eq!(connection.await, Ok(None));
        } else {
            assert!(watchdog.connection.unwritten.stalled_since().is_some());
            drop(chunk);
            assert_eq!(watchdog.connection.unwritten.stalled_since(), None);
        }
    }
}

#[tokio::test]
async fn a_short_response_counts_against_its_connection_once_passed_on() {
    let watchdog = Watchdog::new(LATER);
    let _held = on_stream(&watchdog, async {
        let mut short = ResponseBody::new(pages(&[10]), &budget_for(10), ResponseKind::Read).unwrap();
        let held = chunk(&mut short).await;
        assert_eq!(watchdog.connection.unwritten.stalled_since(), None);
        assert!(short.frame().await.is_none());
        held
    })
    .await;
    assert!(watchdog.connection.unwritten.stalled_since().is_some());
}

#[tokio::test]
async fn a_short_response_behind_a_closed_window_resets_only_its_stream() {
    let watchdog = Watchdog::new(SOON);
    let before = watchdog.connection.unwritten.last_progress();
    let (alive, reset) = oneshot::channel::<()>();
    watchdog.stream_executor().execute(async move {
        let _alive = alive;
        let mut short = response(10);
        let _held = chunk(&mut short).await;
        pending::<()>().await;
    });
    let ended = timeout(LATER, reset).await;
    assert!(ended.unwrap().is_err());
    wait_until_ended(&watchdog).await;
    assert_eq!(watchdog.connection.unwritten.stalled_since(), None);
    assert_eq!(watchdog.connection.unwritten.last_progress(), before, "a reset does not count as progress");
}

#[tokio::test]
async fn a_connection_is_closed_when_a_reset_does_not_free_the_response() {
    for kept in [true, false] {
        let watchdog = Watchdog::new(SOON);
        let (sender, receiver) = oneshot::channel();
        let (alive, reset) = oneshot::channel::<()>();
        watchdog.stream_executor().execute(async move {
            let _alive = alive;
            let mut long = response(BYTES);
            let _ = sender.send(chunk(&mut long).await);
            pending::<()>().await;
        });
        let chunk = receiver.await.unwrap();
        let ended = timeout(LATER, reset).await;
        assert!(ended.unwrap().is_err());
        if kept {
            let unread = timeout(LATER, watchdog.must_close()).await;
            assert!(unread.is_ok());
        } else {
            drop(chunk);
            wait_until_ended(&watchdog).await;
            assert!(poll!(pin!(watchdog.must_close())).is_pending());
        }
    }
}

#[tokio::test]
async fn a_stalled_etcd_stream_loses_its_connection_and_is_not_reset() {
    for is_memory_short in [true, false] {
        let (watchdog, budget) =
            (Watchdog::new(if is_memory_short { 2 * LATER } else { SOON }), Budget::of_size(10 * BYTES));
        let (alive, mut reset) = oneshot::channel::<()>();
        let (own, (stall, stalled)) = (budget.clone(), oneshot::channel());
        watchdog.stream_executor().execute(async move {
            let mut watch = ResponseBody::for_etcd_stream(pages(&[BYTES]), &own);
            let _held = (alive, chunk(&mut watch).await);
            stall.send(()).unwrap();
            pending::<()>().await;
        });
        stalled.await.unwrap();
        if is_memory_short {
            budget.evict_stalled_at(Class::Events, Instant::now() + LATER);
        }
        timeout(LATER, watchdog.must_close()).await.unwrap();
        assert!(poll!(&mut reset).is_pending());
    }
}

#[tokio::test]
async fn a_watch_message_keeps_its_reservation_and_returns_the_excess() {
    let (watchdog, budget) = (Watchdog::new(LATER), Budget::of_size(6 * BYTES));
    let size = MessageSize { bytes: BYTES, expansion: MessageSize::BINARY };
    let served = watchdog.serve(async {
        let mut watch = ResponseBody::new(pages(&[BYTES]), &budget, ResponseKind::Watch).unwrap();
        budget.wait_for_events(size).await.pass_to_next_frame();
        // Without its reservation, the message would end the stream.
        let others = budget.reserve_anyway(Class::Events, 100 * BYTES);
        let held = chunk(&mut watch).await;
        assert_eq!(budget.reserved(Class::Events), 101 * BYTES + OVERHEAD_BYTES);
        drop((held, watch, others));
    });
    served.await.unwrap();
    assert_eq!(budget.reserved(Class::Events), 0);
}
