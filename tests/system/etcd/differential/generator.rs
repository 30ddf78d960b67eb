//! Generates random requests. They draw on few keys, values and ids, and on revisions near the two ends of the history,
//! so that they collide and hit boundaries often.

use super::calls::Call;
use super::differences::{self, Release};
use bytes::Bytes;
use mareedb_api::etcd as pb;
use mareedb_history::Random;
use pb::compare::{CompareTarget, TargetUnion};
use pb::request_op::Request;
use prost::Message;

/// Includes the smallest key, direct successors, prefixes of other keys, and invalid UTF-8.
const KEYS: [&[u8]; 12] =
    [b"\0", b"\0\0", b"/a", b"/a\0", b"/a/1", b"/a/2", b"/a\xff", b"/b", b"k", b"\x80\0\x01", b"\xff", b"\xff\xff"];
/// Bounds of ranges that are not keys.
const GAPS: [&[u8]; 4] = [b"\x01", b"/a/", b"/a0", b"\xff\xff\xff"];
const VALUES: [&[u8]; 6] = [b"", b"\0", b"1", b"10", b"2", b"\xff\xfe"];
const LEASES: [i64; 5] = [1, 2, -1, i64::MAX, i64::MIN];
/// The default limits of both servers.
const OPERATIONS_MAX: i64 = 128;
const REQUEST_BYTES_MAX: usize = 1536 << 10;
const TTL_S_MAX: i64 = 9_000_000_000;

pub(super) enum Action {
    Call(Call),
    Watch(pb::WatchCreateRequest),
    CancelWatch(i64),
}

pub(super) struct Generator {
    random: Random,
    /// The release of etcd that gets the requests.
    pub(super) release: Release,
    /// The number of bytes that are inserted into the keys and bounds under `/a`.
    padding: usize,
    /// The newest revision, which the caller keeps up to date.
    pub(super) revision: i64,
    /// The revision of the latest compaction, which the caller keeps up to date.
    pub(super) compacted: i64,
}

impl Generator {
    pub(super) fn new(seed: u64, release: Release) -> Generator {
        Generator { random: Random::new(seed), release, padding: 0, revision: 1, compacted: 0 }
    }

    /// Makes several keys share a prefix that is longer than any key of the storage library.
    pub(super) fn with_long_keys(self) -> Generator {
        Generator { padding: 66_000, ..self }
    }

    pub(super) fn action(&mut self) -> Action {
        Action::Call(match self.random.below(100) {
            0..16 => Call::Range(self.range()),
            16..24 => Call::RangeStream(self.streamed_range()),
            24..44 => Call::Put(self.put()),
            44..48 => Call::Delete(self.delete()),
            48..77 => Call::Txn(self.comparable_txn()),
            77 if self.padding == 0 => self.oversized(),
            77 => Call::Put(self.put()),
            78..80 => Call::Compact(pb::CompactionRequest { revision: self.revision(), physical: self.flag() }),
            80..86 => Call::Grant(self.grant()),
            86..88 => Call::Revoke(pb::LeaseRevokeRequest { id: self.maybe(90, Self::lease) }),
            88..90 => Call::KeepAlive(pb::LeaseKeepAliveRequest { id: self.maybe(90, Self::lease) }),
            90..94 => {
                Call::TimeToLive(pb::LeaseTimeToLiveRequest { id: self.maybe(90, Self::lease), keys: self.flag() })
            }
            94 => Call::Leases,
            95 => return Action::CancelWatch(self.watch_id()),
            _ => return Action::Watch(self.watch()),
        })
    }

    /// Generates a field with the given probability, and otherwise leaves it unset.
    fn maybe<T: Default>(&mut self, percent: u64, generate: impl FnOnce(&mut Self) -> T) -> T {
        if self.random.percent(percent) { generate(self) } else { T::default() }
    }

    fn list<T>(&mut self, min: i64, max: i64, generate: impl Fn(&mut Self) -> T) -> Vec<T> {
        (0..self.between(min, max)).map(|_| generate(self)).collect()
    }

    fn flag(&mut self) -> bool {
        self.random.percent(50)
    }

    fn between(&mut self, min: i64, max: i64) -> i64 {
        min + self.random.below(max.abs_diff(min) + 1).cast_signed()
    }

    /// Picks a value of a protobuf enum that has `count` values.
    fn variant(&mut self, count: u64) -> i32 {
        self.random.below(count).try_into().unwrap()
    }

    fn variant_or_unknown(&mut self, count: u64) -> i32 {
        if self.random.percent(4) { self.pick(&[-1, 99]) } else { self.variant(count) }
    }

    fn sort_option(&mut self, count: u64) -> i32 {
        // A transaction has many ranges, and most transactions should be valid.
        let may_be_unknown = self.release == Release::V3_7 && self.random.percent(25);
        if may_be_unknown { self.variant_or_unknown(count) } else { self.variant(count) }
    }

    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        *self.random.pick(values)
    }

    fn key(&mut self) -> Bytes {
        self.pick_padded(&KEYS)
    }

    fn pick_padded(&mut self, keys: &[&'static [u8]]) -> Bytes {
        let key = self.pick(keys);
        key.strip_prefix(b"/a").map_or(key.into(), |end| [&b"/a"[..], &vec![b'a'; self.padding], end].concat().into())
    }

    fn value(&mut self) -> Bytes {
        self.pick(&VALUES).into()
    }

    fn lease(&mut self) -> i64 {
        self.pick(&LEASES)
    }

    /// Never returns 0, the id of the watch that stays open for the whole stream.
    fn watch_id(&mut self) -> i64 {
        self.pick(&[1, 2, 3, 5, -2, i64::MAX])
    }

    fn revision(&mut self) -> i64 {
        match self.random.below(20) {
            0 => self.pick(&[i64::MIN, -1, 0, 1, i64::MAX]),
            1..6 => self.compacted + self.between(-1, 1),
            6..10 => self.revision + self.between(-1, 1),
            10..15 => self.revision - self.between(0, 12),
            _ => self.between(self.compacted, self.revision),
        }
    }

    /// Returns `key` and `range_end`. They select a single key with the given probability.
    fn span(&mut self, single_percent: u64) -> (Bytes, Bytes) {
        let mut bounds = [(); 2].map(|()| if self.random.percent(80) { self.key() } else { self.pick_padded(&GAPS) });
        if self.random.percent(single_percent) {
            bounds[1].clear();
        } else if self.random.percent(85) {
            bounds.sort();
            if self.random.percent(30) {
                bounds[1] = "\0".into();
            }
        }
        if self.random.percent(1) {
            bounds[0].clear();
        }
        bounds.into()
    }

    pub(super) fn range(&mut self) -> pb::RangeRequest {
        let (key, range_end) = self.span(20);
        pb::RangeRequest {
            key,
            range_end,
            limit: self.maybe(50, |this| this.pick(&[-1, 1, 1, 2, 2, 3, 5, i64::MAX])),
            revision: self.maybe(35, Self::revision),
            sort_order: self.maybe(70, |this| this.sort_option(3)),
            sort_target: self.maybe(60, |this| this.sort_option(5)),
            serializable: self.random.percent(15),
            keys_only: self.random.percent(20),
            count_only: self.random.percent(10),
            min_mod_revision: self.maybe(10, Self::revision),
            max_mod_revision: self.maybe(10, Self::revision),
            min_create_revision: self.maybe(10, Self::revision),
            max_create_revision: self.maybe(10, Self::revision),
        }
    }

    /// Returns a range that is mostly in key order, because etcd streams no others.
    fn streamed_range(&mut self) -> pb::RangeRequest {
        let range = self.range();
        if self.random.percent(75) { pb::RangeRequest { sort_order: 0, sort_target: 0, ..range } } else { range }
    }

    /// Returns a put that always succeeds.
    pub(super) fn plain_put(&mut self) -> pb::PutRequest {
        pb::PutRequest { key: self.key(), value: self.value(), ..Default::default() }
    }

    fn put(&mut self) -> pb::PutRequest {
        let (ignore_value, ignore_lease) = (self.random.percent(10), self.random.percent(10));
        pb::PutRequest {
            key: self.maybe(99, Self::key),
            value: self.maybe(if ignore_value { 12 } else { 100 }, Self::value),
            lease: self.maybe(if ignore_lease { 12 } else { 45 }, Self::lease),
            prev_kv: self.flag(),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.span(65);
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.flag() }
    }

    fn compare(&mut self) -> pb::Compare {
        let (key, range_end) = self.span(60);
        let (target, operand) = match self.random.below(5) {
            0 => (CompareTarget::Version, TargetUnion::Version(self.between(-1, 3))),
            1 => (CompareTarget::Create, TargetUnion::CreateRevision(self.maybe(70, Self::revision))),
            2 => (CompareTarget::Mod, TargetUnion::ModRevision(self.maybe(70, Self::revision))),
            3 => (CompareTarget::Value, TargetUnion::Value(self.value())),
            _ => (CompareTarget::Lease, TargetUnion::Lease(self.maybe(70, Self::lease))),
        };
        // The operand may be missing, or belong to another target.
        let target = if self.random.percent(95) { target.into() } else { self.variant(6) };
        pb::Compare {
            key,
            range_end,
            result: self.variant_or_unknown(4),
            target,
            target_union: self.maybe(95, |_| Some(operand)),
        }
    }

    fn operation(&mut self, depth: u32) -> pb::RequestOp {
        let request = match self.random.below(20) {
            0..3 if depth > 0 => Request::RequestTxn(self.txn(depth - 1)),
            3..10 => Request::RequestPut(self.put()),
            10..13 => Request::RequestDeleteRange(self.delete()),
            _ => Request::RequestRange(self.range()),
        };
        pb::RequestOp { request: self.random.chance(997).then_some(request) }
    }

    /// Returns a transaction with at most `depth` levels of nested ones.
    fn txn(&mut self, depth: u32) -> pb::TxnRequest {
        pb::TxnRequest {
            compare: self.list(0, 2, Self::compare),
            success: self.list(0, 4, |this| this.operation(depth)),
            failure: self.list(0, 3, |this| this.operation(depth)),
        }
    }

    fn comparable_txn(&mut self) -> pb::TxnRequest {
        let is_comparable = |txn: &pb::TxnRequest| txn.encoded_len() < 1 << 20 && !differences::is_excluded(txn);
        std::iter::repeat_with(|| self.txn(2)).find(is_comparable).unwrap()
    }

    /// Returns a transaction that creates a revision unless it is rejected.
    pub(super) fn writing_txn(&mut self) -> pb::TxnRequest {
        let candidate = || {
            let requests = [Request::RequestTxn(self.txn(1)), Request::RequestPut(self.plain_put())];
            pb::TxnRequest {
                success: requests.map(|it| pb::RequestOp { request: Some(it) }).into(),
                ..Default::default()
            }
        };
        std::iter::repeat_with(candidate).find(|txn| !differences::is_excluded(txn)).unwrap()
    }

    /// Returns a value that is too large, or a transaction near the limit on operations.
    fn oversized(&mut self) -> Call {
        if self.random.percent(30) {
            return Call::Put(pb::PutRequest { value: vec![b'x'; REQUEST_BYTES_MAX + 1].into(), ..self.plain_put() });
        }
        let op = |request| pb::RequestOp { request: Some(request) };
        let get =
            |this: &mut Self| op(Request::RequestRange(pb::RangeRequest { key: this.key(), ..Default::default() }));
        let txn = |success| pb::TxnRequest { success, ..Default::default() };
        let long = txn(self.list(OPERATIONS_MAX - 1, OPERATIONS_MAX + 1, get));
        Call::Txn(if self.flag() { long } else { txn(vec![op(Request::RequestTxn(long))]) })
    }

    fn grant(&mut self) -> pb::LeaseGrantRequest {
        let id = self.maybe(85, Self::lease);
        let ttl = match id {
            _ if self.random.percent(10) => TTL_S_MAX + 1,
            // Only these leases are revoked immediately, so only they can be short.
            0 => self.between(-1, 3),
            _ => self.pick(&[3_600, 86_400, 365 * 86_400, TTL_S_MAX]),
        };
        pb::LeaseGrantRequest { id, ttl }
    }

    fn watch(&mut self) -> pb::WatchCreateRequest {
        let (key, range_end) = self.span(25);
        let start_revision = match self.random.below(10) {
            0..3 => 0,
            3 => self.revision + self.between(1, 4),
            4..7 => (self.compacted - self.between(0, 1)).max(0),
            _ => self.revision().min(self.revision),
        };
        pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            filters: self.maybe(40, |this| this.list(1, 2, |this| this.variant(2))),
            prev_kv: self.flag(),
            watch_id: self.maybe(40, Self::watch_id),
            fragment: self.flag(),
            progress_notify: false,
        }
    }
}
