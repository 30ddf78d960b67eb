//! Generates random entries, and random events between them.

use super::*;
use mareedb_ipc::wire::stable::command::LEVEL;

#[derive(Clone, Debug)]
pub(super) enum Action {
    Open(u128),
    Tick,
    Raise(u32),
    Blank,
    Membership(u8),
    /// A `Lead` command, in a new term or, after the leader has restarted, in the same term.
    Lead {
        rules: u8,
        restored: bool,
    },
    Write {
        session: u128,
        /// Selects the request number: 0 allocates a new one, and any other value is subtracted from the latest one.
        back: u64,
        /// How far the low-water mark lies below the request number.
        window: u64,
        idempotent: Option<(u8, bool)>,
        wrong_epoch: bool,
        txn: Txn,
    },
}

/// An event between entries, which must not change what is read.
#[derive(Clone, Debug)]
pub(super) enum Event {
    Nothing,
    Flush,
    Maintain,
    Crash,
    Copy,
    Merge,
    Pin,
    Unpin,
}

fn small_key() -> impl Strategy<Value = Bytes> {
    (0u8..6).prop_map(|number| Bytes::from(key(number)))
}

fn arb_op() -> impl Strategy<Value = Op> {
    // The longer values are large enough to be stored in a value file.
    let value = prop_oneof![
        4 => prop::collection::vec(any::<u8>(), 0..4),
        1 => prop::collection::vec(any::<u8>(), 16..20),
    ];
    prop_oneof![
        4 => (small_key(), value)
            .prop_map(|(key, value)| Op::Put { key, value: value.into() }),
        2 => small_key().prop_map(|key| Op::Delete { key }),
        1 => small_key().prop_map(|key| Op::Get { key }),
        1 => (small_key(), prop::option::of(small_key()), 0u32..4).prop_map(|(start, end, limit)| Op::Range {
            start, end: end.unwrap_or_default(), limit,
        }),
    ]
}

fn arb_compare() -> impl Strategy<Value = Compare> {
    let target = prop_oneof![
        prop::collection::vec(any::<u8>(), 0..2).prop_map(|value| CompareTarget::Value(value.into())),
        (0u64..3).prop_map(CompareTarget::Version),
        Just(CompareTarget::CreateRevision(0)),
        Just(CompareTarget::ModRevision(0)),
    ];
    let op =
        prop_oneof![Just(CompareOp::Equal), Just(CompareOp::NotEqual), Just(CompareOp::Less), Just(CompareOp::Greater)];
    (small_key(), target, op).prop_map(|(key, target, op)| Compare { key, target, op })
}

fn arb_txn() -> impl Strategy<Value = Txn> {
    (
        prop::collection::vec(arb_compare(), 0..2),
        prop::collection::vec(arb_op(), 0..5),
        prop::collection::vec(arb_op(), 0..3),
    )
        .prop_map(|(compare, success, failure)| Txn { compare, success, failure })
}

/// Generates an entry, the logged time that elapses before it, a wall-clock jump, and an event that follows it.
pub(super) fn arb_step() -> impl Strategy<Value = (Action, u32, i64, Event)> {
    let action = prop_oneof![
        2 => (0..SESSIONS).prop_map(Action::Open),
        1 => Just(Action::Tick),
        1 => (0..=LEVEL).prop_map(Action::Raise),
        1 => Just(Action::Blank),
        1 => any::<u8>().prop_map(Action::Membership),
        1 => (any::<u8>(), any::<bool>()).prop_map(|(rules, restored)| Action::Lead { rules, restored }),
        16 => (
            0..SESSIONS,
            prop_oneof![3 => Just(0u64), 1 => 1u64..6],
            0u64..4,
            prop::option::weighted(0.4, (0u8..8, prop::bool::weighted(0.2))),
            prop::bool::weighted(0.05),
            arb_txn(),
        )
            .prop_map(|(session, back, window, idempotent, wrong_epoch, txn)| Action::Write {
                session, back, window, idempotent, wrong_epoch, txn,
            }),
    ];
    let event = prop_oneof![
        6 => Just(Event::Nothing),
        2 => Just(Event::Flush),
        2 => Just(Event::Maintain),
        1 => Just(Event::Crash),
        1 => Just(Event::Copy),
        2 => Just(Event::Merge),
        1 => Just(Event::Pin),
        1 => Just(Event::Unpin),
    ];
    let ttl = u32::try_from(TTL_MS).unwrap();
    let advance = prop_oneof![4 => Just(0u32), 4 => 1u32..30, 1 => Just(ttl / 2), 1 => Just(ttl + 1)];
    let jump = prop_oneof![16 => Just(0i64), 1 => 1i64..100_000, 1 => -100_000i64..0];
    (action, advance, jump, event)
}
