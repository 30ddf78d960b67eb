use super::body::*;
use super::capacity::*;
use super::client::*;
use super::watchdog::*;
use super::*;
use crate::limits::byte_budget::{ByteBudget, OVERHEAD_BYTES};
use axum::body::Body;
use bytes::Bytes;
use futures::poll;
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
/// Several full chunks and a short final one.
const BYTES: usize = 3 * PIECE_BYTES + 100;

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
fn budget_for(bytes: usize) -> Arc<ByteBudget> {
    ByteBudget::new(bytes + OVERHEAD_BYTES)
}

fn answer(bytes: usize) -> AnswerBody {
    AnswerBody::with_capacity(body(bytes), &budget_for(bytes), AnswerKind::Read).unwrap()
}

async fn piece(answer: &mut AnswerBody) -> Bytes {
    let frame = answer.frame().await.unwrap().unwrap();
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
async fn an_answer_takes_capacity_until_its_last_piece_is_written() {
    let budget = budget_for(BYTES);
    let with_capacity = |kind| AnswerBody::with_capacity(body(BYTES), &budget, kind);
    let mut first = with_capacity(AnswerKind::Read).unwrap();
    assert_eq!(first.size_hint().exact(), Some(BYTES as u64));
    let mut pieces = Vec::new();
    for _ in 0..BYTES.div_ceil(PIECE_BYTES) {
        pieces.push(piece(&mut first).await);
    }
    assert!(pieces.iter().all(|piece| piece.len() <= PIECE_BYTES));
    let whole: Vec<u8> = pieces.iter().flatten().copied().collect();
    assert_eq!(whole, vec![7; BYTES]);
    // The end of the stream is sent only after all chunks are written.
    assert!(!first.is_end_stream());
    assert!(poll!(first.frame()).is_pending());
    pieces.truncate(1);
    assert!(poll!(first.frame()).is_pending());
    assert!(budget.is_full(BYTES));
    assert!(with_capacity(AnswerKind::Read).is_none());
    let status_answer = with_capacity(AnswerKind::Status);
    assert!(status_answer.is_some() && with_capacity(AnswerKind::Status).is_none());
    let outcome = with_capacity(AnswerKind::Written);
    assert!(outcome.is_some());
    drop((status_answer, outcome, pieces));
    assert!(first.frame().await.is_none());
    assert!(!budget.is_full(BYTES));
    drop(first);
    assert!(with_capacity(AnswerKind::Read).is_some());
}

#[tokio::test]
async fn a_short_answer_ends_with_its_piece() {
    let mut short = answer(PIECE_BYTES);
    let _held = piece(&mut short).await;
    assert!(short.is_end_stream());
    assert!(short.frame().await.is_none());
}

#[tokio::test]
async fn over_http_1_pieces_are_larger() {
    let watchdog = Watchdog::new(LATER);
    let first = watchdog.serve(async {
        let mut long = answer(HTTP1_PIECE_BYTES + 1);
        piece(&mut long).await.len()
    });
    assert_eq!(first.await, Some(HTTP1_PIECE_BYTES));
}

#[test]
fn large_answers_that_nobody_reads_leave_capacity_for_small_ones() {
    const LARGE: usize = 256 << 10;
    let budget = ByteBudget::new(20 * LARGE);
    let with_capacity = |bytes, kind| AnswerBody::with_capacity(body(bytes), &budget, kind);
    // Each response belongs to a different connection.
    let large = std::iter::from_fn(|| with_capacity(LARGE, AnswerKind::Read));
    let large: Vec<_> = large.take(100).collect();
    assert_eq!(large.len(), 19);
    assert!(budget.is_full(LARGE));
    let small = std::iter::from_fn(|| with_capacity(1, AnswerKind::Read));
    let small: Vec<_> = small.take(10_000).collect();
    assert!((500..10_000).contains(&small.len()), "{}", small.len());
    // Status responses still fit.
    assert!(with_capacity(LARGE, AnswerKind::Status).is_some());
}

#[test]
fn a_connection_takes_no_more_than_its_share_but_for_one_answer() {
    let budget = ByteBudget::new(8 * SHARES * (BYTES + OVERHEAD_BYTES));
    let watchdogs = [Watchdog::new(LATER), Watchdog::new(LATER)];
    let with_capacity = |at: usize, bytes, kind| {
        let client = Client::stream(watchdogs[at].connection.clone());
        CLIENT.sync_scope(client, || AnswerBody::with_capacity(body(bytes), &budget, kind))
    };
    let mut share: Vec<_> = std::iter::from_fn(|| with_capacity(0, BYTES, AnswerKind::Read)).take(100).collect();
    assert_eq!(share.len(), 8);
    assert!(with_capacity(0, 1, AnswerKind::Read).is_none());
    assert!(with_capacity(0, 1, AnswerKind::Status).is_none());
    assert!(with_capacity(0, BYTES, AnswerKind::Written).is_some());
    assert!(with_capacity(1, BYTES, AnswerKind::Read).is_some());
    share.pop();
    assert!(with_capacity(0, BYTES, AnswerKind::Read).is_some());
    share.clear();
    // A single response may exceed the share.
    assert!(with_capacity(0, 9 * (BYTES + OVERHEAD_BYTES), AnswerKind::Read).is_some());
}

#[tokio::test]
async fn an_answer_of_unknown_length_ends_with_an_error_without_capacity() {
    let three = || pages(&[BYTES, BYTES, BYTES]);
    let budget = budget_for(BYTES);
    // Writing a page releases its capacity for the next one.
    let mut quick = AnswerBody::with_capacity(three(), &budget, AnswerKind::Read).unwrap();
    for _ in 0..3 * BYTES.div_ceil(PIECE_BYTES) {
        drop(piece(&mut quick).await);
    }
    assert!(quick.frame().await.is_none());
    assert_eq!(budget.refusals(), 0);
    let mut slow = AnswerBody::with_capacity(three(), &budget, AnswerKind::Read).unwrap();
    let mut pieces = Vec::new();
    for _ in 0..BYTES.div_ceil(PIECE_BYTES) {
        pieces.push(piece(&mut slow).await);
    }
    // The second page does not fit while the first is held.
    assert!(poll!(slow.frame()).is_pending());
    assert_eq!(budget.refusals(), 1);
    assert!(AnswerBody::with_capacity(body(BYTES), &budget, AnswerKind::Read).is_none());
    assert_eq!(budget.refusals(), 2, "REST rejections are counted too");
    drop(pieces);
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
    let capacity = wait_for_capacity(&budget, BYTES, later).await;
    assert!(capacity.is_some());
    let late = wait_for_capacity(&budget, BYTES, Instant::now());
    assert!(late.await.is_none());
    let mut waits = pin!(wait_for_capacity(&budget, BYTES, later));
    assert!(poll!(waits.as_mut()).is_pending());
    drop(capacity);
    assert!(waits.await.is_some());
    assert_eq!(budget.refusals(), 0, "no response existed yet, so none was rejected");
}

#[tokio::test]
async fn a_connection_whose_answer_is_not_read_is_given_up() {
    let watchdog = Watchdog::new(SOON);
    let served = watchdog.serve(async {
        let mut answer = answer(BYTES);
        let _held = piece(&mut answer).await;
        pending::<()>().await;
    });
    assert_eq!(served.await, None);
    // A client with nothing to read does not time out.
    let watchdog = Watchdog::new(Duration::ZERO);
    let mut waits = Box::pin(watchdog.serve(async {
        let mut answer = answer(BYTES);
        drop(piece(&mut answer).await);
        pending::<()>().await;
    }));
    assert!(poll!(waits.as_mut()).is_pending());
}

#[tokio::test]
async fn each_piece_that_is_written_gives_a_slow_client_the_whole_limit_again() {
    let pieces = UnwrittenPieces::default();
    pieces.on_given();
    let before = pieces.stalled_since().unwrap();
    after(before);
    pieces.on_given();
    assert_eq!(pieces.stalled_since(), Some(before), "only reading by the client extends the deadline");
    pieces.on_written();
    assert!(pieces.stalled_since().unwrap() > before);
    pieces.on_written();
    assert_eq!(pieces.stalled_since(), None);
}

#[tokio::test]
async fn a_stream_is_not_late_while_its_connection_makes_progress() {
    let watchdog = Watchdog::new(LATER);
    let mut long = answer(BYTES);
    let (before, later, last_progress) = on_stream(&watchdog, async {
        let _held = piece(&mut long).await;
        let late = || CLIENT.with(|client| client.late_at(LATER)).unwrap();
        let before = late();
        after(Instant::now());
        // Another stream makes progress.
        on_stream(&watchdog, async {
            let mut long = answer(BYTES);
            drop(piece(&mut long).await);
        })
        .await;
        (before, late(), watchdog.connection.unwritten.last_progress())
    })
    .await;
    assert!(later > before);
    assert_eq!(later, last_progress + LATER);
    // The extension is bounded.
    let stream = Instant::now();
    let most = stream + LIMIT_FACTOR * LATER;
    assert_eq!(late_at(stream, stream + 2 * LATER, LATER), stream + 3 * LATER);
    assert_eq!(late_at(stream, stream + 9 * LATER, LATER), most);
}

#[tokio::test]
async fn a_short_answer_that_is_not_read_ends_the_connection_and_costs_its_stream_nothing() {
    for limit in [SOON, LATER] {
        let watchdog = Watchdog::new(limit);
        let (give, given) = oneshot::channel();
        watchdog.stream_executor().execute(async move {
            let mut short = answer(10);
            let _ = give.send(piece(&mut short).await);
        });
        let piece = given.await.unwrap();
        // The chunk holds the second reference, so the stream's task has finished.
        assert_eq!(Arc::strong_count(&watchdog.connection), 2);
        if limit == SOON {
            let connection = timeout(LATER, watchdog.serve(pending::<()>()));
            assert_eq!(connection.await, Ok(None));
        } else {
            assert!(watchdog.connection.unwritten.stalled_since().is_some());
            drop(piece);
            assert_eq!(watchdog.connection.unwritten.stalled_since(), None);
        }
    }
}

#[tokio::test]
async fn a_short_answer_counts_for_its_connection_once_it_is_passed_on() {
    let watchdog = Watchdog::new(LATER);
    let _held = on_stream(&watchdog, async {
        let mut short = AnswerBody::with_capacity(pages(&[10]), &budget_for(10), AnswerKind::Read).unwrap();
        let held = piece(&mut short).await;
        assert_eq!(watchdog.connection.unwritten.stalled_since(), None);
        assert!(short.frame().await.is_none());
        held
    })
    .await;
    assert!(watchdog.connection.unwritten.stalled_since().is_some());
}

#[tokio::test]
async fn a_short_answer_behind_a_shut_window_is_given_up_alone() {
    let watchdog = Watchdog::new(SOON);
    let before = watchdog.connection.unwritten.last_progress();
    let (alive, reset) = oneshot::channel::<()>();
    watchdog.stream_executor().execute(async move {
        let _alive = alive;
        let mut short = answer(10);
        let _held = piece(&mut short).await;
        pending::<()>().await;
    });
    let ended = timeout(LATER, reset).await;
    assert!(ended.unwrap().is_err());
    wait_until_ended(&watchdog).await;
    assert_eq!(watchdog.connection.unwritten.stalled_since(), None);
    assert_eq!(watchdog.connection.unwritten.last_progress(), before, "a reset does not count as progress");
}

#[tokio::test]
async fn a_connection_is_closed_when_a_reset_does_not_free_the_answer() {
    for kept in [true, false] {
        let watchdog = Watchdog::new(SOON);
        let (give, given) = oneshot::channel();
        let (alive, reset) = oneshot::channel::<()>();
        watchdog.stream_executor().execute(async move {
            let _alive = alive;
            let mut long = answer(BYTES);
            let _ = give.send(piece(&mut long).await);
            pending::<()>().await;
        });
        let piece = given.await.unwrap();
        let ended = timeout(LATER, reset).await;
        assert!(ended.unwrap().is_err());
        if kept {
            let unread = timeout(LATER, watchdog.unread_answer()).await;
            assert!(unread.is_ok());
        } else {
            drop(piece);
            wait_until_ended(&watchdog).await;
            assert!(poll!(pin!(watchdog.unread_answer())).is_pending());
        }
    }
}
