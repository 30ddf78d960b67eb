//! A model of storaged: a disk that holds the durable state, and a process that loses all other state when it is
//! killed.
//!
//! An operation is durable exactly when the ring's head has passed it. A paused storaged reads operations from the ring
//! but does not persist them, like a slow device. The state machine is a map whose changes are durable immediately.

use crate::cluster::{TIMEOUT, lock};
use bytes::Bytes;
use mareedb_consensusd::members::testing::apply_txn;
use mareedb_ipc::wire::stable::command::{Command, Item, Outcome, TxnResult, unstamp};
use mareedb_ipc::wire::stable::command::{LEVEL, MIN_LEVEL};
use mareedb_ipc::wire::stable::forwarded::{ReadError, ReadResponse};
use mareedb_ipc::wire::stable::log::{
    COPY_RECORD, EntryBody, KeyRange, LogEntry, NodeRecord, SnapshotChunk, SnapshotMeta,
};
use mareedb_ipc::wire::stable::tamperlock::{Head, IntegrityStatus, SealMark};
use mareedb_ipc::wire::storage::HoldStatus;
use mareedb_ipc::wire::storage::{FromStorage, ReplicaState, StorageRequest, StorageResponse, ToStorage};
use mareedb_ipc::wire::tamperlock::{ChainState, ChainStatus};
use mareedb_ipc::wire::{GroupId, LogPosition, OperationId, RandomId, ReplicaId, Revision, Vote, encode};
use mareedb_ipc::{Channel, Inheritance, Role, Sender, StatusPageWriter, Waiter};
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The maximum number of outcomes per response. It is small so that consensusd must request the rest.
const OUTCOMES_MAX: usize = 3;

/// The durable state of a replica.
#[derive(Clone, Debug)]
pub struct Group {
    pub replica: ReplicaId,
    range: KeyRange,
    /// The last vote, with the operation that wrote it.
    pub vote: Option<(Vote, OperationId)>,
    pub purged: Option<LogPosition>,
    pub log: BTreeMap<u64, LogEntry>,
    committed: Option<LogPosition>,
    pub state: State,
}

/// A state machine.
#[derive(Clone, Debug)]
pub struct State {
    pub meta: SnapshotMeta,
    pub map: BTreeMap<Bytes, Bytes>,
    /// The level of the last `Raise` applied on this replica. A snapshot of the model has the highest level.
    pub level: u32,
    outcomes: BTreeMap<u64, Bytes>,
}

const EMPTY_META: SnapshotMeta = SnapshotMeta { last_applied: None, membership: None };

impl Default for State {
    fn default() -> Self {
        State { meta: EMPTY_META, map: BTreeMap::new(), level: 0, outcomes: BTreeMap::new() }
    }
}

/// A simulated disk, which survives restarts of storaged.
#[derive(Default)]
pub struct Disk {
    content: Mutex<Content>,
    changed: Condvar,
    /// While set, reads of the state fail, as they do while a replica restarts.
    pub rejects_reads: AtomicBool,
    /// While set, applied entries are reported with the format level of an earlier release.
    pub has_old_level: AtomicBool,
}

#[derive(Clone, Default)]
pub struct Content {
    pub groups: BTreeMap<GroupId, Group>,
    pub records: BTreeMap<String, NodeRecord>,
    pub installed: u64,
}

impl Disk {
    pub fn inspect<T>(&self, read: impl FnOnce(&Content) -> T) -> T {
        read(&lock(&self.content))
    }

    /// Replaces the content with a copy, which storaged recognises as such. storaged must be stopped.
    pub fn restore(&self, mut copy: Content) {
        let value = mareedb_ipc::wire::encode(&RandomId::generate()).into();
        copy.records.insert(COPY_RECORD.into(), NodeRecord { name: COPY_RECORD.into(), value });
        *lock(&self.content) = copy;
    }

    /// Waits until `check` returns a value for the disk's content. Panics on timeout.
    pub fn wait<T>(&self, description: &str, mut check: impl FnMut(&Content) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        let mut content = lock(&self.content);
        loop {
            if let Some(found) = check(&content) {
                return found;
            }
            assert!(Instant::now() < deadline, "timed out waiting for {description} on disk");
            content = self
                .changed
                .wait_timeout(content, Duration::from_millis(100))
                .expect("the mutex should not be poisoned")
                .0;
        }
    }
}

/// A running storaged. Dropping it kills it.
pub struct Storage {
    pub switches: Arc<Switches>,
    pub status_page: StatusPageWriter,
    thread: Option<JoinHandle<()>>,
}

/// Flags with which a test controls a running storaged.
#[derive(Default)]
pub struct Switches {
    stop: AtomicBool,
    /// While set, nothing becomes durable and no request receives a response.
    pub paused: AtomicBool,
    /// While set, nothing is applied.
    pub apply_paused: AtomicBool,
}

impl Storage {
    pub fn start(inheritance: Inheritance, disk: Arc<Disk>) -> Storage {
        let switches = Arc::new(Switches::default());
        let thread_switches = switches.clone();
        let status_page = inheritance.status_page();
        let thread = std::thread::spawn(move || run(inheritance, &disk, &thread_switches));
        Storage { switches, status_page, thread: Some(thread) }
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        self.switches.stop.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the storage thread panicked");
        }
    }
}

struct Running<'a> {
    disk: &'a Disk,
    generation: RandomId,
    sender: Sender,
    responses: VecDeque<FromStorage>,
    open_snapshots: BTreeMap<RandomId, State>,
    receiving: BTreeMap<RandomId, BTreeMap<Bytes, Bytes>>,
    /// Deferred apply requests.
    deferred: Vec<(u64, StorageRequest)>,
}

fn run(mut inheritance: Inheritance, disk: &Disk, switches: &Switches) {
    let channel = Channel::Log(0);
    let mut receiver = inheritance.receiver(Role::Consensus, channel);
    let doorbell = inheritance.doorbell(Waiter::Shard(0));
    let status_page = inheritance.status_page();
    let mut running = Running {
        disk,
        generation: receiver.generation(),
        sender: inheritance.sender(Role::Consensus, channel),
        responses: VecDeque::new(),
        open_snapshots: BTreeMap::new(),
        receiving: BTreeMap::new(),
        deferred: Vec::new(),
    };
    let attachment = running.sender.attachment();
    running.responses.push_back(FromStorage::Up { attachment });
    inheritance.ring_all_doorbells();
    let mut pending = VecDeque::new();
    while !switches.stop.load(Ordering::SeqCst) {
        status_page.heartbeat();
        while let Some(received) = receiver.try_recv::<ToStorage>().expect("the ring should be intact") {
            pending.push_back(received);
        }
        if !switches.paused.load(Ordering::SeqCst) {
            let apply_paused = switches.apply_paused.load(Ordering::SeqCst);
            if !apply_paused {
                running.apply_deferred();
            }
            while let Some((message, position)) = pending.pop_front() {
                match message {
                    ToStorage::Request { request, body }
                        if apply_paused && matches!(body, StorageRequest::Apply { .. }) =>
                    {
                        running.deferred.push((request, body));
                    }
                    message => running.handle(message, position),
                }
                receiver.release(position);
            }
            disk.changed.notify_all();
        }
        while let Some(response) = running.responses.front() {
            if running.sender.try_send(response).expect("the ring should be intact").is_none() {
                break;
            }
            running.responses.pop_front();
        }
        running.sender.publish();
        if receiver.arm().expect("the ring should be intact") {
            doorbell.wait(Some(Duration::from_millis(2)));
            doorbell.drain();
        }
    }
}

impl Running<'_> {
    fn apply_deferred(&mut self) {
        for (request, body) in std::mem::take(&mut self.deferred) {
            let body = self.respond(&mut lock(&self.disk.content), body);
            self.responses.push_back(FromStorage::Response { request, body });
        }
    }

    fn handle(&mut self, message: ToStorage, position: u64) {
        let disk = self.disk;
        let mut content = lock(&disk.content);
        let group = |content: &mut Content, group: GroupId| -> Group {
            content.groups.get(&group).expect("the replica should exist").clone()
        };
        match message {
            ToStorage::Hello { attachment, number } => {
                let response = recovered(&content, attachment, number, self.generation);
                self.responses.push_back(response);
            }
            ToStorage::Request { request, body } => {
                let body = self.respond(&mut content, body);
                self.responses.push_back(FromStorage::Response { request, body });
            }
            ToStorage::CreateReplica { group, replica, range } => {
                content.groups.entry(group).or_insert(Group {
                    replica,
                    range,
                    vote: None,
                    purged: None,
                    log: BTreeMap::new(),
                    committed: None,
                    state: State::default(),
                });
            }
            ToStorage::SaveNodeRecord { record } => {
                content.records.insert(record.name.clone(), record);
            }
            ToStorage::DropReplica { group, .. } => {
                content.groups.remove(&group);
            }
            ToStorage::SaveVote { group: id, vote } => {
                let mut changed = group(&mut content, id);
                let generation = self.generation;
                changed.vote = Some((vote, OperationId { generation, position }));
                content.groups.insert(id, changed);
            }
            ToStorage::Append { group: id, entries } => {
                let changed = content.groups.get_mut(&id).expect("the replica should exist");
                for entry in entries {
                    let next = changed
                        .log
                        .last_key_value()
                        .map(|(index, _)| index + 1)
                        .or(changed.purged.map(|at| at.index + 1))
                        .unwrap_or(0);
                    assert_eq!(entry.position.index, next, "RAFT-2: the log of {id} has a gap");
                    changed.log.insert(next, entry);
                }
            }
            ToStorage::Truncate { group: id, last } => {
                let changed = content.groups.get_mut(&id).expect("the replica should exist");
                changed.log.split_off(&last.map_or(0, |last| last.index + 1));
            }
            ToStorage::Purge { group: id, upto } => {
                let changed = content.groups.get_mut(&id).expect("the replica should exist");
                assert!(changed.state.meta.last_applied.is_some_and(|at| at.index >= upto.index), "STO-PURGE");
                changed.log = changed.log.split_off(&(upto.index + 1));
                changed.purged = Some(upto);
            }
            ToStorage::SaveCommitted { group: id, committed } => {
                let changed = content.groups.get_mut(&id).expect("the replica should exist");
                changed.committed = committed;
            }
        }
    }

    fn respond(&mut self, content: &mut Content, request: StorageRequest) -> StorageResponse {
        match request {
            StorageRequest::Apply { group, results_from, upto } => {
                let group = content.groups.get_mut(&group).expect("the replica should exist");
                apply(group, upto, results_from, self.disk.has_old_level.load(Ordering::SeqCst))
            }
            StorageRequest::ReadLog { group, from, to, .. } => StorageResponse::Log {
                entries: content.groups[&group].log.range(from..to).map(|(_, entry)| entry.clone()).collect(),
            },
            StorageRequest::Read(_) if self.disk.rejects_reads.load(Ordering::SeqCst) => {
                StorageResponse::Read(Err(ReadError::NotApplied))
            }
            StorageRequest::Read(request) => {
                let state = &content.groups[&request.group].state;
                StorageResponse::Read(Ok(read_all(state)))
            }
            StorageRequest::BuildSnapshot { group } => {
                StorageResponse::Snapshot(content.groups[&group].state.meta.clone())
            }
            StorageRequest::CurrentSnapshot { group } => {
                let meta = content.groups[&group].state.meta.clone();
                StorageResponse::MaybeSnapshot(meta.last_applied.is_some().then_some(meta))
            }
            StorageRequest::OpenSnapshot { group } => {
                let (snapshot, state) = (RandomId::generate(), content.groups[&group].state.clone());
                let meta = state.meta.clone();
                self.open_snapshots.insert(snapshot, state);
                StorageResponse::Opened { snapshot, meta }
            }
            StorageRequest::ReadSnapshot { snapshot, cursor, .. } => match self.open_snapshots.get(&snapshot) {
                None => failed("no such snapshot"),
                Some(state) => {
                    let mut rest = state.map.range(cursor..);
                    let entries: Vec<(Bytes, Bytes)> =
                        rest.by_ref().take(2).map(|(key, value)| (key.clone(), value.clone())).collect();
                    let next = rest.next().map(|(key, _)| key.clone());
                    StorageResponse::Chunk(SnapshotChunk { entries, next })
                }
            },
            StorageRequest::CloseSnapshot { snapshot } => {
                self.open_snapshots.remove(&snapshot);
                StorageResponse::Done
            }
            StorageRequest::BeginInstall { install, .. } => {
                self.receiving.insert(install, BTreeMap::new());
                StorageResponse::Done
            }
            StorageRequest::InstallChunk { install, chunk, .. } => match self.receiving.get_mut(&install) {
                None => failed("no such transfer"),
                Some(map) => {
                    map.extend(chunk.entries);
                    StorageResponse::Done
                }
            },
            StorageRequest::FinishInstall { group, install, meta } => match self.receiving.remove(&install) {
                None => failed("no such transfer"),
                Some(map) => {
                    content.installed += 1;
                    let group = content.groups.get_mut(&group).expect("the replica should exist");
                    group.state = State { level: LEVEL, meta: meta.clone(), map, outcomes: BTreeMap::new() };
                    StorageResponse::Snapshot(meta)
                }
            },
            StorageRequest::ChainStatus { .. } => StorageResponse::ChainStatus(sealed_chain().into()),
            StorageRequest::Decisions { .. } => StorageResponse::Decisions { applied: u64::MAX, decisions: Vec::new() },
            StorageRequest::Holds { .. } => StorageResponse::Holds(Vec::new()),
            StorageRequest::Partitions => StorageResponse::Partitions(Vec::new()),
            StorageRequest::CloneFromParent { .. } | StorageRequest::Measure { .. } => {
                failed("the model does not support splits")
            }
            StorageRequest::Chain { .. }
            | StorageRequest::ChangeIntegrity { .. }
            | StorageRequest::BeginRebuild { .. }
            | StorageRequest::ReceivedHead { .. }
            | StorageRequest::OpenSealed { .. }
            | StorageRequest::HashSnapshot { .. }
            | StorageRequest::BeginSealed { .. }
            | StorageRequest::FinishRebuild { .. } => failed("the model does not support chains"),
        }
    }
}

/// Returns a fixed, permanently sealed chain status. This model computes no chains; the simulation tests use real ones.
fn sealed_chain() -> ChainStatus {
    let head = Head { size: 1, root: [0; 32] };
    let seal = SealMark { size: 1, revision: Revision(u64::MAX), previous: 0 };
    ChainStatus {
        tree: 0,
        chain: Some(ChainState { first_index: 0, since: Revision(0), head, oldest_leaf: 0, seal: Some(seal) }),
        is_sealing: false,
        lacks_space: false,
        integrity: IntegrityStatus { seal: Some(head), ..IntegrityStatus::default() },
    }
}

/// Returns all items. The model ignores the query.
fn read_all(state: &State) -> ReadResponse {
    let item = |(key, value): (&Bytes, &Bytes)| Item {
        key: key.clone(),
        value: value.clone(),
        create_revision: Revision(1),
        mod_revision: Revision(1),
        version: 1,
        expiry: None,
        by: String::new(),
    };
    ReadResponse {
        items: state.map.iter().map(item).collect(),
        elections: Vec::new(),
        more: false,
        revision: Revision(1),
        applied_index: state.meta.last_applied.map_or(0, |at| at.index),
    }
}

fn failed(reason: &str) -> StorageResponse {
    StorageResponse::Failed { message: reason.into() }
}

fn recovered(content: &Content, attachment: u64, number: u64, generation: RandomId) -> FromStorage {
    let replicas = content
        .groups
        .iter()
        .map(|(id, group)| ReplicaState {
            group: *id,
            replica: group.replica,
            range: group.range.clone(),
            vote: group.vote,
            purged: group.purged,
            last: group.log.last_key_value().map(|(_, entry)| entry.position).or(group.purged),
            committed: group.committed,
            applied: group.state.meta.clone(),
            persisted: group.state.meta.clone(),
        })
        .collect();
    FromStorage::Recovered {
        attachment,
        number,
        generation,
        replicas,
        records: content.records.values().cloned().collect(),
        dropped: Vec::new(),
    }
}

fn apply(group: &mut Group, upto: LogPosition, results_from: u64, has_old_level: bool) -> StorageResponse {
    let next = group.state.meta.last_applied.map_or(0, |at| at.index + 1);
    let due: Vec<LogEntry> = group
        .log
        .range(next..=upto.index.max(next))
        .map(|(_, entry)| entry.clone())
        .filter(|entry| entry.position.index <= upto.index)
        .collect();
    for entry in due {
        let state = &mut group.state;
        state.meta.last_applied = Some(entry.position);
        match entry.body {
            EntryBody::Blank | EntryBody::Block(_) => {}
            EntryBody::Membership(bytes) => state.meta.membership = Some((entry.position, bytes)),
            EntryBody::Normal(payload) => {
                let (stamp, command) = unstamp(&payload).expect("the payload should be a stamped command");
                let outcome = match command {
                    Command::Write { txn, .. } => {
                        let succeeded = apply_txn(&mut state.map, txn);
                        Outcome::Done(TxnResult { succeeded, revision: stamp.revision, results: Vec::new() })
                    }
                    Command::OpenSession { .. } => Outcome::SessionOpen,
                    Command::Tick | Command::Advance { .. } => Outcome::Ticked,
                    Command::Split { .. }
                    | Command::Seal
                    | Command::Signed { .. }
                    | Command::BeginSplit(_)
                    | Command::EndSplit { .. }
                    | Command::Sweep
                    | Command::Hold(_)
                    | Command::Release { .. }
                    | Command::Commit(_)
                    | Command::Round(_)
                    | Command::Finish { .. }
                    | Command::HoldSeries(_)
                    | Command::CommitSeries(_)
                    | Command::WriteAfter { .. }
                    | Command::WriteBy { .. } => Outcome::Unsupported,
                    Command::Lead { .. } => Outcome::Led,
                    Command::Raise { level } => {
                        state.level = level;
                        Outcome::Raised { level }
                    }
                };
                let outcome = Bytes::from(encode(&outcome));
                state.outcomes.insert(entry.position.index, outcome);
            }
        }
    }
    let outcomes = if results_from > upto.index {
        Vec::new()
    } else {
        group
            .state
            .outcomes
            .range(results_from..=upto.index)
            .take(OUTCOMES_MAX)
            .map(|(index, outcome)| (*index, outcome.clone()))
            .collect()
    };
    let level = if has_old_level { MIN_LEVEL - 1 } else { group.state.level };
    StorageResponse::Applied { applied: upto, outcomes, holds: HoldStatus { level, ..HoldStatus::default() } }
}
