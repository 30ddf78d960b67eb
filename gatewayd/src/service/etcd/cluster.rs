//! The calls with which etcd clients discover the members and check their health.

use super::{EtcdError, EtcdService};
use crate::auth::{Caller, ReadConsistency, Requirement, Transport};
use crate::router::{PartitionRef, restoring};
use crate::tls::Method;
use crate::view::etcd_url;
use mareedb_api::{ApiError, ErrorCode, etcd as pb};
use mareedb_ipc::wire::view::{ClusterView, MemberView};
use mareedb_ipc::wire::{ETCD_GROUP, NodeId, Revision};
use tokio::time::Instant;

const OPERATION: &str = "etcd_status";

/// Returns whether etcd clients see a member as a learner, and so drop it from their endpoints. They do not for one
/// that was added with `--reads-only`, because it serves all calls.
fn is_shown_as_learner(view: &ClusterView, member: &MemberView) -> bool {
    member.joining || (member.reads_only && view.announced.iter().any(|(id, it)| *id == member.id && it.is_learner))
}

/// Returns the peer address of a node, which is the announced one until the node has been started there.
pub(super) fn peer_addr(view: &ClusterView, node: NodeId) -> Option<&str> {
    let announced = view.announced.iter().find(|(id, it)| *id == node && !it.addr.is_empty());
    announced.map(|(_, it)| it.addr.as_str()).or_else(|| Some(view.member(node)?.addr.as_str()))
}

impl EtcdService {
    /// Checks that this node is ready and can read the etcd keys.
    pub(crate) async fn check_health(&self, fresh: ReadConsistency, deadline: Instant) -> Result<(), ApiError> {
        if fresh == ReadConsistency::Linearizable {
            self.router.check_ready()?;
            // A node with several partitions stays ready, but could not serve the watches of etcd clients.
            if self.router.lacks_data_of(ETCD_GROUP) {
                return Err(self.router.no_data());
            }
        }
        if self.router.view().is_none_or(|view| view.group(ETCD_GROUP).is_none()) {
            let reason = "the etcd key space does not exist yet; maree-db-cli cluster status shows why";
            return Err(ApiError::new(ErrorCode::NotReady, reason));
        }
        let status = self.router.status_of(&PartitionRef::etcd(), fresh, deadline).await?;
        match fresh {
            _ if status.is_restoring => Err(restoring()),
            ReadConsistency::Linearizable => self.router.check_etcd_filled(deadline).await,
            // This is the liveness check, and a restart would not help.
            _ => Ok(()),
        }
    }

    /// Returns the revision of a maintenance call. It needs no quorum if this node has its data.
    pub(super) async fn maintenance_revision(&self, deadline: Instant) -> Result<Revision, EtcdError> {
        Ok(self.router.etcd_revision(deadline).await?.max(self.reported.revision()))
    }

    async fn maintenance_header(&self, deadline: Instant) -> Result<Option<pb::ResponseHeader>, EtcdError> {
        Ok(self.header(self.maintenance_revision(deadline).await?))
    }

    pub(crate) async fn status(
        &self,
        _: &Caller,
        _: pb::StatusRequest,
        deadline: Instant,
    ) -> Result<pb::StatusResponse, EtcdError> {
        let revision = self.maintenance_revision(deadline).await?;
        let view = self.router.view().ok_or(EtcdError::NoLeader)?;
        let header = self.header_from(Some(&*view), revision);
        let group = view.group(ETCD_GROUP).ok_or(EtcdError::NoLeader)?;
        let leader = group.leader.filter(|leader| Some(*leader) != view.me.id || group.quorum_ok);
        let bytes = group.partition.as_ref().and_then(|partition| partition.bytes).unwrap_or(0).cast_signed();
        let replica = group.local.as_ref();
        let no_leader = leader.is_none().then(|| EtcdError::NoLeader.to_string());
        // The trailing space is part of etcd's text.
        let alarms = self.members_without_space().into_iter().map(|id| format!("memberID:{id} alarm:NOSPACE "));
        Ok(pb::StatusResponse {
            header,
            version: pb::SERVER_VERSION.into(),
            // JSON omits a zero, and clients expect these fields.
            db_size: bytes.max(1),
            db_size_in_use: bytes.max(1),
            leader: leader.map_or(0, |leader| self.member_id(leader)),
            raft_term: header.map_or(0, |header| header.raft_term),
            raft_index: replica.and_then(|replica| replica.committed).map_or(0, |position| position.index),
            raft_applied_index: replica.and_then(|replica| replica.applied).map_or(0, |position| position.index),
            errors: no_leader.into_iter().chain(alarms).chain(view.quarantine.clone()).collect(),
            is_learner: view.me.id.and_then(|me| view.member(me)).is_some_and(|me| is_shown_as_learner(&view, me)),
            storage_version: pb::CLUSTER_VERSION.into(),
            db_size_quota: i64::try_from(self.router.config.etcd.quota_bytes).unwrap_or(i64::MAX),
            downgrade_info: Some(pb::DowngradeInfo::default()),
        })
    }

    /// Lists the members that this node knows, without contacting the leader.
    ///
    /// Patroni needs the client URLs before it logs in, and after its token has expired. As in etcd, they are therefore
    /// public. Only the names and peer addresses require a permission.
    pub(crate) async fn member_list(
        &self,
        caller: &Caller,
        _: pb::MemberListRequest,
        deadline: Instant,
    ) -> Result<pb::MemberListResponse, EtcdError> {
        // An anonymous call is expected, so it is not logged as a denial.
        let is_anonymous = caller.is_unnamed();
        let need = if is_anonymous { Requirement::Nothing } else { Requirement::AnyPermission };
        let grant = self.router.allow(caller, OPERATION, need, ReadConsistency::Local, deadline).await;
        let has_permission = match grant {
            Ok(grant) => grant.missing_permission(Requirement::AnyPermission).is_none(),
            Err(error) if matches!(error.code, ErrorCode::Unauthenticated | ErrorCode::PermissionDenied) => false,
            Err(error) => return Err(error.into()),
        };
        // Clients replace their endpoints with this list, so it must be complete.
        let view = match self.router.calls().last_complete_view() {
            None => self.router.await_metadata(deadline).await.ok(),
            view => view,
        };
        let view = view.filter(|view| !view.members.is_empty()).ok_or(EtcdError::NoLeader)?;
        Ok(pb::MemberListResponse {
            header: self.header(Revision(0)),
            members: self.members(caller, &view, has_permission),
        })
    }

    /// Lists the members, followed by those that have not been started. As in etcd, these have no name.
    pub(super) fn members(&self, caller: &Caller, view: &ClusterView, with_details: bool) -> Vec<pb::Member> {
        let uses_tls = caller.client.transport != Transport::Plain;
        let (peers, own_method) = (self.router.peers(), self.router.peers().tls.methods()[0]);
        let has_certificate = |addr: &str| peers.method(addr) == Method::Certificate;
        let peer_urls = |node: NodeId| {
            let url = |addr: &str| format!("{}://{addr}", if has_certificate(addr) { "https" } else { "http" });
            Vec::from_iter(peer_addr(view, node).filter(|_| with_details).map(url))
        };
        let started = view.members.iter().map(|member| {
            // A TLS client gets no URL for a member that has no TLS, or a certificate from another CA.
            let url = etcd_url(member, uses_tls && peers.method(&member.addr) == own_method);
            pb::Member {
                id: self.member_id(member.id),
                name: if with_details { member.name.clone() } else { String::new() },
                peer_ur_ls: peer_urls(member.id),
                client_ur_ls: url.into_iter().filter(|url| !uses_tls || url.starts_with("https://")).collect(),
                is_learner: is_shown_as_learner(view, member),
            }
        });
        let unstarted = view.unstarted().map(|(id, announced)| pb::Member {
            id: self.member_id(*id),
            peer_ur_ls: peer_urls(*id),
            is_learner: announced.is_learner,
            ..Default::default()
        });
        started.chain(unstarted).collect()
    }

    /// Does nothing, because storaged reclaims disk space in the background.
    pub(crate) async fn defragment(
        &self,
        _: &Caller,
        _: pb::DefragmentRequest,
        deadline: Instant,
    ) -> Result<pb::DefragmentResponse, EtcdError> {
        Ok(pb::DefragmentResponse { header: self.maintenance_header(deadline).await? })
    }
}
