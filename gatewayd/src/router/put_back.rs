//! Returns jobs to a queue in another partition without overwriting other jobs (TAKE-1).
//!
//! The transaction that expires a job requires its target to be absent. Otherwise it reports which targets exist, and
//! is planned again with other names for them.

use super::Router;
use bytes::Bytes;
use mareedb_api::{ApiError, v1};
use mareedb_config::bounds::KEY_BYTES_MAX;
use mareedb_ipc::wire::stable::command::{BOUNDED_LEVEL, Compare, CompareOp, CompareTarget, Item, Op, OpResult, Txn};
use mareedb_ipc::wire::stable::expiry::{ExpiryValue, OnExpiry, renamed};
use mareedb_planted::planted;
use std::collections::BTreeSet;

/// Returns the key to which an item returns, if it is a job.
pub(super) fn target_of_job(item: &Item) -> Option<&Bytes> {
    let put = item.expiry.as_ref()?.on_expiry.as_ref()?;
    (put.value == ExpiryValue::PutBack && put.key != item.key).then_some(&put.key)
}

/// Makes a transaction fail if the target of one of these jobs exists, and look for each target if it fails.
pub(super) fn require_absent_targets(txn: &mut Txn, items: &[Item]) {
    planted!(PutBackOverwritesJob => return);
    // A name that is too long for another suffix is overwritten.
    for key in items.iter().filter_map(|item| target_of_job(item).filter(|key| is_renamable(key, item))) {
        txn.compare.push(Compare { key: key.clone(), target: CompareTarget::Version(0), op: CompareOp::Equal });
        txn.failure.push(Op::Range { start: key.clone(), end: [&key[..], &[0]].concat().into(), limit: 0 });
    }
}

fn is_renamable(key: &[u8], job: &Item) -> bool {
    renamed(key, job.mod_revision).len() <= KEY_BYTES_MAX
}

/// The targets that earlier attempts have found to exist.
#[derive(Default)]
pub(super) struct UsedNames(BTreeSet<Bytes>);

impl UsedNames {
    /// Adds the targets that made a transaction fail. Returns whether there were any.
    pub(super) fn add_from(&mut self, failed: &Txn, results: &[OpResult]) -> bool {
        let known = self.0.len();
        self.0.extend(failed.failure.iter().zip(results).filter_map(|pair| match pair {
            (Op::Range { start, .. }, OpResult::Range { more: true, .. }) => Some(start.clone()),
            _ => None,
        }));
        self.0.len() > known
    }

    /// Gives each job a target that is not known to exist, and that no other item writes.
    pub(super) fn avoid(&self, items: &mut [Item]) {
        let others = items.iter().filter(|item| target_of_job(item).is_none());
        let mut planned =
            BTreeSet::from_iter(others.filter_map(|item| item.expiry.as_ref()?.target(&item.key).cloned()));
        for item in items {
            let Some(mut target) = target_of_job(item).cloned() else { continue };
            while (self.0.contains(&target) || !planned.insert(target.clone())) && is_renamable(&target, item) {
                target = renamed(&target, item.mod_revision);
            }
            if let Some(put) = item.expiry.as_mut().and_then(|expiry| expiry.on_expiry.as_mut()) {
                put.key = target;
            }
        }
    }
}

impl Router {
    /// Returns whether every member can decode [`ExpiryValue::PutBack`].
    pub(crate) fn keeps_jobs(&self) -> bool {
        self.view().is_some_and(|view| view.level >= BOUNDED_LEVEL)
    }

    /// Converts the `on_expiry` put of a request or a backup.
    pub(crate) fn on_expiry(&self, v1::OnExpiry { key, value, put_back }: v1::OnExpiry) -> Result<OnExpiry, ApiError> {
        let value = match value {
            Some(_) if put_back => {
                return Err(ApiError::bad_request("on_expiry cannot have both a value and put_back"));
            }
            Some(value) => ExpiryValue::Given(value),
            None if put_back && self.keeps_jobs() => ExpiryValue::PutBack,
            None if put_back => {
                let error = ApiError::bad_request("on_expiry.put_back needs format level 6");
                return Err(error.with_remedy("Finish the upgrade with maree-db-cli cluster finalize."));
            }
            None => ExpiryValue::Own,
        };
        Ok(OnExpiry { key, value })
    }
}
