//! ETCD-11: tests the revisions of the etcd key space after a restore.

use super::*;
use mareedb_ipc::wire::ETCD_GROUP;
use mareedb_ipc::wire::stable::command::{ETCD_LEVEL, SCALE_LEVEL};
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, EtcdResult, PageQuery, ScanQuery, Span, Step};
use mareedb_ipc::wire::stable::restore::{Record, Replacement, RestoreStep, Update};
use mareedb_trust::etcd_import::key_checksum;

/// A lease id that is negative in the etcd API, and above any revision.
const LEASE: u64 = u64::MAX;

struct Space {
    store: Store,
    index: u64,
    _dir: TempDir,
}

impl Space {
    fn new() -> Space {
        let dir = TempDir::new().unwrap();
        let mut space = Space { store: Store::open(options(dir.path())).unwrap(), index: 0, _dir: dir };
        space.store.create_replica(ETCD_GROUP, ReplicaId(1), KeyRange::full()).unwrap();
        space.apply(&Command::Raise { level: ETCD_LEVEL });
        space.apply(&open_session());
        space
    }

    fn at_level_5() -> Space {
        let mut space = Space::new();
        space.apply(&Command::Raise { level: SCALE_LEVEL });
        space
    }

    fn reopen(self) -> Space {
        let Space { store, index, _dir: dir } = self;
        drop(store);
        Space { store: Store::open(options(dir.path())).unwrap(), index, _dir: dir }
    }

    /// Applies one entry of a replacement, and returns whether it needs another.
    fn replace(&mut self, backup: u128, deletes_data: bool) -> Result<bool, Outcome> {
        let (_, result) = self.run(Op::Replace(Box::new(Replacement { backup, deletes_data })))?;
        Ok(matches!(result, OpResult::Expire { .. }))
    }

    fn update(&mut self, backup: u128, first: u64, updates: &[Update]) -> Result<OpResult, Outcome> {
        let request = EtcdRequest::UpdateImport { backup, first, updates: updates.to_vec(), revision: Revision(50) };
        self.run(Op::Etcd(Box::new(request))).map(|(_, result)| result)
    }

    fn finish(&mut self, revision: u64, records: u64, last_keys: Option<&[&'static str]>) -> Result<u64, Outcome> {
        let last_keys = last_keys.map(|keys| keys.iter().map(|key| Bytes::from(*key)).collect());
        self.request(EtcdRequest::FinishRestore {
            backup: revision.into(),
            records,
            revision: Revision(revision),
            last_keys,
        })
    }

    /// Applies a command, and lets garbage collection drop whatever it considers unreadable.
    fn apply(&mut self, command: &Command) -> Outcome {
        let outcomes = self.store.apply(ETCD_GROUP, &[entry(self.index, 1_000, command)], self.index).unwrap();
        self.index += 1;
        self.store.flush(ETCD_GROUP).unwrap();
        self.store.maintain().unwrap();
        decode(&outcomes[0].1).unwrap()
    }

    /// Returns the revision after an operation and its result, or the rejection.
    fn run(&mut self, op: Op) -> Result<(u64, OpResult), Outcome> {
        match self.apply(&write(self.index, self.index, None, op.into())) {
            Outcome::Done(mut result) => Ok((result.revision.0, result.results.remove(0))),
            rejected => Err(rejected),
        }
    }

    fn request(&mut self, request: EtcdRequest) -> Result<u64, Outcome> {
        self.run(Op::Etcd(Box::new(request))).map(|(revision, _)| revision)
    }

    fn restore(&mut self, revision: u64, first: u64, records: &[Record], is_last: bool) -> Result<u64, Outcome> {
        let step = RestoreStep { backup: revision.into(), above_unix_ms: 0, first, records: records.to_vec(), is_last };
        self.request(EtcdRequest::Restore { step, revision: Revision(revision) })
    }

    fn put(&mut self, key: &'static str) -> Result<u64, Outcome> {
        let put = Step::Put { key: key.into(), value: Some("new".into()), lease: Some(0), previous: false };
        self.request(EtcdRequest::Steps { steps: vec![put], restriction: None })
    }

    fn query(&self, kind: LocalQueryKind) -> Result<LocalQueryResponse, LocalQueryError> {
        self.store.local_query(&LocalQuery { group: ETCD_GROUP, epoch: 0, min_index: 0, kind }, 1 << 20)
    }

    fn items(&self, revision: u64) -> Result<Vec<Item>, LocalQueryError> {
        let span = Span { start: Bytes::new(), end: Bytes::new() };
        let query = PageQuery { span, revision: Some(Revision(revision)), limit: 100, keys_only: false, counts: false };
        match self.query(LocalQueryKind::EtcdPage(query))? {
            LocalQueryResponse::EtcdPage(page) => Ok(page.items),
            other => panic!("{other:?}"),
        }
    }

    fn changes_after(&self, revision: u64) -> Result<usize, LocalQueryError> {
        match self.query(LocalQueryKind::Changes(changes::query(Revision(revision), vec![Default::default()], None)))? {
            LocalQueryResponse::Changes(page) => Ok(page.changes.len()),
            other => panic!("{other:?}"),
        }
    }
}

fn item(key: &'static str, modified: u64) -> Item {
    let (create_revision, mod_revision) = (Revision(2), Revision(modified));
    Item {
        key: key.into(),
        value: vec![7; 100].into(),
        create_revision,
        mod_revision,
        version: 3,
        expiry: None,
        by: String::new(),
    }
}

fn lease() -> Record {
    Record::Lease { id: LEASE, ttl_ms: 5_000, remaining_ms: 2_000, by: String::new() }
}

/// Restores a key at revision 50, and checks the history on both sides of that revision.
fn restore_and_check(space: &mut Space) {
    let records = [lease(), Record::Item(item("k", 50))];
    space.restore(50, 0, &records[..1], false).unwrap();
    assert_eq!(space.put("k"), Err(Outcome::Restoring));
    assert_eq!(space.restore(50, 0, &records, true), Ok(50), "ETCD-11");
    assert_eq!([space.put("k"), space.put("k")], [Ok(51), Ok(52)]);
    assert_eq!(space.restore(50, 0, &records, true), Ok(52), "a retry changes nothing");
    assert_eq!(space.items(50), Ok(vec![item("k", 50)]));
    assert_eq!(space.items(51), Ok(vec![Item { value: "new".into(), version: 4, ..item("k", 51) }]));
    assert_eq!(space.changes_after(50), Ok(2));
    let compacted = Some(ReadError::Compacted { oldest: Revision(50) }.into());
    assert_eq!(space.items(49).err(), compacted);
    assert_eq!(space.changes_after(49).err(), compacted);
}

#[test]
fn etcd_restore_continues_at_its_revision_with_earlier_ones_compacted() {
    restore_and_check(&mut Space::new());
}

#[test]
fn etcd_restore_test_detects_planted_fault() {
    assert_detects(Fault::RestoreKeepsClock, etcd_restore_continues_at_its_revision_with_earlier_ones_compacted);
}

#[test]
fn abandoned_etcd_restore_can_be_followed_by_one_at_a_lower_revision() {
    let mut space = Space::new();
    let leased = Item { expiry: Some(Box::new(Expiry { lease: LEASE, ..Expiry::default() })), ..item("l", 9) };
    let items = [item("a", 900), item("k", 800), leased].map(Record::Item);
    space.restore(1_000, 0, &[&[lease()], &items[..]].concat(), false).unwrap();
    assert_eq!(space.restore(50, 0, &[], false), Err(Outcome::Restoring));
    assert_eq!(space.run(Op::AbandonRestore), Ok((1, OpResult::Expire { more: true })));
    assert_eq!(space.items(1), Err(ReadError::Restoring.into()));
    // A late last step continues the removal instead of completing a restore that has lost records.
    assert_eq!(space.restore(1_000, 4, &[], true), Ok(1));
    assert!(matches!(space.restore(1_000, 4, &[], true), Err(Outcome::Invalid { .. })));
    assert_eq!(space.items(1), Ok(Vec::new()));
    restore_and_check(&mut space);
}

#[test]
fn invalid_etcd_restore_and_dry_run_change_nothing() {
    let mut space = Space::new();
    let retention = Record::Retention { prefix: "r/".into(), history_ms: 1_000 };
    for (revision, record) in [(0, lease()), (u64::MAX, lease()), (50, Record::Item(item("k", 51))), (50, retention)] {
        assert!(matches!(space.restore(revision, 0, &[record], true), Err(Outcome::Invalid { .. })));
    }
    assert_eq!(space.restore(50, u64::MAX, &[], true), Ok(1));
    assert_eq!(space.put("k"), Ok(2));
    assert_eq!(space.restore(50, u64::MAX, &[], false), Err(Outcome::NotEmpty));
}

#[test]
fn etcd_restore_without_records_can_be_followed_by_another() {
    let mut space = Space::new();
    space.restore(20, 0, &[], false).unwrap();
    assert_eq!(space.restore(20, 0, &[], true), Ok(20));
    restore_and_check(&mut space);
    assert_eq!(space.restore(60, 0, &[], false), Err(Outcome::NotEmpty));
}

#[test]
fn completed_etcd_restore_is_not_abandoned_and_can_be_repeated() {
    let (mut space, records) = (Space::new(), [Record::Item(item("k", 50))]);
    space.restore(50, 0, &records, true).unwrap();
    assert_eq!(space.run(Op::AbandonRestore), Ok((50, OpResult::Done)));
    assert_eq!(space.items(50), Ok(vec![item("k", 50)]));
    assert_eq!(space.restore(60, 0, &[], false), Err(Outcome::NotEmpty));
    assert_eq!(space.restore(50, 0, &records, true), Ok(50));
}

/// RESTORE-1, RESTORE-2
#[test]
fn replacement_serves_nothing_until_it_is_complete_and_leaves_no_history() {
    let mut space = Space::at_level_5();
    space.request(EtcdRequest::Grant { lease: LEASE, ttl_ms: 5_000 }).unwrap();
    for key in ["a", "b", "c", "k", "k", "k", "k", "k", "k", "a"] {
        space.put(key).unwrap();
    }
    assert_eq!(space.replace(5, false), Err(Outcome::NotEmpty));
    while space.replace(5, true).unwrap() {
        space = space.reopen();
        assert_eq!(space.items(11), Err(ReadError::Restoring.into()));
        assert_eq!(space.restore(7, 0, &[], true), Err(Outcome::Restoring), "a late step of another restore");
    }
    space.restore(5, 0, &[lease(), Record::Item(item("k", 3))], false).unwrap();
    assert_eq!(space.finish(5, 2, None), Ok(13), "RESTORE-2");
    assert_eq!(space.replace(5, true), Ok(false), "a late retry deletes nothing");
    assert_eq!(space.put("k"), Ok(14));
    assert_eq!(space.items(13), Ok(vec![item("k", 3)]), "a newer old version would hide this one");
    assert_eq!(space.changes_after(12), Ok(1));
    assert!(space.changes_after(11).is_err());
    let span = Span { start: Bytes::new(), end: Bytes::new() };
    let page = PageQuery { span, revision: Some(Revision(11)), limit: 9, keys_only: false, counts: false };
    let continued = ScanQuery { page, keys: Vec::new(), bytes_max: u32::MAX, is_continued: true };
    assert!(space.query(LocalQueryKind::EtcdScan(continued)).is_err());
}

#[test]
fn replacement_test_detects_planted_fault() {
    assert_detects(
        Fault::ReplacementKeepsRevision,
        replacement_serves_nothing_until_it_is_complete_and_leaves_no_history,
    );
}

#[test]
fn replacement_needs_level_5() {
    assert_eq!(Space::new().replace(5, true), Err(Outcome::Unsupported));
}

/// RESTORE-3
#[test]
fn import_updates_apply_once_and_report_the_checksum_of_the_stored_keys() {
    let mut space = Space::at_level_5();
    let put = |item| Update::Put(Record::Item(item));
    assert!(matches!(space.update(50, 0, &[]), Err(Outcome::Invalid { .. })), "the import has not started");
    while space.replace(50, false).unwrap() {}
    let leased = Item { expiry: Some(Box::new(Expiry { lease: LEASE, ..Expiry::default() })), ..item("l", 9) };
    let updates = [
        Update::Put(lease()),
        put(leased),
        put(Item { value: vec![1; 10_000].into(), ..item("k", 10) }),
        put(item("gone", 11)),
        Update::DeleteLease(LEASE),
        put(item("k", 50)),
        Update::DeleteKey("gone".into()),
    ];
    space.update(50, 0, &updates[..4]).unwrap();
    space = space.reopen();
    let sum =
        key_checksum(b"k", &[7; 100], [2, 50, 3, 0]).wrapping_add(key_checksum(b"l", &[7; 100], [2, 9, 3, LEASE]));
    let totals = Ok(OpResult::Etcd(EtcdResult::Imported { keys: 2, leases: 1, checksum: sum.to_be_bytes() }));
    assert_eq!(space.update(50, 0, &updates), totals, "RESTORE-3");
    assert_eq!(space.update(50, 0, &updates[..4]), totals, "a late retry");
    for (first, updates) in [(8, vec![]), (7, vec![Update::DeleteKey("k".into()), put(item("future", 51))])] {
        assert!(matches!(space.update(50, first, &updates), Err(Outcome::Invalid { .. })));
    }
    assert_eq!(space.finish(50, 7, Some(&["k", "gone"])), Ok(50));
    assert_eq!(space.items(50).unwrap()[0], item("k", 50));
    assert_eq!(space.changes_after(49), Ok(2));
    assert!(space.changes_after(48).is_err());
    assert!(matches!(space.update(50, 7, &updates), Err(Outcome::Invalid { .. })), "the import is complete");
}

#[test]
fn import_test_detects_planted_fault() {
    assert_detects(Fault::ImportMissesDeletion, import_updates_apply_once_and_report_the_checksum_of_the_stored_keys);
}

#[test]
fn final_revision_stays_compacted_unless_its_events_are_known() {
    for last_keys in [None, Some(&["older"][..]), Some(&["k", "k"][..])] {
        let mut space = Space::at_level_5();
        space.restore(50, 0, &[item("k", 50), item("older", 9)].map(Record::Item), false).unwrap();
        assert_eq!(space.finish(50, 2, last_keys), Ok(50));
        assert!(space.changes_after(49).is_err(), "{last_keys:?}");
    }
}

/// ETCD-15
#[test]
fn imported_lease_gets_time_to_reconnect_even_if_no_time_has_been_logged() {
    let mut space = Space::at_level_5();
    space.restore(50, 0, &[lease()], false).unwrap();
    space.finish(50, 1, None).unwrap();
    match space.reopen().query(LocalQueryKind::Lease { id: LEASE }) {
        Ok(LocalQueryResponse::Lease(Some((_, remaining_ms)))) => assert_eq!(remaining_ms, 5_000),
        other => panic!("{other:?}"),
    }
}
