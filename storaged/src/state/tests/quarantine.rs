//! Tests that damage to a replica with peers is detected, contained (TL-4) and repaired by a rebuild.

use super::chain::{head, log, seal};
use super::*;
use crate::state::engine::file_list;
use crate::state::store::tree_dir;
use mareedb_ipc::wire::stable::tamperlock::{OperatorOrder, QuarantineCause};
use mareedb_ipc::wire::tamperlock::{ChainError, ChainQuery, ChainStatus, IntegrityChange};
use std::path::PathBuf;

const ENTRIES: u64 = 300;

/// Creates a store that has every kind of file and knows that it has peers.
fn store_with_peers(dir: &Path) -> Store {
    let store = store(dir);
    // Value files are used starting with the batch after the one that raises the format level.
    for end in [3, ENTRIES] {
        store.apply(GROUP, &log(0..end), u64::MAX).unwrap();
    }
    store.flush(GROUP).unwrap();
    store.chain_status(GROUP, Some(true)).unwrap();
    store.scrub().unwrap();
    assert_eq!(damage(&store), None);
    store
}

fn status(store: &Store) -> ChainStatus {
    store.chain_status(GROUP, None).unwrap()
}

fn damage(store: &Store) -> Option<String> {
    match status(store).integrity.quarantine?.cause {
        QuarantineCause::Damaged(message) => Some(message),
        other => panic!("{other}"),
    }
}

/// Returns the paths of all files of tree 0, relative to `dir`.
fn tree_files(dir: &Path) -> Vec<PathBuf> {
    let tree = tree_dir(dir, 0);
    let folders = [tree.clone(), tree.join("tables"), tree.join("values")];
    let entries = folders.iter().flat_map(|it| std::fs::read_dir(it).unwrap());
    let files = entries.map(|entry| entry.unwrap().path());
    let number = file_list::read(&tree).unwrap().number;
    // Skip superseded file lists.
    let is_used = |path: &PathBuf| {
        let name = path.file_name().unwrap().to_str().unwrap();
        path.is_file() && (!name.starts_with('v') || name == format!("v{number}"))
    };
    let files = files.filter(is_used);
    files.map(|it| it.strip_prefix(dir).unwrap().into()).collect()
}

/// Flips a bit by replacing the file, as an editor would. An in-place write could go unnoticed if the file system's
/// clock has not advanced yet.
fn edit(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    let at = bytes.len() / 3;
    bytes[at] ^= 1;
    let new = path.with_extension("new");
    std::fs::write(&new, bytes).unwrap();
    std::fs::rename(new, path).unwrap();
}

fn rebuild(from: &Store, to: &Store) -> Result<(), StoreError> {
    let (snapshot, meta) = from.open_snapshot(GROUP)?;
    let install = RandomId::generate();
    to.begin_rebuild(GROUP, install)?;
    // A snapshot from the leader does not replace the rebuild.
    to.begin_install(GROUP, RandomId::generate())?;
    to.install_chunk(install, 0, &from.read_snapshot(snapshot, &[], u32::MAX)?)?;
    assert_eq!(to.received_head(install)?, head(from));
    to.finish_rebuild(GROUP, install, &meta, NodeId(2))
}

#[test]
fn the_files_of_a_quarantined_replica_are_preserved_when_it_is_dropped() {
    let dir = TempDir::new().unwrap();
    let store = store_with_peers(dir.path());
    let file = tree_files(dir.path()).pop().unwrap();
    edit(&dir.path().join(&file));
    store.scrub().unwrap();
    assert!(damage(&store).is_some());
    store.drop_replica(GROUP, ReplicaId(1)).unwrap();
    store.maintain().unwrap();
    drop(store);
    Store::open(options(dir.path())).unwrap();
    assert!(dir.path().join("suspect-0").join(file.strip_prefix("tree-0").unwrap()).is_file());
}

/// TL-4
#[test]
fn edit_of_any_file_in_an_open_or_closed_store_is_detected_and_repaired() {
    let source_dir = TempDir::new().unwrap();
    let source = store_with_peers(source_dir.path());
    let files = tree_files(source_dir.path());
    assert_eq!(files.len(), 7, "there should be two list files, four tables and a value file: {files:?}");
    for (file, was_open) in files.iter().flat_map(|it| [(it, true), (it, false)]) {
        let dir = TempDir::new().unwrap();
        let mut store = store_with_peers(dir.path());
        // Advance beyond the state of the rebuild's source.
        store.apply(GROUP, &log(0..ENTRIES + 9), u64::MAX).unwrap();
        // Read everything, so that the store has its files open.
        read_all(&store, None).unwrap();
        edit(&dir.path().join(file));
        if !was_open {
            drop(store);
            store = Store::open(options(dir.path())).unwrap();
        }
        store.scrub().unwrap();
        let message =
            damage(&store).unwrap_or_else(|| panic!("damage to {file:?} was not detected (store open: {was_open})"));
        assert!(message.contains("tree-0"), "{message}");
        let applied = store.applied(GROUP);
        assert_eq!(store.apply(GROUP, &log(0..400), 0).unwrap(), []);
        assert_eq!(store.applied(GROUP), applied);
        assert!(matches!(read_all(&store, None), Err(ReadError::Storage(_))));
        assert!(store.open_snapshot(GROUP).is_err());
        let response = store.query_chain(GROUP, ChainQuery::Head { size: 1 });
        assert!(matches!(response, Err(ChainError::Quarantined(_))));
        assert!(store.damage().is_none(), "the process should keep running");
        rebuild(&source, &store).unwrap();
        assert!(rebuild(&source, &store).is_err(), "a healthy replica should not be rebuilt");
        drop(store);
        let store = Store::open(options(dir.path())).unwrap();
        assert_eq!(read_all(&store, None), read_all(&source, None));
        let integrity = status(&store).integrity;
        assert!(integrity.quarantine.is_none() && integrity.is_unconfirmed);
        assert_eq!(integrity.rebuilt.unwrap().from, Some(NodeId(2)));
        let kept = file.strip_prefix("tree-0").unwrap();
        assert!(dir.path().join("suspect-0").join(kept).is_file());
    }
}

#[test]
fn damage_without_peers_is_fatal_only_when_accessed() {
    let dir = TempDir::new().unwrap();
    let store = store_with_peers(dir.path());
    store.chain_status(GROUP, Some(false)).unwrap();
    edit(&dir.path().join("tree-0/current"));
    store.scrub().unwrap();
    assert!(read_all(&store, None).is_ok() && store.damage().is_none());
    drop(store);
    let opened = Store::open(options(dir.path()));
    assert!(matches!(opened, Err(StoreError::Damaged(_))));
}

#[test]
fn scrub_reports_a_missing_file_once_and_continues() {
    let dir = TempDir::new().unwrap();
    let store = store_with_peers(dir.path());
    store.apply(GROUP, &log(0..400), u64::MAX).unwrap();
    store.flush(GROUP).unwrap();
    let replica = store.replica(GROUP).unwrap();
    replica.tree().scrub(&mut (1 << 30)).unwrap();
    // The first two files are tables.
    let files: Vec<_> = replica.tree().files().into_iter().map(|file| replica.tree().path(file)).collect();
    std::fs::remove_file(&files[0]).unwrap();
    edit(&files[1]);
    for file in &files[..2] {
        let found = replica.tree().scrub(&mut (1 << 30)).unwrap_err().to_string();
        assert!(found.contains(file.to_str().unwrap()), "{found}");
    }
    replica.tree().scrub(&mut (1 << 30)).unwrap();
}

#[test]
fn scrub_reads_unmodified_files_only_within_its_budget() {
    let dir = TempDir::new().unwrap();
    drop(store_with_peers(dir.path()));
    let store = store(dir.path());
    let tree = store.replica(GROUP).unwrap().tree().clone();
    let bytes_read = |budget| {
        let mut left = budget;
        tree.scrub(&mut left).unwrap();
        budget - left
    };
    assert_eq!(bytes_read(0), 0);
    assert!(bytes_read(1 << 30) >= 2 * tree.table_bytes(), "files were verified without a budget");
    assert_eq!(bytes_read(1 << 30), 0);
    edit(&tree.path(*tree.files().first().unwrap()));
    assert!(tree.scrub(&mut 0).is_err(), "a modified file must not wait");
}

#[test]
fn scrub_tells_an_edit_from_a_new_link_while_a_file_waits_for_its_verification() {
    let dir = TempDir::new().unwrap();
    drop(store_with_peers(dir.path()));
    let store = store(dir.path());
    let tree = store.replica(GROUP).unwrap().tree().clone();
    let (file, link) = (tree.path(*tree.files().first().unwrap()), dir.path().join("link"));
    tree.scrub(&mut 0).unwrap();
    edit(&file);
    assert!(tree.scrub(&mut 0).is_err(), "the edit of an unverified file was missed");
    // Each read of the damaged file would fail.
    std::fs::hard_link(&file, &link).unwrap();
    tree.scrub(&mut 0).unwrap();
    std::fs::remove_file(&link).unwrap();
    tree.scrub(&mut 0).unwrap();
    assert!(tree.scrub(&mut (1 << 30)).is_err(), "the postponed verification was forgotten");
}

#[test]
fn value_file_deleted_from_a_closed_store_is_detected() {
    // The loss must be detected even after a new file has reused the number.
    for is_number_reused in [false, true] {
        let dir = TempDir::new().unwrap();
        drop(store_with_peers(dir.path()));
        let file = tree_dir(dir.path(), 0).join("values/1");
        std::fs::remove_file(&file).unwrap();
        let store = store(dir.path());
        let tree = store.replica(GROUP).unwrap().tree().clone();
        if is_number_reused {
            let version = mareedb_ipc::wire::encode(&(Revision(1), Revision(1), [7_u8; 32]));
            tree.values().set_level(1);
            tree.write([(keys::current(b"new"), Some(version.into()))]).publish();
            tree.flush().unwrap();
            assert!(file.exists());
        }
        assert_eq!(store.verify_values(GROUP).unwrap().len(), 1);
        let found = tree.scrub(&mut (1 << 30)).unwrap_err().to_string();
        assert!(found.contains(file.to_str().unwrap()), "{found}");
        tree.scrub(&mut (1 << 30)).unwrap();
    }
}

#[test]
fn cancelled_rebuild_removes_its_files() {
    let dir = TempDir::new().unwrap();
    let (store, install) = (store_with_peers(dir.path()), RandomId::generate());
    store.begin_rebuild(GROUP, install).unwrap();
    assert!(tree_dir(dir.path(), 1).exists());
    store.close_snapshot(install);
    assert!(!tree_dir(dir.path(), 1).exists());
}

#[test]
fn missing_tree_reports_the_purged_position_as_applied() {
    let dir = TempDir::new().unwrap();
    drop(store_with_peers(dir.path()));
    std::fs::remove_dir_all(dir.path().join("tree-0")).unwrap();
    let store = Store::open(options(dir.path())).unwrap();
    let purged = Some(LogPosition { term: 1, index: 9 });
    store.resume_unreadable(GROUP, purged);
    store.resume_unreadable(GROUP, Some(LogPosition { term: 1, index: 5 }));
    assert_eq!(store.flush(GROUP).unwrap().last_applied, purged);
    let release = IntegrityChange::Order(OperatorOrder::Release);
    assert!(store.change_integrity(GROUP, 0, release).is_err());
    assert!(store.is_quarantined(GROUP));
}

#[test]
fn seal_detects_modified_data_with_valid_checksums() {
    let dir = TempDir::new().unwrap();
    let store = store_with_peers(dir.path());
    let replica = store.replica(GROUP).unwrap();
    replica.write([(keys::current(&7_u64.to_be_bytes()), None)].into());
    store.scrub().unwrap();
    assert_eq!(damage(&store), None);
    seal(&store);
    let message = damage(&store).unwrap();
    assert!(message.contains("does not match the state record"), "{message}");
}

#[test]
fn quarantine_survives_a_restart_until_an_operator_releases_it() {
    let dir = TempDir::new().unwrap();
    let store = store_with_peers(dir.path());
    let (open, _) = store.open_snapshot(GROUP).unwrap();
    let ordered = || IntegrityChange::Quarantine(QuarantineCause::Ordered);
    assert!(store.change_integrity(GROUP, 1, ordered()).is_err());
    assert!(!store.is_quarantined(GROUP), "the change refers to a different tree");
    store.take_changed_chains();
    store.change_integrity(GROUP, 0, ordered()).unwrap();
    assert!(store.take_changed_chains().is_some());
    assert!(store.read_snapshot(open, &[], 100).is_err());
    drop(store);
    let store = Store::open(options(dir.path())).unwrap();
    store.resume_unreadable(GROUP, Some(LogPosition { term: 1, index: 9 }));
    assert!(read_all(&store, None).is_err());
    let release = IntegrityChange::Order(OperatorOrder::Release);
    store.change_integrity(GROUP, 0, release).unwrap();
    store.apply(GROUP, &log(ENTRIES..400), 0).unwrap();
    assert_eq!(read_all(&store, None).unwrap().applied_index, 399);
}

/// SM-10
#[test]
fn outdated_tree_is_detected_at_runtime_and_at_startup() {
    let dir = TempDir::new().unwrap();
    let store = store_with_peers(dir.path());
    let old = tree_files(dir.path()).into_iter().map(|file| dir.path().join(file));
    let old: Vec<_> = old.map(|path| (std::fs::read(&path).unwrap(), path)).collect();
    store.apply(GROUP, &log(0..400), u64::MAX).unwrap();
    store.flush(GROUP).unwrap();
    for (bytes, path) in old {
        std::fs::write(path, bytes).unwrap();
    }
    store.scrub().unwrap();
    assert!(damage(&store).unwrap().ends_with("current: file is an older copy"));
    let release = || IntegrityChange::Order(OperatorOrder::Release);
    store.change_integrity(GROUP, 0, release()).unwrap();
    drop(store);
    let store = Store::open(options(dir.path())).unwrap();
    let purged = |index| Some(LogPosition { term: 1, index });
    store.resume(GROUP, purged(ENTRIES - 1)).unwrap();
    assert_eq!(damage(&store), None, "the log still has the missing entries");
    store.resume(GROUP, purged(ENTRIES)).unwrap();
    assert!(damage(&store).unwrap().contains("tree-0: the tree is an older copy"));
    assert_eq!(store.persisted(GROUP).unwrap().last_applied, purged(ENTRIES));
    assert!(store.change_integrity(GROUP, 0, release()).is_err());
}
