use super::*;
use crate::daemons::tests::gateway;
use crate::router::Router;
use crate::service::kv::KvService;
use axum::routing::post;
use mareedb_config::Config;
use mareedb_ipc::once::Sessions;
use mareedb_ipc::testing::NodeInProcess;
use std::net::SocketAddr;
use tokio::io::AsyncWriteExt;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Starts a gRPC server. Returns its address, its stop signal and its task.
async fn serve_port(node: &NodeInProcess, routes: axum::Router) -> (SocketAddr, watch::Sender<bool>, JoinHandle<()>) {
    let pump = gateway(node);
    let (calls, peers) = (pump.calls.clone(), pump.peers.clone());
    let (stop, stopping) = watch::channel(false);
    let router = Router::new(calls, peers.clone(), Sessions::new(), Config::default());
    let context = ServerContext {
        blocked: watch_blocked(&router),
        kv: KvService::new(router.clone()),
        router,
        peers,
        workers: Arc::new(crate::workers::Workers::on_this_thread()),
        stop: stopping,
        clients: Arc::default(),
    };
    context.router.offer_policy(&bytes::Bytes::new());
    context.router.access.confirm(Instant::now());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let gate = Gate::new(middleware::Api::Grpc(routes), context.router.clone());
    let serving = tokio::spawn(serve(context, listener, gate));
    (addr, stop, serving)
}

/// The server has no routes, so any call that reaches hyper fails with UNIMPLEMENTED.
#[tokio::test]
async fn from_the_second_request_on_keys_are_served_without_hyper() {
    use mareedb_api::v1::{GetRequest, kv_client::KvClient};
    let node = NodeInProcess::small("{}");
    let (addr, _stop, _serving) = serve_port(&node, axum::Router::new()).await;
    let mut client = KvClient::connect(format!("http://{addr}")).await.unwrap();
    let mut codes = Vec::new();
    for _ in 0..4 {
        let get = GetRequest { key: "key".into(), timeout_ms: 1, ..GetRequest::default() };
        codes.push(client.get(get).await.unwrap_err().code());
    }
    // The node has not joined a cluster yet.
    assert_eq!(codes[2..], [tonic::Code::Unavailable; 2], "{codes:?}");
}

/// Simulates a node that was busy for longer than the deadlines of a client's calls.
#[tokio::test]
async fn calls_that_are_cancelled_together_leave_the_connection_open() {
    let node = NodeInProcess::small("{}");
    let (addr, _stop, _serving) = serve_port(&node, axum::Router::new()).await;
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        let len = u8::try_from(payload.len()).unwrap();
        [&[0, 0, len, kind, flags, 0, 0, 0, stream], payload].concat()
    };
    let mut sent = [&PREFACE[..], &frame(4, 0, 0, &[])].concat();
    for stream in (1..100).step_by(2) {
        // Send HEADERS for `POST /`, followed by RST_STREAM with CANCEL.
        sent.extend(frame(1, 4, stream, &[0x83, 0x86, 0x84]));
        sent.extend(frame(3, 0, stream, &[0, 0, 0, 8]));
    }
    sent.extend(frame(6, 0, 0, b"is there"));
    let mut connection = TcpStream::connect(addr).await.unwrap();
    connection.write_all(&sent).await.unwrap();
    loop {
        let mut head = [0; 9];
        connection.read_exact(&mut head).await.unwrap();
        let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
        connection.read_exact(&mut payload).await.unwrap();
        assert_ne!(head[3], 7, "GOAWAY: {payload:?}");
        if payload == b"is there" {
            break;
        }
    }
}

/// Simulates a client that sends the entire request before reading, as Python's does.
#[tokio::test]
async fn upload_rejected_before_its_body_still_gets_the_response() {
    let node = NodeInProcess::small("{}");
    let (addr, _stop, _serving) = serve_port(&node, axum::Router::new()).await;
    let mut connection = TcpStream::connect(addr).await.unwrap();
    let head = b"PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 8000000\r\n\r\n";
    connection.write_all(head).await.unwrap();
    connection.readable().await.unwrap();
    connection.write_all(&vec![0; 8_000_000]).await.unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 415"), "{response}");
}

#[tokio::test]
async fn a_stop_waits_for_requests_and_not_for_idle_connections() {
    let node = NodeInProcess::small("{}");
    let routes = axum::Router::new().route("/", post(async |body: String| body));
    let (addr, stop, serving) = serve_port(&node, routes).await;
    let connect = async |bytes: &[u8]| {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream
    };
    let mut upload =
        connect(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-type: application/grpc\r\ncontent-length: 5\r\n\r\nwh").await;
    let mut peer = connect(MAGIC).await;
    let settings = [&PREFACE[..], &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat();
    // The last client never responds, not even to the ping of an HTTP/2 graceful shutdown.
    let silent: [&[u8]; 4] = [b"", b"GET", b"GET / HTTP/1.1\r\n", &settings];
    let mut connections = Vec::new();
    for bytes in silent {
        connections.push(connect(bytes).await);
    }
    // Once the last connection has been accepted, so have all the others.
    let mut first = [0];
    connections[3].read_exact(&mut first).await.unwrap();
    let stopped = Instant::now();
    stop.send_replace(true);
    for (mut connection, bytes) in connections.into_iter().zip(silent) {
        // Expect EOF, or a reset if the server left data unread.
        let _ = connection.read_to_end(&mut Vec::new()).await;
        assert!(stopped.elapsed() < STOP_LIMIT, "shutdown waited for {bytes:?}");
    }
    assert!(!serving.is_finished());
    let mut end = [0];
    let ended = timeout(IDLE_LIMIT, peer.read(&mut end)).await;
    assert!(ended.is_err(), "peer streams must stay open during an upload: {ended:?}");
    upload.write_all(b"ole").await.unwrap();
    let mut response = String::new();
    upload.read_to_string(&mut response).await.unwrap();
    assert!(response.ends_with("\r\n\r\nwhole"), "{response}");
    serving.await.unwrap();
    // Expect EOF or a reset.
    assert!(matches!(peer.read(&mut end).await, Ok(0) | Err(_)));
    assert!(stopped.elapsed() < STOP_LIMIT);
}
