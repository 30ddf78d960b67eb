//! Runs the coordinator of a series against real partitions.

use super::*;
use mareedb_ipc::two_phase::{End, Partition, Series, SeriesEnd, SeriesStep, Transaction};
use mareedb_ipc::wire::stable::command::{Item, Move, Order, Take};
use mareedb_ipc::wire::stable::expiry::renamed;
use mareedb_ipc::wire::stable::two_phase::{Commit, SERIES_BYTES_MAX, revision_in_round};
use mareedb_ipc::wire::{META_GROUP, decode};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use std::collections::BTreeMap;
use std::sync::Arc;

fn take(from: &'static str, to: &'static str, order: Order) -> Op {
    let (end, to) = (format!("{from}~").into(), Some(Move { prefix: to.into(), lifetime: None, puts_back: false }));
    Op::Take(Box::new(Take { start: from.into(), end, order, to }))
}

fn transaction(txn: impl Into<Txn>) -> Transaction {
    Transaction { txn: txn.into(), ..Transaction::default() }
}

impl Node {
    fn series(&mut self, transactions: &[Transaction]) -> Series {
        let partitions = self.store.partitions().into_iter().filter(|it| [PARENT, CHILD].contains(&it.group));
        let partitions = Vec::from_iter(partitions.map(|it| Partition { group: it.group, range: it.range }));
        let mut series = Series::new(id(self.origin().sequence.into()));
        series.set_members(transactions.iter().map(|it| (Arc::new(it.clone()), partitions.clone())), 0);
        series
    }

    /// Commits as the meta group would, and applies the parts.
    fn commit_series(&mut self, commits: &[Commit]) -> Outcome {
        let ticket = self.ticket().unwrap().revision;
        for (position, commit) in commits.iter().enumerate() {
            for (group, decision) in commit.decisions(revision_in_round(ticket, position)) {
                self.finish(group, &decision);
            }
        }
        Outcome::Committed { revision: ticket.next() }
    }

    /// Takes the next step of a series, and returns its end if that was the last one.
    fn advance(&mut self, series: &mut Series) -> Option<SeriesEnd> {
        let proposals = match series.step() {
            SeriesStep::Propose { proposals, .. } => proposals,
            SeriesStep::Ready(_) => vec![series.commit()],
            SeriesStep::End { release, end } => {
                release.into_iter().for_each(|(group, id)| drop(self.propose(group, &Command::Release { id })));
                return Some(end);
            }
        };
        for mut proposal in proposals {
            let outcome = match (proposal.group, decode(&proposal.encode(self.origin())).unwrap()) {
                (META_GROUP, Command::CommitSeries(commits)) => self.commit_series(&commits),
                (group, command) => self.propose(group, &command),
            };
            series.on_result(proposal.group, Ok(outcome));
        }
        None
    }

    /// Runs one series, and returns its end and the number of steps before that.
    fn run_series(&mut self, transactions: &[Transaction]) -> (SeriesEnd, usize) {
        let mut series = self.series(transactions);
        (0..100).find_map(|steps| Some((self.advance(&mut series)?, steps))).expect("the series should end")
    }

    /// Runs series until all transactions have ended. Returns the results of those that were not rejected.
    fn run_all(&mut self, transactions: &[Transaction]) -> Vec<Option<TxnResult>> {
        let mut results = Vec::new();
        while results.len() < transactions.len() {
            let (SeriesEnd::Each(ends), _) = self.run_series(&transactions[results.len()..]) else { panic!("alone") };
            results.extend(ends.into_iter().map(|end| match end {
                End::Done(result) => Some(result),
                End::Rejected(_) => None,
                other => panic!("{other:?}"),
            }));
        }
        assert!([PARENT, CHILD].iter().all(|group| self.pairs(*group, b"p") + self.pairs(*group, b"u") == 0));
        results
    }
}

fn any_transaction() -> impl Strategy<Value = Transaction> {
    let key = || prop::sample::select(&["a1", "a2", "a3", "x1", "x2", "x3"][..]);
    let order = || prop::sample::select(&[Order::Key, Order::Oldest, Order::Newest][..]);
    let op = || {
        prop_oneof![
            4 => (key(), prop::sample::select(&[1, 2, 700][..]))
                .prop_map(|(key, bytes)| Op::Put { key: key.into(), value: vec![b'v'; bytes].into() }),
            1 => key().prop_map(|key| Op::Delete { key: key.into() }),
            2 => key().prop_map(get),
            1 => order().prop_map(|order| Op::Sorted { start: "a".into(), end: "y".into(), limit: 3, order }),
            2 => order().prop_map(|order| take("a", "x", order)),
            1 => order().prop_map(|order| take("x", "a", order)),
            1 => order().prop_map(|order| Take { start: "a".into(), end: "y".into(), order, to: None })
                .prop_map(|take| Op::Take(Box::new(take))),
        ]
    };
    let compare = prop::collection::vec((key(), 0..2u64).prop_map(|(key, version)| has_version(key, version)), 0..2);
    (compare, prop::collection::vec(op(), 1..3), prop::collection::vec(op(), 0..2))
        .prop_map(|(compare, success, failure)| transaction(Txn { compare, success, failure }))
}

/// Replaces each revision with the number of its transaction.
fn numbered(mut all: Vec<Option<TxnResult>>) -> Vec<Option<TxnResult>> {
    let numbers: BTreeMap<Revision, u64> =
        all.iter().zip(0..).filter_map(|(it, at)| Some((it.as_ref()?.revision, at))).collect();
    assert!(numbers.values().is_sorted() && numbers.len() == all.iter().flatten().count(), "TXN-12: {numbers:?}");
    for TxnResult { revision, results, .. } in all.iter_mut().flatten() {
        let items = results.iter_mut().flat_map(|result| -> &mut [Item] {
            match result {
                OpResult::Get { item } | OpResult::Take { item, .. } => item.as_mut_slice(),
                OpResult::Range { items, .. } => items,
                _ => &mut [],
            }
        });
        for at in items.flat_map(|item| [&mut item.create_revision, &mut item.mod_revision]).chain([revision]) {
            at.0 = *numbers.get(at).expect("TXN-12: each revision belongs to a transaction");
        }
    }
    all
}

#[test]
fn txn_12_a_series_has_the_results_of_one_transaction_after_another() {
    let mut runner = TestRunner::deterministic();
    let mut transactions = Vec::from_iter((0..400).map(|_| any_transaction().new_tree(&mut runner).unwrap().current()));
    transactions.push(transaction(Op::Range { start: "a".into(), end: "y".into(), limit: 100 }));
    for (number, transaction) in transactions.iter_mut().enumerate().step_by(2) {
        transaction.idempotency = Some(IdempotencyKey { key: number.to_string(), fingerprint: 1 });
    }
    let (mut whole, mut split) = (Node::at_level(LEVEL), split_node());
    let expected = transactions.iter().map(|Transaction { txn, .. }| {
        let write = Command::Write { origin: whole.origin(), epoch: 1, idempotency: None, txn: txn.clone() };
        if let Outcome::Done(result) = whole.apply(PARENT, None, &write) { Some(result) } else { None }
    });
    let results = Vec::from_iter(transactions.chunks(8).flat_map(|chunk| split.run_all(chunk)));
    for (number, pair) in numbered(results.clone()).into_iter().zip(numbered(expected.collect())).enumerate() {
        assert_eq!(pair.0, pair.1, "TXN-12: transaction {number}: {:?}", transactions[number]);
    }
    for (transaction, result) in transactions.chunks(1).zip(results).step_by(2).filter(|(_, it)| it.is_some()) {
        assert_eq!(split.run_all(transaction), [result], "ONCE-1");
    }
    split.assert_consistent();
}

#[test]
fn a_series_takes_as_many_steps_as_one_transaction() {
    let mut node = split_node();
    for job in 0..40 {
        node.write(PARENT, Op::Put { key: format!("a{job}").into(), value: "v".into() });
    }
    let transfer = Txn {
        compare: vec![has_version("b", 0), has_version("y", 0)],
        success: vec![put("b", "v"), put("y", "v")],
        failure: Vec::new(),
    };
    for member in [transaction(take("a", "x", Order::Oldest)), transaction(transfer)] {
        let (end, steps) = node.run_series(&vec![member; 50]);
        assert!(matches!(end, SeriesEnd::Each(ends) if ends.len() == 50));
        assert_eq!(steps, 3);
    }
}

#[test]
fn txn_2_a_held_series_of_takes_blocks_only_the_writes_that_would_change_its_jobs() {
    const KEYS: [&str; 6] = ["a0", "a1", "a2", "a3", "a5", "a9"];
    let take = |order| transaction(take("a", "x", order));
    let add = transaction(all_of([put("a7", "v"), put("x0", "v")]));
    // The jobs are a3, a5 and a1, from the oldest to the newest.
    for (members, steps, blocked) in [
        (vec![take(Order::Oldest); 2], 2, &["a3", "a5"][..]),
        (vec![take(Order::Key); 2], 2, &KEYS[..4]),
        (vec![take(Order::Newest)], 2, &KEYS),
        // The last take finds nothing, or the job of the first member.
        (vec![take(Order::Oldest); 4], 2, &KEYS),
        ([vec![add], vec![take(Order::Oldest); 4]].concat(), 3, &KEYS),
    ] {
        let mut node = split_node();
        for job in ["a3", "a5", "a1"] {
            node.write(PARENT, put(job, "v"));
        }
        let mut series = node.series(&members);
        for _ in 0..steps {
            assert_eq!(node.advance(&mut series), None);
        }
        let found = Vec::from_iter(KEYS.into_iter().filter(|key| is_blocked(&node.try_write(PARENT, put(key, "new")))));
        assert_eq!(found, blocked, "TXN-2: {members:?}");
        assert!(matches!(series.step(), SeriesStep::Ready(count) if count == members.len()));
    }
}

#[test]
fn txn_13_a_producer_that_is_held_between_two_passes_does_not_displace_a_series_of_takes() {
    let mut node = split_node();
    node.write(PARENT, put("a3", "v"));
    let mut series = node.series(&[transaction(take("a", "x", Order::Oldest))]);
    assert_eq!(node.advance(&mut series), None);
    assert!(is_blocked(&node.try_hold(PARENT, part(1 << 100, put("a3", "new")))));
    node.hold(PARENT, part(2 << 100, put("a7", "new")));
    assert_eq!(node.advance(&mut series), None);
    assert!(matches!(series.step(), SeriesStep::Ready(1)), "TXN-13");
}

#[test]
fn take_1_a_job_is_renamed_after_the_revision_of_the_member_that_wrote_it() {
    let mut node = split_node();
    node.write(CHILD, put("x1", "running"));
    let to = Some(Move { prefix: "x".into(), lifetime: Some(KeyLifetime::Ttl(5_000)), puts_back: true });
    let take = Op::Take(Box::new(Take { start: "a".into(), end: "b".into(), order: Order::Key, to }));
    let add = transaction(all_of([put("a1", "new"), put("b", "v")]));
    let results = node.run_all(&[add, Transaction { keeps_jobs: true, ..transaction(take) }]);
    let [Some(added), Some(taken)] = &results[..] else { panic!("{results:?}") };
    let [OpResult::Take { moved_to, .. }] = &taken.results[..] else { panic!("{taken:?}") };
    assert_eq!(*moved_to, Some(renamed(b"x1", added.revision)));
}

#[test]
fn txn_13_series_in_opposite_directions_take_turns_without_a_deadlock() {
    let mut node = split_node();
    for key in ["a1", "a2", "x3", "x4"] {
        node.write(node.group_of(key), put(key, "v"));
    }
    let takes = [("a", "x"), ("x", "a"), ("a", "x")].map(|(from, to)| vec![transaction(take(from, to, Order::Key)); 2]);
    let (mut all, mut commits) = (takes.each_ref().map(|takes| node.series(takes)), [0; 3]);
    // Each queue starts its next series at once.
    for at in (0..3).cycle().take(300) {
        if let Some(end) = node.advance(&mut all[at]) {
            assert!(matches!(&end, SeriesEnd::Each(ends) if matches!(ends[..], [End::Done(_), ..])), "{end:?}");
            (all[at], commits[at]) = (node.series(&takes[at]), commits[at] + 1);
        }
    }
    assert!(commits.iter().all(|count| *count >= 5), "TXN-13: {commits:?}");
}

#[test]
fn a_series_ends_before_a_member_that_it_cannot_hold_exactly() {
    let both = |value: &'static str| all_of([put("a", value), put("x", value)]);
    let key = Some(IdempotencyKey { key: "once".into(), fingerprint: 1 });
    let first = Transaction { idempotency: key, ..transaction(both("1")) };
    let before_end_of_time =
        Compare { key: "a".into(), target: CompareTarget::ModRevision(1 << 62), op: CompareOp::Less };
    let mut node = split_node();
    let results = node.run_all(&[first.clone(), first.clone(), transaction(both("2"))]);
    assert_eq!(results[0], results[1], "ONCE-1");
    let results =
        node.run_all(&[transaction(both("3")), transaction(Txn { compare: vec![before_end_of_time], ..both("4") })]);
    assert!(results[1].as_ref().unwrap().succeeded);

    let large = Op::Put { key: "a".into(), value: vec![0; SERIES_BYTES_MAX].into() };
    node.write(PARENT, large.clone());
    for op in [large, get("a")] {
        assert_eq!(node.run_series(&[transaction(all_of([op, get("x")]))]).0, SeriesEnd::Alone);
    }
    assert_eq!([PARENT, CHILD].map(|group| node.pairs(group, b"p")), [0; 2]);
    let mut old = Node::at_level(5);
    old.split();
    assert_eq!(old.run_series(&[first]).0, SeriesEnd::Alone);
}
