//! Handles connection events and frames from other nodes.

use crate::bootstrap::Message;
use crate::host::{BATCH, Host};
use crate::messages::node_report::NodeReport;
use crate::rpc::frame::{Frame, Request, Response, Route};
use crate::rt;
use mareedb_ipc::RingError;
use mareedb_ipc::planted;
use mareedb_ipc::wire::peer::{DownReason, PeerChannel, PeerIn};
use mareedb_ipc::wire::stable::hello::PeerHello;
use mareedb_ipc::wire::{decode, decode_record};

impl Host {
    /// Handles a batch of peer messages. Returns `true` if the rings are drained.
    pub(in crate::host) fn receive_from_peers(&mut self) -> Result<bool, RingError> {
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
        let now = self.now();
        match message {
            PeerIn::Up { addr, peer } => {
                if channel == PeerChannel::Peer {
                    self.rpc.peer_up(&addr, &peer);
                    self.connected(&addr, *peer);
                } else {
                    self.rpc.bulk_up(&addr);
                }
                // Append streams can use either of the two connections.
                self.resume_replication(&addr);
            }
            PeerIn::Down { addr, reason } => match channel {
                PeerChannel::Peer => self.disconnected(&addr, reason),
                // The peer connection may still be up.
                PeerChannel::Bulk => self.rpc.bulk_down(&addr),
            },
            PeerIn::Unsent { addr } => self.rpc.fail_calls(&addr, channel),
            PeerIn::Frame { from, frame } => match decode_record::<Frame>(&frame) {
                Ok(frame) if self.bft.is_some() => self.bft_frame_received(&from, frame, now),
                Ok(frame) => self.frame_received(&from, self.sender_addr(&from), frame, now),
                Err(error) => {
                    tracing::warn!(peer = from.identity.name, %error, "dropping a malformed frame");
                }
            },
        }
    }

    fn connected(&mut self, addr: &str, peer: PeerHello) {
        tracing::info!(addr, peer = peer.identity.name, "connected");
        self.cluster.connected(addr, &peer.identity);
        // A different node at a member's address does not mean that the member is back.
        if self.cluster.is_member(&peer.identity) || self.cluster.formed().is_none() {
            self.rpc.down_nodes().frame_received(addr);
        }
        self.peers.up(addr, peer);
        self.announcer.ping_now();
        self.maintenance.expire();
    }

    fn disconnected(&mut self, addr: &str, reason: DownReason) {
        // Log an outage once, whatever its length and causes, but log again if the peer starts or stops rejecting us.
        let before = self.peers.down_reason(addr);
        let rejects = |reason| matches!(reason, DownReason::Rejected | DownReason::Recovered);
        if before.is_none_or(|before| rejects(before) != rejects(reason)) {
            tracing::info!(addr, ?reason, "not connected");
        }
        // In BFT mode there is no recovery, and any node could claim one.
        if reason == DownReason::Recovered && self.recovered_without.is_none() && self.bft.is_none() {
            tracing::warn!(by = addr, "the cluster was recovered without this node, which no longer serves requests");
            self.recovered_without = Some(addr.to_owned());
            self.cluster_was_recovered(addr);
        }
        self.peers.down(addr, reason);
        self.rpc.peer_down(addr);
        if reason == DownReason::Refused {
            self.rpc.down_nodes().connection_refused(addr);
            self.leader_down(addr);
            for replica in self.groups.all() {
                replica.suspect(addr);
            }
        }
    }

    /// Handles a frame. `member` is the sender's address, or `None` if the sender is not a verified member.
    pub(in crate::host) fn frame_received(&mut self, from: &PeerHello, member: Option<String>, frame: Frame, now: u64) {
        let is_member = member.is_some();
        let addr = member.as_deref().unwrap_or(&from.identity.addr);
        // Until the cluster is formed, every sender is accepted and shown with the identity that it presents.
        if is_member || self.cluster.formed().is_none() {
            self.peers.frame_received(addr, from, now);
            self.rpc.down_nodes().frame_received(addr);
        } else {
            self.record_caller(&from.identity, now);
        }
        if is_member {
            self.rpc.frame_received(addr);
        }
        match frame {
            // These frames are accepted only from members.
            Frame::Ping { .. }
            | Frame::DiskStalled
            | Frame::Clock { .. }
            | Frame::Limits { .. }
            | Frame::Chain(_)
            | Frame::PartitionReports(_)
            | Frame::Bft(_)
                if !is_member => {}
            // SEC-4: when TLS is required, responses are accepted only from members.
            Frame::Response { .. } if !is_member && self.requires_tls() => {}
            Frame::Founding(_) | Frame::Authenticated { .. } => {}
            Frame::Bft(message) => self.on_bft_message(from, message, now),
            Frame::Ping { run, report } => {
                self.rpc.set_run(addr, run);
                if let Some(report) = report {
                    self.peers.set_report(report.term, report.lags, now);
                }
            }
            Frame::DiskStalled => self.peers.set_disk_stalled(addr, now),
            Frame::Clock { wall_ms, echo: back, ahead } => {
                self.clocks.received(addr, wall_ms, back, now);
                self.peers.set_clock_ahead(addr, ahead);
            }
            Frame::Limits { leadership, command_bytes } => {
                self.peers.set_declines_leadership(addr, !leadership);
                let limit = self.rpc.command_limit();
                limit.set_member_limit(addr, &from.identity.name, command_bytes);
            }
            // A node that is being added may report too, if it is reachable at its advertised address.
            Frame::Report(bytes) => match NodeReport::decode(&bytes) {
                Ok(report) if is_member || self.peers.is_run(addr, from.start) => {
                    self.peers.set_node_report(addr, report, now);
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(addr, %error, "dropping a malformed node report"),
            },
            Frame::PartitionReports(bytes) => {
                if let Some(node) = from.identity.id.filter(|_| self.bft.is_none()) {
                    self.partition_reports_received(node, &bytes, now);
                }
            }
            Frame::Chain(bytes) => {
                if let Some(node) = from.identity.id {
                    self.chain_reported((node, addr), &bytes, now);
                }
            }
            Frame::Bootstrap(_) if self.bft.is_some() => self.other_mode_message_received(&from.identity, now),
            Frame::BftBootstrap(_) if self.bft.is_none() => self.other_mode_message_received(&from.identity, now),
            Frame::Bootstrap(bytes) | Frame::BftBootstrap(bytes) => match decode::<Message>(&bytes) {
                Ok(message) => {
                    self.bootstrap_message(&from.identity, is_member, message, now);
                }
                Err(_) => tracing::warn!(addr, "dropping a malformed bootstrap message"),
            },
            Frame::Request { route, call, request } => {
                self.request_received(from, member.as_deref(), route, call, request)
            }
            Frame::Response { route, call, response } => self.rpc.response_received(route, call, response),
        }
    }

    fn request_received(&mut self, from: &PeerHello, member: Option<&str>, route: Route, call: u64, request: Request) {
        // FORM-2: the cluster in the sender's hello must match as well as the one in the frame.
        let cluster = from.identity.cluster;
        let is_foreign = cluster.is_some_and(|cluster| cluster != route.cluster) && !planted("any-cluster");
        let is_accepted = !is_foreign && self.recovered_without.is_none();
        if let (Request::Chain(request), Some(addr), true) = (&request, member, is_accepted) {
            return self.chain_requested(addr, route, call, request.clone());
        }
        if let (Request::Attest(query), Some(addr), true) = (&request, member, is_accepted) {
            return self.attest_requested(addr, route, call, query.clone());
        }
        let reason = match (self.groups.get(route.group), member) {
            // This denies a quorum to nodes that have not learned of the recovery yet.
            _ if self.recovered_without.is_some() => "the cluster was recovered without these nodes",
            (Some(replica), Some(addr)) if !is_foreign => {
                replica.on_request(from, addr, route, call, request);
                return;
            }
            _ if is_foreign => "the frame and its sender belong to different clusters",
            (Some(_), _) => "the sender is not a member, or is not reachable at the member's address",
            (None, _) => "the group is not ready",
        };
        let addr = member.unwrap_or(&from.identity.addr);
        let rejection = Frame::Response { route: route.reversed(), call, response: Response::Rejected(reason.into()) };
        self.rpc.send(addr, &rejection);
    }

    /// Resets the replication backoff for a peer that is reachable again.
    fn resume_replication(&self, addr: &str) {
        for replica in self.groups.led() {
            let members = replica.raft().members();
            let followers = members.all().filter(|(_, location)| self.rpc.addresses().resolve(location) == addr);
            let followers = followers.map(|(id, _)| id).collect();
            let raft = replica.raft().clone();
            rt::spawn(async move {
                if let Err(error) = raft.reset_backoff(followers).await {
                    tracing::debug!(%error, "failed to reset the replication backoff");
                }
            });
        }
    }
}
