//! Sends the same random calls to a real etcd and to a cluster, and compares every response.
//!
//! The seed determines all calls. `ETCD_SEED` selects it, and `ETCD_SECONDS` continues with the following seeds for
//! that long. `MAREEDB_ETCD` selects the etcd. [`differences`] lists everything that is not compared.

mod calls;
mod coverage;
mod differences;
mod extremes;
mod generator;
mod scale;
mod users;
mod watches;

use super::{EtcdClient, etcd_cluster};
use crate::support::real_etcd::RealEtcd;
use calls::{Call, Outcome, Response};
use coverage::Coverage;
use differences::Release;
use futures::future::join;
use generator::{Action, Generator};
use std::fmt::Debug;
use std::time::Instant;
use watches::{Server, Watches};

/// The rounds of a seed. Each has its own watch stream, and uses the next node.
const ROUNDS: usize = 6;
const ACTIONS_PER_ROUND: usize = 300;

/// A client of one server, and its watch stream.
struct Side {
    client: EtcdClient,
    watches: Watches,
}

impl Side {
    async fn new(client: EtcdClient, server: Server) -> Side {
        Side { watches: Watches::open(&client, server).await, client }
    }
}

struct Round<'a> {
    expected: Side,
    actual: Side,
    generator: &'a mut Generator,
    coverage: &'a mut Coverage,
}

impl Round<'_> {
    async fn run(&mut self) {
        for _ in 0..ACTIONS_PER_ROUND {
            match self.generator.action() {
                Action::Call(call) => {
                    // Otherwise, timing would decide whether the compaction affects undelivered events.
                    if matches!(call, Call::Compact(_)) {
                        self.compare_watches().await;
                    }
                    self.call(call).await;
                }
                Action::Watch(request) => {
                    join(self.expected.watches.create(&request), self.actual.watches.create(&request)).await;
                    while self.generator.revision < request.start_revision {
                        self.advance().await;
                    }
                    self.compare_watches().await;
                }
                Action::CancelWatch(id) => {
                    self.compare_watches().await;
                    join(self.expected.watches.cancel(id), self.actual.watches.cancel(id)).await;
                }
            }
        }
        self.compare_watches().await;
    }

    async fn call(&mut self, call: Call) {
        let mut expected = self.compare(&call, call.send(&self.actual.client)).await;
        self.coverage.record_outcome(&expected);
        if let Some(header) = expected.as_mut().ok().and_then(Response::header) {
            self.generator.revision = header.revision;
            if let Call::Compact(request) = call {
                self.generator.compacted = request.revision;
            }
        }
    }

    /// Sends a call to etcd, and compares its outcome with that of Maree-DB. Returns etcd's.
    async fn compare(&self, call: &Call, actual: impl Future<Output = Outcome>) -> Outcome {
        let release = self.generator.release;
        let for_etcd = differences::call_for_etcd(release, call);
        let (expected, mut actual) = join(for_etcd.send(&self.expected.client), actual).await;
        if let Ok(response) = &mut actual {
            differences::omit_leases(release, call, response);
        }
        self.assert_same(call, &expected, &actual);
        expected
    }

    /// Creates a new revision.
    async fn advance(&mut self) {
        let put = self.generator.plain_put();
        self.call(Call::Put(put)).await;
    }

    /// Compares what each watch has received since the previous comparison.
    async fn compare_watches(&mut self) {
        // The new revision distinguishes this comparison's progress response from those to earlier requests.
        self.advance().await;
        let revision = self.generator.revision;
        let (expected, actual) = join(self.expected.watches.drain(revision), self.actual.watches.drain(revision)).await;
        for index in 0..expected.len().max(actual.len()) {
            let (expected, actual) = (expected.get(index), actual.get(index));
            let id = expected.iter().chain(&actual).map(|response| response.watch_id).min();
            self.assert_same(&id.and_then(|id| self.expected.watches.request(id)), &expected, &actual);
        }
        expected.iter().for_each(|response| self.coverage.record_watch(response));
    }

    fn assert_same<T: Debug + PartialEq>(&self, request: &impl Debug, expected: &T, actual: &T) {
        let Generator { revision, compacted, .. } = &self.generator;
        assert!(
            expected == actual,
            "the responses differ at revision {revision}, compacted at {compacted}\n\
             request:  {:.20000}\netcd:     {:.20000}\nMaree-DB: {:.20000}",
            format!("{request:?}"),
            format!("{expected:?}"),
            format!("{actual:?}"),
        );
    }
}

/// Starts an etcd whose differences are known. Other releases differ in details, such as the order of their checks.
async fn start_reference() -> Option<(RealEtcd, Release)> {
    let etcd = RealEtcd::start().await?;
    let release = match etcd.version().await {
        version if version.starts_with("3.5.") => Release::V3_5,
        version if version.starts_with("3.7.") => Release::V3_7,
        version => {
            eprintln!("SKIPPED: the references are etcd 3.5 and 3.7, but scripts/etcd found {version}");
            return None;
        }
    };
    Some((etcd, release))
}

fn variable(name: &str) -> u64 {
    std::env::var(name).map_or(0, |text| text.parse().unwrap_or_else(|_| panic!("{name} should be a number")))
}

#[tokio::test]
async fn random_calls_get_the_same_responses_as_from_etcd() {
    let (started, mut coverage) = (Instant::now(), Coverage::default());
    for seed in variable("ETCD_SEED").. {
        eprintln!("ETCD_SEED={seed} ./test etcd::differential");
        // One node is several times faster, and three nodes also cover followers.
        let nodes = if seed % 2 == 0 { 1 } else { 3 };
        let (Some((etcd, release)), testbed) = join(start_reference(), etcd_cluster(nodes, "")).await else { return };
        let mut generator = Generator::new(seed, release);
        for node in testbed.cluster.nodes.iter().cycle().take(ROUNDS) {
            let expected = Side::new(EtcdClient::new(etcd.addr), Server::Etcd).await;
            let actual = Side::new(EtcdClient::new(node.etcd()), Server::MareeDb).await;
            Box::pin(Round { expected, actual, generator: &mut generator, coverage: &mut coverage }.run()).await;
        }
        if started.elapsed().as_secs() >= variable("ETCD_SECONDS") {
            break;
        }
    }
    coverage.assert_complete();
}
