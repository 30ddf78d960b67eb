//! Who may use a lease (ACCESS-8).
//!
//! A lease belongs to the user who granted it. Renewing it keeps its keys alive, and revoking it deletes them and makes their `on_expiry`
//! puts, so both need the current permission to write those keys. A lease without a user belongs to everybody who has that permission.

use super::adopted::leases_of;
use crate::access::{Grant, Keys, Need, Who};
use crate::audit::{Entry, Event, Subject};
use crate::core::{Core, Fresh, Part, lease_unknown, unexpected_answer};
use bytes::Bytes;
use mareedb_api::ApiError;
use mareedb_api::keys::next_key;
use mareedb_api::values::AuthMode;
use mareedb_ipc::wire::lasting::command::{Item, Op, Txn};
use mareedb_ipc::wire::lasting::expiry::Life;
use mareedb_ipc::wire::lasting::inquiry::{Answer, Question};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Writes that were allowed under the previous policy may reach this node's replica for this long.
const SETTLING: Duration = Duration::from_secs(10);
/// Leases whose check is remembered. All are forgotten when there are more.
const CHECKED_MAX: usize = 200_000;
/// Items of a revoked lease that the audit log names.
const AUDITED_ITEMS_MAX: usize = 1_000;
/// Time that a renewal waits for the keys of its lease.
const RENEWAL_CHECK_LIMIT: Duration = Duration::from_secs(1);

/// The leases whose owners may write all of their keys. Keys that an owner attaches later are checked as writes, so the result holds until
/// the policy changes.
#[derive(Default)]
pub(crate) struct CheckedLeases(Mutex<Checked>);

#[derive(Default)]
struct Checked {
    policy_version: u64,
    /// When the checks are repeated once, because the policy was new; `None`: they were.
    repeat_at: Option<Instant>,
    owners: HashMap<u64, String>,
}

impl CheckedLeases {
    fn contains(&self, policy_version: u64, lease: u64, user: &str) -> bool {
        let mut checked = self.0.lock();
        if policy_version > checked.policy_version {
            *checked = Checked { policy_version, repeat_at: Some(Instant::now() + SETTLING), owners: HashMap::new() };
        }
        if checked.repeat_at.take_if(|at| *at <= Instant::now()).is_some() || checked.owners.len() >= CHECKED_MAX {
            checked.owners.clear();
        }
        checked.owners.get(&lease).is_some_and(|owner| owner == user)
    }

    fn insert(&self, policy_version: u64, lease: u64, user: &str) {
        let mut checked = self.0.lock();
        if checked.policy_version == policy_version {
            checked.owners.insert(lease, user.to_owned());
        }
    }
}

/// What a request does with a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseUse {
    Look,
    Attach,
    Renew,
    Revoke,
}

impl LeaseUse {
    fn call(self) -> &'static str {
        match self {
            LeaseUse::Look => "leases",
            LeaseUse::Attach => "put",
            LeaseUse::Renew => "renew",
            LeaseUse::Revoke => "revoke",
        }
    }
}

/// The keys that the end of an item changes.
fn changed_by_end(item: &Item) -> impl Iterator<Item = &Bytes> {
    let put = item.expiry.as_ref().and_then(|expiry| expiry.on_expiry.as_ref());
    std::iter::once(&item.key).chain(put.map(|put| &put.key).filter(|key| **key != item.key))
}

/// Whether another user, who may write all keys, has left it to the owner of the lease when an item is deleted.
fn is_delegated(item: &Item, owner: &str) -> bool {
    let has_put = item.expiry.as_ref().is_some_and(|expiry| expiry.on_expiry.is_some());
    !owner.is_empty() && !item.by.is_empty() && item.by != owner && !has_put
}

fn writes_all(grant: &Grant) -> bool {
    grant.writes(Keys::Prefix(b""))
}

impl Core {
    /// Checks that the caller may use a lease. One that has ended is left to the request, whose retry gets its first outcome.
    pub(super) async fn allow_lease(
        &self,
        who: &Who,
        lease: u64,
        used: LeaseUse,
        deadline: Instant,
    ) -> Result<Arc<Grant>, ApiError> {
        let policy_version = self.access.version();
        let grant = self.allow_keys(who, used.call(), Need::AnyKey, Fresh::Linearizable, deadline).await?;
        if writes_all(&grant)
            || (self.checked_leases.contains(policy_version, lease, &grant.user) && used != LeaseUse::Revoke)
        {
            return Ok(grant);
        }
        let Some(owner) = self.owner_of(lease, deadline).await? else { return Ok(grant) };
        let deny = |what: String| Err(self.deny(who, &grant, used.call(), &what));
        let is_own = !owner.is_empty() && owner == grant.user;
        if !(is_own || (owner.is_empty() && grant.writes_any())) {
            return deny(format!("use the lease {lease}, which is somebody else's"));
        }
        let (fresh, until) = match used {
            LeaseUse::Look | LeaseUse::Attach if is_own => return Ok(grant),
            LeaseUse::Renew if is_own => (Fresh::Local, deadline.min(Instant::now() + RENEWAL_CHECK_LIMIT)),
            LeaseUse::Renew => (Fresh::Local, deadline),
            _ => (Fresh::Linearizable, deadline),
        };
        let is_forbidden =
            |item: &Item| !is_delegated(item, &owner) && changed_by_end(item).any(|key| !grant.writes(Keys::One(key)));
        match self.lease_items(lease, is_forbidden, 1, fresh, until).await {
            Ok(items) if items.is_empty() && is_own => self.checked_leases.insert(policy_version, lease, &owner),
            Ok(items) if items.is_empty() => {}
            // The key is not named, because the caller may not read it.
            Ok(_) => return deny(format!("use the lease {lease} without the permission to write all of its keys")),
            // A partition that cannot be asked must not end the leases of all others. The next renewal checks again.
            Err(error) if error.retryable && is_own && used == LeaseUse::Renew => {}
            Err(error) => return Err(error),
        }
        Ok(grant)
    }

    /// Checks again that the caller may revoke a lease, if that is what a transaction does. The policy may have changed while it waited.
    pub(crate) async fn allow_revoking(&self, who: &Who, txn: &Txn, deadline: Instant) -> Result<(), ApiError> {
        match txn.success[..] {
            [Op::Revoke { lease }] => self.allow_lease(who, lease, LeaseUse::Revoke, deadline).await.map(drop),
            _ => Ok(()),
        }
    }

    /// Checks that the caller may attach keys to the leases that a transaction names.
    pub(crate) async fn allow_attaching(
        &self,
        who: &Who,
        grant: &Grant,
        txn: &Txn,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        if !writes_all(grant) {
            for lease in leases_of(txn) {
                self.allow_lease(who, lease, LeaseUse::Attach, deadline).await?;
            }
        } else if self.access.policy(Fresh::Local).is_some_and(|policy| policy.mode != AuthMode::Off) {
            for op in txn.ops() {
                // The put would be recorded under the name of the user who revokes the lease.
                if let Op::PutExpiring { life: Life::Lease(lease), on_expiry: Some(_), .. } = op
                    && self
                        .owner_of(*lease, deadline)
                        .await?
                        .is_some_and(|owner| !owner.is_empty() && owner != grant.user)
                {
                    let what = format!("set on_expiry with the lease {lease}, which is somebody else's");
                    return Err(self.deny(who, grant, LeaseUse::Attach.call(), &what));
                }
            }
        }
        Ok(())
    }

    /// Begins the audit lines for the keys that the revocation of a lease changes.
    pub(super) async fn audit_revocation(
        &self,
        who: &Who,
        grant: &Grant,
        lease: u64,
        deadline: Instant,
    ) -> Result<Option<Box<Entry<'_>>>, ApiError> {
        if self.config.audit.prefixes.is_empty() {
            return Ok(None);
        }
        let is_audited = |key: &&Bytes| self.is_audited(Keys::One(key));
        let has_audited = |item: &Item| changed_by_end(item).any(|key| is_audited(&key));
        let items = self.lease_items(lease, has_audited, AUDITED_ITEMS_MAX, Fresh::Linearizable, deadline).await?;
        let keys = items.iter().flat_map(changed_by_end).filter(is_audited).map(|key| Keys::One(key).to_string());
        let more = (items.len() >= AUDITED_ITEMS_MAX).then(|| format!("any further keys of the lease {lease}"));
        let subjects = keys.chain(more).map(|what| Subject { event: Event::Write, what, operation: None });
        self.audit.begin(who, &grant.user, LeaseUse::Revoke.call(), subjects.collect())
    }

    /// Returns the user who granted a lease, which is empty if there was none; `None`: the lease has ended.
    async fn owner_of(&self, lease: u64, deadline: Instant) -> Result<Option<String>, ApiError> {
        let find = async |fresh| {
            let first = self.leases_from(lease, 1, fresh, deadline).await?.pop();
            Ok::<_, ApiError>(first.filter(|first| first.id == lease).map(|first| first.by))
        };
        // The owner never changes, so this node's copy will do once it has the lease.
        if let Some(owner) = find(Fresh::Local).await? {
            return Ok(Some(owner));
        }
        // A lease's id is the revision of its grant. A larger one may be granted to anybody before this request takes effect.
        if lease > self.replica_status(Fresh::Linearizable, deadline).await?.revision.0 {
            return Err(lease_unknown(lease));
        }
        find(Fresh::Linearizable).await
    }

    /// Returns the items of a lease that are wanted, without their values. Each partition is read until it has given `limit`.
    async fn lease_items(
        &self,
        lease: u64,
        is_wanted: impl Fn(&Item) -> bool,
        limit: usize,
        fresh: Fresh,
        deadline: Instant,
    ) -> Result<Vec<Item>, ApiError> {
        let is_wanted = &is_wanted;
        let read = |part: Part| async move {
            let (mut from, mut found) = (Bytes::new(), Vec::new());
            loop {
                let answer = self.inquire_in(&part, Question::LeaseItems { lease, from }, fresh, deadline).await?;
                let Answer::LeaseItems(items, more) = answer else { return Err(unexpected_answer()) };
                let next = items.last().filter(|_| more).map(|last| next_key(&last.key));
                found.extend(items.into_iter().filter(is_wanted));
                match next.filter(|_| found.len() < limit) {
                    Some(next) => from = next,
                    None => return Ok(found),
                }
            }
        };
        Ok(self.in_each(&[Default::default()], deadline, read).await?.concat())
    }
}
