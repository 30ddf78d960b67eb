//! Tests that the `on_expiry` puts of an ended lease never overwrite a later change.

use super::*;

#[test]
fn lease_9_a_target_that_was_deleted_after_the_end_is_not_recreated() {
    let mut node = Node::at_level(LEVEL);
    let lease = node.grant();
    // The first entry deletes "a", so it cannot write it too.
    assert!(node.attach("a", lease, None) && node.attach("b", lease, Some("a")));
    let targets = ["present", "never", "range/1", "too early", "untouched"];
    for (key, target) in ["x1", "x2", "x3", "x4", "x5", "x6"].into_iter().zip(targets.into_iter().cycle()) {
        assert!(node.attach(key, lease, Some(target)));
    }
    node.write(PARENT, put("present", "v"));
    node.write(PARENT, Op::Delete { key: "too early".into() });
    node.write(PARENT, Op::Revoke { lease });
    for key in ["present", "never", "x6"] {
        node.write(PARENT, Op::Delete { key: key.into() });
    }
    node.write(PARENT, Op::DeleteRange { start: "r".into(), end: "s".into(), in_parts: false });
    node.store.verify_pairs(PARENT).unwrap();
    node.write(PARENT, Op::ExpireDue);
    assert_eq!(targets.map(|key| node.get(key).is_some()), [false, false, false, true, true], "LEASE-9");
    assert_eq!(node.pairs(PARENT, b"w"), 0);
}

#[test]
fn lease_9_a_split_waits_for_the_puts_of_an_ended_lease() {
    let mut node = Node::at_level(LEVEL);
    let lease = node.grant();
    assert!(node.attach("a", lease, None) && node.attach("b", lease, Some("a")) && node.attach("c", lease, Some("z")));
    assert_eq!(node.write(PARENT, Op::Revoke { lease }).unwrap().1, OpResult::Expire { more: true });
    let (split, ticket) = (Split { at: "m".into(), child: CHILD, members: "m".into() }, node.ticket());
    let outcome = node.apply(PARENT, ticket, &Command::BeginSplit(Box::new(split)));
    assert!(matches!(outcome, Outcome::Blocked { .. }), "LEASE-9");
    node.write(PARENT, Op::ExpireDue);
    node.split();
    assert_eq!((node.group_of("z"), node.get("z")), (CHILD, Some("expired".into())));
}

#[test]
fn lease_9_a_recovery_does_not_repeat_a_put_into_another_partition() {
    for (has_kept_close, has_late_close) in [(false, false), (true, false), (false, true)] {
        let mut node = Node::at_level(LEVEL);
        node.split();
        let lease = node.grant_shared(1_000);
        assert!(node.attach("x", lease, Some("a")) && node.attach("y", lease, Some("z")));
        node.write(PARENT, Op::Revoke { lease });
        if has_kept_close {
            node.close(CHILD, &[lease]);
        }
        // Only the lost replicas have applied their part of the end.
        node.end_lease(lease, &[]);
        node.apply(CHILD, None, &RECOVERY);
        if has_late_close {
            node.close(CHILD, &[lease]);
        }
        node.write(CHILD, Op::ExpireLeases { leases: vec![lease] });
        assert_eq!(node.write(CHILD, Op::ExpireDue).unwrap().1, OpResult::Expire { more: false }, "LEASE-9");
        assert_eq!(["x", "y", "z"].map(|key| node.get(key).is_some()), [false, false, true]);
        node.assert_consistent();
    }
}

#[test]
fn a_lease_that_has_ended_below_format_level_5_keeps_its_put_into_another_partition() {
    let mut node = Node::at_level(4);
    node.split();
    node.write(CHILD, Op::AdoptLease { lease: 1 }).unwrap();
    assert!(node.attach("n", 1, Some("z")));
    node.apply(CHILD, None, &Command::Raise { level: LEVEL });
    node.split_at(CHILD, "t", THIRD);
    node.write(CHILD, Op::ExpireLeases { leases: vec![1] });
    let (_, result) = node.write(CHILD, Op::ExpireDue).unwrap();
    assert!(matches!(result, OpResult::ExpiresElsewhere { .. }), "{result:?}");
}

#[test]
fn lease_9_holds_for_an_unshared_lease_that_needs_several_entries() {
    let mut node = Node::at_level(LEVEL);
    let lease = node.grant();
    // The first entry deletes "a", so it cannot write it too.
    let keys = [("a", None), ("b", Some("a")), ("c", Some("written")), ("d", Some("deleted"))];
    assert!(keys.into_iter().all(|(key, target)| node.attach(key, lease, target)));
    assert_eq!(node.write(PARENT, Op::Revoke { lease }).unwrap().1, OpResult::Expire { more: true });
    node.write(PARENT, put("written", "successor"));
    node.write(PARENT, Op::Delete { key: "deleted".into() });
    node.write(PARENT, Op::ExpireDue);
    let values = ["a", "written", "deleted"].map(|key| node.get(key));
    assert_eq!(values, [Some("expired".into()), Some("successor".into()), None], "LEASE-9");
    assert_eq!([b"l", b"w"].map(|space| node.pairs(PARENT, space)), [0; 2]);
}

#[test]
fn lease_9_holds_for_keys_that_were_attached_below_format_level_5() {
    let mut node = Node::at_level(4);
    node.split();
    // The first partition's clock may be ahead of the adopter's.
    let leases = vec![1, Revision::from_unix_ms(60_000).0];
    for (lease, key, target) in [(leases[0], "x", "n"), (leases[1], "y", "o")] {
        node.write(CHILD, Op::AdoptLease { lease }).unwrap();
        assert!(node.attach(key, lease, Some(target)));
    }
    assert_eq!(node.pairs(CHILD, b"j"), 0, "level 4 has no such keyspace");
    node.apply(CHILD, None, &Command::Raise { level: LEVEL });
    node.split_at(CHILD, "mm", THIRD);
    node.write(THIRD, Op::ExpireLeases { leases });
    node.write(THIRD, Op::DeleteRange { start: "n".into(), end: "p".into(), in_parts: false });
    node.write(THIRD, Op::ExpireDue);
    assert_eq!(["n", "o", "x", "y"].map(|key| node.get(key).is_some()), [false; 4], "LEASE-9");
    node.store.verify_pairs(THIRD).unwrap();
}
