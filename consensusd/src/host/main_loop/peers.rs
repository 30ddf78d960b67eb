//! Handles connection events and frames from other nodes.

use super::{BATCH, Host};
use crate::bootstrap::Message;
use crate::host::bft::attest::attest_requested;
use crate::host::bft::frames::authenticate;
use crate::host::mode::Mode;
use crate::host::node::Node;
use crate::messages::node_report::NodeReport;
use crate::rpc::frame::{Frame, Request, Response, Route};
use crate::rpc::{GROUP_NOT_READY, SENDER_UNKNOWN};
use mareedb_ipc::RingError;
use mareedb_ipc::wire::peer::{DownReason, PeerChannel, PeerIn};
use mareedb_ipc::wire::stable::hello::PeerHello;
use mareedb_ipc::wire::{decode, decode_record};
use mareedb_planted::planted;

impl Host {
    /// Handles a batch of peer messages. Returns `true` if the rings are drained.
    pub(super) fn receive_from_peers(&mut self) -> Result<bool, RingError> {
        let mut idle = true;
        for channel in [PeerChannel::Peer, PeerChannel::Bulk] {
            let mut count = 0;
            while let Some(message) = self.rings.next_from_peers(channel)? {
                self.peer_event(message, channel);
                count += 1;
                if count == BATCH {
                    idle = false;
                    break;
                }
            }
        }
        Ok(idle)
    }

    fn peer_event(&mut self, message: PeerIn, channel: PeerChannel) {
        let Node { io, cluster, schedule, .. } = &mut self.node;
        match message {
            PeerIn::Up { addr, peer } => {
                if channel == PeerChannel::Peer {
                    io.rpc.peer_up(&addr);
                    cluster.connected(&addr, *peer);
                    schedule.ping.expire();
                    schedule.maintenance.expire();
                } else {
                    io.rpc.bulk_up(&addr);
                }
                // Append streams can use either of the two connections.
                if let Mode::Raft(raft) = &self.mode {
                    raft.groups().resume_replication(io, &addr);
                }
            }
            PeerIn::Down { addr, reason } => match channel {
                PeerChannel::Peer => {
                    cluster.disconnected(&addr, reason);
                    if let (Mode::Raft(raft), DownReason::Refused) = (&mut self.mode, reason) {
                        raft.connection_refused(&self.node, &addr);
                    }
                }
                // The peer connection may still be up.
                PeerChannel::Bulk => io.rpc.bulk_down(&addr),
            },
            PeerIn::Unsent { addr } => io.rpc.fail_calls(&addr, channel),
            PeerIn::Introduction(frame) => {
                if let Ok(Frame::Endorsements(endorsements)) = decode_record(&frame) {
                    cluster.endorsements_received(endorsements);
                }
            }
            // MIG-2
            PeerIn::Frame { from, .. } if !cluster.accepts(&from) => cluster.record_caller(&from.identity, io.now()),
            PeerIn::Frame { from, frame } => match decode_record::<Frame>(&frame) {
                Ok(frame) => self.admit_frame(&from, frame),
                Err(error) => {
                    tracing::warn!(peer = from.identity.name, %error, "dropping a malformed frame");
                }
            },
        }
    }

    /// Verifies a frame's sender by the rules of the consensus mode, and then handles the frame.
    fn admit_frame(&mut self, from: &PeerHello, frame: Frame) {
        let Node { io, cluster, tamperlock, .. } = &mut self.node;
        let now = io.now();
        let admitted = match (&mut self.mode, frame) {
            (Mode::Raft(raft), frame) => {
                let is_member = || tamperlock.is_member_in_quarantine(cluster, raft.groups(), &from.identity);
                Some((cluster.sender_addr_with(from, is_member), frame))
            }
            (Mode::Bft(bft), Frame::Founding(signed)) => return bft.on_genesis_message(&mut self.node, *signed),
            (Mode::Bft(_), frame) => authenticate(io, cluster, from, frame, now),
        };
        if let Some((member, frame)) = admitted {
            self.frame_received(from, member, frame, now);
        }
    }

    /// Handles a frame. `member` is the sender's address, or `None` if the sender is not a verified member.
    fn frame_received(&mut self, from: &PeerHello, member: Option<String>, frame: Frame, now: u64) {
        let Node { io, cluster, health, .. } = &mut self.node;
        let is_bft = matches!(self.mode, Mode::Bft(_));
        let is_member = member.is_some();
        let addr = member.as_deref().unwrap_or(&from.identity.addr);
        // Until the cluster is formed, every sender is shown with the identity that it presents, unless another node
        // responds at its address.
        let is_displaced = cluster.peers.has_other_incarnation(addr, from.identity.incarnation);
        if is_member || (cluster.formed().is_none() && !is_displaced) {
            cluster.peers.frame_received(addr, from, now);
            io.rpc.down_nodes().frame_received(addr);
        } else {
            cluster.record_caller(&from.identity, now);
        }
        if is_member {
            io.rpc.frame_received(addr);
        }
        match frame {
            // These frames are accepted only from members.
            Frame::Ping { .. }
            | Frame::DiskStalled
            | Frame::Clock { .. }
            | Frame::Limits { .. }
            | Frame::Chain(_)
            | Frame::PartitionReports(_)
            | Frame::KeepHold { .. }
            | Frame::Bft(_)
                if !is_member => {}
            // SEC-4
            Frame::Response { .. } if !is_member && cluster.authenticates_peers() => {}
            Frame::Endorsements(_) if is_bft => {}
            Frame::Endorsements(endorsements) => cluster.endorsements_received(endorsements),
            Frame::Founding(_) | Frame::Authenticated { .. } => {}
            Frame::Bft(message) => {
                if let (Some(node), Some(validator)) = (from.identity.id, self.mode.validator_mut()) {
                    validator.on_message(node, message, now);
                }
            }
            Frame::Ping { run, report } => {
                io.rpc.set_run(addr, run);
                if let Some(report) = report {
                    cluster.peers.set_report(report.term, report.lags, now);
                }
            }
            Frame::DiskStalled => cluster.peers.set_disk_stalled(addr, now),
            Frame::Clock { wall_ms, echo: back, ahead } => {
                health.clocks.received(addr, wall_ms, back, now);
                cluster.peers.set_clock_ahead(addr, ahead);
            }
            Frame::Limits { leadership, command_bytes } => {
                cluster.peers.set_declines_leadership(addr, !leadership);
                let limit = io.rpc.command_limit();
                limit.set_member_limit(addr, &from.identity.name, command_bytes);
            }
            // A node that is being added may report too, if it is reachable at its advertised address.
            Frame::Report(bytes) => match NodeReport::decode(&bytes) {
                Ok(report) if is_member || cluster.peers.responds_at(addr, from) => {
                    cluster.peers.set_node_report(addr, report, now);
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(addr, %error, "dropping a malformed node report"),
            },
            Frame::PartitionReports(bytes) => {
                if let (Some(node), Mode::Raft(raft)) = (from.identity.id, &mut self.mode) {
                    raft.reports(&mut self.node).received(node, &bytes, now);
                }
            }
            Frame::KeepHold { group, id } => self.keep_hold(group, id),
            Frame::Chain(bytes) => {
                if let Some(node) = from.identity.id {
                    self.chains().chain_reported((node, addr), &bytes, now);
                }
            }
            Frame::Bootstrap(_) if is_bft => cluster.other_mode_message_received(&from.identity, now),
            Frame::BftBootstrap(_) if !is_bft => cluster.other_mode_message_received(&from.identity, now),
            Frame::Bootstrap(bytes) | Frame::BftBootstrap(bytes) => match decode::<Message>(&bytes) {
                Ok(message) => cluster.bootstrap_message(&from.identity, is_member, message, now),
                Err(_) => tracing::warn!(addr, "dropping a malformed bootstrap message"),
            },
            Frame::Request { route, call, request } => {
                self.request_received(from, member.as_deref(), route, call, request)
            }
            Frame::Response { route, call, response } => io.rpc.response_received(route, call, response),
        }
    }

    fn request_received(&mut self, from: &PeerHello, member: Option<&str>, route: Route, call: u64, request: Request) {
        let Node { io, cluster, tamperlock, .. } = &mut self.node;
        // FORM-2: the cluster in the sender's hello must match as well as the one in the frame.
        let is_foreign = from.identity.cluster.is_some_and(|id| id != route.cluster);
        planted!(AnyCluster => let is_foreign = false);
        let is_accepted = !is_foreign && cluster.recovered_without().is_none();
        if let (Request::Chain(request), Some(addr), true) = (&request, member, is_accepted) {
            return self.chains().chain_requested(addr, route, call, request.clone());
        }
        if let (Request::Attest(query), Some(addr), true) = (&request, member, is_accepted) {
            return attest_requested(io, tamperlock, self.mode.validator_mut(), addr, route, call, query.clone());
        }
        let reason = match (self.mode.replica(route.group), member) {
            // This denies a quorum to nodes that have not learned of the recovery yet.
            _ if cluster.recovered_without().is_some() => "the cluster was recovered without these nodes",
            (Some(replica), Some(addr)) if !is_foreign => {
                replica.on_request(from, addr, route, call, request);
                return;
            }
            _ if is_foreign => "the frame and its sender belong to different clusters",
            (Some(_), _) => SENDER_UNKNOWN,
            (None, _) => GROUP_NOT_READY,
        };
        let addr = member.unwrap_or(&from.identity.addr);
        let rejection = Frame::Response { route: route.reversed(), call, response: Response::Rejected(reason.into()) };
        io.rpc.send(addr, &rejection);
    }
}
