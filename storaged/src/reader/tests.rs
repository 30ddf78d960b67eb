//! Tests a reader over real rings, with the test acting as gatewayd.

use super::*;
use crate::state::StoreOptions;
use bytes::Bytes;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::lasting::command::{
    Command, Op, Outcome, Rules, SessionRef, Stamp, Txn, WATCH_LEVEL, encode_command,
};
use mareedb_ipc::wire::lasting::forwarded::{ReadRequest, ReadResponse};
use mareedb_ipc::wire::lasting::inquiry::{Answer, ChangesPage, Filter, Inquiry, Position};
use mareedb_ipc::wire::lasting::log::{EntryBody, KeyRange, LogEntry};
use mareedb_ipc::wire::read::{ReadCall, ReadReply, SentReadCall};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, NodeId, RandomId, ReplicaId, Revision, decode};
use mareedb_ipc::{Lane, Role, Waiter};
use tempfile::TempDir;

const LANE: Lane = Lane::Read(0);
const LONG: Duration = Duration::from_secs(60);

struct Scene {
    store: Store,
    node: NodeInProcess,
    sender: Sender,
    receiver: Receiver,
    bell: Bell,
    next: u64,
    _dir: TempDir,
}

impl Scene {
    fn new() -> Scene {
        let dir = TempDir::new().unwrap();
        let store = Store::open(StoreOptions {
            dir: dir.path().join("state"),
            cache_bytes: 1 << 20,
            unflushed_bytes_max: 1 << 20,
            proofs_bytes: 1 << 20,
            first_rules: Rules { history_ms: 1000, ..Rules::default() },
        })
        .unwrap();
        store.create_replica(FIRST_DATA_GROUP, ReplicaId(1), KeyRange::whole()).unwrap();
        let node = NodeInProcess::small("");
        let mut gateway = node.attach(Role::Gateway);
        let mut scene = Scene {
            store,
            node,
            sender: gateway.sender(Role::Storage, LANE),
            receiver: gateway.receiver(Role::Storage, LANE),
            bell: gateway.bell(Waiter::Gateway),
            next: 0,
            _dir: dir,
        };
        scene.apply(&Command::OpenSession { session: RandomId(1), node: NodeId(1) });
        scene
    }

    fn start(&self) -> Vec<JoinHandle<RingError>> {
        let mut storage = self.node.attach(Role::Storage);
        let parts = Parts {
            store: self.store.clone(),
            sender: storage.sender(Role::Gateway, LANE),
            receiver: storage.receiver(Role::Gateway, LANE),
            bell: storage.bell(Waiter::Reader(0)),
            ringer: storage.ringer(Waiter::Reader(0)),
        };
        spawn(parts, "reader-test").unwrap()
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        let position = LogPosition { term: 1, index: self.next };
        self.next += 1;
        let payload = Stamp::at(Revision::from_unix_ms(self.next)).on(&encode_command(command));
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
                assert!(self.bell.wait(Some(LONG)), "no reply");
            }
        }
    }

    fn up(&mut self) -> u64 {
        match self.reply() {
            ReadReply::Up { attachment } => attachment,
            other => panic!("{other:?}"),
        }
    }

    fn answer(&mut self) -> (u64, Result<ReadResponse, ReadError>) {
        match self.reply() {
            ReadReply::Reply { call, result } => (call, result),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_reader_sends_up_and_then_answers() {
    let mut scene = Scene::new();
    let index = scene.put(b"k", b"v");
    let _reader = scene.start();
    assert!(scene.up() > 0);
    scene.call(7, index, LONG);
    let (call, result) = scene.answer();
    let response = result.unwrap();
    assert_eq!((call, response.applied_index), (7, index));
    assert_eq!(response.items[0].value, Bytes::from_static(b"v"));
    scene.call(8, index + 1, Duration::ZERO);
    assert_eq!(scene.answer(), (8, Err(ReadError::NotApplied)));
}

/// Simulates a takeover while one thread is executing the first call.
#[test]
fn the_store_rings_for_calls_that_a_thread_has_left_to_the_next() {
    let scene = Scene::new();
    let mut storage = scene.node.attach(Role::Storage);
    let has_parked = Arc::new(AtomicBool::new(false));
    let (sender, receiver) = (storage.sender(Role::Gateway, LANE), storage.receiver(Role::Gateway, LANE));
    let mut calls = Calls::new(sender, receiver, has_parked.clone());
    for number in [1, 2] {
        let call = scene.range_call(number, scene.next, LONG);
        calls.finish((Instant::now() + LONG, call), Found::Keys(Err(ReadError::NotApplied)));
    }
    calls.look_at_parked(&scene.store);
    let first = calls.next_due();
    calls.look_at_parked(&scene.store);
    let second = calls.next_due().unwrap();
    assert_eq!(first.map(|(_, call)| call.call), Some(1));
    calls.finish(second, Found::Keys(Err(ReadError::NotApplied)));
    assert!(has_parked.load(Ordering::Relaxed));
}

#[test]
fn a_call_for_a_future_revision_waits_if_it_awaits_it() {
    let mut scene = Scene::new();
    scene.put(b"k", b"old");
    let _reader = scene.start();
    scene.up();
    // In these tests, revisions are derived from log indexes.
    let next = Revision::from_unix_ms(scene.next + 1);
    let call_at_next = |scene: &Scene, call, awaits_revision, wait| {
        let mut call = scene.range_call(call, 0, wait);
        call.awaits_revision = awaits_revision;
        if let Read::Keys(read) = &mut call.read
            && let Query::Range { revision, .. } = &mut read.query
        {
            *revision = Some(next);
        }
        SentReadCall::now(call)
    };
    for (call, awaits, wait) in [(1, true, LONG), (2, false, LONG), (3, true, Duration::from_millis(20))] {
        let call = call_at_next(&scene, call, awaits, wait);
        scene.send(&call);
    }
    let mut answered = Vec::new();
    for _ in 0..2 {
        let (call, result) = scene.answer();
        answered.push(call);
        let is_future = matches!(result, Err(ReadError::FutureRevision { .. } | ReadError::NotApplied));
        assert!(is_future, "{result:?}");
    }
    answered.sort_unstable();
    assert_eq!(answered, [2, 3]);
    scene.put(b"k", b"new");
    let (call, result) = scene.answer();
    assert_eq!(call, 1);
    assert_eq!(result.unwrap().items[0].value, Bytes::from_static(b"new"));
}

#[test]
fn an_inquiry_for_changes_waits_until_an_entry_is_applied() {
    let mut scene = Scene::new();
    scene.apply(&Command::Raise { level: WATCH_LEVEL });
    scene.put(b"old", b"v");
    let _reader = scene.start();
    scene.up();
    let after = Position::after(Revision::from_unix_ms(scene.next));
    for (call, awaits_revision) in [(1, true), (2, false)] {
        let question = Question::Changes(ChangesQuestion {
            after: after.clone(),
            until: Revision(u64::MAX),
            filter: Filter::all(),
            detail: Detail::Index,
            enough_bytes: u32::MAX,
        });
        let inquiry = Inquiry { group: FIRST_DATA_GROUP, min_index: 0, question, epoch: 0 };
        let call =
            ReadCall { awaits_revision, read: Read::Inquiry(Box::new(inquiry)), ..scene.range_call(call, 0, 2 * LONG) };
        scene.send(&SentReadCall::now(call));
    }
    let page = |scene: &mut Scene| -> (u64, ChangesPage) {
        match scene.reply() {
            ReadReply::Answer { call, result: Ok(Answer::Changes(page)) } => (call, page),
            other => panic!("{other:?}"),
        }
    };
    // Calls are received in order, so the first one is parked by now.
    let (call, empty) = page(&mut scene);
    assert_eq!((call, empty.changes, empty.upto), (2, Vec::new(), after));
    scene.put(b"new", b"v");
    let (call, found) = page(&mut scene);
    let revision = Revision::from_unix_ms(scene.next);
    assert_eq!((call, found.upto), (1, Position::after(revision)));
    let changes: Vec<_> = found.changes.iter().map(|it| (it.revision, &it.key[..])).collect();
    assert_eq!(changes, [(revision, &b"new"[..])]);
}

#[test]
fn a_call_waits_for_its_index_and_holds_up_no_other() {
    // LIN-1
    let mut scene = Scene::new();
    let _reader = scene.start();
    scene.up();
    let index = scene.next;
    scene.call(1, index + 1, LONG);
    scene.call(2, index, LONG);
    scene.call(3, 0, LONG);
    assert_eq!(scene.answer().0, 3);
    scene.put(b"k", b"1");
    let (call, result) = scene.answer();
    assert_eq!((call, result.unwrap().applied_index), (2, index));
    scene.put(b"k", b"2");
    let (call, result) = scene.answer();
    assert_eq!((call, result.unwrap().items[0].value.clone()), (1, Bytes::from_static(b"2")));
}

#[test]
fn a_call_whose_index_is_not_applied_in_time_is_answered_so() {
    let mut scene = Scene::new();
    let _reader = scene.start();
    scene.up();
    scene.call(1, 1_000_000, Duration::from_millis(20));
    assert_eq!(scene.answer(), (1, Err(ReadError::NotApplied)));
}

#[test]
fn a_call_whose_deadline_has_passed_is_not_carried_out() {
    let mut scene = Scene::new();
    let index = scene.put(b"k", b"v");
    // Simulate a call that waited in the ring while the reader was busy or down.
    let mut late = SentReadCall::now(scene.range_call(1, index, Duration::from_millis(5)));
    late.sent_us -= 6_000;
    scene.send(&late);
    let mut long = SentReadCall::now(scene.range_call(2, index, LONG));
    long.sent_us -= 6_000;
    scene.send(&long);
    let _reader = scene.start();
    scene.up();
    assert_eq!(scene.answer(), (1, Err(ReadError::NotApplied)));
    let (call, result) = scene.answer();
    assert_eq!((call, result.unwrap().applied_index), (2, index));
}

/// If a call that crashes the process stayed in the ring, it would also crash every successor.
#[test]
fn a_call_has_left_the_ring_when_it_is_carried_out() {
    let mut scene = Scene::new();
    let index = scene.put(b"k", b"v");
    let _reader = scene.start();
    scene.up();
    let store = scene.store.clone();
    let held = store.hold_replicas();
    scene.call(1, index, LONG);
    loop {
        let head = scene.sender.head().unwrap();
        if head == scene.sender.tail() {
            break;
        }
        if scene.sender.arm_progress(head).unwrap() {
            assert!(scene.bell.wait(Some(LONG)), "the call is still in the ring");
        }
    }
    drop(held);
    let (call, result) = scene.answer();
    assert_eq!((call, result.unwrap().applied_index), (1, index));
}

#[test]
fn no_wake_up_is_lost_between_parking_and_applying() {
    let mut scene = Scene::new();
    let _reader = scene.start();
    scene.up();
    for _ in 0..2000 {
        let index = scene.next;
        scene.call(index, index, LONG);
        // At this point, the reader may be anywhere between receiving the call and sleeping.
        scene.put(b"k", b"v");
        let (call, result) = scene.answer();
        assert_eq!(call, index);
        assert!(result.unwrap().applied_index >= index);
    }
}

#[test]
fn answers_wait_for_room_and_large_ones_are_cut() {
    let mut scene = Scene::new();
    for number in 0..4u8 {
        scene.put(&[number], &vec![number; 100 << 10]);
    }
    let _reader = scene.start();
    scene.up();
    // A 1 MiB ring carries messages of up to 256 KiB, so a response holds two values and the ring holds five responses.
    for call in 0..40 {
        scene.call(call, 0, LONG);
    }
    let mut answered = Vec::new();
    for _ in 0..40 {
        let (call, result) = scene.answer();
        let response = result.unwrap();
        answered.push(call);
        assert_eq!((response.items.len(), response.more), (2, true));
    }
    answered.sort_unstable();
    assert!(answered.into_iter().eq(0..40));
}

#[test]
fn an_answer_that_no_message_holds_is_refused_and_the_reader_goes_on() {
    let mut scene = Scene::new();
    scene.apply(&Command::Raise { level: WATCH_LEVEL });
    scene.put(b"small", b"v");
    let after = Position::after(Revision::from_unix_ms(scene.next));
    scene.put(b"large", &vec![0; 300 << 10]);
    let _reader = scene.start();
    scene.up();
    let question = Question::Changes(ChangesQuestion {
        after,
        until: Revision(u64::MAX),
        filter: Filter::all(),
        detail: Detail::Items { values: true, previous: false },
        enough_bytes: 0,
    });
    let read = Read::Inquiry(Box::new(Inquiry { group: FIRST_DATA_GROUP, min_index: 0, question, epoch: 0 }));
    scene.send(&SentReadCall::now(ReadCall { read, ..scene.range_call(1, 0, LONG) }));
    assert!(matches!(scene.reply(), ReadReply::Answer { call: 1, result: Err(_) }));
    scene.call(2, 0, LONG);
    assert_eq!(scene.answer().0, 2);
}

#[test]
fn a_key_is_read_while_others_scan() {
    let mut scene = Scene::new();
    let index = scene.put(b"k", b"v");
    let _reader = scene.start();
    scene.up();
    let store = scene.store.clone();
    // Each round sends more scans than there are threads.
    let scans = 0..2 * THREADS as u64;
    for round in 0..3 {
        store.hold_ranges(FIRST_DATA_GROUP, || {
            for call in scans.clone() {
                scene.call(call, index, LONG);
            }
            for call in 100..110 {
                let mut get = scene.range_call(call, index, LONG);
                let Read::Keys(read) = &mut get.read else { unreachable!() };
                read.query = Query::Get { key: Bytes::from_static(b"k"), revision: None };
                scene.send(&SentReadCall::now(get));
                let (answered, result) = scene.answer();
                assert_eq!((answered, result.unwrap().items.len()), (call, 1));
            }
        });
        let answers = scans.clone().map(|_| scene.answer());
        let mut answered: Vec<u64> = answers
            .map(|(call, result)| {
                assert_eq!(result.unwrap().items.len(), 1, "round {round}");
                call
            })
            .collect();
        answered.sort_unstable();
        assert!(answered.into_iter().eq(scans.clone()));
    }
}

#[test]
fn a_restarted_reader_sends_up_and_serves_the_calls_that_are_left() {
    let mut scene = Scene::new();
    // An earlier attachment is enough to simulate a reader that has exited.
    let first = {
        let mut storage = scene.node.attach(Role::Storage);
        storage.sender(Role::Gateway, LANE).attachment()
    };
    scene.call(1, 0, LONG);
    let _reader = scene.start();
    assert!(scene.up() > first);
    assert_eq!(scene.answer().0, 1);
}
