//! Queues operators' membership requests until the consensus mode has evaluated them, and identifies the nodes that
//! they ask to add.

use super::cluster::Cluster;
use super::io::Io;
use super::timer::{PING_MS, Schedule};
use crate::gateway_replies::Call;
use crate::members::requests::NewNode;
use crate::members::{Metadata, NodeState};
use crate::migrate::peer_too_old;
use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::stable::members::{MembersAction, MembersError, MembersErrorKind, MembersReply, MembersRequest};
use mareedb_planted::planted;

/// Maximum number of pending requests.
const PENDING_MAX: usize = 64;

/// A request that has no reply yet.
pub(super) struct PendingRequest {
    pub(super) call: Call,
    pub(super) request: MembersRequest,
    pub(super) since: u64,
    pub(super) deadline: u64,
    /// Whether the change has been written to the metadata.
    pub(super) is_written: bool,
    /// Whether the request has been logged, so that a retry does not log it again.
    pub(super) is_logged: bool,
}

pub(super) fn not_ready(reason: &str) -> MembersError {
    MembersError::new(MembersErrorKind::NotReady, reason, "Try again in a moment.")
}

#[derive(Default)]
pub(super) struct Requests {
    pending: Vec<PendingRequest>,
    /// The addresses to dial for the requests that were still pending after the last evaluation.
    new_nodes: Vec<String>,
}

impl Requests {
    pub(super) fn add(&mut self, io: &Io, schedule: &mut Schedule, call: Call, request: MembersRequest) {
        let now = io.now();
        if self.pending.len() >= PENDING_MAX {
            let error = not_ready("too many membership requests are pending");
            return io.replies.members(call, Err(error));
        }
        self.pending.push(PendingRequest {
            call,
            since: now,
            deadline: now + u64::from(request.wait_ms),
            request,
            is_written: false,
            is_logged: false,
        });
        schedule.reconcile.expire();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn new_nodes(&self) -> &[String] {
        &self.new_nodes
    }

    /// Evaluates the requests in order, and sends the replies. A request without a reply stays pending.
    pub(super) fn serve(&mut self, io: &Io, mut evaluate: impl FnMut(&mut PendingRequest) -> Option<MembersReply>) {
        self.pending.retain_mut(|pending| {
            let Some(reply) = evaluate(pending) else { return true };
            io.replies.members(pending.call, reply);
            false
        });
        self.new_nodes = self.addrs_to_add().cloned().collect();
    }

    fn addrs_to_add(&self) -> impl Iterator<Item = &String> {
        self.pending.iter().filter_map(|pending| match &pending.request.action {
            MembersAction::Add { addr, .. } | MembersAction::Admit { addr } => Some(addr),
            _ => None,
        })
    }

    /// Rejects pending requests because this node is not the coordinator, or not yet. If it `leads` the meta group,
    /// each request first waits until its deadline.
    pub(super) fn reject(&mut self, io: &Io, leads: bool, now: u64) {
        let should_reject = |pending: &mut PendingRequest| !leads || now >= pending.deadline;
        for pending in self.pending.extract_if(.., should_reject) {
            let error = if leads {
                not_ready("this node does not lead all groups yet")
            } else {
                MembersError::new(MembersErrorKind::NotLeader, "another node leads the cluster", "")
            };
            io.replies.members(pending.call, Err(error));
        }
        self.new_nodes.clear();
    }

    /// Records that a request's change has been written to the metadata.
    pub(super) fn written(&mut self, call: Call) {
        for pending in &mut self.pending {
            pending.is_written |= pending.call == call;
        }
    }

    /// Sends hellos to the nodes that are being added, because they may not know any member's address.
    pub(super) fn send_hello_to_new_nodes(&self, io: &Io, cluster: &Cluster) {
        let Some(bootstrap) = cluster.bootstrap() else {
            return;
        };
        let hello = bootstrap.hello();
        for addr in self.addrs_to_add() {
            io.rpc.send(addr, &cluster.bootstrap_frame(&hello));
        }
    }
}

impl PendingRequest {
    /// Returns the node at `addr` once it has responded and has reported its state since this request arrived. An
    /// earlier report may be from another node. A node that cannot be added sends no report, and is rejected by its
    /// identity.
    pub(super) fn new_node(
        &self,
        io: &Io,
        cluster: &Cluster,
        addr: &str,
        metadata: &Metadata,
    ) -> Result<NewNode, MembersError> {
        let since = self.since;
        if addr == cluster.addr() {
            let message = format!("the node at {addr} is already a member: {}", cluster.identity().name);
            return Err(MembersError::new(MembersErrorKind::IsMember, message, "No action is needed."));
        }
        let peer = cluster.peers.get(addr);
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
            let message = format!("{} cannot reach a node at {addr}: {reason}", cluster.identity().name);
            return Err(MembersError::new(MembersErrorKind::Precondition, message, remedy));
        };
        let advertised = &hello.identity.addr;
        let reached = cluster.peers.get(advertised);
        if !cluster.peers.is_run(advertised, hello.start) {
            let message = format!(
                "the node at {addr} advertises {advertised}, but {} cannot reach it there",
                cluster.identity().name
            );
            let remedy = "Correct its server.advertise_addr, and restart it.";
            return Err(MembersError::new(MembersErrorKind::Precondition, message, remedy));
        }
        if !cluster.accepts(&hello) {
            let message = peer_too_old(&hello).message;
            return Err(MembersError::new(MembersErrorKind::Precondition, message, "Then add it again."));
        }
        let node = &hello.identity;
        let state = metadata.by_incarnation(node.incarnation).map(|(_, record)| record.state);
        // MEM-10: after a member's directory is emptied, the hello of its previous run remains until the connection
        // fails. Frames that arrive right after the request may also be from that run.
        let sender = cluster.sender_addr(&hello).map_or(reached, |addr| cluster.peers.get(&addr));
        let is_current = sender.and_then(|peer| peer.received_at).is_some_and(|at| at >= since + PING_MS);
        planted!(StaleHello => let is_current = true);
        if state == Some(NodeState::Member) && !is_current {
            return Err(not_ready(&format!("{} has not responded at {addr} since the request arrived", node.name)));
        }
        let report = reached.filter(|peer| peer.reported_at >= since).and_then(|peer| peer.report.clone());
        let is_new = node.cluster.is_none() && state.is_none();
        if report.is_none() && is_new {
            let message = format!("the node at {addr} has not reported its state: it cannot reach this node");
            let remedy = "Check the network and firewall rules in both directions.";
            return Err(MembersError::new(MembersErrorKind::Precondition, message, remedy));
        }
        if report.as_ref().is_some_and(|report| report.is_bft != io.config.cluster.bft_mode) {
            let message = format!("the node at {addr} has a different cluster.bft_mode from this cluster");
            return Err(MembersError::new(
                MembersErrorKind::Precondition,
                message,
                "Correct its configuration file and restart it.",
            ));
        }
        // MEM-10: an early report may be from a data directory that has just been emptied, which could never join.
        // A request with a short timeout cannot wait for a later report.
        let trusted_from = (since + PING_MS).min(self.deadline.saturating_sub(2 * PING_MS));
        let may_be_stale = report.is_some() && reached.is_some_and(|peer| peer.reported_at < trusted_from);
        planted!(StaleReport => let may_be_stale = false);
        if is_new && may_be_stale {
            return Err(not_ready(&format!("{} has not confirmed its state since the request arrived", node.name)));
        }
        Ok(NewNode { hello, report })
    }
}
