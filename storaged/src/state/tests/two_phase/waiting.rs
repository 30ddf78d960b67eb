//! Tests which commands and reads wait for a hold.

use super::*;
use mareedb_ipc::wire::stable::command::{Move, Order, Take};
use mareedb_ipc::wire::stable::forwarded::{Query, ReadError, ReadRequest};
use mareedb_ipc::wire::stable::partition::Split;
use mareedb_ipc::wire::stable::restore::RestoreStep;

const THIRD: GroupId = GroupId(CHILD.0 + 1);

fn count(start: &'static str, end: &'static str) -> Op {
    Op::Count { start: start.into(), end: end.into() }
}

fn take(start: &'static str, end: &'static str, to: &'static str) -> Op {
    let to = Some(Move { prefix: to.into(), lifetime: None, puts_back: false });
    Op::Take(Box::new(Take { start: start.into(), end: end.into(), order: Order::Key, to }))
}

/// Returns a node that holds "n" and the prefix "r/" for reading, and "w/1" for writing.
fn holding_node() -> Node {
    let mut node = split_node();
    let txn =
        Txn { compare: vec![has_version("n", 0)], success: vec![count("r/", "r0")], failure: vec![put("w/1", "v")] };
    node.hold(CHILD, part(1, txn));
    node
}

/// Operations, each with whether it conflicts with the hold of [`holding_node`].
fn contenders() -> Vec<(Op, bool)> {
    vec![
        (put("n", "v"), true),
        (put("r/new", "v"), true),
        (Op::Delete { key: "w/1".into() }, true),
        (get("w/1"), true),
        (count("w", ""), true),
        (Op::DeleteRange { start: "m".into(), end: "o".into(), in_parts: true }, true),
        (take("r/1", "r/2", "z/"), true),
        (take("z/", "z0", "w/"), true),
        (get("n"), false),
        (count("m", "w/1"), false),
        (put("r0", "v"), false),
        (put("w/10", "v"), false),
        (take("z/", "z/", "w/"), false),
    ]
}

#[test]
fn txn_2_a_write_waits_for_the_keys_that_are_held() {
    let mut node = holding_node();
    for (op, conflicts) in contenders() {
        assert_eq!(is_blocked(&node.try_write(CHILD, op.clone())), conflicts, "TXN-2: {op:?}");
    }
    node.release_hold(CHILD, 1);
    for (op, _) in contenders() {
        assert!(matches!(node.try_write(CHILD, op), Outcome::Done(_)));
    }
    assert_eq!([b"p", b"u"].map(|space| node.pairs(CHILD, space)), [0; 2]);
}

#[test]
fn txn_2_two_holds_conflict_unless_both_only_read() {
    let mut node = holding_node();
    for (op, conflicts) in contenders() {
        assert_eq!(is_blocked(&node.try_hold(CHILD, part(2, op.clone()))), conflicts, "TXN-2: {op:?}");
        node.release_hold(CHILD, 2);
    }
    let exclusive = Hold { exclusive: true, ..part(2, get("n")) };
    assert_eq!(node.try_hold(CHILD, exclusive), Outcome::Blocked { key: "n".into() });
}

#[test]
fn txn_2_a_retry_waits_for_its_idempotency_key() {
    let mut node = split_node();
    let idempotency = Some(IdempotencyKey { key: "key".into(), fingerprint: 1 });
    let attempt = |number| Hold { idempotency: idempotency.clone(), ..part(number, get("fence")) };
    node.hold(PARENT, attempt(1));
    assert!(is_blocked(&node.try_hold(PARENT, attempt(2))), "TXN-2");
    let write = Command::Write { origin: node.origin(), epoch: 1, idempotency, txn: put("a", "v").into() };
    assert!(is_blocked(&node.propose(PARENT, &write)), "TXN-2");
}

#[test]
fn txn_2_overlapping_readers_do_not_starve_a_writer() {
    let mut node = split_node();
    node.hold(CHILD, part(1, get("x")));
    assert!(is_blocked(&node.try_write(CHILD, put("x", "v"))));
    assert!(is_blocked(&node.try_hold(CHILD, part(2, get("x")))), "TXN-2: the writer is first");
    node.release_hold(CHILD, 1);
    node.write(CHILD, put("x", "v"));
    node.hold(CHILD, part(2, get("x")));

    let writer = || Hold { waits: true, ..part(3, put("x", "v")) };
    assert!(is_blocked(&node.try_hold(CHILD, writer())));
    assert!(is_blocked(&node.try_hold(CHILD, part(4, get("x")))));
    node.release_hold(CHILD, 2);
    node.hold(CHILD, writer());
    node.commit(CHILD, 3);
    node.hold(CHILD, part(4, get("x")));

    // The claim of a writer that has given up lapses.
    assert!(is_blocked(&node.try_write(CHILD, put("x", "v"))));
    node.elapsed_ms = 1_001;
    node.hold(CHILD, part(5, get("x")));
    node.assert_consistent();
}

#[test]
fn txn_13_parts_get_their_keys_in_the_order_of_arrival() {
    let mut node = split_node();
    let attempt = |number, attempt| Hold { id: id(number).plus(attempt), waits: true, ..part(0, put("x", "v")) };
    node.hold(CHILD, attempt(1, 0));
    // The turns outlast their first lifetime, and the order of the retries does not matter.
    for (count, numbers) in [[2, 3, 4], [4, 3, 2], [3, 4, 2]].into_iter().enumerate() {
        node.elapsed_ms = 600;
        assert!(numbers.iter().all(|number| is_blocked(&node.try_hold(CHILD, attempt(*number, count)))));
    }
    node.commit(CHILD, 1);
    for barred in [part(5, get("x")), attempt(4, 3), attempt(3, 3)] {
        assert!(is_blocked(&node.try_hold(CHILD, barred)), "TXN-13");
    }
    node.release_hold(CHILD, 2);
    node.hold(CHILD, attempt(3, 0));
    node.commit(CHILD, 3);
    node.hold(CHILD, attempt(4, 0));
    assert_eq!(node.pairs(CHILD, b"u"), 0);
}

#[test]
fn at_level_5_a_part_that_waits_bars_only_readers() {
    let mut node = Node::at_level(5);
    node.split();
    node.hold(CHILD, part(1, get("x")));
    assert!(is_blocked(&node.try_hold(CHILD, Hold { waits: true, ..part(2, put("x", "v")) })));
    node.release_hold(CHILD, 1);
    assert!(is_blocked(&node.try_hold(CHILD, part(3, get("x")))));
    node.hold(CHILD, part(4, put("x", "v")));
}

#[test]
fn txn_2_a_claim_outlasts_the_retry_of_a_distant_writer() {
    let mut node = split_node();
    node.hold(CHILD, part(1, get("x")));
    assert!(is_blocked(&node.try_write(CHILD, put("x", "v"))));
    node.commit(CHILD, 1);
    node.elapsed_ms = 600;
    assert!(is_blocked(&node.try_hold(CHILD, part(2, get("x")))), "TXN-2: the writer is still first");
    node.write(CHILD, put("x", "v"));
    node.hold(CHILD, part(2, get("x")));
}

#[test]
fn the_size_of_the_claims_is_limited() {
    let mut node = split_node();
    let keys = Vec::from_iter((b'n'..=b'r').map(|byte| Bytes::from(vec![byte; 30_000])));
    node.hold(CHILD, part(1, count("m", "")));
    for key in &keys {
        assert!(is_blocked(&node.try_write(CHILD, Op::Delete { key: key.clone() })));
    }
    let is_claimed = |key: Bytes| is_blocked(&node.try_hold(CHILD, part(2, Op::Get { key })));
    assert_eq!(Vec::from_iter(keys.into_iter().map(is_claimed)), [true, true, true, true, false]);
}

#[test]
fn the_number_of_holds_is_limited() {
    let mut node = split_node();
    let outcomes: Vec<_> = (0..9).map(|number| is_blocked(&node.try_hold(CHILD, part(number, get("x"))))).collect();
    assert_eq!(outcomes.iter().position(|is_blocked| *is_blocked), Some(8));
}

#[test]
fn txn_5_a_split_waits_for_holds_and_bars_new_ones() {
    let mut node = holding_node();
    let split = Command::BeginSplit(Box::new(Split { at: "t".into(), child: THIRD, members: "m".into() }));
    assert!(is_blocked(&node.apply(CHILD, None, &split)), "TXN-5");
    assert!(is_blocked(&node.try_hold(CHILD, part(2, get("o")))));
    node.write(CHILD, put("o", "ordinary writes continue"));
    node.commit(CHILD, 1);
    assert_eq!(node.apply(CHILD, None, &split), Outcome::Ticked);
    assert!(matches!(node.try_hold(CHILD, part(2, get("o"))), Outcome::WrongEpoch { .. }), "TXN-5: it is frozen");
    node.store.clone_from_parent(THIRD, CHILD).unwrap();
    node.apply(CHILD, None, &Command::EndSplit { child: THIRD });
    node.apply(THIRD, None, &OPEN);

    let across = Op::DeleteRange { start: "o".into(), end: "z".into(), in_parts: true };
    for op in [get("x"), across.clone()] {
        assert!(matches!(node.try_hold(CHILD, part(2, op)), Outcome::WrongEpoch { .. }), "TXN-5");
    }
    let stale = Command::Write { origin: node.origin(), epoch: 1, idempotency: None, txn: across.into() };
    assert!(matches!(node.propose(CHILD, &stale), Outcome::WrongEpoch { .. }));
    node.hold(CHILD, part(2, get("o")));
    node.hold(THIRD, part(2, get("x")));
}

#[test]
fn rec_3_a_partition_writes_nothing_while_a_split_that_it_has_missed_waits() {
    let mut node = holding_node();
    let missed = Command::BeginSplit(Box::new(Split { at: "t".into(), child: THIRD, members: Bytes::new() }));
    assert!(is_blocked(&node.apply(CHILD, None, &missed)));
    assert!(matches!(node.try_write(CHILD, put("z", "v")), Outcome::WrongEpoch { .. }));
}

#[test]
fn a_restore_waits_for_holds() {
    let mut node = holding_node();
    let step = RestoreStep { backup: 1, above_unix_ms: 0, first: 0, records: Vec::new(), is_last: false };
    assert!(is_blocked(&node.try_write(CHILD, Op::Restore(Box::new(step)))));
}

#[test]
fn txn_6_a_linearizable_read_of_a_key_that_is_held_for_writing_needs_a_revision() {
    let mut node = holding_node();
    let read = |node: &Node, min_index, query| {
        node.store.read(&ReadRequest { group: CHILD, epoch: 0, min_index, query }).map(drop)
    };
    let key = |key: &'static str, revision| Query::Get { key: key.into(), revision };
    let (start, end) = ("w".into(), Bytes::new());
    let range = Query::Range { start, end, limit: 1, max_bytes: 1, revision: None, keys_only: true };
    for query in [key("w/1", None), range] {
        assert_eq!(read(&node, 1, query.clone()), Err(ReadError::Held), "TXN-6");
        assert_eq!(read(&node, 0, query), Ok(()), "a stale read ignores holds");
    }
    for query in [key("n", None), key("w/10", None), key("w/1", Some(node.store.hold_status(CHILD).clock))] {
        assert_eq!(read(&node, 1, query), Ok(()));
    }
    node.commit(CHILD, 1);
    assert_eq!(read(&node, 1, key("w/1", None)), Ok(()));
}
