//! Messages between consensusd and storaged on a shard's log lane.
//!
//! The consensusd -> storaged ring is one ordered stream of operations. Its head is published only past operations that
//! are **durable** (or need no durability: requests), so the head is the acknowledgement: an append whose record ends at
//! position P is durable once `head >= P`. Requests carry a number; storaged answers them on the other ring. After
//! [`FromStorage::Up`] consensusd sends again every request that has no answer; all requests are idempotent.

use super::lasting::forwarded::{ReadError, ReadRequest, ReadResponse};
use super::lasting::log::{KeyRange, LogEntry, NodeRecord, SnapshotChunk, SnapshotMeta};
use super::lasting::tamperlock::Head;
use super::tamperlock::{ChainAnswer, ChainError, ChainQuery, ChainStatus, StandingChange};
use super::{GroupId, LogPosition, NodeId, OperationId, RandomId, ReplicaId, Vote};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// What consensusd sends to storaged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToStorage {
    /// The first message of each run of consensusd, and again when it needs the state at a later moment. storaged finishes every
    /// earlier operation in the ring, then answers with [`FromStorage::Recovered`].
    Hello {
        /// How often consensusd has attached to this ring. The answer repeats it.
        attachment: u64,
        /// Number of the Hello within the run. The answer repeats it.
        number: u64,
    },
    /// Creates an empty replica; creating an existing one with the same replica id changes nothing. Durable.
    CreateReplica {
        /// The replica's group.
        group: GroupId,
        /// Id of the new replica, never used before.
        replica: ReplicaId,
        /// The keys that it holds.
        range: KeyRange,
    },
    /// Removes a replica with its log and state, for ever: its id is never used again. To be sent once the group has ended here. Durable.
    DropReplica {
        /// The replica's group.
        group: GroupId,
        /// Its id.
        replica: ReplicaId,
    },
    /// Writes a group's vote. Durable.
    SaveVote {
        /// The group that votes.
        group: GroupId,
        /// Replaces the group's last one.
        vote: Vote,
    },
    /// Appends entries; the first follows the log's last entry, or truncation has gone before. Durable.
    Append {
        /// The group of the log.
        group: GroupId,
        /// The entries, contiguous.
        entries: Vec<LogEntry>,
    },
    /// Drops every entry after `last` (`None`: all). Durable.
    Truncate {
        /// The group of the log.
        group: GroupId,
        /// The last entry kept.
        last: Option<LogPosition>,
    },
    /// Deletes the entries up to and including `upto`. Durable. Beyond the persisted applied position it is an error that ends
    /// storaged (invariant STO-PURGE).
    Purge {
        /// The group of the log.
        group: GroupId,
        /// The last entry deleted.
        upto: LogPosition,
    },
    /// Saves a commit position with the next log write, or after a quiet moment. The only operation that may not be durable when
    /// it is acknowledged.
    SaveCommitted {
        /// The group of the log.
        group: GroupId,
        /// The last committed entry; `None`: there is none.
        committed: Option<LogPosition>,
    },
    /// Replaces a small record of the node itself (identity, bootstrap). Durable.
    SaveNodeRecord {
        /// The record, whose name says which one it replaces.
        record: NodeRecord,
    },
    /// A request, which [`FromStorage::Answer`] answers.
    Request {
        /// Number of the request, which the answer repeats.
        request: u64,
        /// What to do or read.
        body: StorageRequest,
    },
}

/// Requests that storaged answers with a [`StorageAnswer`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageRequest {
    /// Applies committed entries up to and including `upto`. Entries that are applied already are skipped.
    Apply {
        /// The group whose state machine applies them.
        group: GroupId,
        /// First index whose outcome the answer has; `u64::MAX`: none.
        results_from: u64,
        /// The last entry to apply.
        upto: LogPosition,
    },
    /// Reads log entries `[from, to)`, stopping after `max_bytes` but never before one entry.
    ReadLog {
        /// The group of the log.
        group: GroupId,
        /// First index to read.
        from: u64,
        /// First index after the range.
        to: u64,
        /// Bytes after which the answer stops.
        max_bytes: u32,
    },
    /// Reads the state machine, without waiting for an index.
    Read(ReadRequest),
    /// Flushes the state machine, and answers with what is persisted then.
    BuildSnapshot {
        /// The group of the state machine.
        group: GroupId,
    },
    /// What is persisted already, and so can be a snapshot without a flush. `None`: nothing is.
    CurrentSnapshot {
        /// The group of the state machine.
        group: GroupId,
    },
    /// Opens a snapshot for reading at a pinned sequence number.
    OpenSnapshot {
        /// The group of the state machine.
        group: GroupId,
    },
    /// Reads the next chunk of an open snapshot.
    ReadSnapshot {
        /// Handle from `OpenSnapshot`.
        snapshot: RandomId,
        /// `next` of the chunk before; empty at first.
        cursor: Bytes,
        /// Bytes after which the chunk ends.
        max_bytes: u32,
    },
    /// Closes a snapshot, so that its old data can be deleted; or drops one that is received.
    CloseSnapshot {
        /// Handle from `OpenSnapshot`, or the id of a transfer.
        snapshot: RandomId,
    },
    /// Starts to receive a snapshot into a new tree; the id of one that was started before starts it anew.
    BeginInstall {
        /// The group that the snapshot is for.
        group: GroupId,
        /// Random id of the transfer.
        install: RandomId,
    },
    /// Writes the next chunk, in order.
    InstallChunk {
        /// Id from `BeginInstall`.
        install: RandomId,
        /// Number of the chunk, from 0; a repeated one is answered and ignored.
        number: u64,
        /// The chunk's items.
        chunk: SnapshotChunk,
    },
    /// Makes the received tree the replica's state, by one manifest record. Durable when answered.
    FinishInstall {
        /// The group that the snapshot is for.
        group: GroupId,
        /// Id from `BeginInstall`.
        install: RandomId,
        /// Last entry and membership of the snapshot.
        meta: SnapshotMeta,
    },
    /// Reports a replica's chain and standing.
    ChainStatus {
        /// The replica's group.
        group: GroupId,
        /// Whether the group has other replicas; `None`: not known.
        has_peers: Option<bool>,
    },
    /// Asks a replica's chain.
    Chain {
        /// The replica's group.
        group: GroupId,
        /// The question.
        query: ChainQuery,
    },
    /// Changes a replica's standing. Durable when answered, unless the disk is full.
    ChangeStanding {
        /// The replica's group.
        group: GroupId,
        /// The tree that was judged: with another one nothing changes.
        tree: u64,
        /// What changes.
        change: StandingChange,
    },
    /// `BeginInstall` for a replica in quarantine, beside a snapshot that its leader may send.
    BeginRebuild {
        /// The replica's group.
        group: GroupId,
        /// Random id of the transfer.
        install: RandomId,
    },
    /// The head of the chain in a copy whose last chunk has come.
    ReceivedHead {
        /// Id from `BeginRebuild`.
        install: RandomId,
    },
    /// `FinishInstall` that ends a quarantine, also if the state goes back. To be sent while the group does not run.
    FinishRebuild {
        /// The replica's group.
        group: GroupId,
        /// Id from `BeginRebuild`.
        install: RandomId,
        /// Last entry and membership of the copy.
        meta: SnapshotMeta,
        /// Whose copy it is.
        from: NodeId,
    },
    /// `OpenSnapshot` of the pairs that a seal covers, and of the chain: no old versions.
    OpenSealed {
        /// The group of the state machine.
        group: GroupId,
    },
    /// Hashes the next pairs of a snapshot from `OpenSealed`.
    HashSnapshot {
        /// Its handle.
        snapshot: RandomId,
    },
    /// `BeginInstall` for a snapshot from `OpenSealed`. Its last chunk fails unless its pairs have this root (BFT-6).
    BeginSealed {
        /// The group that the snapshot is for.
        group: GroupId,
        /// Random id of the transfer.
        install: RandomId,
        /// What `HashSnapshot` has given on nodes that are believed.
        seal: Head,
    },
    /// Reports the data groups that have a state.
    Partitions,
    /// Gives an empty replica the first state of its group, from this node's replica of the group that was split. Durable when answered. To be
    /// sent while the group does not run.
    Cut {
        /// The child.
        group: GroupId,
        /// The group that was split.
        parent: GroupId,
    },
    /// Steps over the keys of a partition, for some megabytes at most.
    Measure {
        /// The partition.
        group: GroupId,
        /// The first key.
        from: Bytes,
        /// After so many bytes of keys and values it stops.
        bytes: u64,
    },
}

/// What storaged sends to consensusd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromStorage {
    /// The first message of each run of storaged: requests without an answer must be sent again.
    Up {
        /// How often storaged has attached to this ring.
        attachment: u64,
    },
    /// The shard's durable state, in answer to [`ToStorage::Hello`].
    Recovered {
        /// The attachment in the Hello.
        attachment: u64,
        /// The number in the Hello.
        number: u64,
        /// Generation of the log lane's ring.
        generation: RandomId,
        /// The shard's replicas.
        replicas: Vec<ReplicaState>,
        /// The replicas that were dropped, which never come back.
        dropped: Vec<ReplicaId>,
        /// All node records (shard 0 only).
        records: Vec<NodeRecord>,
    },
    /// The answer to a [`ToStorage::Request`].
    Answer {
        /// Number of the request.
        request: u64,
        /// Its result.
        body: StorageAnswer,
    },
    /// [`StorageRequest::ChainStatus`] would tell something new of these groups: a chain has begun, a seal is computed, or a quarantine has begun or ended.
    ChainNews(Vec<GroupId>),
    /// [`StorageRequest::Partitions`] would tell something new: a split has begun or ended, or a sweep has ended.
    PartitionNews,
}

/// The durable state of a replica, and what its state machine has applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaState {
    /// The replica's group.
    pub group: GroupId,
    /// Id of the replica.
    pub replica: ReplicaId,
    /// The keys that it holds.
    pub range: KeyRange,
    /// Its vote, with the operation that wrote it; `None`: it never voted.
    pub vote: Option<(Vote, OperationId)>,
    /// Last entry purged.
    pub purged: Option<LogPosition>,
    /// Last entry of the log; equals `purged` when the log is empty.
    pub last: Option<LogPosition>,
    /// The last commit position that was saved; more may be committed.
    pub committed: Option<LogPosition>,
    /// What the state machine has applied, in memory too.
    pub applied: SnapshotMeta,
    /// The part of `applied` that is persisted in tree files.
    pub persisted: SnapshotMeta,
}

/// Results of a [`StorageRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageAnswer {
    /// Of `Apply`.
    Applied {
        /// The last entry applied.
        applied: LogPosition,
        /// Index and encoded [`super::lasting::command::Outcome`] of the normal entries from `results_from` on, ascending.
        outcomes: Vec<(u64, Bytes)>,
    },
    /// Of `ReadLog`.
    Log {
        /// Entries, contiguous from the first asked; fewer when the log ends or `max_bytes` is reached.
        entries: Vec<LogEntry>,
    },
    /// Of `Read`.
    Read(Result<ReadResponse, ReadError>),
    /// Of `BuildSnapshot`, `FinishInstall`, `FinishRebuild` and `Cut`.
    Snapshot(SnapshotMeta),
    /// Of `CurrentSnapshot`.
    MaybeSnapshot(Option<SnapshotMeta>),
    /// Of `OpenSnapshot`.
    Opened {
        /// Handle for `ReadSnapshot`.
        snapshot: RandomId,
        /// Last entry and membership of the snapshot.
        meta: SnapshotMeta,
    },
    /// Of `ReadSnapshot`.
    Chunk(SnapshotChunk),
    /// Of `CloseSnapshot`, `BeginInstall`, `InstallChunk`, `ChangeStanding`, `BeginRebuild`.
    Done,
    /// The request failed; nothing changed.
    Failed {
        /// The error, for the log.
        message: String,
    },
    /// Of `ChainStatus`.
    ChainStatus(Box<ChainStatus>),
    /// Of `Chain`.
    Chain(Result<ChainAnswer, ChainError>),
    /// Of `ReceivedHead`.
    Head(Head),
    /// Of `HashSnapshot`: the root, and the bytes that it covers. `None`: there are more pairs.
    Hashed(Option<(Head, u64)>),
    /// Of `Partitions`.
    Partitions(Vec<super::partition::PartitionState>),
    /// Of `Measure`: the bytes that it has stepped over, and the shortest key that lies behind them and not behind the next one. `None`: no key is left.
    Measured(Option<(u64, Bytes)>),
}
