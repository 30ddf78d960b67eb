use super::*;
use http::Response;
use http_body_util::{BodyExt, Empty, Full, StreamBody};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use std::convert::Infallible;
use std::time::Duration;
use tokio::io::{AsyncWriteExt, duplex};
use tokio::sync::mpsc;
use tokio::time::timeout;

const LONG: Duration = Duration::from_secs(60);

/// A body that never arrives.
struct NeverSent;
impl Body for NeverSent {
    type Data = Bytes;
    type Error = Infallible;
    fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Pending
    }
}

fn later() -> Instant {
    Instant::now() + LONG
}

fn metered<B: Body>(body: B, capacity: Option<Arc<Reservation>>, until: Instant) -> Metered<B> {
    Metered::request(Request::new(body), capacity, until).into_body()
}

#[tokio::test]
async fn bodies_hold_capacity_until_their_requests_complete() {
    let budget = Budget::of_size(3 * OVERHEAD_BYTES);
    let first = budget.reserve_request().unwrap();
    let body = Full::new(Bytes::from(vec![0; OVERHEAD_BYTES]));
    let whole = metered(body.clone(), Some(first.clone()), later());
    let held = whole.collect().await.unwrap();
    let second = budget.reserve_request().unwrap();
    assert!(budget.reserve_request().is_none(), "all capacity is reserved");
    let rejected = metered(body, Some(second), later()).collect().await;
    let error = ApiError::from_status(&rejected.unwrap_err()).unwrap();
    assert_eq!(error.code, ErrorCode::Overloaded);
    drop((first, held));
    assert_eq!(budget.reserved(Class::Requests), 0);
}

#[tokio::test]
async fn a_body_that_does_not_come_in_time_is_an_error() {
    let until = Instant::now() + Duration::from_millis(20);
    let timed_out = metered(NeverSent, None, until).collect().await;
    let error = ApiError::from_status(&timed_out.unwrap_err()).unwrap();
    assert_eq!(error.code, ErrorCode::BadRequest);
}

/// The client's behaviour while the node reads the body.
#[derive(Debug)]
enum ClientAction {
    /// Sends these bytes and waits.
    Sends(Vec<u8>),
    /// Sends these bytes and closes the connection.
    Closes(Vec<u8>),
    /// Sends nothing more, not even responses to HTTP/2 pings.
    Hangs,
}

/// Sends a request to hyper in two parts over a real connection, and returns the body as the node reads it.
async fn received(first_part: &[u8], action: ClientAction) -> Result<Bytes, tonic::Status> {
    let (mut client, server) = duplex(64 << 10);
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let service = service_fn(move |request: Request<Incoming>| {
        let sender = sender.clone();
        async move {
            sender.send(None).unwrap();
            let body = Metered::request(request, None, later()).into_body();
            let body = body.collect().await.map(|body| body.to_bytes());
            sender.send(Some(body)).unwrap();
            Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
        }
    });
    let keep_alive = match action {
        ClientAction::Hangs => Duration::from_millis(20),
        _ => LONG,
    };
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http2().timer(TokioTimer::new()).keep_alive_interval(keep_alive).keep_alive_timeout(keep_alive);
    let serving = tokio::spawn(async move {
        let _ = builder.serve_connection(TokioIo::new(server), service).await;
    });
    client.write_all(first_part).await.unwrap();
    let started = timeout(LONG, receiver.recv()).await.unwrap().unwrap();
    assert!(started.is_none());
    let client = match action {
        ClientAction::Sends(rest) => {
            client.write_all(&rest).await.unwrap();
            Some(client)
        }
        ClientAction::Closes(rest) => {
            client.write_all(&rest).await.unwrap();
            drop(client);
            None
        }
        ClientAction::Hangs => Some(client),
    };
    let body = timeout(LONG, receiver.recv()).await.unwrap().unwrap();
    serving.abort();
    drop(client);
    body.unwrap()
}

/// Asserts that the body is reported as truncated (BODY-1).
#[track_caller]
fn assert_truncated(case: &str, body: Result<Bytes, tonic::Status>) {
    let Err(status) = body else {
        panic!("BODY-1: {case}: {body:?} was accepted as complete");
    };
    let error = ApiError::from_status(&status).expect(case);
    assert_eq!(error.code, ErrorCode::BadRequest, "{case}: {error}");
}

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = u8::try_from(payload.len()).unwrap();
    let header = [0, 0, length, kind, flags, 0, 0, 0, stream];
    [&header[..], payload].concat()
}

/// Returns the bytes of an HTTP/2 connection whose first request has sent "half" of its body.
fn half_an_upload(content_length: Option<&str>) -> Vec<u8> {
    // POST / over http: entries of HPACK's static table.
    let mut headers = vec![0x83, 0x84, 0x86];
    if let Some(length) = content_length {
        headers.extend([0x0f, 0x0d, u8::try_from(length.len()).unwrap()]);
        headers.extend(length.as_bytes());
    }
    [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(4, 0, 0, &[]),
        frame(HEADERS, 4, 1, &headers),
        frame(DATA, 0, 1, b"half"),
    ]
    .concat()
}

#[tokio::test]
async fn body_1_a_truncated_http_2_upload_is_rejected() {
    let reset = |code| frame(RST_STREAM, 0, 1, &[0, 0, 0, code]);
    for length in [None, Some("10")] {
        for action in [
            // Reset with NO_ERROR, as proxies do when their client disconnects, and with CANCEL.
            ClientAction::Sends(reset(0)),
            ClientAction::Sends(reset(8)),
            ClientAction::Closes(Vec::new()),
            ClientAction::Closes(frame(GOAWAY, 0, 0, &[0; 8])),
            ClientAction::Hangs,
        ] {
            let case = format!("{length:?}, {action:?}");
            assert_truncated(&case, received(&half_an_upload(length), action).await);
        }
        let rest = frame(DATA, END_STREAM, 1, b" whole");
        let whole = received(&half_an_upload(length), ClientAction::Sends(rest)).await;
        assert_eq!(whole.unwrap(), "half whole");
    }
}

/// hyper reports each of the cases above as an error, so they do not reach this check.
#[tokio::test]
async fn body_1_an_http_2_body_that_ends_without_its_flag_is_rejected() {
    let frames = futures::stream::iter([Ok::<_, Infallible>(Frame::data(Bytes::from("half")))]);
    let request = Request::builder().version(Version::HTTP_2).body(StreamBody::new(frames)).unwrap();
    let body = Metered::request(request, None, later()).into_body().collect().await;
    assert_truncated("no END_STREAM", body.map(|body| body.to_bytes()));
}

#[tokio::test]
async fn body_1_a_truncated_http_1_upload_is_rejected() {
    for (headers, half, rest) in [
        ("content-length: 10", "half", " whole"),
        ("transfer-encoding: chunked", "4\r\nhalf\r\n", "6\r\n whole\r\n0\r\n\r\n"),
    ] {
        let first_part = format!("POST / HTTP/1.1\r\nhost: a\r\n{headers}\r\n\r\n{half}");
        let first_part = first_part.as_bytes();
        assert_truncated(headers, received(first_part, ClientAction::Closes(Vec::new())).await);
        let rest = ClientAction::Sends(rest.as_bytes().to_vec());
        assert_eq!(received(first_part, rest).await.unwrap(), "half whole");
    }
}

#[test]
fn a_buffer_keeps_its_capacity_while_it_is_resized() {
    let (budget, mut buffer) = (Budget::of_size(OVERHEAD_BYTES + 20_000), None);
    let mut resize = |bytes| budget.cover_buffer(&mut buffer, bytes);
    assert!(resize(10_000) && resize(20_000));
    // Other holders may overfill the class, and a new reservation would then fail.
    let _others = budget.reserve_anyway(Class::Requests, 50_000);
    assert!(resize(20_000) && resize(15_000));
    assert_eq!(budget.reserved(Class::Requests), OVERHEAD_BYTES + 65_000);
    assert!(!resize(16_000));
    assert_eq!(budget.reserved(Class::Requests), 50_000);
}
