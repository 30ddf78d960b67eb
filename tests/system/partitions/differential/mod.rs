//! Sends the same random calls to a cluster with one partition and to one that is being split at random keys, and
//! compares every response and every change in a watch.
//!
//! The seed determines all calls, the number of nodes, and whether the clusters have TLS and users. `SPLIT_SEED`
//! selects it, and `SPLIT_SECONDS` continues with the following seeds for that long.

mod generator;
mod labels;
mod large;
mod side;

use super::{await_partitions, client_at};
use crate::support::{TestCluster, healthy, test_cluster};
use bytes::Bytes;
use futures::future::join;
use generator::{Generator, LONG_TTL_MS};
use labels::Labels;
use mareedb_api::v1::{self, op::Op, op_result};
use mareedb_client::{Client, Connection, ErrorCode, Repeat, prefix};
use mareedb_history::Random;
use mareedb_testbed::tls::Protection;
use side::{Call, Outcome, Response, Side};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;
use tokio::task::JoinHandle;

const STEPS: u64 = 200;
/// The numbers of steps after which a split starts, a lease is replaced, and a key expires.
const SPLIT_INTERVAL: u64 = 30;
const LEASE_INTERVAL: u64 = 25;
const EXPIRY_INTERVAL: u64 = 100;
/// The number of leases in use, in addition to the one that was revoked last.
const LIVE_LEASES: usize = 4;

struct Run<'a> {
    /// The cluster with one partition, and the one that is being split.
    whole: Side<'a>,
    split: Side<'a>,
    /// Reads the state of `whole`. Reads of `split` would hide parts of a transaction that it has not applied yet.
    observer: Client,
    items: Vec<v1::Item>,
    leases: Vec<u64>,
    /// The calls that had an idempotency key, as they were sent to each cluster.
    keyed: Vec<[Call; 2]>,
    /// How often each case has occurred. The clusters also agree if the generator produces nothing of interest.
    coverage: &'a mut BTreeMap<&'static str, u64>,
}

impl Run<'_> {
    fn generator<'a>(&'a self, random: &Random, labels: &'a Labels) -> Generator<'a> {
        Generator { random: random.clone(), items: &self.items, leases: &self.leases, labels }
    }

    fn calls(&self, call: impl Fn(&Labels) -> Call) -> [Call; 2] {
        [call(&self.whole.labels), call(&self.split.labels)]
    }

    fn count(&mut self, case: &'static str, has_occurred: bool) {
        *self.coverage.entry(case).or_default() += u64::from(has_occurred);
    }

    async fn send(&mut self, calls: [Call; 2]) -> Outcome {
        let (mut expected, mut actual) = join(self.whole.send(&calls[0]), self.split.send(&calls[1])).await;
        let key = calls[0].idempotency_key();
        if self.keyed.iter().any(|earlier| earlier[0].idempotency_key() == key) {
            // Beyond the first partition, a retry gets the present expiry time of a lease, which may have ended.
            [&mut expected, &mut actual].into_iter().for_each(side::clear_expiry_times);
        }
        assert!(
            expected == actual,
            "the responses differ\nrequest: {:?}\nwhole:   {expected:?}\nsplit:   {actual:?}\nbefore:  {:?}",
            calls[1],
            self.items
        );
        self.observe().await;
        if !calls[0].idempotency_key().is_empty() {
            self.keyed.push(calls);
        }
        expected
    }

    async fn observe(&mut self) {
        self.items = self.observer.list(prefix("")).await.expect("the keys should be listed").items;
        self.whole.labels.label_items(&mut self.items);
    }

    async fn random_call(&mut self, random: &Random) {
        let outcome = self.send(self.calls(|labels| self.generator(random, labels).call())).await;
        let txn = if let Ok(Response::Txn(txn)) = &outcome { txn.clone() } else { v1::TxnResponse::default() };
        let has =
            |is_wanted: fn(&op_result::Result) -> bool| txn.results.iter().flat_map(|it| &it.result).any(is_wanted);
        self.count("write in the failure branch", !txn.succeeded && txn.revision != 0);
        self.count("move", has(|result| matches!(result, op_result::Result::Take(it) if it.moved_to.is_some())));
        self.count("truncated range", has(|result| matches!(result, op_result::Result::Range(it) if it.more)));
        self.count(
            "replaced range",
            has(|result| matches!(result, op_result::Result::DeleteRange(it) if it.deleted > 1)),
        );
        self.count("deleted range", matches!(&outcome, Ok(Response::Deleted(it)) if it.deleted > 1));
        self.count("acquired lock", matches!(outcome, Ok(Response::Locked(_))));
        self.count("revoked lease", outcome == Err(ErrorCode::NotFound));
        self.count("key written twice", outcome == Err(ErrorCode::BadRequest));
    }

    /// Repeats an earlier call, which may have been within one partition then. Some change a comparison or a value.
    async fn retry(&mut self, random: &mut Random) {
        let mut calls = random.pick(&self.keyed).clone();
        if random.percent(25) {
            for call in &mut calls {
                match call {
                    Call::Put(put) => put.value = "other".into(),
                    Call::Txn(txn) => txn.compare.iter_mut().for_each(|compare| compare.or_absent ^= true),
                    _ => {}
                }
            }
        }
        let outcome = self.send(calls).await;
        self.count("retried write", matches!(&outcome, Ok(Response::Txn(txn)) if txn.revision != 0));
    }

    async fn delete(&mut self, items: &[v1::Item]) {
        for item in items {
            let delete = |labels: &Labels| Op::Delete(v1::op::Delete { key: labels.key_of(item) });
            let txn = |labels: &Labels| v1::TxnRequest {
                success: vec![v1::Op { op: Some(delete(labels)) }],
                ..Default::default()
            };
            self.send(self.calls(|labels| Call::Txn(txn(labels)))).await.unwrap();
        }
    }

    async fn grant(&mut self) {
        let grant = self.calls(|_| Call::Grant(v1::GrantRequest { ttl_ms: LONG_TTL_MS, ..Default::default() }));
        let Ok(Response::Lease(granted)) = self.send(grant).await else { panic!("the lease should be granted") };
        self.leases.push(granted.lease);
    }

    /// Revokes the oldest live lease, and grants another one.
    ///
    /// A single partition needs a second revision if a put writes a key that the lease's end has already changed. The
    /// test first deletes the keys with such a put.
    async fn replace_lease(&mut self) {
        self.leases.drain(..self.leases.len() - LIVE_LEASES);
        let lease = self.leases[0];
        let attached: Vec<v1::Item> = self.items.iter().filter(|item| item.lease == lease).cloned().collect();
        let collides = |item: &&v1::Item| {
            let target = item.on_expiry.as_ref().map(|put| &put.key);
            attached.iter().any(|other| other.key < item.key && Some(&other.key) == target)
        };
        let colliding: Vec<v1::Item> = attached.iter().filter(collides).cloned().collect();
        self.delete(&colliding).await;

        let request = |labels: &Labels| v1::LeaseRequest {
            lease: labels.revision(lease),
            idempotency_key: format!("revoke-{lease}"),
            ..Default::default()
        };
        let revoked = self.send(self.calls(|labels| Call::Revoke(request(labels)))).await;
        let Ok(Response::Revoked(label)) = revoked else { panic!("the lease should be revoked") };
        assert_eq!(self.send(self.calls(|labels| Call::Revoke(request(labels)))).await, revoked);
        self.send(self.calls(|_| Call::List(v1::RangeRequest::default()))).await.unwrap();
        self.count("on_expiry of a lease", self.items.iter().any(|item| item.mod_revision == label));
        self.grant().await;
    }

    async fn expire_key(&mut self, random: &Random) {
        let put = self.calls(|labels| self.generator(random, labels).expiring_put());
        let Ok(Response::Put(label)) = self.send(put).await else { panic!("the key should be written") };
        join(self.whole.await_expiry(label), self.split.await_expiry(label)).await;
        self.observe().await;
    }

    async fn compare_watches(&mut self) {
        let put = self.calls(|_| Call::Put(v1::PutRequest { key: "a/0".into(), ..Default::default() }));
        let Ok(Response::Put(label)) = self.send(put).await else { panic!("the key should be written") };
        let (expected, actual) = join(self.whole.take_changes(label), self.split.take_changes(label)).await;
        for index in 0..expected.len().max(actual.len()) {
            assert_eq!(expected.get(index), actual.get(index), "the watches differ");
        }
    }
}

/// Starts a split, which then overlaps the following calls.
fn start_split(client: Client, key: Bytes) -> JoinHandle<()> {
    eprintln!("splitting at {}", key.escape_ascii());
    tokio::spawn(async move {
        let split = client.connection().call(Repeat::Harmless, |channel, timeout_ms| {
            let request = v1::SplitRequest { key: key.clone(), timeout_ms };
            async move { Connection::partitioning(channel).split(request).await }
        });
        split.await.expect("the split should succeed");
    })
}

async fn run_seed(seed: u64, whole: &TestCluster, split: &TestCluster, coverage: &mut BTreeMap<&'static str, u64>) {
    let mut run = Run {
        whole: Side::new(whole).await,
        split: Side::new(split).await,
        observer: client_at(&whole.cluster.nodes[0]),
        items: Vec::new(),
        leases: Vec::new(),
        keyed: Vec::new(),
        coverage,
    };
    for _ in 0..LIVE_LEASES {
        run.grant().await;
    }
    let (mut boundaries, mut splitting) = (BTreeSet::new(), tokio::spawn(async {}));
    for step in 1..=STEPS {
        let random = |purpose| Random::new(seed).fork(purpose, step);
        if step % SPLIT_INTERVAL == 10 {
            splitting.await.expect("the previous split should succeed");
            let boundary = run.generator(&random("split"), &run.split.labels).boundary();
            boundaries.insert(boundary.clone());
            splitting = start_split(client_at(random("node").pick(&split.cluster.nodes)), boundary);
        }
        run.random_call(&random("call")).await;
        let mut retry = random("retry");
        if retry.percent(15) && !run.keyed.is_empty() {
            run.retry(&mut retry).await;
        }
        if step % LEASE_INTERVAL == 0 {
            run.replace_lease().await;
        }
        if step % EXPIRY_INTERVAL == 0 {
            run.expire_key(&random("expiry")).await;
            run.compare_watches().await;
        }
    }
    splitting.await.expect("the last split should succeed");
    await_partitions(&split.cluster.nodes[0], "all splits", |all| all.len() == boundaries.len() + 1).await;
}

fn variable(name: &str) -> u64 {
    std::env::var(name).map_or(0, |text| text.parse().unwrap_or_else(|_| panic!("{name} should be a number")))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_calls_get_the_same_responses_as_from_one_partition() {
    let (started, mut coverage) = (Instant::now(), BTreeMap::new());
    for seed in variable("SPLIT_SEED").. {
        eprintln!("SPLIT_SEED={seed} ./test partitions::differential");
        // One node is several times faster, and three nodes also cover remote leaders.
        let nodes = if seed % 2 == 0 { 3 } else { 1 };
        let protection = if seed % 3 == 0 { Protection::Users } else { Protection::Open };
        let start = |nodes| healthy(test_cluster(nodes, "").protected_by(protection));
        let (whole, split) = join(start(1), start(nodes)).await;
        Box::pin(run_seed(seed, &whole, &split, &mut coverage)).await;
        if started.elapsed().as_secs() >= variable("SPLIT_SECONDS") {
            break;
        }
    }
    assert!(coverage.values().min() > Some(&0), "the responses agree, but a case never occurred: {coverage:#?}");
}
