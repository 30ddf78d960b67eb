//! Tests when a partition stops being an adopter of a lease, and how a recovery affects that.

use super::*;

#[test]
fn lease_10_a_range_stays_an_adopter_while_it_has_a_key_or_may_get_one() {
    let mut node = Node::at_level(4);
    let unrecorded = node.write(PARENT, Op::Grant { ttl_ms: 600_000 }).unwrap().0.0;
    node.apply(PARENT, None, &Command::Raise { level: LEVEL });
    node.split();
    let lease = node.grant_shared(600_000);
    assert_eq!(node.release(CHILD, lease), None, "the first write may be in flight");
    assert!(node.attach("x", lease, None));
    node.split_at(CHILD, "t", THIRD);
    node.expire_after(PARENT, 11_000);
    assert_eq!(node.release(THIRD, lease), None);
    for (group, lease) in [(CHILD, lease), (THIRD, unrecorded)] {
        let narrow = node.release(group, lease).unwrap();
        node.step(PARENT, narrow).unwrap();
    }
    let adopters = [unrecorded, lease].map(|lease| node.adopters(lease));
    assert_eq!(adopters, [[("m".into(), "t".into())], [("t".into(), Bytes::new())]]);
    assert!(!node.attach("n", lease, None));

    for lease in [lease, unrecorded] {
        node.expire_after(PARENT, 11_000);
        let adopt = node.share(lease);
        let narrow = node.release(CHILD, lease).unwrap();
        node.step(CHILD, adopt).unwrap();
        node.step(PARENT, narrow).unwrap();
        assert_eq!(node.adopters(lease), [("m".into(), Bytes::new())], "LEASE-10");
    }
    node.assert_consistent();
}

#[test]
fn lease_10_a_recovered_adopter_must_adopt_its_leases_again() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let leases = [(); 3].map(|()| node.grant_shared(600_000));
    let [_unused, live, ended] = leases;
    assert!(node.attach("w", live, None));
    assert!(node.attach("x", ended, Some("primary")) && node.attach("y", ended, Some("status")));
    node.write(CHILD, put("status", "up"));
    // Only the lost replicas have deleted these keys and released the leases.
    node.expire_after(PARENT, 11_000);
    let (range, released_at) = (("m".into(), Bytes::new()), node.last_ticket);
    node.step(PARENT, LeaseStep::Narrow { leases: leases.into(), range, released_at }).unwrap();
    node.apply(CHILD, None, &RECOVERY);
    assert_eq!(leases.map(|lease| node.attach("z", lease, None)), [false; 3], "LEASE-10");
    assert_eq!(node.recovered(CHILD), [live, ended]);
    node.adopt_again(CHILD, live);
    assert!(node.attach("z", live, Some("up to date")));
    assert_eq!(node.recovered(CHILD), [ended]);
    node.write(CHILD, put("up to date", "v"));

    assert_eq!(node.write(PARENT, Op::Revoke { lease: ended }).unwrap().1, OpResult::Expire { more: false });
    node.write(CHILD, put("primary", "successor"));
    node.apply(CHILD, None, &RECOVERY);
    assert!(!node.attach("n", live, None), "LEASE-10");
    // Each lease was still live at the first recovery after its adoption.
    node.write(CHILD, Op::ExpireLeases { leases: vec![live, ended] });
    node.write(CHILD, Op::ExpireDue);
    let values = ["primary", "status", "up to date"].map(|key| node.get(key).unwrap());
    assert_eq!(values, ["successor", "expired", "expired"], "LEASE-9");
    assert_eq!([b"j", b"k", b"w"].map(|space| node.pairs(CHILD, space)), [0; 3]);
    node.assert_consistent();
}

#[test]
fn lease_10_holds_for_an_adopter_that_was_recovered_below_format_level_5() {
    let mut node = Node::at_level(4);
    let lease = node.grant();
    node.split();
    node.write(CHILD, Op::AdoptLease { lease }).unwrap();
    node.apply(CHILD, None, &RECOVERY);
    for group in [PARENT, CHILD] {
        node.apply(group, None, &Command::Raise { level: LEVEL });
    }
    // The split has moved the clocks ahead.
    node.last_ticket = Revision::from_unix_ms(2_000);
    assert!(!node.attach("x", lease, None), "the lost replicas may have released the lease");
    node.adopt_again(CHILD, lease);
    assert!(node.attach("x", lease, None));
}

#[test]
fn a_recovery_rewrites_no_lease() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let [_unused, lease] = [(); 2].map(|()| node.grant_shared(600_000));
    assert!(node.attach("x", lease, None));
    for group in [PARENT, CHILD] {
        let leases = |node: &Node| {
            let (pin, _) = node.store.replica(group).unwrap().pin();
            Vec::from_iter(pin.range(Bound::Included(b"l".to_vec()), after_prefix(b"l")).map(Result::unwrap))
        };
        let before = leases(&node);
        node.apply(group, None, &RECOVERY);
        assert_eq!(leases(&node), before);
    }
}

#[test]
fn lease_10_both_halves_of_a_recovered_adopter_must_adopt_its_leases_again() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let lease = node.grant_shared(600_000);
    assert!(node.attach("n", lease, None) && node.attach("x", lease, None));
    node.apply(CHILD, None, &RECOVERY);
    node.split_at(CHILD, "t", THIRD);
    for (group, key) in [(CHILD, "o"), (THIRD, "y")] {
        assert!(node.recovered(group) == [lease] && !node.attach(key, lease, None), "LEASE-10");
        node.adopt_again(group, lease);
        assert!(node.recovered(group).is_empty() && node.attach(key, lease, None));
    }
}

#[test]
fn lease_10_a_recovered_first_partition_assumes_that_all_others_are_adopters() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let lease = node.write(PARENT, Op::Grant { ttl_ms: 600_000 }).unwrap().0.0;
    let (split, ticket) = (Split { at: "f".into(), child: THIRD, members: "m".into() }, node.ticket());
    node.apply(PARENT, ticket, &Command::BeginSplit(Box::new(split)));
    node.apply(PARENT, None, &RECOVERY);
    // A snapshot preserves the recovery.
    let mut other = Node::at_level(LEVEL);
    copy(&node.store, &other.store, PARENT);
    for node in [&mut node, &mut other] {
        node.apply(PARENT, None, &Command::EndSplit { child: THIRD });
        assert_eq!(node.adopters(lease), [("f".into(), Bytes::new())], "LEASE-10");
    }
    // The first release may precede the adoption that a lost `Share` permits.
    for end in ["", "m"] {
        node.expire_after(PARENT, 11_000);
        let narrow = node.release(CHILD, lease).unwrap();
        node.step(PARENT, narrow).unwrap();
        assert_eq!(node.adopters(lease), [("f".into(), end.into())], "LEASE-10");
    }
    let later = node.grant();
    assert_eq!(node.adopters(later), []);
    node.apply(PARENT, None, &RECOVERY);
    assert_eq!([lease, later].map(|id| node.adopters(id)), [(); 2].map(|()| [("f".into(), Bytes::new())]), "LEASE-10");
}
