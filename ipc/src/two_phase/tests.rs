//! Tests the coordinator against scripted partitions. The partitions begin at "", "m" and "t", and are groups 1 to 3.

use super::*;
use crate::once::Failure;
use crate::wire::stable::command::{Compare, CompareOp, CompareTarget, Item, Move, Op, OpResult, Order, Take};
use crate::wire::stable::expiry::{ExpiryValue, KeyLifetime, OnExpiry};
use crate::wire::stable::log::KeyRange;
use crate::wire::stable::two_phase::{Branch, Commit, Held, Hold, PENDING, TxnId};
use crate::wire::{META_GROUP, RandomId, Revision};
use std::collections::BTreeMap;

fn partitions(starts: &[&str]) -> Vec<Partition> {
    let bound = |at: usize| Bytes::from(starts.get(at).map_or(String::new(), |key| (*key).to_owned()));
    let range = |at| KeyRange { start: bound(at), end: bound(at + 1), epoch: 1 };
    (1..).zip(0..starts.len()).map(|(id, at)| Partition { group: GroupId(id), range: range(at) }).collect()
}

fn start(transaction: &Transaction, acquisition: Acquisition) -> (Coordinator<'_>, Step) {
    Coordinator::start(transaction, TxnId(RandomId(7)), partitions(&["", "m", "t"]), acquisition, 0)
}

fn transaction(success: Vec<Op>) -> Transaction {
    Transaction { txn: Txn { success, ..Txn::default() }, ..Transaction::default() }
}

fn with_key(transaction: Transaction) -> Transaction {
    Transaction { idempotency: Some(IdempotencyKey { key: "once".into(), fingerprint: 1 }), ..transaction }
}

fn put(key: &'static str) -> Op {
    Op::Put { key: key.into(), value: "v".into() }
}

fn take(start: &'static str, end: &'static str, prefix: &'static str) -> Op {
    let to = Some(Move { prefix: prefix.into(), lifetime: None, puts_back: false });
    Op::Take(Box::new(Take { start: start.into(), end: end.into(), order: Order::Key, to }))
}

fn item(key: &'static str, revision: Revision) -> Item {
    let (key, value, by) = (key.into(), "v".into(), String::new());
    Item { key, value, create_revision: revision, mod_revision: revision, version: 1, expiry: None, by }
}

fn range(items: &[Item], more: bool) -> OpResult {
    OpResult::Range { items: items.to_vec(), more }
}

fn held(deadline: u64, results: Vec<OpResult>) -> Outcome {
    let (success, failure) = (Branch::Done(results), Branch::Done(Vec::new()));
    Outcome::Held(Box::new(Held { deadline: Revision(deadline), succeeded: true, success, failure }))
}

fn held_as(success: Branch) -> Outcome {
    Outcome::Held(Box::new(Held {
        deadline: Revision(80),
        succeeded: true,
        success,
        failure: Branch::Done(Vec::new()),
    }))
}

fn holds(step: Step) -> BTreeMap<u32, Hold> {
    let Step::Propose { proposals, .. } = step else { panic!("{step:?}") };
    let hold = |proposal: Proposal| match proposal.command {
        Command::Hold(hold) => (proposal.group.0, *hold),
        other => panic!("{other:?}"),
    };
    proposals.into_iter().map(hold).collect()
}

fn commit(step: Step) -> Commit {
    let Step::Propose { mut proposals, .. } = step else { panic!("{step:?}") };
    match proposals.remove(0) {
        Proposal { group: META_GROUP, command: Command::Commit(commit) } => *commit,
        other => panic!("{other:?}"),
    }
}

/// Returns the groups to release, and the end.
fn end(step: Step) -> (Vec<u32>, End) {
    let Step::End { release, end } = step else { panic!("{step:?}") };
    (release.iter().map(|group| group.0).collect(), end)
}

/// Reports the outcomes of all proposals of a step.
fn respond<const N: usize>(coordinator: &mut Coordinator<'_>, outcomes: [(u32, Outcome); N]) -> Step {
    let steps = outcomes.map(|(group, outcome)| coordinator.on_result(GroupId(group), Ok(outcome)));
    assert!(steps[..N - 1].iter().all(Option::is_none));
    steps.into_iter().flatten().next().expect("all proposals have a result")
}

fn committed(coordinator: &mut Coordinator<'_>) -> TxnResult {
    match end(respond(coordinator, [(0, Outcome::Committed { revision: Revision(50) })])) {
        (release, End::Done(result)) if release.is_empty() => result,
        other => panic!("TXN-10: {other:?}"),
    }
}

#[test]
fn txn_10_a_commit_has_the_earliest_deadline_and_all_participants() {
    let mut fenced = with_key(transaction(vec![put("a"), Op::Get { key: "a".into() }]));
    fenced.txn.compare.push(Compare { key: "x".into(), target: CompareTarget::Version(1), op: CompareOp::Equal });
    let (mut coordinator, step) = start(&fenced, Acquisition::Parallel);
    let sent = holds(step);
    assert_eq!(
        Vec::from_iter(sent.iter().map(|(group, it)| (*group, it.idempotency.is_some()))),
        [(1, false), (3, true)]
    );
    let results = |revision| vec![OpResult::Put, OpResult::Get { item: Some(item("a", revision)) }];
    let commit = commit(respond(&mut coordinator, [(1, held(90, results(PENDING))), (3, held(80, Vec::new()))]));
    assert_eq!(commit.deadline, Revision(80), "TXN-10");
    assert_eq!((commit.participants, commit.writers), (vec![GroupId(3), GroupId(1)], vec![GroupId(1)]));
    assert_eq!(commit.result, Some(TxnResult { succeeded: true, revision: PENDING, results: results(PENDING) }));
    let revision = Revision(50);
    assert_eq!(committed(&mut coordinator), TxnResult { succeeded: true, revision, results: results(revision) });
}

#[test]
fn txn_10_only_a_commit_that_has_certainly_failed_is_released_and_retried() {
    let both = transaction(vec![put("a"), put("x")]);
    for (result, expected) in [
        (Err(Failure::OutcomeUnknown), (vec![], End::Unknown)),
        (Ok(Outcome::BelowLowWater), (vec![], End::Unknown)),
        (Ok(Outcome::Aborted), (vec![1, 3], End::Retry(Retry::Late))),
        (Err(Failure::NotApplied), (vec![1, 3], End::Retry(Retry::Unanswered(META_GROUP)))),
    ] {
        let (mut coordinator, _) = start(&both, Acquisition::Parallel);
        commit(respond(&mut coordinator, [1, 3].map(|group| (group, held(80, vec![OpResult::Put])))));
        assert_eq!(end(coordinator.on_result(META_GROUP, result).unwrap()), expected, "TXN-10");
    }
}

#[test]
fn a_failed_hold_releases_every_hold_that_may_exist_and_a_stored_result_overrides_it() {
    let all = with_key(transaction(vec![put("a"), put("n"), put("x")]));
    let stored = TxnResult { succeeded: true, revision: Revision(3), results: Vec::new() };
    for (home, expected) in [
        (held(80, vec![OpResult::Put]), (vec![1, 2], End::Retry(Retry::Unanswered(GroupId(2))))),
        (Outcome::Done(stored.clone()), (vec![2], End::Done(stored))),
    ] {
        let (mut coordinator, _) = start(&all, Acquisition::Parallel);
        assert!(coordinator.on_result(GroupId(2), Err(Failure::OutcomeUnknown)).is_none());
        assert_eq!(end(respond(&mut coordinator, [(1, home), (3, Outcome::Blocked { key: "x".into() })])), expected);
    }
}

#[test]
fn holds_in_key_order_wait_for_a_limited_time() {
    let both = transaction(vec![put("x"), put("a")]);
    let (mut coordinator, step) = start(&both, Acquisition::InKeyOrder);
    assert_eq!(Vec::from_iter(holds(step).into_keys()), [1]);
    let (mut step, mut attempts) = (respond(&mut coordinator, [(1, held(80, vec![OpResult::Put]))]), 0);
    while matches!(step, Step::Propose { .. }) {
        assert!(holds(step)[&3].waits && attempts < 20);
        step = respond(&mut coordinator, [(3, Outcome::Blocked { key: "x".into() })]);
        attempts += 1;
    }
    assert!(attempts > 1);
    assert_eq!(end(step), (vec![1, 3], End::Retry(Retry::Blocked("x".into()))));
}

#[test]
fn txn_13_a_take_waits_for_its_destination_only_above_its_source() {
    for (start_key, end_key, job, to, (source, target)) in
        [("a", "b", "a1", "x", (1, 3)), ("x", "y", "x1", "a", (3, 1))]
    {
        let txn = transaction(vec![take(start_key, end_key, to)]);
        let (mut coordinator, _) = start(&txn, Acquisition::InKeyOrder);
        let found = held(80, vec![range(&[item(job, Revision(2))], false)]);
        assert!(holds(respond(&mut coordinator, [(source, found)]))[&target].waits);
        let (deleted, blocked) =
            (held(90, vec![OpResult::Delete { deleted: true }]), Outcome::Blocked { key: to.into() });
        let step = respond(&mut coordinator, [(source, deleted), (target, blocked)]);
        if source < target {
            assert_eq!(Vec::from_iter(holds(step).into_keys()), [target]);
        } else {
            assert_eq!(end(step), (vec![source], End::Retry(Retry::Blocked(to.into()))), "it keeps its turn");
        }
    }
}

#[test]
fn only_the_selected_branch_can_reject_and_only_if_the_holds_overlap_in_time() {
    let mut txn = transaction(vec![put("a"), put("x")]);
    txn.txn.failure.push(Op::Get { key: "a".into() });
    let first = || {
        let (success, failure) = (Branch::QuotaExceeded, Branch::Omitted);
        (1, Outcome::Held(Box::new(Held { deadline: Revision(80), succeeded: true, success, failure })))
    };
    let much_later = Revision::from_unix_ms(5_000).0;
    for (deadline, expected) in
        [(90, End::Rejected(vec![(GroupId(1), Outcome::QuotaExceeded)])), (much_later, End::Retry(Retry::Late))]
    {
        let (mut coordinator, _) = start(&txn, Acquisition::Parallel);
        let step = respond(&mut coordinator, [first(), (3, held(deadline, vec![OpResult::Put]))]);
        assert_eq!(end(step), (vec![1, 3], expected));
    }
    let (success, failure) = (Branch::Impossible, Branch::Done(Vec::new()));
    let fails = Outcome::Held(Box::new(Held { deadline: Revision(90), succeeded: false, success, failure }));
    let (mut coordinator, _) = start(&txn, Acquisition::Parallel);
    let again = holds(respond(&mut coordinator, [first(), (3, fails)]));
    assert_eq!(again[&1].part, Txn { failure: txn.txn.failure.clone(), ..Txn::default() });
    assert!(again[&1].replaces && again[&3].replaces);
}

#[test]
fn an_attempt_after_late_ones_asks_for_longer_holds_and_lets_them_be_further_apart() {
    let txn = transaction(vec![put("a"), put("x")]);
    let (mut coordinator, step) =
        Coordinator::start(&txn, TxnId(RandomId(7)), partitions(&["", "m", "t"]), Acquisition::Parallel, 2);
    assert!(holds(step).values().all(|hold| hold.times_late == 2));
    let later = Revision::from_unix_ms(3_000).0;
    let step = respond(&mut coordinator, [(1, held(80, vec![OpResult::Put])), (3, held(later, vec![OpResult::Put]))]);
    assert_eq!(commit(step).deadline, Revision(80));
}

#[test]
fn ranges_are_clipped_and_merged_in_any_order() {
    let (start_key, end_key) = (Bytes::from("b"), Bytes::from("u"));
    let txn = transaction(vec![
        Op::Sorted { start: start_key.clone(), end: end_key.clone(), limit: 3, order: Order::Oldest },
        Op::Count { start: start_key, end: end_key },
    ]);
    let [c, d, n, t] = [("c", 2), ("d", 4), ("n", 1), ("t", 3)].map(|(key, at)| item(key, Revision(at)));
    // The second partition's range ends early because of its size, so only the items up to its last one are certain.
    for (is_truncated, expected) in [(false, vec![n.clone(), c.clone(), t.clone()]), (true, vec![n.clone()])] {
        for order in [[0, 1, 2], [2, 0, 1]] {
            let parts = [
                range(&[c.clone(), d.clone()], false),
                range(std::slice::from_ref(&n), is_truncated),
                range(std::slice::from_ref(&t), false),
            ];
            let (mut coordinator, step) = start(&txn, Acquisition::Parallel);
            assert_eq!(holds(step)[&2].part.success[1], Op::Count { start: "m".into(), end: "t".into() });
            let outcome = |at: u32| (at + 1, held(80, vec![parts[at as usize].clone(), OpResult::Count { count: 2 }]));
            assert!(commit(respond(&mut coordinator, order.map(outcome))).writers.is_empty());
            assert_eq!(committed(&mut coordinator).results, [range(&expected, true), OpResult::Count { count: 6 }]);
        }
    }
}

#[test]
fn a_take_holds_its_range_and_then_moves_the_first_key() {
    let lifetime = KeyLifetime::Ttl(5_000);
    let to = Some(Move { prefix: "x".into(), lifetime: Some(lifetime), puts_back: true });
    let take = Op::Take(Box::new(Take { start: "l".into(), end: "n".into(), order: Order::Oldest, to }));
    let txn = transaction(vec![take.clone(), take]);
    let (mut coordinator, step) = start(&txn, Acquisition::Parallel);
    assert_eq!(Vec::from_iter(holds(step).iter().map(|(group, it)| (*group, it.exclusive))), [(1, true), (2, true)]);
    let (job, none) = (item("m1", Revision(2)), || range(&[], false));
    let found = vec![range(std::slice::from_ref(&job), false), range(&[], true)];
    let second = holds(respond(&mut coordinator, [(1, held(80, vec![none(), none()])), (2, held(80, found))]));
    assert_eq!(second[&2].part.success[0], Op::Delete { key: "m1".into() });
    let on_expiry = Some(Box::new(OnExpiry { key: "m1".into(), value: ExpiryValue::Own }));
    assert_eq!(second[&3].part.success, [Op::PutExpiring { key: "x1".into(), value: "v".into(), lifetime, on_expiry }]);
    assert_eq!([1, 2, 3].map(|group| second[&group].replaces), [true, true, false]);
    let deleted = vec![OpResult::Delete { deleted: true }, none()];
    let outcomes = [(1, held(90, vec![none()])), (2, held(90, deleted)), (3, held(90, vec![OpResult::Put]))];
    let commit = commit(respond(&mut coordinator, outcomes));
    assert_eq!((commit.deadline, commit.writers), (Revision(90), vec![GroupId(2), GroupId(3)]));
    let taken = OpResult::Take { item: Some(job), moved_to: Some("x1".into()) };
    assert_eq!(committed(&mut coordinator).results, [taken, OpResult::Take { item: None, moved_to: None }]);
}

#[test]
fn a_take_within_a_partition_waits_for_an_earlier_one_across_a_boundary() {
    // If it ran at once, it would find the first take's key, and could collide with the put.
    let txn = transaction(vec![put("a1"), take("l", "m", "x"), take("l", "m", "a")]);
    let (_, step) = start(&txn, Acquisition::Parallel);
    assert_eq!(holds(step)[&1].part.success[2], Op::Range { start: "l".into(), end: "m".into(), limit: 0 });
}

#[test]
fn a_take_may_write_a_key_whose_deletion_found_nothing() {
    let (txn, job) = (transaction(vec![Op::Delete { key: "x1".into() }, take("l", "m", "x")]), item("l1", Revision(2)));
    for existing in [None, Some(item("x1", Revision(1)))] {
        let (mut coordinator, _) = start(&txn, Acquisition::Parallel);
        let (found, deleted) = (range(std::slice::from_ref(&job), false), existing.is_some());
        let first = [(1, held(80, vec![found])), (3, held(80, vec![OpResult::Delete { deleted }]))];
        assert_eq!(holds(respond(&mut coordinator, first))[&3].part.success, [Op::Get { key: "x1".into() }, put("x1")]);
        let moved = vec![OpResult::Get { item: existing }, OpResult::Put];
        let second = [(1, held(90, vec![OpResult::Delete { deleted: true }])), (3, held(90, moved))];
        let step = respond(&mut coordinator, second);
        if deleted {
            assert!(matches!(end(step).1, End::Rejected(_)));
        } else {
            commit(step);
            assert_eq!(committed(&mut coordinator).results[0], OpResult::Delete { deleted: false });
        }
    }
}

#[test]
fn a_read_after_a_take_is_deferred_if_it_exceeds_a_limit() {
    let count = Op::Count { start: "l".into(), end: "m".into() };
    let txn = transaction(vec![take("l", "m", "x"), count.clone()]);
    let (mut coordinator, _) = start(&txn, Acquisition::Parallel);
    let too_many = held_as(Branch::Invalid("too many keys".into()));
    assert!(!holds(respond(&mut coordinator, [(1, too_many)]))[&1].part.success.contains(&count));
    let found = range(&[item("l1", Revision(2))], true);
    assert!(holds(respond(&mut coordinator, [(1, held(85, vec![found]))]))[&1].part.success.contains(&count));
    let source = held(90, vec![OpResult::Delete { deleted: true }, OpResult::Count { count: 5 }]);
    commit(respond(&mut coordinator, [(1, source), (3, held(90, vec![OpResult::Put]))]));
    assert_eq!(committed(&mut coordinator).results[1], OpResult::Count { count: 5 });
}

#[test]
fn a_range_deletion_after_a_take_is_deferred_if_it_exceeds_a_limit() {
    let delete = Op::DeleteRange { start: "l".into(), end: "m".into(), in_parts: false };
    let txn = transaction(vec![take("l", "m", "x"), delete.clone()]);
    let (mut coordinator, _) = start(&txn, Acquisition::Parallel);
    let too_many = held_as(Branch::Invalid("too many keys".into()));
    assert!(!holds(respond(&mut coordinator, [(1, too_many)]))[&1].part.success.contains(&delete));
    let found = range(&[item("l1", Revision(2))], true);
    let last = holds(respond(&mut coordinator, [(1, held(85, vec![found]))]));
    assert_eq!(last[&1].part.success, [Op::Delete { key: "l1".into() }, delete]);
    let deleted = || OpResult::DeleteRange { deleted: 4_095, next: None };
    let source = held(90, vec![OpResult::Delete { deleted: true }, deleted()]);
    commit(respond(&mut coordinator, [(1, source), (3, held(90, vec![OpResult::Put]))]));
    assert_eq!(committed(&mut coordinator).results[1], deleted());
}

#[test]
fn results_that_are_too_large_only_before_the_merge_take_further_passes() {
    let first = || Op::Range { start: "a".into(), end: "n".into(), limit: 1 };
    let txn = transaction(vec![first(), first(), put("b"), first()]);
    let small = || range(&[item("a", Revision(1))], true);
    let large = || range(&[Item { value: vec![0; 1 << 20].into(), ..item("m", Revision(1)) }], false);
    let cut = || held_as(Branch::Cut(vec![large(), range(&[item("m", Revision(1))], true)]));
    let (mut coordinator, _) = start(&txn, Acquisition::Parallel);
    let all = held(80, vec![small(), small(), OpResult::Put, small()]);
    let second = holds(respond(&mut coordinator, [(2, cut()), (1, all)]));
    assert_eq!((second[&1].part.success.len(), second[&2].part.success.len()), (2, 1));
    let rest = [(2, held(90, vec![large()])), (1, held(90, vec![OpResult::Put, small()]))];
    assert_eq!(commit(respond(&mut coordinator, rest)).writers, [GroupId(1)]);
    assert_eq!(committed(&mut coordinator).results, [small(), small(), OpResult::Put, small()]);
}

#[test]
fn an_item_that_fits_no_outcome_rejects_the_transaction_if_the_merge_keeps_it() {
    let txn = transaction(vec![Op::Range { start: "a".into(), end: "n".into(), limit: 1 }]);
    let cut = || (2, held_as(Branch::Cut(vec![range(&[item("m", Revision(1))], true)])));
    let outcomes = || [(1, held(80, vec![range(&[], false)])), cut()];
    let (mut coordinator, _) = start(&txn, Acquisition::Parallel);
    holds(respond(&mut coordinator, outcomes()));
    assert!(matches!(end(respond(&mut coordinator, outcomes())).1, End::Rejected(_)));
}

#[test]
fn the_pieces_of_a_hold_add_up_to_it() {
    let txn = with_key(transaction(vec![Op::Put { key: "a".into(), value: vec![7; 250].into() }, put("x")]));
    let Step::Propose { proposals, .. } = start(&txn, Acquisition::Parallel).1 else { panic!("no holds") };
    let pieces = |at: usize| -> Vec<Hold> {
        let steps = proposals[at].clone().into_pieces(100).into_iter();
        steps.flat_map(|it| holds(Step::Propose { delay: Duration::ZERO, proposals: vec![it] }).into_values()).collect()
    };
    assert!(matches!(&pieces(1)[..], [Hold { piece: None, .. }]));
    let (replaces, pieces): (Vec<_>, Vec<_>) = pieces(0).into_iter().map(|it| (it.replaces, it.piece.unwrap())).unzip();
    assert_eq!(replaces, [false, true, true]);
    assert_eq!(Vec::from_iter(pieces.iter().map(|it| it.is_last)), [false, false, true]);
    let whole = Vec::from_iter(pieces.into_iter().flat_map(|it| it.bytes));
    assert_eq!(Command::Hold(crate::wire::decode(&whole).unwrap()), proposals[0].command);
}

#[test]
fn the_quota_applies_to_puts_and_to_keys_that_move_in_from_another_partition() {
    let both = transaction(vec![put("a"), put("x")]);
    assert!(holds(start(&both, Acquisition::Parallel).1).values().all(|hold| !hold.ignores_quota));
    let txn = transaction(vec![take("l", "n", "active/")]);
    for (key, source, other) in [("l1", 1, 2), ("m1", 2, 1)] {
        let (mut coordinator, _) = start(&txn, Acquisition::Parallel);
        let (found, none) = (range(&[item(key, Revision(2))], false), range(&[], false));
        let step = respond(&mut coordinator, [(source, held(80, vec![found])), (other, held(80, vec![none]))]);
        assert_eq!(holds(step)[&1].ignores_quota, source == 1);
    }
}

#[test]
fn a_large_result_is_stored_in_the_home_and_one_beyond_the_limit_is_rejected() {
    let txn = with_key(transaction(vec![Op::Get { key: "a".into() }, Op::Get { key: "x".into() }]));
    let gets = |bytes: usize| {
        let item = Some(Item { value: vec![0; bytes].into(), ..item("a", Revision(1)) });
        [1, 3].map(|group| (group, held(80, vec![OpResult::Get { item: item.clone() }])))
    };
    let (mut coordinator, _) = start(&txn, Acquisition::Parallel);
    let storing = holds(respond(&mut coordinator, gets(1_000)));
    assert!(storing.len() == 1 && storing[&1].replaces && storing[&1].result.is_some());
    let commit = commit(respond(&mut coordinator, [(1, held(90, Vec::new()))]));
    assert_eq!((commit.deadline, commit.result), (Revision(80), None));

    let (mut coordinator, _) = start(&txn, Acquisition::Parallel);
    let (release, end) = end(respond(&mut coordinator, gets(RESULT_BYTES_MAX / 2)));
    assert!(release == [1, 3] && matches!(&end, End::Rejected(all) if matches!(all[0].1, Outcome::Invalid { .. })));
}

#[test]
fn beyond_the_limit_on_partitions_only_a_range_deletion_continues() {
    let starts: Vec<String> =
        [String::new()].into_iter().chain((1..=64).map(|number| format!("k{number:02}"))).collect();
    let all = partitions(&Vec::from_iter(starts.iter().map(String::as_str)));
    let delete = |in_parts| transaction(vec![Op::DeleteRange { start: "k".into(), end: "l".into(), in_parts }]);
    let (whole, batch, id) = (delete(false), delete(true), TxnId(RandomId(7)));
    let (_, step) = Coordinator::start(&whole, id, all.clone(), Acquisition::Parallel, 0);
    assert_eq!(end(step), (vec![], End::TooManyPartitions(65)));

    let (mut coordinator, _) = Coordinator::start(&batch, id, all, Acquisition::Parallel, 0);
    let deleted =
        |at: usize| (u32::try_from(at + 1).unwrap(), held(80, vec![OpResult::DeleteRange { deleted: 1, next: None }]));
    commit(respond::<64>(&mut coordinator, std::array::from_fn(deleted)));
    assert_eq!(committed(&mut coordinator).results, [OpResult::DeleteRange { deleted: 64, next: Some("k64".into()) }]);
}

#[test]
fn the_extent_includes_destinations_and_the_start_of_an_empty_range() {
    let to = Some(Move { prefix: Bytes::from_static(b"x\xff"), lifetime: None, puts_back: false });
    let take = Op::Take(Box::new(Take { start: "q".into(), end: "r".into(), order: Order::Key, to }));
    let txn = transaction(vec![take, Op::Count { start: "c".into(), end: "b".into() }]).txn;
    let expected: [(&[u8], &[u8]); 3] = [(b"c", b"c\0"), (b"q", b"r"), (b"x\xff", b"y")];
    assert_eq!(extent(&txn), expected.map(|(start, end)| (Bytes::from_static(start), Bytes::from_static(end))));
}
