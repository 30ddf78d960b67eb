//! Changes of the members: the node that leads the cluster carries them out. And drains, which concern one node.

use super::{ClusterAdmin, precondition};
use crate::auth::{Fresh, Need, Policy, Who};
use crate::diagnostics::LAGGING_MS;
use crate::peer::frame::{Call, Reply};
use crate::router::{AttemptError, FORWARD_LIMIT, Leader, RETRY_DELAY};
use crate::service::stats_client::is_newcomer_closed;
use crate::view::able_voters;
use http::uri::Authority;
use mareedb_api::values::{AuthMode, JobKind, Power};
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_ipc::wire::gateway::AdminRequest;
use mareedb_ipc::wire::lasting::command::LEVEL;
use mareedb_ipc::wire::lasting::members;
use mareedb_ipc::wire::lasting::members::{
    Job, MembersAction, MembersError, MembersReply, MembersRequest, RefusalKind,
};
use mareedb_ipc::wire::view::{ClusterView, GroupView, MemberView};
use mareedb_ipc::wire::{META_GROUP, NodeId};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Nodes report three times a second that they are drained.
const REPORTED: Duration = Duration::from_millis(700);

const NO_QUORUM_REMEDY: &str =
    "Start the members that are down. If most members have lost their data for good: docs/runbooks/lost-majority.md.";

/// The leader checks the levels of all members. An older one compares them with its own level, and would report success.
fn check_leader_can_finalize(view: &ClusterView, leader: NodeId) -> Result<(), AttemptError> {
    let Some(level) = view.member(leader).and_then(|leader| leader.known_level) else {
        return Err(AttemptError::NotProposed(ErrorCode::NotReady, "the leader's release is not known yet".into()));
    };
    if level >= LEVEL {
        return Ok(());
    }
    let older = view.members.iter().filter(|member| member.known_level.is_some_and(|level| level < LEVEL));
    let names: Vec<&str> = older.map(|member| member.name.as_str()).collect();
    let why = format!("the upgrade cannot be finished while an older release runs on {}", names.join(", "));
    let error = ApiError::new(ErrorCode::PreconditionFailed, why);
    Err(AttemptError::Final(error.with_remedy("Upgrade all nodes first.")))
}

fn api_error(error: MembersError) -> ApiError {
    let code = match error.kind {
        RefusalKind::NotFound => ErrorCode::NotFound,
        RefusalKind::Precondition | RefusalKind::IsMember => ErrorCode::PreconditionFailed,
        RefusalKind::NoQuorum => ErrorCode::NoQuorum,
        RefusalKind::NotLeader | RefusalKind::NotReady => ErrorCode::NotReady,
    };
    ApiError::new(code, error.message).with_remedy(error.remedy)
}

/// The error for a name that no member has.
pub(crate) fn no_member(name: &str) -> ApiError {
    ApiError::new(ErrorCode::NotFound, format!("no member is called '{name}'"))
        .with_remedy("maree-db-cli cluster status names the members.")
}

/// Refuses an address that no node can have, before anybody tries to reach it.
fn check_addr(action: &MembersAction) -> Result<(), ApiError> {
    let MembersAction::Add { addr, .. } = action else {
        return Ok(());
    };
    let is_valid = addr
        .parse::<Authority>()
        .is_ok_and(|parsed| !parsed.host().is_empty() && !addr.contains('@') && parsed.port_u16() > Some(0));
    if is_valid {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "addr is '{addr}': HOST:PORT of the node for peers is wanted, for example 192.168.1.13:7001"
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

/// The refusal that says that a change has been made, if it comes after an attempt without an answer; `None`: none does. `view`: from before the first
/// attempt, since what was so then is nobody's work.
fn refusal_when_done(action: &MembersAction, view: Option<&ClusterView>) -> Option<RefusalKind> {
    let members = &view?.members;
    match action {
        MembersAction::Add { addr, replaces, .. } => {
            // A lost member's successor may come to the same address.
            let is_new = members.iter().all(|member| {
                let is_lost = member.name == *replaces && !member.online;
                // One without a vote may get one.
                member.addr != *addr || member.joining || !member.voter || is_lost
            });
            is_new.then_some(RefusalKind::IsMember)
        }
        MembersAction::Remove { name, .. } => {
            let is_there = members.iter().any(|member| member.name == *name);
            is_there.then_some(RefusalKind::NotFound)
        }
        _ => None,
    }
}

impl ClusterAdmin {
    /// Asks the node that leads the cluster, again until it gives a final answer. Asked twice, the same is begun once.
    ///
    /// # Errors
    /// The request is malformed, the change is refused, or nobody leads until `deadline`.
    pub async fn change_members(
        &self,
        who: &Who,
        action: MembersAction,
        deadline: Instant,
    ) -> Result<v1::JobsResponse, ApiError> {
        check_addr(&action)?;
        if let MembersAction::Add { addr, .. } = &action {
            self.check_newcomer_is_closed(addr, deadline).await?;
        }
        let mut request = MembersRequest { by: who.does(&action), wait_ms: 0, action };
        let when_done = refusal_when_done(&request.action, self.router.view().as_deref());
        // Whether an attempt without an answer may have begun it.
        let mut uncertain = false;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            // The rest is for the reply, which says what it has waited for.
            let wait = left.min(FORWARD_LIMIT) * 3 / 4;
            request.wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
            let why = match self.ask_leader(&request, deadline).await {
                Ok(Ok(jobs)) => return Ok(to_response(jobs)),
                // That attempt has begun it, and it is done already.
                Ok(Err(error)) if uncertain && Some(error.kind) == when_done => {
                    return Ok(to_response(Vec::new()));
                }
                Ok(Err(error)) if !matches!(error.kind, RefusalKind::NotLeader | RefusalKind::NotReady) => {
                    // That attempt may have made it, before somebody else's change.
                    if uncertain && matches!(request.action, MembersAction::SetPolicy { .. }) {
                        return Err(ApiError::new(
                            ErrorCode::OutcomeUnknown,
                            "an attempt had no answer, and the users were changed meanwhile",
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
            // ACCESS-2: the permission may have ended while the request waited.
            let power = if request.action == MembersAction::Jobs { Power::Monitor } else { Power::Operator };
            let denied = self.router.allow(who, power.as_str(), Need::Power(power), Fresh::Local, deadline).await.err();
            if Instant::now() >= deadline || denied.is_some() {
                let what = "no answer in time; the change may have begun";
                let jobs = "maree-db-cli cluster jobs shows what is under way. The same command can be repeated.";
                return Err(if uncertain && request.action != MembersAction::Jobs {
                    ApiError::new(ErrorCode::OutcomeUnknown, what).with_remedy(jobs)
                } else {
                    denied.unwrap_or_else(|| {
                        if why.code == ErrorCode::NoQuorum { why.with_remedy(NO_QUORUM_REMEDY) } else { why }
                    })
                });
            }
        }
    }

    async fn ask_leader(&self, request: &MembersRequest, deadline: Instant) -> Result<MembersReply, AttemptError> {
        let reply = async {
            let leader = if self.router.is_bft() { Leader::Here } else { self.router.leader_of(META_GROUP)? };
            match leader {
                Leader::Here => Ok(self.router.calls().members(request.clone()).await),
                Leader::At(leader, addr) => {
                    self.router.check_release(&addr)?;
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

    /// Drains a member, or takes that back, and waits until this node's view shows it: it leads nothing then. `dry_run`: only checks.
    ///
    /// # Errors
    /// There is no such member, it does not answer, or the others could not go on without it.
    pub async fn drain(&self, name: &str, drains: bool, dry_run: bool, deadline: Instant) -> Result<(), ApiError> {
        let view = self.router.view().filter(|view| !view.members.is_empty());
        let view = view.ok_or_else(|| self.router.not_ready())?;
        let member = view.member_named(name).ok_or_else(|| no_member(name))?;
        let id = member.id;
        let knows_voters = |group: &GroupView| group.replicas.iter().any(|(.., votes)| *votes);
        if self.router.is_bft() && !dry_run && view.me.id != Some(id) {
            let why =
                format!("in BFT mode a node takes orders from its own operator alone, and this is {}", view.me.name);
            return Err(ApiError::new(ErrorCode::Forbidden, why).with_remedy(format!("Run the command on {name}.")));
        }
        if drains && !((view.groups.len() > 1 || view.bft.is_some()) && view.groups.iter().all(knows_voters)) {
            let why = format!("{} does not know yet who votes", view.me.name);
            return Err(ApiError::new(ErrorCode::NotReady, why).with_remedy("Ask another node."));
        }
        if drains && let Some(why) = self.why_needed(&view, id, LAGGING_MS) {
            return Err(
                ApiError::new(ErrorCode::PreconditionFailed, why).with_remedy(
                    "Start the members that are down first, undrain those that are drained, and wait for those that catch up or are rebuilt.",
                ),
            );
        }
        // Another node may be at its address by now.
        if !member.online {
            let why = format!("{name} does not answer {}, and leads nothing", view.me.name);
            return Err(ApiError::new(ErrorCode::PreconditionFailed, why)
                .with_remedy("It can be stopped as it is. A restart ends a drain."));
        }
        if dry_run {
            return Ok(());
        }
        // Afterwards it is looked at once more.
        let latest = if drains { deadline - REPORTED } else { deadline };
        loop {
            let asked = self.set_drained(&view, member, drains, deadline).await;
            if let Err(AttemptError::Final(error)) = asked {
                return Err(error);
            }
            let is_done = self.router.view().is_some_and(|view| {
                let leads = view.groups.iter().any(|group| group.leader == Some(id));
                let shown = view.member(id).is_some_and(|member| member.draining == drains);
                shown && !(drains && leads)
            });
            if asked.is_ok() && is_done {
                return if drains { self.stay_drained(&view, member, deadline).await } else { Ok(()) };
            }
            if Instant::now() >= latest {
                let why = match asked {
                    Ok(()) => format!("{name} still leads"),
                    Err(error) => error.into_api_error().message,
                };
                return Err(ApiError::new(ErrorCode::NotReady, why)
                    .with_remedy("See maree-db-cli cluster status, and try again."));
            }
            self.router.wait_to_retry(RETRY_DELAY, deadline).await;
        }
    }

    async fn set_drained(
        &self,
        view: &ClusterView,
        member: &MemberView,
        drains: bool,
        deadline: Instant,
    ) -> Result<(), AttemptError> {
        if view.me.id == Some(member.id) {
            let drained = self.router.calls().admin(AdminRequest::Drain { drains }).await;
            return drained.map(drop).map_err(crate::router::errors::consensus_error);
        }
        self.router.check_release(&member.addr)?;
        let asked = self.router.forward(&member.addr, deadline, Call::Drain(drains));
        asked.await.map(drop)
    }

    /// Takes a drain back if others were drained at the same moment, and too few are left. Each of two such drains is shown by then to who waits for the
    /// other one.
    async fn stay_drained(&self, view: &ClusterView, member: &MemberView, deadline: Instant) -> Result<(), ApiError> {
        tokio::time::sleep(REPORTED).await;
        // Lag does not count any more: a node that takes a partition over has some for a moment.
        let Some(why) = self.router.view().and_then(|now| self.why_needed(&now, member.id, u64::MAX)) else {
            return Ok(());
        };
        let taken_back = self.set_drained(view, member, false, deadline).await;
        let remedy = match taken_back {
            Ok(()) => {
                "Another one was drained, or went down, at the same moment. Drain one after the other.".to_owned()
            }
            Err(_) => format!("It is drained all the same: maree-db-cli cluster undrain {}.", member.name),
        };
        Err(ApiError::new(ErrorCode::PreconditionFailed, why).with_remedy(remedy))
    }

    /// Why the others cannot go on without a member; `None`: they can. One that lags by more than `lag_ms_max` does not count.
    fn why_needed(&self, view: &ClusterView, id: NodeId, lag_ms_max: u64) -> Option<String> {
        let hindrance = |member: &MemberView| {
            let is_sound = view
                .bft
                .as_ref()
                .is_none_or(|bft| bft.validator(member.id).is_some_and(crate::diagnostics::bft::is_sound));
            Some(match member {
                _ if !member.online => "is down",
                _ if member.disk_stalled => "has a stalled disk",
                _ if member.draining => "is drained",
                _ if member.leaving => "is being removed",
                _ if self.router.is_quarantined(member.id) => "is in quarantine",
                _ if !is_sound || member.lag_ms.is_some_and(|lag| lag > lag_ms_max) => "is behind",
                _ => return None,
            })
        };
        let group = view.groups.iter().find(|group| {
            let (able, quorum) = able_voters(view, group, |member| member.id != id && hindrance(member).is_none());
            able < quorum
        })?;
        let mut details = vec![match group.id.0 {
            0 => "the meta group".to_owned(),
            id => format!("partition {id}"),
        }];
        let others = group.replicas.iter().filter(|(_, node, votes)| *votes && *node != id);
        let others = others.filter_map(|(_, node, _)| view.member(*node));
        details.extend(others.filter_map(|member| Some(format!("{} {}", member.name, hindrance(member)?))));
        let name = view.member(id).map_or("it", |member| member.name.as_str());
        Some(format!("without {name} too few members could acknowledge writes ({})", details.join("; ")))
    }

    /// In BFT mode each node has its own users, and gets all keys. So a closed node approves only a new node that is closed, too.
    async fn check_newcomer_is_closed(&self, addr: &str, deadline: Instant) -> Result<(), ApiError> {
        if !self.router.is_bft() || Policy::decode(self.router.newest_policy(deadline).await?).mode != AuthMode::Closed
        {
            return Ok(());
        }
        let what = match is_newcomer_closed(&self.router, addr).await {
            Some(true) => return Ok(()),
            Some(false) => "would serve all keys without credentials",
            None => "does not say whether it needs credentials",
        };
        Err(precondition(
            format!("this node is closed, and the node at {addr} {what}: in BFT mode each node has its own users"),
            "Start that node and close it first, on its machine: maree-db-cli user add, and maree-db-cli auth close. Nothing was approved.",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::view;

    #[test]
    fn an_older_leader_is_not_asked_to_finish_an_upgrade() {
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
    fn what_was_so_before_is_nobodys_work() {
        let view = view(1, 1);
        let when_done = |action| refusal_when_done(&action, Some(&view));
        let remove = |name: &str| MembersAction::Remove { name: name.into(), force: true };
        assert_eq!(when_done(remove("node2")), Some(RefusalKind::NotFound));
        assert_eq!(when_done(remove("nodel")), None, "a slip of the pen");
        let add = |addr: &str, replaces: &str| MembersAction::Add {
            addr: addr.into(),
            replaces: replaces.into(),
            reads_only: false,
        };
        let done = Some(RefusalKind::IsMember);
        assert_eq!(when_done(add("127.0.0.9:1", "")), done);
        assert_eq!(when_done(add("127.0.0.2:1", "")), None);
        assert_eq!(when_done(add("127.0.0.2:1", "node2")), None, "it is online");
        let mut lost = view.clone();
        for member in &mut lost.members {
            member.online = false;
        }
        let again = add("127.0.0.2:1", "node2");
        assert_eq!(refusal_when_done(&again, Some(&lost)), done);
    }
}
