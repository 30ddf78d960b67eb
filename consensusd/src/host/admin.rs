//! Handles operators' membership requests. A request is pending until it is rejected or its change is written to the
//! metadata. From then on it is a job, which the current coordinator executes.

use super::Host;
use crate::gateway_replies::Call;
use crate::members::plan::{next_level, who_has_not_saved};
use crate::members::requests::{self, Add, Newcomer};
use crate::members::{AllSeen, NodeState, Rows, Seen, voters};
use crate::partitions::requests::Answer;

use mareedb_ipc::Gauge;
use mareedb_ipc::wire::NodeId;

use mareedb_ipc::wire::lasting::members::{
    Act, Job, JobKind, MembersAction, MembersError, MembersReply, MembersRequest, RefusalKind,
};
use mareedb_ipc::wire::peer::DownReason;

/// Maximum number of pending requests.
const WAITING_MAX: usize = 64;

/// A request that has no reply yet.
pub(super) struct Waiting {
    pub(super) call: Call,
    pub(super) request: MembersRequest,
    pub(super) since: u64,
    pub(super) until: u64,
    /// Whether the change has been written to the metadata.
    is_written: bool,
    /// Whether the request has been logged, so that a retry does not log it again.
    is_logged: bool,
}

pub(super) fn not_ready(why: &str) -> MembersError {
    MembersError::new(RefusalKind::NotReady, why, "Try again in a moment.")
}

/// Builds the error for a new cluster that has not yet reached the format level of its release.
fn level_is_awaited(rows: &Rows, seen: &AllSeen) -> MembersError {
    let missing: Vec<&str> = who_has_not_saved(rows, seen).collect();
    if missing.is_empty() {
        return not_ready("the cluster has just formed");
    }
    let why = format!("the cluster is waiting for {} before it enables the data format of this release", missing.join(", "));
    let is_away = |name: &&&str| {
        let id = rows.named(name).map(|(id, _)| id);
        let seen = id.and_then(|id| seen.get(&id));
        !seen.is_some_and(Seen::is_heard)
    };
    match missing.iter().find(is_away) {
        Some(name) => MembersError::new(
            RefusalKind::NotReady,
            why,
            format!("Start {name}. If it is permanently lost, run: maree-db-cli cluster remove-node {name} --force."),
        ),
        None => not_ready(&why),
    }
}

/// The result of evaluating a pending request.
enum Found {
    Reply(Result<(), MembersError>),
    Write(Rows),
    Wait,
}

impl Host {
    pub(super) fn members_requested(&mut self, call: Call, request: MembersRequest) {
        let now = self.now();
        if self.requests.len() >= WAITING_MAX {
            let why = not_ready("too many membership requests are pending");
            return self.replies.members(call, Err(why));
        }
        self.requests.push(Waiting {
            call,
            since: now,
            until: now + u64::from(request.wait_ms),
            request,
            is_written: false,
            is_logged: false,
        });
        self.coordinator_looks_at_once();
    }

    /// Rejects pending requests because this node is not the coordinator, or not yet.
    pub(super) fn refuse_requests(&mut self, now: u64) {
        if self.requests.is_empty() {
            return;
        }
        let meta = self.groups.get(mareedb_ipc::wire::META_GROUP);
        let leads = meta.is_some_and(|meta| meta.raft().leading_term().is_some());
        let late = |waiting: &mut Waiting| !leads || now >= waiting.until;
        let refused: Vec<Waiting> = self.requests.extract_if(.., late).collect();
        for waiting in refused {
            let why = if leads {
                not_ready("this node does not lead all groups yet")
            } else {
                MembersError::new(RefusalKind::NotLeader, "another node leads the cluster", "")
            };
            self.replies.members(waiting.call, Err(why));
        }
        self.reach_for(&[]);
    }

    /// Evaluates the pending requests in order. Returns `true` if one of them changes the metadata.
    pub(super) fn serve_requests(&mut self, rows: &Rows, seen: &AllSeen, now: u64) -> bool {
        let mut changes = None;
        let requests = std::mem::take(&mut self.requests);
        let mut left = Vec::new();
        for mut waiting in requests {
            // A split is complete only when the new partition has a leader.
            let is_partition = matches!(waiting.request.action, MembersAction::Partition(_));
            let found = if waiting.is_written && !is_partition {
                Found::Reply(Ok(()))
            } else if changes.is_some() {
                Found::Wait
            } else {
                self.look_at(&waiting, rows, seen, now)
            };
            match found {
                Found::Reply(result) => {
                    let reply: MembersReply = result.map(|()| self.jobs(rows, seen));
                    self.replies.members(waiting.call, reply);
                }
                // The caller has timed out.
                Found::Write(_) if now >= waiting.until => {
                    let why = not_ready("timed out waiting for another membership change");
                    self.replies.members(waiting.call, Err(why));
                }
                Found::Write(next) => {
                    if !std::mem::replace(&mut waiting.is_logged, true) {
                        tracing::info!(by = waiting.request.by, action = %waiting.request.action, "applying a cluster change requested by an operator");
                    }
                    let act = Act { by: waiting.request.by.clone(), what: waiting.request.action.to_string() };
                    changes = Some((next.change_by(rows, &act), waiting.call));
                    left.push(waiting);
                }
                Found::Wait => left.push(waiting),
            }
        }
        self.requests = left;
        self.reach_for_newcomers();
        let Some((txn, call)) = changes else {
            return false;
        };
        self.write_rows(txn, Some(call));
        true
    }

    /// Dials the nodes that pending requests ask to add.
    pub(super) fn reach_for_newcomers(&mut self) {
        let wanted = self.requests.iter();
        let wanted = wanted.filter_map(|waiting| match &waiting.request.action {
            MembersAction::Add { addr, .. } => Some(addr.clone()),
            _ => None,
        });
        let wanted: Vec<String> = wanted.collect();
        self.reach_for(&wanted);
    }

    /// Records that a request's change has been written to the metadata.
    pub(super) fn request_written(&mut self, call: Call) {
        for waiting in &mut self.requests {
            waiting.is_written |= waiting.call == call;
        }
    }

    fn look_at(&self, waiting: &Waiting, rows: &Rows, seen: &AllSeen, now: u64) -> Found {
        let voters = self.voters();
        let action = &waiting.request.action;
        // A new cluster raises its format level by itself in its first second, so there is no upgrade to finalize.
        let waits = matches!(
            action,
            MembersAction::Add { .. } | MembersAction::Remove { force: false, .. } | MembersAction::Partition(_)
        );
        if waits && rows.cluster.level < next_level(rows, seen) {
            if now < waiting.until {
                return Found::Wait;
            }
            return Found::Reply(Err(level_is_awaited(rows, seen)));
        }
        let changed = match action {
            MembersAction::Jobs => return Found::Reply(Ok(())),
            MembersAction::Partition(action) => {
                match self.look_at_partition_request(action, waiting.since, (rows, seen), now) {
                    Ok(Answer::Wait(_)) if now < waiting.until => return Found::Wait,
                    Ok(Answer::Wait(what)) => Err(MembersError::new(
                        RefusalKind::NotReady,
                        format!("timed out waiting for {what}"),
                        "Check the progress with maree-db-cli partition list. It is safe to repeat the command.",
                    )),
                    Ok(Answer::Write(next)) => Ok(Some(next)),
                    Ok(Answer::Done) => Ok(None),
                    Err(why) => Err(why),
                }
            }
            MembersAction::Add { addr, replaces, reads_only } => {
                let newcomer = match self.newcomer(addr, rows, waiting.since) {
                    Ok(newcomer) => newcomer,
                    Err(_) if now < waiting.until => return Found::Wait,
                    Err(why) => return Found::Reply(Err(why)),
                };
                let add = Add { addr, replaces, reads_only: *reads_only };
                let Some(formed) = self.cluster.formed() else {
                    return Found::Wait;
                };
                // With spread placement, the node receives only the partitions that it has space for.
                let needs_all = rows.placement.spread.is_none() || *reads_only;
                let data_bytes = self.storage_board.get(Gauge::DataBytes) * u64::from(needs_all);
                add.apply(rows, &newcomer, formed.cluster, data_bytes)
            }
            MembersAction::Remove { name, force } => requests::remove(rows, seen, &voters, name, *force),
            MembersAction::Cancel { name } => requests::cancel(rows, &voters, name).map(Some),
            MembersAction::Guard { .. } => {
                Err(MembersError::new(RefusalKind::Precondition, "guards require BFT mode", "See docs/bft.md."))
            }
            MembersAction::Finalize => requests::finalize(rows, seen),
            MembersAction::SetPolicy { replaces, policy, .. } => {
                let next = || Rows { policy: policy.clone().into(), ..rows.clone() };
                requests::is_next_policy(&rows.policy, replaces, policy).map(|is_next| is_next.then(next))
            }
            MembersAction::InstallLicence { text } => {
                Ok((rows.licence != *text).then(|| Rows { licence: text.clone(), ..rows.clone() }))
            }
        };
        if let (Ok(Some(_)), MembersAction::Remove { name, .. } | MembersAction::Add { replaces: name, .. }) =
            (&changed, action)
        {
            let reports = self.partitions.leaders().all_current(now);
            if let Err(why) = requests::check_partitions(rows, name, |group| reports.contains_key(&group)) {
                return if now < waiting.until { Found::Wait } else { Found::Reply(Err(why)) };
            }
        }
        match changed {
            Ok(Some(next)) => Found::Write(next),
            Ok(None) => Found::Reply(Ok(())),
            Err(why) => Found::Reply(Err(why)),
        }
    }

    /// Returns the node at `addr` once it has responded and has reported its state after `since`. An earlier report may
    /// be from another node. A node that cannot be added sends no report, and is rejected based on its identity.
    pub(super) fn newcomer(&self, addr: &str, rows: &Rows, since: u64) -> Result<Newcomer, MembersError> {
        if addr == self.cluster.addr() {
            let what = format!("the node at {addr} is already a member: {}", self.cluster.identity().name);
            return Err(MembersError::new(RefusalKind::IsMember, what, "No action is needed."));
        }
        let peer = self.peers.get(addr);
        if peer.is_some_and(|peer| peer.down_reason == Some(DownReason::Rejected)) {
            let what = format!(
                "the node at {addr} rejects connections from this cluster: it belongs to another cluster or uses a different peer protocol"
            );
            let remedy = "If its data is not needed, stop it, empty its data directory, start it, and then add it.";
            return Err(MembersError::new(RefusalKind::Precondition, what, remedy));
        }
        let remedy = "Start the node and run maree-db-cli cluster status on it. A removed node does not respond until its data directory is emptied.";
        let hello = peer.filter(|peer| peer.up).and_then(|peer| peer.hello.clone());
        let Some(hello) = hello else {
            let why = match peer.and_then(|peer| peer.down_reason) {
                Some(DownReason::Tls) => {
                    "the TLS connection failed; run maree-db-cli node status on both nodes to see why".to_owned()
                }
                Some(why) => format!("{why:?}").to_lowercase(),
                None => "no response".to_owned(),
            };
            let what = format!("{} cannot reach a node at {addr}: {why}", self.cluster.identity().name);
            return Err(MembersError::new(RefusalKind::Precondition, what, remedy));
        };
        let named = &hello.identity.addr;
        let reached = self.peers.get(named);
        if !self.peers.is_run(named, hello.start) {
            let what = format!(
                "the node at {addr} advertises {named}, but {} cannot reach it there",
                self.cluster.identity().name
            );
            let remedy = "Correct its server.advertise_addr, and restart it.";
            return Err(MembersError::new(RefusalKind::Precondition, what, remedy));
        }
        let reached = reached.filter(|peer| peer.reported_at >= since);
        let report = reached.and_then(|peer| peer.report.clone());
        let node = &hello.identity;
        let is_new = node.cluster.is_none() && rows.with_directory(node.incarnation).is_none();
        if report.is_none() && is_new && hello.has_release(0, 2) {
            let what = format!("the node at {addr} has not reported its state: it cannot reach this node");
            let remedy = "Check the network and firewall rules in both directions.";
            return Err(MembersError::new(RefusalKind::Precondition, what, remedy));
        }
        if report.as_ref().is_some_and(|report| report.is_bft != self.bft.is_some()) {
            let what = format!("the node at {addr} has a different cluster.bft_mode from this cluster");
            return Err(MembersError::new(RefusalKind::Precondition, what, "Correct its configuration file and restart it."));
        }
        Ok(Newcomer { hello, report })
    }

    /// Sends hellos to the nodes that are being added, because they may not know any member's address.
    pub(super) fn greet_newcomers(&self) {
        let Some(bootstrap) = self.cluster.bootstrap() else {
            return;
        };
        let hello = bootstrap.hello();
        for waiting in &self.requests {
            if let MembersAction::Add { addr, .. } = &waiting.request.action {
                self.rpc.send(addr, &self.bootstrap_frame(&hello));
            }
        }
    }

    /// Whether a member that has joined has yet to become a voter or to replace another member.
    fn is_settling(&self, id: NodeId, rows: &Rows, seen: &AllSeen) -> bool {
        let replaces = rows.nodes.get(&id).and_then(|row| row.replaces);
        let wanted = self.cluster.my_id();
        let wanted = wanted.map(|me| self.wanted_voters(rows, seen, me));
        replaces.is_some_and(|old| !rows.is_removed(old))
            || wanted.is_some_and(|wanted| wanted.contains(&id) && !self.voters().contains(&id))
    }

    fn jobs(&self, rows: &Rows, seen: &AllSeen) -> Vec<Job> {
        let progress = |id: NodeId| match self.partitions_copied(rows, id, self.now()) {
            (done, total, _) if self.groups.have_rows() => (done, total),
            _ => (self.sent_bytes(id), self.storage_board.get(Gauge::DataBytes)),
        };
        let to_move = |id: NodeId| match rows.replicas_on(id) {
            1 => "1 partition to be reassigned".to_owned(),
            count => format!("{count} partitions to be reassigned"),
        };
        // A leaving voter stays until these nodes can replace it.
        let voters = self.voters();
        let late = voters::catching_up(&voters, rows, seen);
        let late: Vec<&str> = late.map(|row| row.facts.name.as_str()).collect();
        let late = match &late[..] {
            [] => String::new(),
            names => format!("{} to catch up", names.join(", ")),
        };
        let lacks_room = |id: &NodeId, (done, total_bytes): (u64, u64)| {
            let report = seen.get(id).and_then(|seen| seen.report.as_ref());
            let free = report.map_or(0, |report| report.free_bytes);
            let left = total_bytes.saturating_sub(done);
            (free > 0 && free < left).then(|| {
                let (free, left) = (free >> 20, left >> 20);
                format!("disk space on the node ({free} MiB free, {left} MiB left to copy)")
            })
        };
        let under_way =
            rows.there().filter(|(id, row)| row.state != NodeState::Member || self.is_settling(**id, rows, seen));
        let mut jobs: Vec<Job> = under_way
            .map(|(id, row)| Job {
                kind: match row.state {
                    NodeState::Leaving => JobKind::Remove,
                    _ => JobKind::Add,
                },
                node: id.0,
                name: row.facts.name.clone(),
                addr: row.facts.addr.clone(),
                waits_for: match self.coordinator.waits_for() {
                    "" if row.state == NodeState::Leaving && voters.contains(id) && !late.is_empty() => late.clone(),
                    "" if row.state == NodeState::Leaving && rows.replicas_on(*id) > 0 => to_move(*id),
                    "" if row.state == NodeState::Joining => lacks_room(id, progress(*id)).unwrap_or_else(|| {
                        let is_sealed = self.groups.common().any(|it| self.tamperlock.is_sealing(it.group()));
                        if is_sealed { "a seal to confirm the node's replica".into() } else { String::new() }
                    }),
                    other => other.to_owned(),
                },
                done_bytes: progress(*id).0.min(progress(*id).1),
                total_bytes: progress(*id).1,
            })
            .collect();
        if rows.cluster.level < rows.cluster.next_level {
            jobs.push(Job {
                kind: JobKind::Finalize,
                node: 0,
                name: String::new(),
                addr: String::new(),
                waits_for: who_has_not_saved(rows, seen).collect::<Vec<_>>().join(", "),
                done_bytes: 0,
                total_bytes: 0,
            });
        }
        jobs
    }
}
