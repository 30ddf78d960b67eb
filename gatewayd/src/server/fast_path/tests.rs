use super::calls::Response;
use super::connection::HELD_MAX;
use super::streams::{RAPID_RESETS_MAX, append_chunk};
use super::*;
use crate::etcd::UnaryBody;
use crate::limits::memory::{CALL_LEVEL, Class};
use crate::limits::responses::Watchdog;
use crate::router::tests::TestNode;
use bytes::BufMut;
use frames::{flag, kind};
use futures::FutureExt;
use mareedb_config::Config;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, copy, sink};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::unconstrained;
use tokio::time::timeout;

fn local() -> Arc<Client> {
    Arc::new(Client::local(crate::auth::Transport::Plain))
}

/// Returns the frames of immediately cancelled calls. If `has_responses` is set, each is followed by a call that
/// completes.
fn cancelled(calls: usize, has_responses: bool) -> BytesMut {
    let mut block = BytesMut::from(&b"\x83\x86"[..]);
    headers::put_field(&mut block, b":path", b"/mareedb.v1.Kv/Put");
    headers::put_field(&mut block, b"content-type", b"application/grpc");
    let mut out = BytesMut::new();
    let mut streams = (1..).step_by(2);
    for _ in 0..calls {
        let stream = streams.next().unwrap();
        frames::put(&mut out, kind::HEADERS, flag::END_HEADERS, stream, &block);
        frames::put(&mut out, kind::RST_STREAM, 0, stream, &[0, 0, 0, 8]);
        if has_responses {
            let stream = streams.next().unwrap();
            frames::put(&mut out, kind::HEADERS, flag::END_HEADERS, stream, &block);
            // A put without a key is rejected without needing a quorum.
            frames::put(&mut out, kind::DATA, flag::END_STREAM, stream, &[0; 5]);
        }
    }
    out
}

/// Serves a client that sends `bytes` and then closes its side, and returns the connection's result.
async fn serve(kv: Arc<KvService>, bytes: BytesMut) -> io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let client = TcpStream::connect(listener.local_addr()?).await?;
    let (mut reader, mut writer) = client.into_split();
    let (socket, _) = listener.accept().await?;
    let (near, _hyper) = relay::pipe();
    let limit = Duration::from_secs(10);
    let responses = Watchdog::new(limit).connection();
    let served = ClientSocket::new(kv, None, local(), Box::new(socket), near, responses).run();
    let sent = async {
        // The write fails if the server closes the connection first.
        let _ = writer.write_all(&bytes).await;
        let _ = writer.shutdown().await;
    };
    let mut unused = sink();
    tokio::join!(served, sent, copy(&mut reader, &mut unused)).0
}

#[tokio::test]
async fn client_is_disconnected_only_if_it_cancels_every_call() {
    let node = TestNode::new(Config::default());
    // Within one read, calls count only up to the connection's stream limit.
    let calls = 5 * RAPID_RESETS_MAX;
    let error = serve(node.services.kv.clone(), cancelled(calls, false)).await;
    let error = error.unwrap_err().to_string();
    assert!(error.contains("cancelled too many calls"), "{error}");
    let completed = serve(node.services.kv.clone(), cancelled(calls, true)).await;
    completed.unwrap();
}

/// Returns the server socket, the client socket and hyper's end of the pipe. The kernel buffers towards the client have
/// `buffer` bytes.
async fn connect(kv: Arc<KvService>, buffer: u32) -> (ClientSocket, TcpStream, relay::HyperEnd) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpSocket::new_v4().unwrap();
    client.set_recv_buffer_size(buffer).unwrap();
    let client = client.connect(listener.local_addr().unwrap()).await.unwrap();
    let (socket, _) = listener.accept().await.unwrap();
    SockRef::from(&socket).set_send_buffer_size(buffer as usize).unwrap();
    let (near, hyper) = relay::pipe();
    let responses = Watchdog::new(Duration::from_secs(60)).connection();
    (ClientSocket::new(kv, None, local(), Box::new(socket), near, responses), client, hyper)
}

/// The byte budget accounts only for the message's own bytes.
#[tokio::test]
async fn incomplete_message_does_not_pin_the_receive_buffer() {
    let node = TestNode::new(Config::default());
    let (mut socket, _client, _hyper) = connect(node.services.kv.clone(), 64 << 10).await;
    let received = &mut socket.connection.from_client;
    received.reserve(READ_BYTES_MAX);
    let begin = cancelled(1, false);
    received.extend_from_slice(&begin[..begin.len() - frames::HEADER_BYTES - 4]);
    frames::put(received, kind::DATA, 0, 1, &[0; 5]);
    assert!(socket.process_events().unwrap());
    assert_eq!(socket.incoming[&1].body.len(), 5);
    let received = &mut socket.connection.from_client;
    assert!(received.try_reclaim(READ_BYTES_MAX), "the receive buffer is still referenced");
}

#[test]
fn body_buffer_grows_with_the_received_bytes_up_to_the_declared_size() {
    let mut message = vec![0_u8, 0, 1, 0, 0];
    message.resize(5 + (1 << 16), 7);
    for chunk_bytes in [3, 1 << 10, 1 << 15] {
        let mut body = BytesMut::new();
        for chunk in message.chunks(chunk_bytes) {
            append_chunk(&mut body, chunk);
            assert!(body.capacity() <= 2 * body.len().max(4));
        }
        assert_eq!(body, message);
        assert_eq!(body.capacity(), message.len());
    }
}

/// Returns a DATA frame from hyper for stream 3.
fn hyper_data() -> BytesMut {
    let mut out = BytesMut::new();
    frames::put(&mut out, kind::DATA, 0, 3, &[0; frames::PAYLOAD_BYTES_MAX]);
    out
}

#[tokio::test]
async fn a_connection_is_closed_when_hyper_ends_in_the_middle_of_a_frame() {
    let node = TestNode::new(Config::default());
    let (socket, _client, mut hyper) = connect(node.services.kv.clone(), 64 << 10).await;
    hyper.write_all(&hyper_data()[..100]).await.unwrap();
    drop(hyper);
    let served = timeout(Duration::from_secs(10), socket.run()).await;
    served.expect("the connection should close").unwrap();
}

/// The client reads from its socket, but opens no window.
#[tokio::test]
async fn frames_that_are_held_for_a_window_are_charged_to_the_response_budget() {
    for is_exhausted in [false, true] {
        let node = TestNode::new(Config::default());
        let budget = &node.router.memory;
        let (mut socket, _client, mut hyper) = connect(node.services.kv.clone(), 1 << 20).await;
        let _sender = in_memory(&mut socket);
        let _others = budget.fill(Class::Responses, if is_exhausted { 200 } else { 0 });
        let data = hyper_data();
        let mut write_and_poll = || {
            let is_written = hyper.write_all(&data).now_or_never().is_some();
            run_until_idle(&mut socket);
            is_written
        };
        while write_and_poll() || write_and_poll() {}
        let held = socket.connection.held_bytes();
        if is_exhausted {
            assert!(held <= data.len(), "{held} bytes are not charged");
        } else {
            assert!(held > HELD_MAX && budget.reserved(Class::Responses) >= HELD_MAX, "{held}");
        }
    }
}

/// Makes the socket discard its output, and returns the source of its input.
fn in_memory(socket: &mut ClientSocket) -> DuplexStream {
    let (input, sender) = tokio::io::duplex(1 << 20);
    socket.socket = Box::new(tokio::io::join(input, sink()));
    sender
}

/// Runs the socket until it has to wait.
fn run_until_idle(socket: &mut ClientSocket) {
    assert!(unconstrained(poll_fn(|context| socket.poll(context))).now_or_never().is_none());
}

/// hyper reads nothing, as when it cannot write the response to a ping.
#[tokio::test]
async fn window_update_behind_an_upload_unblocks_hyper_within_the_budget() {
    let node = TestNode::new(Config::default());
    let budget = &node.router.memory;
    let (mut socket, _client, mut hyper) = connect(node.services.kv.clone(), 64 << 10).await;
    let mut client = in_memory(&mut socket);
    let data = hyper_data();
    while socket.connection.held_bytes() <= HELD_MAX {
        hyper.write_all(&data).now_or_never().unwrap().unwrap();
        run_until_idle(&mut socket);
    }
    let mut upload = BytesMut::from(&data.repeat(32)[..]);
    frames::put_number(&mut upload, kind::WINDOW_UPDATE, 0, 1 << 30);
    client.write_all(&upload).await.unwrap();

    let others = budget.fill(Class::Calls, CALL_LEVEL);
    run_until_idle(&mut socket);
    assert!(socket.connection.to_hyper.len() <= WAITING_MAX + data.len(), "the input is not charged");
    drop(others);
    run_until_idle(&mut socket);
    assert_eq!(socket.connection.held_bytes(), 0);
    assert!(budget.reserved(Class::Calls) >= upload.len() / 2);

    while hyper.read(&mut upload).now_or_never().is_some() {
        run_until_idle(&mut socket);
    }
    assert!(socket.read_ahead.is_empty() && socket.connection.to_hyper_max == WAITING_MAX);
}

/// Otherwise a closing connection would count as idle, and stop serving while its GOAWAY is still in transit.
#[tokio::test]
async fn streamed_response_counts_as_an_open_request_until_its_end() {
    let node = TestNode::new(Config::default());
    let (mut socket, _client, _hyper) = connect(node.services.kv.clone(), 64 << 10).await;
    let mut client = in_memory(&mut socket);
    let call = cancelled(1, false);
    let (start, reset) = call.split_at(call.len() - frames::HEADER_BYTES - 4);
    client.write_all(start).await.unwrap();
    run_until_idle(&mut socket);
    assert!(socket.incoming.remove(&1).is_some());
    socket.respond(1, Ok(Response::Etcd(UnaryBody::Streamed(Body::from(vec![0_u8; 100_000])))));
    run_until_idle(&mut socket);
    assert!(socket.connection.is_waiting(1) && socket.open.is_some());
    client.write_all(reset).await.unwrap();
    run_until_idle(&mut socket);
    assert!(socket.open.is_none());
}

/// The client keeps reading pings, so the socket itself always makes progress.
#[tokio::test]
async fn client_that_opens_no_window_for_hyper_data_is_disconnected() {
    let mut config = Config::default();
    config.limits.timeout_ms_max = 100;
    let node = TestNode::new(config);
    let (socket, mut client, mut hyper) = connect(node.services.kv.clone(), 64 << 10).await;
    let from_hyper = async {
        for _ in 0..5 {
            hyper.write_all(&hyper_data()).await.unwrap();
        }
        let mut ping = BytesMut::new();
        frames::put(&mut ping, 6, 0, 0, &[0; 8]);
        while hyper.write_all(&ping).await.is_ok() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    let mut unused = sink();
    tokio::select! {
        served = timeout(Duration::from_secs(10), socket.run()) => {
            let error = served.expect("the connection should time out").unwrap_err().to_string();
            assert!(error.contains("is not reading"), "{error}");
        }
        _ = async { tokio::join!(from_hyper, copy(&mut client, &mut unused)) } => panic!("the client and hyper finished first"),
    }
}

/// The output buffer never drains while the client reads more slowly than hyper writes.
#[tokio::test]
async fn large_response_is_not_starved_by_a_hyper_stream() {
    let node = TestNode::new(Config::default());
    let (mut socket, mut client, mut hyper) = connect(node.services.kv.clone(), 4 << 10).await;

    let mut block = BytesMut::from(&b"\x83\x86"[..]);
    headers::put_field(&mut block, b":path", b"/mareedb.v1.Kv/Get");
    headers::put_field(&mut block, b"content-type", b"application/grpc");
    let connection = &mut socket.connection;
    let request = &mut connection.from_client;
    frames::put(request, kind::HEADERS, flag::END_HEADERS, 1, &block);
    for stream in [0, 1] {
        frames::put_number(request, kind::WINDOW_UPDATE, stream, 1 << 30);
    }
    while connection.next_event().unwrap().is_some() {}
    const LARGE: usize = 200_000;
    connection.respond(1, LARGE, |out| out.put_bytes(7, LARGE));
    assert!(connection.is_waiting(1));
    let (mut from_here, mut for_client) = tokio::io::split(&mut hyper);
    let from_hyper = async {
        let data = hyper_data();
        while for_client.write_all(&data).await.is_ok() {}
    };
    let completed = async {
        let mut others = 0;
        loop {
            let mut head = [0; frames::HEADER_BYTES];
            client.read_exact(&mut head).await.unwrap();
            let header = frames::Header::parse(&head).unwrap();
            let mut payload = vec![0; header.len];
            client.read_exact(&mut payload).await.unwrap();
            if header.stream != 1 {
                others += header.len;
            } else if header.has(flag::END_STREAM) {
                return others;
            }
            assert!(others < 100 * LARGE, "the response is starved");
        }
    };
    let mut unused = sink();
    tokio::select! {
        others = completed => assert!(others < 3 * LARGE, "{others} bytes were sent ahead of the response"),
        _ = socket.run() => panic!("the connection closed early"),
        _ = async { tokio::join!(from_hyper, copy(&mut from_here, &mut unused)) } => panic!("the pipe to hyper closed early"),
    }
}
