//! Tests how the partitions of a split cluster take revisions from tickets, and how they share leases.

use super::split::{CHILD, OPEN, PARENT, copy, open};
use crate::state::Store;
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{
    Cause, Command, LEVEL, Op, OpResult, Outcome, Rules, SessionRef, Stamp, encode_command,
};
use mareedb_ipc::wire::stable::expiry::{KeyLifetime, OnExpiry};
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
        let on_expiry = target.map(|key| Box::new(OnExpiry { key: key.into(), value: Some("expired".into()) }));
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

#[test]
fn part_6_a_write_needs_a_ticket_of_its_term_that_has_room_for_its_revision() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let (old, write) = (node.ticket().unwrap(), node.command(CHILD, put("x", "v")));
    node.term = 2;
    let last_of_old = Ticket { revision: Revision(ticket_after(old.revision).0 - 1), term: 2, ..old };
    let overtaken = Ticket { revision: Revision(0), term: 2, ..old };
    for ticket in [None, Some(old), Some(last_of_old), Some(overtaken)] {
        let entry = [node.entry(CHILD, ticket, &write)];
        // The second outcome is that of an entry which was applied before storaged restarted.
        for _ in 0..2 {
            let outcome = decode(&node.store.apply(CHILD, &entry, 0).unwrap()[0].1).unwrap();
            assert!(matches!(outcome, Outcome::NeedsTicket { .. }), "{ticket:?}: {outcome:?}");
        }
        assert_eq!(node.store.verify_leaves(CHILD, &entry).unwrap(), 1);
    }
    assert_eq!(node.get("x"), None);
    let ticket = node.ticket();
    let Outcome::Done(done) = node.apply(CHILD, ticket, &write) else { panic!("the retry should succeed") };
    assert_eq!(done.revision, node.last_ticket.next());

    // A leader's own entries create no revision, but each election is recorded.
    for term in 3..6 {
        node.term = term;
        node.apply(CHILD, None, &Command::Lead { node: NodeId(1), cause: Cause::NoLeader, rules: Rules::default() });
    }
    node.apply(CHILD, None, &RECOVERY);
    let page = node.read(CHILD, Query::Elections);
    assert_eq!(page.revision, done.revision);
    assert_eq!(Vec::from_iter(page.elections.iter().map(|(_, election)| election.term)), [5, 4, 3]);
}

#[test]
fn part_6_a_split_waits_until_the_tickets_have_overtaken_the_clock() {
    let mut node = Node::at_level(LEVEL);
    let ahead = Revision::from_unix_ms(200);
    node.apply(PARENT, None, &Command::Advance { to: ahead });
    let (split, ticket) = (Split { at: "m".into(), child: CHILD, members: "m".into() }, node.ticket());
    let outcome = node.apply(PARENT, ticket, &Command::BeginSplit(Box::new(split)));
    assert_eq!((outcome, node.store.partitions()[0].last_split), (Outcome::NeedsTicket { above: ahead.next() }, None));
    node.last_ticket = ahead;
    node.split();
    assert!(node.store.partitions().iter().all(|it| it.ticket_clock > Some(ahead)));
}

#[test]
fn lease_8_no_key_is_deleted_until_every_adopter_has_closed_the_lease() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let (lease, unshared) = (node.grant(), node.grant());
    let adopt = node.share(lease);
    node.step(CHILD, adopt.clone()).unwrap();
    assert!(node.attach("lock", lease, None) && node.attach("x", lease, None) && node.attach("a", unshared, None));

    node.expire_after(PARENT, 2_000);
    assert_eq!(node.get("a"), None, "a lease without adopters ends at once");
    assert!(node.get("lock").is_some(), "LEASE-8");
    let ending = node.shared(LocalQueryKind::EndingLeases { from: 0 });
    assert_eq!(Vec::from_iter(ending.into_iter().map(|it| (it.id, it.ending))), [(lease, Some(Ending::Expired))]);
    assert_eq!(node.write(PARENT, Op::Renew { leases: vec![lease] }).unwrap().1, OpResult::Renew { ttls_ms: vec![0] });
    assert!(!node.attach("b", lease, None));

    node.step(CHILD, LeaseStep::Close { leases: vec![lease] }).unwrap();
    assert!(!node.attach("y", lease, None) && node.step(CHILD, adopt).is_none() && node.get("x").is_some());
    node.assert_consistent();
    node.end_lease(lease, &["lock", "x"]);
    assert_eq!(node.shared(LocalQueryKind::EndingLeases { from: 0 }), []);
    node.expire_after(PARENT, 0);
    assert_eq!([b"l", b"x"].map(|space| node.pairs(PARENT, space)), [0; 2]);
    node.assert_consistent();
}

#[test]
fn lease_8_a_delayed_adoption_does_not_revive_a_lease() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let lease = node.grant();
    let delayed = node.share(lease);
    assert_eq!(node.write(PARENT, Op::Revoke { lease }).unwrap().1, OpResult::Done);
    node.step(CHILD, LeaseStep::Close { leases: vec![lease] }).unwrap();
    node.end_lease(lease, &[]);
    node.write(CHILD, Op::ExpireLeases { leases: vec![lease] });
    for _ in 0..4 {
        assert!(node.step(CHILD, delayed.clone()).is_none() && !node.attach("x", lease, None), "LEASE-8");
        node.expire_after(CHILD, 6_000);
    }
    let query = LocalQuery { group: CHILD, epoch: 0, min_index: 0, kind: LocalQueryKind::Status };
    let status = node.store.local_query(&query, 1 << 20);
    assert!(matches!(&status, Ok(LocalQueryResponse::Status(it)) if (it.leases, it.due_ms) == (0, None)), "{status:?}");
}

#[test]
fn lease_8_the_first_partition_knows_where_a_split_has_moved_the_keys_of_its_leases() {
    let mut node = Node::at_level(4);
    let unrecorded = node.grant();
    node.apply(PARENT, None, &Command::Raise { level: LEVEL });
    let (moved, stayed) = (node.grant(), node.grant());
    assert!(node.attach("x", moved, None) && node.attach("a", stayed, None));
    node.split();
    assert_eq!(node.adopters(moved), [("x".into(), Bytes::new())]);
    node.apply(PARENT, None, &Command::Sweep);
    assert_eq!((node.adopters(moved), node.adopters(stayed)), (vec![("x".into(), "x\0".into())], vec![]));
    assert_eq!(node.adopters(unrecorded), [("m".into(), Bytes::new())]);

    assert!(!node.attach("y", stayed, None), "an inherited lease must be adopted first");
    let adopt = node.share(stayed);
    node.step(CHILD, adopt).unwrap();
    assert!(node.attach("y", stayed, None));
    node.assert_consistent();
}

#[test]
fn lease_9_a_target_that_was_deleted_after_the_end_is_not_recreated() {
    let mut node = Node::at_level(LEVEL);
    let lease = node.grant();
    // The first entry deletes "a", so it cannot write it too.
    assert!(node.attach("a", lease, None) && node.attach("b", lease, Some("a")));
    let targets = ["present", "never", "range/1", "too early", "untouched"];
    for (key, target) in ["x1", "x2", "x3", "x4", "x5", "x6"].into_iter().zip(targets.into_iter().cycle()) {
        assert!(node.attach(key, lease, Some(target)));
    }
    node.write(PARENT, put("present", "v"));
    node.write(PARENT, Op::Delete { key: "too early".into() });
    node.write(PARENT, Op::Revoke { lease });
    for key in ["present", "never", "x6"] {
        node.write(PARENT, Op::Delete { key: key.into() });
    }
    node.write(PARENT, Op::DeleteRange { start: "r".into(), end: "s".into(), in_parts: false });
    node.store.verify_pairs(PARENT).unwrap();
    node.write(PARENT, Op::ExpireDue);
    assert_eq!(targets.map(|key| node.get(key).is_some()), [false, false, false, true, true], "LEASE-9");
    assert_eq!(node.pairs(PARENT, b"w"), 0);
}

#[test]
fn lease_9_a_split_waits_for_the_puts_of_an_ended_lease() {
    let mut node = Node::at_level(LEVEL);
    let lease = node.grant();
    assert!(node.attach("a", lease, None) && node.attach("b", lease, Some("a")) && node.attach("c", lease, Some("z")));
    assert_eq!(node.write(PARENT, Op::Revoke { lease }).unwrap().1, OpResult::Expire { more: true });
    let (split, ticket) = (Split { at: "m".into(), child: CHILD, members: "m".into() }, node.ticket());
    let outcome = node.apply(PARENT, ticket, &Command::BeginSplit(Box::new(split)));
    assert!(matches!(outcome, Outcome::Blocked { .. }), "LEASE-9");
    node.write(PARENT, Op::ExpireDue);
    node.split();
    assert_eq!((node.group_of("z"), node.get("z")), (CHILD, Some("expired".into())));
}

#[test]
fn lease_9_a_recovery_does_not_repeat_a_put_into_another_partition() {
    for (has_kept_close, has_late_close) in [(false, false), (true, false), (false, true)] {
        let mut node = Node::at_level(LEVEL);
        node.split();
        let lease = node.grant_shared(1_000);
        assert!(node.attach("x", lease, Some("a")) && node.attach("y", lease, Some("z")));
        node.write(PARENT, Op::Revoke { lease });
        if has_kept_close {
            node.close(CHILD, &[lease]);
        }
        // Only the lost replicas have applied their part of the end.
        node.end_lease(lease, &[]);
        node.apply(CHILD, None, &RECOVERY);
        if has_late_close {
            node.close(CHILD, &[lease]);
        }
        node.write(CHILD, Op::ExpireLeases { leases: vec![lease] });
        assert_eq!(node.write(CHILD, Op::ExpireDue).unwrap().1, OpResult::Expire { more: false }, "LEASE-9");
        assert_eq!(["x", "y", "z"].map(|key| node.get(key).is_some()), [false, false, true]);
        node.assert_consistent();
    }
}

#[test]
fn a_lease_that_has_ended_below_format_level_5_keeps_its_put_into_another_partition() {
    let mut node = Node::at_level(4);
    node.split();
    node.write(CHILD, Op::AdoptLease { lease: 1 }).unwrap();
    assert!(node.attach("n", 1, Some("z")));
    node.apply(CHILD, None, &Command::Raise { level: LEVEL });
    node.split_at(CHILD, "t", THIRD);
    node.write(CHILD, Op::ExpireLeases { leases: vec![1] });
    let (_, result) = node.write(CHILD, Op::ExpireDue).unwrap();
    assert!(matches!(result, OpResult::ExpiresElsewhere { .. }), "{result:?}");
}

#[test]
fn lease_9_holds_for_an_unshared_lease_that_needs_several_entries() {
    let mut node = Node::at_level(LEVEL);
    let lease = node.grant();
    // The first entry deletes "a", so it cannot write it too.
    let keys = [("a", None), ("b", Some("a")), ("c", Some("written")), ("d", Some("deleted"))];
    assert!(keys.into_iter().all(|(key, target)| node.attach(key, lease, target)));
    assert_eq!(node.write(PARENT, Op::Revoke { lease }).unwrap().1, OpResult::Expire { more: true });
    node.write(PARENT, put("written", "successor"));
    node.write(PARENT, Op::Delete { key: "deleted".into() });
    node.write(PARENT, Op::ExpireDue);
    let values = ["a", "written", "deleted"].map(|key| node.get(key));
    assert_eq!(values, [Some("expired".into()), Some("successor".into()), None], "LEASE-9");
    assert_eq!([b"l", b"w"].map(|space| node.pairs(PARENT, space)), [0; 2]);
}

#[test]
fn closing_lists_the_keys_with_targets_first_and_says_where_it_has_stopped() {
    let mut node = Node::at_level(LEVEL);
    let leases = [(); 2].map(|()| node.grant());
    for (key, lease, target) in [("a", 0, Some("b")), ("n", 0, None), ("o", 1, None), ("p", 1, None)] {
        assert!(node.attach(key, leases[lease], target));
    }
    assert!(node.attach("q", leases[1], Some("c")));
    // Both halves still have the keys of the other.
    node.split();
    node.expire_after(PARENT, 2_000);
    let mut close = |group, leases: &[u64]| {
        let ClosedKeys { items, unlisted_from, ended } = node.close(group, leases);
        assert!(ended.is_empty() && items.iter().all(|item| item.value.is_empty()));
        (Vec::from_iter(items.iter().map(|item| item.key.escape_ascii().to_string())).concat(), unlisted_from)
    };
    assert_eq!(close(PARENT, &leases), ("a".to_owned(), None));
    assert_eq!(close(CHILD, &leases), ("nqo".to_owned(), Some(leases[1])), "LEASE-9, LEASE-11");
    assert_eq!(close(CHILD, &leases[1..]), ("qop".to_owned(), None));
}

#[test]
fn closing_lists_only_as_many_keys_as_their_expiry_can_hold_in_memory() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let (leases, value) = ([(); 2].map(|()| node.grant_shared(1_000)), Bytes::from(vec![0; 600]));
    for (key, target) in [("n", "x"), ("o", "y")] {
        let lifetime = KeyLifetime::Lease(leases[0]);
        node.write(CHILD, Op::PutExpiring { key: key.into(), value: value.clone(), lifetime, on_expiry: None });
        node.write(CHILD, Op::Put { key: target.into(), value: value.clone() });
    }
    assert!(node.attach("p", leases[1], Some("x")) && node.attach("q", leases[1], Some("y")));
    for lease in leases {
        let keys = node.close(CHILD, &[lease]);
        assert_eq!((keys.items.len(), keys.unlisted_from), (1, Some(lease)));
    }
}

#[test]
fn lease_9_holds_for_keys_that_were_attached_below_format_level_5() {
    let mut node = Node::at_level(4);
    node.split();
    // The first partition's clock may be ahead of the adopter's.
    let leases = vec![1, Revision::from_unix_ms(60_000).0];
    for (lease, key, target) in [(leases[0], "x", "n"), (leases[1], "y", "o")] {
        node.write(CHILD, Op::AdoptLease { lease }).unwrap();
        assert!(node.attach(key, lease, Some(target)));
    }
    assert_eq!(node.pairs(CHILD, b"j"), 0, "level 4 has no such keyspace");
    node.apply(CHILD, None, &Command::Raise { level: LEVEL });
    node.split_at(CHILD, "mm", THIRD);
    node.write(THIRD, Op::ExpireLeases { leases });
    node.write(THIRD, Op::DeleteRange { start: "n".into(), end: "p".into(), in_parts: false });
    node.write(THIRD, Op::ExpireDue);
    assert_eq!(["n", "o", "x", "y"].map(|key| node.get(key).is_some()), [false; 4], "LEASE-9");
    node.store.verify_pairs(THIRD).unwrap();
}

#[test]
fn lease_10_a_range_stays_an_adopter_while_it_has_a_key_or_may_get_one() {
    let mut node = Node::at_level(4);
    let unrecorded = node.write(PARENT, Op::Grant { ttl_ms: 600_000 }).unwrap().0.0;
    node.apply(PARENT, None, &Command::Raise { level: LEVEL });
    node.split();
    let lease = node.grant_shared(600_000);
    assert_eq!(node.release(CHILD, lease), None, "the first write may be in flight");
    assert!(node.attach("x", lease, None));
    node.split_at(CHILD, "t", THIRD);
    node.expire_after(PARENT, 11_000);
    assert_eq!(node.release(THIRD, lease), None);
    for (group, lease) in [(CHILD, lease), (THIRD, unrecorded)] {
        let narrow = node.release(group, lease).unwrap();
        node.step(PARENT, narrow).unwrap();
    }
    let adopters = [unrecorded, lease].map(|lease| node.adopters(lease));
    assert_eq!(adopters, [[("m".into(), "t".into())], [("t".into(), Bytes::new())]]);
    assert!(!node.attach("n", lease, None));

    for lease in [lease, unrecorded] {
        node.expire_after(PARENT, 11_000);
        let adopt = node.share(lease);
        let narrow = node.release(CHILD, lease).unwrap();
        node.step(CHILD, adopt).unwrap();
        node.step(PARENT, narrow).unwrap();
        assert_eq!(node.adopters(lease), [("m".into(), Bytes::new())], "LEASE-10");
    }
    node.assert_consistent();
}

#[test]
fn lease_10_a_recovered_adopter_must_adopt_its_leases_again() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let leases = [(); 3].map(|()| node.grant_shared(600_000));
    let [_unused, live, ended] = leases;
    assert!(node.attach("w", live, None));
    assert!(node.attach("x", ended, Some("primary")) && node.attach("y", ended, Some("status")));
    node.write(CHILD, put("status", "up"));
    // Only the lost replicas have deleted these keys and released the leases.
    node.expire_after(PARENT, 11_000);
    let (range, released_at) = (("m".into(), Bytes::new()), node.last_ticket);
    node.step(PARENT, LeaseStep::Narrow { leases: leases.into(), range, released_at }).unwrap();
    node.apply(CHILD, None, &RECOVERY);
    assert_eq!(leases.map(|lease| node.attach("z", lease, None)), [false; 3], "LEASE-10");
    assert_eq!(node.recovered(CHILD), [live, ended]);
    node.adopt_again(CHILD, live);
    assert!(node.attach("z", live, Some("up to date")));
    assert_eq!(node.recovered(CHILD), [ended]);
    node.write(CHILD, put("up to date", "v"));

    assert_eq!(node.write(PARENT, Op::Revoke { lease: ended }).unwrap().1, OpResult::Expire { more: false });
    node.write(CHILD, put("primary", "successor"));
    node.apply(CHILD, None, &RECOVERY);
    assert!(!node.attach("n", live, None), "LEASE-10");
    // Each lease was still live at the first recovery after its adoption.
    node.write(CHILD, Op::ExpireLeases { leases: vec![live, ended] });
    node.write(CHILD, Op::ExpireDue);
    let values = ["primary", "status", "up to date"].map(|key| node.get(key).unwrap());
    assert_eq!(values, ["successor", "expired", "expired"], "LEASE-9");
    assert_eq!([b"j", b"k", b"w"].map(|space| node.pairs(CHILD, space)), [0; 3]);
    node.assert_consistent();
}

#[test]
fn lease_10_holds_for_an_adopter_that_was_recovered_below_format_level_5() {
    let mut node = Node::at_level(4);
    let lease = node.grant();
    node.split();
    node.write(CHILD, Op::AdoptLease { lease }).unwrap();
    node.apply(CHILD, None, &RECOVERY);
    for group in [PARENT, CHILD] {
        node.apply(group, None, &Command::Raise { level: LEVEL });
    }
    // The split has moved the clocks ahead.
    node.last_ticket = Revision::from_unix_ms(2_000);
    assert!(!node.attach("x", lease, None), "the lost replicas may have released the lease");
    node.adopt_again(CHILD, lease);
    assert!(node.attach("x", lease, None));
}

#[test]
fn a_recovery_rewrites_no_lease() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let [_unused, lease] = [(); 2].map(|()| node.grant_shared(600_000));
    assert!(node.attach("x", lease, None));
    for group in [PARENT, CHILD] {
        let leases = |node: &Node| {
            let (pin, _) = node.store.replica(group).unwrap().pin();
            Vec::from_iter(pin.range(Bound::Included(b"l".to_vec()), after_prefix(b"l")).map(Result::unwrap))
        };
        let before = leases(&node);
        node.apply(group, None, &RECOVERY);
        assert_eq!(leases(&node), before);
    }
}

#[test]
fn lease_8_an_adoption_that_is_delayed_across_a_recovery_does_not_revive_a_lease() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    for _ in 0..2 {
        let (lease, other) = (node.grant(), node.grant());
        let delayed = node.share(lease);
        // Only the lost replicas have closed the lease.
        node.write(PARENT, Op::Revoke { lease });
        node.end_lease(lease, &[]);
        node.apply(CHILD, None, &RECOVERY);
        for _ in 0..2 {
            assert!(node.step(CHILD, delayed.clone()).is_none() && !node.attach("x", lease, None), "LEASE-8");
            node.adopt_again(CHILD, other);
        }
    }
}

#[test]
fn lease_10_both_halves_of_a_recovered_adopter_must_adopt_its_leases_again() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let lease = node.grant_shared(600_000);
    assert!(node.attach("n", lease, None) && node.attach("x", lease, None));
    node.apply(CHILD, None, &RECOVERY);
    node.split_at(CHILD, "t", THIRD);
    for (group, key) in [(CHILD, "o"), (THIRD, "y")] {
        assert!(node.recovered(group) == [lease] && !node.attach(key, lease, None), "LEASE-10");
        node.adopt_again(group, lease);
        assert!(node.recovered(group).is_empty() && node.attach(key, lease, None));
    }
}

#[test]
fn lease_10_a_recovered_first_partition_assumes_that_all_others_are_adopters() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let lease = node.write(PARENT, Op::Grant { ttl_ms: 600_000 }).unwrap().0.0;
    let (split, ticket) = (Split { at: "f".into(), child: THIRD, members: "m".into() }, node.ticket());
    node.apply(PARENT, ticket, &Command::BeginSplit(Box::new(split)));
    node.apply(PARENT, None, &RECOVERY);
    // A snapshot preserves the recovery.
    let mut other = Node::at_level(LEVEL);
    copy(&node.store, &other.store, PARENT);
    for node in [&mut node, &mut other] {
        node.apply(PARENT, None, &Command::EndSplit { child: THIRD });
        assert_eq!(node.adopters(lease), [("f".into(), Bytes::new())], "LEASE-10");
    }
    // The first release may precede the adoption that a lost `Share` permits.
    for end in ["", "m"] {
        node.expire_after(PARENT, 11_000);
        let narrow = node.release(CHILD, lease).unwrap();
        node.step(PARENT, narrow).unwrap();
        assert_eq!(node.adopters(lease), [("f".into(), end.into())], "LEASE-10");
    }
    let later = node.grant();
    assert_eq!(node.adopters(later), []);
    node.apply(PARENT, None, &RECOVERY);
    assert_eq!([lease, later].map(|id| node.adopters(id)), [(); 2].map(|()| [("f".into(), Bytes::new())]), "LEASE-10");
}

#[test]
fn lease_11_a_lease_ends_at_the_revision_of_its_transaction() {
    let mut node = Node::at_level(LEVEL);
    let lease = node.grant();
    assert!(node.attach("x", lease, Some("y")));
    // The first partition keeps a copy of the key, because it does not sweep.
    node.split();
    node.write(PARENT, Op::Revoke { lease });
    assert_eq!([PARENT, CHILD].map(|group| node.close(group, &[lease]).items.len()), [0, 1]);
    assert_ne!(node.query(PARENT, LocalQueryKind::Lease { id: lease }), LocalQueryResponse::Lease(None));
    let ended_at = node.end_lease(lease, &["x"]);
    assert_eq!(node.query(PARENT, LocalQueryKind::Lease { id: lease }), LocalQueryResponse::Lease(None));
    node.assert_consistent();
    node.expire_after(PARENT, 5_000);
    assert_eq!(node.close(PARENT, &[lease]).ended, [(lease, ended_at)], "LEASE-11");
    node.expire_after(PARENT, 15_000);
    assert_eq!([b"j", b"k", b"l", b"w", b"x"].map(|space| node.pairs(PARENT, space)), [0; 5]);
    assert!(node.close(PARENT, &[lease]).ended[0].1 > ended_at);
}

#[test]
fn a_sweep_unschedules_the_closed_leases_of_the_first_partition_in_pages() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let leases = [(); 5].map(|()| node.grant_shared(1_000));
    node.expire_after(PARENT, 2_000);
    node.split_at(PARENT, "f", THIRD);
    node.apply(THIRD, None, &Command::Lead { node: NodeId(1), cause: Cause::NoLeader, rules: Rules::default() });
    for expected in [[5, 5], [5, 3], [5, 1], [5, 0]] {
        assert_eq!([b"l", b"x"].map(|space| node.pairs(THIRD, space)), expected);
        let is_sweeping = node.store.partitions().iter().any(|it| it.group == THIRD && it.is_sweeping);
        assert!(is_sweeping || expected[1] == 0);
        node.apply(PARENT, None, &Command::Sweep);
        node.apply(THIRD, None, &Command::Sweep);
    }
    assert_eq!(node.shared(LocalQueryKind::EndingLeases { from: 0 }).len(), 5, "LEASE-11");
    node.write(THIRD, Op::ExpireLeases { leases: leases.into() });
    node.expire_after(THIRD, 11_000);
    assert_eq!([b"l", b"x"].map(|space| node.pairs(THIRD, space)), [0; 2]);
}
