//! Handles operators' membership requests. A request is pending until it is rejected or its change is written to the
//! metadata. From then on it is a job, which the current coordinator executes.

use crate::gateway_replies::Call;
use crate::host::Host;
use crate::host::announce::PING_MS;
use crate::members::plan::{next_level, nodes_without_saved_level};
use crate::members::requests::{self, Add, NewNode};
use crate::members::{Metadata, NodeState, Observation, Observations, voters};
use crate::partitions::requests::Decision;

use mareedb_ipc::wire::NodeId;
use mareedb_ipc::{Gauge, planted};

use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::stable::members::{
    AuditRecord, Job, JobKind, MembersAction, MembersError, MembersErrorKind, MembersReply, MembersRequest,
};
use mareedb_ipc::wire::stable::partition::PartitionAction;

/// Maximum number of pending requests.
const PENDING_MAX: usize = 64;

/// A request that has no reply yet.
pub(in crate::host) struct PendingRequest {
    pub(in crate::host) call: Call,
    pub(in crate::host) request: MembersRequest,
    pub(in crate::host) since: u64,
    pub(in crate::host) deadline: u64,
    /// Whether the change has been written to the metadata.
    is_written: bool,
    /// Whether the request has been logged, so that a retry does not log it again.
    is_logged: bool,
}

pub(in crate::host) fn not_ready(reason: &str) -> MembersError {
    MembersError::new(MembersErrorKind::NotReady, reason, "Try again in a moment.")
}

/// Builds the error for a new cluster that has not yet reached the format level of its release.
fn level_pending_error(metadata: &Metadata, observed: &Observations) -> MembersError {
    let missing: Vec<&str> = nodes_without_saved_level(metadata, observed).collect();
    if missing.is_empty() {
        return not_ready("the cluster has just formed");
    }
    let reason =
        format!("the cluster is waiting for {} before it enables the data format of this release", missing.join(", "));
    let is_offline = |name: &&&str| {
        let id = metadata.by_name(name).map(|(id, _)| id);
        let observed = id.and_then(|id| observed.get(&id));
        !observed.is_some_and(Observation::is_responsive)
    };
    match missing.iter().find(is_offline) {
        Some(name) => MembersError::new(
            MembersErrorKind::NotReady,
            reason,
            format!("Start {name}. If it is permanently lost, run: maree-db-cli cluster remove-node {name} --force."),
        ),
        None => not_ready(&reason),
    }
}

/// The result of evaluating a pending request.
enum Evaluation {
    Reply(Result<(), MembersError>),
    Write(Metadata),
    Wait,
}

impl Host {
    pub(in crate::host) fn members_requested(&mut self, call: Call, request: MembersRequest) {
        let now = self.now();
        if let MembersAction::Partition(PartitionAction::Recover { group, lost }) = &request.action
            && group.is_meta()
        {
            let result = self.recover_meta(lost, now);
            return self.replies.members(call, result.map(|()| Vec::new()));
        }
        if self.requests.len() >= PENDING_MAX {
            let error = not_ready("too many membership requests are pending");
            return self.replies.members(call, Err(error));
        }
        self.requests.push(PendingRequest {
            call,
            since: now,
            deadline: now + u64::from(request.wait_ms),
            request,
            is_written: false,
            is_logged: false,
        });
        self.reconcile_now();
    }

    /// Rejects pending requests because this node is not the coordinator, or not yet.
    pub(in crate::host) fn reject_requests(&mut self, now: u64) {
        if self.requests.is_empty() {
            return;
        }
        let meta = self.groups.get(mareedb_ipc::wire::META_GROUP);
        let leads = meta.is_some_and(|meta| meta.raft().leading_term().is_some());
        let should_reject = |pending: &mut PendingRequest| !leads || now >= pending.deadline;
        let rejected: Vec<PendingRequest> = self.requests.extract_if(.., should_reject).collect();
        for pending in rejected {
            let error = if leads {
                not_ready("this node does not lead all groups yet")
            } else {
                MembersError::new(MembersErrorKind::NotLeader, "another node leads the cluster", "")
            };
            self.replies.members(pending.call, Err(error));
        }
        self.set_extra_targets(&[]);
    }

    /// Evaluates the pending requests in order. Returns `true` if one of them changes the metadata.
    pub(in crate::host) fn serve_requests(&mut self, metadata: &Metadata, observed: &Observations, now: u64) -> bool {
        let mut changes = None;
        let requests = std::mem::take(&mut self.requests);
        let mut remaining = Vec::new();
        for mut pending in requests {
            // A split is complete only when the new partition has a leader.
            let is_partition = match &pending.request.action {
                MembersAction::Partition(action) => {
                    !matches!(action, PartitionAction::Recover { .. } | PartitionAction::Place { .. })
                }
                _ => false,
            };
            let evaluation = if pending.is_written && !is_partition {
                Evaluation::Reply(Ok(()))
            } else if changes.is_some() {
                Evaluation::Wait
            } else {
                self.evaluate_request(&pending, metadata, observed, now)
            };
            match evaluation {
                Evaluation::Reply(result) => {
                    let reply: MembersReply = result.map(|()| self.jobs(metadata, observed));
                    self.replies.members(pending.call, reply);
                }
                // The caller has timed out.
                Evaluation::Write(_) if now >= pending.deadline => {
                    let error = not_ready("timed out waiting for another membership change");
                    self.replies.members(pending.call, Err(error));
                }
                Evaluation::Write(next) => {
                    if !std::mem::replace(&mut pending.is_logged, true) {
                        tracing::info!(by = pending.request.by, action = %pending.request.action, "applying a cluster change requested by an operator");
                    }
                    let audit_record =
                        AuditRecord { by: pending.request.by.clone(), description: pending.request.action.to_string() };
                    changes = Some((next.change_by(metadata, &audit_record), pending.call));
                    remaining.push(pending);
                }
                Evaluation::Wait => remaining.push(pending),
            }
        }
        self.requests = remaining;
        self.dial_new_nodes();
        let Some((txn, call)) = changes else {
            return false;
        };
        self.write_metadata(txn, Some(call));
        true
    }

    /// Dials the nodes that pending requests ask to add.
    pub(in crate::host) fn dial_new_nodes(&mut self) {
        let wanted = self.requests.iter();
        let wanted = wanted.filter_map(|pending| match &pending.request.action {
            MembersAction::Add { addr, .. } => Some(addr.clone()),
            _ => None,
        });
        let wanted: Vec<String> = wanted.collect();
        self.set_extra_targets(&wanted);
    }

    /// Records that a request's change has been written to the metadata.
    pub(in crate::host) fn request_written(&mut self, call: Call) {
        for pending in &mut self.requests {
            pending.is_written |= pending.call == call;
        }
    }

    fn evaluate_request(
        &self,
        pending: &PendingRequest,
        metadata: &Metadata,
        observed: &Observations,
        now: u64,
    ) -> Evaluation {
        let voters = self.voters();
        let action = &pending.request.action;
        // A new cluster raises its format level by itself in its first second, so there is no upgrade to finalize.
        let waits = matches!(
            action,
            MembersAction::Add { .. } | MembersAction::Remove { force: false, .. } | MembersAction::Partition(_)
        );
        if waits && metadata.cluster.level < next_level(metadata, observed) {
            if now < pending.deadline {
                return Evaluation::Wait;
            }
            return Evaluation::Reply(Err(level_pending_error(metadata, observed)));
        }
        let changed = match action {
            MembersAction::Jobs => return Evaluation::Reply(Ok(())),
            MembersAction::Partition(action) => {
                match self.evaluate_partition_request(action, pending.since, (metadata, observed), now) {
                    Ok(Decision::Wait(_)) if now < pending.deadline => return Evaluation::Wait,
                    Ok(Decision::Wait(condition)) => Err(MembersError::new(
                        MembersErrorKind::NotReady,
                        format!("timed out waiting for {condition}"),
                        "Check the progress with maree-db-cli partition list. It is safe to repeat the command.",
                    )),
                    Ok(Decision::Write(next)) => Ok(Some(next)),
                    Ok(Decision::Done) => Ok(None),
                    Err(error) => Err(error),
                }
            }
            MembersAction::Add { addr, replaces, reads_only } => {
                let new_node = match self.new_node(addr, metadata, pending) {
                    Ok(new_node) => new_node,
                    Err(_) if now < pending.deadline => return Evaluation::Wait,
                    Err(error) => return Evaluation::Reply(Err(error)),
                };
                let add = Add { addr, replaces, reads_only: *reads_only };
                let Some(formed) = self.cluster.formed() else {
                    return Evaluation::Wait;
                };
                // With spread placement, the node receives only the partitions that it has space for.
                let needs_all = metadata.placement.spread.is_none() || *reads_only;
                let data_bytes = self.storage_status_page.get(Gauge::DataBytes) * u64::from(needs_all);
                add.apply(metadata, &new_node, formed.cluster, data_bytes)
            }
            MembersAction::Remove { name, force } => requests::remove(metadata, observed, &voters, name, *force),
            MembersAction::Cancel { name } => requests::cancel(metadata, &voters, name).map(Some),
            MembersAction::Guard { .. } => {
                Err(MembersError::new(MembersErrorKind::Precondition, "guards require BFT mode", "See docs/bft.md."))
            }
            MembersAction::Finalize => requests::finalize(metadata, observed),
            MembersAction::SetPolicy { replaces, policy, .. } => {
                let next = || Metadata { policy: policy.clone().into(), ..metadata.clone() };
                requests::is_next_policy(&metadata.policy, replaces, policy).map(|is_next| is_next.then(next))
            }
            MembersAction::InstallLicence { text } => {
                Ok((metadata.licence != *text).then(|| Metadata { licence: text.clone(), ..metadata.clone() }))
            }
        };
        if let (Ok(Some(_)), MembersAction::Remove { name, .. } | MembersAction::Add { replaces: name, .. }) =
            (&changed, action)
        {
            let reports = self.partitions.leaders().all_current(now);
            if let Err(error) = requests::check_partitions(metadata, name, |group| reports.contains_key(&group)) {
                return if now < pending.deadline { Evaluation::Wait } else { Evaluation::Reply(Err(error)) };
            }
        }
        match changed {
            Ok(Some(next)) => Evaluation::Write(next),
            Ok(None) => Evaluation::Reply(Ok(())),
            Err(error) => Evaluation::Reply(Err(error)),
        }
    }

    /// Returns the node at `addr` once it has responded and has reported its state since `request` arrived. An earlier
    /// report may be from another node. A node that cannot be added sends no report, and is rejected by its identity.
    pub(in crate::host) fn new_node(
        &self,
        addr: &str,
        metadata: &Metadata,
        request: &PendingRequest,
    ) -> Result<NewNode, MembersError> {
        let since = request.since;
        if addr == self.cluster.addr() {
            let message = format!("the node at {addr} is already a member: {}", self.cluster.identity().name);
            return Err(MembersError::new(MembersErrorKind::IsMember, message, "No action is needed."));
        }
        let peer = self.peers.get(addr);
        if peer.is_some_and(|peer| peer.down_reason == Some(DownReason::Rejected)) {
            let message = format!(
                "the node at {addr} rejects connections from this cluster: it belongs to another cluster or uses a \
                 different peer protocol"
            );
            let remedy = "If its data is not needed, stop it, empty its data directory, start it, and then add it.";
            return Err(MembersError::new(MembersErrorKind::Precondition, message, remedy));
        }
        let remedy = "Start the node and run maree-db-cli cluster status on it. A removed node does not respond until \
             its data directory is emptied.";
        let hello = peer.filter(|peer| peer.up).and_then(|peer| peer.hello.clone());
        let Some(hello) = hello else {
            let reason = match peer.and_then(|peer| peer.down_reason) {
                Some(DownReason::Tls) => {
                    "the TLS connection failed; run maree-db-cli node status on both nodes to see why".to_owned()
                }
                Some(reason) => format!("{reason:?}").to_lowercase(),
                None => "no response".to_owned(),
            };
            let message = format!("{} cannot reach a node at {addr}: {reason}", self.cluster.identity().name);
            return Err(MembersError::new(MembersErrorKind::Precondition, message, remedy));
        };
        let advertised = &hello.identity.addr;
        let reached = self.peers.get(advertised);
        if !self.peers.is_run(advertised, hello.start) {
            let message = format!(
                "the node at {addr} advertises {advertised}, but {} cannot reach it there",
                self.cluster.identity().name
            );
            let remedy = "Correct its server.advertise_addr, and restart it.";
            return Err(MembersError::new(MembersErrorKind::Precondition, message, remedy));
        }
        let node = &hello.identity;
        let state = metadata.by_incarnation(node.incarnation).map(|(_, record)| record.state);
        // MEM-10: after a member's directory is emptied, the hello of its previous run remains until the connection
        // fails. Frames that arrive right after the request may also be from that run.
        let sender = self.sender_addr(&hello).map_or(reached, |addr| self.peers.get(&addr));
        let is_current = sender.and_then(|peer| peer.received_at).is_some_and(|at| at >= since + PING_MS);
        if state == Some(NodeState::Member) && !is_current && !planted("stale-hello") {
            return Err(not_ready(&format!("{} has not responded at {addr} since the request arrived", node.name)));
        }
        let report = reached.filter(|peer| peer.reported_at >= since).and_then(|peer| peer.report.clone());
        let is_new = node.cluster.is_none() && state.is_none();
        if report.is_none() && is_new && hello.has_release(0, 2) {
            let message = format!("the node at {addr} has not reported its state: it cannot reach this node");
            let remedy = "Check the network and firewall rules in both directions.";
            return Err(MembersError::new(MembersErrorKind::Precondition, message, remedy));
        }
        if report.as_ref().is_some_and(|report| report.is_bft != self.bft.is_some()) {
            let message = format!("the node at {addr} has a different cluster.bft_mode from this cluster");
            return Err(MembersError::new(
                MembersErrorKind::Precondition,
                message,
                "Correct its configuration file and restart it.",
            ));
        }
        // MEM-10: an early report may be from a data directory that has just been emptied, which could never join.
        // A request with a short timeout cannot wait for a later report.
        let trusted_from = (since + PING_MS).min(request.deadline.saturating_sub(2 * PING_MS));
        let may_be_stale = report.is_some() && reached.is_some_and(|peer| peer.reported_at < trusted_from);
        if is_new && may_be_stale && !planted("stale-report") {
            return Err(not_ready(&format!("{} has not confirmed its state since the request arrived", node.name)));
        }
        Ok(NewNode { hello, report })
    }

    /// Sends hellos to the nodes that are being added, because they may not know any member's address.
    pub(in crate::host) fn send_hello_to_new_nodes(&self) {
        let Some(bootstrap) = self.cluster.bootstrap() else {
            return;
        };
        let hello = bootstrap.hello();
        for pending in &self.requests {
            if let MembersAction::Add { addr, .. } = &pending.request.action {
                self.rpc.send(addr, &self.bootstrap_frame(&hello));
            }
        }
    }

    /// Whether a member that has joined has yet to become a voter or to replace another member.
    fn is_settling(&self, id: NodeId, metadata: &Metadata, observed: &Observations) -> bool {
        let replaces = metadata.nodes.get(&id).and_then(|record| record.replaces);
        let wanted = self.cluster.my_id();
        let wanted = wanted.map(|me| self.desired_voters(metadata, observed, me));
        let votes = self.voters().contains(&id) && !self.awaits_etcd_vote(metadata, id);
        replaces.is_some_and(|old| !metadata.is_removed(old))
            || wanted.is_some_and(|wanted| wanted.contains(&id) && !votes)
    }

    fn jobs(&self, metadata: &Metadata, observed: &Observations) -> Vec<Job> {
        let progress = |id: NodeId| match self.partitions_copied(metadata, id, self.now()) {
            (done, total, _) if self.groups.have_records() => (done, total),
            _ => (self.sent_bytes(id), self.storage_status_page.get(Gauge::DataBytes)),
        };
        let to_move = |id: NodeId| match metadata.replicas_on(id) {
            1 => "1 partition to be reassigned".to_owned(),
            count => format!("{count} partitions to be reassigned"),
        };
        // A leaving voter stays until these nodes can replace it.
        let voters = self.voters();
        let lagging = voters::catching_up(&voters, metadata, observed);
        let lagging: Vec<&str> = lagging.map(|record| record.info.name.as_str()).collect();
        let lagging = match &lagging[..] {
            [] => String::new(),
            names => format!("{} to catch up", names.join(", ")),
        };
        let space_shortage = |id: &NodeId, (done, total_bytes): (u64, u64)| {
            let report = observed.get(id).and_then(|observed| observed.report.as_ref());
            let free = report.map_or(0, |report| report.free_bytes);
            let remaining = total_bytes.saturating_sub(done);
            (free > 0 && free < remaining).then(|| {
                let (free, remaining) = (free >> 20, remaining >> 20);
                format!("disk space on the node ({free} MiB free, {remaining} MiB left to copy)")
            })
        };
        let in_progress = metadata
            .current_nodes()
            .filter(|(id, record)| record.state != NodeState::Member || self.is_settling(**id, metadata, observed));
        let mut jobs: Vec<Job> = in_progress
            .map(|(id, record)| Job {
                kind: match record.state {
                    NodeState::Leaving => JobKind::Remove,
                    _ => JobKind::Add,
                },
                node: id.0,
                name: record.info.name.clone(),
                addr: record.info.addr.clone(),
                waits_for: match self.coordinator.waits_for() {
                    "" if record.state == NodeState::Leaving && voters.contains(id) && !lagging.is_empty() => {
                        lagging.clone()
                    }
                    "" if record.state == NodeState::Leaving && metadata.replicas_on(*id) > 0 => to_move(*id),
                    "" if record.state == NodeState::Joining => {
                        space_shortage(id, progress(*id)).unwrap_or_else(|| {
                            let is_sealing = self.groups.common().any(|it| self.tamperlock.is_sealing(it.group()));
                            if is_sealing { "a seal to confirm the node's replica".into() } else { String::new() }
                        })
                    }
                    other => other.to_owned(),
                },
                done_bytes: progress(*id).0.min(progress(*id).1),
                total_bytes: progress(*id).1,
            })
            .collect();
        if metadata.cluster.level < metadata.cluster.next_level {
            jobs.push(Job {
                kind: JobKind::Finalize,
                node: 0,
                name: String::new(),
                addr: String::new(),
                waits_for: nodes_without_saved_level(metadata, observed).collect::<Vec<_>>().join(", "),
                done_bytes: 0,
                total_bytes: 0,
            });
        }
        jobs
    }
}
