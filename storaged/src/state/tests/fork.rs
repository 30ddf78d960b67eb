//! Tests that a snapshot does not replace committed entries that it lacks (TL-9).

use super::chain::log;
use super::*;
use crate::io::injected::FreeBytes;
use mareedb_ipc::wire::stable::command::Cause;
use mareedb_ipc::wire::stable::tamperlock::{OperatorOrder, QuarantineCause, RebuildOrder};
use mareedb_ipc::wire::tamperlock::{ChainQuery, IntegrityChange};

/// Creates a store with `end` entries. Each of `leaders` is the index at which a term starts, the term and its node.
fn store_led_by(dir: &Path, leaders: &[(u64, u64, u64)], end: u64) -> Store {
    let mut entries = log(0..end);
    for &(start, term, node) in [(5, 1, 1)].iter().chain(leaders) {
        let lead = Command::Lead { node: NodeId(node), cause: Cause::HandOver(NodeId(9)), rules: Rules::default() };
        let at = usize::try_from(start).unwrap();
        entries[at].body = EntryBody::Blank;
        entries[at + 1] = entry(start + 1, start + 2, &lead);
        let txn = Txn { success: vec![put(b"leader", &node.to_be_bytes())], ..Txn::default() };
        entries[at + 2] = entry(start + 2, start + 3, &write(start + 2, start + 2, None, txn));
        entries[at..].iter_mut().for_each(|entry| entry.position.term = term);
    }
    let store = store(dir);
    store.apply(GROUP, &entries, u64::MAX).unwrap();
    store
}

fn receive(from: &Store, to: &Store) -> Result<(), StoreError> {
    let ((snapshot, _), install) = (from.open_snapshot(GROUP)?, RandomId::generate());
    to.begin_install(GROUP, install)?;
    to.install_chunk(install, 0, &from.read_snapshot(snapshot, &[], u32::MAX)?)
}

#[test]
fn tl_9_a_snapshot_from_another_branch_of_the_log_is_rejected() {
    for (own, other, is_forked) in [
        (&[][..], &[(40, 2, 2)][..], false),
        (&[(20, 2, 2)], &[(20, 2, 2), (50, 3, 3)], false),
        (&[], &[(30, 2, 2)], true),
        (&[(30, 2, 2)], &[], true),
        (&[(30, 2, 2)], &[(30, 3, 3)], true),
        // The others have forgotten their votes, and elected another leader in the same term.
        (&[(30, 2, 2)], &[(30, 2, 3)], true),
    ] {
        let (source_dir, dir) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let (source, store) = (store_led_by(source_dir.path(), other, 80), store_led_by(dir.path(), own, 40));
        let order = IntegrityChange::Order(OperatorOrder::Rebuild(RebuildOrder { from: None }));
        store.change_integrity(GROUP, 0, order.clone()).unwrap();
        assert_eq!(receive(&source, &store).is_err(), is_forked, "TL-9: {own:?} and {other:?}");
        let integrity = store.chain_status(GROUP, None).unwrap().integrity;
        assert_eq!(integrity.is_quarantined_as(&QuarantineCause::Forked), is_forked);
        assert_eq!(receive(&source, &store).is_err(), is_forked, "the order predates the discovery of the fork");
        store.change_integrity(GROUP, 0, order).unwrap();
        receive(&source, &store).unwrap();
    }
}

#[test]
fn tl_9_a_full_disk_does_not_hide_a_fork() {
    let (source_dir, dir) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (source, store) = (store_led_by(source_dir.path(), &[(30, 2, 2)], 80), store_led_by(dir.path(), &[], 40));
    let ((snapshot, _), install) = (source.open_snapshot(GROUP).unwrap(), RandomId::generate());
    let chunk = source.read_snapshot(snapshot, &[], u32::MAX).unwrap();
    store.begin_install(GROUP, install).unwrap();
    let _full = FreeBytes::set(2 << 20);
    assert!(store.install_chunk(install, 0, &chunk).is_err());
    let status = store.chain_status(GROUP, None).unwrap();
    assert!(status.integrity.is_quarantined_as(&QuarantineCause::Forked) && !status.lacks_space);
}

#[test]
fn tl_9_pruned_leaves_do_not_hide_a_fork() {
    for (other, is_forked) in [((30, 2, 2), true), ((700, 2, 2), false)] {
        let (source_dir, dir) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let (source, store) = (store_led_by(source_dir.path(), &[other], 1_500), store_led_by(dir.path(), &[], 600));
        source.replica(GROUP).unwrap().prune(0);
        assert!(source.query_chain(GROUP, ChainQuery::Head { size: 600 }).is_err());
        assert_eq!(receive(&source, &store).is_err(), is_forked, "TL-9: {other:?}");
    }
}
