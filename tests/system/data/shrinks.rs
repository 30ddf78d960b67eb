//! Tests that the last backup or export before a drastic shrink survives the jobs that follow.

use super::{client_at, cluster, run_ok};
use crate::etcd::{EtcdClient, serving_etcd};
use crate::support::test_cluster;
use mareedb_api::etcd as pb;
use mareedb_client::{Client, backup, prefix};
use std::path::{Path, PathBuf};

async fn fill(db: &Client) {
    (0..100).fold(db.txn().put("stays", ""), |txn, number| txn.put(format!("order/{number}"), "paid")).await.unwrap();
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::from_iter(std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()));
    files.sort();
    files
}

/// Returns the numbers of native and etcd keys in each backup of a directory.
fn backed_up(dir: &Path, secret: Option<&[u8]>) -> Vec<(u64, u64)> {
    let counts = files(dir).into_iter().map(|file| backup::verify(&file, secret, |_, _| {}).unwrap().counts);
    counts.map(|it| (it.keys, it.etcd_keys)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_9_jobs_keep_what_they_wrote_before_most_keys_were_deleted() {
    let (testbed, db) = cluster(1, "").await;
    let (node, dirs) = (&testbed.cluster.nodes[0], [(); 4].map(|()| tempfile::tempdir().unwrap()));
    let [rotated, replaced, jsonl, csv] = dirs.each_ref().map(|dir| dir.path().to_str().unwrap());
    let [backup_file, jsonl_file, csv_file] = [format!("{replaced}/a"), format!("{jsonl}/a"), format!("{csv}/a.csv")];
    let jobs = [
        &["backup", rotated, "--keep", "2"][..],
        &["backup", &backup_file],
        &["export", &jsonl_file],
        &["export", &csv_file],
    ];
    let night = || jobs.map(|job| run_ok(node, job).contains("was kept as"));
    // The header is that of release 0.4.0.
    std::fs::write(&csv_file, "\u{feff}key,value,encoding,modified,version,expires\r\nstays,,utf8,,1,\r\n").unwrap();
    fill(&db).await;
    assert_eq!(night(), [false; 4]);
    db.delete("order/0").await.unwrap();
    assert_eq!(night(), [false; 4]);
    db.delete_range(prefix("order/")).await.unwrap();
    assert_eq!(
        [night(), night(), night()],
        [[false, true, true, true], [true, false, false, false], [false; 4]],
        "RESTORE-9"
    );
    assert_eq!(backed_up(rotated.as_ref(), None), [(100, 0), (1, 0), (1, 0)]);
    assert_eq!(backed_up(replaced.as_ref(), None), [(1, 0), (100, 0)]);
    // A mistyped prefix has the same effect as a delete.
    assert!(run_ok(node, &["export", &jsonl_file, "--prefix", "typo"]).contains("a.before-shrink-2"));
    for file in [jsonl_file, csv_file] {
        assert!(run_ok(node, &["import", &format!("{file}.before-shrink-1")]).contains("imported 100 keys"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_keeps_an_encrypted_backup_if_only_the_etcd_keys_have_shrunk() {
    let (dir, testbed) = (tempfile::tempdir().unwrap(), serving_etcd(test_cluster(1, "")).await);
    let (db, etcd) = (client_at(&testbed, 0), EtcdClient::new(testbed.cluster.nodes[0].etcd()));
    let (path, secret) = (dir.path().join("nightly"), Some(&b"a long passphrase"[..]));
    fill(&db).await;
    etcd.put("/registry/a", "1").await.unwrap();
    assert_eq!(db.backup(&path, secret, |_, _| {}).await.unwrap().kept, None);
    etcd.kv().delete_range(pb::DeleteRangeRequest { key: "/registry/a".into(), ..Default::default() }).await.unwrap();
    let kept = db.backup(&path, secret, |_, _| {}).await.unwrap().kept;
    assert_eq!(kept, Some(dir.path().join("nightly.before-shrink-1")));
    assert_eq!(backed_up(dir.path(), secret), [(101, 0), (101, 1)]);
}
