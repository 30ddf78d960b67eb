//! Tests that keys and leases expire when they are due, and never earlier.

use super::reference::KEYS_AT_ONCE;
use super::*;
use mareedb_ipc::wire::lasting::command::PARTITION_LEVEL;
use mareedb_ipc::wire::lasting::inquiry::LeaseStatus;

/// A TTL of 1,000 ms plus the grace period.
const LIFE_MS: u32 = 1_500;

/// Compares the store's leases and next expiry time with the model.
pub(super) fn check(rig: &Rig) {
    let (model, status) = (&rig.model, rig.status());
    assert_eq!((status.revision, status.clock_ms), (model.revision, model.clock_ms));
    let due_ms = model.due().first().map(|(at_ms, ..)| *at_ms);
    assert!(
        status.due_ms <= due_ms && status.due_ms.is_some() == due_ms.is_some(),
        "the next expiry check does not cover {due_ms:?}: {status:?}"
    );
    let living = model.leases.iter().filter(|(_, lease)| lease.ended.is_none());
    let living = living.map(|(id, lease)| LeaseStatus {
        id: *id,
        ttl_ms: lease.ttl_ms,
        unix_ms: lease.unix_ms,
        by: lease.by.clone(),
    });
    let (from, limit) = (0, u32::MAX);
    assert_eq!(
        rig.ask(Question::Leases { from, limit }, 1 << 20),
        Ok(Answer::Leases(living.collect())),
        "LEASE-1, LEASE-2"
    );
    for lease in model.leases.keys().copied() {
        let keys = Answer::LeaseKeys(model.keys_of(lease), false);
        assert_eq!(rig.ask(Question::LeaseKeys { lease, limit }, 1 << 20), Ok(keys));
        let Ok(Answer::LeaseItems(items, _)) = rig.ask(Question::LeaseItems { lease, from: Bytes::new() }, 1 << 20)
        else {
            panic!()
        };
        assert!(items.into_iter().map(|item| item.key).eq(model.keys_of(lease).into_iter().take(256)));
    }
}

pub(super) fn expiring(key: impl Into<Bytes>, life: Life) -> Op {
    Op::PutExpiring { key: key.into(), value: "v".into(), life, on_expiry: None }
}

fn grant(rig: &mut Rig) -> u64 {
    rig.run(0, Op::Grant { ttl_ms: 1_000 });
    rig.model.revision.0
}

/// Advances time, expires everything that is due, and returns whether `key` still exists.
fn outlives(rig: &mut Rig, elapsed_ms: u32, key: &str) -> bool {
    assert_eq!(rig.run(elapsed_ms, Op::EndDue), OpResult::End { more: false });
    get(&rig.store, key.as_bytes(), None).is_some()
}

#[test]
fn a_renewal_that_is_logged_before_the_end_counts_however_late_it_is() {
    let mut rig = Rig::new();
    let lease = grant(&mut rig);
    rig.run(0, expiring("k", Life::Lease(lease)));
    let renew = || Op::Renew { leases: vec![lease] };
    assert_eq!(rig.run(2 * LIFE_MS, renew()), OpResult::Renew { ttls_ms: vec![1_000] });
    assert!(outlives(&mut rig, LIFE_MS - 1, "k"), "LEASE-1");
    assert!(!outlives(&mut rig, 1, "k"));
    assert_eq!(rig.run(0, renew()), OpResult::Renew { ttls_ms: vec![0] });
}

#[test]
fn new_leaders_neither_hasten_an_end_nor_begin_it_anew() {
    let mut rig = Rig::new();
    let lease = grant(&mut rig);
    rig.run(0, expiring("leased", Life::Lease(lease)));
    rig.run(0, expiring("timed", Life::Ttl(1_000)));
    for elapsed_ms in [500, 500, 499] {
        rig.lead();
        assert!(outlives(&mut rig, elapsed_ms, "leased") && outlives(&mut rig, 0, "timed"));
    }
    rig.lead();
    assert!(!outlives(&mut rig, 1, "leased"), "LEASE-2");
    assert!(!outlives(&mut rig, 0, "timed"));
}

#[test]
fn a_lease_with_more_keys_than_an_entry_ends_is_over_at_once() {
    for is_revoked in [false, true] {
        let mut rig = Rig::new();
        let lease = grant(&mut rig);
        let leased = |number: usize| expiring(format!("a/{number:04}"), Life::Lease(lease));
        rig.propose(0, Txn { success: (0..KEYS_AT_ONCE).map(leased).collect(), ..Txn::default() });
        rig.propose(0, expiring("last", Life::Lease(lease)));
        let first = if is_revoked { rig.run(0, Op::Revoke { lease }) } else { rig.run(LIFE_MS, Op::EndDue) };
        assert_eq!(first, OpResult::End { more: true });
        let renewed = rig.run(0, Op::Renew { leases: vec![lease] });
        assert_eq!(renewed, OpResult::Renew { ttls_ms: vec![0] }, "LEASE-3");
        assert_eq!(rig.propose(0, leased(0)), Outcome::LeaseUnknown { lease }, "LEASE-3");
        rig.settle();
        check(&rig);
        let before = rig.model.revision;
        assert!(!outlives(&mut rig, 0, "last"));
        check(&rig);
        let question = changes::question(before, vec![steps::whole("")], None);
        let page = changes::page(&rig, &question, 1 << 20).unwrap();
        let kinds: Vec<_> = page.changes.iter().map(|it| it.kind).collect();
        assert_eq!(kinds, [ChangeKind { is_deletion: true, is_expiry: !is_revoked }]);
    }
}

#[test]
fn a_key_that_is_taken_comes_back_when_its_time_is_over() {
    let mut rig = Rig::new();
    rig.run(0, put(b"q/1", b"job"));
    let (start, end) = steps::whole("q/");
    let to = Some(Move { prefix: "a/".into(), life: Some(Life::Ttl(1_000)), puts_back: true });
    rig.run(0, Op::Take(Box::new(Take { start, end, order: Order::Oldest, to })));
    assert!(outlives(&mut rig, LIFE_MS - 1, "a/1") && !outlives(&mut rig, 0, "q/1"));
    assert!(!outlives(&mut rig, 1, "a/1"));
    assert_eq!(get(&rig.store, b"q/1", None), Some(("job".into(), 1)));
}

#[test]
fn keys_whose_ends_write_the_same_key_hold_up_no_others() {
    let mut rig = Rig::new();
    for key in ["a", "b"] {
        let on_expiry = Some(Box::new(OnExpiry { key: "last".into(), value: None }));
        rig.run(0, Op::PutExpiring { key: key.into(), value: key.into(), life: Life::Ttl(1_000), on_expiry });
    }
    rig.run(0, expiring("c", Life::Ttl(1_000)));
    assert!(!outlives(&mut rig, LIFE_MS, "c") && !outlives(&mut rig, 0, "b"));
    assert_eq!(get(&rig.store, b"last", None), Some(("a".into(), 1)));
}

/// TXN-1: before it is rolled back, the transaction replaces the only TTL with a later one.
#[test]
fn a_transaction_that_is_refused_leaves_a_ttl_as_it_was() {
    let mut rig = Rig::new();
    rig.run(0, expiring("k", Life::Ttl(1_000)));
    let success = vec![expiring("k", Life::Ttl(9_000)), expiring("other", Life::Lease(1))];
    let refused = rig.propose(0, Txn { success, ..Txn::default() });
    assert_eq!(refused, Outcome::LeaseUnknown { lease: 1 });
    assert!(!outlives(&mut rig, LIFE_MS, "k"));
}

#[test]
fn lease_7_a_key_that_leaves_or_enters_the_queue_of_a_lock_gets_a_new_token() {
    let mut rig = Rig::new();
    rig.raise(PARTITION_LEVEL);
    let lease = grant(&mut rig);
    let key = format!("job/{lease}");
    let mut token = |op| {
        rig.run_unmodelled(0, None, op);
        let Outcome::Done(mut read) = rig.run_unmodelled(0, None, Op::Get { key: key.clone().into() }) else {
            panic!()
        };
        let Some(OpResult::Get { item: Some(item) }) = read.results.pop() else { panic!("{read:?}") };
        item.create_revision
    };
    let held = token(expiring(key.clone(), Life::Lease(lease)));
    assert_eq!(token(expiring(key.clone(), Life::Lease(lease))), held);
    let overwritten = token(put(key.as_bytes(), b"v"));
    assert!(overwritten > held, "LEASE-7");
    assert_eq!(token(expiring(key.clone(), Life::Ttl(1_000))), overwritten);
    assert!(token(expiring(key.clone(), Life::Lease(lease))) > overwritten, "LEASE-7");
}

#[test]
fn the_tests_of_leases_find_what_is_planted() {
    finds(Failpoint::RenewalsIgnored, a_renewal_that_is_logged_before_the_end_counts_however_late_it_is);
    finds(Failpoint::LeasesBeginAnew, new_leaders_neither_hasten_an_end_nor_begin_it_anew);
    finds(Failpoint::LockTokensKept, lease_7_a_key_that_leaves_or_enters_the_queue_of_a_lock_gets_a_new_token);
    finds(Failpoint::EndingRenewed, a_lease_with_more_keys_than_an_entry_ends_is_over_at_once);
}
