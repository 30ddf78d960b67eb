//! A map-based reference model of the operations of format level 3.

use super::*;
use crate::state::apply::txn::validation::WRITTEN_TWICE;
use mareedb_ipc::wire::stable::command::TxnResult;
use std::cmp::Reverse;

pub(super) const GRACE_MS: u64 = 500;
/// The maximum number of keys that one entry removes by range deletion or expiry.
pub(super) const KEYS_PER_ENTRY_MAX: usize = 4096;
const STEP_MS_MAX: u64 = 15_000;

pub(super) type Items = BTreeMap<Bytes, Item>;

#[derive(Clone)]
pub(super) struct Lease {
    pub(super) user: String,
    pub(super) ttl_ms: u64,
    pub(super) due_ms: u64,
    pub(super) unix_ms: u64,
    /// The time of the next expiry check, which determines the lease's position in the expiry queue.
    pub(super) check_ms: u64,
    /// `Some(true)` if the lease has expired, `Some(false)` if it was revoked, and `None` while it is live.
    pub(super) has_expired: Option<bool>,
}

#[derive(Clone, Default)]
pub(super) struct Model {
    pub(super) current: Items,
    /// The user who issued the current write.
    pub(super) user: String,
    pub(super) leases: BTreeMap<u64, Lease>,
    /// All changes after `since`, in order, each with the new and the previous item.
    pub(super) changes: Vec<Change>,
    pub(super) since: Revision,
    /// The retention period of each retained prefix, and the revision at which retention started.
    pub(super) retained: BTreeMap<Bytes, (u64, Revision)>,
    /// Each entry's revision and logged time.
    pub(super) timeline: Vec<(Revision, u64)>,
    pub(super) revision: Revision,
    pub(super) clock_ms: u64,
    unix_ms: u64,
    /// The changes made by the current entry.
    written: BTreeMap<Bytes, Change>,
    /// The keys that the current entry has written through the `on_expiry` of other keys.
    put_on_expiry: Vec<Bytes>,
}

pub(super) fn is_within(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    start <= key && (end.is_empty() || key < end)
}

fn written_twice() -> Outcome {
    Outcome::Invalid { message: WRITTEN_TWICE.into() }
}

impl Model {
    /// Advances the revision and the clocks for a new entry.
    pub(super) fn advance(&mut self, unix_ms: u64, elapsed_ms: u32) {
        self.revision = Revision::from_unix_ms(unix_ms).max(self.revision.next());
        self.unix_ms = unix_ms;
        self.clock_ms += u64::from(elapsed_ms).min(STEP_MS_MAX);
        let logged_ms = self.timeline.last().map_or(0, |(_, ms)| *ms);
        self.timeline.push((self.revision, logged_ms + u64::from(elapsed_ms)));
    }

    pub(super) fn discard_history(&mut self) {
        self.since = self.revision;
        for (_, since) in self.retained.values_mut() {
            *since = self.revision;
        }
    }

    /// Returns the revision that was current `ms` of logged time ago.
    pub(super) fn revision_before(&self, ms: u64) -> Revision {
        let now = self.timeline.last().map_or(0, |(_, now)| *now);
        let then = self.timeline.iter().rfind(|(_, at)| at + ms <= now);
        then.map_or(Revision(0), |(revision, _)| *revision)
    }

    pub(super) fn at(&self, revision: Revision) -> Items {
        let mut items = self.current.clone();
        for change in self.changes.iter().rev().take_while(|it| it.revision > revision) {
            match &change.previous {
                Some(item) => items.insert(change.key.clone(), item.clone()),
                None => items.remove(&change.key),
            };
        }
        items
    }

    /// Returns an item as a read reports it, with the expiry time of its lease.
    fn with_lease_expiry(&self, item: &Item) -> Item {
        let mut item = item.clone();
        if let Some(expiry) = &mut item.expiry
            && let Some(lease) = self.leases.get(&expiry.lease)
        {
            expiry.unix_ms = lease.unix_ms;
        }
        item
    }

    pub(super) fn sorted(&self, items: &Items, start: &[u8], end: &[u8], order: Order) -> Vec<Item> {
        let within = items.values().filter(|item| is_within(&item.key, start, end));
        let mut found: Vec<Item> = within.map(|item| self.with_lease_expiry(item)).collect();
        match order {
            Order::Key => {}
            Order::KeyDescending => found.reverse(),
            Order::Newest => found.sort_by_key(|item| Reverse(item.mod_revision)),
            Order::Oldest => found.sort_by_key(|item| item.create_revision),
        }
        found
    }

    pub(super) fn keys_of(&self, lease: u64) -> Vec<Bytes> {
        let is_attached = |item: &&Item| item.expiry.as_ref().is_some_and(|it| it.lease == lease);
        self.current.values().filter(is_attached).map(|item| item.key.clone()).collect()
    }

    /// Returns the expiry queue in order. A key appears as (time, 0, key), and a lease as (time, id, empty key).
    pub(super) fn due(&self) -> Vec<(u64, u64, Bytes)> {
        let keys = self.current.values().filter_map(|item| {
            let expiry = item.expiry.as_ref().filter(|expiry| expiry.lease == 0)?;
            Some((expiry.due_ms, 0, item.key.clone()))
        });
        let leases = self.leases.iter().map(|(id, lease)| (lease.check_ms, *id, Bytes::new()));
        let mut all: Vec<_> = keys.chain(leases).collect();
        all.sort();
        all
    }

    pub(super) fn transact(&mut self, txn: &Txn) -> Outcome {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        let ops = if succeeded { &txn.success } else { &txn.failure };
        let before = self.current.clone();
        let results = (0..ops.len()).map(|at| self.run(&ops[at], &ops[at + 1..])).collect();
        let written = std::mem::take(&mut self.written);
        self.put_on_expiry.clear();
        match results {
            Ok(results) => {
                self.changes.extend(written.into_values());
                Outcome::Done(TxnResult { succeeded, revision: self.revision, results })
            }
            Err(rejected) => {
                self.current = before;
                rejected
            }
        }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let item = self.current.get(&compare.key);
        let ordering = match &compare.target {
            CompareTarget::Value(value) => item.map(|it| it.value.cmp(value)),
            CompareTarget::Version(it) => Some(item.map_or(0, |it| it.version).cmp(it)),
            CompareTarget::CreateRevision(it) => Some(item.map_or(0, |it| it.create_revision.0).cmp(it)),
            CompareTarget::ModRevision(it) => Some(item.map_or(0, |it| it.mod_revision.0).cmp(it)),
        };
        let is = |test: fn(std::cmp::Ordering) -> bool| ordering.is_some_and(test);
        match compare.op {
            CompareOp::Equal => is(|it| it.is_eq()),
            CompareOp::NotEqual => is(|it| it.is_ne()),
            CompareOp::Less => is(|it| it.is_lt()),
            CompareOp::Greater => is(|it| it.is_gt()),
            CompareOp::EqualOrAbsent => item.is_none() || is(|it| it.is_eq()),
            CompareOp::NotEqualOrAbsent => item.is_none() || is(|it| it.is_ne()),
            CompareOp::LessOrAbsent => item.is_none() || is(|it| it.is_lt()),
            CompareOp::GreaterOrAbsent => item.is_none() || is(|it| it.is_gt()),
        }
    }

    /// Writes or deletes a key. Returns whether the key existed.
    fn set(&mut self, key: &Bytes, new: Option<(Bytes, Option<Expiry>)>, is_expiry: bool) -> Result<bool, Outcome> {
        if self.written.contains_key(key) {
            return Err(written_twice());
        }
        let previous = self.current.remove(key);
        let item = new.map(|(value, expiry)| Item {
            key: key.clone(),
            value,
            create_revision: previous.as_ref().map_or(self.revision, |it| it.create_revision),
            mod_revision: self.revision,
            version: previous.as_ref().map_or(0, |it| it.version) + 1,
            expiry: expiry.map(Box::new),
            by: self.user.clone(),
        });
        self.current.extend(item.clone().map(|item| (key.clone(), item)));
        let existed = previous.is_some();
        if existed || item.is_some() {
            let kind = ChangeKind { is_deletion: item.is_none(), is_expiry };
            let change =
                Change { revision: self.revision, key: key.clone(), kind, item, previous, by: self.user.clone() };
            self.written.insert(key.clone(), change);
        }
        Ok(existed)
    }

    fn live_lease(&mut self, lease: u64) -> Result<&mut Lease, Outcome> {
        let found = self.leases.get_mut(&lease).filter(|it| it.has_expired.is_none());
        found.ok_or(Outcome::LeaseUnknown { lease })
    }

    fn expiry(&mut self, lifetime: KeyLifetime, on_expiry: Option<OnExpiry>) -> Result<Expiry, Outcome> {
        let (lease, due_ms, unix_ms) = match lifetime {
            KeyLifetime::Ttl(ms) => (0, self.clock_ms + ms + GRACE_MS, self.unix_ms + ms),
            KeyLifetime::Lease(lease) => self.live_lease(lease).map(|_| (lease, 0, 0))?,
        };
        Ok(Expiry { lease, due_ms, unix_ms, on_expiry })
    }

    fn run(&mut self, op: &Op, later: &[Op]) -> Result<OpResult, Outcome> {
        if op.written_key().is_some_and(|key| self.written.contains_key(key)) {
            return Err(written_twice());
        }
        let (due_ms, unix_ms) = (self.clock_ms + GRACE_MS, self.unix_ms);
        Ok(match op {
            Op::Put { key, value } => {
                self.set(key, Some((value.clone(), None)), false)?;
                OpResult::Put
            }
            Op::PutExpiring { key, value, lifetime, on_expiry } => {
                let expiry = self.expiry(*lifetime, on_expiry.as_deref().cloned())?;
                self.set(key, Some((value.clone(), Some(expiry))), false)?;
                OpResult::Put
            }
            Op::Delete { key } => OpResult::Delete { deleted: self.set(key, None, false)? },
            Op::Get { key } => OpResult::Get { item: self.current.get(key).map(|item| self.with_lease_expiry(item)) },
            Op::Range { start, end, limit } => self.first(start, end, *limit, Order::Key),
            Op::Sorted { start, end, limit, order } => self.first(start, end, *limit, *order),
            Op::Count { start, end } => {
                OpResult::Count { count: self.sorted(&self.current, start, end, Order::Key).len() as u64 }
            }
            Op::DeleteRange { start, end, in_parts } => self.delete_range(start, end, *in_parts, later)?,
            Op::Take(take) => self.take(take)?,
            Op::Grant { ttl_ms } => {
                let (due_ms, unix_ms) = (due_ms + ttl_ms, unix_ms + ttl_ms);
                let lease = Lease {
                    ttl_ms: *ttl_ms,
                    due_ms,
                    unix_ms,
                    check_ms: due_ms,
                    has_expired: None,
                    user: self.user.clone(),
                };
                self.leases.insert(self.revision.0, lease);
                OpResult::Done
            }
            Op::Renew { leases } => {
                let renew = |id: &u64| {
                    self.live_lease(*id).map_or(0, |lease| {
                        (lease.due_ms, lease.unix_ms) = (due_ms + lease.ttl_ms, unix_ms + lease.ttl_ms);
                        lease.ttl_ms
                    })
                };
                OpResult::Renew { ttls_ms: leases.iter().map(renew).collect() }
            }
            Op::Revoke { lease } => {
                self.live_lease(*lease)?.has_expired = Some(false);
                OpResult::Expire { more: !self.remove_lease(*lease) }
            }
            Op::ExpireDue => OpResult::Expire { more: !self.expire_due() },
            Op::Retain { prefix, history_ms: 0 } => {
                self.retained.remove(prefix);
                OpResult::Done
            }
            Op::Retain { prefix, history_ms } => {
                self.retained.entry(prefix.clone()).or_insert((*history_ms, self.revision));
                OpResult::Done
            }
            Op::Restore(_) | Op::AbandonRestore | Op::Replace(_) => unreachable!("restores are not modelled"),
            Op::AdoptLease { .. }
            | Op::ExpireLeases { .. }
            | Op::Etcd(_)
            | Op::SharedLease(_)
            | Op::CopyRetention { .. } => {
                unreachable!("splits are not modelled")
            }
        })
    }

    fn first(&self, start: &[u8], end: &[u8], limit: u32, order: Order) -> OpResult {
        let mut items = self.sorted(&self.current, start, end, order);
        let more = items.len() > limit as usize;
        items.truncate(limit as usize);
        OpResult::Range { items, more }
    }

    fn delete_range(&mut self, start: &[u8], end: &[u8], in_parts: bool, later: &[Op]) -> Result<OpResult, Outcome> {
        let (mut deleted, mut next) = (0, None);
        for Item { key, .. } in self.sorted(&self.current, start, end, Order::Key) {
            if in_parts && self.written.len() == KEYS_PER_ENTRY_MAX {
                next = Some(key);
                break;
            }
            if later.iter().all(|op| op.written_key() != Some(&key)) {
                deleted += u64::from(self.set(&key, None, false)?);
            }
        }
        Ok(OpResult::DeleteRange { deleted, next })
    }

    fn take(&mut self, take: &Take) -> Result<OpResult, Outcome> {
        let lifetime = take.to.as_ref().and_then(|to| to.lifetime);
        let mut expiry = lifetime.map(|lifetime| self.expiry(lifetime, None)).transpose()?;
        let item = self.sorted(&self.current, &take.start, &take.end, take.order).into_iter().next();
        let mut moved_to = None;
        if let Some(item) = &item {
            self.set(&item.key, None, false)?;
            if let Some(to) = &take.to {
                let target = Bytes::from([&to.prefix[..], &item.key[take.start.len()..]].concat());
                if let Some(expiry) = expiry.as_mut().filter(|_| to.puts_back) {
                    expiry.on_expiry = Some(OnExpiry { key: item.key.clone(), value: ExpiryValue::Own });
                }
                self.set(&target, Some((item.value.clone(), expiry)), false)?;
                moved_to = Some(target);
            }
        }
        Ok(OpResult::Take { item, moved_to })
    }

    /// Removes a key and performs its `on_expiry` write. Returns `false` if the key must wait for the next entry.
    fn expire_key(&mut self, key: &Bytes, is_expiry: bool) -> bool {
        if self.written.contains_key(key) {
            return true;
        }
        let Item { value, expiry, .. } = self.current[key].clone();
        let on_expiry = expiry.unwrap().on_expiry.filter(|put| !self.put_on_expiry.contains(&put.key));
        if self.written.len() >= KEYS_PER_ENTRY_MAX
            || on_expiry.as_ref().is_some_and(|put| self.written.contains_key(&put.key))
        {
            return false;
        }
        if let Some(put) = on_expiry {
            self.put_on_expiry.extend((put.key != key).then(|| put.key.clone()));
            self.set(&put.key, Some((put.value.given().cloned().unwrap_or(value), None)), is_expiry).unwrap();
        }
        if !self.written.contains_key(key) {
            self.set(key, None, is_expiry).unwrap();
        }
        true
    }

    /// Removes a lease and its keys. Returns `false` if some keys remain.
    fn remove_lease(&mut self, id: u64) -> bool {
        let lease = self.leases.get_mut(&id).unwrap();
        lease.check_ms = lease.check_ms.min(self.clock_ms);
        let is_expiry = *lease.has_expired.get_or_insert(true);
        let is_gone = self.keys_of(id).iter().all(|key| self.expire_key(key, is_expiry));
        if is_gone {
            self.leases.remove(&id);
        }
        is_gone
    }

    /// Expires the keys and leases that are due. Returns `false` if some remain.
    fn expire_due(&mut self) -> bool {
        let now_ms = self.clock_ms;
        let mut due = self.due().into_iter().take_while(|(at_ms, ..)| *at_ms <= now_ms);
        due.all(|(_, id, key)| match self.live_lease(id) {
            _ if id == 0 => self.expire_key(&key, true),
            Ok(lease) if lease.due_ms > now_ms => {
                lease.check_ms = lease.due_ms;
                true
            }
            _ => self.remove_lease(id),
        })
    }
}
