//! Tests that an outdated state makes room for a snapshot, and survives a crash at each step (TL-10).

use super::chain::{head, log};
use super::*;
use crate::io::injected::FreeBytes;
use crate::state::store::tree_dir;
use mareedb_ipc::wire::stable::tamperlock::{OperatorOrder, QuarantineCause};
use mareedb_ipc::wire::tamperlock::{ChainStatus, IntegrityChange};

const BEHIND: u64 = 100;

fn store_at(dir: &Path, entries: u64) -> Store {
    let store = store(dir);
    store.apply(GROUP, &log(0..entries), u64::MAX).unwrap();
    store.flush(GROUP).unwrap();
    store
}

fn status(store: &Store) -> ChainStatus {
    store.chain_status(GROUP, None).unwrap()
}

fn discard(store: &Store, size: u64) -> Result<(), StoreError> {
    store.change_integrity(GROUP, status(store).tree, IntegrityChange::Discard { size })
}

/// Sends a snapshot that does not fit, and returns what is needed to resend it.
fn run_out_of_space(from: &Store, to: &Store) -> (RandomId, SnapshotChunk, SnapshotMeta) {
    let ((snapshot, meta), install) = (from.open_snapshot(GROUP).unwrap(), RandomId::generate());
    let chunk = from.read_snapshot(snapshot, &[], u32::MAX).unwrap();
    to.begin_install(GROUP, install).unwrap();
    let _full = FreeBytes::set(2 << 20);
    assert!(to.install_chunk(install, 0, &chunk).unwrap_err().is_disk_full());
    assert!(status(to).lacks_space);
    (install, chunk, meta)
}

#[test]
fn a_discarded_replica_keeps_its_position_and_serves_nothing_until_a_snapshot_arrives() {
    let source_dir = TempDir::new().unwrap();
    let source = store_at(source_dir.path(), 300);
    for crashes in [false, true] {
        let dir = TempDir::new().unwrap();
        let mut store = store_at(dir.path(), BEHIND);
        let applied = store.applied(GROUP);
        let (install, chunk, meta) = run_out_of_space(&source, &store);
        let nearly_full = FreeBytes::set(2 << 20);
        discard(&store, head(&store).size).unwrap();
        drop(nearly_full);
        assert!(!tree_dir(dir.path(), 0).exists(), "the space was not freed");
        if crashes {
            drop(store);
            store = Store::open(options(dir.path())).unwrap();
            store.resume(GROUP, applied.clone().unwrap().last_applied).unwrap();
        }
        assert!(status(&store).integrity.is_quarantined_as(&QuarantineCause::Discarded));
        store.apply(GROUP, &log(BEHIND..BEHIND + 5), u64::MAX).unwrap();
        assert_eq!((store.applied(GROUP), store.persisted(GROUP)), (applied.clone(), applied));
        assert!(read_all(&store, None).is_err() && store.open_snapshot(GROUP).is_err());
        let release = IntegrityChange::Order(OperatorOrder::Release);
        assert!(store.change_integrity(GROUP, status(&store).tree, release).is_err());
        if crashes {
            copy(&source, &store);
        } else {
            store.install_chunk(install, 0, &chunk).unwrap();
            store.finish_install(GROUP, install, &meta).unwrap();
        }
        let ChainStatus { lacks_space, integrity, .. } = status(&store);
        assert_eq!((lacks_space, integrity.quarantine, integrity.rebuilt), (false, None, None));
        assert_eq!(store.digest(GROUP), source.digest(GROUP));
    }
}

#[test]
fn tl_10_a_state_that_has_changed_since_the_decision_is_kept() {
    let (source_dir, dir) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (source, store) = (store_at(source_dir.path(), 300), store_at(dir.path(), BEHIND));
    let size = head(&store).size;
    run_out_of_space(&source, &store);
    store.apply(GROUP, &log(BEHIND..BEHIND + 1), u64::MAX).unwrap();
    assert!(discard(&store, size).is_err(), "TL-10: a newer state was discarded");
    assert!(discard(&store, size + 1).is_err(), "the replica follows the log again");
    run_out_of_space(&source, &store);
    assert!(discard(&store, size).is_err());
    store.change_integrity(GROUP, 0, IntegrityChange::Quarantine(QuarantineCause::Forked)).unwrap();
    assert!(discard(&store, size + 1).is_err(), "the files of a quarantined replica are evidence");
}
