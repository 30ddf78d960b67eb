//! Tests how the partitions of a split cluster take revisions from tickets, and how they share leases.

mod adopters;
mod expiry_puts;
mod lease_ends;
mod tickets;

use super::split::{CHILD, OPEN, PARENT, copy, open};
use crate::state::Store;
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{
    Cause, Command, LEVEL, Op, OpResult, Outcome, Rules, SessionRef, Stamp, encode_command,
};
use mareedb_ipc::wire::stable::expiry::{ExpiryValue, KeyLifetime, OnExpiry};
use mareedb_ipc::wire::stable::forwarded::{Query, ReadRequest, ReadResponse};
use mareedb_ipc::wire::stable::local_query::{LocalQuery, LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry};
use mareedb_ipc::wire::stable::partition::Split;
use mareedb_ipc::wire::stable::shared_lease::{ClosedKeys, Ending, LeaseStep, RECOVERED_TTL_MS, SharedLease};
use mareedb_ipc::wire::stable::ticket::{Ticket, ticket_after};
use mareedb_ipc::wire::{GroupId, LogPosition, NodeId, RandomId, ReplicaId, Revision, decode};
use std::ops::Bound;

const THIRD: GroupId = GroupId(CHILD.0 + 1);
const RECOVERY: Command = Command::Advance { to: Revision(0) };

/// One node's replicas, whose leaders take a new ticket for every write.
pub(super) struct Node {
    pub(super) store: Store,
    _dir: tempfile::TempDir,
    pub(super) term: u64,
    pub(super) sequence: u64,
    pub(super) last_ticket: Revision,
    /// The time that the next entry logs.
    pub(super) elapsed_ms: u32,
}

impl Node {
    pub(super) fn at_level(level: u32) -> Node {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        store.create_replica(THIRD, ReplicaId(THIRD.0.into()), KeyRange::full()).unwrap();
        let mut node = Node { store, _dir: dir, term: 1, sequence: 0, last_ticket: Revision(0), elapsed_ms: 0 };
        node.apply(PARENT, None, &Command::Raise { level });
        node.apply(PARENT, None, &OPEN);
        node
    }

    pub(super) fn entry(&mut self, group: GroupId, ticket: Option<Ticket>, command: &Command) -> LogEntry {
        let index = self.store.applied(group).unwrap().last_applied.map_or(0, |at| at.index + 1);
        let stamp = Stamp { revision: Revision(1), elapsed_ms: std::mem::take(&mut self.elapsed_ms) };
        let body = EntryBody::Normal(stamp.prepend_with(ticket, &encode_command(command)));
        LogEntry { position: LogPosition { term: self.term, index }, body }
    }

    pub(super) fn apply(&mut self, group: GroupId, ticket: Option<Ticket>, command: &Command) -> Outcome {
        let entry = self.entry(group, ticket, command);
        decode(&self.store.apply(group, &[entry], 0).unwrap()[0].1).unwrap()
    }

    pub(super) fn ticket(&mut self) -> Option<Ticket> {
        self.last_ticket = ticket_after(self.last_ticket);
        Some(Ticket { revision: self.last_ticket, term: self.term, after: Revision(0) })
    }

    pub(super) fn command(&mut self, group: GroupId, op: Op) -> Command {
        self.sequence += 1;
        let origin = SessionRef { session: RandomId(1), sequence: self.sequence, low_water: self.sequence };
        let epoch = self.store.partitions().iter().find(|it| it.group == group).unwrap().range.epoch;
        Command::Write { origin, epoch, idempotency: None, txn: op.into() }
    }

    /// Returns the revision and result of an operation, or `None` if its lease is unknown.
    pub(super) fn write(&mut self, group: GroupId, op: Op) -> Option<(Revision, OpResult)> {
        let (command, ticket) = (self.command(group, op), self.ticket());
        match self.apply(group, ticket, &command) {
            Outcome::Done(mut done) => Some((done.revision, done.results.remove(0))),
            Outcome::LeaseUnknown { .. } => None,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn step(&mut self, group: GroupId, step: LeaseStep) -> Option<Revision> {
        Some(self.write(group, Op::SharedLease(Box::new(step)))?.0)
    }

    pub(super) fn close(&mut self, group: GroupId, leases: &[u64]) -> ClosedKeys {
        let result = self.write(group, Op::SharedLease(Box::new(LeaseStep::Close { leases: leases.into() })));
        let Some((_, OpResult::LeasesClosed(keys))) = result else { panic!("{result:?}") };
        *keys
    }

    /// Splits the keys at "m".
    pub(super) fn split(&mut self) {
        self.split_at(PARENT, "m", CHILD);
    }

    fn split_at(&mut self, parent: GroupId, at: &'static str, child: GroupId) {
        let (split, ticket) = (Split { at: at.into(), child, members: "m".into() }, self.ticket());
        self.apply(parent, ticket, &Command::BeginSplit(Box::new(split)));
        self.store.clone_from_parent(child, parent).unwrap();
        self.apply(parent, None, &Command::EndSplit { child });
        self.apply(child, None, &OPEN);
    }

    pub(super) fn read(&self, group: GroupId, query: Query) -> ReadResponse {
        self.store.read(&ReadRequest { group, epoch: 0, min_index: 0, query }).unwrap()
    }

    pub(super) fn group_of(&self, key: &str) -> GroupId {
        self.store.partitions().iter().find(|it| it.range.contains(key.as_bytes())).unwrap().group
    }

    pub(super) fn get(&self, key: &'static str) -> Option<Bytes> {
        Some(self.read(self.group_of(key), Query::Get { key: key.into(), revision: None }).items.pop()?.value)
    }

    pub(super) fn grant(&mut self) -> u64 {
        self.write(PARENT, Op::Grant { ttl_ms: 1_000 }).unwrap().0.0
    }

    /// Attaches a key to a lease, and returns whether that succeeded. Its expiry writes "expired" to `target`.
    pub(super) fn attach(&mut self, key: &'static str, lease: u64, target: Option<&'static str>) -> bool {
        let on_expiry =
            target.map(|key| Box::new(OnExpiry { key: key.into(), value: ExpiryValue::Given("expired".into()) }));
        let put =
            Op::PutExpiring { key: key.into(), value: "v".into(), lifetime: KeyLifetime::Lease(lease), on_expiry };
        self.write(self.group_of(key), put).is_some()
    }

    fn share(&mut self, lease: u64) -> LeaseStep {
        let shared_at = self.step(PARENT, LeaseStep::Share { lease, range: ("m".into(), Bytes::new()) }).unwrap();
        LeaseStep::Adopt { lease, shared_at }
    }

    /// Makes a recovered partition adopt a lease, which takes two attempts the first time.
    fn adopt_again(&mut self, group: GroupId, lease: u64) {
        let attempt = |_| {
            let adopt = self.share(lease);
            self.step(group, adopt)
        };
        (0..2).find_map(attempt).unwrap();
    }

    /// Returns the leases that a partition's leader must adopt again.
    fn recovered(&self, group: GroupId) -> Vec<u64> {
        let listed = self.query(group, LocalQueryKind::Leases { from: 0, limit: 10 });
        let LocalQueryResponse::Leases(listed) = listed else { panic!("{listed:?}") };
        listed.iter().filter(|it| it.ttl_ms == RECOVERED_TTL_MS).map(|it| it.id).collect()
    }

    /// Grants a lease that the child adopts.
    pub(super) fn grant_shared(&mut self, ttl_ms: u64) -> u64 {
        let lease = self.write(PARENT, Op::Grant { ttl_ms }).unwrap().0.0;
        let adopt = self.share(lease);
        self.step(CHILD, adopt).unwrap();
        lease
    }

    /// Asks a partition to release a lease. If it does, returns the step that tells the first partition.
    fn release(&mut self, group: GroupId, lease: u64) -> Option<LeaseStep> {
        let (leases, range) = (vec![lease], self.store.partitions().into_iter().find(|it| it.group == group)?.range);
        let release = Op::SharedLease(Box::new(LeaseStep::Release { leases: leases.clone() }));
        let (released_at, result) = self.write(group, release)?;
        let is_released = result == OpResult::LeasesReleased { leases: leases.clone() };
        is_released.then_some(LeaseStep::Narrow { leases, range: (range.start, range.end), released_at })
    }

    pub(super) fn query(&self, group: GroupId, kind: LocalQueryKind) -> LocalQueryResponse {
        self.store.local_query(&LocalQuery { group, epoch: 0, min_index: 0, kind }, 1 << 20).unwrap()
    }

    /// Returns the number of pairs in a keyspace of a partition.
    pub(super) fn pairs(&self, group: GroupId, space: &[u8]) -> usize {
        let (pin, _) = self.store.replica(group).unwrap().pin();
        pin.range(Bound::Included(space.to_vec()), after_prefix(space)).count()
    }

    fn shared(&self, kind: LocalQueryKind) -> Vec<SharedLease> {
        let response = self.query(PARENT, kind);
        let LocalQueryResponse::SharedLeases(leases) = response else { panic!("{response:?}") };
        leases
    }

    fn adopters(&self, id: u64) -> Vec<(Bytes, Bytes)> {
        self.shared(LocalQueryKind::SharedLease { id }).remove(0).adopters
    }

    /// Lets time pass, and expires what is due in a partition.
    fn expire_after(&mut self, group: GroupId, ms: u32) {
        self.last_ticket.0 += Revision::from_unix_ms(ms.into()).0;
        self.elapsed_ms = ms;
        self.write(group, Op::ExpireDue);
    }

    /// Checks that a snapshot's receiver, which recounts all pairs, accepts both partitions.
    pub(super) fn assert_consistent(&self) {
        let dir = tempfile::tempdir().unwrap();
        let other = open(dir.path());
        [PARENT, CHILD].into_iter().for_each(|group| copy(&self.store, &other, group));
    }
}

pub(super) fn put(key: &'static str, value: &'static str) -> Op {
    Op::Put { key: key.into(), value: value.into() }
}
