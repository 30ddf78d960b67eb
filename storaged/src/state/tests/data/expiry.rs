//! Tests that keys and leases expire when they are due, and never earlier.

use super::reference::KEYS_PER_ENTRY_MAX;
use super::*;
use mareedb_ipc::wire::stable::command::{PARTITION_LEVEL, SCALE_LEVEL};
use mareedb_ipc::wire::stable::local_query::LeaseStatus;

/// A TTL of 1,000 ms plus the grace period.
const LIFETIME_MS: u32 = 1_500;

/// Compares the store's leases and next expiry time with the model.
pub(super) fn check(harness: &Harness) {
    let (model, status) = (&harness.model, harness.status());
    assert_eq!((status.revision, status.clock_ms), (model.revision, model.clock_ms));
    let due_ms = model.due().first().map(|(at_ms, ..)| *at_ms);
    assert!(
        status.due_ms <= due_ms && status.due_ms.is_some() == due_ms.is_some(),
        "the next expiry check does not cover {due_ms:?}: {status:?}"
    );
    let live = model.leases.iter().filter(|(_, lease)| lease.has_expired.is_none());
    let live = live.map(|(id, lease)| LeaseStatus {
        id: *id,
        ttl_ms: lease.ttl_ms,
        unix_ms: lease.unix_ms,
        by: lease.user.clone(),
    });
    let (from, limit) = (0, u32::MAX);
    assert_eq!(
        harness.query(LocalQueryKind::Leases { from, limit }, 1 << 20),
        Ok(LocalQueryResponse::Leases(live.collect())),
        "LEASE-1, LEASE-2"
    );
    for lease in model.leases.keys().copied() {
        let keys = LocalQueryResponse::LeaseKeys(model.keys_of(lease), false);
        assert_eq!(harness.query(LocalQueryKind::LeaseKeys { lease, limit }, 1 << 20), Ok(keys));
        let Ok(LocalQueryResponse::LeaseItems(items, _)) =
            harness.query(LocalQueryKind::LeaseItems { lease, from: Bytes::new() }, 1 << 20)
        else {
            panic!()
        };
        assert!(items.into_iter().map(|item| item.key).eq(model.keys_of(lease).into_iter().take(256)));
    }
}

pub(super) fn expiring(key: impl Into<Bytes>, lifetime: KeyLifetime) -> Op {
    Op::PutExpiring { key: key.into(), value: "v".into(), lifetime, on_expiry: None }
}

fn grant(harness: &mut Harness) -> u64 {
    harness.run(0, Op::Grant { ttl_ms: 1_000 });
    harness.model.revision.0
}

/// Advances time, expires everything that is due, and returns whether `key` still exists.
fn exists_after(harness: &mut Harness, elapsed_ms: u32, key: &str) -> bool {
    assert_eq!(harness.run(elapsed_ms, Op::ExpireDue), OpResult::Expire { more: false });
    get(&harness.store, key.as_bytes(), None).is_some()
}

#[test]
fn late_renewal_succeeds_if_logged_before_the_expiry() {
    let mut harness = Harness::new();
    let lease = grant(&mut harness);
    harness.run(0, expiring("k", KeyLifetime::Lease(lease)));
    let renew = || Op::Renew { leases: vec![lease] };
    assert_eq!(harness.run(2 * LIFETIME_MS, renew()), OpResult::Renew { ttls_ms: vec![1_000] });
    assert!(exists_after(&mut harness, LIFETIME_MS - 1, "k"), "LEASE-1");
    assert!(!exists_after(&mut harness, 1, "k"));
    assert_eq!(harness.run(0, renew()), OpResult::Renew { ttls_ms: vec![0] });
}

#[test]
fn leader_changes_neither_shorten_nor_restart_ttls() {
    let mut harness = Harness::new();
    let lease = grant(&mut harness);
    harness.run(0, expiring("leased", KeyLifetime::Lease(lease)));
    harness.run(0, expiring("timed", KeyLifetime::Ttl(1_000)));
    for elapsed_ms in [500, 500, 499] {
        harness.lead();
        assert!(exists_after(&mut harness, elapsed_ms, "leased") && exists_after(&mut harness, 0, "timed"));
    }
    harness.lead();
    assert!(!exists_after(&mut harness, 1, "leased"), "LEASE-2");
    assert!(!exists_after(&mut harness, 0, "timed"));
}

#[test]
fn lease_is_invalid_while_its_keys_are_removed_in_batches() {
    for is_revoked in [false, true] {
        let mut harness = Harness::new();
        let lease = grant(&mut harness);
        let leased = |number: usize| expiring(format!("a/{number:04}"), KeyLifetime::Lease(lease));
        harness.propose(0, Txn { success: (0..KEYS_PER_ENTRY_MAX).map(leased).collect(), ..Txn::default() });
        harness.propose(0, expiring("last", KeyLifetime::Lease(lease)));
        let first =
            if is_revoked { harness.run(0, Op::Revoke { lease }) } else { harness.run(LIFETIME_MS, Op::ExpireDue) };
        assert_eq!(first, OpResult::Expire { more: true });
        let renewed = harness.run(0, Op::Renew { leases: vec![lease] });
        assert_eq!(renewed, OpResult::Renew { ttls_ms: vec![0] }, "LEASE-3");
        assert_eq!(harness.propose(0, leased(0)), Outcome::LeaseUnknown { lease }, "LEASE-3");
        harness.apply_pending();
        check(&harness);
        let before = harness.model.revision;
        assert!(!exists_after(&mut harness, 0, "last"));
        check(&harness);
        let query = changes::query(before, vec![steps::prefix_range("")], None);
        let page = changes::page(&harness, &query, 1 << 20).unwrap();
        let kinds: Vec<_> = page.changes.iter().map(|it| it.kind).collect();
        assert_eq!(kinds, [ChangeKind { is_deletion: true, is_expiry: !is_revoked }]);
    }
}

#[test]
fn from_level_5_a_lease_that_does_not_fit_waits_for_the_next_entry() {
    // The second lease needs three writes, one of which is a put.
    let cases: [(u32, usize, &[&str]); 3] =
        [(PARTITION_LEVEL, 2, &["target", "y"]), (SCALE_LEVEL, 2, &["x", "y"]), (SCALE_LEVEL, 3, &["target"])];
    for (level, room, left) in cases {
        let mut harness = Harness::new();
        harness.raise(level);
        let mut run = |elapsed_ms, op| match harness.run_unmodelled(elapsed_ms, None, op) {
            Outcome::Done(done) => done.revision.0,
            other => panic!("{other:?}"),
        };
        let [large, small] = [(); 2].map(|()| KeyLifetime::Lease(run(0, Op::Grant { ttl_ms: 1_000 })));
        for number in room..KEYS_PER_ENTRY_MAX {
            run(0, expiring(format!("a/{number}"), large));
        }
        let on_expiry = Some(Box::new(OnExpiry { key: "target".into(), value: ExpiryValue::Own }));
        run(0, Op::PutExpiring { key: "x".into(), value: "v".into(), lifetime: small, on_expiry });
        run(0, expiring("y", small));
        run(LIFETIME_MS, Op::ExpireDue);
        let keys = |harness: &Harness| {
            Vec::from_iter(read_all(&harness.store, None).unwrap().items.into_iter().map(|item| item.key))
        };
        assert_eq!(keys(&harness), left, "level {level}");
        harness.run_unmodelled(0, None, Op::ExpireDue);
        assert_eq!(keys(&harness), ["target"]);
    }
}

#[test]
fn taken_key_is_put_back_on_expiry() {
    let mut harness = Harness::new();
    harness.run(0, put(b"q/1", b"job"));
    let (start, end) = steps::prefix_range("q/");
    let to = Some(Move { prefix: "a/".into(), lifetime: Some(KeyLifetime::Ttl(1_000)), puts_back: true });
    harness.run(0, Op::Take(Box::new(Take { start, end, order: Order::Oldest, to })));
    assert!(exists_after(&mut harness, LIFETIME_MS - 1, "a/1") && !exists_after(&mut harness, 0, "q/1"));
    assert!(!exists_after(&mut harness, 1, "a/1"));
    assert_eq!(get(&harness.store, b"q/1", None), Some(("job".into(), 1)));
}

#[test]
fn conflicting_on_expiry_writes_do_not_delay_other_keys() {
    let mut harness = Harness::new();
    for key in ["a", "b"] {
        let on_expiry = Some(Box::new(OnExpiry { key: "last".into(), value: ExpiryValue::Own }));
        harness.run(
            0,
            Op::PutExpiring { key: key.into(), value: key.into(), lifetime: KeyLifetime::Ttl(1_000), on_expiry },
        );
    }
    harness.run(0, expiring("c", KeyLifetime::Ttl(1_000)));
    assert!(!exists_after(&mut harness, LIFETIME_MS, "c") && !exists_after(&mut harness, 0, "b"));
    assert_eq!(get(&harness.store, b"last", None), Some(("a".into(), 1)));
}

/// TXN-1: before it is rolled back, the transaction replaces the only TTL with a later one.
#[test]
fn rejected_transaction_leaves_a_ttl_unchanged() {
    let mut harness = Harness::new();
    harness.run(0, expiring("k", KeyLifetime::Ttl(1_000)));
    let success = vec![expiring("k", KeyLifetime::Ttl(9_000)), expiring("other", KeyLifetime::Lease(1))];
    let rejected = harness.propose(0, Txn { success, ..Txn::default() });
    assert_eq!(rejected, Outcome::LeaseUnknown { lease: 1 });
    assert!(!exists_after(&mut harness, LIFETIME_MS, "k"));
}

#[test]
fn lease_7_a_key_that_leaves_or_enters_the_queue_of_a_lock_gets_a_new_token() {
    let mut harness = Harness::new();
    harness.raise(PARTITION_LEVEL);
    let lease = grant(&mut harness);
    let key = format!("job/{lease}");
    let mut token = |op| {
        harness.run_unmodelled(0, None, op);
        let Outcome::Done(mut read) = harness.run_unmodelled(0, None, Op::Get { key: key.clone().into() }) else {
            panic!()
        };
        let Some(OpResult::Get { item: Some(item) }) = read.results.pop() else { panic!("{read:?}") };
        item.create_revision
    };
    let held = token(expiring(key.clone(), KeyLifetime::Lease(lease)));
    assert_eq!(token(expiring(key.clone(), KeyLifetime::Lease(lease))), held);
    let overwritten = token(put(key.as_bytes(), b"v"));
    assert!(overwritten > held, "LEASE-7");
    assert_eq!(token(expiring(key.clone(), KeyLifetime::Ttl(1_000))), overwritten);
    assert!(token(expiring(key.clone(), KeyLifetime::Lease(lease))) > overwritten, "LEASE-7");
}

#[test]
fn lease_tests_detect_planted_faults() {
    assert_detects(Fault::RenewalsIgnored, late_renewal_succeeds_if_logged_before_the_expiry);
    assert_detects(Fault::LeasesBeginAnew, leader_changes_neither_shorten_nor_restart_ttls);
    assert_detects(Fault::LockTokensKept, lease_7_a_key_that_leaves_or_enters_the_queue_of_a_lock_gets_a_new_token);
    assert_detects(Fault::EndingRenewed, lease_is_invalid_while_its_keys_are_removed_in_batches);
}
