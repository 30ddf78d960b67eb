//! Tests certificates that other tools have issued: those of an etcd cluster, and the Secrets of cert-manager.

use super::{EtcdClient, serving_etcd};
use crate::security::audit::await_line;
use crate::security::{add_user, assert_fails, command, require_tls, run_as_root};
use crate::support::peer::{Peer, non_member};
use crate::support::pki::KeyFormat::{EcdsaPkcs8, EcdsaSec1, RsaPkcs1, RsaPkcs8};
use crate::support::pki::{ForeignCa, YEAR, subject, with_names};
use crate::support::{TIMEOUT, TestCluster, await_json, metric, poll_until, test_cluster};
use mareedb_client::{Credentials, Security, read_pem_file};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::tls::{Authority, set_security};
use mareedb_tls::PEER_PROTOCOL;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const KUBE: &str = "kube-apiserver-etcd-client";
const NO_USER: &str = "etcdserver: user name is empty";
const DENIED: &str = "etcdserver: permission denied";

/// Returns client settings that trust `ca`, and present the given certificate and token.
fn security(ca: &Path, cert: Option<&Path>, token: Option<&str>) -> Security {
    let (ca, cert, token) = (Some(ca.to_owned()), cert.map(Path::to_owned), token.map(str::to_owned));
    Security::new(&Credentials { ca, cert, token, ..Credentials::default() }).unwrap()
}

/// Waits until a port presents the certificates in `file`.
async fn await_presented(addr: SocketAddr, file: &Path) {
    let expected = read_pem_file(file).unwrap().0.authorities;
    poll_until(async || {
        let mut stream = TcpStream::connect(addr).unwrap();
        let chain = mareedb_tls::server_certificates(&mut stream, &addr.ip().to_string()).unwrap();
        (chain == expected).then_some(()).ok_or(format!("{addr} does not present {}", file.display()))
    })
    .await;
}

/// Waits until the cluster status has a reason or a notice with `code`.
async fn await_finding(node: &Node, code: &str) {
    await_json(node, "/v1/cluster", |status| {
        let mut findings = ["reasons", "notices"].into_iter().filter_map(|list| status[list].as_array()).flatten();
        findings.any(|finding| finding["code"] == code)
    })
    .await;
}

fn hosts(testbed: &TestCluster) -> Vec<Ipv4Addr> {
    testbed.cluster.nodes.iter().map(|node| node.host).collect()
}

/// A cluster whose nodes have certificates of their own CA, and whose etcd ports have those of kubeadm.
struct Fixture<'a> {
    testbed: &'a TestCluster,
    ours: Authority,
    theirs: ForeignCa,
}

/// SEC-18
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_18_etcd_clients_keep_the_certificates_of_kubeadm() {
    let dir = tempfile::tempdir().unwrap();
    let (theirs, audit_file) = (ForeignCa::new(dir.path()), dir.path().join("audit.jsonl"));
    let testbed = test_cluster(3, &format!("[audit]\nfile = '{}'\nprefixes = ['/registry/']\n", audit_file.display()));
    let ours = require_tls(&testbed);
    theirs.issue("server", &with_names(subject("etcd", YEAR), &hosts(&testbed), &[]), RsaPkcs1);
    testbed.cluster.nodes.iter().for_each(|node| theirs.install(node, &ours));
    let testbed = serving_etcd(testbed).await;
    let fixture = Fixture { testbed: &testbed, ours, theirs };

    // The certificate is sufficient until a user narrows it.
    let kube = fixture.theirs.issue("kube", &subject(KUBE, YEAR), RsaPkcs1);
    assert_eq!(fixture.put(Some(&kube), None, "/other").await, Ok(()));
    fixture.admin(&format!("user add {KUBE} --no-password --etcd-write /registry/"));
    assert_eq!(fixture.put(Some(&kube), None, "/other").await, Err(DENIED.into()));
    fixture.admin("auth close --power monitor");
    // Two of the nodes forward the write to the leader.
    for node in &testbed.cluster.nodes {
        let security = security(&fixture.theirs.path("ca.crt"), Some(&kube), None);
        EtcdClient::secured(node.etcd(), &security).put("/registry/k", "v").await.unwrap();
    }
    await_line(&audit_file, &[("event", "write"), ("user", KUBE), ("by", "certificate ")]).await;

    fixture.the_common_name_is_the_user(&kube, &audit_file).await;
    fixture.the_ca_counts_nowhere_else(&kube).await;
    fixture.a_connection_ends_with_its_certificate().await;
    fixture.the_server_certificate_is_renewed_and_monitored(&kube).await;
    fixture.admin(&format!("cert refuse {}", kube.display()));
    assert_eq!(fixture.put(Some(&kube), None, "/registry/k").await, Err(NO_USER.into()));
}

impl Fixture<'_> {
    fn node(&self) -> &Node {
        &self.testbed.cluster.nodes[0]
    }

    fn admin(&self, line: &str) {
        run_as_root(self.node(), line);
    }

    /// Writes a key on a new connection.
    async fn put(&self, cert: Option<&Path>, token: Option<&str>, key: &str) -> Result<(), String> {
        let client = EtcdClient::secured(self.node().etcd(), &security(&self.theirs.path("ca.crt"), cert, token));
        client.put(key, "v").await.map(drop).map_err(|status| status.message().into())
    }

    async fn the_common_name_is_the_user(&self, kube: &Path, audit_file: &Path) {
        assert_eq!(self.put(None, None, "/registry/k").await, Err(NO_USER.into()));
        assert_eq!(self.put(Some(kube), None, "/service/k").await, Err(DENIED.into()));

        let chained = self.theirs.intermediate().issue("chained", &subject("system:patroni", YEAR), EcdsaSec1);
        assert_eq!(self.put(Some(&chained), None, "/service/k").await, Err(NO_USER.into()));
        await_line(audit_file, &[("event", "refused"), ("what", "system:patroni, but no such user exists")]).await;
        let token = add_user(self.node(), "system:patroni", "--etcd-write /service/");
        assert_eq!(self.put(Some(&chained), None, "/service/k").await, Ok(()));

        // A token overrides the common name.
        assert_eq!(self.put(Some(kube), Some(&token), "/service/k").await, Ok(()));
        assert_eq!(self.put(Some(kube), Some(&token), "/registry/k").await, Err(DENIED.into()));

        self.ours.run(&["issue", "--user", KUBE]).unwrap();
        assert_eq!(self.put(Some(&self.ours.file(KUBE)), None, "/registry/k").await, Ok(()));
        let claim = with_names(subject("system:patroni", YEAR), &[], &[&format!("mareedb:user:mareedb:{KUBE}")]);
        let claim = self.theirs.issue("claim", &claim, EcdsaPkcs8);
        assert_eq!(self.put(Some(&claim), None, "/registry/k").await, Err(DENIED.into()));
    }

    async fn the_ca_counts_nowhere_else(&self, kube: &Path) {
        let native = format!("--ca {} --cert {} auth whoami", self.ours.file("ca").display(), kube.display());
        assert_fails(&mut command(self.node(), &native), "does not trust the CA");

        let forged = with_names(subject("node2", YEAR), &[], &["mareedb:node:mareedb:node2"]);
        let forged = self.theirs.issue("forged", &forged, EcdsaPkcs8);
        for (cert, is_admitted) in [(self.ours.file("node2"), true), (forged, false)] {
            let security = security(&self.ours.file("ca"), Some(&cert), None);
            let reason = match security.open(&self.node().grpc(), PEER_PROTOCOL).await {
                Ok(stream) => Peer::open(stream, non_member("node2")).await.err().unwrap(),
                Err(error) => error.to_string(),
            };
            // The key is checked after the certificate.
            assert_eq!(reason.contains("proves no key"), is_admitted, "{reason}");
        }
    }

    /// A client that has renewed its certificate presents it only when it reconnects.
    async fn a_connection_ends_with_its_certificate(&self) {
        let brief = self.theirs.issue("brief", &subject(KUBE, Duration::from_secs(8)), EcdsaPkcs8);
        let security = security(&self.theirs.path("ca.crt"), Some(&brief), None);
        let mut stream = security.open(&self.node().etcd().to_string(), b"http/1.1").await.unwrap();
        stream.write_all(b"GET /version HTTP/1.1\r\nhost: etcd\r\n\r\n").await.unwrap();
        let mut response = Vec::new();
        let closed = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response)).await;
        assert!(closed.is_ok() && response.starts_with(b"HTTP/1.1 200"), "{closed:?}");
    }

    /// kubeadm replaces the key and the certificate one after the other.
    async fn the_server_certificate_is_renewed_and_monitored(&self, kube: &Path) {
        let (node, left) = (self.node(), YEAR / 20);
        self.theirs.issue("renewed", &with_names(subject("etcd", left), &hosts(self.testbed), &[]), EcdsaSec1);
        let replace = |kind| {
            fs::copy(self.theirs.path("renewed").with_extension(kind), self.theirs.path("server").with_extension(kind))
        };
        replace("key").unwrap();
        await_finding(node, "CERTIFICATE_NOT_TAKEN").await;
        assert_eq!(self.put(Some(kube), None, "/registry/k").await, Ok(()));
        replace("crt").unwrap();
        await_presented(node.etcd(), &self.theirs.path("renewed.crt")).await;
        assert_eq!(self.put(Some(kube), None, "/registry/k").await, Ok(()));

        await_finding(node, "CERTIFICATE_EXPIRES").await;
        assert!(run_as_root(node, "cluster status").contains("etcd.cert_file"));
        assert!((1..=left.as_secs()).contains(&metric(node, "mareedb_certificate_expiry_seconds").await));
    }
}

/// The files are links into `..data`, a link that kubelet replaces at each renewal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secret_of_cert_manager_is_used_and_renewed_as_it_is_mounted() {
    const FILES: [(&str, &str); 3] = [("file", "tls.crt"), ("key_file", "tls.key"), ("ca_file", "ca.crt")];
    let (dir, testbed) = (tempfile::tempdir().unwrap(), test_cluster(1, ""));
    let (issuer, secret) = (ForeignCa::new(dir.path()).intermediate(), dir.path().join("secret"));
    let params = with_names(subject("node1", YEAR), &hosts(&testbed), &["mareedb:node:mareedb:node1"]);
    let renew = |format| {
        issuer.issue("tls", &params, format);
        let version = secret.join(format!("..{format:?}"));
        fs::create_dir_all(&version).unwrap();
        for (_, name) in FILES {
            fs::copy(issuer.path(name), version.join(name)).unwrap();
        }
        symlink(&version, secret.join("..new")).unwrap();
        fs::rename(secret.join("..new"), secret.join("..data")).unwrap();
    };
    renew(RsaPkcs1);
    let node = &testbed.cluster.nodes[0];
    node.add_setting("tls", "mode = 'required'").unwrap();
    for (setting, name) in FILES {
        symlink(Path::new("..data").join(name), secret.join(name)).unwrap();
        node.add_setting("tls", &format!("{setting} = '{}'", secret.join(name).display())).unwrap();
    }
    set_security(node, &security(&issuer.path("ca.crt"), None, None));
    let testbed = serving_etcd(testbed).await;
    let node = &testbed.cluster.nodes[0];
    for format in [RsaPkcs8, EcdsaSec1, EcdsaPkcs8] {
        renew(format);
        await_presented(node.etcd(), &issuer.path("tls.crt")).await;
        // The CLI finds the CA through the configuration.
        run_as_root(node, "put k v");
    }
    let install = format!("cert install {}", issuer.path("tls.pem").display());
    assert_fails(&mut command(node, &install), "separate files");
}
