//! Events through which background tasks report their results to the main loop.

use crate::bft::storage::recovery::Restored;
use crate::gateway_replies::Call;
use crate::members::Metadata;
use crate::messages::partition_report::OpenPart;
use crate::replica::Replica;
use crate::tamperlock::compare::Comparison;
use bytes::Bytes;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::stable::log::SnapshotMeta;
use mareedb_ipc::wire::storage::FromStorage;
use mareedb_ipc::wire::tamperlock::ChainStatus;
use mareedb_ipc::wire::{GroupId, LogPosition};

/// The result of a task.
pub(super) enum Event {
    /// A shard has sent a message that is not the response to a request.
    Storage(u16, Box<FromStorage>),
    /// The node record with this name is durable.
    RecordSaved(String),
    /// A task for a group's chain has finished.
    Chain(GroupId, ChainEvent),
    Raft(RaftEvent),
    /// A validator's state has been read from disk.
    Restored(Result<Box<Restored>, String>),
}

impl From<RaftEvent> for Event {
    fn from(event: RaftEvent) -> Event {
        Event::Raft(event)
    }
}

/// The result of a task in Raft mode.
pub(super) enum RaftEvent {
    ReplicaStarted(Replica),
    /// A group that failed has shut down.
    ReplicaStopped(GroupId),
    /// storaged has deleted a replica.
    ReplicaDropped(GroupId),
    /// A new replica could not clone its initial state from its parent.
    CloneFailed(GroupId),
    /// The metadata was read at the given applied index.
    MetadataRead {
        metadata: Box<Result<Option<Metadata>, String>>,
        applied: u64,
    },
    /// A metadata write has finished. The requesting call, if any, is included only on success.
    MetadataWritten(Option<Call>),
    /// A membership change has succeeded or failed.
    MembersChanged {
        group: GroupId,
        has_changed: bool,
    },
    /// An attempt to raise a group's format level has succeeded or failed.
    LevelRaised {
        group: GroupId,
        is_raised: bool,
    },
    /// A replica failed to start. The process must exit so that the next run can recover.
    StartFailed(String),
    Partition(PartitionEvent),
    /// A partition's leader has responded to the coordinator. If it confirmed its membership, the event holds the
    /// position of the membership entry and the metadata change counter at the time of the request.
    LeaderResponded(GroupId, Option<(LogPosition, u64)>),
}

/// The result of a partition task.
pub(super) enum PartitionEvent {
    /// The partition states, or `None` if storaged did not return them.
    States(Option<Vec<PartitionState>>),
    /// A leader's task has finished.
    TaskFinished(GroupId),
    /// The split key that was measured for a partition at the given epoch.
    Measured(GroupId, u64, Option<Bytes>),
    /// The undelivered decisions, unless storaged did not return them, and the holds that were read.
    Transactions { decided: Option<Vec<OpenPart>>, held: Vec<OpenPart> },
}

/// The result of a task for one group's chain.
pub(super) enum ChainEvent {
    Status(Result<Box<ChainStatus>, String>),
    /// The result of a comparison, with the id of the tree that was compared.
    Compared(u64, Comparison),
    Fetched(Result<SnapshotMeta, String>),
    Finished(Result<(), String>),
    IntegrityChanged,
    /// A seal proposal has ended. A rejected seal is not in the log.
    SealProposed {
        is_rejected: bool,
    },
}
