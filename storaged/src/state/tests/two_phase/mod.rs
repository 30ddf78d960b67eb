//! Tests the parts of transactions across partitions, and the rounds that decide them.

mod expiry;
mod format;
mod parts;
mod rounds;
mod series;
mod waiting;

use super::split::{CHILD, OPEN, PARENT};
use super::split_cluster::{Node, put};
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{
    Command, Compare, CompareOp, CompareTarget, IdempotencyKey, LEVEL, Op, OpResult, Outcome, SessionRef, Txn,
    TxnResult,
};
use mareedb_ipc::wire::stable::expiry::{ExpiryValue, KeyLifetime, OnExpiry};
use mareedb_ipc::wire::stable::two_phase::{Branch, Decision, Held, Hold, PENDING, Piece, TxnId};
use mareedb_ipc::wire::{GroupId, RandomId, Revision};

/// Returns a node whose keys are split at "m".
fn split_node() -> Node {
    let mut node = Node::at_level(LEVEL);
    node.split();
    node
}

fn id(number: u128) -> TxnId {
    TxnId(RandomId(number))
}

fn get(key: &'static str) -> Op {
    Op::Get { key: key.into() }
}

fn has_version(key: &'static str, version: u64) -> Compare {
    Compare { key: key.into(), target: CompareTarget::Version(version), op: CompareOp::Equal }
}

fn expiring(key: &'static str, lifetime: KeyLifetime, target: Option<&'static str>) -> Op {
    let on_expiry = target.map(|key| Box::new(OnExpiry { key: key.into(), value: ExpiryValue::Own }));
    Op::PutExpiring { key: key.into(), value: "v".into(), lifetime, on_expiry }
}

/// Returns a plain hold. [`Node::try_hold`] fills in its origin.
fn part(number: u128, part: impl Into<Txn>) -> Hold {
    Hold {
        origin: SessionRef { session: RandomId(1), sequence: 0, low_water: 0 },
        id: id(number),
        part: part.into(),
        by: String::new(),
        idempotency: None,
        result: None,
        replaces: false,
        exclusive: false,
        waits: false,
        is_expiry: false,
        ignores_quota: false,
        ends_leases: Vec::new(),
        closed_leases: Vec::new(),
        times_late: 0,
        piece: None,
    }
}

fn all_of(ops: impl Into<Vec<Op>>) -> Txn {
    Txn { success: ops.into(), ..Txn::default() }
}

fn is_blocked(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Blocked { .. })
}

impl Node {
    fn origin(&mut self) -> SessionRef {
        self.sequence += 1;
        SessionRef { session: RandomId(1), sequence: self.sequence, low_water: self.sequence }
    }

    fn propose(&mut self, group: GroupId, command: &Command) -> Outcome {
        let ticket = self.ticket();
        self.apply(group, ticket, command)
    }

    fn try_hold(&mut self, group: GroupId, hold: Hold) -> Outcome {
        let origin = self.origin();
        self.propose(group, &Command::Hold(Box::new(Hold { origin, ..hold })))
    }

    fn hold(&mut self, group: GroupId, hold: Hold) -> Held {
        match self.try_hold(group, hold) {
            Outcome::Held(held) => *held,
            other => panic!("{other:?}"),
        }
    }

    fn try_write(&mut self, group: GroupId, op: Op) -> Outcome {
        let command = self.command(group, op);
        self.propose(group, &command)
    }

    fn release_hold(&mut self, group: GroupId, number: u128) {
        assert_eq!(self.propose(group, &Command::Release { id: id(number) }), Outcome::Ticked);
    }

    /// Commits a transaction with its `success` branch at a new revision.
    fn decide(&mut self, number: u128) -> Decision {
        let revision = self.ticket().unwrap().revision.next();
        Decision { revision, id: id(number), succeeded: true, writers: Vec::new(), result: None }
    }

    fn finish(&mut self, group: GroupId, decision: &Decision) -> Outcome {
        self.apply(group, None, &Command::Finish { decision: Box::new(decision.clone()), after: Revision(0) })
    }

    /// Deletes the keys of a closed lease and ends it, as the gateway's transaction would. Returns the revision.
    pub(super) fn end_lease(&mut self, lease: u64, keys: &[&'static str]) -> Revision {
        for group in [PARENT, CHILD] {
            let own = keys.iter().filter(|key| self.group_of(key) == group);
            let deletes = all_of(Vec::from_iter(own.map(|key| Op::Delete { key: (*key).into() })));
            let ends_leases = if group == PARENT { vec![lease] } else { Vec::new() };
            assert!(self.hold(group, Hold { ends_leases, ..part(8, deletes) }).succeeded);
        }
        let decision = self.decide(8);
        assert_eq!([PARENT, CHILD].map(|group| self.finish(group, &decision)), [Outcome::Ticked, Outcome::Ticked]);
        decision.revision
    }

    fn commit(&mut self, group: GroupId, number: u128) -> Revision {
        let decision = self.decide(number);
        assert_eq!(self.finish(group, &decision), Outcome::Ticked);
        decision.revision
    }
}
