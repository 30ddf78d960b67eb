//! Tests how partitions copy the retained prefixes of the first one.

use super::split::{CHILD, PARENT};
use super::split_cluster::Node;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{LEVEL, Op, OpResult};
use mareedb_ipc::wire::stable::local_query::{LocalQueryKind, LocalQueryResponse};

/// Returns the child's prefixes, each with its period and its oldest revision.
fn retained(node: &Node) -> Vec<(Bytes, u64, Revision)> {
    let LocalQueryResponse::Status(status) = node.query(CHILD, LocalQueryKind::Status) else { panic!("no status") };
    status.retained
}

#[test]
fn part_11_a_partition_keeps_the_newest_copy_of_the_retained_prefixes() {
    let mut node = Node::at_level(LEVEL);
    node.write(PARENT, Op::Retain { prefix: "w".into(), history_ms: 1_000 });
    node.split();
    let copy = |node: &mut Node, prefixes: &[(&'static str, u64)], as_of| {
        let prefixes = prefixes.iter().map(|(prefix, history_ms)| (Bytes::from(*prefix), *history_ms)).collect();
        node.write(CHILD, Op::CopyRetention { prefixes, as_of: Revision(as_of) }).unwrap().1
    };
    let both = [("x", 2_000), ("y", 3_000)];
    assert_eq!(copy(&mut node, &both, 5), OpResult::Expire { more: true });
    assert_eq!(copy(&mut node, &both, 5), OpResult::Done);
    let copied = retained(&node);
    assert_eq!(Vec::from_iter(copied.iter().map(|it| (&it.0[..], it.1))), [(&b"x"[..], 2_000), (&b"y"[..], 3_000)]);

    let outdated = copy(&mut node, &[], 4);
    assert_eq!((outdated, retained(&node)), (OpResult::Expire { more: true }, copied.clone()), "PART-11");
    copy(&mut node, &[("y", 9_000)], 6);
    assert_eq!(retained(&node), [(Bytes::from("y"), 9_000, copied[1].2)]);
}
