//! Tests that a node rejects the connections and partitions that do not fit in its memory.

use super::large::{LITTLE_MEMORY, gateway_heap_mib};
use super::serving_etcd;
use crate::support::peer::identity_of;
use crate::support::{TIMEOUT, cli_at, healthy, poll_until, put_ok, test_cluster};
use mareedb_testbed::tls::{self, Protection};
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The preface of HTTP/2, followed by empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Opens a connection and sends `bytes`. Returns `None` if the node closes it instead of responding.
async fn connect(addr: SocketAddr, bytes: &[u8]) -> Option<impl Sized + use<>> {
    let protocol: &[u8] = if bytes == PREFACE { b"h2" } else { b"http/1.1" };
    let mut socket = tls::security(addr).open(&addr.to_string(), protocol).await.ok()?;
    socket.write_all(bytes).await.ok()?;
    socket.flush().await.ok()?;
    tokio::time::timeout(TIMEOUT, socket.read_u8()).await.expect("the node should respond or close").ok()?;
    Some(socket)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ram_1_idle_connections_of_every_kind_stay_within_the_memory_of_the_node() {
    for protection in [Protection::Open, Protection::Tls] {
        let testbed = serving_etcd(test_cluster(1, LITTLE_MEMORY).protected_by(protection)).await;
        let node = &testbed.cluster.nodes[0];
        // The node reads this body before it finds the key too long.
        let (key, value) = ("k".repeat(5_000), " ".repeat(200_000));
        let upload = format!("PUT /v1/kv/{key} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 200000\r\n\r\n{value}");
        let (upload, version) = (upload.as_bytes(), &b"GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n"[..]);
        let before_mib = gateway_heap_mib(node);
        for (addr, bytes) in [(node.rest(), upload), (node.etcd(), version)]
            .into_iter()
            .chain([node.rest(), node.grpc().parse().unwrap(), node.etcd()].map(|addr| (addr, PREFACE)))
        {
            // The node frees the memory of the previous connections when it notices that they are closed.
            let open = poll_until(async || {
                let mut open = Vec::new();
                while let Some(socket) = connect(addr, bytes).await {
                    open.push(socket);
                    assert!(open.len() <= 512, "RAM-1: {addr} admits too many connections");
                }
                if open.len() > 100 { Ok(open) } else { Err(format!("{addr} admits only {}", open.len())) }
            })
            .await;
            let growth_mib = gateway_heap_mib(node).saturating_sub(before_mib);
            assert!(growth_mib < 32, "{} connections to {addr} take {growth_mib} MiB", open.len());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_that_fill_the_memory_give_way_and_never_lock_out_a_peer_or_a_probe() {
    let testbed = healthy(test_cluster(1, LITTLE_MEMORY).protected_by(Protection::Open)).await;
    let node = &testbed.cluster.nodes[0];
    let (get, mut silent) = (b"GET /v1/kv/a HTTP/1.1\r\nhost: localhost\r\n\r\n", Vec::new());
    let started = tokio::time::Instant::now();
    for _ in 0..600 {
        silent.push(TcpStream::connect(node.rest()).await.unwrap());
    }
    let _first = poll_until(async || connect(node.rest(), get).await.ok_or("no memory".into())).await;
    assert!(started.elapsed().as_secs() < 10, "the silent connections have only timed out");
    drop(silent);
    let _open = poll_until(async || {
        let mut open = Vec::new();
        while let Some(socket) = connect(node.rest(), get).await {
            open.push(socket);
        }
        if open.len() > 400 { Ok(open) } else { Err(format!("only {} are admitted", open.len())) }
    })
    .await;
    for path in ["/healthz", "/readyz"] {
        let (mut probe, mut response) = (TcpStream::connect(node.rest()).await.unwrap(), String::new());
        probe.write_all(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n").as_bytes()).await.unwrap();
        let closed = tokio::time::timeout(TIMEOUT, probe.read_to_string(&mut response)).await;
        closed.expect("the node should close the connection").unwrap();
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("connection: close"), "{response}");
    }
    assert_eq!(identity_of(node).await.name, node.name);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ram_3_a_split_fails_if_its_partition_does_not_fit() {
    let testbed = healthy(test_cluster(1, LITTLE_MEMORY)).await;
    let node = &testbed.cluster.nodes[0];
    let keys = Vec::from_iter((1..=32).map(|number| format!("p{number:02}")));
    let arguments = Vec::from_iter(["partition", "split"].into_iter().chain(keys.iter().map(String::as_str)));
    let (code, text) = cli_at(node, &arguments);
    assert!(code != 0 && text.contains("node1 has 32 partitions, and its memory suffices for 32"), "{text}");
    put_ok(node, "p32", b"1").await;
}
