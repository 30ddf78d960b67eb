//! Tests the snapshots that a cluster gives to etcd, and the hashes with which its members are compared.

use super::protocol::post;
use super::{EtcdClient, bytes, etcd_cluster, pb, serving_etcd};
use crate::security::audit::await_line;
use crate::security::{add_user, run_as_root, token};
use crate::support::real_etcd::{RealEtcd, run_tool};
use crate::support::{TIMEOUT, metric, poll_until, test_cluster};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use mareedb_client::{Credentials, Security};
use mareedb_ipc::wire::stable::etcd::HOLD_MS;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::{Client, json_u64};
use mareedb_testbed::tls::{self, Protection};
use nix::sys::signal::Signal;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request::RequestPut;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;
use tonic::{Code, Status, Streaming};

/// The ids of the leases that [`fill`] grants. A client may choose a negative one.
const LEASES: [std::ops::Range<i64>; 2] = [-3..0, 1..23];
const TTL: i64 = 600;
const LONG_KEY_BYTES: usize = 1_500_000;
const LITTLE_MEMORY: &str = "[limits]\nmemory_bytes = 67108864\ntxn_operations_max = 4096\n";

async fn put_all(etcd: &EtcdClient, puts: impl IntoIterator<Item = pb::PutRequest>) {
    let success = puts.into_iter().map(|put| pb::RequestOp { request: Some(RequestPut(put)) }).collect();
    etcd.kv().txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
}

fn put(key: impl Into<Bytes>, value_bytes: usize, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: vec![7; value_bytes].into(), lease, ..Default::default() }
}

/// Writes leases, and keys of many sizes whose orders by key and by revision differ. The last write is a deletion.
pub(super) async fn fill(etcd: &EtcdClient) {
    let grant = async |id| etcd.leases().lease_grant(pb::LeaseGrantRequest { id, ttl: TTL }).await;
    try_join_all(LEASES.into_iter().flatten().map(grant)).await.unwrap();
    for batch in 0..20 {
        let numbers = (0..50).map(|number| batch * 50 + number);
        put_all(etcd, numbers.map(|number| put(format!("pods/{}", number * 37 % 700), number, 0))).await;
    }
    put_all(etcd, [put("leased", 1, -2), put(vec![255, 0], 0, 22), put("large", 900_000, 0)]).await;
    put_all(etcd, [put("k".repeat(LONG_KEY_BYTES), 9, 0)]).await;
    etcd.kv().delete_range(pb::DeleteRangeRequest { key: bytes("pods/7"), ..Default::default() }).await.unwrap();
}

/// Returns the current revision and all keys.
pub(super) async fn contents(etcd: &EtcdClient) -> (i64, Vec<pb::KeyValue>) {
    let all = pb::RangeRequest { key: bytes("\0"), range_end: bytes("\0"), ..Default::default() };
    let mut request = tonic::Request::new(all);
    request.set_timeout(TIMEOUT);
    let response = etcd.kv().range(request).await.unwrap().into_inner();
    (response.header.unwrap().revision, response.kvs)
}

async fn compact(etcd: &EtcdClient, revision: i64) {
    etcd.kv().compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
}

/// Checks that a server has the leases of [`fill`], each with most of its TTL.
pub(super) async fn assert_has_leases(etcd: &EtcdClient) {
    let leases = etcd.leases().lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner().leases;
    assert_eq!(leases.len(), LEASES.into_iter().flatten().count());
    for id in LEASES.into_iter().flatten() {
        let lease = etcd.leases().lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true }).await;
        let lease = lease.unwrap().into_inner();
        assert!(lease.granted_ttl == TTL && lease.ttl > TTL / 2, "{lease:?}");
        assert_eq!(lease.keys.len(), usize::from(id == -2 || id == 22), "{lease:?}");
    }
}

/// Runs etcdctl against a node, with the testbed's credentials.
pub(super) fn etcdctl(node: &Node, arguments: &[&str]) -> Result<String, String> {
    let Credentials { ca, token, .. } = tls::credentials(node);
    let scheme = if ca.is_some() { "https" } else { "http" };
    let mut options = vec![format!("--endpoints={scheme}://{}", node.etcd())];
    options.extend(["--dial-timeout=30s".into(), "--command-timeout=200s".into()]);
    options.extend(ca.map(|file| format!("--cacert={}", file.display())));
    options.extend(token.map(|token| format!("--user={}:{token}", tls::USER)));
    run_tool("etcdctl", options.iter().map(String::as_str).chain(arguments.iter().copied()))
}

/// Saves a node's snapshot with etcdctl, checks it with etcdutl, and starts an etcd from it.
async fn go_back(node: &Node, file: &Path, revision: i64) -> RealEtcd {
    let path = file.to_str().unwrap();
    etcdctl(node, &["snapshot", "save", path]).unwrap();
    let status = run_tool("etcdutl", ["snapshot", "status", "--write-out=json", path]).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&status).unwrap()["revision"], revision + 1);
    RealEtcd::restore(file).await
}

/// A snapshot that is being received.
struct Download {
    messages: Streaming<pb::SnapshotResponse>,
    file: Vec<u8>,
}

impl Download {
    /// Receives the first message, which fixes the revision.
    async fn start(etcd: &EtcdClient) -> Result<Download, Status> {
        let mut grpc = tonic::client::Grpc::new(etcd.channel.clone());
        grpc.ready().await.unwrap();
        let (path, codec) = ("/etcdserverpb.Maintenance/Snapshot".parse().unwrap(), tonic_prost::ProstCodec::default());
        let response = grpc.server_streaming(tonic::Request::new(pb::SnapshotRequest {}), path, codec).await?;
        let mut messages: Streaming<pb::SnapshotResponse> = response.into_inner();
        let file = messages.message().await?.unwrap().blob.to_vec();
        Ok(Download { messages, file })
    }

    async fn finish(mut self) -> Result<Vec<u8>, Status> {
        while let Some(message) = self.messages.message().await? {
            self.file.extend_from_slice(&message.blob);
        }
        Ok(self.file)
    }
}

pub(super) async fn download(etcd: &EtcdClient) -> Result<Vec<u8>, Status> {
    Download::start(etcd).await?.finish().await
}

async fn download_json(node: &Node) -> Vec<u8> {
    let mut client = Client::new(node.etcd());
    let response = client.request(http::Method::POST, "/v3/maintenance/snapshot", &[], Bytes::new(), TIMEOUT).await;
    let (body, mut file, mut total) = (response.unwrap().body, Vec::new(), None);
    for message in serde_json::Deserializer::from_slice(&body).into_iter::<Value>() {
        let message = message.unwrap()["result"].take();
        assert_eq!(message["version"], "3.7.0");
        file.extend(BASE64_STANDARD.decode(message["blob"].as_str().unwrap()).unwrap());
        if let Some(remaining) = json_u64(&message["remaining_bytes"]) {
            let announced = file.len() as u64 + remaining;
            assert_eq!(announced, *total.get_or_insert(announced));
        }
    }
    assert_eq!(total, Some(file.len() as u64 - 32));
    file
}

/// Checks that an etcd that was restored from [`fill`] at `revision` can be used and maintained.
async fn assert_continues(real: &RealEtcd, revision: i64, mut keys: Vec<pb::KeyValue>) {
    let etcd = EtcdClient::new(real.addr);
    assert!(contents(&etcd).await == (revision + 1, keys.clone()), "the restored keys differ");
    assert_has_leases(&etcd).await;
    let (key, range_end) = (bytes("\0"), bytes("\0"));
    let from_next = pb::WatchCreateRequest { key, range_end, start_revision: revision + 1, ..Default::default() };
    let mut watch = etcd.watch(from_next).await.unwrap();
    assert!(watch.next().await.created);
    etcd.leases().lease_revoke(pb::LeaseRevokeRequest { id: -2 }).await.unwrap();
    assert_eq!(watch.next().await.events[0].kv.as_ref().unwrap().key, "leased");

    // These deletions make bbolt rebalance branches all over the tree.
    let most = pb::DeleteRangeRequest { key: bytes("pods/"), range_end: bytes("pods/8"), prev_kv: false };
    let revision = etcd.kv().delete_range(most.clone()).await.unwrap().into_inner().header.unwrap().revision;
    keys.retain(|pair| pair.key != "leased" && !(&most.key..&most.range_end).contains(&&pair.key));
    compact(&etcd, revision).await;
    MaintenanceClient::new(etcd.channel.clone()).defragment(pb::DefragmentRequest {}).await.unwrap();
    assert!(contents(&etcd).await == (revision, keys), "the keys differ after maintenance: {}", real.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_restores_a_snapshot_of_an_empty_and_of_a_used_key_space() {
    if !RealEtcd::is_available() {
        return;
    }
    let (testbed, dir) = (etcd_cluster(1, "").await, tempfile::tempdir().unwrap());
    let (node, file) = (&testbed.cluster.nodes[0], dir.path().join("snapshot"));
    let empty = go_back(node, &file, 1).await;
    assert_eq!(contents(&EtcdClient::new(empty.addr)).await, (2, Vec::new()));
    assert_eq!(EtcdClient::new(empty.addr).put("first", "").await.unwrap(), 3);
    drop(empty);

    let etcd = EtcdClient::new(node.etcd());
    fill(&etcd).await;
    let (revision, keys) = contents(&etcd).await;
    assert_continues(&go_back(node, &file, revision).await, revision, keys).await;
    assert!(download_json(node).await == std::fs::read(&file).unwrap(), "JSON yields another file");
    // A stream is counted when it is dropped, which may be after its client has seen the end.
    poll_until(async || match metric(node, r#"mareedb_requests_total{operation="etcd_snapshot",code="OK"}"#).await {
        3 => Ok(()),
        count => Err(format!("{count} snapshots were counted")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_gives_a_snapshot_to_users_with_the_backup_privilege() {
    if !RealEtcd::is_available() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (audit, file) = (dir.path().join("audit.jsonl"), dir.path().join("snapshot"));
    let testbed = test_cluster(3, &format!("[audit]\nfile = '{}'\n", audit.display()));
    let testbed = serving_etcd(testbed.protected_by(Protection::Users)).await;
    let nodes = &testbed.cluster.nodes;
    let etcd = EtcdClient::new(nodes[0].etcd());
    fill(&etcd).await;
    let (revision, keys) = contents(&etcd).await;
    assert_continues(&go_back(&nodes[1], &file, revision).await, revision, keys).await;
    for node in [&nodes[0], &nodes[2]] {
        assert!(download(&EtcdClient::new(node.etcd())).await.unwrap() == std::fs::read(&file).unwrap());
    }
    let action = [("event", "act"), ("user", tls::USER), ("call", "Snapshot"), ("outcome", "OK")];
    await_line(&audit, &[&action[..], &[("revision", revision.to_string().as_str())]].concat()).await;
    assert_eq!(etcdctl(&nodes[2], &["endpoint", "hashkv", "--cluster"]).unwrap().lines().count(), 3);

    let client = |name, permissions| {
        let secret = add_user(&nodes[0], name, permissions);
        let credentials = Credentials { ca: tls::credentials(&nodes[0]).ca, ..token(&secret) };
        EtcdClient::secured(nodes[0].etcd(), &Security::new(&credentials).unwrap())
    };
    let (writer, nightly) = (client("writer", "--etcd-write pods/"), client("nightly", "--power backup"));
    assert_eq!(download(&writer).await.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(hash(&writer, 0).await.unwrap_err().code(), Code::PermissionDenied);
    await_line(&audit, &[("event", "refused"), ("user", "writer"), ("call", "etcd_snapshot")]).await;
    // ACCESS-2
    fill_large(&etcd).await;
    let unread = Download::start(&nightly).await.unwrap();
    run_as_root(&nodes[0], "user remove nightly");
    assert_eq!(unread.finish().await.map(drop).unwrap_err().code(), Code::Unauthenticated);
}

/// Writes more than fits in the buffers between a node and a client.
async fn fill_large(etcd: &EtcdClient) {
    for number in 0..8 {
        put_all(etcd, [put(format!("large/{number}"), 1_000_000, 0)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_30_slow_clients_get_one_revision_despite_a_restart_and_a_compaction() {
    let testbed = etcd_cluster(1, LITTLE_MEMORY).await;
    let node = &testbed.cluster.nodes[0];
    let etcd = EtcdClient::new(node.etcd());
    let restart = async || {
        let old = node.signal_daemon("storaged", Signal::SIGKILL).unwrap();
        node.await_restart("storaged", old, TIMEOUT).await.unwrap();
    };
    fill(&etcd).await;
    fill_large(&etcd).await;
    let start = async || Download::start(&EtcdClient::new(node.etcd())).await.unwrap();
    // This is more than storaged has pins, and than the node has frames.
    let files = join_all((0..6).map(async |_| start().await.finish().await.unwrap())).await;
    assert!(files.iter().all(|file| *file == files[0]), "concurrent snapshots differ");

    let unread = start().await;
    restart().await;
    etcd.leases().lease_revoke(pb::LeaseRevokeRequest { id: 22 }).await.unwrap();
    compact(&etcd, etcd.put("pods/99", "newer").await.unwrap()).await;
    // Only a hold that is renewed lasts this long.
    tokio::time::sleep(Duration::from_millis(HOLD_MS + 3_000)).await;
    assert!(unread.finish().await.unwrap() == files[0], "the file has changed");

    // A hold does not survive a restart, unless it is renewed before the compaction has been replayed.
    let (expected, unread) = (download(&etcd).await.unwrap(), start().await);
    compact(&etcd, etcd.put("pods/99", "newest").await.unwrap()).await;
    restart().await;
    match unread.finish().await {
        Ok(file) => assert!(file == expected, "the file has changed"),
        Err(status) => assert!(status.code() == Code::Unavailable && status.message().contains("save it again")),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn a_snapshot_with_more_keys_than_fit_in_a_sort_is_restored() {
    if !RealEtcd::is_available() {
        return;
    }
    let (testbed, dir) = (etcd_cluster(1, LITTLE_MEMORY).await, tempfile::tempdir().unwrap());
    let node = &testbed.cluster.nodes[0];
    let etcd = EtcdClient::new(node.etcd());
    for first in (1..=5_000).step_by(100) {
        let grant = async |id| etcd.leases().lease_grant(pb::LeaseGrantRequest { id, ttl: TTL }).await;
        try_join_all((first..first + 100).map(grant)).await.unwrap();
    }
    for batch in 0..140 {
        put_all(&etcd, (0..3_000).map(|number| put(format!("{number}/{}", batch * 37 % 140), 0, number))).await;
    }
    let (revision, keys) = contents(&etcd).await;
    let real = go_back(node, &dir.path().join("snapshot"), revision).await;
    let log = node.log_tail();
    assert!(log.contains("sorting an etcd snapshot on disk") && !log.contains("cannot sort"), "{log}");
    let restored = EtcdClient::new(real.addr);
    assert!(contents(&restored).await == (revision + 1, keys), "the restored keys differ");
    assert_eq!(restored.leases().lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().get_ref().leases.len(), 5_000);
}

async fn hash(etcd: &EtcdClient, revision: i64) -> Result<pb::HashKvResponse, Status> {
    let mut grpc = tonic::client::Grpc::new(etcd.channel.clone());
    grpc.ready().await.unwrap();
    let (path, codec) = ("/etcdserverpb.Maintenance/HashKV".parse().unwrap(), tonic_prost::ProstCodec::default());
    Ok(grpc.unary(tonic::Request::new(pb::HashKvRequest { revision }), path, codec).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_agree_on_the_hash_of_a_revision_and_report_it_without_a_quorum() {
    let (mut testbed, Some(real)) = tokio::join!(etcd_cluster(3, ""), RealEtcd::start()) else { return };
    let members = Vec::from_iter(testbed.cluster.nodes.iter().map(|node| EtcdClient::new(node.etcd())));
    let (ours, theirs) = (&members[0], EtcdClient::new(real.addr));
    let agreed = async |revision| {
        let responses = try_join_all(members.iter().map(|member| hash(member, revision))).await.unwrap();
        assert!(responses.iter().all(|it| it.hash == responses[0].hash), "{responses:?}");
        let newest = responses[0].header.unwrap().revision;
        assert_eq!(responses[0].hash_revision, if revision == 0 { newest } else { revision });
        responses[0].hash
    };
    let assert_like_etcd = async |revisions: &[i64]| {
        for revision in revisions {
            let [found, expected] =
                [hash(&members[1], *revision).await, hash(&theirs, *revision).await].map(|result| {
                    let result = result.map(|it| (it.header.unwrap().revision, it.compact_revision));
                    result.map_err(|status| (status.code(), status.message().to_owned()))
                });
            assert_eq!(found, expected, "revision {revision}");
        }
    };
    assert_like_etcd(&[0, 1, 2]).await;
    tokio::join!(fill(ours), fill(&theirs));
    let (revision, _) = contents(ours).await;
    let filled = agreed(0).await;
    // The second write changes only the version and the revision.
    let mut hashes = std::collections::BTreeSet::from([filled, agreed(revision - 1).await]);
    for _ in 0..2 {
        theirs.put("pods/99", "changed").await.unwrap();
        hashes.insert(agreed(ours.put("pods/99", "changed").await.unwrap()).await);
    }
    assert_eq!(hashes.len(), 4);
    tokio::join!(compact(ours, revision), compact(&theirs, revision));
    assert_eq!(agreed(revision).await, filled);
    // At the compacted revision itself, etcd returns a stored result with the compaction before it.
    assert_like_etcd(&[0, revision - 1, revision + 1, revision + 2, revision + 3]).await;

    let (latest, file, addr) = (agreed(0).await, download(ours).await.unwrap(), testbed.cluster.nodes[0].etcd());
    assert_eq!(post(addr, "/v3/maintenance/hash", "").await.1["hash"], latest);
    let at_revision = json!({ "revision": revision }).to_string();
    assert_eq!(post(addr, "/v3/maintenance/hashkv", &at_revision).await.1["hash"], filled);

    testbed.cluster.nodes[1..].iter_mut().for_each(|node| node.kill9().unwrap());
    let status = async || MaintenanceClient::new(ours.channel.clone()).status(pb::StatusRequest {}).await;
    poll_until(async || match status().await {
        Ok(status) if status.get_ref().leader == 0 => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert_eq!(hash(ours, 0).await.unwrap().hash, latest);
    assert!(download(ours).await.unwrap() == file, "the last member gives another file");
}
