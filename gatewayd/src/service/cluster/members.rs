//! Membership changes, which the cluster leader executes, and drains, which affect a single node.

use super::{ClusterAdmin, precondition};
use crate::auth::{Caller, Policy, ReadConsistency, Requirement};
use crate::diagnostics::LAGGING_MS;
use crate::peer::frame::{Call, Reply};
use crate::router::{AttemptError, FORWARD_TIMEOUT, Leader, RETRY_DELAY, if_metadata_is_known};
use crate::service::stats_client::new_node_requires_auth;
use crate::view::count_voters;
use http::uri::Authority;
use mareedb_api::values::{AuthMode, JobKind, Power};
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_ipc::wire::gateway::AdminRequest;
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::members;
use mareedb_ipc::wire::stable::members::{
    Job, MembersAction, MembersError, MembersErrorKind, MembersReply, MembersRequest,
};
use mareedb_ipc::wire::stable::partition::PartitionAction;
use mareedb_ipc::wire::view::{ClusterView, GroupView, MemberView};
use mareedb_ipc::wire::{META_GROUP, NodeId};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The time for a drain to become visible. Nodes report their drain state three times per second.
const DRAIN_REPORT_DELAY: Duration = Duration::from_millis(700);

const NO_QUORUM_REMEDY: &str =
    "Start the members that are down. If a majority has permanently lost its data, see docs/runbooks/lost-majority.md.";

/// Checks that the leader supports this release's format level. A leader compares the members' levels with its own, so
/// an older leader would wrongly report success.
fn check_leader_can_finalize(view: &ClusterView, leader: NodeId) -> Result<(), AttemptError> {
    let Some(level) = view.member(leader).and_then(|leader| leader.known_level) else {
        return Err(AttemptError::NotProposed(ErrorCode::NotReady, "the leader's release is not known yet".into()));
    };
    if level >= LEVEL {
        return Ok(());
    }
    let older = view.members.iter().filter(|member| member.known_level.is_some_and(|level| level < LEVEL));
    let names: Vec<&str> = older.map(|member| member.name.as_str()).collect();
    let reason = format!("the upgrade cannot be finalized while an older release runs on {}", names.join(", "));
    let error = ApiError::new(ErrorCode::PreconditionFailed, reason);
    Err(AttemptError::Final(error.with_remedy("Upgrade all nodes first.")))
}

fn api_error(error: MembersError) -> ApiError {
    let code = match error.kind {
        MembersErrorKind::NotFound => ErrorCode::NotFound,
        MembersErrorKind::Precondition | MembersErrorKind::IsMember => ErrorCode::PreconditionFailed,
        MembersErrorKind::NoQuorum => ErrorCode::NoQuorum,
        MembersErrorKind::NotLeader | MembersErrorKind::NotReady => ErrorCode::NotReady,
    };
    ApiError::new(code, error.message).with_remedy(error.remedy)
}

/// Builds the error for a member name that is not in the view.
pub(crate) fn no_member(view: &ClusterView, name: &str) -> ApiError {
    let error = ApiError::new(ErrorCode::NotFound, format!("no member is called '{name}'"))
        .with_remedy("To list the members, run: maree-db-cli cluster status");
    if_metadata_is_known(view, error)
}

/// Rejects a malformed address before any node tries to connect to it.
fn check_addr(action: &MembersAction) -> Result<(), ApiError> {
    let (MembersAction::Add { addr, .. } | MembersAction::Expect { addr, .. } | MembersAction::Relocate { addr, .. }) =
        action
    else {
        return Ok(());
    };
    let is_valid = addr
        .parse::<Authority>()
        .is_ok_and(|parsed| !parsed.host().is_empty() && !addr.contains('@') && parsed.port_u16() > Some(0));
    if is_valid {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "invalid addr '{addr}': expected the node's peer address as HOST:PORT, for example 192.168.1.13:7001"
    )))
}

fn to_response(jobs: Vec<Job>) -> v1::JobsResponse {
    let job = |job: Job| v1::Job {
        kind: match job.kind {
            members::JobKind::Add => JobKind::Add,
            members::JobKind::Remove => JobKind::Remove,
            members::JobKind::Finalize => JobKind::Finalize,
        }
        .into(),
        node_id: job.node,
        node: job.name,
        addr: job.addr,
        waits_for: job.waits_for,
        done_bytes: job.done_bytes,
        total_bytes: job.total_bytes,
    };
    v1::JobsResponse { jobs: jobs.into_iter().map(job).collect() }
}

/// Returns the rejection, if any, which proves on a retry that an earlier attempt without a response succeeded. `view`
/// must predate the first attempt, so that an existing state is not mistaken for the result of this request.
fn rejection_if_applied(action: &MembersAction, view: Option<&ClusterView>) -> Option<MembersErrorKind> {
    let members = &view?.members;
    match action {
        MembersAction::Add { addr, replaces, .. } => {
            // The replacement for a lost member may reuse its address.
            let is_new = members.iter().all(|member| {
                let is_lost = member.name == *replaces && !member.online;
                // A learner may be promoted to voter.
                member.addr != *addr || member.joining || !member.voter || is_lost
            });
            is_new.then_some(MembersErrorKind::IsMember)
        }
        MembersAction::Remove { name, .. } => {
            let exists = members.iter().any(|member| member.name == *name);
            exists.then_some(MembersErrorKind::NotFound)
        }
        _ => None,
    }
}

impl ClusterAdmin {
    /// Starts to finalize an upgrade. An open cluster must not stay open by accident, so that needs `stay_open`.
    pub(crate) async fn finalize(
        &self,
        caller: &Caller,
        stay_open: bool,
        deadline: Instant,
    ) -> Result<v1::JobsResponse, ApiError> {
        if !stay_open
            && self.router.peers().tls.is_upgrading()
            && self.router.await_policy(ReadConsistency::Local, deadline).await?.is_open()
        {
            return Err(precondition(
                "the upgrade was not finalized: anyone who can reach a node can read and write all keys, so you have to choose whether that stays so",
                "To require credentials from other machines now, run as root: maree-db-cli cluster finalize --close. To hand out credentials first, use --stay-open.",
            ));
        }
        self.change_members(caller, MembersAction::Finalize, deadline).await
    }

    /// Sends a change to the cluster leader and retries until the response is final. A retry does not start the change
    /// twice.
    ///
    /// # Errors
    /// Returns an error if the request is malformed, the change is rejected, or there is no leader by `deadline`.
    pub async fn change_members(
        &self,
        caller: &Caller,
        action: MembersAction,
        deadline: Instant,
    ) -> Result<v1::JobsResponse, ApiError> {
        check_addr(&action)?;
        if let MembersAction::Add { addr, .. } = &action {
            self.check_new_node_requires_auth(addr, deadline).await?;
        }
        let mut request = MembersRequest { by: caller.record_action(&action), wait_ms: 0, action };
        let if_applied = rejection_if_applied(&request.action, self.router.view().as_deref());
        // Whether an attempt that got no response may have started the change.
        let mut uncertain = false;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            // Leave time for the reply, which reports what the leader was waiting for.
            let wait = remaining.min(FORWARD_TIMEOUT) * 3 / 4;
            request.wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
            let last_error = match self.send_to_leader(&request, deadline).await {
                Ok(Ok(jobs)) => return Ok(to_response(jobs)),
                // An earlier attempt started the change, and it has already completed.
                Ok(Err(error)) if uncertain && Some(error.kind) == if_applied => {
                    return Ok(to_response(Vec::new()));
                }
                Ok(Err(error)) if !matches!(error.kind, MembersErrorKind::NotLeader | MembersErrorKind::NotReady) => {
                    // An earlier attempt may have succeeded before a concurrent change replaced the policy.
                    if uncertain && matches!(request.action, MembersAction::SetPolicy { .. }) {
                        return Err(ApiError::new(
                            ErrorCode::OutcomeUnknown,
                            "the change may have been applied: an attempt got no response, and the auth policy has \
                             changed since",
                        )
                        .with_remedy(
                            "Check the policy with maree-db-cli auth export, and retry only if the change is \
                             missing.",
                        ));
                    }
                    return Err(api_error(error));
                }
                Ok(Err(error)) => api_error(error),
                Err(AttemptError::Final(error)) => return Err(error),
                Err(error) => {
                    uncertain |= matches!(error, AttemptError::Uncertain);
                    error.into_api_error()
                }
            };
            self.router.wait_to_retry(RETRY_DELAY, deadline).await;
            // ACCESS-2: the permission may have been revoked while the request was waiting.
            let privilege = match request.action {
                MembersAction::Jobs => Power::Status,
                MembersAction::SetPolicy { .. } => Power::Admin,
                _ => Power::Operator,
            };
            let denied = self
                .router
                .allow(caller, privilege.as_str(), Requirement::Privilege(privilege), ReadConsistency::Local, deadline)
                .await
                .err();
            if Instant::now() >= deadline || denied.is_some() {
                let message = "no response was received in time; the change may have started";
                let jobs =
                    "Check for changes in progress with maree-db-cli cluster jobs. It is safe to retry the command.";
                return Err(if uncertain && request.action != MembersAction::Jobs {
                    ApiError::new(ErrorCode::OutcomeUnknown, message).with_remedy(jobs)
                } else {
                    denied.unwrap_or_else(|| {
                        if last_error.code == ErrorCode::NoQuorum {
                            last_error.with_remedy(NO_QUORUM_REMEDY)
                        } else {
                            last_error
                        }
                    })
                });
            }
        }
    }

    async fn send_to_leader(&self, request: &MembersRequest, deadline: Instant) -> Result<MembersReply, AttemptError> {
        let reply = async {
            let recovers_meta =
                matches!(request.action, MembersAction::Partition(PartitionAction::Recover { group: META_GROUP, .. }));
            let leader = if self.router.is_bft() || recovers_meta {
                Leader::Local
            } else {
                self.router.leader_of(META_GROUP)?
            };
            match leader {
                Leader::Local => Ok(self.router.calls().members(request.clone()).await),
                Leader::Remote(leader, addr) => {
                    if request.action == MembersAction::Finalize {
                        let view = self.router.view().ok_or_else(|| self.router.no_group())?;
                        check_leader_can_finalize(&view, leader)?;
                    }
                    let call = Call::Members(request.clone());
                    match self.router.forward(&addr, deadline, call).await? {
                        Reply::Members(reply) => Ok(reply),
                        _ => Err(AttemptError::Uncertain),
                    }
                }
            }
        };
        let reply = timeout_at(deadline, reply).await;
        reply.unwrap_or(Err(AttemptError::Uncertain))
    }

    /// Drains or undrains a member and waits until this node's view shows the result. A drained member leads no group.
    /// With `dry_run`, only the preconditions are checked.
    ///
    /// # Errors
    /// Returns an error if the member is unknown, does not respond, or is needed for a quorum.
    pub async fn drain(&self, request: &v1::DrainNodeRequest, deadline: Instant) -> Result<(), ApiError> {
        let (name, drains, dry_run) = (request.name.as_str(), !request.undrain, request.dry_run);
        let evacuates = drains && request.move_replicas;
        let view = match self.router.view() {
            // An undrain needs only its member, so it also works if the metadata is damaged.
            Some(view) if !drains && view.member_named(name).is_some_and(|member| member.online) => view,
            _ => self.router.await_first_contacts(deadline - DRAIN_REPORT_DELAY).await?,
        };
        if view.members.is_empty() {
            return Err(self.router.not_ready());
        }
        let member = view.member_named(name).ok_or_else(|| no_member(&view, name))?;
        let id = member.id;
        let knows_voters = |group: &GroupView| group.replicas.iter().any(|(.., votes)| *votes);
        if self.router.is_bft() && !dry_run && view.me.id != Some(id) {
            let reason = format!(
                "in BFT mode a node accepts commands only from its own operator, and this node is {}",
                view.me.name
            );
            return Err(ApiError::new(ErrorCode::Forbidden, reason).with_remedy(format!("Run the command on {name}.")));
        }
        if drains && !((view.groups.len() > 1 || view.bft.is_some()) && view.groups.iter().all(knows_voters)) {
            let reason = format!("{} does not know the voters yet", view.me.name);
            return Err(ApiError::new(ErrorCode::NotReady, reason).with_remedy("Retry on another node."));
        }
        if drains && let Some(reason) = self.quorum_risk(&view, id, LAGGING_MS) {
            return Err(ApiError::new(ErrorCode::PreconditionFailed, reason).with_remedy(
                "First start the members that are down, undrain those that are drained, and wait for those that \
                     are catching up or being rebuilt.",
            ));
        }
        // Do not contact an offline member, because another node may have its address by now.
        if !member.online {
            let reason = format!("{name} is not reachable from {} and is not a leader", view.me.name);
            return Err(ApiError::new(ErrorCode::PreconditionFailed, reason)
                .with_remedy("The node can be stopped without a drain. Restarting a node undrains it."));
        }
        if dry_run {
            return Ok(());
        }
        // Leave time for `confirm_drain`.
        let latest = if drains { deadline - DRAIN_REPORT_DELAY } else { deadline };
        loop {
            let attempt = self.set_drained(&view, member, (drains, evacuates), deadline).await;
            if let Err(AttemptError::Final(error)) = attempt {
                return Err(error);
            }
            let is_done = self.router.view().is_some_and(|view| {
                let leads = view.groups.iter().any(|group| group.leader == Some(id));
                let shown = view.member(id).is_some_and(|member| member.draining == drains);
                shown && !(drains && leads)
            });
            if attempt.is_ok() && is_done {
                return if drains { self.confirm_drain(&view, member, deadline).await } else { Ok(()) };
            }
            if Instant::now() >= latest {
                let reason = match attempt {
                    Ok(()) => format!("{name} is still a leader"),
                    Err(error) => error.into_api_error().message,
                };
                return Err(ApiError::new(ErrorCode::NotReady, reason)
                    .with_remedy("Check maree-db-cli cluster status, then try again."));
            }
            self.router.wait_to_retry(RETRY_DELAY, deadline).await;
        }
    }

    async fn set_drained(
        &self,
        view: &ClusterView,
        member: &MemberView,
        (drains, evacuates): (bool, bool),
        deadline: Instant,
    ) -> Result<(), AttemptError> {
        let (request, call) = match evacuates {
            true => (AdminRequest::Evacuate, Call::Evacuate),
            false => (AdminRequest::Drain { drains }, Call::Drain(drains)),
        };
        if view.me.id == Some(member.id) {
            let drained = self.router.calls().admin(request).await;
            return drained.map(drop).map_err(crate::router::errors::consensus_error);
        }
        let attempt = self.router.forward(&member.addr, deadline, call);
        attempt.await.map(drop)
    }

    /// Reverts a drain if concurrent drains have left too few members. The delay ensures that each of two concurrent
    /// drains sees the other.
    async fn confirm_drain(&self, view: &ClusterView, member: &MemberView, deadline: Instant) -> Result<(), ApiError> {
        tokio::time::sleep(DRAIN_REPORT_DELAY).await;
        // If consensusd has restarted meanwhile, wait for it only as long as that leaves time to revert.
        let now = self.router.await_first_contacts(deadline - DRAIN_REPORT_DELAY).await.ok();
        let now = now.or_else(|| self.router.calls().last_complete_view());
        // Ignore lag here, because a node that takes over a partition lags briefly.
        let Some(reason) = now.and_then(|now| self.quorum_risk(&now, member.id, u64::MAX)) else {
            return Ok(());
        };
        let reverted = self.set_drained(view, member, (false, false), deadline).await;
        let remedy = match reverted {
            Ok(()) => {
                "Another member was drained or went down at the same time. Drain one member at a time.".to_owned()
            }
            Err(_) => format!("The drain could not be reverted. Run: maree-db-cli cluster undrain {}", member.name),
        };
        Err(ApiError::new(ErrorCode::PreconditionFailed, reason).with_remedy(remedy))
    }

    /// Returns the reason why a member is needed for a quorum, or `None` if it is not. Members that lag by more than
    /// `lag_ms_max` do not count towards the quorum.
    fn quorum_risk(&self, view: &ClusterView, id: NodeId, lag_ms_max: u64) -> Option<String> {
        let impairment = |member: &MemberView, group| {
            let is_healthy = view
                .bft
                .as_ref()
                .is_none_or(|bft| bft.validator(member.id).is_some_and(crate::diagnostics::bft::is_healthy));
            Some(match member {
                _ if !member.online => "is down",
                _ if member.disk_stalled => "has a stalled disk",
                _ if member.draining => "is drained",
                _ if member.leaving => "is being removed",
                _ if self.router.is_quarantined(member.id, group) => "is in quarantine",
                _ if !is_healthy || member.lag_ms.is_some_and(|lag| lag > lag_ms_max) => "is lagging",
                _ => return None,
            })
        };
        let group = view.groups.iter().find(|group| {
            let (available, quorum) =
                count_voters(view, group, |member| member.id != id && impairment(member, group.id).is_none());
            available < quorum
        })?;
        let mut details = vec![group.id.to_string()];
        let others = group.replicas.iter().filter(|(_, node, votes)| *votes && *node != id);
        let others = others.filter_map(|(_, node, _)| view.member(*node));
        details.extend(others.filter_map(|member| Some(format!("{} {}", member.name, impairment(member, group.id)?))));
        let name = view.member(id).map_or("it", |member| member.name.as_str());
        Some(format!("without {name}, too few members would remain for a write quorum ({})", details.join("; ")))
    }

    /// Checks that a joining node requires authentication if this node does. This matters in BFT mode, where each node
    /// has its own users but receives all keys.
    async fn check_new_node_requires_auth(&self, addr: &str, deadline: Instant) -> Result<(), ApiError> {
        if !self.router.is_bft() || Policy::decode(self.router.newest_policy(deadline).await?).mode != AuthMode::Closed
        {
            return Ok(());
        }
        let message = match new_node_requires_auth(&self.router, addr).await {
            Some(true) => return Ok(()),
            Some(false) => "would serve all keys without credentials",
            None => "did not report whether it requires credentials",
        };
        Err(precondition(
            format!(
                "this node requires authentication, but the node at {addr} {message}; in BFT mode each node has its \
                 own users"
            ),
            "Nothing was approved. Start that node, run maree-db-cli auth close --defaults on its machine, then retry.",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::view;

    #[test]
    fn finalize_is_not_sent_to_an_older_leader() {
        let check = |levels: [Option<u32>; 3]| {
            let mut view = view(2, 2);
            view.members.iter_mut().zip(levels).for_each(|(member, level)| member.known_level = level);
            check_leader_can_finalize(&view, NodeId(2)).map_err(AttemptError::into_api_error)
        };
        let (new, old) = (Some(LEVEL), Some(LEVEL - 1));
        assert!(check([new, new, old]).is_ok(), "this leader checks the others itself");
        assert_eq!(check([new, None, new]).unwrap_err().code, ErrorCode::NotReady);
        let rejected = check([new, old, old]).unwrap_err();
        assert_eq!(rejected.code, ErrorCode::PreconditionFailed);
        assert!(rejected.message.ends_with("node2, node3"), "{rejected:?}");
    }

    #[test]
    fn existing_state_is_not_attributed_to_an_earlier_attempt() {
        let view = view(1, 1);
        let if_applied = |action| rejection_if_applied(&action, Some(&view));
        let remove = |name: &str| MembersAction::Remove { name: name.into(), force: true };
        assert_eq!(if_applied(remove("node2")), Some(MembersErrorKind::NotFound));
        assert_eq!(if_applied(remove("nodel")), None, "the name is misspelled");
        let add = |addr: &str, replaces: &str| MembersAction::Add {
            addr: addr.into(),
            replaces: replaces.into(),
            reads_only: false,
        };
        let result = Some(MembersErrorKind::IsMember);
        assert_eq!(if_applied(add("127.0.0.9:1", "")), result);
        assert_eq!(if_applied(add("127.0.0.2:1", "")), None);
        assert_eq!(if_applied(add("127.0.0.2:1", "node2")), None, "the replaced member is online");
        let mut lost = view.clone();
        for member in &mut lost.members {
            member.online = false;
        }
        let again = add("127.0.0.2:1", "node2");
        assert_eq!(rejection_if_applied(&again, Some(&lost)), result);
    }
}
