//! Leadership transfer.

use super::ClusterAdmin;
use super::members::no_member;
use crate::peer::frame::{Call, Reply};
use crate::router::errors::{consensus_error, no_leader};
use crate::router::{AttemptError, RETRY_DELAY};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::gateway::AdminRequest;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::view::{ClusterView, GroupView, MemberView};
use mareedb_ipc::wire::{GroupId, META_GROUP, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

impl ClusterAdmin {
    /// Transfers leadership of all groups that share a leader to the named member. If `name` is empty, the
    /// meta group's leader transfers its groups to a member of its choice. Returns the new leader's name once this
    /// node's view shows it.
    ///
    /// # Errors
    /// - NOT_FOUND if no member has this name.
    /// - PRECONDITION_FAILED if there is no other member, or the target is not eligible to lead.
    /// - NOT_READY if no member could take over by `deadline`.
    /// - NO_QUORUM if there is no leader, or the leader is unreachable.
    /// - OUTCOME_UNKNOWN if the transfer was not observed by `deadline`, or one of several leaders rejected it.
    pub async fn transfer_to(&self, name: &str, deadline: Instant) -> Result<String, ApiError> {
        if self.router.is_bft() {
            let reason = "BFT mode has no leader: the validators take turns proposing blocks";
            return Err(ApiError::new(ErrorCode::PreconditionFailed, reason)
                .with_remedy("No transfer is needed. Before you stop a node, run: maree-db-cli cluster drain NAME"));
        }
        self.router.permit(self.router.pauses.connection(), deadline).map_err(AttemptError::into_api_error)?;
        let view = self.router.view().filter(|view| !view.groups.is_empty());
        let view = view.ok_or_else(|| self.router.not_ready())?;
        if !name.is_empty() {
            let to = view.member_named(name).ok_or_else(|| no_member(&view, name))?;
            let all: Vec<GroupId> =
                view.groups.iter().filter(|group| shares_leader(&view, group)).map(|group| group.id).collect();
            if !led_elsewhere(&view, &all, to.id).is_empty()
                && let Some((reason, remedy)) = ineligibility(&view, to).or_else(|| self.quarantine_ineligibility(to))
            {
                return Err(ApiError::new(ErrorCode::PreconditionFailed, reason).with_remedy(remedy));
            }
            return self.transfer_groups(to.id, all, BTreeSet::new(), deadline).await;
        }
        if view.is_alone() {
            let alone = "the cluster has no other member to transfer leadership to";
            return Err(ApiError::new(ErrorCode::PreconditionFailed, alone)
                .with_remedy("A single-node cluster needs no leadership transfer."));
        }
        if self.are_followers_quarantined(&view) {
            let reason = "no other voter can become leader: all of them have a replica in quarantine";
            return Err(ApiError::new(ErrorCode::PreconditionFailed, reason).with_remedy(QUARANTINE_REMEDY));
        }
        let (view, leader, successor) = self.transfer_to_any(deadline).await?;
        let led = view.groups.iter();
        let led = led.filter(|group| group.leader == Some(leader) && shares_leader(&view, group));
        let led = led.map(|group| group.id).collect();
        let to = view.member_named(&successor).ok_or_else(|| {
            let message = format!("leadership is being transferred to '{successor}', which is unknown to this node");
            ApiError::new(ErrorCode::OutcomeUnknown, message).with_remedy(UNCONFIRMED_REMEDY)
        })?;
        self.transfer_groups(to.id, led, BTreeSet::from([leader]), deadline).await
    }

    fn are_followers_quarantined(&self, view: &ClusterView) -> bool {
        let leader = view.group(META_GROUP).and_then(|meta| meta.leader);
        let members = view.members.iter();
        let mut followers = members.filter(|it| it.voter && Some(it.id) != leader);
        followers.clone().next().is_some() && followers.all(|it| self.router.is_quarantined(it.id, META_GROUP))
    }

    /// Returns the reason and remedy if a member cannot lead because it has a quarantined replica. See also
    /// [`ineligibility`].
    fn quarantine_ineligibility(&self, member: &MemberView) -> Option<(String, String)> {
        self.router.is_quarantined(member.id, META_GROUP).then(|| {
            let reason = format!("{} cannot become leader: its replica is in quarantine", member.name);
            (reason, QUARANTINE_REMEDY.to_owned())
        })
    }

    /// Requests that the meta group's leader transfer leadership to a member of its choice. Returns the view, that
    /// leader and the successor's name. Retries, because during a leader change the view briefly shows no leader or the
    /// old one.
    async fn transfer_to_any(&self, deadline: Instant) -> Result<(Arc<ClusterView>, NodeId, String), ApiError> {
        loop {
            let mut reason = self.router.no_group();
            let view = self.router.view();
            let meta = view.as_ref().and_then(|view| view.group(META_GROUP));
            if let (Some(view), Some(meta)) = (&view, meta) {
                reason = AttemptError::NotProposed(ErrorCode::NoQuorum, no_leader(view, meta));
                if let Some(leader) = meta.leader {
                    match self.request_transfer(view, leader, None, deadline).await {
                        Ok(successor) => return Ok((view.clone(), leader, successor)),
                        Err(error @ AttemptError::NotProposed(ErrorCode::NoQuorum | ErrorCode::NotReady, _)) => {
                            reason = error
                        }
                        Err(other) => return Err(other.into_api_error()),
                    }
                }
            }
            if Instant::now() >= deadline {
                return Err(transfer_failed(reason));
            }
            self.router.wait_to_retry(RETRY_DELAY, deadline).await;
        }
    }

    /// Waits until `to` leads all of `groups`. Requests a transfer from each current leader that is not in `requested`.
    async fn transfer_groups(
        &self,
        to: NodeId,
        groups: Vec<GroupId>,
        mut requested: BTreeSet<NodeId>,
        deadline: Instant,
    ) -> Result<String, ApiError> {
        loop {
            let view = self.router.view().ok_or_else(|| self.router.not_ready())?;
            let led_elsewhere = led_elsewhere(&view, &groups, to);
            let Some(first) = led_elsewhere.first() else {
                return Ok(member_name(&view, to));
            };
            let mut reason = AttemptError::NotProposed(ErrorCode::NoQuorum, no_leader(&view, first));
            let mut leaders = led_elsewhere.iter().filter_map(|group| group.leader);
            let leader = leaders.find(|leader| !requested.contains(leader));
            if let Some(leader) = leader {
                match self.request_transfer(&view, leader, Some(to), deadline).await {
                    Err(AttemptError::Final(error)) if requested.is_empty() => return Err(error),
                    // Other leaders received the request earlier and may have transferred their groups.
                    Err(AttemptError::Final(error)) => {
                        return Err(unconfirmed(&view, first, to, &error.message));
                    }
                    // The node is unreachable or no longer a leader. A later view will show the new leader.
                    Err(not_sent @ (AttemptError::NotProposed(..) | AttemptError::NotApplied { .. })) => {
                        reason = not_sent;
                    }
                    Ok(_) | Err(AttemptError::Uncertain) => {
                        requested.insert(leader);
                    }
                }
            }
            if Instant::now() >= deadline {
                return Err(if requested.is_empty() {
                    transfer_failed(reason)
                } else {
                    unconfirmed(&view, first, to, "the request timed out (timeout_ms)")
                });
            }
            self.router.wait_to_retry(RETRY_DELAY, deadline).await;
        }
    }

    /// Requests that a leader transfer its groups. Returns the new leader's name, if known.
    async fn request_transfer(
        &self,
        view: &ClusterView,
        leader: NodeId,
        to: Option<NodeId>,
        deadline: Instant,
    ) -> Result<String, AttemptError> {
        let response = async {
            if view.me.id == Some(leader) {
                let request = AdminRequest::TransferLeadership { to };
                return Ok(self.router.calls().admin(request).await);
            }
            let member = view.member(leader).ok_or_else(|| self.router.no_group())?;
            let call = Call::Transfer { to: to.map(|NodeId(id)| id) };
            match self.router.forward(&member.addr, deadline, call).await? {
                Reply::Transferred(result) => Ok(result),
                _ => Err(AttemptError::Uncertain),
            }
        };
        let response = timeout_at(deadline, response).await;
        response.unwrap_or(Err(AttemptError::Uncertain))?.map_err(|error| match error {
            ConsensusError::Rejected(reason) => {
                let reason = AttemptError::NotProposed(ErrorCode::NotReady, reason);
                if may_take_over(view, leader, to) { reason } else { AttemptError::Final(transfer_failed(reason)) }
            }
            error => consensus_error(error),
        })
    }
}

/// Whether a group has the meta group's leader. Until the keys are split or spread, that includes the first partition
/// and, unless its leader is pinned, the etcd group.
pub(crate) fn shares_leader(view: &ClusterView, group: &GroupView) -> bool {
    let is_unpartitioned = || view.partitions().iter().all(|native| native.partition.is_none());
    group.partition.as_ref().is_none_or(|partition| !partition.is_leader_pinned && is_unpartitioned())
}

/// Returns the reason and remedy if a member cannot become leader, however long the caller waits.
fn ineligibility(view: &ClusterView, member: &MemberView) -> Option<(String, String)> {
    let name = &member.name;
    if member.draining {
        Some((
            format!("{name} is drained and cannot become leader"),
            format!("Run maree-db-cli cluster undrain {name}, or restart the node."),
        ))
    } else if member.leaving {
        Some((format!("{name} is being removed"), "Choose another member from maree-db-cli cluster status.".to_owned()))
    } else if !member.voter && view.members.iter().any(|member| member.voter) {
        Some((
            format!("{name} is a learner, and only voters can become leader"),
            "Choose a follower from maree-db-cli cluster status.".to_owned(),
        ))
    } else {
        None
    }
}

/// Whether a member that could not take over may be able to soon, because it has just started or is missing the latest
/// entries.
fn may_take_over(view: &ClusterView, leader: NodeId, to: Option<NodeId>) -> bool {
    view.members.iter().any(|member| {
        member.id != leader
            && to.is_none_or(|to| to == member.id)
            && member.online
            && !member.disk_stalled
            && !member.clock_ahead
    })
}

/// Builds the error for a transfer in which no member took over.
fn transfer_failed(reason: AttemptError) -> ApiError {
    let error = reason.into_api_error();
    if error.code == ErrorCode::NotReady {
        return error.with_remedy(
            "Wait until maree-db-cli cluster status shows another member online and without lag, then try again.",
        );
    }
    error
}

/// The remedy for a transfer that a quarantine prevents.
const QUARANTINE_REMEDY: &str = "To follow the recovery, run: maree-db-cli tamperlock status";

/// The remedy for errors after which the transfer may still complete.
const UNCONFIRMED_REMEDY: &str =
    "Check the current leader with maree-db-cli cluster status, and retry if it is not the intended one.";

/// Builds the error for a transfer that has not been observed yet but may still complete.
fn unconfirmed(view: &ClusterView, group: &GroupView, to: NodeId, reason: &str) -> ApiError {
    let (group, to) = (group.id, member_name(view, to));
    let message = format!("the leadership transfer of {group} to {to} is not confirmed: {reason}");
    ApiError::new(ErrorCode::OutcomeUnknown, message).with_remedy(UNCONFIRMED_REMEDY)
}

/// Returns the groups that `to` does not lead.
fn led_elsewhere<'a>(view: &'a ClusterView, groups: &[GroupId], to: NodeId) -> Vec<&'a GroupView> {
    let groups = view.groups.iter().filter(|group| groups.contains(&group.id));
    groups.filter(|group| group.leader != Some(to)).collect()
}

fn member_name(view: &ClusterView, id: NodeId) -> String {
    let member = view.member(id);
    member.map(|member| member.name.clone()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, view};
    use mareedb_config::Config;
    use mareedb_ipc::wire::FIRST_DATA_GROUP;
    use mareedb_ipc::wire::gateway::{FromConsensus, ToConsensus};

    #[tokio::test]
    async fn a_rejection_after_requests_to_other_leaders_has_an_unknown_outcome() {
        for (before, code) in
            [(BTreeSet::new(), ErrorCode::NotReady), (BTreeSet::from([NodeId(2)]), ErrorCode::OutcomeUnknown)]
        {
            let mut node = TestNode::new(Config::default());
            // The target must be offline. Otherwise the request is retried, because the node may be starting.
            let mut view = view(2, 1);
            view.members[2].online = false;
            node.consensus_sends(&FromConsensus::View(Box::new(view)));
            let cluster = node.services.cluster.clone();
            let mut groups = vec![FIRST_DATA_GROUP];
            if !before.is_empty() {
                groups.push(META_GROUP);
            }
            let transfer = cluster.transfer_groups(NodeId(3), groups, before, later());
            tokio::pin!(transfer);
            let call = match node.next_call(transfer.as_mut()).await {
                ToConsensus::Admin { call, .. } => call,
                other => panic!("{other:?}"),
            };
            let result = Err(ConsensusError::Rejected("no eligible member".into()));
            node.consensus_sends(&FromConsensus::Admin { call, result });
            let error = transfer.await.unwrap_err();
            assert_eq!(error.code, code, "{error}");
            assert!(error.message.contains("no eligible member"), "{error}");
        }
    }

    #[tokio::test]
    async fn a_transfer_is_retried_if_the_target_is_online_but_not_ready() {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, 1);
        let cluster = node.services.cluster.clone();
        let transfer = cluster.transfer_to("node3", later());
        tokio::pin!(transfer);
        for result in [Err(ConsensusError::Rejected("it has just started".into())), Ok("node3".to_owned())] {
            let call = match node.next_call(transfer.as_mut()).await {
                ToConsensus::Admin { call, .. } => call,
                other => panic!("{other:?}"),
            };
            node.consensus_sends(&FromConsensus::Admin { call, result });
        }
        node.set_leaders(3, 3);
        assert_eq!(transfer.await.unwrap(), "node3");
    }
}
