//! Tests that the longest keys and TTLs survive an import, a backup and a restore (ADR 65).

use super::{EtcdClient, bytes, etcd_cluster, pb};
use crate::support::real_etcd::RealEtcd;
use crate::support::run_ok;

const TTL_S: i64 = 9_000_000_000;

async fn contents(client: &EtcdClient) -> (Vec<pb::KeyValue>, i64) {
    let all = pb::RangeRequest { key: bytes("\0"), range_end: bytes("\0"), ..Default::default() };
    let lease = client.leases().lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 7, keys: false }).await.unwrap();
    (client.kv().range(all).await.unwrap().into_inner().kvs, lease.get_ref().granted_ttl)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_longest_keys_are_imported_backed_up_and_restored() {
    let (Some(etcd), first, second) = tokio::join!(RealEtcd::start(), etcd_cluster(1, ""), etcd_cluster(1, "")) else {
        return;
    };
    let source = EtcdClient::new(etcd.addr);
    source.leases().lease_grant(pb::LeaseGrantRequest { id: 7, ttl: TTL_S }).await.unwrap();
    for end in ["c", "a", "b"] {
        let key = bytes(&("k".repeat(1_572_000) + end));
        source.kv().put(pb::PutRequest { key, value: bytes(end), lease: 7, ..Default::default() }).await.unwrap();
    }
    let (expected, dir) = (contents(&source).await, tempfile::tempdir().unwrap());
    let (path, [imported, restored]) = (dir.path().join("backup"), [&first, &second].map(|it| &it.cluster.nodes[0]));
    run_ok(imported, &["import", "--etcd", &format!("http://{}", etcd.addr), "--space", "etcd"]);
    run_ok(imported, &["backup", path.to_str().unwrap()]);
    run_ok(restored, &["restore", path.to_str().unwrap()]);
    for node in [imported, restored] {
        assert!(contents(&EtcdClient::new(node.etcd())).await == expected, "the keys or the TTL differ");
    }
}
