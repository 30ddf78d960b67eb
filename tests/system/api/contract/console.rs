//! Tests the console: the cluster page, its JSON documents and its event stream.

use super::*;
use crate::support::await_json;
use nix::sys::signal::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A stream of server-sent events, opened as a browser would open it.
struct Events {
    stream: TcpStream,
    text: String,
}

impl Events {
    async fn open(node: &Node) -> Events {
        let mut stream = TcpStream::connect(node.rest()).await.unwrap();
        let request =
            format!("GET /v1/cluster/events HTTP/1.1\r\nhost: {}\r\naccept: text/event-stream\r\n\r\n", node.rest());
        stream.write_all(request.as_bytes()).await.unwrap();
        Events { stream, text: String::new() }
    }

    /// Reads until `count` events called `name` have arrived, and returns all text received so far. Returns `None` if
    /// the stream closes first.
    async fn wait_for(&mut self, name: &str, count: usize) -> Option<&str> {
        let event = format!("event: {name}\n");
        while self.text.matches(&event).count() < count {
            let mut bytes = vec![0; 64 << 10];
            let read = tokio::time::timeout(TIMEOUT, self.stream.read(&mut bytes));
            match read.await.expect("an event should arrive every second") {
                Ok(0) | Err(_) => return None,
                Ok(read) => self.text += &String::from_utf8_lossy(&bytes[..read]),
            }
        }
        Some(&self.text)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_and_the_manual_are_served() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let get = async |path, headers: &[(&str, &str)]| call(node, Method::GET, path, headers, b"").await;
    let redirect = get("/", &[]).await;
    assert_eq!((redirect.status.as_u16(), &redirect.headers["location"]), (307, &"/cluster".parse().unwrap()));
    let page = get("/cluster", &[]).await;
    assert!(page.body.starts_with(b"<!doctype html>"), "{page:?}");
    let compressed = get("/cluster", &[("accept-encoding", "gzip")]).await;
    assert_eq!(compressed.headers["content-encoding"], "gzip");
    assert!(compressed.body.len() < page.body.len() / 2);
    let runbook = get("/docs/runbooks/lost-node.md", &[]).await;
    assert!(runbook.body.starts_with(b"# "), "{runbook:?}");
    assert_error(&get("/docs/../Cargo.toml", &[]).await, 404, "NOT_FOUND");
    assert_error(&get("/v1/cluster/history?window=2h", &[]).await, 400, "BAD_REQUEST");
}

/// A node reports on all members, and retains its metrics history after its gatewayd is killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_shows_all_nodes_and_survives_a_gateway_restart() {
    let testbed = crate::support::healthy_three().await;
    let node = &testbed.cluster.nodes[0];
    for number in 0..30 {
        let put = node.client().put(&format!("orders%2F{number}"), b"paid").await;
        assert_eq!(put.unwrap().status, 200);
    }
    let all_reported = |overview: &Value| {
        let nodes = overview["nodes"].as_array().unwrap();
        let count = |node: &Value, list: &str| node[list].as_array().unwrap().len();
        nodes.len() == 3 && nodes.iter().all(|node| count(node, "daemons") == 3 && count(node, "threads") >= 3)
    };
    let first = await_json(node, "/v1/cluster/overview", all_reported).await;
    assert_eq!(first["verdict"], "healthy", "{first}");
    assert_eq!(first["spare"]["nodes"], 1, "{first}");
    assert_eq!(first["links"].as_array().unwrap().len(), 6);
    // The first sample is complete within ten seconds.
    let writes = |history: &Value| {
        let points = history["points"].as_array().unwrap().iter();
        let counts = points.flat_map(|point| point["write_counts"].as_array().unwrap());
        counts.map(|count| count.as_u64().unwrap()).sum::<u64>()
    };
    let await_history = async || await_json(node, "/v1/cluster/history", |history| writes(history) >= 30).await;
    await_history().await;
    let mut events = Events::open(node).await;
    events.wait_for("overview", 2).await.expect("the event stream should stay open");
    let killed = node.signal_daemon("gatewayd", Signal::SIGKILL);
    assert!(killed.is_some());
    assert!(events.wait_for("overview", 99).await.is_none(), "the stream should close when gatewayd is killed");
    let again = await_json(node, "/v1/cluster/overview", all_reported).await;
    assert_eq!(again["verdict"], "healthy", "{again}");
    await_history().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_accepts_64_viewers_and_closes_their_streams_on_shutdown() {
    let mut testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let mut viewers = Vec::new();
    for _ in 0..64 {
        let mut events = Events::open(node).await;
        let text = events.wait_for("overview", 1).await.expect("the event stream should stay open");
        assert!(text.contains("event: history\n"), "{text}");
        viewers.push(events);
    }
    let full = call(node, Method::GET, "/v1/cluster/events", &[], b"").await;
    assert_error(&full, 429, "OVERLOADED");
    drop(viewers.pop());
    let start = tokio::time::Instant::now();
    testbed.cluster.nodes[0].signal(Signal::SIGTERM);
    assert!(viewers[0].wait_for("overview", 999).await.is_none());
    // gatewayd would give a request that is still in flight three seconds to finish.
    assert!(start.elapsed() < Duration::from_secs(3), "open event streams delayed the shutdown");
    assert_eq!(testbed.cluster.nodes[0].await_exit(TIMEOUT).unwrap(), Some(0));
}
