//! BFT-19: tests of how guards treat the operations of format level 3.

use super::*;
use crate::bft::validation::{ValidationError, guards, signed_write};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Compare, CompareOp, CompareTarget, Item, Move, Order, Take};
use mareedb_ipc::wire::stable::expiry::{Expiry, ExpiryValue, KeyLifetime, OnExpiry};
use mareedb_ipc::wire::stable::restore::{Record, RestoreStep};

const GUARD: u64 = 20;

/// Returns the reason why `op` is rejected in either branch while `bank/` is guarded, or an empty string if it is
/// allowed.
fn rejection(op: &Op, signer: Option<u64>) -> String {
    let mut config = Chain::new(7).config;
    config.guards.insert("bank/".into(), vec![public_key(GUARD)]);
    let on_failure = Txn { failure: vec![op.clone()], ..Txn::default() };
    let [first, second] = [op.clone().into(), on_failure].map(|txn| {
        match guards::check(&config, &txn, signer.map(public_key).as_ref()) {
            Ok(()) => String::new(),
            Err(ValidationError::Forbidden(reason)) => reason,
            Err(other) => panic!("{other:?}"),
        }
    });
    assert_eq!(first, second, "BFT-19: both branches must be checked");
    first
}

fn expiring(key: &'static str, life: KeyLifetime, on_expiry: Option<OnExpiry>) -> Op {
    Op::PutExpiring { key: key.into(), value: "v".into(), lifetime: life, on_expiry: on_expiry.map(Box::new) }
}

fn take(start: &'static str, end: &'static str, to: Option<&'static str>, puts_back: bool) -> Op {
    let to = to.map(|prefix| Move { prefix: prefix.into(), lifetime: Some(KeyLifetime::Ttl(100)), puts_back });
    Op::Take(Box::new(Take { start: start.into(), end: end.into(), order: Order::Key, to }))
}

fn restore(records: Vec<Record>) -> Op {
    Op::Restore(Box::new(RestoreStep { backup: 1, above_unix_ms: 0, first: 0, records, is_last: true }))
}

#[test]
fn operations_that_may_write_guarded_keys_need_a_signature() {
    let delete = |start: &'static str, end: &'static str| Op::DeleteRange {
        start: start.into(),
        end: end.into(),
        in_parts: false,
    };
    let retain = |prefix: &'static str| Op::Retain { prefix: prefix.into(), history_ms: 0 };
    let guarded = [
        expiring("bank/a", KeyLifetime::Ttl(100), None),
        delete("", ""),
        delete("a", "bank/\0"),
        delete("bank/x", "bank/y"),
        take("bank/", "bank0", None, false),
        take("q", "r", Some("bank/x"), false),
        take("q", "r", Some("ba"), false),
        retain("b"),
        retain("bank/x"),
        restore(Vec::new()),
    ];
    for op in &guarded {
        for signer in [None, Some(GUARD + 1)] {
            assert!(rejection(op, signer).contains("not signed by any of the guard's keys"), "BFT-19: {op:?}");
        }
    }
    let allowed = [
        expiring("banks", KeyLifetime::Lease(1), None),
        delete("", "bank/"),
        delete("bank0", ""),
        take("q", "r", Some("banks"), false),
        retain("banks"),
        Op::Count { start: "".into(), end: "".into() },
        Op::Revoke { lease: 1 },
        Op::ExpireDue,
    ];
    for op in &allowed {
        assert_eq!(rejection(op, None), "", "{op:?}");
    }
}

#[test]
fn a_guarded_key_may_have_a_ttl_and_no_lease() {
    let signed = |life| rejection(&expiring("bank/a", life, None), Some(GUARD));
    assert_eq!(signed(KeyLifetime::Ttl(100)), "");
    assert!(signed(KeyLifetime::Lease(1)).contains("cannot have a lease"), "BFT-19");
}

#[test]
fn put_on_expiry_is_rejected() {
    let on_expiry = Some(OnExpiry { key: "other".into(), value: ExpiryValue::Own });
    let expiry = Expiry { on_expiry: on_expiry.clone(), ..Expiry::default() };
    let item = Item {
        key: "k".into(),
        value: "v".into(),
        create_revision: Revision(1),
        mod_revision: Revision(1),
        version: 1,
        expiry: Some(Box::new(expiry)),
        by: String::new(),
    };
    for op in [
        expiring("k", KeyLifetime::Ttl(100), on_expiry),
        take("q", "r", Some("w"), true),
        restore(vec![Record::Item(item)]),
    ] {
        assert!(rejection(&op, Some(GUARD)).contains("on_expiry"), "BFT-19: {op:?}");
    }
}

#[test]
fn signed_text_covers_ttl_and_rejects_unsupported_operations() {
    let text = |txn: Txn| signed_write::text(CLUSTER, "once", &txn, NOW_MS).map(|text| text.as_bytes().to_vec());
    let ttl = [&b"St"[..], &8_u64.to_be_bytes(), &300_u64.to_be_bytes()].concat();
    assert_eq!(text(expiring("k", KeyLifetime::Ttl(300), None).into()), Some([text(put("k")).unwrap(), ttl].concat()));
    let on_expiry = Some(OnExpiry { key: "other".into(), value: ExpiryValue::Own });
    for op in [
        expiring("k", KeyLifetime::Lease(1), None),
        expiring("k", KeyLifetime::Ttl(300), on_expiry),
        take("q", "r", None, false),
        restore(Vec::new()),
    ] {
        assert_eq!(text(op.into()), None, "BFT-19");
    }
    let compare = vec![Compare { key: "k".into(), target: CompareTarget::Version(1), op: CompareOp::EqualOrAbsent }];
    assert_eq!(text(Txn { compare, ..put("k") }), None, "BFT-19");
}
