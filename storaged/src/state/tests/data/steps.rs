//! Generates random entries on a small key space, so that they often affect the same keys.

use super::*;

/// The key prefixes. All but the first may become retained prefixes.
pub(super) const PREFIXES: [&str; 3] = ["a/", "q/", "r/"];
pub(super) const ORDERS: [Order; 4] = [Order::Key, Order::KeyDescending, Order::Newest, Order::Oldest];
const RETAINED_MS: u64 = 6_000;

/// A SplitMix64 random number generator.
pub(super) struct SeededRng(pub(super) u64);

impl SeededRng {
    pub(super) fn below(&mut self, bound: u32) -> u32 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        u32::try_from((mixed ^ mixed >> 31) % u64::from(bound)).unwrap()
    }

    pub(super) fn one_in(&mut self, times: u32) -> bool {
        self.below(times) == 0
    }

    pub(super) fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.below(u32::try_from(all.len()).unwrap()) as usize].clone()
    }

    /// Returns a random key. Some keys are prefixes of others, and some contain a zero byte.
    pub(super) fn key(&mut self, prefix: &str) -> Bytes {
        let prefix = if prefix.is_empty() { self.pick(&PREFIXES) } else { prefix };
        [prefix, self.pick(&["", "\0", "1", "2"])].concat().into()
    }

    /// Returns a random, possibly empty, key range under `prefix`.
    pub(super) fn range(&mut self, prefix: &'static str) -> (Bytes, Bytes) {
        let (start, end) = prefix_range(prefix);
        let start = if self.one_in(3) { self.key(prefix) } else { start };
        (start, if self.one_in(3) { self.key(prefix) } else { end })
    }

    /// Returns a random value. The large ones are stored in value files.
    fn value(&mut self) -> Bytes {
        vec![self.pick(b"xyz"); self.pick(&[0, 1, 1, 30])].into()
    }

    fn ttl_ms(&mut self) -> u64 {
        100 * u64::from(1 + self.below(12))
    }

    /// Returns a lease id, usually that of an existing lease.
    fn lease(&mut self, model: &Model) -> u64 {
        let all: Vec<u64> = model.leases.keys().copied().collect();
        if all.is_empty() || self.one_in(10) { 1 } else { self.pick(&all) }
    }

    fn lifetime(&mut self, model: &Model) -> KeyLifetime {
        if self.one_in(2) { KeyLifetime::Ttl(self.ttl_ms()) } else { KeyLifetime::Lease(self.lease(model)) }
    }

    fn op(&mut self, model: &Model) -> Op {
        let prefix = self.pick(&PREFIXES);
        let within = self.pick(&[prefix, prefix, ""]);
        let (key, value, (start, end)) = (self.key(""), self.value(), self.range(within));
        let (limit, order) = (self.below(5), self.pick(&ORDERS));
        match self.below(24) {
            0..=5 => Op::Put { key, value },
            6..=13 => {
                let action = OnExpiry {
                    key: self.key(""),
                    value: if self.one_in(2) { ExpiryValue::Given(self.value()) } else { ExpiryValue::Own },
                };
                let on_expiry = self.one_in(2).then(|| Box::new(action));
                Op::PutExpiring { key, value, lifetime: self.lifetime(model), on_expiry }
            }
            14 | 15 => Op::Delete { key },
            16 => Op::Get { key },
            17 => Op::Range { start, end, limit },
            18 | 19 => Op::Sorted { start, end, limit, order },
            20 => Op::Count { start, end },
            21 => Op::DeleteRange { start, end, in_parts: self.one_in(2) },
            _ => {
                let lifetime = (!self.one_in(4)).then(|| self.lifetime(model));
                let to = Move { prefix: self.pick(&PREFIXES).into(), lifetime, puts_back: !self.one_in(3) };
                let (start, end) = prefix_range(prefix);
                Op::Take(Box::new(Take { start, end, order, to: (!self.one_in(4)).then_some(to) }))
            }
        }
    }

    fn branch(&mut self, model: &Model) -> Vec<Op> {
        let mut ops: Vec<Op> = (0..=self.below(4)).map(|_| self.op(model)).collect();
        let mut named = std::collections::BTreeSet::new();
        ops.retain(|op| op.written_key().is_none_or(|key| named.insert(key.clone())));
        ops
    }

    fn compare(&mut self, model: &Model) -> Compare {
        use CompareOp::*;
        let key = self.key("");
        let revision = model.current.get(&key).map_or(1, |item| item.mod_revision.0);
        let target = match self.below(4) {
            0 => CompareTarget::Value(self.value()),
            1 => CompareTarget::Version(self.below(3).into()),
            2 => CompareTarget::CreateRevision(revision),
            _ => CompareTarget::ModRevision(revision),
        };
        let op = self.pick(&[
            Equal,
            NotEqual,
            Less,
            Greater,
            EqualOrAbsent,
            NotEqualOrAbsent,
            LessOrAbsent,
            GreaterOrAbsent,
        ]);
        Compare { key, target, op }
    }
}

/// Returns the key range of one of `PREFIXES`, or of the empty prefix.
pub(super) fn prefix_range(prefix: &'static str) -> (Bytes, Bytes) {
    (prefix.into(), prefix.replace('/', "0").into())
}

/// Logs one random entry.
pub(super) fn next(harness: &mut Harness, rng: &mut SeededRng) {
    let model = &harness.model;
    let txn = match rng.below(40) {
        0 => return harness.lead(),
        1..=3 => Op::Grant { ttl_ms: rng.ttl_ms() }.into(),
        4..=7 => Op::Renew { leases: vec![rng.lease(model), rng.lease(model)] }.into(),
        8 => Op::Revoke { lease: rng.lease(model) }.into(),
        9..=15 => Op::ExpireDue.into(),
        16 | 17 => Op::Retain {
            prefix: rng.pick(&PREFIXES[1..]).into(),
            history_ms: if rng.one_in(4) { 0 } else { RETAINED_MS },
        }
        .into(),
        _ => Txn {
            compare: Vec::from_iter(rng.one_in(2).then(|| rng.compare(model))),
            success: rng.branch(model),
            failure: rng.branch(model),
        },
    };
    // Time advances in the same units as TTLs, so that some entries fall exactly on an expiry time.
    let elapsed_ms = if rng.one_in(150) { 20_000 } else { 100 * rng.below(3) };
    harness.propose(elapsed_ms, txn);
}
