//! Handles calls from gatewayd: proposals, read indexes, tickets and leadership transfers.

use crate::group::Proposal;
use crate::host::raft::leadership::policy::Drain;
use crate::host::{BATCH, Host};
use crate::rt;
use mareedb_ipc::RingError;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::gateway::{AdminRequest, FromConsensus, ToConsensus};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use std::collections::BTreeMap;

impl Host {
    pub(in crate::host) fn hello_to_gateway(&self) {
        self.replies.send(&FromConsensus::Hello { attachment: self.rings.attachment() });
    }

    /// Handles a batch of messages from gatewayd. Returns `true` if the ring is drained.
    pub(in crate::host) fn receive_from_gateway(&mut self) -> Result<bool, RingError> {
        let mut proposals: BTreeMap<GroupId, Vec<Proposal>> = BTreeMap::new();
        // All proposals of a batch share the arrival time of the first one.
        let mut arrived = None;
        let mut drained = false;
        let serves = self.recovered_without.is_none();
        for _ in 0..BATCH {
            let Some(message) = self.rings.next_from_gateway()? else {
                drained = true;
                break;
            };
            match message {
                ToConsensus::Hello { attachment } => {
                    tracing::info!(attachment, "gatewayd is up");
                    self.gateway_started();
                }
                ToConsensus::Propose { call, group, command, deadline: until } => {
                    let call = self.replies.call(call);
                    if serves && self.accepts_proposals(group) {
                        proposals.entry(group).or_default().push(Proposal {
                            call,
                            command,
                            deadline: until,
                            arrived: *arrived.get_or_insert_with(rt::now),
                        });
                    } else {
                        self.replies.proposed(call, Err(ConsensusError::NotReady));
                    }
                }
                ToConsensus::ReadIndex { call, group } => {
                    let call = self.replies.call(call);
                    match self.group_mut(group).filter(|_| serves) {
                        Some(group) => group.read_index(call),
                        None => self.replies.read_index(call, Err(ConsensusError::NotReady)),
                    }
                }
                ToConsensus::Ticket { call, above, follows_clock } => {
                    let (call, replies, tickets) =
                        (self.replies.call(call), self.replies.clone(), self.tickets.clone());
                    let above = if follows_clock { above.max(self.clock.revision()) } else { above };
                    rt::spawn(async move { replies.ticket(call, tickets.take(above).await) });
                }
                ToConsensus::Close { call, group, revision } => {
                    let call = self.replies.call(call);
                    // Until a partition uses tickets, its next leader could write below the revision.
                    let uses_tickets = self.partitions.state(group).is_some_and(|state| state.ticket_clock.is_some());
                    match self.groups.get(group).filter(|_| serves && uses_tickets) {
                        Some(replica) => replica.close_revision(call, revision),
                        None => self.replies.read_index(call, Err(ConsensusError::NotReady)),
                    }
                }
                ToConsensus::Admin { call, request } => {
                    let result = match request {
                        AdminRequest::TransferLeadership { to } => self.transfer_leadership(to),
                        AdminRequest::Drain { drains } => {
                            self.drain(if drains { Drain::Leaders } else { Drain::Nothing });
                            Ok(String::new())
                        }
                        AdminRequest::Evacuate => {
                            self.drain(Drain::Replicas);
                            Ok(String::new())
                        }
                    };
                    self.replies.admin(self.replies.call(call), result);
                }
                ToConsensus::Members { call, request } => {
                    self.members_requested(self.replies.call(call), request);
                }
                ToConsensus::Chain { call, group, request } => {
                    self.chain_called(self.replies.call(call), group, request)
                }
                ToConsensus::Attest { call, key, nonce } => self.attest(self.replies.call(call), key, nonce),
                ToConsensus::Discovered { addrs, other_clusters: elsewhere } => self.nodes_discovered(addrs, elsewhere),
            }
        }
        for (group, batch) in proposals {
            if let Some(group) = self.group_mut(group) {
                group.propose(batch);
            }
        }
        Ok(drained)
    }

    /// Whether a group accepts proposals. A quarantined replica does not: it produces no outcomes, and transfers
    /// leadership.
    fn accepts_proposals(&self, group: GroupId) -> bool {
        self.group(group).is_some() && self.tamperlock.quarantine(group).is_none() && !self.awaits_first_leaf()
    }

    fn gateway_started(&mut self) {
        self.replies.gateway_started();
        self.rpc.gateway_restarted();
        // gatewayd may have attached before this process did, and may be waiting for calls that the previous run
        // consumed.
        self.hello_to_gateway();
        self.announcer.forget_sent();
        self.send_chains_again();
        // gatewayd neither dials nor accepts peers until it knows this node's identity.
        self.send_targets(self.now());
    }
}
