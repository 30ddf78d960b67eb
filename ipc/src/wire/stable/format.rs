//! Tests the exact encoding of commands and outcomes, which are stored in logs and snapshots and sent between nodes.
//! Every version since 5eb6252 reads and writes these bytes.

use super::command::{
    Cause, Command, Compare, CompareOp, CompareTarget, IdempotencyKey, Item, Move, Op, OpResult, Order, Outcome, Rules,
    SessionRef, Stamp, Take, Txn, TxnResult,
};
use super::expiry::{Expiry, ExpiryValue, KeyLifetime, OnExpiry};
use super::forwarded::{Query, ReadError, Sorted};
use super::partition::{PartitionAction, Split};
use super::restore::{Record, RestoreStep};
use crate::testing::hex;
use crate::wire::{GroupId, NodeId, RandomId, Revision, decode, encode};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt::Debug;

/// Asserts that each message encodes to the given hexadecimal bytes and decodes from them.
fn assert_encodings<T: Serialize + for<'a> Deserialize<'a> + Debug + PartialEq>(cases: Vec<(T, &str)>) {
    for (message, bytes) in cases {
        let bytes = hex(bytes);
        assert_eq!(encode(&message), bytes, "{message:?}");
        assert_eq!(decode::<T>(&bytes).expect("the expected bytes should decode"), message);
    }
}

fn letter(letter: &'static str) -> Bytes {
    Bytes::from_static(letter.as_bytes())
}

#[test]
fn commands() {
    let rules =
        Rules { quota_bytes: 1, idempotency_keys_max: 2, idempotency_ttl_ms: 3, session_ttl_ms: 4, history_ms: 300 };
    let lead = |cause| Command::Lead { node: NodeId(3), cause, rules: rules.clone() };
    let write = |idempotency, txn| Command::Write {
        origin: SessionRef { session: RandomId(300), sequence: 5, low_water: 4 },
        epoch: 1,
        idempotency,
        txn,
    };
    let key = || letter("k");
    let compare = |target, op| Compare { key: key(), target, op };
    let txn = Txn {
        compare: vec![
            compare(CompareTarget::Value(letter("v")), CompareOp::Equal),
            compare(CompareTarget::Version(1), CompareOp::NotEqual),
            compare(CompareTarget::CreateRevision(2), CompareOp::Less),
            compare(CompareTarget::ModRevision(3), CompareOp::Greater),
        ],
        success: vec![Op::Put { key: key(), value: letter("v") }, Op::Delete { key: key() }],
        failure: vec![Op::Get { key: key() }, Op::Range { start: letter("a"), end: letter("b"), limit: 300 }],
    };
    let idempotency_key = IdempotencyKey { key: "i".into(), fingerprint: 300 };
    assert_encodings(vec![
        (Command::OpenSession { session: RandomId(300), node: NodeId(3) }, "00ac0203"),
        (write(None, Txn::default()), "01ac0205040100000000"),
        (
            write(Some(idempotency_key), txn),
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
        (
            Command::WriteBy {
                origin: SessionRef { session: RandomId(1), sequence: 2, low_water: 1 },
                epoch: 1,
                idempotency: None,
                txn: Txn::default(),
                by: "al".into(),
            },
            "08010201010000000002616c",
        ),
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
        expiry: None,
        by: String::new(),
    };
    let results = vec![
        OpResult::Put,
        OpResult::Delete { deleted: true },
        OpResult::Get { item: Some(item()) },
        OpResult::Range { items: vec![item()], more: true },
    ];
    let result = TxnResult { succeeded: true, revision: Revision(300), results };
    assert_encodings(vec![
        (Outcome::Done(result), "0001ac02040001010201016b017601ac02020301016b017601ac020201"),
        (Outcome::SessionOpen, "01"),
        (Outcome::Ticked, "02"),
        (Outcome::SessionUnknown, "03"),
        (Outcome::BelowLowWater, "04"),
        (Outcome::IdempotencyKeyReused, "05"),
        (Outcome::IdempotencyKeysExhausted, "06"),
        (Outcome::WrongEpoch { epoch: 2 }, "0702"),
        (Outcome::QuotaExceeded, "08"),
        (Outcome::Invalid { message: "m".into() }, "09016d"),
        (Outcome::Unsupported, "0a"),
        (Outcome::Led, "0b"),
        // 0.2.0
        (Outcome::Raised { level: 1 }, "0c01"),
        (Outcome::Sealed { size: 5 }, "0d05"),
        // Level 3
        (Outcome::LeaseUnknown { lease: 5 }, "0e05"),
        (Outcome::Restoring, "0f"),
        (Outcome::NotEmpty, "10"),
        (Outcome::NeedsTicket { above: Revision(5) }, "11 05"),
    ]);
}

fn item(expiry: Option<Expiry>) -> Item {
    Item {
        key: letter("k"),
        value: letter("v"),
        create_revision: Revision(1),
        mod_revision: Revision(3),
        version: 2,
        expiry: expiry.map(Box::new),
        by: String::new(),
    }
}

#[test]
fn version_0_marks_an_item_with_expiry_and_user() {
    let expiry =
        |value| Expiry { lease: 4, due_ms: 5, unix_ms: 6, on_expiry: Some(OnExpiry { key: letter("t"), value }) };
    assert_encodings(vec![
        (item(None), "016b 0176 01 03 02"),
        (item(Some(Expiry::default())), "016b 0176 01 03 00 02 01 000000 00 00"),
        (item(Some(expiry(ExpiryValue::Own))), "016b 0176 01 03 00 02 01 040506 01 0174 00 00"),
        (item(Some(expiry(ExpiryValue::Given(letter("w"))))), "016b 0176 01 03 00 02 01 040506 01 0174 01 0177 00"),
        (item(Some(expiry(ExpiryValue::PutBack))), "016b 0176 01 03 00 02 01 040506 01 0174 02 00"),
        (Item { by: "a".into(), ..item(None) }, "016b 0176 01 03 00 02 00 0161"),
        (Item { version: 0, ..item(None) }, "016b 0176 01 03 00 00 00 00"),
    ]);
}

#[test]
fn operations_of_level_3() {
    assert_encodings(vec![
        (CompareOp::EqualOrAbsent, "04"),
        (CompareOp::NotEqualOrAbsent, "05"),
        (CompareOp::LessOrAbsent, "06"),
        (CompareOp::GreaterOrAbsent, "07"),
    ]);
    assert_encodings(vec![
        (Order::Key, "00"),
        (Order::KeyDescending, "01"),
        (Order::Newest, "02"),
        (Order::Oldest, "03"),
    ]);
    let (start, end, order) = (|| letter("a"), || letter("b"), Order::Newest);
    let put = |lifetime, on_expiry| Op::PutExpiring { key: letter("k"), value: letter("v"), lifetime, on_expiry };
    let then = Box::new(OnExpiry { key: letter("t"), value: ExpiryValue::Own });
    let take = |to| Op::Take(Box::new(Take { start: start(), end: end(), order, to }));
    let to = Move { prefix: letter("p"), lifetime: Some(KeyLifetime::Ttl(5)), puts_back: true };
    let records = vec![
        Record::Item(item(None)),
        Record::Lease { id: 4, ttl_ms: 5, remaining_ms: 6, by: String::new() },
        Record::IdempotencyKey { key: "i".into(), fingerprint: 7, outcome: letter("o") },
        Record::Retention { prefix: letter("p"), history_ms: 8 },
    ];
    let step = RestoreStep { backup: 300, above_unix_ms: 2, first: 3, records, is_last: true };
    assert_encodings(vec![
        (put(KeyLifetime::Ttl(300), None), "04 016b 0176 00 ac02 00"),
        (put(KeyLifetime::Lease(5), Some(then)), "04 016b 0176 01 05 01 0174 00"),
        (Op::Sorted { start: start(), end: end(), limit: 5, order }, "05 0161 0162 05 02"),
        (Op::Count { start: start(), end: end() }, "06 0161 0162"),
        (Op::DeleteRange { start: start(), end: end(), in_parts: true }, "07 0161 0162 01"),
        (take(None), "08 0161 0162 02 00"),
        (take(Some(to)), "08 0161 0162 02 01 0170 01 00 05 01"),
        (Op::Grant { ttl_ms: 300 }, "09 ac02"),
        (Op::Renew { leases: vec![4, 5] }, "0a 02 04 05"),
        (Op::Revoke { lease: 5 }, "0b 05"),
        (Op::ExpireDue, "0c"),
        (Op::Retain { prefix: letter("p"), history_ms: 5 }, "0d 0170 05"),
        (
            Op::Restore(Box::new(step)),
            "0e ac02 02 03 04  00 016b 0176 01 03 02  01 04 05 06 00  02 0169 07 016f  03 0170 08  01",
        ),
        (Op::AbandonRestore, "0f"),
    ]);
}

#[test]
fn results_of_level_3() {
    let next = || Some(letter("n"));
    assert_encodings(vec![
        (OpResult::Count { count: 300 }, "04 ac02"),
        (OpResult::DeleteRange { deleted: 2, next: next() }, "05 02 01 016e"),
        (OpResult::Take { item: Some(item(None)), moved_to: next() }, "06 01 016b 0176 01 03 02 01 016e"),
        (OpResult::Done, "07"),
        (OpResult::Renew { ttls_ms: vec![5, 0] }, "08 02 05 00"),
        (OpResult::Expire { more: true }, "09 01"),
        (OpResult::Restore { records: 5, is_complete: true }, "0a 05 01"),
    ]);
}

#[test]
fn reads_of_level_3() {
    let sorted = Sorted {
        start: letter("a"),
        end: letter("b"),
        limit: 4,
        max_bytes: 5,
        revision: Some(Revision(6)),
        keys_only: true,
        order: Order::Oldest,
        after: Some((Revision(7), letter("k"))),
    };
    assert_encodings(vec![(Query::Sorted(Box::new(sorted)), "03 0161 0162 04 05 0106 01 03 01 07 016b")]);
    assert_encodings(vec![(ReadError::Restoring, "07"), (ReadError::TooLargeToSort { keys: 4, bytes: 5 }, "08 04 05")]);
}

#[test]
fn commands_and_operations_of_level_4() {
    let (child, group) = (GroupId(300), GroupId(2));
    let split = Split { at: letter("m"), child, members: letter("x") };
    let write = Command::WriteAfter {
        origin: SessionRef { session: RandomId(1), sequence: 2, low_water: 1 },
        epoch: 3,
        idempotency: None,
        txn: Txn::default(),
        by: "al".into(),
        after: Revision(5),
    };
    assert_encodings(vec![
        (Command::BeginSplit(Box::new(split)), "09 016d ac02 0178"),
        (Command::EndSplit { child }, "0a ac02"),
        (Command::Sweep, "0b"),
        (Command::Advance { to: Revision(5) }, "0c 05"),
        (write, "0d 010201 03 00 000000 02616c 05"),
    ]);
    assert_encodings(vec![
        (Op::AdoptLease { lease: 5 }, "10 05"),
        (Op::ExpireLeases { leases: vec![4, 5] }, "11 02 04 05"),
    ]);
    assert_encodings(vec![
        (PartitionAction::Split { at: letter("m") }, "00 016d"),
        (PartitionAction::Move { group, from: "a".into(), to: "b".into() }, "01 02 0161 0162"),
        (PartitionAction::Lead { group, node: "a".into() }, "02 02 0161"),
        (PartitionAction::Unpin { group }, "03 02"),
        (PartitionAction::Recover { group, lost: vec!["a".into()] }, "04 02 01 0161"),
        (PartitionAction::Place { group, nodes: vec!["a".into()], pin: true }, "05 02 01 0161 01"),
        (PartitionAction::CreateEtcd, "06"),
    ]);
}

#[test]
fn shared_leases() {
    use super::local_query::{LocalQueryKind, LocalQueryResponse};
    use super::shared_lease::{ClosedKeys, Ending, LeaseStep, SharedLease};
    let range = (letter("a"), letter("b"));
    assert_encodings(vec![(Op::SharedLease(Box::new(LeaseStep::Close { leases: vec![4] })), "13 02 01 04")]);
    assert_encodings(vec![
        (LeaseStep::Share { lease: 4, range: range.clone() }, "00 04 0161 0162"),
        (LeaseStep::Adopt { lease: 4, shared_at: Revision(5) }, "01 04 05"),
        (LeaseStep::Release { leases: vec![4] }, "03 0104"),
        (LeaseStep::Narrow { leases: vec![4], range: range.clone(), released_at: Revision(5) }, "04 0104 0161 0162 05"),
    ]);
    let closed = ClosedKeys { items: Vec::new(), unlisted_from: Some(3), ended: vec![(4, Revision(5))] };
    assert_encodings(vec![
        (OpResult::LeasesReleased { leases: vec![4] }, "0c 0104"),
        (OpResult::LeasesClosed(Box::new(closed)), "0d 00 0103 01 04 05"),
    ]);
    assert_encodings(vec![(Ending::Expired, "00"), (Ending::RevokedBy("u".into()), "01 0175")]);
    assert_encodings(vec![
        (LocalQueryKind::SharedLease { id: 4 }, "0f 04"),
        (LocalQueryKind::EndingLeases { from: 4 }, "10 04"),
    ]);
    let lease = SharedLease { id: 4, first_end: letter("a"), adopters: vec![range], ending: Some(Ending::Expired) };
    assert_encodings(vec![(LocalQueryResponse::SharedLeases(vec![lease]), "0e 01 04 0161 01 0161 0162 0100")]);
}

#[test]
fn the_query_for_a_used_group() {
    use super::local_query::{LocalQueryKind, LocalQueryResponse};
    assert_encodings(vec![(LocalQueryKind::IsUsed, "11")]);
    assert_encodings(vec![(LocalQueryResponse::IsUsed(true), "0f 01")]);
}

#[test]
fn the_groups_in_which_something_can_expire() {
    use super::local_query::{Expiries, LocalQueryResponse};
    let expiries = Expiries { groups: Vec::new(), idempotency_ms: vec![(GroupId(2), 7)] };
    assert_encodings(vec![(LocalQueryResponse::Expiries(expiries), "10 00 01 02 07")]);
}

#[test]
fn etcd_requests_and_results() {
    use super::etcd::*;
    let span = Span { start: letter("a"), end: letter("b") };
    let restriction = Some(Restriction { user: "u".into(), prefixes: vec![letter("p")] });
    let step = RestoreStep { backup: 1, above_unix_ms: 0, first: 2, records: vec![], is_last: true };
    assert_encodings(vec![(Op::Etcd(Box::new(EtcdRequest::Compact(Revision(5)))), "12 04 05")]);
    assert_encodings(vec![
        (EtcdRequest::Steps { steps: vec![Step::Skip(3)], restriction }, "00 01 0103 01 0175 01 0170"),
        (EtcdRequest::Grant { lease: 4, ttl_ms: 5 }, "01 04 05"),
        (EtcdRequest::Renew(vec![(4, None)]), "02 01 04 00"),
        (EtcdRequest::Revoke { lease: 4, restriction: None }, "03 04 00"),
        (EtcdRequest::Restore { step, revision: Revision(6) }, "05 01 00 02 00 01 06"),
    ]);
    let condition = Condition { span: span.clone(), operand: Operand::Lease(-1), accepts: [true, false, false] };
    let selection = Box::new(Selection {
        span: span.clone(),
        candidates: 9,
        created: (1, 2),
        modified: (3, 4),
        sort: SortBy::Value,
        is_descending: true,
        limit: 7,
        keys_only: false,
    });
    assert_encodings(vec![
        (Step::If { conditions: vec![condition], skip: 2 }, "00 01 0161 0162 0401 010000 02"),
        (Step::Range(selection.clone()), "02 0161 0162 09 0204 0608 04 01 07 00"),
        (Step::Put { key: letter("k"), value: Some(letter("v")), lease: None, previous: true }, "03 016b 010176 00 01"),
        (Step::Delete { span: span.clone(), previous: true }, "04 0161 0162 01"),
        (Step::Historical { selection, revision: Ok(Revision(5)) }, "05 0161 0162 09 0204 0608 04 01 07 00 0005"),
    ]);
    assert_encodings(vec![(
        [Operand::Version(1), Operand::Created(1), Operand::Modified(1), Operand::Value(letter("v"))],
        "0002 0102 0202 030176",
    )]);
    assert_encodings(vec![([SortBy::Key, SortBy::Version, SortBy::Created, SortBy::Modified], "00 01 02 03")]);
    let keys = StepResult::Keys(Selected { items: vec![], count: 3, more: true });
    assert_encodings(vec![(OpResult::Etcd(EtcdResult::Done), "0b 02")]);
    assert_encodings(vec![
        (EtcdResult::Rejected(Rejection::TooLarge), "00 07"),
        (EtcdResult::Steps(vec![(0, StepResult::If(true)), (2, keys)]), "01 02 00 0001 02 01 00 03 01"),
        (EtcdResult::Renewed(vec![Ok(5), Err(Rejection::LeaseNotFound)]), "03 02 0005 0102"),
        (EtcdResult::Revoked { more: true }, "04 01"),
    ]);
    use Rejection::*;
    assert_encodings(vec![(
        [KeyNotFound, DuplicateKey, LeaseExists, LeaseForbidden, Compacted, FutureRevision],
        "00 01 03 04 05 06",
    )]);
    use super::local_query::{LocalQueryKind, LocalQueryResponse};
    let query = PageQuery { span, revision: Some(Revision(5)), limit: 6, keys_only: true, counts: false };
    assert_encodings(vec![(LocalQueryKind::EtcdPage(query.clone()), "0c 0161 0162 0105 06 01 00")]);
    let page = Page { items: vec![], count: 3, next: Some(letter("k")), newest: Revision(5), applied_index: 6 };
    assert_encodings(vec![(LocalQueryResponse::EtcdPage(page.clone()), "0b 00 03 01016b 05 06")]);

    // Format level 5.
    assert_encodings(vec![
        (EtcdRequest::RevokeWithin { lease: 4, restriction: None, history_bytes_max: 5 }, "06 04 00 05"),
        (EtcdRequest::ExpireWithin { history_bytes_max: 5 }, "07 05"),
        (EtcdRequest::ExpireWithinShare { history_bytes_max: 5 }, "08 05"),
    ]);
    assert_eq!([4096, 4097].map(|value_bytes| history_bytes(b"k", value_bytes)), [4420, 648]);
    assert_encodings(vec![(StepResult::Deferred { changed: 300 }, "02 ac02")]);
    let scan = ScanQuery { page: query, keys: vec![letter("k")], bytes_max: 7, is_continued: true };
    assert_encodings(vec![
        (LocalQueryKind::EtcdScan(scan), "0d 0161 0162 0105 06 01 00 01016b 07 01"),
        (LocalQueryKind::Lease { id: 9 }, "0e 09"),
    ]);
    let lease = super::local_query::LeaseStatus { id: 9, ttl_ms: 8, unix_ms: 7, by: "u".into() };
    assert_encodings(vec![
        (LocalQueryResponse::EtcdScan(ScanPage { page, value_bytes: vec![4] }), "0c 00 03 01016b 05 06 0104"),
        (LocalQueryResponse::Lease(Some((lease, 6))), "0d 01 09 08 07 0175 06"),
        (LocalQueryResponse::Lease(None), "0d 00"),
    ]);
}

#[test]
fn imports_of_level_5() {
    use super::etcd::{EtcdRequest, EtcdResult};
    use super::restore::{Record, Replacement, Update};
    assert_encodings(vec![(Op::Replace(Box::new(Replacement { backup: 3, deletes_data: true })), "14 03 01")]);
    assert_encodings(vec![(
        Op::CopyRetention { prefixes: vec![(letter("p"), 5)], as_of: Revision(3) },
        "15 01 0170 05 03",
    )]);
    let lease = Record::Lease { id: 4, ttl_ms: 5, remaining_ms: 2, by: String::new() };
    let updates = vec![Update::Put(lease), Update::DeleteKey(letter("k")), Update::DeleteLease(4)];
    let (revision, last_keys) = (Revision(6), Some(vec![letter("k")]));
    assert_encodings(vec![
        (
            EtcdRequest::UpdateImport { backup: 3, first: 2, updates, revision },
            "09 03 02 03  00 01 04 05 02 00  01 016b  02 04  06",
        ),
        (EtcdRequest::FinishRestore { backup: 3, records: 2, revision, last_keys }, "0a 03 02 06 01 01 016b"),
        (EtcdRequest::PackedSteps { steps: letter("s"), restriction: None }, "0b 0173 00"),
    ]);
    assert_encodings(vec![(EtcdResult::PackedSteps(vec![(2, super::etcd::StepResult::If(true))]), "06 01 02 0001")]);
    let imported = EtcdResult::Imported { keys: 2, leases: 1, checksum: [7; 16] };
    assert_encodings(vec![(imported, "05 02 01 07070707 07070707 07070707 07070707")]);
}

#[test]
fn transactions_across_partitions() {
    use super::command::{as_commits, encode_command};
    use super::two_phase::{Branch, Commit, Held, Hold, HoldSeries, Member, Piece, Round, TxnId};
    let (origin, id) = (SessionRef { session: RandomId(3), sequence: 5, low_water: 4 }, TxnId(RandomId(9)));
    let result = Some(TxnResult { succeeded: true, revision: Revision(6), results: vec![OpResult::Put] });
    let hold = Hold {
        origin,
        id,
        part: Op::Get { key: letter("k") }.into(),
        by: "u".into(),
        idempotency: Some(IdempotencyKey { key: "i".into(), fingerprint: 7 }),
        result: result.clone(),
        replaces: true,
        exclusive: false,
        waits: true,
        is_expiry: false,
        ignores_quota: true,
        ends_leases: vec![4],
        closed_leases: vec![5],
        times_late: 2,
        piece: Some(Piece { bytes: letter("p"), is_last: true }),
    };
    let (participants, writers) = (vec![GroupId(2), GroupId(1)], vec![GroupId(1)]);
    let commit = Commit { origin, id, succeeded: true, participants, writers, deadline: Revision(8), result };
    let [home, other] = [0, 1].map(|at| Box::new(commit.decisions(Revision(7)).nth(at).unwrap().1));
    let round = Round { commits: vec![commit.clone()], delivered: vec![(GroupId(2), Revision(3))] };
    assert_eq!(as_commits(&encode_command(&Command::Commit(Box::new(commit.clone())))), Some(vec![commit.clone()]));
    let with_next = |id| vec![commit.clone(), Commit { id, ..commit.clone() }];
    let as_series = |commits| as_commits(&encode_command(&Command::CommitSeries(commits)));
    assert_eq!(
        [with_next(id.plus(1)), with_next(id), Vec::new()].map(as_series),
        [Some(with_next(id.plus(1))), None, None]
    );
    assert_eq!(id.plus(2), TxnId(RandomId(2 << 96 | 9)));
    let members = vec![Member::default(), Member { holds: vec![hold.clone()], succeeded: Some(false) }];
    assert_encodings(vec![
        (
            Command::HoldSeries(Box::new(HoldSeries { origin, id, members })),
            "13 030504 09 02 0000 01 030504 09 00 0102016b 00 0175 01016907 0101060100 01 00 01 00 01 0104 0105 02 \
             01017001 0100",
        ),
        (Command::CommitSeries(vec![commit.clone()]), "14 01 030504 09 01 020201 0101 08 0101060100"),
    ]);
    assert_encodings(vec![
        (
            Command::Hold(Box::new(hold)),
            "0e 030504 09 00 0102016b 00 0175 01016907 0101060100 01 00 01 00 01 0104 0105 02 01017001",
        ),
        (Command::Release { id }, "0f 09"),
        (Command::Commit(Box::new(commit)), "10 030504 09 01 020201 0101 08 0101060100"),
        (Command::Round(Box::new(round)), "11 01 030504 09 01 020201 0101 08 0101060100 01 0203"),
        (Command::Finish { decision: home, after: Revision(2) }, "12 07 09 01 0101 0101060100 02"),
        (Command::Finish { decision: other, after: Revision(0) }, "12 07 09 01 0101 00 00"),
    ]);
    let held =
        |success, failure| Outcome::Held(Box::new(Held { deadline: Revision(8), succeeded: true, success, failure }));
    assert_encodings(vec![
        (Outcome::Blocked { key: letter("k") }, "12 016b"),
        (held(Branch::Done(vec![OpResult::Put]), Branch::Omitted), "13 08 01 000100 01"),
        (held(Branch::Cut(vec![OpResult::Put]), Branch::Omitted), "13 08 01 060100 01"),
        (held(Branch::Impossible, Branch::QuotaExceeded), "13 08 01 02 03"),
        (held(Branch::LeaseUnknown(4), Branch::Invalid("m".into())), "13 08 01 0404 05016d"),
        (Outcome::Committed { revision: Revision(7) }, "14 07"),
        (Outcome::Aborted, "15"),
        (Outcome::Round(vec![letter("a")]), "16 01 0161"),
        (Outcome::SeriesHeld(vec![Vec::new(), vec![letter("a")]]), "17 02 00 01 0161"),
    ]);
    assert_encodings(vec![(OpResult::ExpiresElsewhere { items: Vec::new() }, "0e 00")]);
    assert_encodings(vec![(ReadError::Held, "09")]);
}

#[test]
fn commands_that_keep_the_records() {
    use super::command::{encode_command, keeps_records};
    let keeps = |command: Command| keeps_records(&Stamp::at(Revision(1)).prepend_to(&encode_command(&command)));
    assert!(keeps(Command::OpenSession { session: RandomId(3), node: NodeId(1) }));
    assert!(keeps(Command::Tick) && keeps(Command::Seal));
    assert!(keeps(Command::Advance { to: Revision(2) }) && keeps(Command::Round(Box::default())));
    let origin = SessionRef { session: RandomId(3), sequence: 5, low_water: 4 };
    assert!(!keeps(Command::Write { origin, epoch: 1, idempotency: None, txn: Op::Get { key: letter("k") }.into() }));
    assert!(!keeps(Command::Raise { level: 5 }) && !keeps_records(&[]));
}

#[test]
fn stamp_encoding() {
    let stamp = Stamp { revision: Revision(0x0102), elapsed_ms: 0x0304 };
    let stamped = stamp.prepend_to(&[9]);
    assert_eq!(stamped[..], hex("0201000000000000 04030000 09")[..]);
}
