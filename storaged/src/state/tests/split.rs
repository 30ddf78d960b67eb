//! Tests that a split produces the same child on every replica, regardless of when and from which files the child is
//! cloned.

use crate::state::{Store, StoreOptions};
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{
    Command, IdempotencyKey, LEVEL, Op, Outcome, Rules, SessionRef, Stamp, encode_command,
};
use mareedb_ipc::wire::stable::expiry::{ExpiryValue, KeyLifetime, OnExpiry};
use mareedb_ipc::wire::stable::forwarded::{Query, ReadError, ReadRequest};
use mareedb_ipc::wire::stable::local_query::{LocalQuery, LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry};
use mareedb_ipc::wire::stable::partition::Split;
use mareedb_ipc::wire::stable::partition::SplitRejection;
use mareedb_ipc::wire::stable::restore::{Record, RestoreStep};
use mareedb_ipc::wire::stable::tamperlock::QuarantineCause;
use mareedb_ipc::wire::stable::ticket::Ticket;
use mareedb_ipc::wire::tamperlock::IntegrityChange;
use mareedb_ipc::wire::{GroupId, LogPosition, NodeId, RandomId, ReplicaId, Revision, decode};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub(super) const PARENT: GroupId = GroupId(1);
pub(super) const CHILD: GroupId = GroupId(2);
pub(super) const OPEN: Command = Command::OpenSession { session: RandomId(1), node: NodeId(1) };

pub(super) fn open(dir: &Path) -> Store {
    let options = StoreOptions {
        dir: dir.into(),
        cache_bytes: 1 << 20,
        unflushed_bytes_max: 1 << 30,
        proofs_bytes: 1 << 30,
        initial_rules: Rules::default(),
    };
    let store = Store::open(options).unwrap();
    for group in [PARENT, CHILD] {
        store.create_replica(group, ReplicaId(group.0.into()), KeyRange::full()).unwrap();
    }
    store
}

/// Applies commands at intervals of `elapsed_ms`, and returns the last outcome.
fn apply(store: &Store, group: GroupId, elapsed_ms: u32, commands: impl IntoIterator<Item = Command>) -> Outcome {
    let next = store.applied(group).unwrap().last_applied.map_or(0, |at| at.index + 1);
    // All revisions of these tests fit below the second ticket.
    let is_split = store.partitions().iter().any(|it| it.group == group && it.ticket_clock.is_some());
    let ticket = is_split.then_some(Ticket { revision: Revision(0), term: 1, after: Revision(0) });
    let entry = |(index, command): (u64, Command)| LogEntry {
        position: LogPosition { term: 1, index },
        body: EntryBody::Normal(
            Stamp { revision: Revision(1), elapsed_ms }.prepend_with(ticket, &encode_command(&command)),
        ),
    };
    let entries: Vec<LogEntry> = (next..).zip(commands).map(entry).collect();
    decode(&store.apply(group, &entries, 0).unwrap().pop().unwrap().1).unwrap()
}

fn write(sequence: u64, idempotency_key: Option<String>, op: Op) -> Command {
    Command::Write {
        origin: SessionRef { session: RandomId(1), sequence, low_water: sequence },
        epoch: 1,
        idempotency: idempotency_key.map(|key| IdempotencyKey { key, fingerprint: 0 }),
        txn: op.into(),
    }
}

/// Returns a put command. The value is large if `sequence` is odd.
fn put(sequence: u64, key: &str) -> Command {
    let value = vec![7; 1 + usize::from(sequence % 2 == 1) * 100].into();
    write(sequence, Some(sequence.to_string()), Op::Put { key: key.to_owned().into(), value })
}

/// Writes the keys 0001 to 2500, and splits them at 1200.
fn split(store: &Store) {
    apply(
        store,
        PARENT,
        1,
        [Command::Raise { level: LEVEL }, OPEN].into_iter().chain((1..=2_500).map(|at| put(at, &format!("{at:04}")))),
    );
    apply(
        store,
        PARENT,
        1,
        [Command::BeginSplit(Box::new(Split { at: "1200".into(), child: CHILD, members: "m".into() }))],
    );
}

fn count(store: &Store, group: GroupId, start: &'static str, end: &'static str) -> Result<usize, ReadError> {
    let query = Query::Range {
        start: start.into(),
        end: end.into(),
        limit: u32::MAX,
        max_bytes: u32::MAX,
        revision: None,
        keys_only: false,
    };
    store.read(&ReadRequest { group, epoch: 0, min_index: 0, query }).map(|page| page.items.len())
}

/// Transfers a snapshot. The receiver recounts all key-value pairs and leaves.
pub(super) fn copy(from: &Store, to: &Store, group: GroupId) {
    let (id, meta) = from.open_snapshot(group).unwrap();
    to.begin_install(group, id).unwrap();
    to.install_chunk(id, 0, &from.read_snapshot(id, &Bytes::new(), u32::MAX).unwrap()).unwrap();
    to.finish_install(group, id, &meta).unwrap();
    from.close_snapshot(id);
}

#[test]
fn child_is_identical_if_cloned_immediately_after_a_crash_or_from_a_snapshot() {
    let dirs = [(); 4].map(|()| tempfile::tempdir().unwrap());
    let [early, late, received, learner] = dirs.each_ref().map(|dir| open(dir.path()));
    split(&early);
    assert_eq!(count(&early, CHILD, "1200", ""), Err(ReadError::NoReplica(CHILD)));
    // This replica lags, and applies the end of the split before it is requested to clone the child.
    apply(&early, PARENT, 1, [Command::EndSplit { child: CHILD }, Command::Sweep, put(2_501, "0001")]);

    // PART-2: during a split, time advances and the chain fills tiles, but nothing is written, discarded or swept.
    split(&late);
    assert!(matches!(apply(&late, PARENT, 1, [put(2_501, "0001")]), Outcome::WrongEpoch { .. }));
    apply(&late, PARENT, 10_000, std::iter::repeat_n(Command::Sweep, 600));
    copy(&late, &received, PARENT);
    drop(late);
    let late = open(dirs[1].path());

    for store in [&early, &late, &received] {
        assert_eq!(store.clone_from_parent(CHILD, PARENT).unwrap(), store.clone_from_parent(CHILD, PARENT).unwrap());
        assert_eq!(store.digest(CHILD), early.digest(CHILD));
        assert!(store.is_received_snapshot(CHILD).unwrap());
        assert_eq!(count(store, CHILD, "1200", ""), Ok(1_301));
    }
    copy(&late, &learner, CHILD);
    assert!(learner.clone_from_parent(CHILD, PARENT).is_ok() && learner.digest(CHILD) == early.digest(CHILD));
}

/// LIVE-19: the test proposes the entries that the leader's gateway would.
#[test]
fn live_19_an_idle_partition_removes_the_idempotency_keys_that_it_inherited() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let delete = |at| write(at, Some(format!("{at:0250}")), Op::Delete { key: "missing".into() });
    apply(&store, PARENT, 0, [Command::Raise { level: LEVEL }, OPEN].into_iter().chain((1..=7_168).map(delete)));
    let split = Split { at: "n".into(), child: CHILD, members: "m".into() };
    apply(&store, PARENT, 0, [Command::BeginSplit(Box::new(split))]);
    let remaining_ms = |group| {
        let query = LocalQuery { group, epoch: 0, min_index: 0, kind: LocalQueryKind::Expiring };
        let Ok(LocalQueryResponse::Expiries(all)) = store.local_query(&query, 1 << 20) else { panic!() };
        Some(all.idempotency_ms.into_iter().find(|it| it.0 == group)?.1)
    };
    assert_eq!(remaining_ms(PARENT), None, "no entry can remove a key during the split");
    store.clone_from_parent(CHILD, PARENT).unwrap();
    apply(&store, CHILD, 0, [OPEN]);

    let child = store.replica(CHILD).unwrap();
    let is_cleanup_pending = || child.cleanup.lock().is_pending(child.disk_bytes());
    assert!(!is_cleanup_pending());
    let elapsed_ms = remaining_ms(CHILD).expect("the partition does not ask for an entry");
    assert!(elapsed_ms > Rules::default().idempotency_ttl_ms);
    apply(&store, CHILD, u32::try_from(elapsed_ms).unwrap(), [write(1, None, Op::ExpireDue)]);
    for sequence in 2..=25 {
        assert_eq!(remaining_ms(CHILD), Some(0));
        apply(&store, CHILD, 50, [write(sequence, None, Op::ExpireDue)]);
    }
    assert_eq!(child.with_state(|state| state.idempotency_keys), 768);
    assert!(is_cleanup_pending());
    assert_eq!(remaining_ms(CHILD), None);
}

/// LIVE-20
#[test]
fn live_20_seals_finish_one_after_another() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let seal_after = |group, puts: std::ops::Range<u64>| {
        apply(&store, group, 1, puts.map(|at| put(at, &format!("{at:04}"))).chain([Command::Seal]));
    };
    let is_sealing = |group| store.chain_status(group, None).unwrap().is_sealing;
    let steps_of = |group| (1..).find(|_| !store.compute_seals().unwrap() || !is_sealing(group)).unwrap();
    for group in [PARENT, CHILD] {
        apply(&store, group, 1, [Command::Raise { level: LEVEL }, OPEN]);
        seal_after(group, 1..30);
    }
    let first = steps_of(PARENT);
    assert!(is_sealing(CHILD) && steps_of(CHILD) >= first / 2, "the seals took turns");

    seal_after(PARENT, 30..300);
    let small_seals = (0..1_000).take_while(|_| is_sealing(PARENT)).map(|_| {
        seal_after(CHILD, 30..30);
        steps_of(CHILD)
    });
    assert!(small_seals.count() > 1, "a small seal waited for a large one");
    assert!(!is_sealing(PARENT), "small seals starved a large one");
}

#[test]
fn only_a_seal_wakes_the_thread_that_computes_it() {
    let dir = tempfile::tempdir().unwrap();
    let (store, (sender, woken)) = (open(dir.path()), flume::unbounded());
    store.set_seal_listener(std::sync::Arc::new(move || sender.send(()).unwrap()));
    apply(&store, PARENT, 1, [Command::Raise { level: LEVEL }, OPEN, put(1, "a")]);
    assert!(woken.is_empty());
    apply(&store, PARENT, 1, [Command::Seal, put(2, "b")]);
    assert_eq!(woken.len(), 1);
}

/// LIVE-21
#[test]
fn live_21_a_restart_does_not_clean_up_leaves_and_idempotency_keys() {
    for (entries, has_keys) in [(45_000, false), (30_000, true)] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        // Keys with a common prefix would take less space than those of real clients.
        let key = |at: u64| format!("{:032x}", xxhash_rust::xxh3::xxh3_128(&at.to_be_bytes()));
        let delete = |at| write(at, has_keys.then(|| key(at)), Op::Delete { key: "missing".into() });
        apply(&store, PARENT, 0, [Command::Raise { level: LEVEL }, OPEN].into_iter().chain((1..entries).map(delete)));
        store.flush(PARENT).unwrap();
        drop(store);
        let replica = open(dir.path()).replica(PARENT).unwrap();
        assert!(replica.disk_bytes() > 2 << 20, "{} bytes are too few for a cleanup", replica.disk_bytes());
        assert!(!replica.cleanup.lock().is_pending(replica.disk_bytes()), "live data was taken for dead");
    }
}

#[test]
fn an_entry_removes_fewer_idempotency_keys_if_their_outcomes_are_large() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let large = write(1, None, Op::Put { key: "k".into(), value: vec![7; 50_000].into() });
    let read = |at| write(at, Some(at.to_string()), Op::Get { key: "k".into() });
    apply(&store, PARENT, 0, [Command::Raise { level: LEVEL }, OPEN, large].into_iter().chain((2..202).map(read)));
    let elapsed_ms = u32::try_from(2 * Rules::default().idempotency_ttl_ms).unwrap();
    apply(&store, PARENT, elapsed_ms, [write(202, None, Op::ExpireDue)]);
    let removed = 200 - store.replica(PARENT).unwrap().with_state(|state| state.idempotency_keys);
    assert_eq!(removed, (4_u64 << 20).div_ceil(50_000));
}

#[test]
fn each_half_serves_its_own_keys_only_and_sweeps_out_the_others() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [store, learner] = dirs.each_ref().map(|dir| open(dir.path()));
    split(&store);
    let total_bytes = store.partitions()[0].bytes;
    store.clone_from_parent(CHILD, PARENT).unwrap();
    apply(&store, PARENT, 1, [Command::EndSplit { child: CHILD }]);
    // PART-1
    assert!(matches!(count(&store, PARENT, "", "1201"), Err(ReadError::WrongEpoch { .. })));
    assert!(matches!(count(&store, CHILD, "1199", ""), Err(ReadError::WrongEpoch { .. })));
    assert!(matches!(apply(&store, PARENT, 1, [put(2_600, "1200")]), Outcome::WrongEpoch { .. }));
    assert!(matches!(apply(&store, CHILD, 1, [OPEN, put(2_600, "1199")]), Outcome::WrongEpoch { .. }));
    for group in [PARENT, CHILD] {
        apply(&store, group, 1, std::iter::repeat_n(Command::Sweep, 4));
    }
    while store.maintain().unwrap() {}
    drop(store);
    let store = open(dirs[0].path());
    let halves = store.partitions();
    assert!(
        halves.iter().all(|half| !half.is_sweeping) && halves[0].bytes + halves[1].bytes == total_bytes,
        "{halves:?}"
    );
    assert_eq!((count(&store, PARENT, "", "1200"), count(&store, CHILD, "1200", "")), (Ok(1_199), Ok(1_301)));
    copy(&store, &learner, PARENT);
    copy(&store, &learner, CHILD);
}

#[test]
fn a_swept_partition_neither_keeps_nor_sends_the_large_values_of_its_parent() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    // Only the batches after the one that raises the level use value files.
    apply(&store, PARENT, 1, [Command::Raise { level: LEVEL }, OPEN]);
    apply(&store, PARENT, 1, (1..=2_500).map(|at| put(at, &format!("{at:04}"))));
    let split = Split { at: "2500".into(), child: CHILD, members: "m".into() };
    apply(&store, PARENT, 1, [Command::BeginSplit(Box::new(split))]);
    store.clone_from_parent(CHILD, PARENT).unwrap();
    let shares_value_files = || {
        while store.maintain().unwrap() {}
        let trees = std::fs::read_dir(dir.path()).unwrap();
        let mut files = trees.flat_map(|tree| std::fs::read_dir(tree.unwrap().path().join("values"))).flatten();
        files.any(|file| file.unwrap().metadata().unwrap().nlink() > 1)
    };
    assert!(shares_value_files());

    apply(&store, CHILD, 1, std::iter::repeat_n(Command::Sweep, 4));
    let (id, _) = store.open_snapshot(CHILD).unwrap();
    let pairs = store.read_snapshot(id, &Bytes::new(), u32::MAX).unwrap().entries;
    store.close_snapshot(id);
    assert_eq!(pairs.iter().filter(|(key, _)| matches!(key[0], b'd' | b'g' | b'h')).count(), 1);
    while store.maintain().unwrap() {}
    apply(&store, CHILD, 1, [OPEN]);
    store.flush(CHILD).unwrap();
    assert!(!shares_value_files());
    assert_eq!((count(&store, PARENT, "", "2500"), count(&store, CHILD, "2500", "")), (Ok(2_499), Ok(1)));
}

/// TL-4
#[test]
fn child_does_not_inherit_the_state_that_a_rebuild_of_its_parent_replaced() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [correct, divergent] = dirs.each_ref().map(|dir| open(dir.path()));
    for (store, key) in [(&correct, "written"), (&divergent, "tampered")] {
        apply(store, PARENT, 1, [Command::Raise { level: LEVEL }, OPEN, put(1, key)]);
        let split = Split { at: "m".into(), child: CHILD, members: "m".into() };
        apply(store, PARENT, 1, [Command::BeginSplit(Box::new(split))]);
    }
    let tree = divergent.chain_status(PARENT, Some(true)).unwrap().tree;
    divergent.change_integrity(PARENT, tree, IntegrityChange::Quarantine(QuarantineCause::Ordered)).unwrap();
    assert!(divergent.clone_from_parent(CHILD, PARENT).is_err());
    // A snapshot is installed only if it is ahead of the replica.
    apply(&correct, PARENT, 1, [Command::Sweep]);
    copy(&correct, &divergent, PARENT);
    for store in [&correct, &divergent] {
        store.clone_from_parent(CHILD, PARENT).unwrap();
    }
    assert_eq!(divergent.digest(CHILD), correct.digest(CHILD));
}

#[test]
fn on_expiry_across_the_boundary_prevents_a_split_only_below_level_5() {
    let expiring = |(sequence, (key, target)): (u64, (&'static str, &'static str))| {
        let on_expiry = Some(Box::new(OnExpiry { key: target.into(), value: ExpiryValue::Own }));
        let put = Op::PutExpiring { key: key.into(), value: "v".into(), lifetime: KeyLifetime::Ttl(60_000), on_expiry };
        let origin = SessionRef { session: RandomId(1), sequence, low_water: sequence };
        Command::Write { origin, epoch: 1, idempotency: None, txn: put.into() }
    };
    let rejected = Some(SplitRejection::OnExpiry);
    for (level, at, rejection) in [(4, "b", rejected), (4, "m", None), (4, "y", rejected), (5, "b", None)] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        apply(&store, PARENT, 1, [Command::Raise { level }, OPEN]);
        apply(&store, PARENT, 1, (1..).zip([("a", "c"), ("d", "e"), ("z", "x")]).map(expiring));
        let split = Split { at: at.into(), child: CHILD, members: "m".into() };
        apply(&store, PARENT, 1, [Command::BeginSplit(Box::new(split))]);
        assert_eq!(store.partitions()[0].last_split, Some((CHILD, rejection)));
    }
}

#[test]
fn a_restore_is_split_only_before_its_first_record_and_from_level_5() {
    let record = Record::Retention { prefix: "a".into(), history_ms: 600_000 };
    let rejected = Some(SplitRejection::Restoring);
    for (level, records, rejection) in [(4, vec![], rejected), (5, vec![record], rejected), (5, vec![], None)] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let step = RestoreStep { backup: 1, above_unix_ms: 0, first: 0, records, is_last: false };
        let origin = SessionRef { session: RandomId(1), sequence: 1, low_water: 1 };
        let restore = Command::Write { origin, epoch: 1, idempotency: None, txn: Op::Restore(Box::new(step)).into() };
        let split = Command::BeginSplit(Box::new(Split { at: "m".into(), child: CHILD, members: "m".into() }));
        // From level 5, a leadership transfer while the cluster forms does not count as a write.
        apply(&store, PARENT, u32::from(level == 5), [Command::Tick]);
        apply(&store, PARENT, 1, [Command::Raise { level }, OPEN, restore, split]);
        assert_eq!(store.partitions()[0].last_split, Some((CHILD, rejection)));
        if rejection.is_none() {
            store.clone_from_parent(CHILD, PARENT).unwrap();
            assert_eq!(count(&store, CHILD, "m", ""), Err(ReadError::Restoring));
        }
    }
}
