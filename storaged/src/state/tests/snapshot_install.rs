//! Tests snapshot installation. Any failure must surface by the last chunk, because a failure in the final step would
//! stop the group.

use super::hostile::{change_state, snapshot, source};
use super::*;
use crate::io::injected::FreeBytes;

const INSTALL: RandomId = RandomId(3);

/// Splits a snapshot into two chunks.
fn halves(entries: &[(Bytes, Bytes)]) -> [SnapshotChunk; 2] {
    let (first, last) = entries.split_at(entries.len() / 2);
    let next = Some(last[0].0.clone());
    let chunk = |entries: &[(Bytes, Bytes)], next| SnapshotChunk { entries: entries.to_vec(), next };
    [chunk(first, next), chunk(last, None)]
}

/// Returns the number of tables in the received tree.
fn tables(dir: &Path) -> usize {
    std::fs::read_dir(dir.join("tree-1").join("tables")).unwrap().count()
}

#[test]
fn last_chunk_is_rejected_until_the_snapshot_fits_on_disk() {
    let (_from, source) = source();
    let (entries, meta) = snapshot(&source);
    let dir = TempDir::new().unwrap();
    let target = store(dir.path());
    target.begin_install(GROUP, INSTALL).unwrap();
    let [first, last] = halves(&entries);
    target.install_chunk(INSTALL, 0, &first).unwrap();
    let full = FreeBytes::set(0);
    for _ in 0..2 {
        assert!(target.install_chunk(INSTALL, 1, &last).unwrap_err().is_disk_full());
    }
    assert_eq!(tables(dir.path()), 0);
    drop(full);
    target.install_chunk(INSTALL, 1, &last).unwrap();
    assert_eq!(tables(dir.path()), 1);
    // Finishing the installation needs no free space.
    let full = FreeBytes::set(0);
    assert_eq!(target.finish_install(GROUP, INSTALL, &meta).unwrap(), meta);
    drop(full);
    assert_eq!(target.digest(GROUP), source.digest(GROUP));
}

/// The sender retries the first chunk after a late response, possibly when the second chunk has already arrived.
#[test]
fn duplicate_first_chunk_changes_nothing() {
    let (_from, source) = source();
    let (entries, meta) = snapshot(&source);
    let dir = TempDir::new().unwrap();
    let target = store(dir.path());
    let [first, last] = halves(&entries);
    for chunks in [&[(0, &first)][..], &[(0, &first), (1, &last)]] {
        target.begin_install(GROUP, INSTALL).unwrap();
        for (number, chunk) in chunks {
            target.install_chunk(INSTALL, *number, chunk).unwrap();
        }
    }
    target.begin_install(GROUP, INSTALL).unwrap();
    assert_eq!(target.finish_install(GROUP, INSTALL, &meta).unwrap(), meta);
    assert_eq!(target.digest(GROUP), source.digest(GROUP));
}

#[test]
fn digest_mismatch_is_rejected_at_the_last_chunk() {
    let (_from, source) = source();
    let (mut entries, meta) = snapshot(&source);
    change_state(&mut entries, |state| state.digest ^= 1);
    let dir = TempDir::new().unwrap();
    let target = store(dir.path());
    target.begin_install(GROUP, INSTALL).unwrap();
    let [first, last] = halves(&entries);
    target.install_chunk(INSTALL, 0, &first).unwrap();
    for _ in 0..2 {
        let rejected = target.install_chunk(INSTALL, 1, &last);
        assert!(matches!(rejected, Err(StoreError::Rejected(_))), "{rejected:?}");
    }
    let rejected = target.finish_install(GROUP, INSTALL, &meta);
    assert!(matches!(rejected, Err(StoreError::Rejected(_))), "{rejected:?}");
    assert_eq!(target.applied(GROUP).unwrap().last_applied, None);
}

/// The response to the first installation was lost, and the disk has since filled up.
#[test]
fn retried_installation_needs_no_free_space() {
    let (_from, source) = source();
    let (_, meta) = snapshot(&source);
    let dir = TempDir::new().unwrap();
    let target = store(dir.path());
    copy(&source, &target);
    let next = meta.last_applied.unwrap().index + 1;
    outcome(&target, &entry(next, next, &Command::Tick));
    let _full = FreeBytes::set(0);
    assert!(target.flush(GROUP).unwrap_err().is_disk_full());
    let again = target.finish_install(GROUP, INSTALL, &meta);
    assert_eq!(again.unwrap(), meta);
}

/// A slow receiver may take hours, during which the sender writes more than fits in memory. A flush also needs disk
/// space for all memtables that the tree holds.
#[test]
fn open_snapshot_is_stable_and_retains_no_memtables() {
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let [sender, newer, receiver] = dirs.each_ref().map(|dir| store(dir.path()));
    let mut index = 0;
    let mut apply = |store: &Store, command: &Command| {
        outcome(store, &entry(index, index + 1, command));
        index += 1;
    };
    let put = |number: u8, keys: &[&[u8]]| {
        let value = vec![number; 1 << 19];
        let txn = Txn { success: keys.iter().map(|key| put(key, &value)).collect(), ..Txn::default() };
        write(number.into(), number.into(), None, txn)
    };
    apply(&sender, &open_session());
    apply(&sender, &put(1, &[b"in a file"]));
    sender.flush(GROUP).unwrap();
    apply(&sender, &put(2, &[b"in memory"]));
    let (expected, digest) = (read_all(&sender, None), sender.digest(GROUP));
    let (snapshot, meta) = sender.open_snapshot(GROUP).unwrap();
    let full = FreeBytes::set((16 + 10) << 20);
    for number in 3..20 {
        apply(&sender, &put(number, &[b"in a file", b"in memory"]));
        sender.flush(GROUP).unwrap();
    }
    drop(full);
    while sender.maintain().unwrap() {}
    // Replace the sender's tree as well.
    copy(&sender, &newer);
    apply(&newer, &Command::Tick);
    copy(&newer, &sender);
    let install = RandomId::generate();
    receiver.begin_install(GROUP, install).unwrap();
    let chunk = sender.read_snapshot(snapshot, b"", u32::MAX).unwrap();
    receiver.install_chunk(install, 0, &chunk).unwrap();
    receiver.finish_install(GROUP, install, &meta).unwrap();
    assert_eq!(receiver.digest(GROUP), digest);
    let found = read_all(&receiver, None).unwrap().items;
    assert_eq!(found, expected.unwrap().items);
    let old_tree = dirs[0].path().join("tree-0");
    assert!(old_tree.exists());
    sender.close_snapshot(snapshot);
    assert!(!old_tree.exists());
}
