//! Tests recovery from disk images that a crash could leave. An image is either a copy of the directory between two
//! steps, or a mix of the files from before and after a step. In a mix, the file that commits the step (the tree's
//! `current` or the store's `manifest`) is still the old one.

use super::*;

fn copy_dir(from: &Path, to: &Path, overwrite: bool) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target, overwrite);
        } else if overwrite || !target.exists() {
            std::fs::copy(entry.path(), &target).unwrap();
        }
    }
}

fn image(dir: &Path) -> TempDir {
    let image = TempDir::new().unwrap();
    copy_dir(dir, image.path(), true);
    image
}

/// Returns an image with all files of `before` and the new files of `after`. This simulates a crash just before the
/// step is committed.
fn halfway(before: &Path, after: &Path) -> TempDir {
    let image = image(before);
    copy_dir(after, image.path(), false);
    image
}

struct Fixture {
    dir: TempDir,
    store: Store,
    log: Vec<LogEntry>,
    /// The digest after each entry.
    digests: Vec<(u64, String)>,
}

impl Fixture {
    fn new() -> Fixture {
        let dir = TempDir::new().unwrap();
        let store = store(dir.path());
        let mut fixture = Fixture { dir, store, log: Vec::new(), digests: Vec::new() };
        fixture.add(&open_session());
        fixture
    }

    fn add(&mut self, command: &Command) {
        let index = self.log.len() as u64;
        self.log.push(entry(index, 1 + index * 10, command));
        self.store.apply(GROUP, &self.log[self.log.len() - 1..], 0).unwrap();
        self.digests.push(self.store.digest(GROUP).unwrap());
    }

    fn write(&mut self) {
        let number = self.log.len() as u64;
        let idempotency =
            number.is_multiple_of(3).then(|| IdempotencyKey { key: format!("key-{}", number % 5), fingerprint: 1 });
        let name = [b'k', u8::try_from(number % 7).unwrap()];
        let op = if number.is_multiple_of(4) {
            Op::Delete { key: Bytes::copy_from_slice(&name) }
        } else {
            put(&name, &number.to_be_bytes())
        };
        let txn = Txn { success: vec![op], ..Txn::default() };
        self.add(&write(number, number.saturating_sub(2), idempotency, txn));
    }

    /// Checks that a store opened on `image` has durably applied `applied`, and reaches the expected state by replaying
    /// the rest of the log.
    fn check_image(&self, image: &Path, applied: &SnapshotMeta, description: &str) {
        let reopened = Store::open(options(image)).unwrap_or_else(|error| panic!("{description}: {error}"));
        assert_eq!(reopened.applied(GROUP).as_ref(), Some(applied), "{description}");
        assert_eq!(reopened.persisted(GROUP).as_ref(), Some(applied), "{description}");
        let from = applied.last_applied.map_or(0, |at| usize::try_from(at.index).unwrap() + 1);
        if from > 0 {
            assert_eq!(reopened.digest(GROUP).as_ref(), Some(&self.digests[from - 1]), "{description}");
        }
        reopened.apply(GROUP, &self.log[from..], u64::MAX).unwrap();
        assert_eq!(reopened.digest(GROUP).as_ref(), self.digests.last(), "DET-1: {description}");
        // The recovered store can also be flushed and compacted.
        reopened.flush(GROUP).unwrap();
        reopened.maintain().unwrap();
        assert_eq!(reopened.persisted(GROUP), self.store.applied(GROUP), "{description}");
    }
}

#[test]
fn log_restores_the_state_after_a_crash_in_a_flush_or_compaction() {
    let mut fixture = Fixture::new();
    for round in 0..12 {
        for _ in 0..3 {
            fixture.write();
            let persisted = fixture.store.persisted(GROUP).unwrap();
            fixture.check_image(image(fixture.dir.path()).path(), &persisted, "between writes");
        }
        let (before, persisted) = (image(fixture.dir.path()), fixture.store.persisted(GROUP).unwrap());
        let flushed = fixture.store.flush(GROUP).unwrap();
        let description = format!("in the middle of flush {round}");
        fixture.check_image(halfway(before.path(), fixture.dir.path()).path(), &persisted, &description);
        fixture.check_image(image(fixture.dir.path()).path(), &flushed, "after a flush");
        let before = image(fixture.dir.path());
        fixture.store.maintain().unwrap();
        let description = format!("in the middle of compaction {round}");
        fixture.check_image(halfway(before.path(), fixture.dir.path()).path(), &flushed, &description);
        fixture.check_image(image(fixture.dir.path()).path(), &flushed, "after a compaction");
    }
}

#[test]
fn crash_during_installation_leaves_the_old_or_the_new_state() {
    // SM-7
    let mut fixture = Fixture::new();
    for _ in 0..20 {
        fixture.write();
    }
    let target_dir = TempDir::new().unwrap();
    let target = store(target_dir.path());
    target.apply(GROUP, &fixture.log[..5], u64::MAX).and_then(|_| target.flush(GROUP)).unwrap();
    let old = target.applied(GROUP).unwrap();
    let (snapshot, meta) = fixture.store.open_snapshot(GROUP).unwrap();
    // The source keeps changing while the snapshot is open.
    fixture.write();
    fixture.store.flush(GROUP).unwrap();
    fixture.store.maintain().unwrap();
    let install = RandomId(1);
    target.begin_install(GROUP, install).unwrap();
    fixture.check_image(image(target_dir.path()).path(), &old, "started");
    let mut cursor = Bytes::new();
    for number in 0.. {
        let chunk = fixture.store.read_snapshot(snapshot, &cursor, 300).unwrap();
        target.install_chunk(install, number, &chunk).unwrap();
        fixture.check_image(image(target_dir.path()).path(), &old, "after a chunk");
        match chunk.next {
            Some(next) => cursor = next,
            None => break,
        }
    }
    let before = image(target_dir.path());
    target.finish_install(GROUP, install, &meta).unwrap();
    fixture.check_image(halfway(before.path(), target_dir.path()).path(), &old, "before the manifest is written");
    std::fs::copy(target_dir.path().join("manifest"), before.path().join("manifest.new")).unwrap();
    fixture.check_image(before.path(), &old, "before the new manifest is renamed");
    fixture.check_image(image(target_dir.path()).path(), &meta, "installed");
    // Replaced trees are removed.
    drop(target);
    drop(Store::open(options(target_dir.path())).unwrap());
    let trees = std::fs::read_dir(target_dir.path())
        .unwrap()
        .filter(|entry| {
            let name = entry.as_ref().unwrap().file_name();
            name.to_string_lossy().starts_with("tree-")
        })
        .count();
    assert_eq!(trees, 1);
}

#[test]
fn a_snapshot_that_is_installed_again_undoes_nothing_and_returns_a_durable_position() {
    let mut fixture = Fixture::new();
    for _ in 0..10 {
        fixture.write();
    }
    let dir = TempDir::new().unwrap();
    let target = store(dir.path());
    copy(&fixture.store, &target);
    let (old, old_meta) = fixture.store.open_snapshot(GROUP).unwrap();
    let old_chunk = fixture.store.read_snapshot(old, &[], u32::MAX).unwrap();
    fixture.write();
    target.apply(GROUP, &fixture.log[fixture.log.len() - 1..], u64::MAX).unwrap();
    let install = RandomId(5);
    target.begin_install(GROUP, install).unwrap();
    target.install_chunk(install, 0, &old_chunk).unwrap();
    let durable = target.finish_install(GROUP, install, &old_meta).unwrap();
    assert_eq!(target.digest(GROUP).as_ref(), fixture.digests.last(), "the old snapshot should not undo later entries");
    drop(target);
    let reopened = Store::open(options(dir.path())).unwrap();
    assert!(
        reopened.applied(GROUP).unwrap().last_applied >= durable.last_applied,
        "the returned position must be durable, because the log is purged up to it"
    );
}

#[test]
fn damaged_store_fails_to_open_instead_of_starting_empty() {
    let mut fixture = Fixture::new();
    for _ in 0..10 {
        fixture.write();
    }
    fixture.store.flush(GROUP).unwrap();
    // SM-2
    let assert_damaged = |corrupt: fn(&Path)| {
        let image = image(fixture.dir.path());
        corrupt(image.path());
        match Store::open(options(image.path())) {
            Err(StoreError::Damaged(reason)) => reason,
            Err(other) => panic!("{other}"),
            Ok(_) => panic!("a damaged store should not open"),
        }
    };
    let tree = |dir: &Path| dir.join("tree-0");
    assert_eq!(tree(fixture.dir.path()), fixture.dir.path().join("tree-0"));
    assert_damaged(|dir| std::fs::remove_file(dir.join("tree-0/current")).unwrap());
    assert_damaged(|dir| std::fs::remove_dir_all(dir.join("tree-0")).unwrap());
    assert_damaged(|dir| std::fs::remove_file(dir.join("manifest")).unwrap());
    assert_damaged(|dir| std::fs::write(dir.join("manifest"), b"").unwrap());
    assert_damaged(|dir| {
        let mut bytes = std::fs::read(dir.join("manifest")).unwrap();
        bytes[12] = 99;
        std::fs::write(dir.join("manifest"), bytes).unwrap();
    });
    assert_damaged(|dir| {
        for entry in std::fs::read_dir(dir.join("tree-0/tables")).unwrap() {
            std::fs::remove_file(entry.unwrap().path()).unwrap();
        }
    });
    assert_damaged(|dir| {
        for entry in std::fs::read_dir(dir.join("tree-0")).unwrap() {
            let entry = entry.unwrap();
            if entry.file_name().to_string_lossy().starts_with('v') {
                std::fs::remove_file(entry.path()).unwrap();
            }
        }
    });
}

/// A read that detects damage only returns an error. The store records the damage, which later makes the process exit.
#[test]
fn damage_found_by_a_read_is_recorded_with_its_path() {
    let mut fixture = Fixture::new();
    for _ in 0..10 {
        fixture.write();
    }
    fixture.store.flush(GROUP).unwrap();
    let image = image(fixture.dir.path());
    let table = std::fs::read_dir(image.path().join("tree-0/tables")).unwrap();
    let table = table.last().unwrap().unwrap().path();
    let reopened = Store::open(StoreOptions { cache_bytes: 0, ..options(image.path()) });
    let reopened = reopened.unwrap();
    let (snapshot, _) = reopened.open_snapshot(GROUP).unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    for byte in &mut bytes {
        *byte ^= 1;
    }
    std::fs::write(&table, bytes).unwrap();
    assert!(reopened.damage().is_none());
    let request = ReadRequest {
        group: GROUP,
        epoch: 1,
        min_index: 0,
        query: Query::Get { key: Bytes::from_static(b"k\x01"), revision: None },
    };
    let Err(ReadError::Storage(text)) = reopened.read(&request) else {
        panic!("the read should fail with a storage error");
    };
    assert!(text.contains(&*table.to_string_lossy()), "{text}");
    let damage = reopened.damage().unwrap();
    assert!(matches!(damage, StoreError::Damaged(_)), "{damage}");
    assert_eq!(damage.to_string(), text);
    // The next read does not search the files again.
    std::fs::remove_dir_all(image.path().join("tree-0")).unwrap();
    let next = reopened.read(&request);
    assert_eq!(next, Err(ReadError::Storage(text)));
    let chunk = reopened.read_snapshot(snapshot, &[], 1 << 20);
    assert!(matches!(chunk, Err(StoreError::Damaged(_))));
}

#[test]
fn a_snapshot_that_cannot_be_installed_leaves_no_files() {
    let mut fixture = Fixture::new();
    for _ in 0..10 {
        fixture.write();
    }
    let dir = TempDir::new().unwrap();
    let target = store(dir.path());
    let trees = || {
        let names = std::fs::read_dir(dir.path()).unwrap();
        let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.starts_with("tree-")).count()
    };
    let (snapshot, meta) = fixture.store.open_snapshot(GROUP).unwrap();
    let chunk = fixture.store.read_snapshot(snapshot, &[], 1 << 20).unwrap();
    let install = RandomId(3);
    target.begin_install(GROUP, install).unwrap();
    target.install_chunk(install, 0, &chunk).unwrap();
    assert_eq!(trees(), 2);
    // A directory at this path makes writing the manifest fail.
    let new = dir.path().join("manifest.new");
    std::fs::create_dir(&new).unwrap();
    let failed = target.finish_install(GROUP, install, &meta);
    assert!(matches!(failed, Err(StoreError::Io(_))), "{failed:?}");
    assert_eq!(trees(), 1);
    assert!(target.begin_install(GROUP, install).is_err());
    assert_eq!(trees(), 1);
    std::fs::remove_dir(&new).unwrap();
    copy(&fixture.store, &target);
    assert_eq!(target.digest(GROUP), fixture.store.digest(GROUP));
    assert_eq!(trees(), 1);
}
