//! Finds the members and voters of a node that waits for its migration, and therefore runs no replica.

use super::metadata::read_metadata;
use crate::host::cluster::Cluster;
use crate::host::events::RaftEvent;
use crate::host::io::Io;
use crate::host::stored::StoredState;
use crate::messages::raft::Membership;
use crate::migrate::Electorate;
use crate::rt;
use mareedb_ipc::wire::storage::StorageRequest;
use mareedb_ipc::wire::{META_GROUP, decode};
use std::time::Duration;

/// The attempts to read the metadata. A damaged replica is never readable, and is rebuilt only after the wait.
const READ_ATTEMPTS: u32 = 50;
const READ_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The progress of reading the meta group's replica.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Survey {
    #[default]
    NotStarted,
    Running,
    Done,
}

impl Survey {
    /// Reads the replica, and afterwards lets the migration start as soon as it may.
    pub(super) fn advance(&mut self, io: &Io, cluster: &mut Cluster, stored: &StoredState) {
        let meta = stored.get(META_GROUP);
        // MIG-1: after a crash, the stored state may be much older than the log, and lack most of the members.
        let committed = meta.and_then(|meta| meta.committed.max(meta.applied.last_applied));
        match (*self, committed) {
            (Survey::NotStarted, Some(upto)) => {
                *self = Survey::Running;
                let link = io.link.clone();
                io.events.spawn(async move {
                    link.request(StorageRequest::Apply { group: META_GROUP, results_from: u64::MAX, upto }).await;
                    let mut metadata = read_metadata(link.clone(), upto.index).await;
                    for _ in 1..READ_ATTEMPTS {
                        if metadata.is_ok() {
                            break;
                        }
                        rt::sleep(READ_RETRY_DELAY).await;
                        metadata = read_metadata(link.clone(), upto.index).await;
                    }
                    RaftEvent::MetadataRead { metadata: Box::new(metadata), applied: upto.index }
                });
            }
            (Survey::Running, _) => {}
            _ if stored.is_requested(META_GROUP) => {}
            _ => {
                let members = meta.and_then(|meta| decode::<Membership>(&meta.applied.membership.as_ref()?.1).ok());
                cluster.try_migration(members.as_ref().map(Electorate::of_group), io.now());
            }
        }
    }

    /// Handles the end of a read of the metadata. The voters and the replica's start need the state after the replay.
    pub(super) fn metadata_read(&mut self, io: &Io, stored: &mut StoredState) {
        if *self == Survey::Running {
            *self = Survey::Done;
            stored.request_for_restart(io, META_GROUP);
        }
    }
}
