//! ETCD-11: tests backups of the etcd key space, and the import of a real etcd.

use super::{EtcdClient, await_etcd, bytes, etcd_cluster, pb, serving_etcd};
use crate::support::real_etcd::RealEtcd;
use crate::support::releases::this_server;
use crate::support::{TIMEOUT, healthy, plain_test_cluster_of, recover, run, run_ok, stop, test_cluster};
use mareedb_client::backup::{Counts, Users};
use mareedb_client::{Client, Connection, ErrorCode, Repeat, v1};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::tls::{self, Protection};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

pub(super) const LEASE: i64 = i64::MAX - 7;
const LEASE_WITHOUT_KEYS: i64 = 8;

pub(super) fn native_client(node: &Node) -> Client {
    Client::from(Connection::secured(vec![node.grpc()], TIMEOUT, tls::security(node.rest())))
}

/// Writes leases and four pages of keys. A backup reads two pages ahead, and releases its pin with the last one.
pub(super) async fn fill(etcd: &EtcdClient) {
    for id in [LEASE, LEASE_WITHOUT_KEYS] {
        etcd.leases().lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
    }
    for key in ["a", "b", "c", "d", "e"] {
        etcd.put(key, &key.repeat(600_000)).await.unwrap();
    }
    etcd.kv().put(pb::PutRequest { key: bytes("a"), lease: LEASE, ..Default::default() }).await.unwrap();
}

/// Returns the current revision and all keys.
pub(super) async fn contents(etcd: &EtcdClient) -> (i64, Vec<pb::KeyValue>) {
    let all = pb::RangeRequest { key: bytes("\0"), range_end: bytes("\0"), ..Default::default() };
    let response = etcd.kv().range(all).await.unwrap().into_inner();
    (response.header.unwrap().revision, response.kvs)
}

/// Checks that the key space has these keys and the leases of [`fill`], and that its history starts at `revision`.
pub(super) async fn assert_continues(etcd: &EtcdClient, revision: i64, keys: &[pb::KeyValue]) {
    let found = contents(etcd).await;
    assert_eq!(found.0, revision);
    assert!(found.1 == keys, "the keys, their revisions or their leases differ");
    for id in [LEASE, LEASE_WITHOUT_KEYS] {
        let lease = etcd.leases().lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false }).await;
        let lease = lease.unwrap().into_inner();
        assert!(lease.granted_ttl == 600 && (300..=600).contains(&lease.ttl), "{lease:?}");
    }
    etcd.leases().lease_revoke(pb::LeaseRevokeRequest { id: LEASE }).await.unwrap();
    let first_response = async |start_revision| {
        let request = pb::WatchCreateRequest { key: bytes("a"), start_revision, prev_kv: true, ..Default::default() };
        let mut watch = etcd.watch(request).await.unwrap();
        assert!(watch.next().await.created);
        watch.next().await
    };
    assert_eq!(first_response(revision - 1).await.compact_revision, revision);
    assert_eq!(first_response(revision).await.compact_revision, 0, "a watch can start at the final revision");
    let deletion = first_response(revision + 1).await.events.remove(0);
    assert_eq!((deletion.kv.unwrap().mod_revision, deletion.prev_kv.as_ref()), (revision + 1, keys.first()));
}

/// Starts a backup as a client that cannot store the etcd key space, and returns that key space's moment.
async fn begin_without_etcd(db: &Client) -> Result<Option<v1::EtcdMoment>, Option<ErrorCode>> {
    let begin = db.connection().call(Repeat::Read, async |channel, _| {
        Connection::backups(channel).begin(v1::BeginBackupRequest::default()).await
    });
    begin.await.map(|moment| moment.into_inner().etcd).map_err(|error| error.code())
}

/// Runs a backup or restore until it has transferred its first etcd keys.
async fn interrupt<T: std::fmt::Debug>(transfer: impl AsyncFnOnce(&dyn Fn(&v1::BackupMoment, Counts)) -> T) {
    let halfway = Notify::new();
    let progress = |_: &v1::BackupMoment, counts: Counts| {
        if counts.etcd_keys > 0 {
            halfway.notify_one();
        }
    };
    tokio::select! {
        biased;
        () = halfway.notified() => {}
        result = transfer(&progress) => panic!("the transfer ended before it could be interrupted: {result:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_key_spaces_are_backed_up_and_restored_despite_interruptions() {
    let with_users = || serving_etcd(test_cluster(1, "").protected_by(Protection::Users));
    let clusters = tokio::join!(with_users(), with_users());
    let [old, new] = [&clusters.0, &clusters.1].map(|testbed| &testbed.cluster.nodes[0]);
    let (source, target) = (EtcdClient::new(old.etcd()), EtcdClient::new(new.etcd()));
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let (file, db) = (path.to_str().unwrap(), native_client(old));
    fill(&source).await;
    db.put("a", "native").await.unwrap();
    let (revision, keys) = contents(&source).await;

    assert_eq!(begin_without_etcd(&db).await, Err(Some(ErrorCode::PreconditionFailed)));
    interrupt(async |progress| db.backup(&path, None, progress).await).await;
    let later = source.put("d", "later").await.unwrap();
    source.kv().compact(pb::CompactionRequest { revision: later, physical: true }).await.unwrap();
    assert!(run_ok(old, &["backup", file]).contains("from an earlier run"));
    assert!(run_ok(old, &["backup", "verify", file]).contains("etcd key space: 5 keys, 2 leases"));
    assert_eq!(run_ok(old, &["backup", "cat", file, "--space", "etcd"]).lines().count(), 5);
    assert!(run_ok(old, &["export"]).contains("leaves out the etcd key space"));

    let rejection = run(old, &["restore", file], 1);
    assert!(rejection.contains("the etcd key space is not empty") && rejection.contains("native keys"), "{rejection}");

    let db = native_client(new);
    interrupt(async |progress| db.restore(&path, None, Users::Restore, progress).await).await;
    assert!(target.get("a").await.is_err());
    assert!(db.import_etcd(5, false).await.is_err(), "an import must not replace a restore");
    run_ok(new, &["restore", "--abandon"]);
    assert_eq!(contents(&target).await, (1, Vec::new()));
    interrupt(async |progress| db.restore(&path, None, Users::Restore, progress).await).await;
    assert!(run_ok(new, &["restore", file]).contains("from an earlier run"));
    assert!(run(new, &["restore", file], 1).contains("already been restored"));
    assert_eq!(db.get("a").await.unwrap().unwrap().value, "native");
    assert_continues(&target, revision + 1_000_000_000, &keys).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_is_imported_with_its_revisions_once_its_writers_have_stopped() {
    let (Some(real), testbed) = tokio::join!(RealEtcd::start(), etcd_cluster(1, "")) else { return };
    let (node, url) = (&testbed.cluster.nodes[0], real.url());
    let (source, target) = (EtcdClient::new(real.addr), EtcdClient::new(node.etcd()));
    let import =
        |options: &[&str], code| run(node, &[&["import", "--etcd", &url, "--space", "etcd"], options].concat(), code);
    fill(&source).await;
    run_ok(node, &["put", "a", "native"]);
    assert!(import(&["--dry-run"], 0).contains("validated 5 keys and 2 leases"));
    assert_eq!(contents(&target).await, (1, Vec::new()));

    let is_stopped = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn({
        let (source, is_stopped) = (source.clone(), is_stopped.clone());
        async move {
            while !is_stopped.load(Ordering::Relaxed) {
                source.put("busy", "").await.unwrap();
            }
        }
    });
    let rejected = import(&[], 1);
    assert!(rejected.contains("written to during the copy") && rejected.contains("'busy'"), "{rejected}");
    is_stopped.store(true, Ordering::Relaxed);
    writer.await.unwrap();
    assert!(target.put("early", "").await.is_err());
    assert!(run_ok(node, &["get", "a"]).contains("native"));

    // The failed import has already copied this key.
    source.kv().delete_range(pb::DeleteRangeRequest { key: bytes("b"), ..Default::default() }).await.unwrap();
    let (revision, keys) = contents(&source).await;
    let summary: serde_json::Value = serde_json::from_str(&import(&["-o", "json"], 0)).unwrap();
    assert!(summary["imported"] == keys.len() && summary["revision"] == revision.to_string().as_str(), "{summary}");
    assert!(import(&[], 1).contains("the etcd key space is not empty"));
    assert_continues(&target, revision, &keys).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_cluster_is_backed_up_until_an_import_into_it_succeeds() {
    const SKIPPED_TO: i64 = 1_000_000_001;
    let mut testbed = healthy(plain_test_cluster_of(this_server(), 1, "")).await;
    let node = &mut testbed.cluster.nodes[0];
    run_ok(node, &["put", "a", "native"]);
    stop(node);
    node.enable_etcd().unwrap();
    recover(node);
    await_etcd(&testbed).await;
    let node = &testbed.cluster.nodes[0];
    let (db, etcd, dir) = (native_client(node), EtcdClient::new(node.etcd()), tempfile::tempdir().unwrap());
    let path = dir.path().join("backup");
    assert_eq!(contents(&etcd).await, (SKIPPED_TO, Vec::new()));

    assert_eq!(begin_without_etcd(&db).await, Ok(None));
    etcd.leases().lease_grant(pb::LeaseGrantRequest { id: LEASE, ttl: 600 }).await.unwrap();
    assert_eq!(begin_without_etcd(&db).await, Err(Some(ErrorCode::PreconditionFailed)));
    etcd.leases().lease_revoke(pb::LeaseRevokeRequest { id: LEASE }).await.unwrap();

    // Two of these records do not fit into one step, so adding the second one sends the first.
    let record = |key| {
        let (key, value) = (bytes(key), vec![7; 600_000].into());
        let item = v1::Item { key, value, create_revision: 2, mod_revision: 5, version: 1, ..Default::default() };
        v1::BackupRecord { record: Some(v1::backup_record::Record::EtcdItem(item)), left_ms: 0 }
    };
    let mut unfinished = db.import_etcd(5, false).await.unwrap();
    for key in ["a", "b"] {
        unfinished.add(record(key)).await.unwrap();
    }
    let backup = db.backup(&path, None, |_, _| {}).await.unwrap();
    assert_eq!((backup.counts.keys, backup.moment.etcd), (1, None));

    let mut import = db.import_etcd(5, false).await.unwrap();
    import.add(record("c")).await.unwrap();
    // Each of the two imports has moved beyond the revisions that clients could watch.
    assert_eq!(import.finish(5).await, Ok(SKIPPED_TO.cast_unsigned() + 4));
    let keys = Vec::from_iter(contents(&etcd).await.1.into_iter().map(|pair| (pair.key, pair.mod_revision)));
    assert_eq!(keys, [(bytes("c"), 5)]);
    assert_eq!(begin_without_etcd(&db).await, Err(Some(ErrorCode::PreconditionFailed)));
    etcd.kv().delete_range(pb::DeleteRangeRequest { key: bytes("c"), ..Default::default() }).await.unwrap();
    assert_eq!(contents(&etcd).await, (SKIPPED_TO + 5, Vec::new()));
    assert_eq!(begin_without_etcd(&db).await, Err(Some(ErrorCode::PreconditionFailed)));
}
