//! Tests what a hold returns, and what its `Finish` writes.

use super::*;
use crate::state::store::verify::leaf_of;
use crate::state::tests::split::{copy, open};
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::stable::command::{Cause, Item, Move, Order, Rules, Take};
use mareedb_ipc::wire::stable::forwarded::Query;
use mareedb_ipc::wire::stable::local_query::{LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::stable::ticket::Ticket;
use mareedb_trust::leaf::{Kind, MARKER_KEY, Write, marker, writes_root};

fn items(node: &Node, revision: Option<Revision>) -> Vec<Item> {
    let (start, end) = ("m".into(), Bytes::new());
    node.read(CHILD, Query::Range { start, end, limit: 100, max_bytes: 1 << 20, revision, keys_only: false }).items
}

#[test]
fn txn_1_a_finished_part_has_the_effects_and_results_of_an_ordinary_transaction() {
    let to = Some(Move { prefix: "run/".into(), lifetime: Some(KeyLifetime::Ttl(5_000)), puts_back: true });
    let txn = all_of([
        put("new", "1"),
        get("new"),
        Op::Delete { key: "old".into() },
        Op::Delete { key: "never".into() },
        Op::Take(Box::new(Take { start: "q/".into(), end: "q0".into(), order: Order::Oldest, to })),
        Op::DeleteRange { start: "x/".into(), end: "x0".into(), in_parts: false },
        put("x/2", "replaced"),
        Op::Sorted { start: "m".into(), end: Bytes::new(), limit: 10, order: Order::Newest },
    ]);
    let [mut held, mut plain] = [(); 2].map(|()| {
        let mut node = split_node();
        for key in ["old", "q/2", "q/1", "x/1", "x/2"] {
            node.write(CHILD, put(key, key));
        }
        node
    });
    let before = items(&held, None);
    let Branch::Done(results) = held.hold(CHILD, part(1, txn.clone())).success else { panic!("rejected") };
    assert_eq!(items(&held, None), before);
    held.assert_consistent();
    let revision = held.commit(CHILD, 1);

    // Both nodes have taken the same tickets, so the ordinary transaction gets the same revision.
    plain.ticket();
    let origin = plain.origin();
    let expected = plain.propose(CHILD, &Command::Write { origin, epoch: 1, idempotency: None, txn });
    let mut result = TxnResult { succeeded: true, revision: PENDING, results };
    result.resolve(revision);
    assert_eq!(Outcome::Done(result), expected);
    assert_eq!(items(&held, None), items(&plain, None));
    assert_eq!(items(&held, Some(Revision(revision.0 - 1))), before);
    for key in ["new", "old", "q/2", "run/2", "x/2"] {
        let versions = || LocalQueryKind::Versions { key: key.into(), before: PENDING, limit: 10 };
        let found = held.query(CHILD, versions());
        assert!(matches!(&found, LocalQueryResponse::Versions(changes, _) if changes[0].revision == revision));
        assert_eq!(found, plain.query(CHILD, versions()));
    }
    assert_eq!(held.pairs(CHILD, b"p"), 0);
    held.assert_consistent();
}

#[test]
fn a_hold_returns_both_branches_and_the_decision_selects_one() {
    let mut node = split_node();
    let both = |compare| Txn { compare, success: vec![put("x", "success")], failure: vec![put("y", "failure")] };
    let held = node.hold(CHILD, part(1, both(vec![has_version("x", 0)])));
    let done = Branch::Done(vec![OpResult::Put]);
    assert_eq!((held.succeeded, &held.success, &held.failure), (true, &done, &done));
    let decision = Decision { succeeded: false, ..node.decide(1) };
    node.finish(CHILD, &decision);
    assert_eq!((node.get("x"), node.get("y")), (None, Some("failure".into())));

    let held = node.hold(CHILD, part(2, both(vec![has_version("x", 7)])));
    assert_eq!((held.succeeded, held.success), (false, Branch::Impossible));
    let leased = node.hold(CHILD, part(3, expiring("z", KeyLifetime::Lease(9), None)));
    assert_eq!(leased.success, Branch::LeaseUnknown(9));
    assert!(matches!(node.try_hold(CHILD, part(4, Op::ExpireDue)), Outcome::Invalid { .. }));
}

#[test]
fn a_branch_that_does_not_fit_into_the_outcome_is_omitted() {
    let mut node = split_node();
    node.write(CHILD, Op::Put { key: "x".into(), value: vec![7; 1 << 20].into() });
    let held = node.hold(CHILD, part(1, Txn { compare: Vec::new(), success: vec![get("x")], failure: vec![get("x")] }));
    assert!(matches!((held.success, held.failure), (Branch::Done(_), Branch::Omitted)));
}

#[test]
fn results_beyond_the_limit_end_with_an_item_without_its_value() {
    let mut node = split_node();
    for key in ["x", "y"] {
        node.write(CHILD, Op::Put { key: key.into(), value: vec![7; 900 << 10].into() });
    }
    let both = Op::Range { start: "x".into(), end: "z".into(), limit: 5 };
    let held = node.hold(CHILD, part(1, Txn { failure: vec![both, get("x")], ..Txn::default() }));
    let Branch::Cut(results) = held.failure else { panic!("the results should be cut") };
    let [OpResult::Range { items, more: true }] = &results[..] else { panic!("the range should be the only result") };
    assert_eq!(Vec::from_iter(items.iter().map(|item| item.value.len())), [900 << 10, 0]);
}

#[test]
fn a_part_may_have_three_operations_for_each_one_of_its_transaction() {
    let mut node = split_node();
    let gets = |count| all_of(vec![get("x"); count]);
    assert!(matches!(node.hold(CHILD, part(1, gets(3 * 4_096))).success, Branch::Done(_)));
    assert!(matches!(node.try_hold(CHILD, part(2, gets(3 * 4_096 + 1))), Outcome::Invalid { .. }));
}

#[test]
fn a_hold_in_pieces_takes_effect_with_the_last_one() {
    let mut node = split_node();
    let send = |node: &mut Node, whole: Hold| {
        let mut first = Bytes::from(mareedb_ipc::wire::encode(&whole));
        let last = first.split_off(5);
        let piece = |bytes, is_last: bool| Hold {
            id: whole.id,
            replaces: whole.replaces || is_last,
            piece: Some(Piece { bytes, is_last }),
            ..part(0, Txn::default())
        };
        node.hold(CHILD, piece(first, false));
        node.try_hold(CHILD, piece(last, true))
    };
    assert!(matches!(send(&mut node, part(1, put("x", "first"))), Outcome::Held(_)));
    assert!(matches!(send(&mut node, Hold { replaces: true, ..part(1, put("y", "second")) }), Outcome::Held(_)));
    assert!(is_blocked(&send(&mut node, part(2, put("x", "other")))));
    assert_eq!(node.try_hold(CHILD, Hold { replaces: true, ..part(2, put("z", "other")) }), Outcome::Aborted);
    node.commit(CHILD, 1);
    assert_eq!((node.get("x"), node.get("y")), (None, Some("second".into())));
}

#[test]
fn a_further_hold_replaces_the_part_and_keeps_its_keys() {
    let mut node = split_node();
    let further = || Hold { replaces: true, ..part(1, put("y", "second")) };
    assert_eq!(node.try_hold(CHILD, further()), Outcome::Aborted);
    let first = node.hold(CHILD, part(1, put("x", "first")));
    assert!(is_blocked(&node.try_write(CHILD, put("x", "claims the key"))));
    assert!(node.hold(CHILD, further()).deadline > first.deadline);
    assert!(is_blocked(&node.try_write(CHILD, put("x", "v"))));
    node.commit(CHILD, 1);
    assert_eq!((node.get("x"), node.get("y")), (None, Some("second".into())));
    node.assert_consistent();
}

#[test]
fn holds_and_claims_survive_a_snapshot_and_a_restart() {
    let mut node = split_node();
    node.hold(CHILD, Hold { by: "alice".into(), ..part(1, put("x", "v")) });
    assert!(is_blocked(&node.try_write(CHILD, put("x", "other"))));
    assert!(node.pairs(CHILD, b"p") > 1, "the hold should need several chunks");
    let dir = tempfile::tempdir().unwrap();
    let received = open(dir.path());
    copy(&node.store, &received, CHILD);
    let holds = |store: &crate::state::Store| store.replica(CHILD).unwrap().with_state(|state| state.holds.clone());
    assert_eq!(holds(&received), holds(&node.store));
    drop(received);
    let restarted = open(dir.path());
    assert_eq!(restarted.open_holds(CHILD).unwrap()[0].first_key, "x");
    restarted.verify_pairs(CHILD).unwrap();

    let decision = Box::new(node.decide(1));
    let entry = [node.entry(CHILD, None, &Command::Finish { decision, after: Revision(0) })];
    for store in [&node.store, &restarted] {
        store.apply(CHILD, &entry, 0).unwrap();
    }
    assert_eq!(restarted.digest(CHILD), node.store.digest(CHILD));
    assert_eq!(items(&node, None)[0].by, "alice");
}

#[test]
fn a_hold_lasts_longer_after_late_attempts_up_to_eight_seconds() {
    for (times_late, expected_ms) in [(0, 1_000), (1, 2_000), (3, 8_000), (u8::MAX, 8_000)] {
        let mut node = split_node();
        let deadline = node.hold(CHILD, Hold { times_late, ..part(1, put("x", "v")) }).deadline;
        assert_eq!(deadline.unix_ms() - node.store.hold_status(CHILD).clock.unix_ms(), expected_ms);
    }
}

#[test]
fn txn_3_a_hold_is_dropped_when_the_clock_passes_its_deadline() {
    let mut node = split_node();
    let deadline = node.hold(CHILD, part(1, put("x", "v"))).deadline;
    node.hold(CHILD, part(2, put("y", "v")));
    assert_eq!(node.store.hold_status(CHILD).earliest_deadline, Some(deadline));
    let at_deadline = Decision { revision: deadline, ..node.decide(1) };
    node.finish(CHILD, &at_deadline);
    assert_eq!((node.get("x"), node.store.hold_status(CHILD).count), (Some("v".into()), 1));
    node.last_ticket.0 += Revision::from_unix_ms(1_000).0;
    node.propose(CHILD, &Command::Tick);
    assert_eq!((node.store.hold_status(CHILD).count, node.pairs(CHILD, b"p")), (0, 0), "TXN-3");
}

#[test]
fn txn_4_parts_are_applied_once_and_in_the_order_of_their_revisions() {
    let mut node = split_node();
    node.hold(CHILD, part(1, put("x", "first")));
    node.hold(CHILD, part(2, put("y", "second")));
    let (first, second) = (node.decide(1), node.decide(2));
    let finish_second = Command::Finish { decision: Box::new(second.clone()), after: first.revision };
    let ticket = node.ticket().map(|ticket| Ticket { after: second.revision, ..ticket });
    let write = node.command(CHILD, put("z", "v"));
    for (ticket, command) in [(None, &finish_second), (ticket, &write)] {
        assert!(matches!(node.apply(CHILD, ticket, command), Outcome::NeedsTicket { .. }), "TXN-4");
    }
    node.finish(CHILD, &first);
    assert_eq!(node.apply(CHILD, None, &finish_second), Outcome::Ticked);
    assert!(matches!(node.apply(CHILD, ticket, &write), Outcome::Done(_)));

    // A duplicate of the hold was delayed, and a new leader proposes the decision again.
    node.hold(CHILD, part(1, put("x", "again")));
    node.finish(CHILD, &first);
    assert_eq!(node.get("x"), Some("first".into()), "TXN-4");
}

#[test]
fn the_home_stores_the_result_with_the_idempotency_key() {
    let slot = format!("mareedb-slot-{:032x}-{:016x}", 1, 1);
    for (key, is_large) in [("key".to_owned(), false), (slot, true)] {
        let mut node = split_node();
        let attempt = |number, fingerprint| Hold {
            idempotency: Some(IdempotencyKey { key: key.clone(), fingerprint }),
            ..part(number, put("x", "v"))
        };
        let result = TxnResult { succeeded: true, revision: PENDING, results: vec![OpResult::Put; 2] };
        node.hold(CHILD, attempt(1, 5));
        if is_large {
            node.hold(CHILD, Hold { replaces: true, result: Some(result.clone()), ..part(1, Txn::default()) });
        }
        let decision = Decision { result: (!is_large).then(|| result.clone()), ..node.decide(1) };
        node.finish(CHILD, &decision);
        assert_eq!(node.get("x"), Some("v".into()));
        let stored = Outcome::Done(TxnResult { revision: decision.revision, ..result });
        assert_eq!(node.try_hold(CHILD, attempt(2, 5)), stored, "ONCE-1");
        assert_eq!(node.try_hold(CHILD, attempt(3, 6)), Outcome::IdempotencyKeyReused);
        assert_eq!(node.store.hold_status(CHILD).count, 0);
        node.assert_consistent();
    }
}

#[test]
fn a_hold_reserves_its_quota() {
    let mut node = split_node();
    let lead = |quota_bytes| Command::Lead {
        node: NodeId(1),
        cause: Cause::NoLeader,
        rules: Rules { quota_bytes, ..Rules::default() },
    };
    node.apply(CHILD, None, &lead(10));
    node.hold(CHILD, part(1, put("x", "1234567")));
    assert_eq!(node.hold(CHILD, part(2, put("y", "1234567"))).success, Branch::QuotaExceeded);
    assert_eq!(node.try_write(CHILD, put("z", "1234567")), Outcome::QuotaExceeded);
    node.apply(CHILD, None, &lead(1));
    let on_expiry = Hold { ignores_quota: true, ..part(3, put("z", "1234567")) };
    assert_eq!(node.hold(CHILD, on_expiry).success, Branch::Done(vec![OpResult::Put]));
    node.commit(CHILD, 1);
    assert_eq!(node.get("x"), Some("1234567".into()));
}

#[test]
fn tl_1_the_leaf_of_a_part_counts_the_partitions_that_its_transaction_writes() {
    let mut node = split_node();
    let (write, two) = (Write { key: b"x", value: Some(b"v") }, marker(2));
    let cases = [
        (put("x", "v"), vec![PARENT, CHILD], Kind::Write, vec![Write { key: MARKER_KEY, value: Some(&two) }, write]),
        (put("x", "v"), vec![CHILD], Kind::Write, vec![write]),
        (get("x"), vec![PARENT, GroupId(9)], Kind::Other, vec![]),
    ];
    for (number, (op, writers, kind, writes)) in (1..).zip(cases) {
        node.hold(CHILD, part(number, op));
        let decision = Box::new(Decision { writers, ..node.decide(number) });
        let revision = decision.revision;
        let entry = [node.entry(CHILD, None, &Command::Finish { decision, after: Revision(0) })];
        node.store.apply(CHILD, &entry, 0).unwrap();
        let (_, leaf) = leaf_of(&node.store.replica(CHILD).unwrap(), entry[0].position.index).unwrap().unwrap();
        assert_eq!((leaf.kind, leaf.revision, leaf.writes), (kind, revision.0, writes_root(writes)));
        assert_eq!(node.store.verify_leaves(CHILD, &entry).unwrap(), 1);
    }
}
