//! Tests the migration to TLS, certificate renewal and expiry, and third-party clients.

use super::*;
use crate::support::{block_on, healthy, plain_test_cluster_of, stop_and_verify, test_cluster};
use mareedb_testbed::tls::set_security;
use std::fs;
use std::path::Path;
use tokio::net::{TcpListener, TcpStream};

fn fingerprint(ca: &Authority, source: &str) -> String {
    let shown: serde_json::Value = serde_json::from_str(&ca.run(&["show", "-o", "json", source]).unwrap()).unwrap();
    shown[0]["sha256"].as_str().unwrap().into()
}

/// Installs new certificates on running nodes, and waits until each node presents its new certificate.
async fn renew(testbed: &TestCluster, ca: &Authority) {
    for node in &testbed.cluster.nodes {
        ca.install(node, "required", &[]).unwrap();
    }
    for node in &testbed.cluster.nodes {
        let new = fingerprint(ca, &format!("{}.pem", node.name));
        poll_until(async || (fingerprint(ca, &node.grpc()) == new).then_some(()).ok_or(node.log_tail())).await;
    }
}

async fn restart(testbed: &mut TestCluster, index: usize) {
    stop(&mut testbed.cluster.nodes[index]);
    testbed.cluster.start_all().unwrap();
    await_healthy(testbed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_moves_to_the_operators_ca_and_rotates_it_under_load() {
    let server = Path::new(env!("CARGO_BIN_EXE_maree-db-server"));
    let mut testbed = healthy(plain_test_cluster_of(server.into(), 3, "")).await;
    let (ca, load) = (authority(&testbed, "ca"), load(&testbed));
    for index in 0..3 {
        let node = &mut testbed.cluster.nodes[index];
        ca.install(node, "permissive", &[]).unwrap();
        restart(&mut testbed, index).await;
    }
    let trusting = ca.security(Credentials::default()).unwrap();
    for node in &testbed.cluster.nodes {
        await_cli_output(node, "node status", "from clients, 0 from nodes").await;
        set_security(node, &trusting);
    }
    for index in 0..3 {
        ca.install(&testbed.cluster.nodes[index], "required", &[]).unwrap();
        restart(&mut testbed, index).await;
    }

    let next = authority(&testbed, "next");
    let rejected = next.install(&testbed.cluster.nodes[0], "required", &[]).unwrap_err();
    assert!(rejected.to_string().contains("other nodes would reject it"), "{rejected}");
    let [old, new] = [&ca, &next].map(|it| fs::read_to_string(it.file("ca")).unwrap());
    for (signer, trusted) in [(&ca, old.clone() + &new), (&next, old + &new), (&next, new)] {
        fs::write(signer.file("ca"), trusted).unwrap();
        for node in &testbed.cluster.nodes {
            set_security(node, &signer.security(Credentials::default()).unwrap());
        }
        renew(&testbed, signer).await;
    }
    await_healthy(&testbed).await;
    stop_and_verify(&testbed, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn curl_and_openssl_connect_and_plaintext_clients_get_a_remedy() {
    let testbed = test_cluster(1, "");
    let ca = require_tls(&testbed);
    let mut testbed = healthy(testbed).await;
    let (node, file) = (&testbed.cluster.nodes[0], ca.file("ca"));
    let curl = |line: String| {
        run(Command::new("curl").args(["-sS", "--noproxy", "*", "--cacert"]).arg(&file).args(line.split(' ')), "")
    };
    for version in ["--http1.1", "--http2", "--tls-max 1.2"] {
        assert_eq!(curl(format!("{version} -f -X PUT -d v https://{}/v1/kv/k", node.rest())).0, 0, "{version}");
    }
    let (_, output) = curl(format!("http://{}/v1/kv/k", node.rest()));
    assert!(output.contains("use https://"), "{output}");
    assert!(curl(format!("https://{}/metrics", node.rest())).1.contains("\nmareedb_certificate_expiry_seconds 31"));
    for probe in ["healthz", "readyz"] {
        assert_eq!(curl(format!("-f http://{}/{probe}", node.rest())).0, 0);
    }
    let mut openssl = Command::new("openssl");
    openssl.args([
        "s_client",
        "-verify_return_error",
        "-x509_strict",
        "-alpn",
        "h2",
        "-verify_ip",
        &node.host.to_string(),
    ]);
    let (code, output) = run(openssl.args(["-connect", &node.grpc(), "-CAfile"]).arg(&file), "");
    assert!(
        code == 0
            && output.contains("ALPN protocol: h2")
            && output.contains("TLSv1.3")
            && output.contains("public key is 256 bit"),
        "{output}"
    );

    assert_eq!(run_as_root(node, "get k").trim(), "v");
    assert_fails(&mut command(node, &format!("--endpoint http://{} get k", node.grpc())), "this node requires TLS");
    let other = authority(&testbed, "other");
    assert_fails(command(node, "get k --ca").arg(other.file("ca")), "issued by an untrusted CA");
    other.run(&["issue", "--user", "anna"]).unwrap();
    assert_fails(
        command(node, "get k --cert").arg(other.file("anna")).arg("--ca").arg(&file),
        "7001: TLS: the peer does not trust the CA of the certificate that it was shown. The node rejected your client",
    );

    let public = authority(&testbed, "public");
    public.run(&["issue", "web=db.example,127.0.0.1"]).unwrap();
    let node = &mut testbed.cluster.nodes[0];
    node.add_setting("tls", &format!("public_file = '{}'", public.file("web").display())).unwrap();
    crate::support::stop(node);
    node.start().unwrap();
    let get = async || Some(run(command(node, "get k --ca").arg(&file), "")).filter(|(code, _)| *code == 0);
    crate::support::poll_until(async || get().await.ok_or("the CLI does not get the node's own certificate".into()))
        .await;
    assert_eq!(fingerprint(&ca, &node.grpc()), fingerprint(&ca, &format!("{}.pem", node.name)));
    // The address that counts is the one that the client verifies, which is that of the load balancer.
    let balancer = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (line, target) = (format!("--endpoint https://{} get k --ca", balancer.local_addr().unwrap()), node.grpc());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = balancer.accept().await {
            let mut server = TcpStream::connect(&target).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    let (code, output) = run(command(node, &line).arg(public.file("ca")), "");
    assert_eq!(code, 0, "{output}");
    // Other clients get the public certificate, and none needs a second hello.
    for options in ["-servername db.example -groups X25519:P-384", "-noservername -groups P-256:P-384"] {
        let line = format!("s_client -msg -verify_return_error {options} -connect {} -CAfile", node.grpc());
        let (code, output) = run(Command::new("openssl").args(line.split(' ')).arg(public.file("ca")), "");
        assert_eq!((code, output.matches("ClientHello").count()), (0, 1), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_5_truncated_certificate_file_prevents_startup_but_does_not_affect_a_running_node() {
    let mut testbed = test_cluster(1, "");
    require_tls(&testbed);
    let node = &mut testbed.cluster.nodes[0];
    let file = node.config.with_file_name("node.pem");
    let intact = fs::read_to_string(&file).unwrap();
    let without_ca = &intact[..intact.rfind("-----BEGIN").unwrap()];
    // A failure that may be transient gets an exit code after which systemd retries.
    for (text, code, reason) in [(without_ca, 78, "has no CA"), (&intact[..100], 69, "is truncated")] {
        fs::write(&file, text).unwrap();
        node.start().unwrap();
        assert_eq!(node.await_exit(TIMEOUT).unwrap(), Some(code));
        assert_fails(
            Command::new(env!("CARGO_BIN_EXE_maree-db-server")).args(["--check", "--config"]).arg(&node.config),
            reason,
        );
    }
    fs::write(&file, &intact).unwrap();
    let testbed = healthy(testbed).await;
    let node = &testbed.cluster.nodes[0];
    fs::write(&file, without_ca).unwrap();
    await_cli_output(node, "node status", "The new certificate file was rejected").await;
    let pid = node.signal_daemon("gatewayd", Signal::SIGKILL).unwrap();
    node.await_restart("gatewayd", pid, TIMEOUT).await.unwrap();
    run_as_root(node, "put k v");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_8_cluster_with_expired_certificates_starts_reports_them_and_accepts_new_ones() {
    let mut testbed = test_cluster(3, "");
    let ca = require_tls(&testbed);
    for node in &testbed.cluster.nodes {
        ca.install(node, "required", &["--valid-for", "6s"]).unwrap();
    }
    testbed.cluster.start_all().unwrap();
    for node in &testbed.cluster.nodes {
        await_cli_output(node, "get k", "certificate expired").await;
    }
    testbed.cluster.stop_all(TIMEOUT).unwrap();
    testbed.cluster.start_all().unwrap();
    await_cli_output(&testbed.cluster.nodes[0], "role add reader --read=", "reader").await;
    await_cli_output(&testbed.cluster.nodes[0], "cluster status", "the certificate of node3 expired on").await;
    renew(&testbed, &ca).await;
    await_healthy(&testbed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_6_an_abandoned_handshake_gets_no_response() {
    use mareedb_tls::rustls::ClientConnection;
    use std::io::Read;
    let testbed = test_cluster(1, "");
    require_tls(&testbed);
    let testbed = healthy(testbed).await;
    let node = &testbed.cluster.nodes[0];
    let authorities = mareedb_tls::PemFile::parse(&fs::read(node.config.with_file_name("ca.pem")).unwrap()).unwrap();
    let config = std::sync::Arc::new(mareedb_tls::client(&authorities.authorities, None).unwrap());
    let send_hello = || {
        let mut stream = std::net::TcpStream::connect(node.grpc()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut tls = ClientConnection::new(config.clone(), "localhost".try_into().unwrap()).unwrap();
        tls.write_tls(&mut stream).unwrap();
        stream
    };
    node.suspend_daemon("gatewayd").unwrap();
    let (mut abandoned, mut waiting) = (send_hello(), send_hello());
    abandoned.shutdown(std::net::Shutdown::Write).unwrap();
    node.signal_daemon("gatewayd", Signal::SIGCONT);
    assert_eq!(waiting.read(&mut [0]).unwrap(), 1);
    assert_eq!(abandoned.read(&mut [0]).unwrap(), 0, "the node continued the abandoned handshake");
}

#[test]
fn sec_6_stalled_handshakes_do_not_block_clients_and_are_closed() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit).unwrap();
    block_on(async {
        let testbed = test_cluster(3, "");
        require_tls(&testbed);
        let testbed = healthy(testbed).await;
        let (node, load) = (&testbed.cluster.nodes[testbed.cluster.leader().await.unwrap()], load(&testbed));
        let mut stalled = Vec::new();
        for _ in 0..5_000.min(hard_limit / 2) {
            let mut stream = tokio::net::TcpStream::connect(node.grpc()).await.unwrap();
            // Send only the start of a TLS handshake.
            stream.write_all(&[0x16, 3, 1]).await.unwrap();
            stalled.push(stream);
        }
        run_as_root(node, "put beside them");
        for mut stream in stalled {
            let result = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await;
            assert!(result.is_ok());
        }
        stop_and_verify(&testbed, load).await;
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_keeps_its_name_when_it_differs_from_the_host_name() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("audit.jsonl");
    let testbed = test_cluster(1, &format!("[audit]\nfile = '{}'\n", log.display()));
    let ca = require_tls(&testbed);
    let mut testbed = healthy(testbed).await;
    let config = &testbed.cluster.nodes[0].config;
    fs::write(config, fs::read_to_string(config).unwrap().replace("node_id", "# node_id")).unwrap();
    restart(&mut testbed, 0).await;
    let node = &testbed.cluster.nodes[0];
    ca.install(node, "required", &[]).unwrap();
    run_as_root(node, "user add anna --no-password");
    audit::await_line(&log, &[("what", "add the user anna"), ("node", "node1")]).await;
}
