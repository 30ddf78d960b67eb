//! Tests HAProxy and nginx with the settings in docs/proxies.md. No request fails during a rolling restart of three
//! nodes, although the clients do not retry.

use crate::support::{TIMEOUT, TestCluster, await_healthy, block_on, healthy, poll_until, test_cluster};
use bytes::Bytes;
use http::Method;
use mareedb_testbed::http::Client;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

const CLIENTS: usize = 16;

/// A running proxy; it is stopped when dropped.
struct Proxy(Child);

impl Drop for Proxy {
    fn drop(&mut self) {
        let pid = i32::try_from(self.0.id()).expect("the pid should fit in an i32");
        let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

/// Returns the proxy configuration from `section` of docs/proxies.md, with the nodes' addresses and the proxy's
/// `listen` address filled in.
fn settings(section: &str, testbed: &TestCluster, listen: SocketAddr) -> String {
    let page = include_str!("../../../docs/proxies.md");
    let (_, rest) = page.split_once(&format!("\n## {section}\n")).expect(section);
    let lines = rest.lines().skip_while(|line| line.is_empty());
    let lines = lines.take_while(|line| line.starts_with("    ") || line.is_empty());
    let mut text: String = lines.map(|line| format!("{}\n", line.strip_prefix("    ").unwrap_or(line))).collect();
    for node in &testbed.cluster.nodes {
        text = text.replace(&format!("{}:", node.name), &format!("{}:", node.rest().ip()));
    }
    text.replace("bind :80", &format!("bind {listen}")).replace("listen 80", &format!("listen {listen}"))
}

/// Starts a proxy. Returns `None` if it is not installed.
fn start(program: &str, arguments: &[&str], dir: &Path) -> Option<Proxy> {
    let log = std::fs::File::create(dir.join("proxy.log")).unwrap();
    let child = Command::new(program)
        .args(arguments)
        .env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap_or_default()))
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn();
    child.ok().map(Proxy)
}

/// The state that a test shares with its clients.
#[derive(Default)]
struct Traffic {
    succeeded: AtomicU32,
    stop: AtomicBool,
}

impl Traffic {
    /// Waits until enough further requests have succeeded that every node is likely to have served some.
    async fn await_progress(&self, proxy_log: impl Fn() -> String) {
        let succeeded = || self.succeeded.load(Ordering::Relaxed);
        let goal = succeeded() + 300;
        poll_until(async || (succeeded() >= goal).then_some(()).ok_or_else(|| format!("no progress\n{}", proxy_log())))
            .await;
    }
}

/// Reads and writes through the proxy until the traffic is stopped. Returns a description of each failure.
async fn run_client(index: usize, proxy: SocketAddr, traffic: Arc<Traffic>) -> Vec<String> {
    let mut client = Client::new(proxy);
    let mut failures = Vec::new();
    let path = format!("/v1/kv/k{index}");
    while !traffic.stop.load(Ordering::Relaxed) {
        for method in [Method::PUT, Method::GET] {
            let body = Bytes::from_static(if method == Method::PUT { b"v" } else { b"" });
            match client.request(method.clone(), &path, &[], body, TIMEOUT).await {
                Ok(response) if response.status == 200 => _ = traffic.succeeded.fetch_add(1, Ordering::Relaxed),
                Ok(response) => failures.push(format!("{method}: {response:?}")),
                Err(error) => failures.push(format!("{method}: {error}")),
            }
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    failures
}

async fn rolling_restart_behind(start: impl FnOnce(&TestCluster, SocketAddr, &Path) -> Option<Proxy>) {
    let mut testbed = healthy(test_cluster(3, crate::security::OPEN)).await;
    let dir = tempfile::tempdir().unwrap();
    let listen = SocketAddr::new(testbed.cluster.nodes[0].rest().ip(), 8088);
    let Some(_proxy) = start(&testbed, listen, dir.path()) else {
        eprintln!("SKIPPED: the proxy is not installed");
        return;
    };
    let log = || std::fs::read_to_string(dir.path().join("proxy.log")).unwrap_or_default();
    let mut first = Client::new(listen);
    poll_until(async || first.get("/readyz").await.ok().filter(|it| it.status == 200).ok_or_else(log)).await;
    let traffic = Arc::new(Traffic::default());
    let clients = (0..CLIENTS).map(|index| tokio::spawn(run_client(index, listen, traffic.clone())));
    let clients: Vec<_> = clients.collect();
    for index in 0..testbed.cluster.nodes.len() {
        // Proxies check health once a second. A node whose health has not been checked would stop immediately, without
        // draining.
        tokio::join!(tokio::time::sleep(Duration::from_secs(2)), traffic.await_progress(log));
        let node = &mut testbed.cluster.nodes[index];
        node.signal(Signal::SIGTERM);
        assert_eq!(node.await_exit(TIMEOUT).unwrap(), Some(0), "{}", node.log_tail());
        node.start().unwrap();
        await_healthy(&testbed).await;
    }
    traffic.await_progress(log).await;
    traffic.stop.store(true, Ordering::Relaxed);
    let mut failures = Vec::new();
    for client in clients {
        failures.extend(client.await.unwrap());
    }
    assert_eq!(failures, Vec::<String>::new(), "{:?} other requests succeeded\n{}", traffic.succeeded, log());
}

#[test]
#[ignore = "runs in ./test --long"]
fn a_rolling_restart_behind_haproxy_fails_no_request() {
    block_on(rolling_restart_behind(|testbed, listen, dir| {
        let file = dir.join("haproxy.cfg");
        std::fs::write(&file, settings("HAProxy", testbed, listen)).unwrap();
        start("haproxy", &["-db", "-f", file.to_str().unwrap()], dir)
    }));
}

#[test]
fn a_rolling_restart_behind_nginx_fails_no_request() {
    block_on(rolling_restart_behind(|testbed, listen, dir| {
        let file = dir.join("nginx.conf");
        // Keep nginx's temporary files in the test directory.
        let dir_path = dir.display();
        let http_block = format!(
            "http {{\n  access_log off; client_body_temp_path {dir_path}/body; proxy_temp_path {dir_path}/proxy;"
        );
        std::fs::write(&file, settings("nginx", testbed, listen).replace("http {", &http_block)).unwrap();
        let global = format!("daemon off; user root; pid {dir_path}/pid; error_log stderr;");
        start("nginx", &["-c", file.to_str().unwrap(), "-g", &global], dir)
    }));
}
