//! Tests the idempotency keys that share the record of a slot (ONCE-3).

use super::*;
use crate::state::keys;
use mareedb_ipc::wire::stable::command::{LEVEL, PARTITION_LEVEL};
use mareedb_ipc::wire::stable::local_query::{LocalQuery, LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::stable::restore::RestoreStep;
use mareedb_planted::{Fault, plant};

fn slot_key(slot: u128, sequence: u64) -> String {
    format!("mareedb-slot-{slot:032x}-{sequence:016x}")
}

/// A store that has room for 20 keys, and the entries that it has applied.
struct Replay {
    store: Store,
    _dir: TempDir,
    log: Vec<LogEntry>,
}

impl Replay {
    fn at_level(level: u32) -> Replay {
        let dir = TempDir::new().unwrap();
        let mut group = Replay { store: store(dir.path()), _dir: dir, log: Vec::new() };
        group.run(0, &Command::Raise { level });
        group.run(0, &open_session());
        group
    }

    fn run(&mut self, elapsed_ms: u64, command: &Command) -> Outcome {
        let index = self.log.len() as u64;
        self.log.push(entry_after(index, index + 1, u32::try_from(elapsed_ms).unwrap(), command));
        outcome(&self.store, self.log.last().unwrap())
    }

    fn submit(&mut self, idempotency: Option<IdempotencyKey>, op: Op) -> Outcome {
        let number = self.log.len() as u64;
        self.run(0, &write(number, number, idempotency, op.into()))
    }

    /// Writes the key `k`, as a request that is new to the session.
    fn attempt(&mut self, key: &str) -> Outcome {
        self.submit(Some(IdempotencyKey { key: key.into(), fingerprint: 1 }), put(b"k", b"v"))
    }

    /// Like [`Replay::attempt`], and checks that the write takes effect.
    fn execute(&mut self, key: &str) -> Outcome {
        let before = self.writes();
        let outcome = self.attempt(key);
        assert_eq!(self.writes(), before + 1, "{key:?}: {outcome:?}");
        outcome
    }

    /// Returns the number of writes that have taken effect.
    fn writes(&self) -> u64 {
        get(&self.store, b"k", None).map_or(0, |(_, version)| version)
    }

    /// Checks DET-1 against a replica that applies all entries at once. The receiver of a snapshot recounts the keys.
    fn check_replicas(&self) {
        let dirs = [(); 2].map(|()| TempDir::new().unwrap());
        let [replayed, received] = dirs.each_ref().map(|dir| store(dir.path()));
        replayed.apply(GROUP, &self.log, u64::MAX).unwrap();
        copy(&self.store, &received);
        assert_eq!(replayed.digest(GROUP), self.store.digest(GROUP));
        assert_eq!(received.digest(GROUP), self.store.digest(GROUP));
    }
}

#[test]
fn once_3_a_retry_gets_its_outcome_and_a_superseded_key_has_no_effect() {
    let mut group = Replay::at_level(LEVEL);
    for sequence in 1..=50 {
        let first = group.execute(&slot_key(1, sequence));
        group.execute(&slot_key(2, sequence));
        assert_eq!(group.attempt(&slot_key(1, sequence)), first);
        assert_eq!(group.attempt(&slot_key(1, sequence - 1)), Outcome::BelowLowWater);
    }
    let other_request = Some(IdempotencyKey { key: slot_key(1, 50), fingerprint: 2 });
    assert_eq!(group.submit(other_request, put(b"k", b"other")), Outcome::IdempotencyKeyReused);
    assert_eq!(group.writes(), 100);
    group.check_replicas();
}

#[test]
fn a_rejected_write_leaves_its_slot_unchanged() {
    let mut group = Replay::at_level(LEVEL);
    let first = group.execute(&slot_key(1, 1));
    let rejected = group.submit(Some(IdempotencyKey { key: slot_key(1, 2), fingerprint: 2 }), put(b"", b"v"));
    assert!(matches!(rejected, Outcome::Invalid { .. }), "{rejected:?}");
    assert_eq!(group.attempt(&slot_key(1, 1)), first);
    group.execute(&slot_key(1, 2));
}

#[test]
fn once_3_a_retry_that_spans_a_rise_of_the_level_gets_its_outcome() {
    let mut group = Replay::at_level(PARTITION_LEVEL);
    // Below level 5 the keys are unrelated, as they are for released nodes.
    let second = group.execute(&slot_key(1, 2));
    group.execute(&slot_key(1, 1));
    group.run(0, &Command::Raise { level: LEVEL });
    assert_eq!(group.attempt(&slot_key(1, 2)), second);
    group.execute(&slot_key(1, 3));
    assert_eq!(group.attempt(&slot_key(1, 2)), second);
    assert_eq!(group.writes(), 3);
    group.check_replicas();
}

#[test]
fn slot_tests_detect_planted_faults() {
    let detects = |fault: Fault, test: fn()| {
        plant(Some(fault));
        let failed = std::panic::catch_unwind(test).is_err();
        plant(None);
        assert!(failed, "{fault:?} was not detected");
    };
    detects(Fault::SupersededKeyExecuted, once_3_a_retry_gets_its_outcome_and_a_superseded_key_has_no_effect);
    detects(Fault::SlotHidesOwnRecord, once_3_a_retry_that_spans_a_rise_of_the_level_gets_its_outcome);
}

#[test]
fn a_slot_counts_as_one_key_and_expires_after_its_last_write() {
    let mut group = Replay::at_level(LEVEL);
    // Expiry reaches the slot's `e` pair several times while the slot is in use.
    for sequence in 1..=10 {
        let first = group.execute(&slot_key(0, sequence));
        group.run(TTL_MS, &Command::Tick);
        assert_eq!(group.attempt(&slot_key(0, sequence)), first);
    }
    group.execute(&slot_key(0, 11));
    for slot in 1..20 {
        group.execute(&slot_key(slot, 1));
    }
    assert_eq!(group.attempt(&slot_key(20, 1)), Outcome::IdempotencyKeysExhausted);
    group.execute(&slot_key(0, 12));
    group.run(TTL_MS + 1, &Command::Tick);
    for slot in 20..40 {
        group.execute(&slot_key(slot, 1));
    }
    group.check_replicas();
}

#[test]
fn only_the_exact_form_is_a_slot_key() {
    let key = slot_key(0xab, 0xcd);
    let (slot, sequence) = keys::parse_slot_key(&key).unwrap();
    assert_eq!((sequence, keys::slot_key(slot, sequence)), (0xcd, key.clone()));
    // The first is the key of a range deletion's second batch.
    for other in [
        format!("{key}\0{}", 1),
        format!("{key}0"),
        format!("{key}-2"),
        format!("x{key}"),
        format!("{slot}-+00000000000000d"),
        key.replace("cd", "CD"),
        slot.to_owned(),
    ] {
        assert_eq!(keys::parse_slot_key(&other), None, "{other:?}");
    }
}

#[test]
fn once_3_the_last_key_of_a_slot_is_restored_at_any_level() {
    let mut old = Replay::at_level(LEVEL);
    old.execute(&slot_key(1, 1));
    let last = old.execute(&slot_key(1, 2));
    let point = old.store.begin_backup(GROUP, 0).unwrap();
    let kind = LocalQueryKind::Backup { point, cursor: Bytes::new() };
    let page = old.store.local_query(&LocalQuery { group: GROUP, min_index: 0, kind, epoch: 0 }, 1 << 20);
    // The first page ends before the user keys.
    let Ok(LocalQueryResponse::Backup(records, _)) = page else {
        panic!("expected a page of the backup");
    };
    for level in [PARTITION_LEVEL, LEVEL] {
        let mut new = Replay::at_level(level);
        let step = RestoreStep { backup: 1, above_unix_ms: 0, first: 0, records: records.clone(), is_last: true };
        let restored = new.submit(None, Op::Restore(Box::new(step)));
        assert!(matches!(restored, Outcome::Done(_)), "{restored:?}");
        assert_eq!(new.attempt(&slot_key(1, 2)), last);
        assert_eq!(new.writes(), 0);
        new.execute(&slot_key(1, 3));
    }
}

/// BFT-11
#[test]
fn a_key_supersedes_no_other_in_bft_mode() {
    let mut group = Replay::at_level(LEVEL);
    let position = LogPosition { term: 1, index: group.log.len() as u64 };
    let block = LogEntry { position, body: EntryBody::Block(Bytes::new()) };
    group.store.apply(GROUP, std::slice::from_ref(&block), u64::MAX).unwrap();
    group.log.push(block);
    group.execute(&slot_key(1, u64::MAX));
    group.execute(&slot_key(1, 1));
}
