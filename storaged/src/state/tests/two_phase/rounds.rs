//! Tests how the meta group decides transactions, and how long it stores the decisions.

use super::*;
use mareedb_ipc::wire::stable::command::{Stamp, encode_command};
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange};
use mareedb_ipc::wire::stable::two_phase::{Commit, Round};
use mareedb_ipc::wire::{META_GROUP, ReplicaId, decode};

/// The ceiling of the tickets, which is above all tickets of these tests.
const CEILING: Revision = Revision(1 << 30);

fn meta_node() -> Node {
    let mut node = Node::at_level(LEVEL);
    node.store.create_replica(META_GROUP, ReplicaId(100), KeyRange::full()).unwrap();
    for command in [Command::Raise { level: LEVEL }, OPEN, Command::Advance { to: CEILING }] {
        node.apply(META_GROUP, None, &command);
    }
    node
}

fn commit(number: u64, deadline: Revision) -> Commit {
    Commit {
        origin: SessionRef { session: RandomId(1), sequence: number, low_water: 1 },
        id: id(number.into()),
        succeeded: true,
        participants: vec![CHILD, PARENT],
        writers: vec![PARENT],
        deadline,
        result: Some(TxnResult { succeeded: true, revision: PENDING, results: Vec::new() }),
    }
}

fn round(commits: Vec<Commit>, delivered: Vec<(GroupId, Revision)>) -> Command {
    Command::Round(Box::new(Round { commits, delivered }))
}

fn each_outcome(outcome: Outcome) -> Vec<Outcome> {
    let Outcome::Round(outcomes) = outcome else { panic!("{outcome:?}") };
    outcomes.iter().map(|outcome| decode(outcome).unwrap()).collect()
}

/// Returns the partition and revision of each stored decision, and whether it has a result.
fn stored(node: &Node) -> Vec<(GroupId, Revision, bool)> {
    let mut all: Vec<(GroupId, Revision, bool)> = Vec::new();
    loop {
        let (_, page) = node.store.decisions(all.last().map(|last| (last.0, last.1))).unwrap();
        if page.is_empty() {
            return all;
        }
        all.extend(page.into_iter().map(|(group, decision)| (group, decision.revision, decision.result.is_some())));
    }
}

#[test]
fn txn_3_a_round_commits_each_transaction_once_and_only_within_its_deadline() {
    let mut node = meta_node();
    let ticket = node.ticket();
    let first = node.last_ticket.next();
    let commits = vec![commit(1, first), commit(2, first), commit(1, first)];
    let committed = Outcome::Committed { revision: first };
    let outcomes = each_outcome(node.apply(META_GROUP, ticket, &round(commits, Vec::new())));
    assert_eq!(outcomes, [committed.clone(), Outcome::Aborted, committed.clone()], "TXN-3");
    assert_eq!(each_outcome(node.propose(META_GROUP, &round(vec![commit(1, first)], Vec::new()))), [committed]);
    assert_eq!(stored(&node), [(PARENT, first, false), (CHILD, first, true)]);
    assert_eq!(node.store.hold_status(META_GROUP).clock, CEILING);
    node.store.verify_pairs(META_GROUP).unwrap();
}

#[test]
fn txn_12_a_series_commits_once_and_as_a_whole() {
    let mut node = meta_node();
    let ticket = node.ticket();
    let at = |position| Revision(node.last_ticket.0 + position);
    let series = |number, deadline| {
        [commit(number, CEILING), Commit { id: id(number.into()).plus(1), ..commit(number, deadline) }]
    };
    let (commits, [third, fourth]) = ([series(1, at(1)), series(2, at(4)), series(2, at(4))].concat(), [at(3), at(4)]);
    let committed = Outcome::Committed { revision: third };
    let outcomes = each_outcome(node.apply(META_GROUP, ticket, &round(commits, Vec::new())));
    assert_eq!(outcomes, [Outcome::Aborted, committed.clone(), committed], "TXN-12");
    assert_eq!(Vec::from_iter(stored(&node).iter().map(|decision| decision.1)), [third, fourth, third, fourth]);
}

#[test]
fn txn_3_a_round_needs_a_ticket_of_its_term() {
    let mut node = meta_node();
    let old = node.ticket();
    node.term += 1;
    for ticket in [None, old] {
        let outcome = node.apply(META_GROUP, ticket, &round(vec![commit(1, CEILING)], Vec::new()));
        assert!(matches!(outcome, Outcome::NeedsTicket { .. }), "TXN-3: {outcome:?}");
    }
    assert_eq!(stored(&node), []);
}

#[test]
fn rec_8_a_recovery_raises_the_ceiling_and_does_not_abort_a_commit_whose_round_it_may_have_lost() {
    let (mut node, recovery) = (meta_node(), Command::Advance { to: Revision(0) });
    let reported = Revision::from_unix_ms(3_600_000);
    let mut entry = node.entry(META_GROUP, None, &recovery);
    entry.body = EntryBody::Normal(Stamp::at(reported).prepend_to(&encode_command(&recovery)));
    node.store.apply(META_GROUP, &[entry], 0).unwrap();
    assert!(node.store.hold_status(META_GROUP).clock > reported, "REC-8");
    node.last_ticket = reported;
    let resent = round(vec![commit(1, CEILING)], Vec::new());
    assert_eq!(each_outcome(node.propose(META_GROUP, &resent)), [Outcome::SessionUnknown], "REC-8");
    node.store.verify_pairs(META_GROUP).unwrap();
}

#[test]
fn a_decision_is_deleted_once_its_partition_has_reached_its_revision() {
    let mut node = meta_node();
    node.propose(META_GROUP, &round((1..=3).map(|number| commit(number, CEILING)).collect(), Vec::new()));
    let [first, second, third] = [1, 2, 3].map(|number| Revision(node.last_ticket.0 + number));
    node.apply(META_GROUP, None, &round(Vec::new(), vec![(PARENT, second), (CHILD, first), (GroupId(9), third)]));
    assert_eq!(stored(&node), [(PARENT, third, false), (CHILD, second, true), (CHILD, third, true)]);
    node.apply(META_GROUP, None, &round(Vec::new(), vec![(PARENT, CEILING), (CHILD, third), (CHILD, first)]));
    assert_eq!((stored(&node), node.pairs(META_GROUP, b"q")), (Vec::new(), 0));
    node.store.verify_pairs(META_GROUP).unwrap();
}

#[test]
fn a_round_that_is_requested_again_returns_every_commit() {
    let mut node = meta_node();
    // The gateway has given up on the first commit, so the second removes its outcome from the session.
    let mut second = commit(2, CEILING);
    second.origin.low_water = 2;
    let ticket = node.ticket();
    let entry = [node.entry(META_GROUP, ticket, &round(vec![commit(1, CEILING), second], Vec::new()))];
    let [applied, repeated] = [(); 2].map(|()| node.store.apply(META_GROUP, &entry, 0).unwrap());
    assert_eq!(repeated, applied);
    assert_eq!(node.store.verify_leaves(META_GROUP, &entry).unwrap(), 1);
}
