//! ETCD-11: tests the import of etcd's snapshot files.

use super::snapshots::{assert_has_leases, contents, etcdctl, fill};
use super::{EtcdClient, bytes, etcd_cluster, pb, serving_etcd};
use crate::support::real_etcd::{RealEtcd, run_tool};
use crate::support::{cli_path, code_and_text, run, test_cluster};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::tls::{self, Protection};
use std::fs::{self, File};
use std::process::{Command, Stdio};

const SKIPPED: i64 = 1_000_000_000;

#[track_caller]
fn import(node: &Node, file: &str, options: &[&str], code: i32) -> String {
    run(node, &[&["import", file, "--space", "etcd"], options].concat(), code)
}

async fn assert_imported(etcd: &EtcdClient, revision: i64, keys: &[pb::KeyValue]) {
    let found = contents(etcd).await;
    assert_eq!(found.0, revision);
    assert!(found.1 == keys, "the keys, their revisions or their leases differ");
    assert_has_leases(etcd).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_file_is_imported_only_if_it_is_intact_and_fits() {
    if !RealEtcd::is_available() {
        return;
    }
    let protected = serving_etcd(test_cluster(1, "").protected_by(Protection::Users));
    let (Some(real), open, protected) = tokio::join!(RealEtcd::start(), etcd_cluster(1, ""), protected) else { return };
    let (node, dir) = (&open.cluster.nodes[0], tempfile::tempdir().unwrap());
    let (source, target) = (EtcdClient::new(real.addr), EtcdClient::new(node.etcd()));
    let [file, other] = ["snapshot", "other"].map(|name| dir.path().join(name).to_str().unwrap().to_owned());
    fill(&source).await;
    let (revision, keys) = contents(&source).await;
    // The file then has free pages and compacted keys, as well as old versions and a deletion.
    source.kv().compact(pb::CompactionRequest { revision: revision - 8, physical: true }).await.unwrap();
    let (url, save) = (real.url(), format!("snapshot save --user root:secret {file}"));
    for line in [
        "role add reader",
        "role grant-permission reader read --prefix pods/",
        "user add anna --no-password",
        "user grant-role anna reader",
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
        &save,
    ] {
        let options = ["--endpoints", &url, "--dial-timeout=30s", "--command-timeout=60s"];
        run_tool("etcdctl", options.into_iter().chain(line.split(' '))).unwrap();
    }

    let intact = fs::read(&file).unwrap();
    let mut flipped = intact.clone();
    flipped[intact.len() / 2] ^= 1;
    let without_checksum = &intact[..intact.len() - 32];
    target.put("rehearsal", "kept").await.unwrap();
    for (damaged, reason) in [
        (&flipped[..], "its checksum is wrong"),
        (&intact[..intact.len() - 1], "truncated"),
        (&intact[..intact.len() / 2], "truncated"),
        (without_checksum, "--skip-hash-check"),
        ("key,value\n".as_bytes(), "not an etcd snapshot"),
    ] {
        fs::write(&other, damaged).unwrap();
        let text = import(node, &other, &["--replace", "--yes"], 1);
        assert!(text.contains(reason) && text.contains("nothing was changed"), "{text}");
    }
    assert!(run(node, &["import", &file], 64).contains("--space etcd"));
    assert!(import(node, real.database().to_str().unwrap(), &["--skip-hash-check"], 1).contains("etcd is using"));
    assert!(import(node, &file, &[], 1).contains("not empty"));
    assert!(import(node, &file, &["--replace", "--dry-run"], 0).contains(&format!("validated {} keys", keys.len())));
    assert_eq!(target.get("rehearsal").await.unwrap().unwrap().value, "kept");

    // A copy of a member's database has no checksum, and ends with unused space.
    fs::copy(real.database(), &other).unwrap();
    let text = import(node, &other, &["--skip-hash-check", "--replace", "--yes"], 0);
    for expected in ["role add reader --etcd-read=pods/", "user add anna --role=reader"] {
        assert!(text.contains(expected), "{text}");
    }
    assert_imported(&target, revision + SKIPPED, &keys).await;
    let from_now =
        pb::WatchCreateRequest { key: bytes("new"), start_revision: revision + SKIPPED, ..Default::default() };
    let mut watch = target.watch(from_now).await.unwrap();
    assert!(watch.next().await.created);
    target.put("new", "").await.unwrap();
    assert_eq!(watch.next().await.events.len(), 1);

    let member = &protected.cluster.nodes[0];
    let mut piped = Command::new(cli_path());
    piped.envs(tls::variables(member)).args(["--endpoint", &member.grpc(), "import", "-", "--space", "etcd"]);
    let (code, text) = code_and_text(piped.stdin(Stdio::from(File::open(&file).unwrap())).output().unwrap());
    assert!(code == 0 && text.contains("user add anna") && !text.contains("anonymous"), "{text}");
    assert_imported(&EtcdClient::new(member.etcd()), revision + SKIPPED, &keys).await;

    // A cluster's own snapshot marks the revision after its last one.
    etcdctl(member, &["snapshot", "save", &other]).unwrap();
    import(node, &other, &["--replace", "--yes"], 0);
    assert_imported(&target, revision + 1 + 2 * SKIPPED, &keys).await;

    let small = etcd_cluster(1, "[limits]\nvalue_bytes_max = 100000\n").await;
    let (node, target) = (&small.cluster.nodes[0], EtcdClient::new(small.cluster.nodes[0].etcd()));
    target.put("rehearsal", "kept").await.unwrap();
    assert!(import(node, &file, &["--replace", "--yes"], 1).contains("VALUE_TOO_LARGE"));
    assert_eq!(target.get("rehearsal").await.unwrap().unwrap().value, "kept");
}
