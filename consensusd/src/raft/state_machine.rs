//! Implements openraft's state machine on top of the log channel. storaged already has the entries, so an apply request
//! only carries an index.

use super::convert::{from_snapshot_meta, position, to_snapshot_meta};
use super::timeline::Timeline;
use super::{C, Reply};
use crate::storage::apply::apply_upto;
use crate::storage::holds::AppliedHolds;
use crate::storage::session::StorageSession;
use crate::storage::unexpected_response;
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use mareedb_ipc::wire::stable::command::keeps_records;
use mareedb_ipc::wire::stable::log::SnapshotMeta;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{GroupId, LogPosition, RandomId};
use openraft::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use std::collections::BTreeMap;
use std::io;

/// The handle that openraft treats as snapshot data. The data itself stays in storaged.
#[derive(Clone, Debug)]
pub enum SnapshotHandle {
    /// The local state at the time the snapshot is sent.
    Own,
    /// A fully received snapshot that is not yet installed, identified by its installation id.
    Received(RandomId),
}

/// A handle to a group's state machine. Clones refer to the same state machine.
#[derive(Clone)]
pub struct StateMachine {
    group: GroupId,
    storage_session: StorageSession,
    applied: SnapshotMeta,
    timeline: Timeline,
}

impl StateMachine {
    /// Creates the state machine from the state that storaged recovered. `timeline` must be the timeline of the group's
    /// log.
    pub fn recovered(
        storage_session: StorageSession,
        group: GroupId,
        applied: SnapshotMeta,
        timeline: Timeline,
    ) -> StateMachine {
        StateMachine { group, storage_session, applied, timeline }
    }

    pub(super) fn holds(&self) -> AppliedHolds {
        self.storage_session.holds().clone()
    }

    async fn request(&self, request: StorageRequest) -> io::Result<StorageResponse> {
        match self.storage_session.request(request).await {
            StorageResponse::Failed { message } => Err(io::Error::other(message)),
            response => Ok(response),
        }
    }
}

impl RaftSnapshotBuilder<C> for StateMachine {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<C, SnapshotHandle>, io::Error> {
        // STO-PURGE: `meta` must describe the *persisted* state, because openraft purges the log up to that point.
        let group = self.group;
        match self.request(StorageRequest::BuildSnapshot { group }).await? {
            StorageResponse::Snapshot(meta) => {
                Ok(SnapshotOf::<C, SnapshotHandle> { meta: to_snapshot_meta(&meta)?, snapshot: SnapshotHandle::Own })
            }
            other => Err(io::Error::other(unexpected_response(&other))),
        }
    }
}

impl RaftStateMachine<C> for StateMachine {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>), io::Error> {
        let meta = to_snapshot_meta(&self.applied)?;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<C>, io::Error>> + Unpin + OptionalSend,
    {
        let mut upto: Option<LogPosition> = None;
        let (mut waiting, mut others) = (BTreeMap::new(), Vec::new());
        while let Some((entry, responder)) = entries.try_next().await? {
            upto = Some(position(&entry.log_id));
            if self.group.is_meta() {
                let keeps = matches!(&entry.payload, EntryPayload::Normal(payload) if keeps_records(&payload.0));
                self.storage_session.unchanged().record(entry.log_id.index, keeps);
            }
            match (responder, &entry.payload) {
                (Some(responder), EntryPayload::Normal(_)) => drop(waiting.insert(entry.log_id.index, responder)),
                (responder, _) => others.extend(responder),
            }
        }
        let Some(upto) = upto else { return Ok(()) };
        let (timeline, mut is_recorded) = (&self.timeline, false);
        let mut record_applied = || {
            if !std::mem::replace(&mut is_recorded, true) {
                timeline.applied(upto.index);
            }
        };
        // Each outcome is passed on when it arrives, because those of one round may not fit in memory together.
        let respond = |responder: ApplyResponder<C>, outcome: Bytes| {
            record_applied();
            responder.send(Reply(outcome));
        };
        let applied = apply_upto(&self.storage_session, self.group, upto, &mut waiting, respond).await;
        applied.map_err(io::Error::other)?;
        record_applied();
        for index in waiting.keys() {
            // The entry was applied, but its outcome is lost. The proposer receives `Uncertain` and retries the command
            // with the same identity.
            tracing::warn!(group = %self.group, index, "storaged returned no outcome for an applied entry");
        }
        for responder in waiting.into_values().chain(others) {
            responder.send(Reply(Bytes::new()));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<C>, snapshot: SnapshotHandle) -> Result<(), io::Error> {
        let SnapshotHandle::Received(install) = snapshot else {
            return Err(io::Error::other("cannot install this node's own state as a snapshot"));
        };
        let request = StorageRequest::FinishInstall { group: self.group, install, meta: from_snapshot_meta(meta) };
        match self.request(request).await? {
            StorageResponse::Snapshot(_) => Ok(()),
            other => Err(io::Error::other(unexpected_response(&other))),
        }
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<C, SnapshotHandle>>, io::Error> {
        let group = self.group;
        match self.request(StorageRequest::CurrentSnapshot { group }).await? {
            StorageResponse::MaybeSnapshot(None) => Ok(None),
            StorageResponse::MaybeSnapshot(Some(meta)) => Ok(Some(SnapshotOf::<C, SnapshotHandle> {
                meta: to_snapshot_meta(&meta)?,
                snapshot: SnapshotHandle::Own,
            })),
            other => Err(io::Error::other(unexpected_response(&other))),
        }
    }
}
