//! The calls that change the members or the leader. Each is translated into the operation of `maree-db-cli cluster`
//! that has the same effect, so the coordinator applies the same checks.

use super::cluster::peer_addr;
use super::{EtcdError, EtcdService};
use crate::auth::Caller;
use crate::diagnostics::LAGGING_MS;
use crate::service::cluster::shares_leader;
use crate::service::kv::remaining_ms;
use crate::service::partitions::move_partition;
use mareedb_api::{ApiError, ErrorCode, etcd as pb, v1};
use mareedb_ipc::wire::stable::members::{Announcement, MembersAction};
use mareedb_ipc::wire::view::{ClusterView, MemberView};
use mareedb_ipc::wire::{ETCD_GROUP, NodeId, Revision};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

/// Returns whether a member is a learner for the calls that change members. One that merely has no vote at the moment is
/// not.
pub(crate) fn is_learner(member: &MemberView) -> bool {
    member.joining || member.reads_only
}

/// Converts the error of an operation, and keeps the reason that etcd's general texts would hide.
fn explain(error: ApiError) -> EtcdError {
    match error.code {
        ErrorCode::Unauthenticated | ErrorCode::PermissionDenied => error.into(),
        _ => EtcdError::explaining(&error),
    }
}

/// Returns the `HOST:PORT` of a member's peer URLs. The scheme is ignored, because `tls.mode` determines it.
fn peer_address(urls: &[String]) -> Result<&str, EtcdError> {
    let [url] = urls else {
        let message = "a Maree-DB member has exactly one peer URL, such as http://192.168.1.13:7001";
        return Err(EtcdError::Other(Code::InvalidArgument, message.into()));
    };
    let address = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
    let has_port = |address: &&str| address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    address.filter(has_port).ok_or(EtcdError::InvalidPeerUrls)
}

/// Returns the node that has an address or is expected there.
fn node_at(view: &ClusterView, addr: &str) -> Option<NodeId> {
    let announced = view.announced.iter().find(|(_, it)| it.addr == addr).map(|(id, _)| *id);
    announced.or_else(|| view.members.iter().find(|member| member.addr == addr).map(|member| member.id))
}

impl EtcdService {
    fn member_with_id<'a>(&self, view: &'a ClusterView, id: u64) -> Option<&'a MemberView> {
        view.members.iter().find(|member| self.member_id(member.id) == id)
    }

    fn unstarted_with_id<'a>(&self, view: &'a ClusterView, id: u64) -> Option<&'a (NodeId, Announcement)> {
        view.unstarted().find(|(node, _)| self.member_id(*node) == id)
    }

    /// Waits for a view that satisfies `is_ready`. `unfinished` is the message of the error if none arrives in time.
    async fn await_view(
        &self,
        is_ready: impl Fn(&ClusterView) -> bool,
        unfinished: &str,
        deadline: Instant,
    ) -> Result<Arc<ClusterView>, EtcdError> {
        loop {
            let seen = self.router.view();
            if let Some(view) = seen.as_ref().filter(|view| is_ready(view)) {
                return Ok(view.clone());
            }
            if Instant::now() >= deadline {
                return Err(EtcdError::Other(Code::Unavailable, unfinished.into()));
            }
            self.router.wait_for_view_after(seen.as_ref(), Duration::from_secs(1), deadline).await;
        }
    }

    /// Returns a view that is recent enough to translate member ids. Requests name members, and a new member may have
    /// taken the name of one that an outdated view still lists.
    async fn recent_view(&self, deadline: Instant) -> Result<Arc<ClusterView>, EtcdError> {
        self.router.await_first_contacts(deadline).await.map_err(explain)?;
        let is_recent = |view: &ClusterView| {
            let lag_ms = view.me.id.and_then(|me| view.member(me)?.lag_ms);
            view.has_metadata && lag_ms.is_some_and(|lag_ms| lag_ms <= LAGGING_MS)
        };
        let unfinished = "nothing was changed: this node has no leader or is catching up; use another endpoint";
        self.await_view(is_recent, unfinished, deadline).await
    }

    /// Reserves an id for the node at the peer URL, which joins as soon as it runs.
    pub(crate) async fn member_add(
        &self,
        caller: &Caller,
        request: pb::MemberAddRequest,
        deadline: Instant,
    ) -> Result<pb::MemberAddResponse, EtcdError> {
        let addr = peer_address(&request.peer_ur_ls)?;
        let before = self.recent_view(deadline).await?;
        if node_at(&before, addr).is_some() {
            return Err(EtcdError::PeerUrlExists);
        }
        let action = MembersAction::Expect { addr: addr.into(), is_learner: request.is_learner };
        let jobs = self.cluster.change_members(caller, action, deadline).await.map_err(explain)?.jobs;
        let reserved = jobs.iter().find(|job| job.addr == addr).map(|job| NodeId(job.node_id));
        let added =
            |view: &ClusterView| reserved.or_else(|| node_at(view, addr)).filter(|id| peer_addr(view, *id).is_some());
        let unfinished = "the member was added, but this node does not list it yet; see maree-db-cli cluster jobs";
        let view = self.await_view(|view| added(view).is_some(), unfinished, deadline).await?;
        let (members, id) = (self.members(caller, &view, true), added(&view).map(|id| self.member_id(id)));
        let member = members.iter().find(|member| Some(member.id) == id).cloned();
        Ok(pb::MemberAddResponse { header: self.header(Revision(0)), member, members })
    }

    /// Removes a member, and responds once it is gone, so that the client may stop it.
    pub(crate) async fn member_remove(
        &self,
        caller: &Caller,
        request: pb::MemberRemoveRequest,
        deadline: Instant,
    ) -> Result<pb::MemberRemoveResponse, EtcdError> {
        let mut view = self.recent_view(deadline).await?;
        if let Some(addr) = self.unstarted_with_id(&view, request.id).map(|(_, it)| it.addr.clone()) {
            let cancelled = self.cluster.change_members(caller, MembersAction::Cancel { name: addr }, deadline).await;
            let is_settled =
                |view: &ClusterView| view.has_metadata && self.unstarted_with_id(view, request.id).is_none();
            let unfinished = "the member was removed, but this node does not show that yet";
            let settled = self.await_view(is_settled, unfinished, deadline).await;
            view = settled.map_err(|late| cancelled.err().map_or(late, explain))?;
            // Otherwise the node has been started in the meantime.
            if self.member_with_id(&view, request.id).is_none() {
                let members = self.members(caller, &view, true);
                return Ok(pb::MemberRemoveResponse { header: self.header(Revision(0)), members });
            }
        }
        let member = self.member_with_id(&view, request.id).ok_or(EtcdError::MemberNotFound)?;
        let (id, name) = (member.id, &member.name);
        if view.members.iter().any(|other| other.name == *name && other.id != id) {
            let message = format!("nothing was changed: {name} is being replaced; see maree-db-cli cluster jobs");
            return Err(EtcdError::Other(Code::FailedPrecondition, message));
        }
        // etcd has one call for live and dead members. The coordinator rejects `force` for a member that responds.
        let action = MembersAction::Remove { name: name.clone(), force: !member.online };
        self.cluster.change_members(caller, action, deadline).await.map_err(explain)?;
        let is_gone = |view: &ClusterView| {
            (view.has_metadata && view.member(id).is_none()) || (view.me.id == Some(id) && view.is_excluded())
        };
        let unfinished = format!("{name} is still being removed, so keep it running; see maree-db-cli cluster jobs");
        let view = self.await_view(is_gone, &unfinished, deadline).await?;
        let mut members = self.members(caller, &view, true);
        members.retain(|member| member.id != request.id);
        Ok(pb::MemberRemoveResponse { header: self.header(Revision(0)), members })
    }

    /// Announces a member's next address. The others use it once the member no longer responds at its current one.
    pub(crate) async fn member_update(
        &self,
        caller: &Caller,
        request: pb::MemberUpdateRequest,
        deadline: Instant,
    ) -> Result<pb::MemberUpdateResponse, EtcdError> {
        let addr = peer_address(&request.peer_ur_ls)?;
        let view = self.recent_view(deadline).await?;
        let node = self.member_with_id(&view, request.id).map(|member| member.id);
        let node = node.or_else(|| self.unstarted_with_id(&view, request.id).map(|(id, _)| *id));
        let node = node.ok_or(EtcdError::MemberNotFound)?;
        if node_at(&view, addr).is_some_and(|other| other != node) {
            return Err(EtcdError::PeerUrlExists);
        }
        let action = MembersAction::Relocate { node: node.0, addr: addr.into() };
        self.cluster.change_members(caller, action, deadline).await.map_err(explain)?;
        let unfinished = "the address was changed, but this node does not show that yet";
        let view = self.await_view(|view| peer_addr(view, node) == Some(addr), unfinished, deadline).await?;
        Ok(pb::MemberUpdateResponse { header: self.header(Revision(0)), members: self.members(caller, &view, true) })
    }

    /// Allows a permanent learner to vote.
    pub(crate) async fn member_promote(
        &self,
        caller: &Caller,
        request: pb::MemberPromoteRequest,
        deadline: Instant,
    ) -> Result<pb::MemberPromoteResponse, EtcdError> {
        let view = self.recent_view(deadline).await?;
        if let Some((_, announced)) = self.unstarted_with_id(&view, request.id) {
            return Err(if announced.is_learner { EtcdError::LearnerNotReady } else { EtcdError::NotLearner });
        }
        let member = self.member_with_id(&view, request.id).ok_or(EtcdError::MemberNotFound)?;
        if !is_learner(member) {
            return Err(EtcdError::NotLearner);
        }
        if member.joining || !member.online {
            return Err(EtcdError::LearnerNotReady);
        }
        let action = MembersAction::Add { addr: member.addr.clone(), replaces: String::new(), reads_only: false };
        self.cluster.change_members(caller, action, deadline).await.map_err(explain)?;
        let is_promoted = |view: &ClusterView| view.has_metadata && !view.member(member.id).is_some_and(is_learner);
        let unfinished = "the member was promoted, but this node does not show that yet";
        let view = self.await_view(is_promoted, unfinished, deadline).await?;
        Ok(pb::MemberPromoteResponse { header: self.header(Revision(0)), members: self.members(caller, &view, true) })
    }

    /// Makes a member the leader of the etcd group. Unlike in etcd, any member accepts this call.
    pub(crate) async fn move_leader(
        &self,
        caller: &Caller,
        request: pb::MoveLeaderRequest,
        deadline: Instant,
    ) -> Result<pb::MoveLeaderResponse, EtcdError> {
        let view = self.router.await_metadata(deadline).await.map_err(explain)?;
        let group = view.group(ETCD_GROUP).ok_or(EtcdError::NoLeader)?;
        let target = self.member_with_id(&view, request.target_id).filter(|member| !is_learner(member));
        let target = target.ok_or(EtcdError::BadTransferee)?;
        // The target may lead only in place of a pinned member, which would take over again when it returns.
        let is_pinned = group.partition.as_ref().is_some_and(|partition| partition.is_leader_pinned);
        if shares_leader(&view, group) {
            caller.record_action(format_args!("transfer leadership to '{}'", target.name));
            self.cluster.transfer_to(&target.name, deadline).await.map_err(explain)?;
        } else if is_pinned || group.leader != Some(target.id) {
            // The coordinator balances the leaders of partitions, and would undo a transfer that is not pinned.
            let (id, leader, timeout_ms) = (ETCD_GROUP.0.into(), target.name.clone(), remaining_ms(deadline));
            let pin = v1::MoveRequest { id, leader, timeout_ms, ..v1::MoveRequest::default() };
            move_partition(&self.cluster, caller, pin).await.map_err(explain)?;
            let leads = |view: &ClusterView| view.group(ETCD_GROUP).is_some_and(|it| it.leader == Some(target.id));
            let unfinished = format!("{} does not lead yet; see maree-db-cli partition list", target.name);
            self.await_view(leads, &unfinished, deadline).await?;
        }
        Ok(pb::MoveLeaderResponse { header: self.header(Revision(0)) })
    }
}
