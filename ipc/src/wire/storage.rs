//! Messages between consensusd and storaged on a shard's log channel.
//!
//! The ring from consensusd to storaged is a single ordered stream of operations. Its head advances only past
//! operations that are **durable** or, like requests, need no durability. The head is therefore the acknowledgement: an
//! append whose record ends at position P is durable once `head >= P`.
//!
//! Requests carry an id, and storaged responds on the opposite ring. All requests are idempotent, and consensusd
//! resends the pending ones after [`FromStorage::Up`].

use super::stable::forwarded::{ReadError, ReadRequest, ReadResponse};
use super::stable::log::{KeyRange, LogEntry, NodeRecord, SnapshotChunk, SnapshotMeta};
use super::stable::tamperlock::Head;
use super::stable::two_phase::{Decision, OpenHold};
use super::tamperlock::{ChainError, ChainQuery, ChainQueryResponse, ChainStatus, IntegrityChange};
use super::{GroupId, LogPosition, NodeId, OperationId, RandomId, ReplicaId, Revision, Vote};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A message from consensusd to storaged. Operations marked as durable are on disk when they are acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToStorage {
    /// Requests the shard's durable state. consensusd sends this first in each run, and again whenever it needs the
    /// current state. storaged completes all earlier operations in the ring and then responds with
    /// [`FromStorage::Recovered`].
    Hello {
        /// Number of times consensusd has attached to this ring, echoed in the response.
        attachment: u64,
        /// The sequence number of this `Hello` within the run, echoed in the response.
        number: u64,
    },
    /// Creates an empty replica, unless it already exists with the same replica id. Durable.
    CreateReplica {
        /// The replica's group.
        group: GroupId,
        /// Id of the new replica, never used before.
        replica: ReplicaId,
        /// The replica's key range.
        range: KeyRange,
    },
    /// Permanently removes a replica with its log and state. Its id is never reused. Send this only after the group has
    /// stopped on this node. Durable. Once it is acknowledged, any shard can create the group's next replica.
    DropReplica {
        /// The replica's group.
        group: GroupId,
        /// The replica id.
        replica: ReplicaId,
    },
    /// Writes a group's vote. Durable.
    SaveVote {
        /// The group that the vote belongs to.
        group: GroupId,
        /// The vote, which replaces the previous one.
        vote: Vote,
    },
    /// Appends entries. The first must directly follow the last entry of the log, after any preceding truncation.
    /// Durable.
    Append {
        /// The group that owns the log.
        group: GroupId,
        /// The entries, which must be contiguous.
        #[serde(deserialize_with = "crate::wire::large::deserialize_together")]
        entries: Vec<LogEntry>,
    },
    /// Removes every entry after `last`, or all entries if `last` is `None`. Durable.
    Truncate {
        /// The group that owns the log.
        group: GroupId,
        /// The last entry to keep.
        last: Option<LogPosition>,
    },
    /// Deletes the entries up to and including `upto`. Purging past the persisted applied position is fatal to storaged
    /// (STO-PURGE). Durable.
    Purge {
        /// The group that owns the log.
        group: GroupId,
        /// The last entry to delete.
        upto: LogPosition,
    },
    /// Saves a commit position with the next log write, or after a short idle period. This is the only operation that
    /// can be acknowledged before it is durable.
    SaveCommitted {
        /// The group that owns the log.
        group: GroupId,
        /// The last committed entry, if any.
        committed: Option<LogPosition>,
    },
    /// Writes a small node-local record, such as the identity or bootstrap state. Durable.
    SaveNodeRecord {
        /// The record, which replaces any record of the same name.
        record: NodeRecord,
    },
    /// A request. The response is [`FromStorage::Response`].
    Request {
        /// The request id, echoed in the response.
        request: u64,
        /// The operation to perform.
        body: StorageRequest,
    },
}

/// A request to which storaged responds with a [`StorageResponse`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageRequest {
    /// Applies committed entries up to and including `upto`, skipping those already applied.
    Apply {
        /// The group that owns the state machine.
        group: GroupId,
        /// The first index whose outcome is returned, or `u64::MAX` to return none.
        results_from: u64,
        /// The last entry to apply.
        upto: LogPosition,
    },
    /// Reads the log entries in `[from, to)`. It stops after `max_bytes`, but not before the first entry.
    ReadLog {
        /// The group that owns the log.
        group: GroupId,
        /// First index to read.
        from: u64,
        /// First index after the range.
        to: u64,
        /// The response size in bytes after which reading stops.
        max_bytes: u32,
    },
    /// Reads the state machine, without waiting for an index.
    Read(ReadRequest),
    /// Flushes the state machine and returns the metadata of the persisted state.
    BuildSnapshot {
        /// The group that owns the state machine.
        group: GroupId,
    },
    /// Returns the metadata of the already persisted state, if any, which can serve as a snapshot without a flush.
    CurrentSnapshot {
        /// The group that owns the state machine.
        group: GroupId,
    },
    /// Opens a snapshot for reading at a pinned sequence number.
    OpenSnapshot {
        /// The group that owns the state machine.
        group: GroupId,
    },
    /// Reads the next chunk of an open snapshot.
    ReadSnapshot {
        /// Handle from `OpenSnapshot`.
        snapshot: RandomId,
        /// The `next` cursor of the previous chunk, or empty for the first chunk.
        cursor: Bytes,
        /// The chunk size in bytes after which reading stops.
        max_bytes: u32,
    },
    /// Closes an open snapshot so that its old data can be deleted, or aborts an incoming transfer.
    CloseSnapshot {
        /// Handle from `OpenSnapshot`, or the id of a transfer.
        snapshot: RandomId,
    },
    /// Starts receiving a snapshot into a new tree. Reusing the id of an earlier transfer restarts that transfer.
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
        /// The chunk index, starting at 0. A duplicate is acknowledged and ignored.
        number: u64,
        /// The chunk's items.
        chunk: SnapshotChunk,
    },
    /// Installs the received tree as the replica's state with a single manifest record. The change is durable before
    /// the response is sent.
    FinishInstall {
        /// The group that the snapshot is for.
        group: GroupId,
        /// Id from `BeginInstall`.
        install: RandomId,
        /// Last entry and membership of the snapshot.
        meta: SnapshotMeta,
    },
    /// Returns a replica's chain state and integrity status.
    ChainStatus {
        /// The replica's group.
        group: GroupId,
        /// Whether the group has other replicas, or `None` if unknown.
        has_peers: Option<bool>,
    },
    /// Queries a replica's chain.
    Chain {
        /// The replica's group.
        group: GroupId,
        /// The query to run.
        query: ChainQuery,
    },
    /// Updates a replica's integrity status. The change is durable before the response is sent, unless the disk is
    /// full.
    ChangeIntegrity {
        /// The replica's group.
        group: GroupId,
        /// The tree that was checked. The request has no effect if the tree has since been replaced.
        tree: u64,
        /// The update to apply.
        change: IntegrityChange,
    },
    /// Like `BeginInstall`, but for a quarantined replica. It can run alongside a snapshot transfer from the leader.
    BeginRebuild {
        /// The replica's group.
        group: GroupId,
        /// Random id of the transfer.
        install: RandomId,
    },
    /// Returns the chain head of a fully received snapshot.
    ReceivedHead {
        /// Id from `BeginRebuild`.
        install: RandomId,
    },
    /// Like `FinishInstall`, but lifts the quarantine and allows the state to move backwards. Send this only while the
    /// group is stopped.
    FinishRebuild {
        /// The replica's group.
        group: GroupId,
        /// Id from `BeginRebuild`.
        install: RandomId,
        /// Last entry and membership of the snapshot.
        meta: SnapshotMeta,
        /// The source node.
        from: NodeId,
    },
    /// Like `OpenSnapshot`, but includes only the chain and the key-value pairs that a seal covers, without old
    /// versions.
    OpenSealed {
        /// The group that owns the state machine.
        group: GroupId,
    },
    /// Hashes the next key-value pairs of a snapshot from `OpenSealed`.
    HashSnapshot {
        /// Handle from `OpenSealed`.
        snapshot: RandomId,
    },
    /// Like `BeginInstall`, but for a snapshot from `OpenSealed`. The last chunk fails unless the key-value pairs hash
    /// to `seal` (BFT-6).
    BeginSealed {
        /// The group that the snapshot is for.
        group: GroupId,
        /// Random id of the transfer.
        install: RandomId,
        /// The root that `HashSnapshot` returned on trusted nodes.
        seal: Head,
    },
    /// Returns the state of each data group that has one.
    Partitions,
    /// Initialises an empty child replica by cloning this node's replica of the parent. The change is durable before
    /// the response is sent. Send this only while the child group is stopped.
    CloneFromParent {
        /// The child group.
        group: GroupId,
        /// The group that was split.
        parent: GroupId,
    },
    /// Measures the size of a partition's keys and values, scanning at most a few megabytes.
    Measure {
        /// The partition.
        group: GroupId,
        /// The key to start at.
        from: Bytes,
        /// The total size of keys and values after which the scan stops.
        bytes: u64,
    },
    /// Returns a page of the decisions that the meta group has not seen delivered, ordered by partition and revision.
    Decisions {
        /// The partition and revision of the last decision on the previous page.
        after: Option<(GroupId, Revision)>,
    },
    /// Returns the holds of a partition, up to a limit, with the earliest deadline first.
    Holds {
        /// The partition.
        group: GroupId,
    },
}

/// A message from storaged to consensusd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromStorage {
    /// The first message of each run of storaged. consensusd must then resend all pending requests.
    Up {
        /// Number of times storaged has attached to this ring.
        attachment: u64,
    },
    /// The shard's durable state, in response to [`ToStorage::Hello`].
    Recovered {
        /// The attachment count from the `Hello`.
        attachment: u64,
        /// The sequence number from the `Hello`.
        number: u64,
        /// Generation of the log channel's ring.
        generation: RandomId,
        /// The shard's replicas.
        replicas: Vec<ReplicaState>,
        /// The replicas that were permanently dropped.
        dropped: Vec<ReplicaId>,
        /// All node records (shard 0 only).
        records: Vec<NodeRecord>,
    },
    /// The response to a [`ToStorage::Request`].
    Response {
        /// The request id.
        request: u64,
        /// The result of the request.
        body: StorageResponse,
    },
    /// The result of [`StorageRequest::ChainStatus`] has changed for these groups: a chain started, a seal was
    /// computed, or a quarantine started or ended. Only the first shard sends this, for all groups.
    ChainsChanged(Vec<GroupId>),
    /// The result of [`StorageRequest::Partitions`] has changed: a split started or finished, or a sweep finished.
    /// Only the first shard sends this.
    PartitionsChanged,
}

/// A replica's durable state and apply progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaState {
    /// The replica's group.
    pub group: GroupId,
    /// Id of the replica.
    pub replica: ReplicaId,
    /// The replica's key range.
    pub range: KeyRange,
    /// The vote and the operation that wrote it, or `None` if the replica has never voted.
    pub vote: Option<(Vote, OperationId)>,
    /// Last entry purged.
    pub purged: Option<LogPosition>,
    /// Last entry of the log; equals `purged` when the log is empty.
    pub last: Option<LogPosition>,
    /// The last saved commit position. Later entries may also be committed.
    pub committed: Option<LogPosition>,
    /// The applied state, including changes that are only in memory.
    pub applied: SnapshotMeta,
    /// The part of `applied` that is persisted in tree files.
    pub persisted: SnapshotMeta,
}

/// The result of a [`StorageRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageResponse {
    /// The response to `Apply`.
    Applied {
        /// The last entry applied.
        applied: LogPosition,
        /// The index and encoded [`super::stable::command::Outcome`] of each normal entry from `results_from` on, in
        /// ascending order.
        outcomes: Vec<(u64, Bytes)>,
        /// The group's holds, as of the last entry that storaged has applied.
        holds: HoldStatus,
    },
    /// The response to `ReadLog`.
    Log {
        /// Contiguous entries from the first requested index. There are fewer than requested if the log ends or
        /// `max_bytes` is reached.
        entries: Vec<LogEntry>,
    },
    /// The response to `Read`.
    Read(Result<ReadResponse, ReadError>),
    /// The response to `BuildSnapshot`, `FinishInstall`, `FinishRebuild` and `CloneFromParent`.
    Snapshot(SnapshotMeta),
    /// The response to `CurrentSnapshot`.
    MaybeSnapshot(Option<SnapshotMeta>),
    /// The response to `OpenSnapshot`.
    Opened {
        /// Handle for `ReadSnapshot`.
        snapshot: RandomId,
        /// Last entry and membership of the snapshot.
        meta: SnapshotMeta,
    },
    /// The response to `ReadSnapshot`.
    Chunk(SnapshotChunk),
    /// The response to `CloseSnapshot`, `BeginInstall`, `InstallChunk`, `ChangeIntegrity` and `BeginRebuild`.
    Done,
    /// The request failed; nothing changed.
    Failed {
        /// The error message, for logging.
        message: String,
    },
    /// The response to `ChainStatus`.
    ChainStatus(Box<ChainStatus>),
    /// The response to `Chain`.
    Chain(Result<ChainQueryResponse, ChainError>),
    /// The response to `ReceivedHead`.
    Head(Head),
    /// The response to `HashSnapshot`: the root and the number of bytes it covers, or `None` if more data remains to be
    /// hashed.
    Hashed(Option<(Head, u64)>),
    /// The response to `Partitions`.
    Partitions(Vec<super::partition::PartitionState>),
    /// The response to `Measure`: the number of bytes scanned, and the shortest key that sorts after the scanned keys
    /// but not after the next key. This is `None` if no key remains.
    Measured(Option<(u64, Bytes)>),
    /// The response to `Decisions`.
    Decisions {
        /// The index of the last entry that the meta group had applied.
        applied: u64,
        /// The decisions with their partitions. There are none after the last page.
        decisions: Vec<(GroupId, Decision)>,
    },
    /// The response to `Holds`.
    Holds(Vec<OpenHold>),
    /// The response to `InstallChunk` if the disk is full. The chunk may be resent.
    DiskFull,
}

/// What a leader must know about the state of its group, mainly the parts of transactions that it holds (ADR 70).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldStatus {
    /// The group's format level.
    pub level: u32,
    /// The group's revision clock.
    pub clock: Revision,
    /// The number of holds.
    pub count: u64,
    /// The earliest deadline of a hold. An entry that moves the clock above a deadline drops that hold.
    pub earliest_deadline: Option<Revision>,
    /// The latest deadline of a hold.
    pub latest_deadline: Option<Revision>,
}
