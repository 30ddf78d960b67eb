//! Handles calls from gatewayd: proposals, read indexes, tickets and leadership transfers.

use super::{BATCH, Host};
use crate::gateway_replies::Call;
use crate::group::Proposal;
use crate::host::bft::attest::attest;
use crate::host::io::Drain;
use crate::host::mode::Mode;
use crate::host::node::Node;
use crate::host::raft::no_partitions;
use crate::rpc::frame::Frame;
use crate::rt;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::gateway::{AdminRequest, FromConsensus, ToConsensus};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::members::{MembersAction, MembersRequest};
use mareedb_ipc::wire::stable::partition::PartitionAction;
use mareedb_ipc::wire::stable::two_phase::TxnId;
use mareedb_ipc::world::min_level;
use mareedb_ipc::{Gauge, RingError};
use mareedb_planted::planted;
use std::collections::BTreeMap;

impl Host {
    pub(super) fn hello_to_gateway(&self, link: usize) {
        self.node.io.replies.send_on(link, &FromConsensus::Hello { attachment: self.rings.attachment(link) });
    }

    /// Handles a batch of messages from gatewayd. Returns `true` if the rings are drained.
    pub(super) fn receive_from_gateway(&mut self) -> Result<bool, RingError> {
        let mut proposals: BTreeMap<GroupId, Vec<Proposal>> = BTreeMap::new();
        // All proposals of a batch share the arrival time of the first one.
        let mut arrived = None;
        let mut drained = false;
        let serves = self.node.cluster.recovered_without().is_none();
        self.rings.skip_link();
        for _ in 0..BATCH {
            let Some((link, message)) = self.rings.next_from_gateway()? else {
                drained = true;
                break;
            };
            match message {
                ToConsensus::Hello { attachment } => self.gateway_attached(link, attachment),
                ToConsensus::Propose { call, group, command, deadline: until } => {
                    let call = self.node.io.replies.call(link, call);
                    if serves && self.accepts_proposals(group) {
                        proposals.entry(group).or_default().push(Proposal {
                            call,
                            command,
                            deadline: until,
                            arrived: *arrived.get_or_insert_with(rt::now),
                        });
                    } else {
                        self.node.io.replies.proposed(call, Err(ConsensusError::NotReady));
                    }
                }
                ToConsensus::ReadIndex { call, group } => {
                    let call = self.node.io.replies.call(link, call);
                    match self.mode.group_mut(group).filter(|_| serves) {
                        Some(group) => group.read_index(call),
                        None => self.node.io.replies.read_index(call, Err(ConsensusError::NotReady)),
                    }
                }
                ToConsensus::Ticket { call, above } => {
                    let call = self.node.io.replies.call(link, call);
                    planted!(FollowerClockUsed => let above = above.max(self.node.io.clock.revision()));
                    match &self.mode {
                        Mode::Raft(raft) => raft.take_ticket(&self.node.io, call, above),
                        Mode::Bft(_) => self.node.io.replies.ticket(call, Err(ConsensusError::NotReady)),
                    }
                }
                ToConsensus::Close { call, group, revision } => {
                    let call = self.node.io.replies.call(link, call);
                    // Until a partition uses tickets, its next leader could write below the revision.
                    let uses_tickets = self.mode.raft().is_some_and(|raft| raft.uses_tickets(group));
                    match self.mode.replica(group).filter(|_| serves && uses_tickets) {
                        Some(replica) => replica.close_revision(call, revision),
                        None => self.node.io.replies.read_index(call, Err(ConsensusError::NotReady)),
                    }
                }
                ToConsensus::KeepHold { group, id, leader: None } => self.keep_hold(group, id),
                // A forwarded call could be stuck behind the transaction's own large commands.
                ToConsensus::KeepHold { group, id, leader: Some(addr) } => {
                    self.node.io.rpc.send(&addr, &Frame::KeepHold { group, id });
                }
                ToConsensus::Admin { call, request } => {
                    let result = self.admin_requested(request);
                    self.node.io.replies.admin(self.node.io.replies.call(link, call), result);
                }
                ToConsensus::Members { call, request } => {
                    self.members_requested(self.node.io.replies.call(link, call), request);
                }
                ToConsensus::Chain { call, group, request } => {
                    let call = self.node.io.replies.call(link, call);
                    self.chains().chain_called(call, group, request);
                }
                ToConsensus::Attest { call, key, nonce } => {
                    let Node { io, tamperlock, .. } = &self.node;
                    attest(io, tamperlock, self.mode.validator_mut(), io.replies.call(link, call), key, nonce);
                }
                ToConsensus::Discovered { addrs, other_clusters } => {
                    self.node.cluster.nodes_discovered(addrs, other_clusters);
                    self.node.schedule.maintenance.expire();
                }
            }
        }
        for (group, batch) in proposals {
            if let Some(group) = self.mode.group_mut(group) {
                group.propose(batch);
            }
        }
        Ok(drained)
    }

    pub(super) fn keep_hold(&self, group: GroupId, id: TxnId) {
        if let Some(replica) = self.mode.replica(group) {
            replica.proposals().keep_hold(id);
        }
    }

    /// Whether a group accepts proposals. A quarantined replica does not: it produces no outcomes, and transfers
    /// leadership.
    fn accepts_proposals(&mut self, group: GroupId) -> bool {
        // MIG-3. A Raft leader checks the level of its group once it has applied its first entry.
        let is_migrating = self.mode.validator_mut().is_some_and(|it| it.config().level() < min_level());
        self.mode.group_mut(group).is_some() && self.node.tamperlock.quarantine(group).is_none() && !is_migrating
    }

    fn gateway_attached(&mut self, link: usize, attachment: u64) {
        self.node.io.replies.gateway_started(link);
        // gatewayd may have attached before this process did, and may be waiting for calls that the previous run
        // consumed.
        self.hello_to_gateway(link);
        if link > 0 {
            return;
        }
        tracing::info!(attachment, "gatewayd is up");
        self.node.io.rpc.gateway_restarted();
        self.announcer.forget_sent();
        self.node.tamperlock.send_chains_again();
        // gatewayd neither dials nor accepts peers until it knows this node's identity.
        self.announcer.send_targets(&self.node.io, &mut self.node.cluster, &self.node.requests, self.node.io.now());
    }

    fn admin_requested(&mut self, request: AdminRequest) -> Result<String, ConsensusError> {
        match request {
            AdminRequest::TransferLeadership { to } => {
                let raft = self.mode.raft().ok_or(ConsensusError::NotLeader { leader: None })?;
                return raft.policy(&self.node).transfer_leadership(to);
            }
            AdminRequest::Drain { drains } => self.set_drain(if drains { Drain::Leaders } else { Drain::Nothing }),
            AdminRequest::Evacuate => self.set_drain(Drain::Replicas),
        }
        Ok(String::new())
    }

    /// Drains or undrains this node. A drained node transfers and avoids all leadership until it is undrained or
    /// restarted.
    fn set_drain(&mut self, drain: Drain) {
        self.node.io.status_page.set(Gauge::Draining, drain as u64);
        self.node.health.clocks.check_now();
        self.node.schedule.ping.expire();
        if let Mode::Raft(raft) = &mut self.mode {
            raft.leadership(&self.node).skip_retry_pause();
        }
    }

    fn members_requested(&mut self, call: Call, request: MembersRequest) {
        match &request.action {
            // The meta group has lost its majority, so there is no coordinator to evaluate this request.
            MembersAction::Partition(PartitionAction::Recover { group, lost }) if group.is_meta() => {
                let result = match &mut self.mode {
                    Mode::Raft(raft) => raft.recover_meta(&self.node, lost, &request.by),
                    Mode::Bft(_) => Err(no_partitions()),
                };
                self.node.io.replies.members(call, result.map(|()| Vec::new()));
            }
            _ => self.node.requests.add(&self.node.io, &mut self.node.schedule, call, request),
        }
    }
}
