//! The bytes of commands and of their outcomes, which are in logs, in snapshots, and between nodes: every version since 5eb6252 writes and
//! reads them.

use super::command::{
    Cause, Command, Compare, CompareOp, CompareTarget, IdempotencyKey, Item, Op, OpResult, Outcome,
    Rules, SessionRef, Stamp, Txn, TxnResult,
};
use crate::testing::hex;
use crate::wire::{NodeId, RandomId, Revision, decode, encode};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt::Debug;

/// Written so, and read back from it.
fn are<T: Serialize + for<'a> Deserialize<'a> + Debug + PartialEq>(all: Vec<(T, &str)>) {
    for (message, bytes) in all {
        let bytes = hex(bytes);
        assert_eq!(encode(&message), bytes, "{message:?}");
        assert_eq!(decode::<T>(&bytes).expect("what was written"), message);
    }
}

fn letter(letter: &'static str) -> Bytes {
    Bytes::from_static(letter.as_bytes())
}

#[test]
fn commands() {
    let rules = Rules {
        quota_bytes: 1,
        idempotency_keys_max: 2,
        idempotency_ttl_ms: 3,
        session_ttl_ms: 4,
        history_ms: 300,
    };
    let lead = |cause| Command::Lead {
        node: NodeId(3),
        cause,
        rules: rules.clone(),
    };
    let write = |idempotency, txn| Command::Write {
        origin: SessionRef {
            session: RandomId(300),
            sequence: 5,
            low_water: 4,
        },
        epoch: 1,
        idempotency,
        txn,
    };
    let key = || letter("k");
    let compare = |target, op| Compare {
        key: key(),
        target,
        op,
    };
    let txn = Txn {
        compare: vec![
            compare(CompareTarget::Value(letter("v")), CompareOp::Equal),
            compare(CompareTarget::Version(1), CompareOp::NotEqual),
            compare(CompareTarget::CreateRevision(2), CompareOp::Less),
            compare(CompareTarget::ModRevision(3), CompareOp::Greater),
        ],
        success: vec![
            Op::Put {
                key: key(),
                value: letter("v"),
            },
            Op::Delete { key: key() },
        ],
        failure: vec![
            Op::Get { key: key() },
            Op::Range {
                start: letter("a"),
                end: letter("b"),
                limit: 300,
            },
        ],
    };
    let named = IdempotencyKey {
        key: "i".into(),
        fingerprint: 300,
    };
    are(vec![
        (
            Command::OpenSession {
                session: RandomId(300),
                node: NodeId(3),
            },
            "00ac0203",
        ),
        (write(None, Txn::default()), "01ac0205040100000000"),
        (
            write(Some(named), txn),
            "01ac02050401010169ac0204016b00017600016b010101016b020202016b0303030200016b017601016b0202016b0301610162ac02",
        ),
        (Command::Tick, "02"),
        (Command::Split { at: key() }, "03016b"),
        (lead(Cause::NoLeader), "04030001020304ac02"),
        (lead(Cause::Silence(NodeId(7))), "0403010701020304ac02"),
        (lead(Cause::Refused(NodeId(7))), "0403020701020304ac02"),
        (lead(Cause::HandOver(NodeId(7))), "0403030701020304ac02"),
        // 0.2.0
        (Command::Raise { level: 1 }, "0501"),
        (Command::Seal, "06"),
    ]);
}

#[test]
fn outcomes() {
    let item = || Item {
        key: letter("k"),
        value: letter("v"),
        create_revision: Revision(1),
        mod_revision: Revision(300),
        version: 2,
    };
    let results = vec![
        OpResult::Put,
        OpResult::Delete { deleted: true },
        OpResult::Get { item: Some(item()) },
        OpResult::Range {
            items: vec![item()],
            more: true,
        },
    ];
    let done = TxnResult {
        succeeded: true,
        revision: Revision(300),
        results,
    };
    are(vec![
        (
            Outcome::Done(done),
            "0001ac02040001010201016b017601ac02020301016b017601ac020201",
        ),
        (Outcome::SessionOpen, "01"),
        (Outcome::Ticked, "02"),
        (Outcome::SessionUnknown, "03"),
        (Outcome::BelowLowWater, "04"),
        (Outcome::IdempotencyKeyReused, "05"),
        (Outcome::IdempotencyKeysExhausted, "06"),
        (Outcome::WrongEpoch { epoch: 2 }, "0702"),
        (Outcome::QuotaExceeded, "08"),
        (
            Outcome::Invalid {
                message: "m".into(),
            },
            "09016d",
        ),
        (Outcome::Unsupported, "0a"),
        (Outcome::Led, "0b"),
        // 0.2.0
        (Outcome::Raised { level: 1 }, "0c01"),
        (Outcome::Sealed { size: 5 }, "0d05"),
    ]);
}

#[test]
fn a_stamp() {
    let stamp = Stamp {
        revision: Revision(0x0102),
        elapsed_ms: 0x0304,
    };
    let stamped = stamp.on(&[9]);
    assert_eq!(stamped[..], hex("0201000000000000 04030000 09")[..]);
}
