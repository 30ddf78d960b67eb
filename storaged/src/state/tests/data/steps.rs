//! Generates random entries on a small key space, so that they often affect the same keys.

use super::*;

/// The key prefixes. All but the first may become retained prefixes.
pub(super) const PREFIXES: [&str; 3] = ["a/", "q/", "r/"];
pub(super) const ORDERS: [Order; 4] = [Order::Key, Order::KeyDescending, Order::Newest, Order::Oldest];
const RETAINED_MS: u64 = 6_000;

/// A SplitMix64 random number generator.
pub(super) struct Dice(pub(super) u64);

impl Dice {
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
        let (start, end) = whole(prefix);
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

    fn life(&mut self, model: &Model) -> Life {
        if self.one_in(2) { Life::Ttl(self.ttl_ms()) } else { Life::Lease(self.lease(model)) }
    }

    fn op(&mut self, model: &Model) -> Op {
        let prefix = self.pick(&PREFIXES);
        let within = self.pick(&[prefix, prefix, ""]);
        let (key, value, (start, end)) = (self.key(""), self.value(), self.range(within));
        let (limit, order) = (self.below(5), self.pick(&ORDERS));
        match self.below(24) {
            0..=5 => Op::Put { key, value },
            6..=13 => {
                let then = OnExpiry { key: self.key(""), value: self.one_in(2).then(|| self.value()) };
                let on_expiry = self.one_in(2).then(|| Box::new(then));
                Op::PutExpiring { key, value, life: self.life(model), on_expiry }
            }
            14 | 15 => Op::Delete { key },
            16 => Op::Get { key },
            17 => Op::Range { start, end, limit },
            18 | 19 => Op::Sorted { start, end, limit, order },
            20 => Op::Count { start, end },
            21 => Op::DeleteRange { start, end, in_parts: self.one_in(2) },
            _ => {
                let life = (!self.one_in(4)).then(|| self.life(model));
                let to = Move { prefix: self.pick(&PREFIXES).into(), life, puts_back: !self.one_in(3) };
                let (start, end) = whole(prefix);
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
        let revision = model.now.get(&key).map_or(1, |item| item.mod_revision.0);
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
pub(super) fn whole(prefix: &'static str) -> (Bytes, Bytes) {
    (prefix.into(), prefix.replace('/', "0").into())
}

/// Logs one random entry.
pub(super) fn next(rig: &mut Rig, dice: &mut Dice) {
    let model = &rig.model;
    let txn = match dice.below(40) {
        0 => return rig.lead(),
        1..=3 => Op::Grant { ttl_ms: dice.ttl_ms() }.into(),
        4..=7 => Op::Renew { leases: vec![dice.lease(model), dice.lease(model)] }.into(),
        8 => Op::Revoke { lease: dice.lease(model) }.into(),
        9..=15 => Op::EndDue.into(),
        16 | 17 => Op::Retain {
            prefix: dice.pick(&PREFIXES[1..]).into(),
            history_ms: if dice.one_in(4) { 0 } else { RETAINED_MS },
        }
        .into(),
        _ => Txn {
            compare: Vec::from_iter(dice.one_in(2).then(|| dice.compare(model))),
            success: dice.branch(model),
            failure: dice.branch(model),
        },
    };
    // Time advances in the same units as TTLs, so that some entries fall exactly on an expiry time.
    let elapsed_ms = if dice.one_in(150) { 20_000 } else { 100 * dice.below(3) };
    rig.propose(elapsed_ms, txn);
}
