//! The events by which tasks of the main loop report back.

use super::tamperlock::ChainEvent;
use crate::bft::storage::recovery::Restored;
use crate::gateway_replies::Call;
use crate::members::Rows;
use crate::replica::Replica;
use mareedb_ipc::wire::GroupId;

/// The result of a task.
pub(super) enum Event {
    RecordSaved(String),
    ReplicaStarted(Replica),
    /// A group that failed has shut down.
    ReplicaEnded(GroupId),
    /// A replica is gone from storaged.
    ReplicaDropped(GroupId),
    /// A new replica has not got its first state.
    CutFailed(GroupId),
    Partition(super::partitions::PartitionEvent),
    /// The rows of the meta group, when it had applied so much.
    RowsRead {
        rows: Result<Option<Rows>, String>,
        applied: u64,
    },
    /// Rows are written, or could not be: then without the call of who has asked for it.
    RowsWritten(Option<Call>),
    /// The members of a group have changed, or could not be.
    MembersChanged {
        group: GroupId,
        has_changed: bool,
    },
    /// A group's level was logged, or not.
    LevelRaised {
        group: GroupId,
        is_raised: bool,
    },
    /// Something of a group's chain.
    Chain(GroupId, ChainEvent),
    /// The disk of a validator is read.
    Restored(Box<Restored>),
    /// The process has to end, so that the next run recovers.
    StartFailed(String),
}
