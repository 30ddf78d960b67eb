//! Tests how a shared lease is closed in all of its partitions, and then ended.

use super::*;
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::restore::{Record, RestoreStep};

#[test]
fn lease_8_no_key_is_deleted_until_every_adopter_has_closed_the_lease() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let (lease, unshared) = (node.grant(), node.grant());
    let adopt = node.share(lease);
    node.step(CHILD, adopt.clone()).unwrap();
    assert!(node.attach("lock", lease, None) && node.attach("x", lease, None) && node.attach("a", unshared, None));

    node.expire_after(PARENT, 2_000);
    assert_eq!(node.get("a"), None, "a lease without adopters ends at once");
    assert!(node.get("lock").is_some(), "LEASE-8");
    let ending = node.shared(LocalQueryKind::EndingLeases { from: 0 });
    assert_eq!(Vec::from_iter(ending.into_iter().map(|it| (it.id, it.ending))), [(lease, Some(Ending::Expired))]);
    assert_eq!(node.write(PARENT, Op::Renew { leases: vec![lease] }).unwrap().1, OpResult::Renew { ttls_ms: vec![0] });
    assert!(!node.attach("b", lease, None));

    node.step(CHILD, LeaseStep::Close { leases: vec![lease] }).unwrap();
    assert!(!node.attach("y", lease, None) && node.step(CHILD, adopt).is_none() && node.get("x").is_some());
    node.assert_consistent();
    node.end_lease(lease, &["lock", "x"]);
    assert_eq!(node.shared(LocalQueryKind::EndingLeases { from: 0 }), []);
    node.expire_after(PARENT, 0);
    assert_eq!([b"l", b"x"].map(|space| node.pairs(PARENT, space)), [0; 2]);
    node.assert_consistent();
}

#[test]
fn lease_8_a_delayed_adoption_does_not_revive_a_lease() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let lease = node.grant();
    let delayed = node.share(lease);
    assert_eq!(node.write(PARENT, Op::Revoke { lease }).unwrap().1, OpResult::Done);
    node.step(CHILD, LeaseStep::Close { leases: vec![lease] }).unwrap();
    node.end_lease(lease, &[]);
    node.write(CHILD, Op::ExpireLeases { leases: vec![lease] });
    for _ in 0..4 {
        assert!(node.step(CHILD, delayed.clone()).is_none() && !node.attach("x", lease, None), "LEASE-8");
        node.expire_after(CHILD, 6_000);
    }
    let query = LocalQuery { group: CHILD, epoch: 0, min_index: 0, kind: LocalQueryKind::Status };
    let status = node.store.local_query(&query, 1 << 20);
    assert!(matches!(&status, Ok(LocalQueryResponse::Status(it)) if (it.leases, it.due_ms) == (0, None)), "{status:?}");
}

#[test]
fn lease_8_the_first_partition_knows_where_a_split_has_moved_the_keys_of_its_leases() {
    let mut node = Node::at_level(4);
    let unrecorded = node.grant();
    node.apply(PARENT, None, &Command::Raise { level: LEVEL });
    let (moved, stayed) = (node.grant(), node.grant());
    assert!(node.attach("x", moved, None) && node.attach("a", stayed, None));
    node.split();
    assert_eq!(node.adopters(moved), [("x".into(), Bytes::new())]);
    node.apply(PARENT, None, &Command::Sweep);
    assert_eq!((node.adopters(moved), node.adopters(stayed)), (vec![("x".into(), "x\0".into())], vec![]));
    assert_eq!(node.adopters(unrecorded), [("m".into(), Bytes::new())]);

    assert!(!node.attach("y", stayed, None), "an inherited lease must be adopted first");
    let adopt = node.share(stayed);
    node.step(CHILD, adopt).unwrap();
    assert!(node.attach("y", stayed, None));
    node.assert_consistent();
}

#[test]
fn a_swept_partition_needs_no_entries_for_the_leases_that_it_has_inherited() {
    let mut node = Node::at_level(LEVEL);
    node.expire_after(PARENT, 20_000);
    let leases = [(); 5].map(|()| node.grant());
    assert!(node.attach("x", leases[1], None) && node.attach("a", leases[2], None));
    assert!(node.attach("y", leases[4], None));
    let lifetime = KeyLifetime::Ttl(100);
    node.write(PARENT, Op::PutExpiring { key: "n".into(), value: "v".into(), lifetime, on_expiry: None });
    node.split();
    let adopted = node.grant_shared(1_000);
    node.expire_after(CHILD, 0);
    for _ in 0..10 {
        node.apply(PARENT, None, &Command::Sweep);
        node.apply(CHILD, None, &Command::Sweep);
    }
    assert!(node.store.partitions().iter().all(|partition| !partition.is_sweeping));
    assert_eq!([PARENT, CHILD].map(|group| node.pairs(group, b"x")), [6, 1], "only the key with a TTL is checked");
    let listed = node.query(CHILD, LocalQueryKind::Leases { from: 0, limit: 10 });
    let LocalQueryResponse::Leases(listed) = listed else { panic!("{listed:?}") };
    assert_eq!(Vec::from_iter(listed.iter().map(|lease| lease.id)), [leases[1], leases[4], adopted]);
    node.assert_consistent();

    node.expire_after(CHILD, 6_000);
    assert!(node.get("n").is_none() && node.get("x").is_some() && node.get("y").is_some());
    let status = node.query(CHILD, LocalQueryKind::Status);
    assert!(matches!(&status, LocalQueryResponse::Status(it) if it.due_ms.is_none()), "{status:?}");
}

#[test]
fn closing_lists_the_keys_with_targets_first_and_says_where_it_has_stopped() {
    let mut node = Node::at_level(LEVEL);
    let leases = [(); 2].map(|()| node.grant());
    for (key, lease, target) in [("a", 0, Some("b")), ("n", 0, None), ("o", 1, None), ("p", 1, None)] {
        assert!(node.attach(key, leases[lease], target));
    }
    assert!(node.attach("q", leases[1], Some("c")));
    // Both halves still have the keys of the other.
    node.split();
    node.expire_after(PARENT, 2_000);
    let mut close = |group, leases: &[u64]| {
        let ClosedKeys { items, unlisted_from, ended } = node.close(group, leases);
        assert!(ended.is_empty() && items.iter().all(|item| item.value.is_empty()));
        (Vec::from_iter(items.iter().map(|item| item.key.escape_ascii().to_string())).concat(), unlisted_from)
    };
    assert_eq!(close(PARENT, &leases), ("a".to_owned(), None));
    assert_eq!(close(CHILD, &leases), ("nqo".to_owned(), Some(leases[1])), "LEASE-9, LEASE-11");
    assert_eq!(close(CHILD, &leases[1..]), ("qop".to_owned(), None));
}

#[test]
fn closing_lists_only_as_many_keys_as_their_expiry_can_hold_in_memory() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let (leases, value) = ([(); 2].map(|()| node.grant_shared(1_000)), Bytes::from(vec![0; 600]));
    for (key, target) in [("n", "x"), ("o", "y")] {
        let lifetime = KeyLifetime::Lease(leases[0]);
        node.write(CHILD, Op::PutExpiring { key: key.into(), value: value.clone(), lifetime, on_expiry: None });
        node.write(CHILD, Op::Put { key: target.into(), value: value.clone() });
    }
    assert!(node.attach("p", leases[1], Some("x")) && node.attach("q", leases[1], Some("y")));
    for lease in leases {
        let keys = node.close(CHILD, &[lease]);
        assert_eq!((keys.items.len(), keys.unlisted_from), (1, Some(lease)));
    }
}

#[test]
fn lease_8_an_adoption_that_is_delayed_across_a_recovery_does_not_revive_a_lease() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    for _ in 0..2 {
        let (lease, other) = (node.grant(), node.grant());
        let delayed = node.share(lease);
        // Only the lost replicas have closed the lease.
        node.write(PARENT, Op::Revoke { lease });
        node.end_lease(lease, &[]);
        node.apply(CHILD, None, &RECOVERY);
        for _ in 0..2 {
            assert!(node.step(CHILD, delayed.clone()).is_none() && !node.attach("x", lease, None), "LEASE-8");
            node.adopt_again(CHILD, other);
        }
    }
}

#[test]
fn lease_11_a_lease_ends_at_the_revision_of_its_transaction() {
    let mut node = Node::at_level(LEVEL);
    let lease = node.grant();
    assert!(node.attach("x", lease, Some("y")));
    // The first partition keeps a copy of the key, because it does not sweep.
    node.split();
    node.write(PARENT, Op::Revoke { lease });
    assert_eq!([PARENT, CHILD].map(|group| node.close(group, &[lease]).items.len()), [0, 1]);
    assert_ne!(node.query(PARENT, LocalQueryKind::Lease { id: lease }), LocalQueryResponse::Lease(None));
    let ended_at = node.end_lease(lease, &["x"]);
    assert_eq!(node.query(PARENT, LocalQueryKind::Lease { id: lease }), LocalQueryResponse::Lease(None));
    node.assert_consistent();
    node.expire_after(PARENT, 5_000);
    assert_eq!(node.close(PARENT, &[lease]).ended, [(lease, ended_at)], "LEASE-11");
    node.expire_after(PARENT, 15_000);
    assert_eq!([b"j", b"k", b"l", b"w", b"x"].map(|space| node.pairs(PARENT, space)), [0; 5]);
    assert!(node.close(PARENT, &[lease]).ended[0].1 > ended_at);
}

#[test]
fn a_sweep_unschedules_the_closed_leases_of_the_first_partition_in_pages() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let leases = [(); 5].map(|()| node.grant_shared(1_000));
    node.expire_after(PARENT, 2_000);
    node.split_at(PARENT, "f", THIRD);
    node.apply(THIRD, None, &Command::Lead { node: NodeId(1), cause: Cause::NoLeader, rules: Rules::default() });
    // The first entry sweeps the keys below the range.
    for expected in [[5, 5], [5, 5], [5, 3], [5, 1], [5, 0]] {
        assert_eq!([b"l", b"x"].map(|space| node.pairs(THIRD, space)), expected);
        let is_sweeping = node.store.partitions().iter().any(|it| it.group == THIRD && it.is_sweeping);
        assert!(is_sweeping || expected[1] == 0);
        node.apply(PARENT, None, &Command::Sweep);
        node.apply(THIRD, None, &Command::Sweep);
    }
    assert_eq!(node.shared(LocalQueryKind::EndingLeases { from: 0 }).len(), 5, "LEASE-11");
    node.write(THIRD, Op::ExpireLeases { leases: leases.into() });
    node.expire_after(THIRD, 11_000);
    assert_eq!([b"l", b"x"].map(|space| node.pairs(THIRD, space)), [0; 2]);
}

#[test]
fn a_restored_lease_is_offered_for_closing_only_after_the_restore() {
    let mut node = Node::at_level(LEVEL);
    let step = |first, records, is_last| {
        Op::Restore(Box::new(RestoreStep { backup: 1, above_unix_ms: 0, first, records, is_last }))
    };
    node.write(PARENT, step(0, Vec::new(), false));
    node.last_ticket = Revision::from_unix_ms(120_000);
    node.split();
    let ended = Record::Lease { id: 7, ttl_ms: 1_000, remaining_ms: 0, by: String::new() };
    node.write(PARENT, step(0, vec![ended], false));
    for kind in [LocalQueryKind::EndingLeases { from: 0 }, LocalQueryKind::SharedLease { id: 7 }] {
        let query = LocalQuery { group: PARENT, epoch: 0, min_index: 0, kind };
        assert_eq!(node.store.local_query(&query, 1 << 20), Err(ReadError::Restoring.into()));
    }
    node.write(PARENT, step(1, Vec::new(), true));
    assert_eq!(node.shared(LocalQueryKind::EndingLeases { from: 0 })[0].id, 7);
}
