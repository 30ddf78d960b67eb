//! Tests how expiry and leases wait for holds, and how keys expire whose `on_expiry` put writes another partition.

use super::*;
use mareedb_ipc::wire::stable::local_query::{
    ChangeTypeFilter, ChangesQuery, Detail, Filter, LocalQueryKind, LocalQueryResponse, Position,
};
use mareedb_ipc::wire::stable::shared_lease::{LeaseStep, REPLACES_TOO_MUCH};

const TTL: KeyLifetime = KeyLifetime::Ttl(1_000);

impl Node {
    /// Advances the expiry clock, but not the revisions, so that holds remain. Returns the result of `ExpireDue`.
    fn expire_in(&mut self, group: GroupId, ms: u32) -> OpResult {
        self.elapsed_ms = ms;
        self.write(group, Op::ExpireDue).unwrap().1
    }

    /// Deletes a key as the gateway's transaction would.
    fn expire_by_transaction(&mut self, group: GroupId, key: &'static str) {
        self.hold(group, Hold { is_expiry: true, ..part(9, Op::Delete { key: key.into() }) });
        self.commit(group, 9);
    }
}

fn reported(result: OpResult) -> Vec<Bytes> {
    let OpResult::ExpiresElsewhere { items } = result else { return Vec::new() };
    items.into_iter().map(|item| item.key).collect()
}

#[test]
fn txn_2_expiry_skips_a_held_key_and_a_key_with_a_held_target() {
    let mut node = split_node();
    for (key, target) in [("n", None), ("o", Some("target")), ("p", None)] {
        node.write(CHILD, expiring(key, TTL, target));
    }
    node.hold(CHILD, part(1, all_of([get("n"), get("target")])));
    assert_eq!(node.expire_in(CHILD, 2_000), OpResult::Expire { more: false });
    let exists = |node: &Node| ["n", "o", "p", "target"].map(|key| node.get(key).is_some());
    assert_eq!(exists(&node), [true, true, false, false], "TXN-2");
    assert!(is_blocked(&node.try_hold(CHILD, part(2, get("n")))), "the expiry is first");
    node.commit(CHILD, 1);
    node.expire_in(CHILD, 0);
    assert_eq!(exists(&node), [false, false, false, true]);
    node.assert_consistent();
}

#[test]
fn txn_2_a_lease_ends_only_after_the_parts_that_use_it_or_its_keys() {
    for reads_key in [false, true] {
        let mut node = split_node();
        let lease = node.grant();
        assert!(["a", "c", "lock"].into_iter().all(|key| node.attach(key, lease, None)));
        node.hold(
            PARENT,
            part(1, if reads_key { get("lock") } else { expiring("b", KeyLifetime::Lease(lease), None) }),
        );
        assert!(is_blocked(&node.try_write(PARENT, Op::Revoke { lease })), "TXN-2");
        node.expire_in(PARENT, 2_000);
        assert!(node.get("a").is_some(), "TXN-2");
        node.commit(PARENT, 1);
        node.expire_in(PARENT, 10);
        assert_eq!(["a", "b", "lock"].map(|key| node.get(key)), [None, None, None]);
        node.assert_consistent();
    }
}

#[test]
fn an_adopter_closes_a_lease_only_after_its_holds() {
    let mut node = split_node();
    let lease = node.grant_shared(1_000);
    let close = Op::SharedLease(Box::new(LeaseStep::Close { leases: vec![lease] }));
    node.hold(CHILD, part(1, expiring("x", KeyLifetime::Lease(lease), None)));
    for op in [close, Op::ExpireLeases { leases: vec![lease] }] {
        assert!(is_blocked(&node.try_write(CHILD, op)));
    }
    node.commit(CHILD, 1);
    assert_eq!(node.close(CHILD, &[lease]).items[0].value, "");
}

#[test]
fn lease_1_the_ttl_of_a_held_put_starts_when_it_is_finished() {
    let mut node = split_node();
    node.hold(CHILD, part(1, expiring("x", TTL, None)));
    node.elapsed_ms = 900;
    node.commit(CHILD, 1);
    node.expire_in(CHILD, 1_400);
    assert!(node.get("x").is_some());
    node.expire_in(CHILD, 100);
    assert_eq!(node.get("x"), None);
}

#[test]
fn lease_9_a_part_that_deletes_an_absent_target_prevents_its_put() {
    let mut node = split_node();
    let lease = node.grant_shared(1_000);
    assert!(node.attach("x", lease, Some("target")));
    node.write(CHILD, Op::ExpireLeases { leases: vec![lease] });
    node.hold(CHILD, part(1, Op::Delete { key: "target".into() }));
    node.commit(CHILD, 1);
    node.expire_in(CHILD, 0);
    assert_eq!((node.get("x"), node.get("target")), (None, None));
}

#[test]
fn a_key_with_a_target_elsewhere_is_reported_until_a_transaction_has_expired_it() {
    let mut node = Node::at_level(LEVEL);
    node.write(PARENT, expiring("n", TTL, Some("a")));
    node.split();
    for (key, target) in [("o", Some("b")), ("p", Some("c")), ("q", None)] {
        node.write(CHILD, expiring(key, TTL, target));
    }
    assert_eq!(reported(node.expire_in(CHILD, 2_000)), ["n", "o"]);
    assert_eq!(reported(node.expire_in(CHILD, 0)), ["p"]);
    assert_eq!(node.expire_in(CHILD, 0), OpResult::Expire { more: false });
    assert_eq!(["n", "o", "p", "q"].map(|key| node.get(key).is_some()), [true, true, true, false]);
    node.assert_consistent();

    node.expire_by_transaction(CHILD, "n");
    node.write(CHILD, put("o", "no longer expires"));
    assert_eq!(reported(node.expire_in(CHILD, 500)), ["p"]);
    let after = Position::after(node.store.hold_status(CHILD).clock);
    node.expire_by_transaction(CHILD, "p");
    assert_eq!([b"x", b"y"].map(|space| node.pairs(CHILD, space)), [0; 2]);
    let filter = Filter::new(vec![("m".into(), Bytes::new())], Some(ChangeTypeFilter::Expired));
    let expired = ChangesQuery { after, until: PENDING, filter, detail: Detail::Index, target_bytes: 1_000 };
    let expired = node.query(CHILD, LocalQueryKind::Changes(expired));
    assert!(matches!(&expired, LocalQueryResponse::Changes(page) if page.changes.len() == 1), "{expired:?}");
    node.assert_consistent();
}

#[test]
fn a_key_that_stays_overdue_is_reported_less_often() {
    let mut node = split_node();
    node.write(CHILD, expiring("x", TTL, Some("a")));
    let reports = |node: &mut Node| (0..20).filter(|_| !reported(node.expire_in(CHILD, 500)).is_empty()).count();
    assert!(reports(&mut node) > 8);
    node.expire_in(CHILD, 15_000);
    assert_eq!(reports(&mut node), 2);
}

#[test]
fn an_ended_lease_with_a_held_key_makes_way_for_other_expiries() {
    let mut node = split_node();
    let lease = node.grant_shared(1_000);
    assert!(node.attach("x", lease, None));
    node.write(CHILD, expiring("y", TTL, None));
    node.hold(CHILD, part(1, get("x")));
    node.write(CHILD, Op::ExpireLeases { leases: vec![lease] });
    assert_eq!(node.expire_in(CHILD, 2_000), OpResult::Expire { more: false });
    assert_eq!((node.get("x").is_some(), node.get("y")), (true, None));
    node.commit(CHILD, 1);
    node.expire_in(CHILD, 10);
    assert_eq!(node.get("x"), None);
}

#[test]
fn a_revocation_in_several_entries_waits_for_a_held_key() {
    let mut node = split_node();
    let lease = node.grant();
    // The second key needs an entry of its own, because its put writes the first.
    assert!(node.attach("a", lease, None) && node.attach("b", lease, Some("a")));
    assert_eq!(node.write(PARENT, Op::Revoke { lease }).unwrap().1, OpResult::Expire { more: true });
    node.hold(PARENT, part(1, get("b")));
    for _ in 0..2 {
        assert_eq!(node.expire_in(PARENT, 0), OpResult::Expire { more: true });
    }
    node.commit(PARENT, 1);
    assert_eq!(node.expire_in(PARENT, 0), OpResult::Expire { more: false });
    assert_eq!(node.get("b"), None);
}

#[test]
fn a_lease_with_a_target_elsewhere_is_left_to_one_transaction() {
    let mut node = split_node();
    let lease = node.grant();
    node.write(PARENT, expiring("a", KeyLifetime::Lease(lease), Some("z")));
    let ending = |number| Hold { ends_leases: vec![lease], ..part(number, Txn::default()) };
    assert!(!node.hold(PARENT, ending(1)).succeeded, "LEASE-8: the lease is not closed");
    node.release_hold(PARENT, 1);
    assert_eq!(node.write(PARENT, Op::Revoke { lease }).unwrap().1, OpResult::Done);
    // A comparison in another partition has failed.
    assert!(node.hold(PARENT, ending(2)).succeeded);
    assert!(is_blocked(&node.try_hold(PARENT, ending(4))), "LEASE-11: only one transaction at a time may end it");
    let decision = Decision { succeeded: false, ..node.decide(2) };
    node.finish(PARENT, &decision);
    assert_eq!(node.close(PARENT, &[lease]).items[0].value, "v", "LEASE-11");
    node.end_lease(lease, &["a"]);
    assert!(!node.hold(PARENT, ending(3)).succeeded, "LEASE-11");
}

#[test]
fn an_adopter_reports_the_keys_of_a_lease_whose_grant_the_first_partition_has_lost() {
    let mut node = split_node();
    let lease = node.grant_shared(1_000);
    assert!(node.attach("x", lease, Some("b")));
    node.write(CHILD, Op::ExpireLeases { leases: vec![lease] });
    for ms in [0, 500] {
        assert_eq!(reported(node.expire_in(CHILD, ms)), ["x"]);
        assert_eq!(node.expire_in(CHILD, 0), OpResult::Expire { more: false });
    }
    node.expire_by_transaction(CHILD, "x");
    assert_eq!(node.expire_in(CHILD, 500), OpResult::Expire { more: false });
    node.assert_consistent();
}

#[test]
fn lease_11_the_end_of_a_lease_spares_the_keys_that_have_left_it() {
    let mut node = split_node();
    let [lease, other] = [(); 2].map(|()| node.grant_shared(1_000));
    let keys = ["n", "o", "p", "q"];
    assert!(keys.into_iter().all(|key| node.attach(key, lease, None)));
    node.close(CHILD, &[lease]);
    node.write(CHILD, put("n", "successor"));
    assert!(node.attach("p", other, None));
    let deletes = all_of(keys.map(|key| Op::Delete { key: key.into() }));
    let held = node.hold(CHILD, Hold { closed_leases: vec![lease], ..part(1, deletes) });
    let results = [false, true, false, true].map(|deleted| OpResult::Delete { deleted });
    assert_eq!(held.success, Branch::Done(results.into()), "LEASE-11");
    node.commit(CHILD, 1);
    assert_eq!(keys.map(|key| node.get(key).is_some()), [true, false, true, false], "LEASE-11");
}

#[test]
fn the_end_of_a_lease_replaces_only_as_many_targets_as_fit_in_memory() {
    let mut node = split_node();
    let lease = node.grant();
    for key in ["x", "y"] {
        node.write(CHILD, Op::Put { key: key.into(), value: vec![0; 600].into() });
    }
    let mut branch = |keys: &[&'static str]| {
        let puts = all_of(Vec::from_iter(keys.iter().map(|key| put(key, "expired"))));
        let held = node.hold(CHILD, Hold { closed_leases: vec![lease], ..part(1, puts) });
        node.release_hold(CHILD, 1);
        held.success
    };
    assert_eq!(branch(&["n", "x", "y"]), Branch::Invalid(REPLACES_TOO_MUCH.into()));
    assert_eq!(branch(&["n", "o", "x"]), Branch::Done(vec![OpResult::Put; 3]));
    assert_eq!(branch(&["x", "y"]), Branch::Done(vec![OpResult::Put; 2]), "one key and its target cannot be divided");
}
