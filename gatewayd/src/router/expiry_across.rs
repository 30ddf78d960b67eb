//! Expires keys in transactions across partitions.
//!
//! A partition reports a key whose `on_expiry` put writes to another partition for as long as it is due, so any node
//! may expire it, and repeat that.

use super::put_back::{UsedNames, require_absent_targets};
use super::{AttemptError, Router};
use bytes::Bytes;
use futures::StreamExt;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::two_phase::{Transaction, extent};
use mareedb_ipc::wire::META_GROUP;
use mareedb_ipc::wire::stable::command::{Compare, CompareOp, CompareTarget, Item, Op, Txn, TxnResult};
use mareedb_ipc::wire::stable::shared_lease::Ending;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Maximum number of keys that one partition's report expires concurrently.
const CONCURRENCY_MAX: usize = 64;
/// The time by which an expiry that no request waits for may exceed its deadline. A transaction that is given up has
/// achieved nothing, so this covers its attempts up to the one with the longest holds (LEASE-2).
pub(super) const OVERTIME: Duration = Duration::from_secs(30);

/// Returns the other key, if any, that an item's expiry writes.
pub(super) fn target_of(item: &Item) -> Option<&Bytes> {
    item.expiry.as_ref()?.target(&item.key)
}

/// Returns the transaction that deletes these items and executes their puts, unless one that has a put has changed.
/// Any other item must belong to one of the `closed_leases`, and is spared if it has changed.
///
/// As within a partition, the items expire in order. One that an earlier put has overwritten no longer expires, and
/// the first put to a target prevails.
pub(super) fn expiry_of(items: &[Item], closed_leases: &[u64], ending: &Ending) -> Transaction {
    let (mut writes, mut targets) = (BTreeMap::new(), BTreeSet::new());
    for item in items {
        if targets.contains(&item.key) {
            continue;
        }
        writes.insert(&item.key, None);
        if let Some(put) = item.expiry.as_ref().and_then(|expiry| expiry.on_expiry.as_ref())
            && (put.key == item.key || targets.insert(&put.key))
        {
            writes.insert(&put.key, Some(put.value.given().unwrap_or(&item.value)));
        }
    }
    let is_unchanged = |item: &Item| Compare {
        key: item.key.clone(),
        target: CompareTarget::ModRevision(item.mod_revision.0),
        op: CompareOp::Equal,
    };
    let write = |(key, value): (&Bytes, Option<&Bytes>)| match value {
        Some(value) => Op::Put { key: key.clone(), value: value.clone() },
        None => Op::Delete { key: key.clone() },
    };
    let with_puts = items.iter().filter(|item| item.expiry.as_ref().is_some_and(|expiry| expiry.on_expiry.is_some()));
    let (compare, success) = (with_puts.map(is_unchanged).collect(), writes.into_iter().map(write).collect());
    let mut txn = Txn { compare, success, failure: Vec::new() };
    require_absent_targets(&mut txn, items);
    Transaction {
        txn,
        by: if let Ending::RevokedBy(user) = ending { user.clone() } else { String::new() },
        is_expiry: *ending == Ending::Expired,
        ignores_quota: true,
        closed_leases: closed_leases.to_vec(),
        ..Transaction::default()
    }
}

impl Router {
    /// Expires each of these items in a transaction of its own. Tries all items, and then returns the first error.
    pub(crate) async fn expire_across(&self, items: Vec<Item>, deadline: Instant) -> Result<(), ApiError> {
        let expiries: Vec<_> = items.into_iter().map(|item| self.expire_item(item, deadline)).collect();
        let results: Vec<_> = futures::stream::iter(expiries).buffer_unordered(CONCURRENCY_MAX).collect().await;
        results.into_iter().collect()
    }

    async fn expire_item(&self, item: Item, deadline: Instant) -> Result<(), ApiError> {
        let (mut items, mut used) = ([item], UsedNames::default());
        loop {
            used.avoid(&mut items);
            let transaction = expiry_of(&items, &[], &Ending::Expired);
            let result = self.run_background_expiry(&transaction, deadline).await?;
            if result.succeeded || !used.add_from(&transaction.txn, &result.results) {
                return Ok(());
            }
        }
    }

    /// PART-9: a caller that has other keys to expire does not wait for a target's partition, but comes back later.
    pub(super) async fn run_background_expiry(
        &self,
        transaction: &Transaction,
        deadline: Instant,
    ) -> Result<TxnResult, ApiError> {
        for op in &transaction.txn.success {
            if let Op::Put { key, .. } = op {
                self.leader_of(self.partition_of(key).group).map_err(AttemptError::into_api_error)?;
            }
        }
        let expiry = self.run_expiry(transaction, deadline + OVERTIME);
        self.with_overtime(&extent(&transaction.txn), deadline, expiry).await
    }

    /// Lets `work` continue beyond `deadline` while the partitions of `ranges` and the meta group are available.
    pub(super) async fn with_overtime<T>(
        &self,
        ranges: &[(Bytes, Bytes)],
        deadline: Instant,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let mut work = std::pin::pin!(work);
        if let Ok(result) = timeout_at(deadline, work.as_mut()).await {
            return result;
        }
        let groups = Vec::from_iter(self.partitions_of(ranges).into_iter().map(|it| it.group).chain([META_GROUP]));
        let result = self.unless(|| groups.iter().any(|group| self.is_down(*group)), work).await;
        result.unwrap_or_else(|| Err(ApiError::new(ErrorCode::NoQuorum, "an expiry needs a group that is unavailable")))
    }

    pub(super) async fn run_expiry(&self, transaction: &Transaction, deadline: Instant) -> Result<TxnResult, ApiError> {
        let allow_retry = || std::future::ready(Ok(()));
        let result = Box::pin(self.transact_across("expire", transaction, allow_retry, deadline)).await?;
        self.observe_revision(result.revision);
        Ok(result)
    }
}
