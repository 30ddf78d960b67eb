//! Fills a new cluster with data and history, and checks that both stay intact (DUR-1).
//!
//! The keys are written and read in batches. A batch's values follow from its number, so the runner stores none of
//! them. No client uses or watches these keys.

use crate::checks::{Finding, HEAL_TIMEOUT};
use crate::client::{Api, Client, Failure, Item, Reply, Request, Step, Target};
use crate::cluster::{TestCluster, describe};
use crate::programs::INSTALLED;
use futures::future::try_join_all;
use mareedb_api::ErrorCode;
use mareedb_history::{Consistency, Random};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The number and size of a batch's values. A node stores the small ones in its tables, and the others in value files.
const VALUES: [(usize, usize); 2] = [(32, 2_000), (8, 17_000)];
const BATCHES_PER_MB: u64 = 5;
/// The history has one batch for this many batches of data.
const HISTORY_SHARE: u64 = 8;
/// The batches of the history overwrite each other in this many sets of keys.
const HISTORY_SETS: u64 = 4;
const RETENTION: &str = "/v1/retention?prefix=history/&history_ms=86400000";
const WRITERS: u64 = 8;
/// After each round, every node is asked for one in this many batches.
const SAMPLE_STEP: u64 = 32;

/// What a cluster was filled with.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bulk {
    /// Whether the data is in the etcd key space. The history never is, because the programs compact that key space.
    is_etcd: bool,
    batches: u64,
    /// The number and revision of each batch of the history.
    versions: Vec<(u64, u64)>,
    /// In BFT mode, each node's log file and its length before the history was written.
    logs: Vec<(PathBuf, usize)>,
}

fn data_prefix(batch: u64) -> String {
    format!("bulk/{batch:06}/")
}

fn history_prefix(batch: u64) -> String {
    format!("history/{}/", batch % HISTORY_SETS)
}

/// Returns the keys of a batch in order, with random text as their values.
fn pairs(prefix: &str, batch: u64) -> Vec<(String, String)> {
    let mut random = Random::new(batch).fork(prefix, 0);
    let sizes = VALUES.into_iter().flat_map(|(count, bytes)| std::iter::repeat_n(bytes, count));
    let pair = |(number, bytes): (usize, usize)| {
        let mut value = Vec::with_capacity(bytes);
        while value.len() < bytes {
            // Each byte is one of the 64 characters from '0'.
            value.extend(((random.next_u64() & 0x3f3f_3f3f_3f3f_3f3f) + 0x3030_3030_3030_3030).to_le_bytes());
        }
        (format!("{prefix}{number:02}"), String::from_utf8(value).expect("the bytes are ASCII"))
    };
    sizes.enumerate().map(pair).collect()
}

/// Writes batches through the leader, and returns the number and revision of each. A retry may write a batch twice,
/// which changes neither the data nor the state at those revisions.
async fn write(
    cluster: &TestCluster,
    api: Api,
    prefix: fn(u64) -> String,
    count: u64,
) -> Result<Vec<(u64, u64)>, String> {
    let writers = (0..WRITERS).map(|writer| async move {
        let mut client = Client::for_each_node(api, cluster.targets()).swap_remove(cluster.leader());
        let mut written = Vec::new();
        for batch in (0..count).filter(|batch| batch % WRITERS == writer) {
            let steps = pairs(&prefix(batch), batch).into_iter().map(|(key, value)| Step::Put(key, value));
            match client.send_home(&Request::Txn(Vec::new(), steps.collect()), HEAL_TIMEOUT).await {
                Ok(Reply::Txn { revision, .. }) => written.push((batch, revision)),
                other => return Err(format!("cannot write {} to a healthy cluster: {other:?}", prefix(batch))),
            }
        }
        Ok(written)
    });
    Ok(try_join_all(writers).await?.concat())
}

/// Writes the data to the key space that the clients of the first round use.
pub(crate) async fn fill_data(cluster: &TestCluster, megabytes: u32) -> Result<(), String> {
    let batches = u64::from(megabytes) * BATCHES_PER_MB;
    let bulk = Bulk { is_etcd: cluster.uses_etcd, batches, ..Bulk::default() };
    write(cluster, bulk.api(), data_prefix, batches).await?;
    *cluster.bulk.lock() = bulk;
    Ok(())
}

/// Writes the history for that much data, under a prefix with a long retention.
pub(crate) async fn fill_history(cluster: &TestCluster, megabytes: u32) -> Result<(), String> {
    let mut client = cluster.node(0).client();
    let result = client.request(http::Method::PUT, RETENTION, &[], bytes::Bytes::new(), HEAL_TIMEOUT).await;
    if !result.as_ref().is_ok_and(|response| response.status == 200) {
        return Err(format!("PUT {RETENTION}: {}", describe(&result)));
    }
    let count = (u64::from(megabytes) * BATCHES_PER_MB).div_ceil(HISTORY_SHARE);
    let with_length = |(_, log): (String, PathBuf)| {
        let length = std::fs::read(&log).unwrap_or_default().len();
        (log, length)
    };
    let logs = cluster.logs().into_iter().filter(|_| cluster.is_bft).map(with_length).collect();
    let versions = write(cluster, Api::Grpc, history_prefix, count).await?;
    let mut bulk = cluster.bulk.lock();
    (bulk.versions, bulk.logs) = (versions, logs);
    Ok(())
}

/// Checks a sample of the data and of the history on every node. The seed selects it. Returns the number of keys read.
pub(crate) async fn check_sample(cluster: &TestCluster, seed: u64) -> Result<u64, Finding> {
    let bulk = &cluster.bulk.lock().clone();
    let nodes = cluster.targets().into_iter().enumerate().map(|(at, target)| async move {
        let is_chosen = |batch: u64, count: u64| {
            let step = SAMPLE_STEP.min(count);
            batch % step == (seed % step + at as u64 * 5) % step
        };
        let name = format!("node{}", at + 1);
        let mut reader = Reader::new(bulk.api(), target, &name);
        let mut keys = 0;
        for batch in (0..bulk.batches).filter(|batch| is_chosen(*batch, bulk.batches)) {
            keys += reader.check(data_prefix(batch), batch, Consistency::Stale).await?;
        }
        let mut reader = Reader { bft_log: bulk.logs.get(at), ..Reader::new(Api::Grpc, target, &name) };
        for &(batch, revision) in bulk.versions.iter().filter(|it| is_chosen(it.0, bulk.versions.len() as u64)) {
            keys += reader.check(history_prefix(batch), batch, Consistency::At(revision)).await?;
        }
        Ok::<u64, Finding>(keys)
    });
    Ok(try_join_all(nodes).await?.into_iter().sum())
}

impl Bulk {
    fn api(&self) -> Api {
        if self.is_etcd { Api::Etcd } else { Api::Grpc }
    }

    /// Checks all data on a node into which a backup was restored. Returns the number of keys read.
    pub(crate) async fn check_restored(&self, target: Target) -> Result<u64, Finding> {
        let (mut reader, mut keys) = (Reader::new(self.api(), target, "the restored cluster"), 0);
        for batch in 0..self.batches {
            keys += reader.check(data_prefix(batch), batch, Consistency::Stale).await?;
        }
        Ok(keys)
    }
}

/// Reads batches from one node.
struct Reader<'a> {
    client: Client,
    name: &'a str,
    /// In BFT mode, a node has no history from before a snapshot that it has installed. Its log must show one.
    bft_log: Option<&'a (PathBuf, usize)>,
}

impl Reader<'_> {
    fn new(api: Api, target: Target, name: &str) -> Reader<'_> {
        Reader { client: Client::for_each_node(api, vec![target]).swap_remove(0), name, bft_log: None }
    }

    /// Compares a batch with what was written. Returns the number of its keys.
    async fn check(&mut self, prefix: String, batch: u64, consistency: Consistency) -> Result<u64, Finding> {
        let (name, expected) = (self.name, pairs(&prefix, batch));
        let request = Request::Range { prefix, consistency };
        let reply = match self.client.send_home(&request, Duration::ZERO).await {
            Err(Failure::NoEffect(code)) if code == ErrorCode::RevisionCompacted.as_str() => {
                let finding = Finding::new("DUR-1", format!("{name} has lost history: {request:?}: {code}"));
                let has_snapshot = self.bft_log.is_some_and(|(log, start)| has_installed_snapshot(log, *start));
                return if has_snapshot { Ok(0) } else { Err(finding) };
            }
            Err(_) => self.client.send_home(&request, HEAL_TIMEOUT).await,
            reply => reply,
        };
        match reply {
            Ok(Reply::Items(items)) => match find_difference(&items, &expected) {
                None => Ok(items.len() as u64),
                Some(difference) => Err(Finding::new("DUR-1", format!("{name}: {request:?}: {difference}"))),
            },
            other => Err(Finding::new("LIVE-4", format!("{name}: {request:?}: {other:?}"))),
        }
    }
}

/// Returns whether a node's log reports a snapshot after the offset `start`.
fn has_installed_snapshot(log: &Path, start: usize) -> bool {
    let log = std::fs::read(log).unwrap_or_default();
    String::from_utf8_lossy(log.get(start..).unwrap_or_default()).contains(INSTALLED)
}

fn find_difference(items: &[Item], expected: &[(String, String)]) -> Option<String> {
    match items.iter().zip(expected).find(|(item, (key, value))| item.key != *key || item.value != *value) {
        Some((item, (key, _))) => Some(format!("'{key}' is missing or has changed; the response has {item:?}")),
        None => (items.len() != expected.len()).then(|| format!("{} keys instead of {}", items.len(), expected.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn items(prefix: &str, batch: u64) -> Vec<Item> {
        pairs(prefix, batch).into_iter().map(|(key, value)| Item { key, value, revision: 1, version: 1 }).collect()
    }

    #[test]
    fn only_a_snapshot_after_the_history_was_written_explains_its_loss() {
        let log = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&log, format!("{INSTALLED}\nreplica started\n")).unwrap();
        assert!(has_installed_snapshot(log.path(), 0));
        assert!(!has_installed_snapshot(log.path(), INSTALLED.len()));
    }

    #[test]
    fn a_lost_key_a_changed_byte_and_another_version_are_detected() {
        let (expected, intact) = (pairs("history/1/", 1), items("history/1/", 1));
        assert_eq!(intact.iter().map(|item| item.value.len() as u64).sum::<u64>() * BATCHES_PER_MB, 1_000_000);
        assert_eq!(find_difference(&intact, &expected), None);
        let mut changed = intact.clone();
        changed[35].value.replace_range(9_000..9_001, "!");
        for damaged in [&intact[1..], &intact[..39], &changed[..], &items("history/1/", 1 + HISTORY_SETS)[..]] {
            assert!(find_difference(damaged, &expected).is_some());
        }
    }
}
