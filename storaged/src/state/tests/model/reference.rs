//! A reference model that stores every version of every key in maps.

use super::*;
use std::collections::BTreeSet;

#[derive(Clone, Debug)]
pub(super) struct Version {
    create: Revision,
    modified: Revision,
    version: u64,
    value: Bytes,
}

#[derive(Default)]
struct Session {
    low_water: u64,
    used: u64,
    results: BTreeMap<u64, Outcome>,
}

pub(super) struct Model {
    pub(super) clock: u64,
    logged_ms: u64,
    pub(super) term: u64,
    level: u32,
    rules: Rules,
    pub(super) oldest: Revision,
    marks: Vec<(u64, Revision)>,
    pub(super) elections: Vec<(Revision, Election)>,
    pub(super) current: BTreeMap<Bytes, Version>,
    pub(super) history: Vec<(Revision, BTreeMap<Bytes, Version>)>,
    sessions: BTreeMap<u128, Session>,
    keys: BTreeMap<String, (u64, u128, Outcome)>,
    uses: Vec<(u64, String)>,
    pub(super) next: BTreeMap<u128, u64>,
}

pub(super) fn item(key: &Bytes, current: &Version) -> Item {
    Item {
        key: key.clone(),
        value: current.value.clone(),
        create_revision: current.create,
        mod_revision: current.modified,
        version: current.version,
        expiry: None,
        by: String::new(),
    }
}

impl Model {
    pub(super) fn new() -> Model {
        Model {
            clock: 0,
            logged_ms: 0,
            term: 1,
            level: 0,
            rules: rule_set(0),
            oldest: Revision(0),
            marks: Vec::new(),
            elections: Vec::new(),
            current: BTreeMap::new(),
            history: Vec::new(),
            sessions: BTreeMap::new(),
            keys: BTreeMap::new(),
            uses: Vec::new(),
            next: BTreeMap::new(),
        }
    }

    fn expire_sessions(&mut self) {
        let ms = self.logged_ms;
        self.sessions.retain(|_, session| ms - session.used <= self.rules.session_ttl_ms);
    }

    pub(super) fn apply(&mut self, stamp: Stamp, command: &Command) -> Outcome {
        let before = (self.logged_ms, Revision(self.clock));
        let outcome = self.run(stamp, command);
        // History is readable from the newest mark that is at least one retention period old.
        let (now, keep) = (self.logged_ms, self.rules.history_ms);
        let last = self.marks.last();
        if last.is_none_or(|(at, _)| now - at >= (keep / 8).max(1)) {
            match self.marks.last_mut() {
                Some(last) if last.0 == before.0 => last.1 = before.1,
                Some(last) if last.0 < before.0 && before.0 < now => self.marks.push(before),
                _ => {}
            }
            self.marks.push((now, Revision(self.clock)));
        }
        let past = self.marks.iter().rev().find(|(at, _)| now - at >= keep);
        self.oldest = past.map_or(self.oldest, |(_, revision)| self.oldest.max(*revision));
        outcome
    }

    /// Removes expired idempotency keys. Below the key limit they stay for another second, during which a leader with a
    /// longer TTL makes them live again.
    fn expire_keys(&mut self) {
        let horizon = self.logged_ms.saturating_sub(self.rules.idempotency_ttl_ms);
        let full = self.keys.len() as u64 >= self.rules.idempotency_keys_max;
        let due = horizon.saturating_sub(if full { 0 } else { 1_000 });
        if self.uses.iter().any(|(at, _)| *at < due) {
            for (at, key) in self.uses.extract_if(.., |(at, _)| *at < horizon) {
                if self.keys.get(&key).is_some_and(|(used, ..)| *used == at) {
                    self.keys.remove(&key);
                }
            }
        }
    }

    fn run(&mut self, stamp: Stamp, command: &Command) -> Outcome {
        self.clock = stamp.revision.0.max(self.clock + 1);
        self.logged_ms += u64::from(stamp.elapsed_ms);
        let ms = self.logged_ms;
        self.expire_keys();
        match command {
            Command::OpenSession { session, .. } => {
                self.expire_sessions();
                self.sessions.entry(session.0).or_insert(Session { used: ms, ..Session::default() });
                Outcome::SessionOpen
            }
            Command::Tick => {
                self.expire_sessions();
                Outcome::Ticked
            }
            Command::Split { .. } => Outcome::Unsupported,
            Command::BeginSplit(_)
            | Command::EndSplit { .. }
            | Command::Sweep
            | Command::Advance { .. }
            | Command::WriteAfter { .. } => unreachable!("partition commands are tested in `split`"),
            Command::Hold(_)
            | Command::HoldSeries(_)
            | Command::CommitSeries(_)
            | Command::Release { .. }
            | Command::Commit(_)
            | Command::Round(_)
            | Command::Finish { .. } => unreachable!("transactions across partitions are tested in `two_phase`"),
            Command::WriteBy { .. } => unreachable!("writes with a user are tested in `data`"),
            Command::Seal => unreachable!("seals are tested in `chain`"),
            Command::Signed { .. } => unreachable!("signed writes are tested in `bft`"),
            Command::Raise { level } => {
                self.level = self.level.max(*level);
                Outcome::Raised { level: self.level }
            }
            Command::Lead { node, cause, rules } => {
                let newest = self.elections.last().map(|(_, election)| election.term);
                if newest.is_none_or(|newest| newest < self.term) {
                    let election = Election { term: self.term, node: *node, cause: *cause };
                    self.elections.push((Revision(self.clock), election));
                }
                self.rules = rules.clone();
                Outcome::Led
            }
            Command::Write { origin, epoch, idempotency, txn } => {
                let Some(session) = self.sessions.get_mut(&origin.session.0) else {
                    return Outcome::SessionUnknown;
                };
                if let Some(first) = session.results.get(&origin.sequence) {
                    return first.clone();
                }
                if ms - session.used > self.rules.session_ttl_ms {
                    return Outcome::SessionUnknown;
                }
                if origin.sequence < session.low_water.max(origin.low_water).max(1) {
                    return Outcome::BelowLowWater;
                }
                session.low_water = session.low_water.max(origin.low_water);
                session.used = ms;
                let low_water = session.low_water;
                session.results.retain(|number, _| *number >= low_water);
                let outcome = self.keyed(*epoch, idempotency.as_ref(), txn);
                let session = self.sessions.get_mut(&origin.session.0).unwrap();
                session.results.insert(origin.sequence, outcome.clone());
                outcome
            }
        }
    }

    fn keyed(&mut self, epoch: u64, key: Option<&IdempotencyKey>, txn: &Txn) -> Outcome {
        let Some(key) = key else {
            return self.transact(epoch, txn);
        };
        let ttl_ms = self.rules.idempotency_ttl_ms;
        let known = self.keys.get(&key.key);
        if let Some((_, fingerprint, first)) = known.filter(|(at, ..)| self.logged_ms - at <= ttl_ms) {
            return if *fingerprint == key.fingerprint { first.clone() } else { Outcome::IdempotencyKeyReused };
        }
        if known.is_none() && self.keys.len() as u64 >= self.rules.idempotency_keys_max {
            return Outcome::IdempotencyKeysExhausted;
        }
        let outcome = self.transact(epoch, txn);
        if matches!(outcome, Outcome::Done(_)) {
            let used = (self.logged_ms, key.fingerprint, outcome.clone());
            self.keys.insert(key.key.clone(), used);
            self.uses.push((self.logged_ms, key.key.clone()));
        }
        outcome
    }

    fn bytes(versions: &BTreeMap<Bytes, Version>) -> usize {
        versions.iter().map(|(key, current)| key.len() + current.value.len()).sum()
    }

    fn transact(&mut self, epoch: u64, txn: &Txn) -> Outcome {
        if epoch != 1 {
            return Outcome::WrongEpoch { epoch: 1 };
        }
        for ops in [&txn.success, &txn.failure] {
            let mut written = BTreeSet::new();
            for op in ops {
                if let Op::Put { key, .. } | Op::Delete { key } = op
                    && !written.insert(key)
                {
                    return Outcome::Invalid { message: "a key is written twice".into() };
                }
            }
        }
        let succeeded = txn.compare.iter().all(|compare| {
            let current = self.current.get(&compare.key);
            let (left, right) = match &compare.target {
                CompareTarget::Value(value) => {
                    return current.is_some_and(|current| match compare.op {
                        CompareOp::Equal => current.value == value,
                        CompareOp::NotEqual => current.value != value,
                        CompareOp::Less => current.value < value,
                        CompareOp::Greater => current.value > value,
                        other => unreachable!("{other:?} is tested in `data`"),
                    });
                }
                CompareTarget::Version(wanted) => (current.map_or(0, |current| current.version), *wanted),
                CompareTarget::CreateRevision(wanted) => (current.map_or(0, |current| current.create.0), *wanted),
                CompareTarget::ModRevision(wanted) => (current.map_or(0, |current| current.modified.0), *wanted),
            };
            match compare.op {
                CompareOp::Equal => left == right,
                CompareOp::NotEqual => left != right,
                CompareOp::Less => left < right,
                CompareOp::Greater => left > right,
                other => unreachable!("{other:?} is tested in `data`"),
            }
        });
        let ops = if succeeded { &txn.success } else { &txn.failure };
        let revision = Revision(self.clock);
        let mut next = self.current.clone();
        let mut results = Vec::new();
        for op in ops {
            results.push(match op {
                Op::Put { key, value } => {
                    let old = next.get(key);
                    let new = Version {
                        create: old.map_or(revision, |old| old.create),
                        modified: revision,
                        version: old.map_or(0, |old| old.version) + 1,
                        value: value.clone(),
                    };
                    next.insert(key.clone(), new);
                    OpResult::Put
                }
                Op::Delete { key } => OpResult::Delete { deleted: next.remove(key).is_some() },
                Op::Get { key } => OpResult::Get { item: next.get(key).map(|current| item(key, current)) },
                Op::Range { start, end, limit } => {
                    let found: Vec<Item> = next
                        .iter()
                        .filter(|(key, _)| *key >= start && (end.is_empty() || *key < end))
                        .map(|(key, current)| item(key, current))
                        .collect();
                    OpResult::Range {
                        more: found.len() > *limit as usize,
                        items: found.into_iter().take(*limit as usize).collect(),
                    }
                }
                other => unreachable!("{other:?} is tested in `data`"),
            });
        }
        let (before, after) = (Self::bytes(&self.current), Self::bytes(&next));
        if after > before && after as u64 > self.rules.quota_bytes {
            return Outcome::QuotaExceeded;
        }
        self.current = next;
        Outcome::Done(TxnResult { succeeded, revision, results })
    }
}
