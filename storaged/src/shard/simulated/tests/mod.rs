//! Tests a shard whose worker threads run only when the test calls them. The test acts as consensusd.

use super::*;
use crate::io::injected::{FailingSync, FreeBytes};
use crate::io::{Disk, StdDisk};
use crate::shard::main_loop::{AfterDurable, InternalRecord, Pending, Step};
use crate::shard::open::store_options;
use crate::shard::threads::Installed;
use crate::state::StoreError;
use bytes::Bytes;
use mareedb_config::Config;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::stable::command::{Cause, Command, Op, Rules, SessionRef, Stamp, Txn, encode_command};
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry, SnapshotMeta};
use mareedb_ipc::wire::storage::{FromStorage, ReplicaState, StorageRequest, StorageResponse, ToStorage};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, NodeId, RandomId, ReplicaId, Revision};
use mareedb_ipc::{Channel, Role};
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;

mod incomplete_copies;
mod several_shards;

const GROUP: mareedb_ipc::wire::GroupId = FIRST_DATA_GROUP;
const CHANNEL: Channel = Channel::Log(0);

struct Fixture {
    dir: TempDir,
    node: NodeInProcess,
    shard: SimShard,
    disk: StdDisk,
    consensus: Consensus,
}

struct Consensus {
    sender: mareedb_ipc::Sender,
    receiver: mareedb_ipc::Receiver,
    received: Vec<FromStorage>,
}

impl Consensus {
    fn attach(node: &NodeInProcess) -> Consensus {
        let mut inheritance = node.attach(Role::Consensus);
        Consensus {
            sender: inheritance.sender(Role::Storage, CHANNEL),
            receiver: inheritance.receiver(Role::Storage, CHANNEL),
            received: Vec::new(),
        }
    }
}

/// Creates a temporary directory, in memory if possible.
fn temp_dir() -> TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() { TempDir::new_in(memory).unwrap() } else { TempDir::new().unwrap() }
}

fn config(dir: &Path) -> Config {
    let mut config = Config::default();
    config.server.data_dir = dir.to_string_lossy().into_owned();
    config.storage.segment_bytes = 1 << 20;
    // Disable the cache, so that reads see a test's changes to the files.
    config.storage.cache_bytes = 0;
    config
}

/// Returns blank entries, except for a `Lead` command at index 1.
fn entries(indexes: std::ops::RangeInclusive<u64>) -> Vec<LogEntry> {
    let lead = Command::Lead { node: NodeId(1), cause: Cause::NoLeader, rules: Rules::default() };
    let entry = |index| LogEntry {
        position: at(index),
        body: if index == 1 {
            EntryBody::Normal(Stamp::at(Revision::from_unix_ms(1)).prepend_to(&encode_command(&lead)))
        } else {
            EntryBody::Blank
        },
    };
    indexes.map(entry).collect()
}

fn at(index: u64) -> LogPosition {
    LogPosition { term: 1, index }
}

fn open(node: &NodeInProcess, dir: &Path) -> SimShard {
    try_open(node, dir).unwrap()
}

fn try_open(node: &NodeInProcess, dir: &Path) -> Result<SimShard, ExitReason> {
    let log_dir = dir.join("log");
    StdDisk::open(&log_dir).unwrap();
    let disks: Disks = Arc::new(move || Box::new(StdDisk::unlocked(&log_dir)));
    let mut inheritance = node.attach(Role::Storage);
    let mut storage = SimStorage::open(&mut inheritance, &config(dir), vec![disks])?;
    Ok(storage.with_log.remove(&0).unwrap())
}

impl Fixture {
    fn new() -> Fixture {
        let dir = temp_dir();
        let node = NodeInProcess::small("");
        Fixture {
            shard: open(&node, dir.path()),
            disk: StdDisk::unlocked(&dir.path().join("log")),
            consensus: Consensus::attach(&node),
            dir,
            node,
        }
    }

    /// Drops the shard to simulate a crash, and starts a new one.
    fn restart(self) -> Fixture {
        let Fixture { dir, node, shard, disk, consensus } = self;
        drop(shard);
        let shard = open(&node, dir.path());
        Fixture { dir, node, shard, disk, consensus }
    }

    /// Creates a shard with one replica whose log contains `entries`.
    fn with_log(entries: Vec<LogEntry>) -> Fixture {
        let mut fixture = Fixture::new();
        fixture.send(&ToStorage::CreateReplica { group: GROUP, replica: ReplicaId(1), range: KeyRange::full() });
        fixture.send(&ToStorage::Append { group: GROUP, entries });
        fixture.run(&Thread::ALL);
        fixture
    }

    fn send(&mut self, message: &ToStorage) {
        assert!(self.consensus.sender.try_send(message).unwrap().is_some());
        self.consensus.sender.publish();
    }

    fn request(&mut self, request: u64, body: StorageRequest) {
        self.send(&ToStorage::Request { request, body });
    }

    /// Runs the main loop, its writes and the given threads until all are idle.
    fn run(&mut self, threads: &[Thread]) {
        self.try_run(threads).unwrap();
    }

    fn try_run(&mut self, threads: &[Thread]) -> Result<(), ExitReason> {
        loop {
            let mut idle = self.shard.turn()?;
            for write in self.shard.take_started_writes() {
                let location = &write.location;
                let result = self.disk.write(location.segment, location.offset, &write.bytes);
                self.shard.complete_write(write.lsn, result);
                idle = false;
            }
            for thread in threads {
                idle &= self.shard.work(*thread)? == WorkOutcome::Idle;
            }
            while let Some((message, end)) = self.consensus.receiver.try_recv().unwrap() {
                self.consensus.receiver.release(end);
                self.consensus.received.push(message);
            }
            if idle {
                return Ok(());
            }
        }
    }

    /// Attaches a new consensusd and sends its `Hello`.
    fn restart_consensus(&mut self) -> u64 {
        self.consensus = Consensus::attach(&self.node);
        let attachment = self.consensus.sender.attachment();
        self.send(&ToStorage::Hello { attachment, number: 1 });
        attachment
    }

    fn response(&self, wanted: u64) -> Option<&StorageResponse> {
        self.consensus.received.iter().find_map(|message| match message {
            FromStorage::Response { request, body } if *request == wanted => Some(body),
            _ => None,
        })
    }

    fn recovered(&self) -> Option<&ReplicaState> {
        self.consensus.received.iter().find_map(|message| match message {
            FromStorage::Recovered { replicas, .. } => replicas.first(),
            _ => None,
        })
    }
}

/// Sends a snapshot up to entry `last` to `target`, without calling `finish_install`.
fn receive(target: &Store, last: u64) -> (RandomId, SnapshotMeta) {
    let dir = temp_dir();
    let source = Store::open(store_options(&config(dir.path()))).unwrap();
    source.create_replica(GROUP, ReplicaId(2), KeyRange::full()).unwrap();
    source.apply(GROUP, &entries(0..=last), u64::MAX).unwrap();
    let (snapshot, meta) = source.open_snapshot(GROUP).unwrap();
    let install = RandomId::generate();
    target.begin_install(GROUP, install).unwrap();
    let chunk = source.read_snapshot(snapshot, &[], 1 << 20).unwrap();
    assert_eq!(chunk.next, None);
    target.install_chunk(install, 0, &chunk).unwrap();
    (install, meta)
}

/// Returns all threads except the apply thread.
fn all_but_apply() -> Vec<Thread> {
    let mut threads = Thread::ALL.to_vec();
    threads.retain(|thread| *thread != Thread::Apply);
    threads
}

/// RAFT-2
#[test]
fn a_new_consensusd_gets_no_state_while_a_snapshot_is_being_installed() {
    let mut fixture = Fixture::with_log(entries(0..=5));
    let (install, meta) = receive(fixture.shard.store(), 50);
    fixture.request(1, StorageRequest::FinishInstall { group: GROUP, install, meta: meta.clone() });
    fixture.run(&all_but_apply());
    let attachment = fixture.restart_consensus();
    fixture.run(&all_but_apply());
    assert_eq!(fixture.recovered(), None, "the log is about to change");
    // The snapshot is installed, but not yet recorded in the log.
    assert_eq!(fixture.shard.work(Thread::Apply).unwrap(), WorkOutcome::Worked);
    assert!(!fixture.shard.turn().unwrap());
    assert_eq!(fixture.recovered(), None);
    fixture.run(&all_but_apply());
    let state = fixture.recovered().unwrap();
    assert_eq!((state.last, state.purged), (Some(at(50)), Some(at(50))));
    assert_eq!(state.applied, meta);
    assert!(
        fixture
            .consensus
            .received
            .iter()
            .any(|message| matches!(message, FromStorage::Recovered { attachment: of, .. } if *of == attachment))
    );
    // The new consensusd's appends follow the snapshot.
    fixture.send(&ToStorage::Append { group: GROUP, entries: entries(51..=52) });
    fixture.run(&Thread::ALL);
    assert_eq!(fixture.shard.log().index.groups[&GROUP].last, Some(at(52)), "RAFT-2");
}

#[test]
fn a_new_consensusd_gets_no_state_while_its_predecessors_entries_are_applied() {
    let mut fixture = Fixture::with_log(entries(0..=5));
    fixture.request(1, StorageRequest::Apply { group: GROUP, results_from: u64::MAX, upto: at(3) });
    fixture.run(&all_but_apply());
    fixture.restart_consensus();
    fixture.run(&all_but_apply());
    assert_eq!(fixture.recovered(), None);
    fixture.run(&Thread::ALL);
    let applied = fixture.recovered().unwrap().applied.last_applied;
    assert_eq!(applied, Some(at(3)));
    // The persisted state that consensusd receives later is no newer than the reported applied state.
    fixture.shard.store().flush(GROUP).unwrap();
    fixture.request(2, StorageRequest::CurrentSnapshot { group: GROUP });
    fixture.run(&Thread::ALL);
    let persisted = fixture.consensus.received.iter().find_map(|message| match message {
        FromStorage::Response { request: 2, body: StorageResponse::MaybeSnapshot(meta) } => meta.clone(),
        _ => None,
    });
    assert_eq!(persisted.unwrap().last_applied, applied);
}

/// RAFT-2: the state is unsettled from the install request until its log record is durable.
#[test]
fn the_state_is_unsettled_during_an_installation() {
    let mut fixture = Fixture::with_log(entries(0..=2));
    let meta = SnapshotMeta { last_applied: Some(at(2)), membership: None };
    let installed = || Installed { request: Some(1), group: GROUP, meta: meta.clone() };
    let durable = || AfterDurable::Installed(installed());
    let main_loop = &mut fixture.shard.main_loop;
    assert!(main_loop.is_settled(u64::MAX));
    main_loop.applies_sent += 1;
    assert!(!main_loop.is_settled(u64::MAX), "the apply thread has the request");
    main_loop.reports.lock().applies_done += 1;
    main_loop.reports.lock().installed.push(installed());
    assert!(!main_loop.is_settled(u64::MAX), "the apply thread's report is unprocessed");
    main_loop.reports.lock().installed.clear();
    main_loop.internal.push_back(InternalRecord::Installed(installed()));
    assert!(!main_loop.is_settled(u64::MAX), "the record is waiting to be logged");
    main_loop.internal.clear();
    let mut pending = Pending::default();
    pending.steps.push((None, durable()));
    main_loop.pending = Some(pending);
    assert!(!main_loop.is_settled(u64::MAX), "the record is waiting for a segment");
    main_loop.pending = None;
    let (end, lsn, action) = (None, 7, durable());
    main_loop.queue.push_back(Step { end, lsn, action });
    assert!(!main_loop.is_settled(6), "the record is being written");
    assert!(main_loop.is_settled(7));
}

/// RAFT-2: if the shard responded that nothing was installed, consensusd would rely on a log that ends with the old
/// state.
#[test]
fn an_installation_with_an_unknown_result_completes_after_a_restart() {
    let mut fixture = Fixture::with_log(entries(0..=5));
    let (install, meta) = receive(fixture.shard.store(), 50);
    let finish = || StorageRequest::FinishInstall { group: GROUP, install, meta: meta.clone() };
    fixture.request(1, finish());
    fixture.run(&all_but_apply());
    // Use an error that is not a disk fault, because a fault would exit the process anyway.
    let failing = FailingSync::with(libc::ENOMEM);
    match fixture.shard.work(Thread::Apply) {
        Err(ExitReason::Failed(ExitCode::Io, reason)) => assert!(reason.contains("state"), "{reason}"),
        other => panic!("{other:?}"),
    }
    drop(failing);
    let mut fixture = fixture.restart();
    fixture.request(2, finish());
    fixture.run(&Thread::ALL);
    assert_eq!(fixture.response(1), None);
    assert_eq!(fixture.response(2), Some(&StorageResponse::Snapshot(meta)));
    let log = fixture.shard.log();
    assert_eq!(log.index.groups[&GROUP].last, Some(at(50)));
}

/// An error response would stop the group repeatedly.
#[test]
fn building_a_snapshot_waits_for_disk_space() {
    let mut fixture = Fixture::with_log(entries(0..=5));
    fixture.request(1, StorageRequest::Apply { group: GROUP, results_from: u64::MAX, upto: at(5) });
    fixture.run(&Thread::ALL);
    let full = FreeBytes::set(0);
    fixture.request(2, StorageRequest::BuildSnapshot { group: GROUP });
    fixture.run(&Thread::ALL);
    fixture.shard.flush_due().unwrap();
    fixture.run(&Thread::ALL);
    assert_eq!(fixture.response(2), None);
    drop(full);
    fixture.shard.flush_due().unwrap();
    fixture.run(&Thread::ALL);
    match fixture.response(2) {
        Some(StorageResponse::Snapshot(meta)) => assert_eq!(meta.last_applied, Some(at(5))),
        other => panic!("{other:?}"),
    }
}

/// Outcomes that do not fit into one response are looked up later through their entries. consensusd therefore must not
/// purge an entry whose outcome it still awaits, even if the entry is persisted.
#[test]
fn the_outcome_of_a_purged_entry_is_unavailable() {
    const LAST: u64 = 9;
    let normal = |index, command: &Command| {
        let stamp = Stamp::at(Revision::from_unix_ms(index + 1));
        LogEntry { position: at(index), body: EntryBody::Normal(stamp.prepend_to(&encode_command(command))) }
    };
    let key = Bytes::from_static(b"k");
    let session = RandomId(1);
    let write = |sequence, op| Command::Write {
        origin: SessionRef { session, sequence, low_water: 1 },
        epoch: 1,
        idempotency: None,
        txn: Txn { success: vec![op], ..Txn::default() },
    };
    let open = Command::OpenSession { session, node: NodeId(1) };
    let put = Op::Put { key: key.clone(), value: vec![7_u8; 60 << 10].into() };
    let mut log = vec![normal(0, &open), normal(1, &write(1, put))];
    // Together, the outcomes exceed the ring's maximum message size.
    for index in 2..=LAST {
        let key = key.clone();
        log.push(normal(index, &write(index, Op::Get { key })));
    }
    let mut fixture = Fixture::with_log(log);
    let apply = |results_from| StorageRequest::Apply { group: GROUP, results_from, upto: at(LAST) };
    let outcome_indexes = |fixture: &Fixture, request| match fixture.response(request) {
        Some(StorageResponse::Applied { outcomes, .. }) => {
            let indexes = outcomes.iter().map(|(index, _)| *index);
            indexes.collect::<Vec<u64>>()
        }
        other => panic!("{other:?}"),
    };
    let purge = |upto| ToStorage::Purge { group: GROUP, upto: at(upto) };
    fixture.request(1, apply(0));
    fixture.request(2, StorageRequest::BuildSnapshot { group: GROUP });
    fixture.run(&Thread::ALL);
    assert!(matches!(
        fixture.response(2),
        Some(StorageResponse::Snapshot(meta)) if meta.last_applied == Some(at(LAST))
    ));
    let first = outcome_indexes(&fixture, 1);
    let next = first.len() as u64;
    assert_eq!(first, (0..next).collect::<Vec<_>>());
    assert!(next < LAST, "the response should omit the last outcomes");
    // Purge the entries whose outcomes were returned.
    fixture.send(&purge(next - 1));
    fixture.request(3, apply(next));
    fixture.run(&Thread::ALL);
    assert_eq!(outcome_indexes(&fixture, 3).first(), Some(&next));
    // Purge one more entry.
    fixture.send(&purge(next));
    fixture.request(4, apply(next));
    fixture.run(&Thread::ALL);
    match fixture.response(4) {
        Some(StorageResponse::Failed { message }) => {
            let gone = format!("entry {next} is not in the log");
            assert!(message.contains(&gone), "{message}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_replica_is_created_by_a_thread_and_later_messages_wait_for_it() {
    let mut fixture = Fixture::new();
    fixture.send(&ToStorage::CreateReplica { group: GROUP, replica: ReplicaId(1), range: KeyRange::full() });
    fixture.send(&ToStorage::Append { group: GROUP, entries: entries(0..=2) });
    let mut threads = Thread::ALL.to_vec();
    threads.retain(|thread| *thread != Thread::Create);
    fixture.run(&threads);
    assert!(fixture.shard.has_work(Thread::Create));
    assert_eq!(fixture.shard.store().replicas(), []);
    assert!(fixture.shard.log().index.groups.is_empty());
    // If creation takes too long, the disk is reported as stalled (LIVE-3).
    fixture.shard.main_loop.config.storage.stall_limit_ms = 1;
    std::thread::sleep(Duration::from_millis(5));
    fixture.run(&threads);
    let status_page = fixture.shard.shared.status_page.reader();
    assert_eq!(status_page.get(Gauge::DiskStalled), 1);
    fixture.run(&Thread::ALL);
    assert_eq!(status_page.get(Gauge::DiskStalled), 0);
    assert!(fixture.shard.store().has(GROUP, ReplicaId(1)));
    let log = fixture.shard.log();
    assert_eq!(log.index.groups[&GROUP].replica, ReplicaId(1));
    assert_eq!(log.index.groups[&GROUP].last, Some(at(2)));
}

#[test]
fn corruption_found_by_a_reader_stops_the_shard() {
    let mut fixture = Fixture::with_log(entries(0..=5));
    fixture.request(1, StorageRequest::Apply { group: GROUP, results_from: u64::MAX, upto: at(5) });
    fixture.run(&Thread::ALL);
    fixture.shard.store().flush(GROUP).unwrap();
    let tables = fixture.dir.path().join("state/tree-0/tables");
    for table in std::fs::read_dir(tables).unwrap() {
        let path = table.unwrap().path();
        let bytes = std::fs::read(&path).unwrap();
        std::fs::write(&path, vec![0x55; bytes.len()]).unwrap();
    }
    // The read itself only returns an error.
    let store = fixture.shard.store();
    let (snapshot, _) = store.open_snapshot(GROUP).unwrap();
    let read = store.read_snapshot(snapshot, &[], 1 << 20);
    assert!(matches!(read, Err(StoreError::Damaged(_))), "{read:?}");
    match fixture.try_run(&Thread::ALL) {
        Err(ExitReason::Failed(ExitCode::StateDamaged, reason)) => {
            assert!(reason.contains("tree-0"), "{reason}");
        }
        other => panic!("{other:?}"),
    }
}

/// LIVE-1
#[test]
fn entries_that_write_little_are_flushed_once_they_are_slow_to_replay() {
    let fixture = Fixture::with_log(entries(0..=0));
    let (shared, store) = (&fixture.shard.shared, &fixture.shard.shared.store);
    let mut maintainer = crate::shard::maintenance::Maintainer::new();
    for index in (0..).take_while(|_| shared.replicas().replay_time() <= crate::shard::maintenance::REPLAY_TIME_MAX) {
        store.apply(GROUP, &entries(index..=index), u64::MAX).unwrap();
    }
    assert!(store.unflushed_bytes() < shared.unflushed_bytes_max / 8);
    maintainer.flush_due(shared).unwrap();
    assert_eq!(store.persisted(GROUP), store.applied(GROUP));
}
