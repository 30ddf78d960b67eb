//! Tests the rules of the etcd key space that depend on storage. `tests/system/etcd/` compares responses with etcd's.

mod long_keys;
mod scale;
mod work;

use super::*;
use mareedb_ipc::wire::ETCD_GROUP;
use mareedb_ipc::wire::stable::command::{ETCD_LEVEL, OpResult, SCALE_LEVEL};
use mareedb_ipc::wire::stable::etcd::{
    EtcdRequest, EtcdResult, LOST_REVISIONS_MAX, PageQuery, Rejection, Restriction, Span, Step,
};
use mareedb_ipc::wire::stable::local_query::{ChangesQuery, Detail, Filter, Position};

struct Space {
    store: Store,
    index: u64,
    dir: TempDir,
}

impl Space {
    fn new() -> Space {
        Space::starting_with(&[])
    }

    /// Applies `commands` before the format level is raised.
    fn starting_with(commands: &[Command]) -> Space {
        let dir = TempDir::new().unwrap();
        let store = Store::open(options(dir.path())).unwrap();
        store.create_replica(ETCD_GROUP, ReplicaId(1), KeyRange::full()).unwrap();
        let mut space = Space { store, index: 0, dir };
        for command in commands {
            space.apply(0, command);
        }
        space.apply(0, &Command::Raise { level: ETCD_LEVEL });
        space.apply(0, &open_session());
        space
    }

    fn apply(&mut self, elapsed_ms: u32, command: &Command) -> Outcome {
        let outcomes =
            self.store.apply(ETCD_GROUP, &[entry_after(self.index, 1_000, elapsed_ms, command)], self.index).unwrap();
        self.index += 1;
        decode(&outcomes[0].1).unwrap()
    }

    fn set_rules(&mut self, history_ms: u64, quota_bytes: u64) {
        let rules = Rules { history_ms, quota_bytes, ..Rules::default() };
        self.apply(
            0,
            &Command::Lead { node: NodeId(1), cause: mareedb_ipc::wire::stable::command::Cause::NoLeader, rules },
        );
    }

    fn run(&mut self, by: &str, op: Op) -> Outcome {
        let origin = SessionRef { session: SESSION, sequence: self.index, low_water: self.index };
        self.apply(0, &Command::WriteBy { origin, epoch: 1, idempotency: None, txn: op.into(), by: by.into() })
    }

    /// Returns the revision after a request, or its rejection.
    fn request(&mut self, by: &str, request: EtcdRequest) -> Result<u64, Rejection> {
        let Outcome::Done(result) = self.run(by, Op::Etcd(Box::new(request))) else { panic!("not applied") };
        match &result.results[0] {
            OpResult::Etcd(EtcdResult::Rejected(rejection)) => Err(*rejection),
            OpResult::Etcd(EtcdResult::Renewed(ttls)) => ttls[0].and(Ok(result.revision.0)),
            _ => Ok(result.revision.0),
        }
    }

    fn steps(&mut self, steps: impl IntoIterator<Item = Step>) -> Result<u64, Rejection> {
        self.request("", EtcdRequest::Steps { steps: steps.into_iter().collect(), restriction: None })
    }

    fn query(&self, kind: LocalQueryKind) -> Option<LocalQueryResponse> {
        match self.store.local_query(&LocalQuery { group: ETCD_GROUP, epoch: 0, min_index: 0, kind }, 4 << 20) {
            Err(LocalQueryError::Read(ReadError::Compacted { .. })) => None,
            response => Some(response.unwrap()),
        }
    }

    /// Returns the number of keys at a revision, or `None` if it is compacted.
    fn count(&self, revision: u64) -> Option<u64> {
        let query =
            PageQuery { span: all(), revision: Some(Revision(revision)), limit: 0, keys_only: true, counts: true };
        let LocalQueryResponse::EtcdPage(page) = self.query(LocalQueryKind::EtcdPage(query))? else { panic!() };
        Some(page.count)
    }

    /// Returns the number of events from a revision on, or `None` if it is compacted.
    fn events(&self, from: u64) -> Option<usize> {
        let query = ChangesQuery {
            after: Position::after(Revision(from - 1)),
            until: Revision(u64::MAX),
            filter: Filter::all(),
            detail: Detail::Index,
            target_bytes: u32::MAX,
        };
        let LocalQueryResponse::Changes(page) = self.query(LocalQueryKind::Changes(query))? else { panic!() };
        Some(page.changes.len())
    }

    /// Drops all history that may be dropped, and restarts the store.
    fn collect_and_restart(self) -> Space {
        let Space { store, index, dir } = self;
        let replica = store.replica(ETCD_GROUP).unwrap();
        // The first round starts the grace period.
        replica.collect_old_versions().unwrap();
        replica.collect_old_versions().unwrap();
        replica.flush().unwrap();
        replica.tree().table_ids().into_iter().rev().for_each(|id| replica.tree().purge(id, u64::MAX).unwrap());
        drop((replica, store));
        Space { store: Store::open(options(dir.path())).unwrap(), index, dir }
    }
}

fn all() -> Span {
    Span { start: Bytes::new(), end: Bytes::new() }
}

fn set(key: &str, lease: u64) -> Step {
    Step::Put { key: key.to_owned().into(), value: Some("value".into()), lease: Some(lease), previous: false }
}

fn delete_all() -> Step {
    Step::Delete { span: all(), previous: false }
}

/// ETCD-1
#[test]
fn only_a_change_of_keys_consumes_a_revision() {
    let mut space = Space::new();
    assert_eq!(space.steps([delete_all()]), Ok(1));
    assert_eq!(space.request("", EtcdRequest::Grant { lease: u64::MAX, ttl_ms: 2_000 }), Ok(1));
    assert_eq!(space.steps([set("a", u64::MAX), set("b", u64::MAX)]), Ok(2));
    space.set_rules(0, 0);
    space.apply(0, &Command::Seal);
    space.run("", Op::ExpireDue);
    let mut space = space.collect_and_restart();
    space.apply(3_000, &Command::Tick);
    space.run("", Op::ExpireDue);
    assert_eq!(space.steps([]), Ok(3));
    assert_eq!([1, 2, 3].map(|revision| space.count(revision)), [Some(0), Some(2), Some(0)]);
    assert_eq!(space.run("", put(b"native", b"")), Outcome::Unsupported);
}

/// Grants a lease of 10 s and runs `interrupt` 4 s later. Returns the seconds for which the lease lasts after that.
fn lifetime_after(level: u32, interrupt: impl Fn(&mut Space)) -> u64 {
    let mut space = Space::new();
    space.apply(0, &Command::Raise { level });
    space.request("", EtcdRequest::Grant { lease: 7, ttl_ms: 10_000 }).unwrap();
    (0..4).for_each(|_| drop(space.apply(1_000, &Command::Tick)));
    interrupt(&mut space);
    let (mut space, mut reported) = (space.collect_and_restart(), Vec::new());
    space.run("", Op::ExpireDue);
    while let Some(LocalQueryResponse::Lease(Some((_, left_ms)))) = space.query(LocalQueryKind::Lease { id: 7 }) {
        reported.push(left_ms);
        space.apply(1_000, &Command::Tick);
        space.run("", Op::ExpireDue);
    }
    assert!(reported.iter().rev().zip(0..).all(|(left_ms, seconds)| *left_ms == seconds * 1_000), "{reported:?}");
    reported.len().saturating_sub(1) as u64
}

/// ETCD-15, LEASE-2
#[test]
fn outages_and_elections_restart_a_lease_but_add_at_most_its_ttl() {
    let outage = |space: &mut Space| drop(space.apply(13_000, &Command::Tick));
    let election = |space: &mut Space| space.set_rules(0, 0);
    let elections = |space: &mut Space| {
        for _ in 0..13 {
            space.apply(1_000, &Command::Tick);
            election(space);
        }
    };
    for (level, expected) in [(ETCD_LEVEL, [6, 0, 6, 0]), (SCALE_LEVEL, [6, 10, 10, 3])] {
        let cases: [&dyn Fn(&mut Space); 4] = [&|_| {}, &outage, &election, &elections];
        assert_eq!(cases.map(|case| lifetime_after(level, case)), expected, "level {level}");
    }
}

/// ETCD-2
#[test]
fn a_rejected_request_leaves_no_writes() {
    let mut space = Space::new();
    space.set_rules(0, 13);
    assert_eq!(space.steps([set("a", 0)]), Ok(2));
    assert_eq!(space.steps([delete_all(), set("a", 0)]), Err(Rejection::DuplicateKey));
    let too_much = EtcdRequest::Steps { steps: vec![set("b", 0), set("c", 0)], restriction: None };
    assert_eq!(space.run("", Op::Etcd(Box::new(too_much))), Outcome::QuotaExceeded);
    assert_eq!(space.steps([set("b", 0)]), Ok(3));
    assert_eq!((space.count(3), space.events(1)), (Some(2), Some(2)));
}

/// ETCD-3: this is also how etcd's operators free space, so no later write may be needed.
#[test]
fn compaction_drops_old_versions_and_keeps_the_events_of_its_revision() {
    let mut space = Space::new();
    assert_eq!(space.steps([set("a", 0), set("b", 0)]), Ok(2));
    assert_eq!(space.steps([delete_all()]), Ok(3));
    assert_eq!(space.request("", EtcdRequest::Compact(Revision(3))), Ok(3));
    assert_eq!((space.count(2), space.events(2)), (None, Some(4)), "running watches should get a grace period");
    let space = space.collect_and_restart();
    assert_eq!((space.count(2), space.count(3)), (None, Some(0)));
    assert_eq!((space.events(2), space.events(3)), (None, Some(2)));
    let pin = space.store.replica(ETCD_GROUP).unwrap().tree().pin();
    assert_eq!(pin.keys_backwards(b"h".to_vec(), crate::state::tree::after_prefix(b"h")).count(), 0);
}

#[test]
fn history_expires_with_time_only_if_it_is_limited() {
    for (history_ms, expected) in [(0, Some(1)), (100, None)] {
        let mut space = Space::new();
        space.set_rules(history_ms, 0);
        space.steps([set("a", 0)]).unwrap();
        space.steps([set("b", 0)]).unwrap();
        space.apply(1_000, &Command::Tick);
        let space = space.collect_and_restart();
        assert_eq!((space.count(2), space.count(3)), (expected, Some(2)));
    }
}

#[test]
fn a_recovery_skips_the_revisions_that_lost_nodes_may_have_issued() {
    let mut space = Space::new();
    space.steps([set("a", 0)]).unwrap();
    space.apply(0, &Command::Advance { to: Revision(0) });
    assert_eq!(space.steps([set("b", 0)]), Ok(LOST_REVISIONS_MAX + 3));
    assert_eq!((space.events(3), space.count(LOST_REVISIONS_MAX + 2)), (None, Some(1)));
}

#[test]
fn a_survivor_that_missed_the_first_entries_also_skips_revisions() {
    let mut space = Space::starting_with(&[Command::Advance { to: Revision(0) }]);
    assert_eq!(space.steps([set("a", 0)]), Ok(LOST_REVISIONS_MAX + 2));
    assert_eq!((space.events(2), space.events(LOST_REVISIONS_MAX + 2)), (None, Some(1)));
}

/// ETCD-4
#[test]
fn a_reused_lease_id_belongs_to_its_new_owner() {
    let mut space = Space::new();
    let only = |prefixes: &[&'static str]| {
        Some(Restriction { user: "ann".into(), prefixes: prefixes.iter().copied().map(Bytes::from).collect() })
    };
    let uses = |restriction: Option<Restriction>| {
        [
            EtcdRequest::Steps { steps: vec![set("a/3", 7)], restriction: restriction.clone() },
            EtcdRequest::Renew(vec![(7, restriction.clone())]),
            EtcdRequest::Revoke { lease: 7, restriction },
        ]
    };
    let forbidden = [Err(Rejection::LeaseForbidden); 3];
    space.request("ann", EtcdRequest::Grant { lease: 7, ttl_ms: 2_000 }).unwrap();
    space.steps([set("a/1", 7), set("a/2", 7), set("b/1", 7)]).unwrap();
    assert_eq!(uses(only(&["a/"])).map(|request| space.request("ann", request)), forbidden);
    assert_eq!(uses(only(&["a/", "b/"])).map(|request| space.request("ann", request)), [Ok(3), Ok(3), Ok(4)]);
    space.request("bob", EtcdRequest::Grant { lease: 7, ttl_ms: 2_000 }).unwrap();
    assert_eq!(uses(only(&["a/", "b/"])).map(|request| space.request("ann", request)), forbidden);
    // From level 5, only the keys of the lease decide.
    space.apply(0, &Command::Raise { level: SCALE_LEVEL });
    space.steps([set("b/1", 7)]).unwrap();
    assert_eq!(uses(only(&["a/"])).map(|request| space.request("ann", request)), forbidden);
    assert_eq!(uses(only(&["a/", "b/"])).map(|request| space.request("ann", request)), [Ok(6), Ok(6), Ok(7)]);
}

#[test]
fn etcd_checks_detect_planted_faults() {
    assert_detects(Fault::EtcdRevisionsSkipped, only_a_change_of_keys_consumes_a_revision);
    assert_detects(Fault::LeasesBeginAnew, outages_and_elections_restart_a_lease_but_add_at_most_its_ttl);
    assert_detects(Fault::EtcdStepsKept, a_rejected_request_leaves_no_writes);
    assert_detects(Fault::EtcdBoundaryDropped, compaction_drops_old_versions_and_keeps_the_events_of_its_revision);
    assert_detects(Fault::EtcdLeasesShared, a_reused_lease_id_belongs_to_its_new_owner);
}
