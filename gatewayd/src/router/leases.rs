//! Authorizes the use of leases (ACCESS-8), and makes a write's partition adopt the leases that it uses.
//!
//! A lease belongs to the user who granted it. Renewing it keeps its keys alive, and revoking it deletes them and runs
//! their `on_expiry` puts, so both require current write permission for those keys. A lease without an owner may be
//! used by any caller with that permission.

use super::{PartitionRef, Router, lease_unknown, unexpected_response};
use crate::auth::audit::{Entry, Event, Subject};
use crate::auth::{Caller, Grant, Keys, ReadConsistency, Requirement, Space};
use bytes::Bytes;
use mareedb_api::keys::next_key;
use mareedb_api::values::AuthMode;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::command::{Item, Op, Txn};
use mareedb_ipc::wire::stable::expiry::KeyLifetime;
use mareedb_ipc::wire::stable::local_query::{LeaseStatus, LocalQueryKind, LocalQueryResponse};
use mareedb_planted::planted;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;

/// Maximum number of a revoked lease's items to list in the audit log.
const AUDITED_ITEMS_MAX: usize = 1_000;

/// The way in which a request uses a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseUse {
    Inspect,
    Attach,
    Renew,
    Revoke,
}

impl LeaseUse {
    fn call(self) -> &'static str {
        match self {
            LeaseUse::Inspect => "leases",
            LeaseUse::Attach => "put",
            LeaseUse::Renew => "renew",
            LeaseUse::Revoke => "revoke",
        }
    }
}

/// Returns the keys that change when an item expires.
fn keys_changed_on_expiry(item: &Item) -> impl Iterator<Item = &Bytes> {
    let put = item.expiry.as_ref().and_then(|expiry| expiry.on_expiry.as_ref());
    std::iter::once(&item.key).chain(put.map(|put| &put.key).filter(|key| **key != item.key))
}

/// Returns whether an item's expiry changes a key that the caller may not write.
pub(crate) fn is_forbidden(item: &Item, grant: &Grant, owner: &str, usage: LeaseUse) -> bool {
    // By attaching the item, another user who may write all keys has let the lease's owner decide when it is deleted.
    // Its `on_expiry` put, however, must not be attributed to the owner.
    let has_put = item.expiry.as_ref().is_some_and(|expiry| expiry.on_expiry.is_some());
    let is_delegated =
        !owner.is_empty() && !item.by.is_empty() && item.by != owner && (usage == LeaseUse::Renew || !has_put);
    planted!(LeaseKeysUnchecked => return false);
    !is_delegated && keys_changed_on_expiry(item).any(|key| !grant.can_write(Keys::One(key)))
}

/// Returns the lease, if any, on whose expiry the operation schedules a put.
fn lease_with_put(op: &Op) -> Option<u64> {
    let life = match op {
        Op::PutExpiring { lifetime: life, on_expiry: Some(_), .. } => *life,
        Op::Take(take) => take.to.as_ref().filter(|to| to.puts_back)?.lifetime?,
        _ => return None,
    };
    if let KeyLifetime::Lease(lease) = life { Some(lease) } else { None }
}

pub(crate) fn writes_all(grant: &Grant) -> bool {
    grant.can_write(Keys::ALL)
}

impl Router {
    /// Checks that the caller may use a lease. A lease that no longer exists passes the check, so that a retried
    /// request still gets its original outcome. When the owner renews, `LeaseService::allow_renewal` checks the keys.
    pub(crate) async fn allow_lease(
        &self,
        caller: &Caller,
        lease: u64,
        usage: LeaseUse,
        deadline: Instant,
    ) -> Result<Arc<Grant>, ApiError> {
        let policy_version = self.access.version();
        let grant =
            self.allow_keys(caller, usage.call(), Requirement::AnyKey, ReadConsistency::Linearizable, deadline).await?;
        if writes_all(&grant)
            || (self.checked_leases.is_allowed(policy_version, lease, &grant.user) && usage != LeaseUse::Revoke)
        {
            return Ok(grant);
        }
        let Some(owner) = self.owner_of(lease, deadline).await? else { return Ok(grant) };
        let is_own = !owner.is_empty() && owner == grant.user;
        if !(is_own || (owner.is_empty() && grant.can_write_any())) {
            return Err(self.deny(
                caller,
                &grant,
                usage.call(),
                &format!("use lease {lease}, which belongs to another user"),
            ));
        }
        let fresh = match usage {
            LeaseUse::Inspect | LeaseUse::Attach | LeaseUse::Renew if is_own => return Ok(grant),
            LeaseUse::Renew => ReadConsistency::Local,
            _ => ReadConsistency::Linearizable,
        };
        let forbidden = self
            .lease_items(lease, |_| true, |item| is_forbidden(item, &grant, &owner, usage), 1, fresh, || deadline)
            .await?;
        if forbidden.is_empty() { Ok(grant) } else { Err(self.deny_keys_of_lease(caller, &grant, lease, usage)) }
    }

    /// Denies the use of a lease because of its keys. The error names no key, because the caller may lack permission to
    /// read it.
    pub(crate) fn deny_keys_of_lease(&self, caller: &Caller, grant: &Grant, lease: u64, usage: LeaseUse) -> ApiError {
        let action = format!("use lease {lease} without permission to write all of its keys");
        self.deny(caller, grant, usage.call(), &action)
    }

    /// Logs that the state machine has denied the use of an etcd lease (ETCD-4).
    pub(crate) fn deny_etcd_lease(&self, caller: &Caller, grant: &Grant, call: &str) {
        self.deny(
            caller,
            grant,
            call,
            "use an etcd lease that has another owner or keys outside the permitted prefixes",
        );
    }

    /// Repeats the permission check for a transaction that revokes a lease, because the policy may have changed while
    /// it waited.
    pub(crate) async fn allow_revoking(&self, caller: &Caller, txn: &Txn, deadline: Instant) -> Result<(), ApiError> {
        match txn.success[..] {
            [Op::Revoke { lease }] => self.allow_lease(caller, lease, LeaseUse::Revoke, deadline).await.map(drop),
            _ => Ok(()),
        }
    }

    /// Checks that the caller may attach keys to the leases that a transaction names.
    pub(crate) async fn allow_attaching(
        &self,
        caller: &Caller,
        grant: &Grant,
        txn: &Txn,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        if !writes_all(grant) {
            for lease in leases_of(txn) {
                self.allow_lease(caller, lease, LeaseUse::Attach, deadline).await?;
            }
        } else if self.access.policy(ReadConsistency::Local).is_some_and(|policy| policy.mode != AuthMode::Off) {
            for lease in txn.ops().filter_map(lease_with_put) {
                // The put would be recorded under the name of the user who revokes the lease.
                if self.owner_of(lease, deadline).await?.is_some_and(|owner| !owner.is_empty() && owner != grant.user) {
                    let action = format!("set on_expiry with lease {lease}, which belongs to another user");
                    return Err(self.deny(caller, grant, LeaseUse::Attach.call(), &action));
                }
            }
        }
        Ok(())
    }

    /// Starts the audit entry for the keys that revoking a lease changes.
    pub(crate) async fn audit_revocation(
        &self,
        caller: &Caller,
        grant: &Grant,
        lease: u64,
        deadline: Instant,
    ) -> Result<Option<Box<Entry<'_>>>, ApiError> {
        if self.config.audit.prefixes.is_empty() {
            return Ok(None);
        }
        let subjects = self.audited_keys_of_lease(Space::Native, lease, deadline).await?;
        self.audit.begin(caller, &grant.user, LeaseUse::Revoke.call(), subjects)
    }

    /// Returns the keys under `audit.prefixes` that revoking a lease changes.
    pub(super) async fn audited_keys_of_lease(
        &self,
        space: Space,
        lease: u64,
        deadline: Instant,
    ) -> Result<Vec<Subject>, ApiError> {
        let is_audited = |key: &&Bytes| self.is_audited(Keys::One(key));
        let has_audited = |item: &Item| keys_changed_on_expiry(item).any(|key| is_audited(&key));
        let (limit, fresh) = (AUDITED_ITEMS_MAX, ReadConsistency::Linearizable);
        let has_skipped = AtomicBool::new(false);
        let matters = |partition: &PartitionRef| {
            let has_audited_keys = self.is_audited(Keys::Range(&partition.range.start, &partition.range.end));
            // PART-9: if only its `on_expiry` puts could be audited, a partition's outage does not stop the revocation.
            let is_skipped = !has_audited_keys && self.is_down(partition.group);
            has_skipped.fetch_or(is_skipped, Ordering::Relaxed);
            !is_skipped
        };
        let items = match space {
            Space::Native => self.lease_items(lease, matters, has_audited, limit, fresh, || deadline).await?,
            Space::Etcd => {
                self.lease_items_in(PartitionRef::etcd(), lease, has_audited, limit, fresh, || deadline).await?
            }
        };
        let keys =
            items.iter().flat_map(keys_changed_on_expiry).filter(is_audited).map(|key| Keys::One(key).to_string());
        let is_partial = items.len() >= AUDITED_ITEMS_MAX || has_skipped.into_inner();
        let more = is_partial.then(|| format!("any further keys of the lease {lease}"));
        let subject = |keys| Subject { event: Event::Write, description: space.describe(keys), operation: None };
        Ok(keys.chain(more).map(subject).collect())
    }

    /// Returns the user who granted a lease, an empty string if it has no owner, or `None` if the lease no longer
    /// exists.
    pub(crate) async fn owner_of(&self, lease: u64, deadline: Instant) -> Result<Option<String>, ApiError> {
        let find = async |fresh| {
            let first = self.leases_from(lease, 1, fresh, deadline).await?.pop();
            Ok::<_, ApiError>(first.filter(|first| first.id == lease).map(|first| first.by))
        };
        // The owner never changes, so the local replica is sufficient once it has the lease.
        if let Some(owner) = find(ReadConsistency::Local).await? {
            return Ok(Some(owner));
        }
        // A lease's id is the revision of its grant. A future id could be granted to any user before this request takes
        // effect.
        if lease > self.replica_status(ReadConsistency::Linearizable, deadline).await?.revision.0 {
            return Err(lease_unknown(lease));
        }
        find(ReadConsistency::Linearizable).await
    }

    /// Returns the items of a lease that match `is_wanted`, without their values. Each partition is read until it has
    /// yielded `limit` items. `deadline` is called for each page.
    ///
    /// PART-9: a partition is read only if it may have keys of the lease, and `matters`.
    pub(crate) async fn lease_items(
        &self,
        lease: u64,
        matters: impl Fn(&PartitionRef) -> bool,
        is_wanted: impl Fn(&Item) -> bool,
        limit: usize,
        fresh: ReadConsistency,
        deadline: impl Fn() -> Instant,
    ) -> Result<Vec<Item>, ApiError> {
        let read = |partition: PartitionRef| {
            let matters = matters(&partition);
            let items = self.lease_items_in(partition, lease, &is_wanted, limit, fresh, &deadline);
            async move { if matters { items.await } else { Ok(Vec::new()) } }
        };
        let ranges = self.ranges_of_lease(lease, fresh, deadline()).await?;
        Ok(self.for_each_partition(&ranges, deadline(), read).await?.concat())
    }

    /// Reads one partition's share of [`Router::lease_items`].
    async fn lease_items_in(
        &self,
        partition: PartitionRef,
        lease: u64,
        is_wanted: impl Fn(&Item) -> bool,
        limit: usize,
        fresh: ReadConsistency,
        deadline: impl Fn() -> Instant,
    ) -> Result<Vec<Item>, ApiError> {
        if fresh == ReadConsistency::Linearizable && !partition.group.is_etcd() && self.is_partitioned() {
            let range = (partition.range.start.clone(), partition.range.end.clone());
            self.finish_transactions(&[range], deadline()).await?;
        }
        let (mut from, mut found) = (Bytes::new(), Vec::new());
        loop {
            let response =
                self.query_partition(&partition, LocalQueryKind::LeaseItems { lease, from }, fresh, deadline()).await?;
            let LocalQueryResponse::LeaseItems(items, more) = response else { return Err(unexpected_response()) };
            let next = items.last().filter(|_| more).map(|last| next_key(&last.key));
            found.extend(items.into_iter().filter(&is_wanted));
            match next.filter(|_| found.len() < limit) {
                Some(next) => from = next,
                None => return Ok(found),
            }
        }
    }

    /// Makes the partition of `key` adopt the transaction's live leases. Returns whether it adopted any.
    pub(crate) async fn adopt_leases(&self, key: &Bytes, txn: &Txn, deadline: Instant) -> Result<bool, ApiError> {
        let mut has_adopted = false;
        for lease in leases_of(txn) {
            let view = self.await_metadata(deadline).await?;
            if view.partition_of(key).is_none_or(|group| PartitionRef::of(group).is_first()) {
                break;
            }
            if self
                .leases_from(lease, 1, ReadConsistency::Linearizable, deadline)
                .await?
                .pop()
                .is_some_and(|first| first.id == lease)
            {
                let adopt =
                    |partition: PartitionRef| async move { self.share_lease(lease, &partition, deadline).await };
                self.for_each_partition(&[(key.clone(), next_key(key))], deadline, adopt).await.map_err(|error| {
                    match error.code {
                        ErrorCode::NotFound => lease_unknown(lease),
                        _ => crate::router::as_read_error(error),
                    }
                })?;
                has_adopted = true;
            }
        }
        Ok(has_adopted)
    }

    pub(crate) async fn leases_from(
        &self,
        from: u64,
        limit: u32,
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Result<Vec<LeaseStatus>, ApiError> {
        match self.query_first_partition(LocalQueryKind::Leases { from, limit }, fresh, deadline).await? {
            LocalQueryResponse::Leases(leases) => Ok(leases),
            _ => Err(unexpected_response()),
        }
    }
}

/// Returns the leases to which a transaction attaches keys.
pub(super) fn leases_of(txn: &Txn) -> BTreeSet<u64> {
    let life = |op: &Op| match op {
        Op::PutExpiring { lifetime: life, .. } => Some(*life),
        Op::Take(take) => take.to.as_ref()?.lifetime,
        _ => None,
    };
    txn.ops()
        .filter_map(life)
        .filter_map(|life| if let KeyLifetime::Lease(lease) = life { Some(lease) } else { None })
        .collect()
}
