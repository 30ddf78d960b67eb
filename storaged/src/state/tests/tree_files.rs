//! Tests a tree's files, which compactions remove unless a read still needs them.

use super::super::engine::Engine;
use super::super::tree::Tree;
use crate::state::StoreError;
use bytes::Bytes;
use lsm_tree::Cache;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tempfile::TempDir;

/// The number of flushes that triggers a compaction.
const FLUSHES: u8 = 4;

fn engine(dir: &Path) -> Engine {
    Engine::open(dir, Arc::new(Cache::with_capacity_bytes(0))).unwrap()
}

fn tree(dir: &Path) -> Arc<Tree> {
    Tree::with_engine(engine(dir), dir).unwrap()
}

fn fill(tree: &Tree, round: u8) {
    for flush in 0..FLUSHES {
        let pairs = (0..100u8).map(|key| (vec![key], Some(Bytes::from(vec![round, flush, key]))));
        tree.write(pairs).publish();
        tree.flush().unwrap();
    }
}

fn tables(dir: &Path) -> BTreeSet<PathBuf> {
    let files = std::fs::read_dir(dir.join("tables")).unwrap();
    files.map(|file| file.unwrap().path()).collect()
}

fn table_bytes(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir.join("tables")).unwrap();
    files.map(|file| file.unwrap().metadata().unwrap().len()).sum()
}

#[test]
fn compacted_files_are_removed_without_further_writes() {
    let dir = TempDir::new().unwrap();
    let tree = tree(dir.path());
    fill(&tree, 1);
    let before = table_bytes(dir.path());
    while tree.compact().unwrap() {}
    let after = table_bytes(dir.path());
    assert!(after < before / 2, "{after} of {before} bytes remain");
    assert_eq!(tree.pin().get(&[7]).unwrap().unwrap()[..], [1, FLUSHES - 1, 7]);
    // No new file list is written if there is nothing to compact.
    let list = || std::fs::read(dir.path().join("current")).unwrap();
    let before = list();
    tree.compact().unwrap();
    assert_eq!(list(), before);
}

/// With 256 runs in a level the file list cannot be read.
#[test]
fn tree_reopens_after_many_flushes_without_compaction() {
    let dir = TempDir::new().unwrap();
    let tree = tree(dir.path());
    for round in 0..300u16 {
        let value = Bytes::copy_from_slice(&round.to_be_bytes());
        tree.write([(b"k".to_vec(), Some(value))]).publish();
        tree.flush().unwrap();
    }
    drop(tree);
    let reopened = self::tree(dir.path());
    assert_eq!(reopened.pin().get(b"k").unwrap().unwrap()[..], 299u16.to_be_bytes());
}

#[test]
fn pinned_read_retains_its_files() {
    let dir = TempDir::new().unwrap();
    let tree = tree(dir.path());
    fill(&tree, 1);
    let pin = tree.pin();
    tree.compact().unwrap();
    fill(&tree, 2);
    while tree.compact().unwrap() {}
    assert_eq!(pin.get(&[7]).unwrap().unwrap()[..], [1, FLUSHES - 1, 7]);
    let held = table_bytes(dir.path());
    drop(pin);
    // The files are removed even without further writes.
    assert!(!tree.compact().unwrap());
    assert!(table_bytes(dir.path()) < held);
    fill(&tree, 3);
    // No data is missing after a restart.
    drop(tree);
    let reopened = self::tree(dir.path());
    assert_eq!(reopened.pin().get(&[7]).unwrap().unwrap()[..], [3, FLUSHES - 1, 7]);
}

/// A failed attempt would leave partial tables behind, which would use up the remaining space.
#[test]
fn flush_and_compaction_do_not_start_without_enough_space() {
    static FREE: AtomicU64 = AtomicU64::new(u64::MAX);
    let dir = TempDir::new().unwrap();
    let engine = engine(dir.path()).with_free_bytes(|_| Ok(FREE.load(Ordering::Relaxed)));
    let tree = Tree::with_engine(engine, dir.path()).unwrap();
    fill(&tree, 1);
    let before = tables(dir.path());
    let value = Bytes::from(vec![7; 1 << 20]);
    tree.write([(b"k".to_vec(), Some(value.clone()))]).publish();
    // Leave enough space for the reserve, but not for the data to be written.
    FREE.store((16 << 20) + 1000, Ordering::Relaxed);
    assert!(tree.flush().unwrap_err().is_disk_full() && tree.flush().unwrap_err().is_disk_full());
    assert!(tree.compact().unwrap_err().is_disk_full());
    assert_eq!(tables(dir.path()), before);
    assert_eq!(tree.pin().get(b"k").unwrap().unwrap(), value);
    FREE.store(u64::MAX, Ordering::Relaxed);
    tree.flush().unwrap();
    tree.compact().unwrap();
    drop(tree);
    assert_eq!(self::tree(dir.path()).pin().get(b"k").unwrap().unwrap(), value);
}

#[test]
fn failed_compaction_leaves_no_partial_table() {
    let dir = TempDir::new().unwrap();
    let tree = tree(dir.path());
    for flush in 0..FLUSHES {
        let value = |key: u16| Bytes::from(vec![flush ^ key.to_be_bytes()[1]; 500]);
        let pairs = (0..1000u16).map(|key| (key.to_be_bytes().to_vec(), Some(value(key))));
        tree.write(pairs).publish();
        tree.flush().unwrap();
    }
    let before = tables(dir.path());
    let last = before.last().unwrap();
    let mut bytes = std::fs::read(last).unwrap();
    // Corrupt the middle of the table, so that the compaction fails after writing some output.
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(last, bytes).unwrap();
    let failed = tree.compact();
    assert!(matches!(failed, Err(StoreError::Damaged(_))), "{failed:?}");
    assert_eq!(tables(dir.path()), before);
}

/// STO-FAULT
#[test]
fn disk_errors_are_classified_through_engine_wrappers() {
    for (code, is_fault) in [(libc::EIO, true), (libc::ENOSPC, false)] {
        let error = std::io::Error::from_raw_os_error(code);
        let error = std::io::Error::new(error.kind(), lsm_tree::Error::Io(error));
        assert_eq!(crate::disk_error::is_fault(&error), is_fault);
        assert_eq!(crate::disk_error::is_full(&error), !is_fault);
    }
}
