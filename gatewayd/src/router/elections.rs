//! Reads a group's election history, from its leader if this node has no usable replica.

use super::{Leader, Router};
use crate::peer::frame::{Call, Reply};
use mareedb_api::ApiError;
use mareedb_ipc::wire::stable::command::Election;
use mareedb_ipc::wire::stable::forwarded::{Query, ReadRequest};
use mareedb_ipc::wire::view::GroupView;
use mareedb_ipc::wire::{GroupId, Revision};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::time::{Instant, timeout_at};

/// A group's elections, newest first.
type History = Vec<(Revision, Election)>;

/// The histories that leaders have sent. Reading one wakes its partition, so it is read only once per term.
#[derive(Default)]
pub(super) struct RemoteElections(Mutex<BTreeMap<GroupId, History>>);

impl Router {
    /// Returns a group's elections. If its leader is needed and does not respond, returns those that are known.
    pub(crate) async fn elections_of(&self, group: &GroupView, deadline: Instant) -> Result<History, ApiError> {
        if group.partition.as_ref().is_none_or(|it| it.is_local && !it.is_quarantined) {
            return Ok(self.read_local(group.id, Query::Elections, deadline).await?.elections);
        }
        let known = self.remote_elections.0.lock().get(&group.id).cloned().unwrap_or_default();
        let read = Call::Read(ReadRequest { group: group.id, epoch: 0, min_index: 0, query: Query::Elections });
        if known.first().is_none_or(|(_, newest)| newest.term < group.term)
            && let Ok(Leader::Remote(_, addr)) = self.leader_of(group.id)
            && let Ok(Ok(Reply::Read(Ok(Ok(found))))) = timeout_at(deadline, self.forward(&addr, deadline, read)).await
        {
            self.remote_elections.0.lock().insert(group.id, found.elections.clone());
            return Ok(found.elections);
        }
        Ok(known)
    }
}
