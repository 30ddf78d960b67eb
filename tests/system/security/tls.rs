//! Tests the migration to TLS, certificate renewal and expiry, and third-party clients.

use super::*;
use crate::support::{bed, block_on, healthy, plain_bed_of, settle};
use mareedb_testbed::tls::reach_by;
use std::fs;
use std::path::Path;

fn fingerprint(ca: &Authority, what: &str) -> String {
    let shown: serde_json::Value = serde_json::from_str(&ca.run(&["show", "-o", "json", what]).unwrap()).unwrap();
    shown[0]["sha256"].as_str().unwrap().into()
}

/// Installs new certificates on running nodes, and waits until each node presents its new certificate.
async fn renew(bed: &Bed, ca: &Authority) {
    for node in &bed.cluster.nodes {
        ca.install(node, "required", &[]).unwrap();
    }
    for node in &bed.cluster.nodes {
        let new = fingerprint(ca, &format!("{}.pem", node.name));
        until(async || (fingerprint(ca, &node.grpc()) == new).then_some(()).ok_or(node.log_tail())).await;
    }
}

async fn restart(bed: &mut Bed, at: usize) {
    stop(&mut bed.cluster.nodes[at]);
    bed.cluster.start_all().unwrap();
    await_healthy(bed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_cluster_moves_to_tls_and_to_another_ca_under_load() {
    let server = Path::new(env!("CARGO_BIN_EXE_maree-db-server"));
    let mut bed = plain_bed_of(server.into(), 3, "");
    if let Some(released) = std::env::var_os("MAREEDB_RELEASED") {
        bed.cluster.nodes[2].runs(Path::new(&released).join("maree-db-server"));
    }
    let mut bed = healthy(bed).await;
    let (ca, load) = (authority(&bed, "ca"), load(&bed));
    for at in 0..3 {
        let node = &mut bed.cluster.nodes[at];
        ca.install(node, "permissive", &[]).unwrap();
        node.runs(server.into());
        restart(&mut bed, at).await;
        if at == 1 {
            // The third node has no TLS yet and is receiving writes, so plaintext peer connections remain.
            assert!(!root(&bed.cluster.nodes[0], "node status").contains(" 0 from nodes"));
            fails(&mut command(&bed.cluster.nodes[0], "auth on"), "");
        }
    }
    let trusting = ca.security(Credentials::default()).unwrap();
    for node in &bed.cluster.nodes {
        until_says(node, "node status", "from clients, 0 from nodes").await;
        reach_by(node, &trusting);
    }
    // ACCESS-3
    root(&bed.cluster.nodes[0], "cluster finalize");
    fails(&mut command(&bed.cluster.nodes[0], "auth on"), "node3 has permissive");
    for at in 0..3 {
        ca.install(&bed.cluster.nodes[at], "required", &[]).unwrap();
        restart(&mut bed, at).await;
    }

    let next = authority(&bed, "next");
    let refused = next.install(&bed.cluster.nodes[0], "required", &[]).unwrap_err();
    assert!(refused.to_string().contains("other nodes would reject it"), "{refused}");
    let [old, new] = [&ca, &next].map(|it| fs::read_to_string(it.file("ca")).unwrap());
    for (signer, trusted) in [(&ca, old.clone() + &new), (&next, old + &new), (&next, new)] {
        fs::write(signer.file("ca"), trusted).unwrap();
        for node in &bed.cluster.nodes {
            reach_by(node, &signer.security(Credentials::default()).unwrap());
        }
        renew(&bed, signer).await;
    }
    await_healthy(&bed).await;
    settle(&bed, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn curl_and_openssl_are_served_and_plain_clients_are_told_the_way() {
    let bed = bed(1, "");
    let ca = secure(&bed);
    let bed = healthy(bed).await;
    let (node, file) = (&bed.cluster.nodes[0], ca.file("ca"));
    let curl = |line: String| {
        run(Command::new("curl").args(["-sS", "--noproxy", "*", "--cacert"]).arg(&file).args(line.split(' ')), "")
    };
    for version in ["--http1.1", "--http2", "--tls-max 1.2"] {
        assert_eq!(curl(format!("{version} -f -X PUT -d v https://{}/v1/kv/k", node.rest())).0, 0, "{version}");
    }
    let (_, told) = curl(format!("http://{}/v1/kv/k", node.rest()));
    assert!(told.contains("use https://"), "{told}");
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
    let (code, told) = run(openssl.args(["-connect", &node.grpc(), "-CAfile"]).arg(&file), "");
    assert!(
        code == 0
            && told.contains("ALPN protocol: h2")
            && told.contains("TLSv1.3")
            && told.contains("public key is 256 bit"),
        "{told}"
    );

    assert_eq!(root(node, "get k").trim(), "v");
    fails(&mut command(node, &format!("--endpoint http://{} get k", node.grpc())), "this node requires TLS");
    let other = authority(&bed, "other");
    fails(command(node, "get k --ca").arg(other.file("ca")), "issued by an untrusted CA");
    other.run(&["issue", "--user", "anna"]).unwrap();
    fails(
        command(node, "get k --cert").arg(other.file("anna")).arg("--ca").arg(&file),
        "it does not trust the CA of the certificate that it was shown",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_5_half_a_file_starts_no_node_and_harms_none_that_runs() {
    let mut bed = bed(1, "");
    secure(&bed);
    let node = &mut bed.cluster.nodes[0];
    let file = node.config.with_file_name("node.pem");
    let whole = fs::read_to_string(&file).unwrap();
    let without_ca = &whole[..whole.rfind("-----BEGIN").unwrap()];
    // A failure that may be transient gets an exit code after which systemd retries.
    for (text, code, why) in [(without_ca, 78, "has no CA"), (&whole[..100], 69, "is truncated")] {
        fs::write(&file, text).unwrap();
        node.start().unwrap();
        assert_eq!(node.await_exit(PATIENCE).unwrap(), Some(code));
        fails(Command::new(env!("CARGO_BIN_EXE_maree-db-server")).args(["--check", "--config"]).arg(&node.config), why);
    }
    fs::write(&file, &whole).unwrap();
    let bed = healthy(bed).await;
    let node = &bed.cluster.nodes[0];
    fs::write(&file, without_ca).unwrap();
    until_says(node, "node status", "The new certificate file was rejected").await;
    let pid = node.signal_daemon("gatewayd", Signal::SIGKILL).unwrap();
    node.await_restart("gatewayd", pid, PATIENCE).await.unwrap();
    root(node, "put k v");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_8_a_cluster_whose_certificates_have_ended_starts_says_so_and_takes_new_ones() {
    let mut bed = bed(3, "");
    let ca = secure(&bed);
    for node in &bed.cluster.nodes {
        ca.install(node, "required", &["--valid-for", "6s"]).unwrap();
    }
    bed.cluster.start_all().unwrap();
    for node in &bed.cluster.nodes {
        until_says(node, "get k", "certificate expired").await;
    }
    bed.cluster.stop_all(PATIENCE).unwrap();
    bed.cluster.start_all().unwrap();
    // This command needs all three nodes and a quorum write.
    until_says(&bed.cluster.nodes[0], "auth on", "Authentication is enabled").await;
    until_says(&bed.cluster.nodes[0], "cluster status", "the certificate of node3 expired on").await;
    renew(&bed, &ca).await;
    await_healthy(&bed).await;
}

#[test]
fn sec_6_silent_connections_lock_nobody_out_and_are_closed() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
    block_on(async {
        let bed = bed(3, "");
        secure(&bed);
        let bed = healthy(bed).await;
        let (node, load) = (&bed.cluster.nodes[bed.cluster.leader().await.unwrap()], load(&bed));
        let mut silent = Vec::new();
        for _ in 0..5_000.min(most / 2) {
            let mut stream = tokio::net::TcpStream::connect(node.grpc()).await.unwrap();
            // Send only the start of a TLS handshake.
            stream.write_all(&[0x16, 3, 1]).await.unwrap();
            silent.push(stream);
        }
        root(node, "put beside them");
        for mut stream in silent {
            let ended = tokio::time::timeout(PATIENCE, stream.read_to_end(&mut Vec::new())).await;
            assert!(ended.is_ok());
        }
        settle(&bed, load).await;
    });
}
