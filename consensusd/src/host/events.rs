//! Events through which background tasks report their results to the main loop.

use super::tamperlock::ChainEvent;
use crate::bft::storage::recovery::Restored;
use crate::gateway_replies::Call;
use crate::members::Metadata;
use crate::replica::Replica;
use mareedb_ipc::wire::GroupId;

/// The result of a task.
pub(super) enum Event {
    RecordSaved(String),
    ReplicaStarted(Replica),
    /// A group that failed has shut down.
    ReplicaStopped(GroupId),
    /// storaged has deleted a replica.
    ReplicaDropped(GroupId),
    /// A new replica could not clone its initial state from its parent.
    CloneFailed(GroupId),
    Partition(crate::host::raft::partitions::PartitionEvent),
    /// The metadata was read at the given applied index.
    MetadataRead {
        metadata: Result<Option<Metadata>, String>,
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
    /// A task for a group's chain has finished.
    Chain(GroupId, ChainEvent),
    /// A validator's state has been read from disk.
    Restored(Box<Restored>),
    /// A replica failed to start. The process must exit so that the next run can recover.
    StartFailed(String),
}
