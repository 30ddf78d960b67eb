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

fn image(of: &Path) -> TempDir {
    let image = TempDir::new().unwrap();
    copy_dir(of, image.path(), true);
    image
}

/// Returns an image with all files of `before` and the new files of `after`. This simulates a crash just before the
/// step is committed.
fn halfway(before: &Path, after: &Path) -> TempDir {
    let image = image(before);
    copy_dir(after, image.path(), false);
    image
}

struct Scene {
    dir: TempDir,
    store: Store,
    log: Vec<LogEntry>,
    /// The digest after each entry.
    digests: Vec<(u64, String)>,
}

impl Scene {
    fn new() -> Scene {
        let dir = TempDir::new().unwrap();
        let store = store(dir.path());
        let mut scene = Scene { dir, store, log: Vec::new(), digests: Vec::new() };
        scene.add(&open_session());
        scene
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
    fn check_image(&self, image: &Path, applied: &SnapshotMeta, what: &str) {
        let again = Store::open(options(image)).unwrap_or_else(|error| panic!("{what}: {error}"));
        assert_eq!(again.applied(GROUP).as_ref(), Some(applied), "{what}");
        assert_eq!(again.persisted(GROUP).as_ref(), Some(applied), "{what}");
        let from = applied.last_applied.map_or(0, |at| usize::try_from(at.index).unwrap() + 1);
        if from > 0 {
            assert_eq!(again.digest(GROUP).as_ref(), Some(&self.digests[from - 1]), "{what}");
        }
        again.apply(GROUP, &self.log[from..], u64::MAX).unwrap();
        assert_eq!(again.digest(GROUP).as_ref(), self.digests.last(), "DET-1: {what}");
        // The recovered store can also be flushed and compacted.
        again.flush(GROUP).unwrap();
        again.maintain().unwrap();
        assert_eq!(again.persisted(GROUP), self.store.applied(GROUP), "{what}");
    }
}

#[test]
fn after_a_crash_in_a_flush_or_a_merge_the_log_restores_the_state() {
    let mut scene = Scene::new();
    for round in 0..12 {
        for _ in 0..3 {
            scene.write();
            let persisted = scene.store.persisted(GROUP).unwrap();
            scene.check_image(image(scene.dir.path()).path(), &persisted, "between writes");
        }
        let (before, persisted) = (image(scene.dir.path()), scene.store.persisted(GROUP).unwrap());
        let flushed = scene.store.flush(GROUP).unwrap();
        let what = format!("in the middle of flush {round}");
        scene.check_image(halfway(before.path(), scene.dir.path()).path(), &persisted, &what);
        scene.check_image(image(scene.dir.path()).path(), &flushed, "after a flush");
        let before = image(scene.dir.path());
        scene.store.maintain().unwrap();
        let what = format!("in the middle of compaction {round}");
        scene.check_image(halfway(before.path(), scene.dir.path()).path(), &flushed, &what);
        scene.check_image(image(scene.dir.path()).path(), &flushed, "after a compaction");
    }
}

#[test]
fn after_a_crash_in_an_installation_the_old_or_the_new_state_is_there() {
    // SM-7
    let mut scene = Scene::new();
    for _ in 0..20 {
        scene.write();
    }
    let behind = TempDir::new().unwrap();
    let target = store(behind.path());
    target.apply(GROUP, &scene.log[..5], u64::MAX).and_then(|_| target.flush(GROUP)).unwrap();
    let old = target.applied(GROUP).unwrap();
    let (snapshot, meta) = scene.store.open_snapshot(GROUP).unwrap();
    // The source keeps changing while the snapshot is open.
    scene.write();
    scene.store.flush(GROUP).unwrap();
    scene.store.maintain().unwrap();
    let install = RandomId(1);
    target.begin_install(GROUP, install).unwrap();
    scene.check_image(image(behind.path()).path(), &old, "started");
    let mut cursor = Bytes::new();
    for number in 0.. {
        let chunk = scene.store.read_snapshot(snapshot, &cursor, 300).unwrap();
        target.install_chunk(install, number, &chunk).unwrap();
        scene.check_image(image(behind.path()).path(), &old, "after a chunk");
        match chunk.next {
            Some(next) => cursor = next,
            None => break,
        }
    }
    let before = image(behind.path());
    target.finish_install(GROUP, install, &meta).unwrap();
    scene.check_image(halfway(before.path(), behind.path()).path(), &old, "before the manifest is written");
    std::fs::copy(behind.path().join("manifest"), before.path().join("manifest.new")).unwrap();
    scene.check_image(before.path(), &old, "before the new manifest is renamed");
    scene.check_image(image(behind.path()).path(), &meta, "installed");
    // Replaced trees are removed.
    drop(target);
    drop(Store::open(options(behind.path())).unwrap());
    let trees = std::fs::read_dir(behind.path())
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
    let mut scene = Scene::new();
    for _ in 0..10 {
        scene.write();
    }
    let dir = TempDir::new().unwrap();
    let target = store(dir.path());
    copy(&scene.store, &target);
    let (old, old_meta) = scene.store.open_snapshot(GROUP).unwrap();
    let old_chunk = scene.store.read_snapshot(old, &[], u32::MAX).unwrap();
    scene.write();
    target.apply(GROUP, &scene.log[scene.log.len() - 1..], u64::MAX).unwrap();
    let install = RandomId(5);
    target.begin_install(GROUP, install).unwrap();
    target.install_chunk(install, 0, &old_chunk).unwrap();
    let durable = target.finish_install(GROUP, install, &old_meta).unwrap();
    assert_eq!(target.digest(GROUP).as_ref(), scene.digests.last(), "the old snapshot should not undo later entries");
    drop(target);
    let again = Store::open(options(dir.path())).unwrap();
    assert!(again.applied(GROUP).unwrap().last_applied >= durable.last_applied, "the returned position must be durable, because the log is purged up to it");
}

#[test]
fn damage_is_an_error_and_no_empty_state() {
    let mut scene = Scene::new();
    for _ in 0..10 {
        scene.write();
    }
    scene.store.flush(GROUP).unwrap();
    // SM-2
    let break_one = |break_it: fn(&Path)| {
        let image = image(scene.dir.path());
        break_it(image.path());
        match Store::open(options(image.path())) {
            Err(StoreError::Damaged(why)) => why,
            Err(other) => panic!("{other}"),
            Ok(_) => panic!("a damaged store should not open"),
        }
    };
    let tree = |dir: &Path| dir.join("tree-0");
    assert_eq!(tree(scene.dir.path()), scene.dir.path().join("tree-0"));
    break_one(|dir| std::fs::remove_file(dir.join("tree-0/current")).unwrap());
    break_one(|dir| std::fs::remove_dir_all(dir.join("tree-0")).unwrap());
    break_one(|dir| std::fs::remove_file(dir.join("manifest")).unwrap());
    break_one(|dir| std::fs::write(dir.join("manifest"), b"").unwrap());
    break_one(|dir| {
        let mut bytes = std::fs::read(dir.join("manifest")).unwrap();
        bytes[12] = 99;
        std::fs::write(dir.join("manifest"), bytes).unwrap();
    });
    break_one(|dir| {
        for entry in std::fs::read_dir(dir.join("tree-0/tables")).unwrap() {
            std::fs::remove_file(entry.unwrap().path()).unwrap();
        }
    });
    break_one(|dir| {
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
fn damage_that_a_read_finds_is_kept_with_its_file() {
    let mut scene = Scene::new();
    for _ in 0..10 {
        scene.write();
    }
    scene.store.flush(GROUP).unwrap();
    let image = image(scene.dir.path());
    let table = std::fs::read_dir(image.path().join("tree-0/tables")).unwrap();
    let table = table.last().unwrap().unwrap().path();
    let again = Store::open(StoreOptions { cache_bytes: 0, ..options(image.path()) });
    let again = again.unwrap();
    let (snapshot, _) = again.open_snapshot(GROUP).unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    for byte in &mut bytes {
        *byte ^= 1;
    }
    std::fs::write(&table, bytes).unwrap();
    assert!(again.damage().is_none());
    let request = ReadRequest {
        group: GROUP,
        epoch: 1,
        min_index: 0,
        query: Query::Get { key: Bytes::from_static(b"k\x01"), revision: None },
    };
    let Err(ReadError::Storage(text)) = again.read(&request) else {
        panic!("the read should fail with a storage error");
    };
    assert!(text.contains(&*table.to_string_lossy()), "{text}");
    let damage = again.damage().unwrap();
    assert!(matches!(damage, StoreError::Damaged(_)), "{damage}");
    assert_eq!(damage.to_string(), text);
    // The next read does not search the files again.
    std::fs::remove_dir_all(image.path().join("tree-0")).unwrap();
    let next = again.read(&request);
    assert_eq!(next, Err(ReadError::Storage(text)));
    let chunk = again.read_snapshot(snapshot, &[], 1 << 20);
    assert!(matches!(chunk, Err(StoreError::Damaged(_))));
}

#[test]
fn a_snapshot_that_cannot_be_installed_leaves_no_files() {
    let mut scene = Scene::new();
    for _ in 0..10 {
        scene.write();
    }
    let dir = TempDir::new().unwrap();
    let target = store(dir.path());
    let trees = || {
        let names = std::fs::read_dir(dir.path()).unwrap();
        let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.starts_with("tree-")).count()
    };
    let (snapshot, meta) = scene.store.open_snapshot(GROUP).unwrap();
    let chunk = scene.store.read_snapshot(snapshot, &[], 1 << 20).unwrap();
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
    copy(&scene.store, &target);
    assert_eq!(target.digest(GROUP), scene.store.digest(GROUP));
    assert_eq!(trees(), 1);
}
