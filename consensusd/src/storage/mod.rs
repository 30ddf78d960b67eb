//! The client side of storaged's log channel. Both consensus engines use it to write logs and apply entries.

pub(crate) mod apply;
pub mod chunks;
pub mod holds;
pub mod log_link;
pub mod session;
pub mod shard_map;
pub mod unchanged;

use mareedb_ipc::wire::stable::log::{KeyRange, SnapshotMeta};
use mareedb_ipc::wire::storage::{ReplicaState, StorageResponse};
use mareedb_ipc::wire::{GroupId, ReplicaId};

/// Returns the state of a newly created replica, which has no vote and no entries.
pub(crate) fn empty_replica(group: GroupId, replica: ReplicaId, range: KeyRange) -> ReplicaState {
    let empty_meta = SnapshotMeta { last_applied: None, membership: None };
    ReplicaState {
        group,
        replica,
        range,
        vote: None,
        purged: None,
        last: None,
        committed: None,
        applied: empty_meta.clone(),
        persisted: empty_meta,
    }
}

/// Returns the error message for a response that does not match its request.
pub(crate) fn unexpected_response(response: &StorageResponse) -> String {
    format!("unexpected response from storaged: {response:?}")
}
