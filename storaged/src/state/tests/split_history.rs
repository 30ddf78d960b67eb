//! Tests that each half of a split has the history of its own keys, and only that (PART-12).

use super::split::{CHILD, PARENT, open};
use super::split_cluster::{Node, put};
use crate::state::Store;
use crate::state::keys::HistorySpace;
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{Command, LEVEL, Op};
use mareedb_ipc::wire::stable::local_query::{LocalQuery, LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::stable::partition::Split;
use mareedb_ipc::wire::{GroupId, Revision};
use std::collections::BTreeSet;
use std::ops::Bound;
use tempfile::TempDir;

const VERSIONS: usize = 4;
/// The keys of each half. The prefix `a` is retained in the parent, `m` in both, and `z` in the child.
const HALVES: [(GroupId, [&str; 2]); 2] = [(PARENT, ["a", "m"]), (CHILD, ["m1", "z"])];

/// Writes the keys several times, and starts a split at `m1`.
fn node_in_split() -> Node {
    let mut node = Node::at_level(LEVEL);
    for prefix in ["a", "m", "z"] {
        node.write(PARENT, Op::Retain { prefix: prefix.into(), history_ms: 86_400_000 });
    }
    for key in HALVES.iter().flat_map(|(_, keys)| keys.repeat(VERSIONS)) {
        node.write(PARENT, put(key, "value"));
    }
    let (split, ticket) = (Split { at: "m1".into(), child: CHILD, members: "m".into() }, node.ticket());
    node.apply(PARENT, ticket, &Command::BeginSplit(Box::new(split)));
    node
}

/// Transfers a snapshot in chunks of one pair, so that each pair is once a cursor.
fn copy(from: &Store, group: GroupId) -> (Store, TempDir) {
    let dir = TempDir::new().unwrap();
    let (to, (id, meta)) = (open(dir.path()), from.open_snapshot(group).unwrap());
    to.begin_install(group, id).unwrap();
    let (mut cursor, mut number) = (Some(Bytes::new()), 0);
    while let Some(at) = cursor {
        let chunk = from.read_snapshot(id, &at, 1).unwrap();
        to.install_chunk(id, number, &chunk).unwrap();
        (cursor, number) = (chunk.next, number + 1);
    }
    to.finish_install(group, id, &meta).unwrap();
    from.close_snapshot(id);
    (to, dir)
}

fn stored(store: &Store, group: GroupId, space: u8) -> Vec<Vec<u8>> {
    let (pin, _) = store.replica(group).unwrap().pin();
    pin.range(Bound::Included(vec![space]), after_prefix(&[space])).map(|pair| pair.unwrap().0).collect()
}

fn assert_old_versions_are_of(store: &Store, group: GroupId, space: HistorySpace, keys: [&str; 2]) {
    let found = stored(store, group, space as u8);
    let owners: BTreeSet<_> = found.iter().map(|key| space.parse(key).unwrap().key).collect();
    assert_eq!(owners, keys.map(Vec::from).into(), "PART-12: {space:?} in {group}");
    assert_eq!(found.len(), keys.len() * (VERSIONS - 1), "PART-12: {space:?} in {group}");
}

fn readable_versions(store: &Store, group: GroupId, key: &'static str) -> usize {
    let kind = LocalQueryKind::Versions { key: key.into(), before: Revision(u64::MAX), limit: 100 };
    match store.local_query(&LocalQuery { group, epoch: 0, min_index: 0, kind }, 1 << 20).unwrap() {
        LocalQueryResponse::Versions(versions, _) => versions.len(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn part_12_each_half_sends_and_retains_only_its_own_history() {
    let mut node = node_in_split();
    node.store.clone_from_parent(CHILD, PARENT).unwrap();
    node.apply(PARENT, None, &Command::EndSplit { child: CHILD });
    let copies = HALVES.map(|(group, _)| copy(&node.store, group));
    for ((group, keys), (copied, _)) in HALVES.into_iter().zip(&copies) {
        assert_old_versions_are_of(copied, group, HistorySpace::Recent, keys);
        assert_old_versions_are_of(copied, group, HistorySpace::Retained, keys);
        for store in [copied, &node.store] {
            while store.maintain().unwrap() {}
            assert_old_versions_are_of(store, group, HistorySpace::Retained, keys);
            assert_eq!(stored(store, group, b'b').len(), keys.len() * VERSIONS, "PART-12");
            assert_eq!(keys.map(|key| readable_versions(store, group, key)), [VERSIONS; 2]);
        }
    }
}

#[test]
fn part_12_a_child_that_is_cloned_late_has_its_whole_history() {
    let node = node_in_split();
    while node.store.maintain().unwrap() {}
    let (copied, _dir) = copy(&node.store, PARENT);
    copied.clone_from_parent(CHILD, PARENT).unwrap();
    while copied.maintain().unwrap() {}
    let keys = HALVES[1].1;
    assert_old_versions_are_of(&copied, CHILD, HistorySpace::Retained, keys);
    assert_eq!(keys.map(|key| readable_versions(&copied, CHILD, key)), [VERSIONS; 2], "PART-12");
}
