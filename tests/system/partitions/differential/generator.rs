//! Generates random calls on few keys, so that most of them affect each other and cross a boundary.
//!
//! Each call is generated twice from the same random numbers, once with the revisions of each cluster.

use super::labels::{LOCK, Labels};
use super::side::Call;
use bytes::Bytes;
use mareedb_api::v1::compare::{Operator, Target};
use mareedb_api::v1::op::Op;
use mareedb_api::v1::{self, Order};
use mareedb_client::{compare, prefix};
use mareedb_history::Random;

const QUEUES: [&str; 3] = ["a/", "b/", "c/"];
const KEYS_PER_QUEUE: u64 = 6;
/// A TTL that does not run out during the test.
pub(super) const LONG_TTL_MS: u64 = 3_600_000;

pub(super) struct Generator<'a> {
    pub random: Random,
    /// All current items, with labels.
    pub items: &'a [v1::Item],
    /// The labels of the latest leases, some of which have been revoked. There is at least one.
    pub leases: &'a [u64],
    pub labels: &'a Labels,
}

impl Generator<'_> {
    pub(super) fn call(&mut self) -> Call {
        match self.random.below(100) {
            0..10 => Call::Put(self.put()),
            10..18 => Call::Get(v1::GetRequest { key: self.key(), revision: self.past(), ..Default::default() }),
            18..20 => Call::Delete(v1::DeleteRequest {
                key: self.any_key(),
                idempotency_key: self.idempotency_key(),
                ..Default::default()
            }),
            20..23 => Call::DeleteRange(v1::DeleteRangeRequest {
                range: Some(self.range()),
                idempotency_key: self.idempotency_key(),
                ..Default::default()
            }),
            23..29 => Call::List(self.list()),
            29..31 => Call::Count(self.list()),
            31..33 => Call::Look(v1::LeaseRequest { lease: self.lease(), ..Default::default() }),
            33..39 => Call::Lock(v1::LockRequest {
                name: LOCK.into(),
                lease: self.lease(),
                keep_place: self.random.percent(60),
                ..Default::default()
            }),
            39..41 => Call::Holders,
            41..46 => Call::Txn(self.fenced_write()),
            _ => Call::Txn(self.txn()),
        }
    }

    /// Returns a key at which to split: one in use, one between two of them, or one in the lock's queue.
    pub(super) fn boundary(&mut self) -> Bytes {
        match self.random.below(10) {
            0 => self.queue(),
            1 => [&self.key()[..], b"-"].concat().into(),
            2 | 3 => self.labels.lock_key(*self.random.pick(self.leases)),
            _ => self.key(),
        }
    }

    /// Returns a put of a key that expires as soon as possible.
    pub(super) fn expiring_put(&mut self) -> Call {
        let (key, value, on_expiry) = (self.key(), self.value(), Some(self.on_expiry()));
        Call::Put(v1::PutRequest { key, value, ttl_ms: 100, on_expiry, ..Default::default() })
    }

    fn queue(&mut self) -> Bytes {
        Bytes::from_static(self.random.pick(&QUEUES).as_bytes())
    }

    fn key(&mut self) -> Bytes {
        let queue = *self.random.pick(&QUEUES);
        format!("{queue}{}", self.random.below(KEYS_PER_QUEUE)).into()
    }

    fn item(&mut self) -> Option<v1::Item> {
        (!self.items.is_empty()).then(|| self.random.pick(self.items).clone())
    }

    /// Returns a key that may also be in the lock's queue.
    fn any_key(&mut self) -> Bytes {
        match self.item() {
            Some(item) if self.random.percent(50) => self.labels.key_of(&item),
            _ => self.key(),
        }
    }

    fn value(&mut self) -> Bytes {
        self.random.below(1_000).to_string().into()
    }

    fn lease(&mut self) -> u64 {
        self.labels.revision(*self.random.pick(self.leases))
    }

    /// Returns the revision for a read, which is usually 0 for the current state.
    fn past(&mut self) -> u64 {
        match self.item() {
            Some(item) if self.random.percent(15) => self.labels.revision(item.mod_revision),
            _ => 0,
        }
    }

    fn idempotency_key(&mut self) -> String {
        if self.random.percent(50) { self.random.next_u64().to_string() } else { String::new() }
    }

    fn order(&mut self) -> i32 {
        (*self.random.pick(&[Order::Key, Order::KeyDescending, Order::Newest, Order::Oldest])).into()
    }

    fn range(&mut self) -> v1::KeyRange {
        if self.random.percent(40) {
            return prefix(self.queue());
        }
        let (one, other) = (self.key(), self.key());
        v1::KeyRange { start: one.clone().min(other.clone()), end: one.max(other), ..Default::default() }
    }

    fn list(&mut self) -> v1::RangeRequest {
        let range = if self.random.percent(40) { prefix("") } else { self.range() };
        v1::RangeRequest {
            start: range.start,
            end: range.end,
            prefix: range.prefix,
            limit: self.random.below(2) * self.random.below(6),
            order: self.order(),
            revision: self.past(),
            ..Default::default()
        }
    }

    /// Returns a TTL and a lease, of which at most one is set.
    fn lifetime(&mut self) -> (u64, u64) {
        match self.random.below(10) {
            0 => (LONG_TTL_MS, 0),
            1..4 => (0, self.lease()),
            _ => (0, 0),
        }
    }

    fn on_expiry(&mut self) -> v1::OnExpiry {
        v1::OnExpiry { key: self.key(), value: self.random.percent(50).then(|| self.value()), put_back: false }
    }

    fn put_op(&mut self) -> v1::op::Put {
        let (ttl_ms, lease) = self.lifetime();
        let on_expiry = (ttl_ms + lease > 0 && self.random.percent(60)).then(|| self.on_expiry());
        v1::op::Put { key: self.key(), value: self.value(), ttl_ms, lease, on_expiry }
    }

    fn put(&mut self) -> v1::PutRequest {
        let v1::op::Put { key, value, ttl_ms, lease, on_expiry } = self.put_op();
        let (if_absent, idempotency_key) = (self.random.percent(15), self.idempotency_key());
        v1::PutRequest { key, value, ttl_ms, lease, on_expiry, if_absent, idempotency_key, ..Default::default() }
    }

    /// Returns a comparison that usually holds.
    fn compare(&mut self) -> v1::Compare {
        let Some(item) = self.item() else { return compare::absent(self.key()) };
        let key = if self.random.percent(85) { self.labels.key_of(&item) } else { self.key() };
        let target = match self.random.below(4) {
            0 => Target::Value(item.value),
            1 => Target::Version(item.version),
            2 => Target::CreateRevision(self.labels.revision(item.create_revision)),
            _ => Target::ModRevision(self.labels.revision(item.mod_revision)),
        };
        let others = [Operator::NotEqual, Operator::Less, Operator::Greater];
        let op = if self.random.percent(80) { Operator::Equal } else { *self.random.pick(&others) };
        v1::Compare { key, op: op.into(), target: Some(target), or_absent: self.random.percent(15) }
    }

    fn take(&mut self) -> v1::op::Take {
        let (prefix, to) = (self.queue(), self.queue());
        let to = (to != prefix).then_some(to);
        let (ttl_ms, lease) = if to.is_some() { self.lifetime() } else { (0, 0) };
        let put_back = ttl_ms + lease > 0 && self.random.percent(60);
        v1::op::Take { prefix, order: self.order(), to, ttl_ms, lease, put_back }
    }

    fn op(&mut self) -> v1::Op {
        let op = match self.random.below(100) {
            0..42 => Op::Put(self.put_op()),
            42..54 => Op::Get(v1::op::Get { key: self.any_key(), revision: self.past(), at_unix_ms: 0 }),
            54..60 => Op::Delete(v1::op::Delete { key: self.any_key() }),
            60..75 => {
                let v1::RangeRequest { start, end, prefix, limit, order, revision, .. } = self.list();
                Op::Range(v1::op::Range { start, end, prefix, limit, order, revision, at_unix_ms: 0 })
            }
            75..81 => Op::Count(self.range()),
            81..85 => Op::DeleteRange(self.range()),
            _ => Op::Take(self.take()),
        };
        v1::Op { op: Some(op) }
    }

    fn txn(&mut self) -> v1::TxnRequest {
        v1::TxnRequest {
            compare: (0..self.random.below(3)).map(|_| self.compare()).collect(),
            success: (0..=self.random.below(5)).map(|_| self.op()).collect(),
            failure: (0..self.random.below(4)).map(|_| self.op()).collect(),
            idempotency_key: self.idempotency_key(),
            ..Default::default()
        }
    }

    /// Returns a put on the condition that a lease still has its place in the lock's queue.
    fn fenced_write(&mut self) -> v1::TxnRequest {
        let lease = *self.random.pick(self.leases);
        let contender = self.items.iter().find(|item| item.key.starts_with(LOCK.as_bytes()) && item.lease == lease);
        let token = self.labels.revision(contender.map_or(lease, |item| item.create_revision));
        v1::TxnRequest {
            compare: vec![compare::created(self.labels.lock_key(lease), token)],
            success: vec![v1::Op { op: Some(Op::Put(self.put_op())) }],
            ..Default::default()
        }
    }
}
