//! A random log of entries, and the expected state after each of them.

use crate::file_system::Rng;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{
    Command, IdempotencyKey, LEVEL, Op, Rules, SessionRef, Stamp, Txn, encode_command,
};
use mareedb_ipc::wire::stable::forwarded::{Query, ReadRequest};
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, LogPosition, NodeId, RandomId, ReplicaId, Revision};
use mareedb_storaged::state::{Store, StoreError, StoreOptions};
use std::collections::BTreeMap;
use std::path::Path;
use tempfile::TempDir;

pub const GROUP: GroupId = FIRST_DATA_GROUP;
const SESSION: RandomId = RandomId(7);

/// Every user key with its value.
pub type State = BTreeMap<Bytes, Bytes>;

/// The log, and a reference store that has applied it.
pub struct Leader {
    /// A store that never crashes.
    pub store: Store,
    /// All entries.
    pub log: Vec<LogEntry>,
    /// The expected digest, indexed by the number of applied entries.
    digests: Vec<String>,
    /// The expected content, indexed by the number of applied entries.
    states: Vec<State>,
    /// The newest revision after each entry.
    revisions: Vec<Revision>,
    history_ms: u64,
    /// Whether the log raises the format level to the newest one.
    raises: bool,
    _dir: TempDir,
}

/// Returns the options for a store under `dir`.
pub fn options(dir: &Path, history_ms: u64) -> StoreOptions {
    StoreOptions {
        dir: dir.join("state"),
        cache_bytes: 1 << 20,
        unflushed_bytes_max: 1 << 20,
        proofs_bytes: 1 << 20,
        initial_rules: Rules {
            history_ms,
            quota_bytes: 0,
            idempotency_ttl_ms: 200,
            idempotency_keys_max: 1000,
            session_ttl_ms: 1 << 40,
        },
    }
}

/// Opens a store and creates the log's replica, as storaged does.
pub fn open(options: StoreOptions) -> Result<Store, StoreError> {
    let store = Store::open(options)?;
    store.create_replica(GROUP, ReplicaId(1), KeyRange::full())?;
    Ok(store)
}

/// The result of comparing a store with the expected state.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The store is as expected.
    Correct,
    /// The store reports an error.
    Error(String),
    /// The store differs, and reports no error.
    Wrong(String),
}

fn random_txn(rng: &mut Rng, state: &mut State) -> Txn {
    let mut success = Vec::new();
    let mut keys: Vec<u64> = (0..12).collect();
    for _ in 0..1 + rng.below(4) {
        let at = rng.below(keys.len() as u64);
        let number = keys.remove(usize::try_from(at).expect("the index fits in usize"));
        let key = Bytes::from(format!("key-{number}"));
        if rng.below(4) == 0 {
            state.remove(&key);
            success.push(Op::Delete { key });
        } else {
            // Some values are large enough to be stored in value files.
            let len = rng.below(1200) + if rng.below(4) == 0 { 4096 } else { 0 };
            let len = usize::try_from(len).expect("the length fits in usize");
            let value = Bytes::from(vec![u8::try_from(rng.below(256)).expect("the value fits in a byte"); len]);
            state.insert(key.clone(), value.clone());
            success.push(Op::Put { key, value });
        }
    }
    Txn { success, ..Txn::default() }
}

impl Leader {
    /// Generates a log of `entries` random entries.
    pub fn new(rng: &mut Rng, entries: u64) -> Leader {
        let dir = crate::temp_dir();
        let history_ms = if rng.below(2) == 0 { 1 << 40 } else { 150 };
        let store = open(options(dir.path(), history_ms)).expect("failed to open the store");
        let mut leader = Leader {
            store,
            log: Vec::new(),
            digests: vec![String::new()],
            states: vec![State::new()],
            revisions: Vec::new(),
            history_ms,
            raises: rng.below(4) > 0,
            _dir: dir,
        };
        for index in 0..entries {
            leader.add(index, rng);
        }
        leader
    }

    fn add(&mut self, index: u64, rng: &mut Rng) {
        let mut state = self.states.last().expect("the initial state always exists").clone();
        let position = LogPosition { term: 1, index };
        let stamp = Stamp { revision: Revision::from_unix_ms(1 + index * 10), elapsed_ms: 10 };
        let command = match rng.below(12) {
            _ if index == 0 => Some(Command::OpenSession { session: SESSION, node: NodeId(1) }),
            _ if index == 1 && self.raises => Some(Command::Raise { level: LEVEL }),
            0 => None,
            1 => Some(Command::Tick),
            _ => Some(Command::Write {
                origin: SessionRef { session: SESSION, sequence: index, low_water: index.saturating_sub(3) },
                epoch: 1,
                idempotency: (rng.below(3) == 0)
                    .then(|| IdempotencyKey { key: format!("once-{index}"), fingerprint: 1 }),
                txn: random_txn(rng, &mut state),
            }),
        };
        let body = match command {
            Some(command) => EntryBody::Normal(stamp.prepend_to(&encode_command(&command))),
            None if rng.below(2) == 0 => EntryBody::Blank,
            None => EntryBody::Membership(Bytes::from(index.to_be_bytes().to_vec())),
        };
        self.log.push(LogEntry { position, body });
        let last = self.log.len() - 1;
        self.store.apply(GROUP, &self.log[last..], u64::MAX).expect("failed to apply the entry");
        self.digests.push(self.store.digest(GROUP).expect("the replica should exist").1);
        let (_, now) = self.read(&self.store, None).expect("failed to read the leader's store");
        self.revisions.push(now);
        self.states.push(state);
    }

    /// Returns the options for another store that applies this log.
    pub fn options(&self, dir: &Path) -> StoreOptions {
        options(dir, self.history_ms)
    }

    /// Returns the number of entries that a store has applied.
    pub fn count(store: &Store) -> usize {
        let applied = store.applied(GROUP).and_then(|meta| meta.last_applied);
        applied.map_or(0, |at| usize::try_from(at.index).expect("the index fits in usize") + 1)
    }

    fn read(&self, store: &Store, revision: Option<Revision>) -> Result<(State, Revision), String> {
        let query = Query::Range {
            start: Bytes::new(),
            end: Bytes::new(),
            limit: u32::MAX,
            max_bytes: u32::MAX,
            keys_only: false,
            revision,
        };
        let request = ReadRequest { group: GROUP, epoch: 1, min_index: 0, query };
        let response = store.read(&request).map_err(|error| format!("{error:?}"))?;
        let items = response.items.into_iter();
        Ok((items.map(|item| (item.key, item.value)).collect(), response.revision))
    }

    /// Compares a store with the expected state after its last applied entry, and with an earlier one.
    pub fn compare(&self, store: &Store, rng: &mut Rng) -> Verdict {
        let count = Leader::count(store);
        if store.persisted(GROUP) != store.applied(GROUP) && count == 0 {
            return Verdict::Wrong("the store has persisted entries but has applied none".into());
        }
        if count > 0 && store.digest(GROUP).map(|digest| digest.1).as_ref() != Some(&self.digests[count]) {
            return Verdict::Wrong(format!("DET-1: wrong digest after {count} entries"));
        }
        match self.read(store, None) {
            Err(error) => return Verdict::Error(error),
            Ok((state, _)) if state != self.states[count] => {
                return Verdict::Wrong(format!("{count} entries: {:?}", state.keys()));
            }
            Ok(_) => {}
        }
        if count == 0 || self.history_ms < 1 << 40 {
            return Verdict::Correct;
        }
        let past = usize::try_from(rng.below(count as u64)).expect("the index fits in usize");
        match self.read(store, Some(self.revisions[past])) {
            Err(error) => Verdict::Error(error),
            Ok((state, _)) if state != self.states[past + 1] => {
                Verdict::Wrong(format!("{count} entries, as of {past}: {:?}", state.keys()))
            }
            Ok(_) => Verdict::Correct,
        }
    }
}
