//! Tests packaging/kubernetes.yaml: a real kube-apiserver validates it, and real nodes run its configuration.

use crate::etcd::serving_etcd;
use crate::security::{require_tls, run, run_as_root};
use crate::support::pki::{ForeignCa, KeyFormat, YEAR, subject, with_names};
use crate::support::real_etcd::path_or_skip;
use crate::support::{TestCluster, are_installed, cli_path, has_namespaces, poll_until, stop};
use crate::support::{test_cluster, test_cluster_at};
use mareedb_testbed::cluster::Addresses;
use mareedb_testbed::net::Segment;
use mareedb_testbed::process::spawn_child;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

const MANIFEST: &str = include_str!("../../../packaging/kubernetes.yaml");
const PODS: usize = 3;

/// Returns the name that Kubernetes gives to a pod of the StatefulSet.
fn pod_name(pod: usize) -> String {
    format!("mareedb-{pod}.mareedb-peers.mareedb.svc.cluster.local")
}

/// Returns the configuration file in the manifest's ConfigMap.
fn configuration() -> &'static str {
    let (_, rest) = MANIFEST.split_once("maree-db.toml: |\n").unwrap();
    rest.split_once("---").unwrap().0
}

/// Runs the nodes as pods: each has its own address and host name, and `/etc/hosts` stands in for DNS.
struct StatefulSet {
    testbed: TestCluster,
    network: Segment,
    dir: PathBuf,
}

impl StatefulSet {
    fn new(dir: &Path) -> StatefulSet {
        let network = Segment::isolated([10, 244, 0], 1..=3).unwrap();
        fs::write(dir.join("nsswitch.conf"), "hosts: files\n").unwrap();
        let mut placements = network.placements();
        for (pod, placement) in placements.iter_mut().enumerate() {
            let script = format!(
                "echo mareedb-{pod} > /proc/sys/kernel/hostname && mount --bind {0}/hosts-{pod} /etc/hosts && \
                 mount --bind {0}/nsswitch.conf /etc/nsswitch.conf && exec \"$0\" \"$@\"",
                dir.display()
            );
            placement.launcher.extend(["unshare", "--uts", "--mount", "sh", "-c", &script].map(OsString::from));
        }
        let testbed = test_cluster_at(&placements);
        for node in &testbed.cluster.nodes {
            fs::write(&node.config, format!("[server]\ndata_dir = '{}'\n{}", node.data.display(), configuration()))
                .unwrap();
        }
        StatefulSet { testbed, network, dir: dir.to_owned() }
    }

    /// Makes the pod `viewer` resolve the names of `known` to their current addresses, and no other names.
    fn publish(&self, viewer: usize, known: impl IntoIterator<Item = usize>) {
        let placements = self.network.placements();
        let lines: Vec<_> =
            known.into_iter().map(|pod| format!("{} {}\n", placements[pod].host, pod_name(pod))).collect();
        fs::write(self.dir.join(format!("hosts-{viewer}")), lines.concat()).unwrap();
    }

    fn publish_all(&self) {
        (0..PODS).for_each(|viewer| self.publish(viewer, 0..PODS));
    }

    /// Waits until a path of a pod's REST port has the given status.
    async fn await_probe(&self, pod: usize, path: &str, status: &str) {
        let node = &self.testbed.cluster.nodes[pod];
        poll_until(async || {
            let mut curl = node.command(Path::new("curl"));
            curl.args(["-s", "--noproxy", "*", "-w", "%{http_code}", &format!("http://127.0.0.1:8080{path}")]);
            let (_, text) = run(&mut curl, "");
            text.ends_with(status).then_some(()).ok_or_else(|| format!("{path}: {text}\n{}", node.log_tail()))
        })
        .await;
    }

    /// Runs the CLI in a pod, asserts that it succeeds, and returns its output.
    fn cli(&self, pod: usize, line: &str) -> String {
        let node = &self.testbed.cluster.nodes[pod];
        let mut command = node.command(&cli_path());
        let (code, text) = run(command.args(["--endpoint", "127.0.0.1", "--timeout", "30s"]).args(line.split(' ')), "");
        assert_eq!(code, 0, "{line}: {text}\n{}", node.log_tail());
        text
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_form_a_cluster_by_name_and_restart_in_turn_at_new_addresses() {
    if !has_namespaces() || !are_installed(&["curl"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut set = StatefulSet::new(dir.path());
    // At first, a pod knows only its own name. It is alive, but not ready.
    (0..PODS).for_each(|pod| set.publish(pod, [pod]));
    set.testbed.cluster.start_all().unwrap();
    for pod in 0..PODS {
        set.await_probe(pod, "/healthz", "200").await;
        set.await_probe(pod, "/readyz", "503").await;
    }
    set.publish_all();
    for pod in 0..PODS {
        set.await_probe(pod, "/readyz", "200").await;
    }

    // Like `kubectl rollout restart`, continue as soon as a pod is ready. Each write needs the pod before.
    for (pod, address) in (0..PODS).rev().zip(11..) {
        stop(&mut set.testbed.cluster.nodes[pod]);
        set.network.renumber(pod, address).unwrap();
        set.cli((pod + 1) % PODS, &format!("put without/{pod} written"));
        // The other pods still resolve the name to the old address when this one starts.
        set.publish(pod, 0..PODS);
        set.testbed.cluster.nodes[pod].start().unwrap();
        set.await_probe(pod, "/healthz", "200").await;
        set.publish_all();
        set.await_probe(pod, "/readyz", "200").await;
    }
    set.cli(0, "cluster wait --healthy");
    let status = set.cli(0, "cluster status");
    for pod in 0..PODS {
        assert_eq!(set.cli(pod, &format!("get without/{pod}")).trim(), "written");
        assert!(status.contains(&format!("mareedb-{pod} {}:7001", pod_name(pod))), "{status}");
    }
}

/// A process that is killed when this is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The kube-apiserver stores its objects in a node, which it reaches with certificates like those of kubeadm.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn a_real_kube_apiserver_accepts_the_manifest() {
    let Some(programs) = path_or_skip(mareedb_testbed::kubernetes::directory(), "MAREEDB_KUBERNETES") else { return };
    let (dir, testbed, address) = (tempfile::tempdir().unwrap(), test_cluster(1, ""), Addresses::claim(1));
    let (ca, host, node) = (ForeignCa::new(dir.path()), address.hosts[0], &testbed.cluster.nodes[0]);
    ca.issue("server", &with_names(subject("etcd", YEAR), &[node.host, host], &[]), KeyFormat::RsaPkcs1);
    ca.issue("client", &subject("kube-apiserver-etcd-client", YEAR), KeyFormat::RsaPkcs1);
    ca.install(node, &require_tls(&testbed));
    let testbed = serving_etcd(testbed).await;
    let node = &testbed.cluster.nodes[0];
    run_as_root(node, "user add kube-apiserver-etcd-client --no-password --etcd-write=");
    run_as_root(node, "auth close");

    let mut command = Command::new(programs.join("kube-apiserver"));
    command.current_dir(&dir).stderr(File::create(ca.path("log")).unwrap());
    let flags = format!(
        "--etcd-servers=https://{} --etcd-cafile=ca.crt --etcd-certfile=client.crt --etcd-keyfile=client.key \
         --bind-address={host} --advertise-address={host} --tls-cert-file=server.crt --tls-private-key-file=server.key \
         --client-ca-file=ca.crt --service-account-issuer=https://{host} --service-account-key-file=server.key \
         --service-account-signing-key-file=server.key --service-cluster-ip-range=127.0.169.0/24 \
         --endpoint-reconciler-type=none --disable-admission-plugins=ServiceAccount",
        node.etcd()
    );
    command.args(flags.split(' '));
    let _server = Running(spawn_child(command).unwrap());
    let kubectl = |line: &str, input: &str| {
        let access = format!(
            "--kubeconfig=/dev/null --server=https://{host}:6443 --certificate-authority=ca.crt \
             --client-certificate=client.crt --client-key=client.key --namespace=mareedb --warnings-as-errors"
        );
        let mut command = Command::new(programs.join("kubectl"));
        command.current_dir(&dir).env("HOME", dir.path()).env("NO_PROXY", "*");
        match run(command.args(access.split(' ')).args(line.split(' ')), input) {
            (0, text) => Ok(text),
            (_, text) => Err(format!("{line}: {text}")),
        }
    };
    poll_until(async || kubectl("get --raw /readyz", "")).await;
    kubectl("apply --validate=strict -f -", MANIFEST).unwrap();

    let get = |object: &str| -> Value {
        serde_json::from_str(&kubectl(&format!("get {object} -o json"), "").unwrap()).unwrap()
    };
    let (set, peers) = (get("statefulset/mareedb")["spec"].take(), get("service/mareedb-peers")["spec"].take());
    assert_eq!((&set["serviceName"], &set["replicas"]), (&json!("mareedb-peers"), &json!(PODS)));
    assert_eq!((&peers["clusterIP"], &peers["publishNotReadyAddresses"]), (&json!("None"), &json!(true)));
    let (budget, clients) = (get("poddisruptionbudget/mareedb"), get("service/mareedb"));
    for selector in [&peers["selector"], &clients["spec"]["selector"], &budget["spec"]["selector"]["matchLabels"]] {
        assert_eq!(*selector, set["template"]["metadata"]["labels"]);
    }
    // The namespace enforces its security standard only on pods, so create one as the controller would.
    let mut spec = set["template"]["spec"].clone();
    spec["volumes"]
        .as_array_mut()
        .unwrap()
        .push(json!({ "name": "data", "persistentVolumeClaim": { "claimName": "data" } }));
    let mut pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "mareedb-0" }, "spec": spec });
    kubectl("create --dry-run=server -f -", &pod.to_string()).unwrap();
    pod["spec"]["hostNetwork"] = true.into();
    assert!(kubectl("create --dry-run=server -f -", &pod.to_string()).unwrap_err().contains("PodSecurity"));
}
