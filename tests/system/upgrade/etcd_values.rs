//! Tests that the etcd data of release 0.3.0 survives the migration to format level 5, which changes
//! how large values are stored.

use crate::etcd::{EtcdClient, await_etcd, serving_etcd};
use crate::support::releases::{released_server, this_server};
use crate::support::{TIMEOUT, TestCluster, await_healthy, plain_test_cluster_of, poll_until, run_ok};
use bytes::Bytes;
use mareedb_api::etcd as pb;
use mareedb_testbed::cluster::Node;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// Values of 4 KiB and more are stored outside the tables.
const VALUE_BYTES: [usize; 6] = [10, 3_900, 4_090, 4_096, 7_000, 40_000];
const KEYS: usize = 60;

/// The expected contents of the key space.
#[derive(Clone, Default)]
struct Model {
    items: BTreeMap<Bytes, pb::KeyValue>,
    revision: i64,
}

impl Model {
    /// Writes every `step`th key in one transaction, and checks the previous versions. A key's size changes each time.
    async fn write(&mut self, node: &Node, step: usize, lease: i64) {
        let round = usize::try_from(self.revision).unwrap();
        let put = |number: usize| {
            let length = VALUE_BYTES[(number / step + round) % VALUE_BYTES.len()];
            let value = Bytes::from(format!("{number:03} {round:06}").repeat(length.div_ceil(10))).slice(..length);
            pb::PutRequest { key: format!("k{number:03}").into(), value, lease, prev_kv: true, ..Default::default() }
        };
        let puts: Vec<_> = (0..KEYS).step_by(step).map(put).collect();
        let operation = |put| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
        let request = pb::TxnRequest { success: puts.iter().cloned().map(operation).collect(), ..Default::default() };
        let response = EtcdClient::new(node.etcd()).kv().txn(request).await.unwrap().into_inner();
        self.revision = response.header.unwrap().revision;
        assert_eq!(response.responses.len(), puts.len());
        for (pb::PutRequest { key, value, .. }, result) in puts.into_iter().zip(response.responses) {
            let Some(pb::response_op::Response::ResponsePut(result)) = result.response else { panic!("not a put") };
            let previous = self.items.remove(&key);
            assert!(result.prev_kv == previous, "{}: the previous version of {key:?} is wrong", node.name);
            let (create_revision, version) =
                previous.map_or((self.revision, 1), |it| (it.create_revision, it.version + 1));
            let item = pb::KeyValue { key, create_revision, mod_revision: self.revision, version, value, lease };
            self.items.insert(item.key.clone(), item);
        }
    }

    /// Checks each node's own replica at the model's revision, with and without values.
    async fn check(&self, testbed: &TestCluster) {
        for (node, keys_only) in testbed.cluster.nodes.iter().flat_map(|node| [(node, true), (node, false)]) {
            let (key, range_end, revision) = ("k".into(), "l".into(), self.revision);
            let request = pb::RangeRequest { key, range_end, serializable: true, keys_only, ..Default::default() };
            let mut client = EtcdClient::new(node.etcd()).kv();
            poll_until(async || {
                let newest = client.range(request.clone()).await.unwrap().into_inner().header.unwrap().revision;
                (newest >= revision).then_some(()).ok_or(format!("{} is at revision {newest}", node.name))
            })
            .await;
            let response = client.range(pb::RangeRequest { revision, ..request }).await.unwrap().into_inner();
            assert_eq!((response.kvs.len(), response.count), (KEYS, KEYS as i64), "{}", node.name);
            for (found, item) in response.kvs.iter().zip(self.items.values()) {
                let expected = pb::KeyValue { value: Bytes::new(), ..item.clone() };
                assert_eq!(pb::KeyValue { value: Bytes::new(), ..found.clone() }, expected, "{}", node.name);
                let value = if keys_only { &expected.value } else { &item.value };
                assert!(found.value == value, "{}: the value of {:?} is wrong", node.name, item.key);
            }
        }
    }
}

/// Stops all nodes, which flushes their trees, and starts them with this build.
async fn restart(testbed: &mut TestCluster) {
    testbed.cluster.stop_all(TIMEOUT).unwrap();
    testbed.cluster.nodes.iter_mut().for_each(|node| node.set_executable(this_server()));
    testbed.cluster.start_all().unwrap();
    await_healthy(testbed).await;
    await_etcd(testbed).await;
}

/// Returns the tables of the etcd group's tree, which is the only one with large values.
fn tables(node: &Node) -> BTreeSet<PathBuf> {
    let files = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let trees = files(node.data.join("state")).filter(|tree| files(tree.join("values")).next().is_some());
    trees.flat_map(|tree| files(tree.join("tables"))).collect()
}

/// Overwrites some keys until each node has flushed a table and merged it into another one.
async fn write_until_compacted(model: &mut Model, nodes: &[Node]) {
    let before: Vec<_> = nodes.iter().map(tables).collect();
    let mut written = vec![BTreeSet::new(); nodes.len()];
    poll_until(async || {
        model.write(&nodes[0], 2, 0).await;
        for ((node, before), written) in nodes.iter().zip(&before).zip(&mut written) {
            written.extend(&tables(node) - before);
        }
        let is_compacted = written.iter().all(|tables| tables.iter().any(|table| !table.exists()));
        is_compacted.then_some(()).ok_or(format!("some node has compacted none of these tables: {written:?}"))
    })
    .await;
}

/// Checks the first and the current contents, and that the replicas have the same hash and none had to be rebuilt.
async fn check(testbed: &TestCluster, models: [&Model; 2]) {
    for model in models {
        model.check(testbed).await;
    }
    run_ok(&testbed.cluster.nodes[0], &["tamperlock", "seal"]);
    for node in &testbed.cluster.nodes {
        let log = std::fs::read_to_string(&node.log).unwrap().to_lowercase();
        assert_eq!(log.lines().find(|line| line.contains("quarantin")), None, "{}", node.name);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_etcd_values_survive_the_migration() {
    let Some(old) = released_server("0.3.0") else { return };
    let config = "[storage]\nunflushed_bytes_max = 262144\n";
    let mut testbed = serving_etcd(plain_test_cluster_of(old, 3, config)).await;
    let (mut model, lease) = (Model::default(), 7);
    let client = EtcdClient::new(testbed.cluster.nodes[0].etcd());
    client.leases().lease_grant(pb::LeaseGrantRequest { id: lease, ttl: 3_600 }).await.unwrap();
    model.write(&testbed.cluster.nodes[0], 1, lease).await;
    let first = model.clone();

    for node in &testbed.cluster.nodes {
        model.write(node, 5, 0).await;
    }
    write_until_compacted(&mut model, &testbed.cluster.nodes).await;

    restart(&mut testbed).await;
    model.check(&testbed).await;
    write_until_compacted(&mut model, &testbed.cluster.nodes).await;
    // This replaces some of the first values, and leaves others beside those in the new format.
    model.write(&testbed.cluster.nodes[0], 7, lease).await;

    restart(&mut testbed).await;
    check(&testbed, [&first, &model]).await;
    run_ok(&testbed.cluster.nodes[1], &["tamperlock", "verify"]);
}
