//! Serves stale reads of a partition that has no working leader, through nodes that have no replica of it.

use super::read::ReplicaResult;
use super::trace::Trace;
use super::{AttemptError, Router};
use crate::peer::frame::{Call, Reply};
use crate::telemetry::metrics::Hop;
use mareedb_ipc::wire::stable::command::BOUNDED_LEVEL;
use mareedb_ipc::wire::stable::forwarded::{ConsensusError, ReadRequest};
use mareedb_ipc::wire::{GroupId, NodeId};
use tokio::time::Instant;

impl Router {
    /// Returns an online voter of a group that is down, and its address, if this node has no replica of its own.
    pub(super) fn survivor_of(&self, group: GroupId) -> Option<(NodeId, String)> {
        if self.has_local_replica(group) || !self.is_down(group) {
            return None;
        }
        let view = self.view()?;
        let voters = view.group(group)?.replicas.iter().filter(|(.., is_voter)| *is_voter);
        let mut members = voters.filter_map(|(_, node, _)| view.member(*node));
        // Release 0.4.0 cannot decode `ReadStale`.
        let survivor =
            members.find(|it| it.online && Some(it.id) != view.me.id && it.known_level >= Some(BOUNDED_LEVEL))?;
        Some((survivor.id, survivor.addr.clone()))
    }

    /// Reads whatever a replica has applied: this node's, or else a survivor's.
    pub(super) async fn read_stale(
        &self,
        trace: &Trace<'_>,
        read: ReadRequest,
        deadline: Instant,
    ) -> Result<ReplicaResult, AttemptError> {
        let group = read.group;
        let Some((node, addr)) = self.survivor_of(group) else {
            trace.enter(Hop::Read, None, std::time::Instant::now());
            return Ok(self.calls.read(read, deadline).await);
        };
        // Boxed, because it is rare and would make the future of every read larger.
        let reply = Box::pin(self.forward_for(Some(trace), Some(node), &addr, deadline, Call::ReadStale(read)));
        let is_replaced = || self.survivor_of(group).is_none_or(|(survivor, _)| survivor != node);
        match Box::pin(self.unless(is_replaced, reply)).await.transpose()? {
            Some(Reply::Read(result)) => Ok(result),
            _ => Err(AttemptError::Uncertain),
        }
    }

    /// Serves another node's stale read from this node's replica.
    pub(crate) async fn read_as_survivor(&self, read: ReadRequest, until: Instant) -> ReplicaResult {
        if self.lacks_data_of(read.group) {
            return Err(ConsensusError::NotReady);
        }
        self.calls.read(read, until).await
    }
}
