//! The calls that change the members or the leader. Each is translated into the operation of `maree-db-cli cluster`
//! that has the same effect, so the coordinator applies the same checks.

use super::{EtcdError, EtcdService};
use crate::auth::{Caller, Transport};
use crate::diagnostics::LAGGING_MS;
use crate::service::cluster::shares_leader;
use crate::service::kv::remaining_ms;
use crate::service::partitions::move_partition;
use mareedb_api::values::JobKind;
use mareedb_api::{ApiError, ErrorCode, etcd as pb, v1};
use mareedb_ipc::wire::stable::members::MembersAction;
use mareedb_ipc::wire::view::{ClusterView, MemberView};
use mareedb_ipc::wire::{ETCD_GROUP, Revision};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

/// Returns whether a member is a learner for the calls that change members. One that merely has no vote at the moment is
/// not. MemberList and Status show only a joining member as a learner, as they did in release 0.3.0.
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

impl EtcdService {
    fn member_with_id<'a>(&self, view: &'a ClusterView, id: u64) -> Option<&'a MemberView> {
        view.members.iter().find(|member| self.member_id(member.id) == id)
    }

    fn members(&self, caller: &Caller, view: &ClusterView) -> Vec<pb::Member> {
        let uses_tls = caller.client.transport != Transport::Plain;
        let describe = |it: &MemberView| pb::Member { is_learner: is_learner(it), ..self.member(it, uses_tls, true) };
        view.members.iter().map(describe).collect()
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

    /// Starts to add the node that is waiting at the peer URL. As in etcd, this does not wait for its data.
    pub(crate) async fn member_add(
        &self,
        caller: &Caller,
        request: pb::MemberAddRequest,
        deadline: Instant,
    ) -> Result<pb::MemberAddResponse, EtcdError> {
        let addr = peer_address(&request.peer_ur_ls)?;
        let before = self.recent_view(deadline).await?;
        if before.members.iter().any(|member| member.addr == addr) {
            return Err(EtcdError::PeerUrlExists);
        }
        let action = MembersAction::Add { addr: addr.into(), replaces: String::new(), reads_only: request.is_learner };
        let jobs = self.cluster.change_members(caller, action, deadline).await.map_err(explain)?.jobs;
        // A job has the address that its node advertises, which the URL may give as a host name.
        let additions = || jobs.iter().filter(|job| job.kind == JobKind::Add.as_str());
        let added = additions().find(|job| job.addr == addr).or_else(|| additions().next_back()).map(|job| job.node_id);
        let is_added = |member: &MemberView| added.map_or(before.member(member.id).is_none(), |id| member.id.0 == id);
        let unfinished = "the node is being added, but this node does not list it yet; see maree-db-cli cluster jobs";
        let view = self.await_view(|view| view.members.iter().any(is_added), unfinished, deadline).await?;
        let members = self.members(caller, &view);
        let member = view.members.iter().position(is_added).map(|at| members[at].clone());
        Ok(pb::MemberAddResponse { header: self.header(Revision(0)), member, members })
    }

    /// Removes a member, and responds once it is gone, so that the client may stop it.
    pub(crate) async fn member_remove(
        &self,
        caller: &Caller,
        request: pb::MemberRemoveRequest,
        deadline: Instant,
    ) -> Result<pb::MemberRemoveResponse, EtcdError> {
        let view = self.recent_view(deadline).await?;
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
        let mut members = self.members(caller, &view);
        members.retain(|member| member.id != request.id);
        Ok(pb::MemberRemoveResponse { header: self.header(Revision(0)), members })
    }

    /// Succeeds if the member already has the address. Members find a new one by themselves.
    pub(crate) async fn member_update(
        &self,
        caller: &Caller,
        request: pb::MemberUpdateRequest,
        deadline: Instant,
    ) -> Result<pb::MemberUpdateResponse, EtcdError> {
        let addr = peer_address(&request.peer_ur_ls)?;
        let view = self.recent_view(deadline).await?;
        let member = self.member_with_id(&view, request.id).ok_or(EtcdError::MemberNotFound)?;
        caller.record_action(format_args!("check the address of {}", member.name));
        if member.addr != addr {
            let message = format!(
                "nothing was changed: the cluster records a new address when the node appears there. Set \
                 server.advertise_addr on {} and cluster.peers on the other members, and restart them \
                 (docs/members.md#move-nodes-to-other-addresses)",
                member.name
            );
            return Err(EtcdError::Other(Code::FailedPrecondition, message));
        }
        Ok(pb::MemberUpdateResponse { header: self.header(Revision(0)), members: self.members(caller, &view) })
    }

    /// Allows a permanent learner to vote.
    pub(crate) async fn member_promote(
        &self,
        caller: &Caller,
        request: pb::MemberPromoteRequest,
        deadline: Instant,
    ) -> Result<pb::MemberPromoteResponse, EtcdError> {
        let view = self.recent_view(deadline).await?;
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
        Ok(pb::MemberPromoteResponse { header: self.header(Revision(0)), members: self.members(caller, &view) })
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
