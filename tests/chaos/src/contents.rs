//! Compares the contents of the nodes' state machines, using stale reads that each node serves locally.
//!
//! This detects a key that a follower's tree loses in a compaction or a restart. The DET-1 digest would miss the loss
//! because it is a sum over changes, and linearizable reads would miss it because the leader serves them.

use crate::checks::{Finding, HEAL_TIMEOUT, await_equal_replicas};
use crate::client::{Api, Client, Item, Reply, Request};
use crate::cluster::TestCluster;
use mareedb_history::Consistency;

/// Number of comparisons before a difference counts as a violation. A restarted storaged briefly serves only its
/// flushed state, whereas a lost key never reappears.
const ATTEMPTS: usize = 4;

/// The keys of a round, to be compared again later.
#[derive(Debug)]
pub struct RetainedKeys {
    /// Prefix of the round's keys.
    pub label: String,
    /// The API through which the keys were read, which determines their key space.
    pub api: Api,
    items: Vec<Item>,
}

/// Checks that all replicas have the same digest, and that the clients' home nodes store the same keys for a round
/// (DET-1). There must be no concurrent writes.
///
/// # Errors
/// Returns a finding if two nodes still differ after `ATTEMPTS` comparisons, or if a node does not respond.
pub async fn check_equal(cluster: &TestCluster, clients: &mut [Client], label: &str) -> Result<RetainedKeys, Finding> {
    retry(ATTEMPTS, async || {
        await_equal_replicas(cluster).await?;
        Ok(compare_all(clients, label).await)
    })
    .await
}

/// Returns the first successful result, or the last finding. An error in the outer `Result` is not retried.
async fn retry<T>(
    attempts: usize,
    mut attempt: impl AsyncFnMut() -> Result<Result<T, Finding>, Finding>,
) -> Result<T, Finding> {
    for _ in 1..attempts {
        if let Ok(seen) = attempt().await? {
            return Ok(seen);
        }
    }
    attempt().await?
}

async fn compare_all(clients: &mut [Client], label: &str) -> Result<RetainedKeys, Finding> {
    let mut first: Option<(usize, Vec<Item>)> = None;
    let api = clients[0].api();
    for client in clients {
        let items = read_keys(client, label).await?;
        match &first {
            None => first = Some((client.home(), items)),
            Some((other, known)) => compare(known, &items).map_err(|message| {
                let (here, there) = (client.home() + 1, *other + 1);
                Finding::new("DET-1", format!("node{there} and node{here}: {message}"))
            })?,
        }
    }
    Ok(RetainedKeys { label: label.to_owned(), api, items: first.map_or_else(Vec::new, |(_, items)| items) })
}

/// Checks that the retained keys are unchanged on all nodes (DUR-1).
///
/// # Errors
/// Returns a finding if the keys have changed or two nodes differ.
pub async fn check_retained(
    cluster: &TestCluster,
    clients: &mut [Client],
    retained: &RetainedKeys,
) -> Result<(), Finding> {
    let now = check_equal(cluster, clients, &retained.label).await?;
    compare(&retained.items, &now.items)
        .map_err(|message| Finding::new("DUR-1", format!("keys changed without a write (before and after): {message}")))
}

async fn read_keys(client: &mut Client, label: &str) -> Result<Vec<Item>, Finding> {
    let request = Request::Range { prefix: format!("{label}/"), consistency: Consistency::Stale };
    let at = client.home() + 1;
    let unavailable = |reason: String| {
        let reason = format!("cannot list the keys on node{at}: {reason}");
        Finding::new("LIVE-4", reason)
    };
    match client.send_home(&request, HEAL_TIMEOUT).await {
        Ok(Reply::Items(items)) => Ok(items),
        Ok(other) => Err(unavailable(format!("{other:?}"))),
        Err(failure) => Err(unavailable(format!("{failure:?}"))),
    }
}

/// Compares two lists of keys, and returns the first difference as an error.
fn compare(one: &[Item], other: &[Item]) -> Result<(), String> {
    let pairs = one.iter().zip(other).find(|(one, other)| one != other);
    match pairs {
        Some((one, other)) => Err(format!("{one:?} and {other:?}")),
        None if one.len() != other.len() => {
            let longer = if one.len() > other.len() { one } else { other };
            let extra = &longer[one.len().min(other.len())];
            let (one, other) = (one.len(), other.len());
            Err(format!("{one} and {other} keys; only one list has {extra:?}"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(key: &str, version: u64) -> Item {
        Item { key: key.into(), value: "v".into(), revision: 7, version }
    }

    #[tokio::test]
    async fn a_difference_is_a_finding_after_the_last_attempt() {
        let found = |message: &str| Finding::new("DET-1", message);
        for (differences, succeeds) in [(0, true), (1, true), (ATTEMPTS - 1, true), (ATTEMPTS, false)] {
            let mut count = 0;
            let result = retry(ATTEMPTS, async || {
                count += 1;
                Ok(if count > differences { Ok(count) } else { Err(found("trees differ")) })
            })
            .await;
            assert_eq!(result.is_ok(), succeeds, "{differences} differences: {result:?}");
            assert_eq!(count, ATTEMPTS.min(differences + 1));
        }
        let mut count = 0;
        let result: Result<(), Finding> = retry(ATTEMPTS, async || {
            count += 1;
            Err(found("digests differ"))
        })
        .await;
        assert_eq!((result, count), (Err(found("digests differ")), 1));
    }

    #[test]
    fn compare_detects_lost_key_and_version_mismatch() {
        let all = [item("a", 1), item("b", 1), item("c", 2)];
        assert_eq!(compare(&all, &all), Ok(()));
        let lost = [item("a", 1), item("c", 2)];
        assert!(compare(&all, &lost).unwrap_err().contains("\"b\""));
        assert!(compare(&all, &all[..2]).unwrap_err().contains("\"c\""));
        let mut twice = all.clone();
        twice[1].version = 2;
        assert!(compare(&all, &twice).is_err());
    }
}
