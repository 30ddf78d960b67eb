//! Tests what a cluster with default settings gives to callers without credentials, and how they get some.

use super::users::{call, open_routes, rpc_paths};
use super::*;
use crate::support::real_etcd::{RealEtcd, run_tool};
use crate::support::{block_on, has_namespaces, healthy, one_node, test_cluster, test_cluster_at};
use http::Method;
use mareedb_testbed::cluster::OPEN;
use mareedb_testbed::net::Network;
use std::fs;
use std::os::unix::process::CommandExt;

const VIA: [(&str, &str); 1] = [("via", "1.1 proxy")];

/// Returns the status code of a request that a proxy has sent for another machine.
pub(super) async fn relayed_status(node: &Node, path: &str) -> u16 {
    crate::support::call(node, Method::GET, path, &VIA, b"").await.status.as_u16()
}

/// Starts three nodes with default settings, for which this process is on another machine.
async fn remote_cluster(network: &Network) -> TestCluster {
    let testbed = test_cluster_at(network.placements());
    for node in &testbed.cluster.nodes {
        fs::write(&node.config, fs::read_to_string(&node.config).unwrap().replace(OPEN, "")).unwrap();
        node.add_setting("tls", &format!("names = ['{}']", node.host)).unwrap();
    }
    testbed.cluster.enable_etcd().unwrap();
    healthy(testbed).await
}

/// Runs the CLI as root on a node's machine, and returns its standard output.
fn run_on(node: &Node, line: &str) -> String {
    let mut command = node.command(&crate::support::cli_path());
    let output = command.arg("--config").arg(&node.config).args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn access_14_another_machine_sees_only_the_status() {
    if !has_namespaces() {
        return;
    }
    let network = Network::new(3).unwrap();
    block_on(async {
        let testbed = remote_cluster(&network).await;
        let node = &testbed.cluster.nodes[1];
        run_on(node, "put k v");
        let (anonymous, mut open) = (client(node, Security::default()), open_routes(node).await);
        for path in rpc_paths() {
            // Later calls on a connection take a different path through gatewayd.
            if [call(&anonymous, &path).await, call(&anonymous, &path).await] != [UNAUTHENTICATED; 2] {
                open.push(path.replace("/mareedb.v1.", ""));
            }
        }
        open.sort();
        let expected = "Auth/WhoAmI Cluster/Bft Cluster/Elections Cluster/History Cluster/Jobs Cluster/Overview \
            Cluster/Status GET /metrics GET /v1/bft GET /v1/cluster GET /v1/cluster/elections GET /v1/cluster/events \
            GET /v1/cluster/history GET /v1/cluster/jobs GET /v1/cluster/overview GET /v1/node GET /v1/tamperlock \
            Node/Status Trust/Status";
        assert_eq!(open.join(" "), expected, "ACCESS-14");
        let remote = |line| command(node, &format!("--endpoint {} {line}", node.grpc()));
        assert_fails(&mut remote("get k"), "user credentials");
        assert!(run(&mut remote("cluster status"), "").1.contains("Members: 3/3 online"));
        if RealEtcd::is_available() {
            testbed.cluster.await_etcd(TIMEOUT).await.unwrap();
            for line in ["get k", "put k v", "user add root:root", "member remove 1", "lease grant 9", "compact 1"] {
                let line = format!("--endpoints {} {line}", node.etcd());
                assert!(run_tool("etcdctl", line.split(' ')).unwrap_err().contains("user credentials"), "{line}");
            }
        }
    });
}

#[test]
fn one_command_gives_a_client_its_credentials() {
    if !has_namespaces() || !RealEtcd::is_available() {
        return;
    }
    let network = Network::new(3).unwrap();
    block_on(async {
        let (testbed, dir) = (remote_cluster(&network).await, tempfile::tempdir().unwrap());
        let (nodes, file) = (&testbed.cluster.nodes, dir.path().join("credentials.toml"));
        testbed.cluster.await_etcd(TIMEOUT).await.unwrap();
        fs::write(&file, run_on(&nodes[0], "user credentials shop --write shop/")).unwrap();
        let shop = |node: &Node, line| {
            command(node, &format!("--endpoint {} --credentials {} {line}", node.grpc(), file.display()))
        };
        nodes.iter().for_each(|node| assert_eq!(run(&mut shop(node, "put shop/k v"), "").0, 0));
        assert_fails(&mut shop(&nodes[1], "put other v"), "PERMISSION_DENIED");
        nodes[1].signal_daemon("gatewayd", Signal::SIGKILL).unwrap();
        assert_eq!(run(&mut shop(&nodes[1], "get shop/k"), "").1.trim(), "v");

        let line = format!("user credentials app --etcd-write /app/ --format etcd --dir {}", dir.path().display());
        let usage = run_on(&nodes[2], &line);
        let files = usage.lines().nth(1).unwrap().trim().split_once(' ').unwrap().1;
        let etcdctl =
            |line| run_tool("etcdctl", format!("--endpoints https://{} {files} {line}", nodes[0].etcd()).split(' '));
        assert_eq!(etcdctl("put /app/k v").unwrap(), "OK\n");
        assert!(etcdctl("put /other v").unwrap_err().contains("permission denied"));
        run_on(&nodes[0], "user remove app");
        assert!(etcdctl("get /app/k").is_err());

        run_on(&nodes[0], "cert rotate");
        let both = dir.path().join("both.pem");
        fs::write(&both, run_on(&nodes[0], "cert ca")).unwrap();
        assert_eq!(run(&mut shop(&nodes[2], "get shop/k"), "").0, 0);
        run_on(&nodes[0], "cert rotate --finish");
        assert_fails(&mut shop(&nodes[2], "get shop/k"), "untrusted CA");
        assert_eq!(run(shop(&nodes[2], "get shop/k --ca").arg(&both), "").0, 0);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secret_has_credentials_that_work() {
    use base64::Engine;
    let (testbed, file) = (one_node().await, tempfile::NamedTempFile::new().unwrap());
    let node = &testbed.cluster.nodes[0];
    let secret: serde_json::Value =
        serde_json::from_str(&run_on(node, "user credentials My_App --write a/ --format secret")).unwrap();
    assert_eq!(secret["metadata"]["name"], "mareedb-my-app");
    let text = base64::engine::general_purpose::STANDARD.decode(secret["data"]["credentials.toml"].as_str().unwrap());
    fs::write(&file, text.unwrap()).unwrap();
    let mut whoami = Command::new(crate::support::cli_path());
    assert!(run(whoami.env("MAREEDB_CREDENTIALS", file.path()).args(["auth", "whoami"]), "").1.contains("My_App"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_14_only_people_on_the_machine_are_local() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    run_as_root(node, "put k v");
    let curl = |uid: Option<u32>, path: &str, header: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-qs", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", "-H", header]);
        uid.map(|uid| curl.uid(uid));
        run(curl.arg(format!("http://{}/v1/{path}", node.rest())), "").1
    };
    assert_eq!([curl(None, "kv/k", "Host: localhost:8080"), curl(None, "auth", "a: b")], ["200"; 2]);
    for header in ["X-Forwarded-For: 10.0.0.1", "Forwarded: for=10.0.0.1", "Via: 1.1 proxy", "Host: page.example:8080"]
    {
        assert_eq!(curl(None, "kv/k", header), "401", "ACCESS-14: {header}");
    }
    if !nix::unistd::geteuid().is_root() {
        return eprintln!("SKIPPED: other users need root");
    }
    let (person, services) = (Some(1_000), [33, 999, 65_534]);
    assert_eq!(services.map(|uid| curl(Some(uid), "kv/k", "a: b")), ["401"; 3], "ACCESS-14");
    assert_eq!([curl(person, "kv/k", "a: b"), curl(person, "auth", "a: b")], ["200", "401"], "ACCESS-14");
    run_as_root(node, "user revoke local --write=");
    run_as_root(node, "auth close --defaults");
    assert_eq!(curl(person, "kv/k", "a: b"), "401", "ACCESS-14");
}

/// SEC-23
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_15_the_public_status_and_the_log_have_no_keys() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    for line in ["put hidden/k v", "partition split hidden/m", "retention hidden/ 1d"] {
        run_as_root(node, line);
    }
    let token = add_user(node, "anna", "--read hidden/a");
    assert_fails(command(node, "get hidden/k").env("MAREEDB_TOKEN", token), "PERMISSION_DENIED");
    assert!(node.get_json("/v1/cluster/overview").await.unwrap().to_string().contains("hidden/m"));
    for path in [
        "/v1/cluster?encoding=utf8",
        "/v1/cluster/overview",
        "/v1/cluster/history",
        "/v1/node",
        "/v1/tamperlock",
        "/metrics",
    ] {
        let response = crate::support::call(node, Method::GET, path, &VIA, b"").await;
        let text = String::from_utf8_lossy(&response.body);
        assert!(response.status == 200 && !text.contains("hidden") && !text.contains("anna"), "ACCESS-15: {text}");
    }
    for (path, pointer) in
        [("node", "/groups/1/digest"), ("tamperlock", "/groups/1/root"), ("cluster/overview", "/chains/1/root")]
    {
        let has_hash = |document: &serde_json::Value| {
            document.pointer(pointer).is_some_and(|it| it.as_str().is_some_and(|it| !it.is_empty()))
        };
        crate::support::await_json(node, &format!("/v1/{path}"), has_hash).await;
        let public = crate::support::call(node, Method::GET, &format!("/v1/{path}"), &VIA, b"").await.json();
        assert!(!has_hash(&public), "ACCESS-15: {public}");
    }
    let log = fs::read_to_string(&node.log).unwrap();
    assert!(log.contains("anna") && !log.contains("hidden"), "SEC-23: {log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_13_a_node_without_a_cluster_serves_other_machines_only_its_status() {
    let mut testbed = test_cluster(3, "");
    testbed.cluster.nodes[0].start().unwrap();
    let node = &testbed.cluster.nodes[0];
    await_cli_output(node, "cluster status", "waiting for").await;
    assert_eq!(relayed_status(node, "/v1/cluster").await, 200);
    let (rest, caller) = (node.rest(), crate::support::call(node, Method::GET, "/v1/auth/whoami", &VIA, b"").await);
    assert!(!String::from_utf8_lossy(&caller.body).contains("backup"), "ACCESS-13: {caller:?}");
    // This request waits until the cluster has formed.
    let early = tokio::spawn(async move {
        let mut client = mareedb_testbed::http::Client::new(rest);
        client.request(Method::PUT, "/v1/kv/k?timeout_ms=30000", &VIA, "v".into(), TIMEOUT).await.unwrap().status
    });
    testbed.cluster.start_all().unwrap();
    assert!([401, 503].contains(&early.await.unwrap().as_u16()), "ACCESS-13");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_never_opens_a_closed_cluster_and_closes_an_open_one() {
    let (closed, open) = tokio::join!(one_node(), healthy(test_cluster(1, super::OPEN)));
    let (nodes, dir) = ([&closed.cluster.nodes[0], &open.cluster.nodes[0]], tempfile::tempdir().unwrap());
    let files = ["closed", "open"].map(|name| dir.path().join(name).display().to_string());
    for (node, file) in nodes.iter().zip(&files) {
        run_as_root(node, "put k v");
        run_as_root(node, &format!("backup {file}"));
    }
    assert_eq!(relayed_status(nodes[1], "/v1/kv/k").await, 200);
    for (node, file) in nodes.iter().zip(files.iter().rev()) {
        run_as_root(node, &format!("restore {file} --replace --yes"));
        assert_eq!(relayed_status(node, "/v1/kv/k").await, 401);
        assert!(run(&mut command(node, "auth import -"), r#"{"mode": "off"}"#).1.contains("the mode is closed"));
        assert_eq!(relayed_status(node, "/v1/kv/k").await, 401);
    }
}
