//! Tests a reader over real rings, with the test acting as gatewayd.

use super::*;
use crate::state::StoreOptions;
use bytes::Bytes;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::read::{ReadCall, ReadReply, SentReadCall};
use mareedb_ipc::wire::stable::command::{
    Command, MIN_LEVEL, Op, Outcome, Rules, SessionRef, Stamp, Txn, encode_command,
};
use mareedb_ipc::wire::stable::forwarded::{ReadRequest, ReadResponse};
use mareedb_ipc::wire::stable::local_query::{ChangesPage, Filter, LocalQuery, LocalQueryResponse, Position};
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, NodeId, RandomId, ReplicaId, Revision, decode};
use mareedb_ipc::{Channel, Role, Waiter};
use tempfile::TempDir;

const CHANNEL: Channel = Channel::Read(0);
const TIMEOUT: Duration = Duration::from_secs(60);

struct Fixture {
    store: Store,
    node: NodeInProcess,
    sender: Sender,
    receiver: Receiver,
    doorbell: Doorbell,
    next: u64,
    _dir: TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let mut fixture = Fixture::at_level_0();
        fixture.apply(&Command::Raise { level: MIN_LEVEL });
        fixture
    }

    fn at_level_0() -> Fixture {
        let dir = TempDir::new().unwrap();
        let store = Store::open(StoreOptions {
            dir: dir.path().join("state"),
            cache_bytes: 1 << 20,
            unflushed_bytes_max: 1 << 20,
            proofs_bytes: 1 << 20,
            initial_rules: Rules { history_ms: 1000, ..Rules::default() },
        })
        .unwrap();
        store.create_replica(FIRST_DATA_GROUP, ReplicaId(1), KeyRange::full()).unwrap();
        let node = NodeInProcess::small("");
        let mut gateway = node.attach(Role::Gateway);
        let mut fixture = Fixture {
            store,
            node,
            sender: gateway.sender(Role::Storage, CHANNEL),
            receiver: gateway.receiver(Role::Storage, CHANNEL),
            doorbell: gateway.doorbell(Waiter::Gateway),
            next: 0,
            _dir: dir,
        };
        fixture.apply(&Command::OpenSession { session: RandomId(1), node: NodeId(1) });
        fixture
    }

    fn start(&self) -> Vec<JoinHandle<RingError>> {
        let mut storage = self.node.attach(Role::Storage);
        let parts = Parts {
            store: self.store.clone(),
            sender: storage.sender(Role::Gateway, CHANNEL),
            receiver: storage.receiver(Role::Gateway, CHANNEL),
            doorbell: storage.doorbell(Waiter::Reader(0)),
            ringer: storage.ringer(Waiter::Reader(0)),
            progress: Arc::default(),
        };
        spawn(parts, "reader-test").unwrap()
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        let position = LogPosition { term: 1, index: self.next };
        self.next += 1;
        let payload = Stamp::at(Revision::from_unix_ms(self.next)).prepend_to(&encode_command(command));
        let entry = LogEntry { position, body: EntryBody::Normal(payload) };
        let outcomes = self.store.apply(FIRST_DATA_GROUP, &[entry], 0).unwrap();
        decode(&outcomes[0].1).unwrap()
    }

    /// Applies a put and returns the index of its entry.
    fn put(&mut self, key: &[u8], value: &[u8]) -> u64 {
        let origin = SessionRef { session: RandomId(1), sequence: self.next, low_water: self.next };
        let op = Op::Put { key: Bytes::copy_from_slice(key), value: Bytes::copy_from_slice(value) };
        let txn = Txn { success: vec![op], ..Txn::default() };
        let outcome = self.apply(&Command::Write { origin, epoch: 1, idempotency: None, txn });
        assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
        self.next - 1
    }

    fn call(&mut self, call: u64, min_index: u64, wait: Duration) {
        let call = SentReadCall::now(self.range_call(call, min_index, wait));
        self.send(&call);
    }

    fn range_call(&self, call: u64, min_index: u64, wait: Duration) -> ReadCall {
        let query = Query::Range {
            start: Bytes::new(),
            end: Bytes::new(),
            limit: 1000,
            max_bytes: u32::MAX,
            revision: None,
            keys_only: false,
        };
        ReadCall {
            call,
            wait_ms: u32::try_from(wait.as_millis()).unwrap(),
            awaits_revision: false,
            read: Read::Keys(ReadRequest { group: FIRST_DATA_GROUP, epoch: 1, min_index, query }),
        }
    }

    fn send(&mut self, call: &SentReadCall) {
        assert!(self.sender.try_send(call).unwrap().is_some());
        self.sender.publish();
    }

    fn reply(&mut self) -> ReadReply {
        loop {
            if let Some((reply, end)) = self.receiver.try_recv().unwrap() {
                self.receiver.release(end);
                return reply;
            }
            if self.receiver.arm().unwrap() {
                assert!(self.doorbell.wait(Some(TIMEOUT)), "no reply");
            }
        }
    }

    fn up(&mut self) -> u64 {
        match self.reply() {
            ReadReply::Up { attachment } => attachment,
            other => panic!("{other:?}"),
        }
    }

    fn response(&mut self) -> (u64, Result<ReadResponse, ReadError>) {
        match self.reply() {
            ReadReply::Keys { call, result } => (call, result),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_reader_sends_up_and_then_responds() {
    let mut fixture = Fixture::new();
    let index = fixture.put(b"k", b"v");
    let _reader = fixture.start();
    assert!(fixture.up() > 0);
    fixture.call(7, index, TIMEOUT);
    let (call, result) = fixture.response();
    let response = result.unwrap();
    assert_eq!((call, response.applied_index), (7, index));
    assert_eq!(response.items[0].value, Bytes::from_static(b"v"));
    fixture.call(8, index + 1, Duration::ZERO);
    assert_eq!(fixture.response(), (8, Err(ReadError::NotApplied)));
}

/// Simulates a takeover while one thread is executing the first call.
#[test]
fn the_store_wakes_the_reader_for_calls_parked_after_a_takeover() {
    let fixture = Fixture::new();
    let mut storage = fixture.node.attach(Role::Storage);
    let has_parked = Arc::new(AtomicBool::new(false));
    let (sender, receiver) = (storage.sender(Role::Gateway, CHANNEL), storage.receiver(Role::Gateway, CHANNEL));
    let mut calls = Calls::new(sender, receiver, has_parked.clone());
    for number in [1, 2] {
        let call = fixture.range_call(number, fixture.next, TIMEOUT);
        calls.finish((Instant::now() + TIMEOUT, call), CallResult::Keys(Err(ReadError::NotApplied)));
    }
    calls.check_parked(&fixture.store);
    let first = calls.next_due();
    calls.check_parked(&fixture.store);
    let second = calls.next_due().unwrap();
    assert_eq!(first.map(|(_, call)| call.call), Some(1));
    calls.finish(second, CallResult::Keys(Err(ReadError::NotApplied)));
    assert!(has_parked.load(Ordering::Relaxed));
}

#[test]
fn a_call_waits_for_a_future_revision_if_requested() {
    let mut fixture = Fixture::new();
    fixture.put(b"k", b"old");
    let _reader = fixture.start();
    fixture.up();
    // In these tests, revisions are derived from log indexes.
    let next = Revision::from_unix_ms(fixture.next + 1);
    let call_at_next = |fixture: &Fixture, call, awaits_revision, wait| {
        let mut call = fixture.range_call(call, 0, wait);
        call.awaits_revision = awaits_revision;
        if let Read::Keys(read) = &mut call.read
            && let Query::Range { revision, .. } = &mut read.query
        {
            *revision = Some(next);
        }
        SentReadCall::now(call)
    };
    for (call, awaits, wait) in [(1, true, TIMEOUT), (2, false, TIMEOUT), (3, true, Duration::from_millis(20))] {
        let call = call_at_next(&fixture, call, awaits, wait);
        fixture.send(&call);
    }
    let mut completed = Vec::new();
    for _ in 0..2 {
        let (call, result) = fixture.response();
        completed.push(call);
        let is_future = matches!(result, Err(ReadError::FutureRevision { .. } | ReadError::NotApplied));
        assert!(is_future, "{result:?}");
    }
    completed.sort_unstable();
    assert_eq!(completed, [2, 3]);
    fixture.put(b"k", b"new");
    let (call, result) = fixture.response();
    assert_eq!(call, 1);
    assert_eq!(result.unwrap().items[0].value, Bytes::from_static(b"new"));
}

#[test]
fn a_changes_query_waits_until_an_entry_is_applied() {
    let mut fixture = Fixture::new();
    fixture.put(b"old", b"v");
    let _reader = fixture.start();
    fixture.up();
    let after = Position::after(Revision::from_unix_ms(fixture.next));
    for (call, awaits_revision) in [(1, true), (2, false)] {
        let query = LocalQueryKind::Changes(ChangesQuery {
            after: after.clone(),
            until: Revision(u64::MAX),
            filter: Filter::all(),
            detail: Detail::Index,
            target_bytes: u32::MAX,
        });
        let local_query = LocalQuery { group: FIRST_DATA_GROUP, min_index: 0, kind: query, epoch: 0 };
        let call = ReadCall {
            awaits_revision,
            read: Read::LocalQuery(Box::new(local_query)),
            ..fixture.range_call(call, 0, 2 * TIMEOUT)
        };
        fixture.send(&SentReadCall::now(call));
    }
    let page = |fixture: &mut Fixture| -> (u64, ChangesPage) {
        match fixture.reply() {
            ReadReply::LocalQuery { call, result: Ok(LocalQueryResponse::Changes(page)) } => (call, page),
            other => panic!("{other:?}"),
        }
    };
    // Calls are received in order, so the first one is parked by now.
    let (call, empty) = page(&mut fixture);
    assert_eq!((call, empty.changes, empty.upto), (2, Vec::new(), after));
    fixture.put(b"new", b"v");
    let (call, outcome) = page(&mut fixture);
    let revision = Revision::from_unix_ms(fixture.next);
    assert_eq!((call, outcome.upto), (1, Position::after(revision)));
    let changes: Vec<_> = outcome.changes.iter().map(|it| (it.revision, &it.key[..])).collect();
    assert_eq!(changes, [(revision, &b"new"[..])]);
}

#[test]
fn a_call_waits_for_its_index_without_blocking_others() {
    // LIN-1
    let mut fixture = Fixture::new();
    let _reader = fixture.start();
    fixture.up();
    let index = fixture.next;
    fixture.call(1, index + 1, TIMEOUT);
    fixture.call(2, index, TIMEOUT);
    fixture.call(3, 0, TIMEOUT);
    assert_eq!(fixture.response().0, 3);
    fixture.put(b"k", b"1");
    let (call, result) = fixture.response();
    assert_eq!((call, result.unwrap().applied_index), (2, index));
    fixture.put(b"k", b"2");
    let (call, result) = fixture.response();
    assert_eq!((call, result.unwrap().items[0].value.clone()), (1, Bytes::from_static(b"2")));
}

#[test]
fn mig_3_a_call_waits_until_its_group_has_the_minimum_level() {
    let mut fixture = Fixture::at_level_0();
    fixture.put(b"k", b"v");
    let _reader = fixture.start();
    fixture.up();
    fixture.call(1, 0, TIMEOUT);
    fixture.call(2, 0, Duration::from_millis(20));
    assert_eq!(fixture.response(), (2, Err(ReadError::NotApplied)), "MIG-3");
    fixture.apply(&Command::Raise { level: MIN_LEVEL });
    let (call, response) = fixture.response();
    assert_eq!((call, response.unwrap().items.len()), (1, 1));
}

#[test]
fn a_call_fails_if_its_index_is_not_applied_in_time() {
    let mut fixture = Fixture::new();
    let _reader = fixture.start();
    fixture.up();
    fixture.call(1, 1_000_000, Duration::from_millis(20));
    assert_eq!(fixture.response(), (1, Err(ReadError::NotApplied)));
}

#[test]
fn an_expired_call_is_not_executed() {
    let mut fixture = Fixture::new();
    let index = fixture.put(b"k", b"v");
    // Simulate a call that waited in the ring while the reader was busy or down.
    let mut late = SentReadCall::now(fixture.range_call(1, index, Duration::from_millis(5)));
    late.sent_us -= 6_000;
    fixture.send(&late);
    let mut long = SentReadCall::now(fixture.range_call(2, index, TIMEOUT));
    long.sent_us -= 6_000;
    fixture.send(&long);
    let _reader = fixture.start();
    fixture.up();
    assert_eq!(fixture.response(), (1, Err(ReadError::NotApplied)));
    let (call, result) = fixture.response();
    assert_eq!((call, result.unwrap().applied_index), (2, index));
}

#[test]
fn a_get_is_executed_shortly_after_its_deadline_but_not_long_after() {
    let mut fixture = Fixture::new();
    let index = fixture.put(b"k", b"v");
    let _reader = fixture.start();
    fixture.up();
    let mut is_served = |min_index: u64, late_us: u64| {
        let mut get = SentReadCall::now(fixture.range_call(1, min_index, Duration::ZERO));
        let Read::Keys(read) = &mut get.call.read else { unreachable!() };
        read.query = Query::Get { key: Bytes::from_static(b"k"), revision: None };
        get.sent_us -= late_us;
        fixture.send(&get);
        fixture.response().1.is_ok()
    };
    // A busy machine may delay some attempts beyond the grace period.
    assert!((0..100).any(|_| is_served(index, 1_000)));
    assert!(!is_served(index + 1, 1_000), "LIN-1");
    assert!(!is_served(index, 1_000_000));
}

/// If a call that crashes the process stayed in the ring, it would also crash every successor.
#[test]
fn a_call_is_released_from_the_ring_before_it_is_executed() {
    let mut fixture = Fixture::new();
    let index = fixture.put(b"k", b"v");
    let _reader = fixture.start();
    fixture.up();
    let store = fixture.store.clone();
    let held = store.block_replicas();
    fixture.call(1, index, TIMEOUT);
    loop {
        let head = fixture.sender.head().unwrap();
        if head == fixture.sender.tail() {
            break;
        }
        if fixture.sender.arm_progress(head).unwrap() {
            assert!(fixture.doorbell.wait(Some(TIMEOUT)), "the call is still in the ring");
        }
    }
    drop(held);
    let (call, result) = fixture.response();
    assert_eq!((call, result.unwrap().applied_index), (1, index));
}

#[test]
fn no_wake_up_is_lost_between_parking_and_applying() {
    let mut fixture = Fixture::new();
    let _reader = fixture.start();
    fixture.up();
    for _ in 0..2000 {
        let index = fixture.next;
        fixture.call(index, index, TIMEOUT);
        // At this point, the reader may be anywhere between receiving the call and sleeping.
        fixture.put(b"k", b"v");
        let (call, result) = fixture.response();
        assert_eq!(call, index);
        assert!(result.unwrap().applied_index >= index);
    }
}

#[test]
fn responses_wait_for_ring_space_and_large_ones_are_truncated() {
    let mut fixture = Fixture::new();
    for number in 0..4u8 {
        fixture.put(&[number], &vec![number; 100 << 10]);
    }
    let _reader = fixture.start();
    fixture.up();
    // A 1 MiB ring carries messages of up to 256 KiB, so a response holds two values and the ring holds five responses.
    for call in 0..40 {
        fixture.call(call, 0, TIMEOUT);
    }
    let mut completed = Vec::new();
    for _ in 0..40 {
        let (call, result) = fixture.response();
        let response = result.unwrap();
        completed.push(call);
        assert_eq!((response.items.len(), response.more), (2, true));
    }
    completed.sort_unstable();
    assert!(completed.into_iter().eq(0..40));
}

#[test]
fn an_oversized_response_fails_and_the_reader_continues() {
    let mut fixture = Fixture::new();
    fixture.put(b"small", b"v");
    let after = Position::after(Revision::from_unix_ms(fixture.next));
    fixture.put(b"large", &vec![0; 300 << 10]);
    let _reader = fixture.start();
    fixture.up();
    let query = LocalQueryKind::Changes(ChangesQuery {
        after,
        until: Revision(u64::MAX),
        filter: Filter::all(),
        detail: Detail::Items { values: true, previous: false },
        target_bytes: 0,
    });
    let read = Read::LocalQuery(Box::new(LocalQuery { group: FIRST_DATA_GROUP, min_index: 0, kind: query, epoch: 0 }));
    fixture.send(&SentReadCall::now(ReadCall { read, ..fixture.range_call(1, 0, TIMEOUT) }));
    assert!(matches!(fixture.reply(), ReadReply::LocalQuery { call: 1, result: Err(_) }));
    fixture.call(2, 0, TIMEOUT);
    assert_eq!(fixture.response().0, 2);
}

#[test]
fn a_key_is_read_while_others_scan() {
    let mut fixture = Fixture::new();
    let index = fixture.put(b"k", b"v");
    let _reader = fixture.start();
    fixture.up();
    let store = fixture.store.clone();
    // Each round sends more scans than there are threads.
    let scans = 0..2 * THREADS as u64;
    for round in 0..3 {
        store.block_range_reads(FIRST_DATA_GROUP, || {
            for call in scans.clone() {
                fixture.call(call, index, TIMEOUT);
            }
            for call in 100..110 {
                let mut get = fixture.range_call(call, index, TIMEOUT);
                let Read::Keys(read) = &mut get.read else { unreachable!() };
                read.query = Query::Get { key: Bytes::from_static(b"k"), revision: None };
                fixture.send(&SentReadCall::now(get));
                let (completed, result) = fixture.response();
                assert_eq!((completed, result.unwrap().items.len()), (call, 1));
            }
        });
        let responses = scans.clone().map(|_| fixture.response());
        let mut completed: Vec<u64> = responses
            .map(|(call, result)| {
                assert_eq!(result.unwrap().items.len(), 1, "round {round}");
                call
            })
            .collect();
        completed.sort_unstable();
        assert!(completed.into_iter().eq(scans.clone()));
    }
}

#[test]
fn a_restarted_reader_sends_up_and_serves_the_calls_that_are_left() {
    let mut fixture = Fixture::new();
    // An earlier attachment is enough to simulate a reader that has exited.
    let first = {
        let mut storage = fixture.node.attach(Role::Storage);
        storage.sender(Role::Gateway, CHANNEL).attachment()
    };
    fixture.call(1, 0, TIMEOUT);
    let _reader = fixture.start();
    assert!(fixture.up() > first);
    assert_eq!(fixture.response().0, 1);
}
