//! Expires the keys whose `on_expiry` put writes to another partition, each in a transaction of its own.
//!
//! A partition reports such a key for as long as it is due, so any node may take this step, and repeat it.

use super::{AttemptError, Router};
use futures::StreamExt;
use mareedb_api::ApiError;
use mareedb_ipc::two_phase::Transaction;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Compare, CompareOp, CompareTarget, Item, Op, Txn};
use mareedb_ipc::wire::stable::shared_lease::Ending;
use tokio::time::Instant;

/// Maximum number of keys that one partition's report expires concurrently.
const CONCURRENCY_MAX: usize = 64;

impl Router {
    /// Deletes these items and executes their puts, unless they have changed. A put yields to a write of its target
    /// after `ended_at` (LEASE-9). Tries all items, and then returns the first error.
    pub(crate) async fn expire_across(
        &self,
        items: Vec<Item>,
        ending: &Ending,
        ended_at: Option<Revision>,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let expiries: Vec<_> =
            items.into_iter().map(|item| self.expire_item(item, ending, ended_at, deadline)).collect();
        let results: Vec<_> = futures::stream::iter(expiries).buffer_unordered(CONCURRENCY_MAX).collect().await;
        results.into_iter().collect()
    }

    async fn expire_item(
        &self,
        item: Item,
        ending: &Ending,
        ended_at: Option<Revision>,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let put = item.expiry.and_then(|expiry| expiry.on_expiry).ok_or_else(super::unexpected_response)?;
        // PART-9: the caller has other keys to expire, and comes back to this one.
        self.leader_of(self.partition_of(&put.key).group).map_err(AttemptError::into_api_error)?;
        let written = |key, op, at: Revision| Compare { key, target: CompareTarget::ModRevision(at.0), op };
        let deletion = Txn {
            compare: vec![written(item.key.clone(), CompareOp::Equal, item.mod_revision)],
            success: vec![Op::Delete { key: item.key }],
            failure: Vec::new(),
        };
        let mut with_put = deletion.clone();
        with_put.compare.extend(ended_at.map(|at| written(put.key.clone(), CompareOp::Less, at.next())));
        with_put.success.push(Op::Put { key: put.key, value: put.value.unwrap_or(item.value) });
        if !self.run_expiry(with_put, ending, deadline).await? && ended_at.is_some() {
            self.run_expiry(deletion, ending, deadline).await?;
        }
        Ok(())
    }

    /// Returns whether the transaction's comparisons have held.
    async fn run_expiry(&self, txn: Txn, ending: &Ending, deadline: Instant) -> Result<bool, ApiError> {
        let by = if let Ending::RevokedBy(user) = ending { user.clone() } else { String::new() };
        let transaction =
            Transaction { txn, by, idempotency: None, is_expiry: *ending == Ending::Expired, ignores_quota: true };
        let allow_retry = || std::future::ready(Ok(()));
        Ok(Box::pin(self.transact_across("expire", &transaction, allow_retry, deadline)).await?.succeeded)
    }
}
