//! Tracks the members' current addresses, and dials back nodes that are not members yet.
//!
//! If a different node responds at a member's address, the member is unreachable and its address is set to the empty
//! string.
//!
//! MEM-1: a member's frames are accepted only if they come from the same run of the node that this node reaches by
//! dialling. This node dials the address in the member's record. If the member does not respond there, it dials its own
//! `cluster.peers` and the discovered addresses. Trusting an address supplied by the sender would let a copy of a
//! member's disk vote in that member's place.

use super::Cluster;
use crate::replica::Replica;
use crate::rpc::peers::PEERS_MAX;
use mareedb_config::Config;
use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::stable::hello::{NodeIdentity, PeerHello};
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{META_GROUP, NodeId};
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet};

/// Time without a known leader after which a node may have missed a membership change.
const LEADERLESS_MS: u64 = 10_000;
/// Time without a response at its address after which a member is searched for in `cluster.peers` and at the discovered
/// addresses.
const SILENT_MS: u64 = 5_000;
/// How long a non-member is dialled after its last frame.
const CALLER_MS: u64 = 60_000;
/// Maximum number of non-members to dial. Any host can advertise addresses, and these must not crowd the members out of
/// gatewayd's dial targets.
const CALLERS_MAX: usize = PEERS_MAX / 4;

#[derive(Default)]
pub(super) struct Reachability {
    /// When a known member was last seen leading.
    led_at: u64,
    /// When each member stopped responding at its recorded address.
    silent: BTreeMap<NodeId, u64>,
    /// Addresses advertised by non-members and by members that have moved, with the time of the last frame.
    callers: BTreeMap<String, u64>,
    /// The addresses in `cluster.peers`.
    configured: Vec<String>,
    /// The discovered addresses for this cluster, and those for other clusters.
    discovered: (Vec<String>, Vec<String>),
}

impl Reachability {
    pub(super) fn new(config: &Config) -> Reachability {
        Reachability { configured: config.cluster.peers.clone(), ..Reachability::default() }
    }

    pub(super) fn discovered(&self) -> (&[String], &[String]) {
        (&self.discovered.0, &self.discovered.1)
    }

    pub(super) fn set_discovered(&mut self, discovered: Vec<String>, foreign: Vec<String>) {
        self.discovered = (discovered, foreign);
    }

    /// Whether a member has not responded at its address for so long that it is not just restarting a daemon.
    pub(super) fn is_lost(&self, node: NodeId, now: u64) -> bool {
        let since = self.silent.get(&node);
        since.is_some_and(|since| now.saturating_sub(*since) >= SILENT_MS)
    }
}

impl Cluster {
    pub(crate) fn connected(&mut self, addr: &str, peer: PeerHello) {
        tracing::info!(addr, peer = peer.identity.name, "connected");
        if let Some(bootstrap) = &mut self.bootstrap {
            bootstrap.connected(addr, peer.identity.incarnation, peer.identity.cluster);
        }
        // A different node at a member's address does not mean that the member is back.
        if self.is_member(&peer.identity) || self.formed().is_none() {
            self.io.rpc.down_nodes().frame_received(addr);
        }
        self.peers.up(addr, peer);
        self.exclude_older_peers(self.io.now());
    }

    pub(crate) fn disconnected(&mut self, addr: &str, reason: DownReason) {
        // Log an outage once, whatever its length and causes, but log again if the peer starts or stops rejecting us.
        let before = self.peers.down_reason(addr);
        let rejects = |reason| matches!(reason, DownReason::Rejected | DownReason::Recovered);
        if before.is_none_or(|before| rejects(before) != rejects(reason)) {
            tracing::info!(addr, ?reason, "not connected");
        }
        // In BFT mode there is no recovery, and any node could claim one.
        if reason == DownReason::Recovered && self.recovered_without.is_none() && !self.io.config.cluster.bft_mode {
            self.cluster_was_recovered(addr);
        }
        self.peers.down(addr, reason);
        self.io.rpc.peer_down(addr);
        if reason == DownReason::Refused {
            self.io.rpc.down_nodes().connection_refused(addr);
        }
    }

    pub(crate) fn is_node_online(&self, node: NodeId, now: u64) -> bool {
        Some(node) == self.my_id()
            || self.io.rpc.addresses().get(node).is_some_and(|addr| self.peers.is_online(&addr, now))
    }

    /// Returns the addresses at which this node searches for members: `cluster.peers`, the discovered ones, and those
    /// that an operator has announced.
    pub(crate) fn known_addrs(&self) -> impl Iterator<Item = &String> {
        let announced = self.metadata().into_iter().flat_map(|metadata| metadata.next_addrs());
        self.reachability.configured.iter().chain(&self.reachability.discovered.0).chain(announced)
    }

    /// Resolves all member addresses again, because the metadata may have newer ones.
    pub(crate) fn forget_addresses(&mut self) {
        self.io.rpc.addresses().set(BTreeMap::new());
        self.find_members(self.io.now());
    }

    /// Determines the address at which each member responds.
    pub(crate) fn find_members(&mut self, now: u64) {
        let known_addrs: Vec<String> = self.known_addrs().cloned().collect();
        let others: Vec<_> = self.others().cloned().collect();
        let reachability = &mut self.reachability;
        reachability.callers.retain(|_, at| now.saturating_sub(*at) < CALLER_MS);
        reachability.silent.retain(|node, _| others.iter().any(|member| member.id == *node));
        let mut addresses = BTreeMap::new();
        for member in others {
            let responds = |addr: &&String| self.peers.is_connected_to(addr, member.info.incarnation);
            let known = &member.info.addr;
            let current = self.io.rpc.addresses().get(member.id);
            let addr = if responds(&known) {
                reachability.silent.remove(&member.id);
                known.clone()
            } else {
                reachability.silent.entry(member.id).or_insert(now);
                let elsewhere = known_addrs.iter().find(responds).cloned();
                let elsewhere = elsewhere.filter(|_| reachability.is_lost(member.id, now));
                if self.peers.has_other_incarnation(known, member.info.incarnation) {
                    // The machine runs a new node, for example after losing its disk.
                    elsewhere.unwrap_or_default()
                } else {
                    elsewhere.or(current).unwrap_or_else(|| known.clone())
                }
            };
            addresses.insert(member.id, addr);
        }
        if self.io.rpc.addresses().set(addresses) {
            let all = self.member_addrs();
            self.io.rpc.command_limit().set_members(&all);
        }
    }

    /// The addresses of the other members or, before the cluster is formed, of all nodes that bootstrap knows.
    pub(crate) fn member_addrs(&self) -> BTreeSet<String> {
        if self.formed().is_none() {
            return self.bootstrap_targets();
        }
        let others = self.others();
        others
            .map(|member| {
                let current = self.io.rpc.addresses().get(member.id);
                current.unwrap_or_else(|| member.info.addr.clone())
            })
            .filter(|addr| !addr.is_empty())
            .collect()
    }

    /// The addresses to keep connections with, and the member that is expected at each. `new_nodes` holds the
    /// addresses of the nodes that are being added.
    pub(crate) fn targets(&self, new_nodes: &[String], now: u64) -> BTreeMap<String, Option<NodeId>> {
        let unexpected = |addr: &String| (addr.clone(), None);
        let Some(formed) = self.formed() else {
            let targets = self.bootstrap_targets();
            return targets.iter().map(unexpected).collect();
        };
        let own = self.addr();
        let lost = |node| self.reachability.is_lost(node, now);
        let others: Vec<_> = self.others().collect();
        let mut targets: BTreeMap<String, Option<NodeId>> = BTreeMap::new();
        if others.iter().any(|member| lost(member.id)) {
            targets.extend(self.known_addrs().map(unexpected));
        }
        targets.extend(self.reachability.callers.keys().map(unexpected));
        if self.metadata().is_none() {
            // gatewayd may be connected to members that were added after the cluster formed.
            let connected = self.peers.connected().map(|(addr, _)| addr.to_owned());
            targets.extend(connected.map(|addr| (addr, None)));
        }
        targets.extend(new_nodes.iter().map(unexpected));
        let unstarted = self.metadata().into_iter().flat_map(|metadata| metadata.unstarted());
        targets.extend(unstarted.map(|(_, announced)| unexpected(&announced.addr)));
        // Dial this node's previous address. If the same node responds there, the data directory was cloned.
        let me = formed.members.iter();
        let me = me.filter(|member| Some(member.id) == self.my_id());
        targets.extend(me.map(|member| unexpected(&member.info.addr)));
        for member in others {
            // Another member may now use the address of one that has moved.
            let expected = (!lost(member.id)).then_some(member.id);
            targets.insert(member.info.addr.clone(), expected);
        }
        targets.remove(own);
        targets
    }

    /// Whether a rejection from `addr` indicates a problem with this node. An unrelated cluster may run at a discovered
    /// address, at this node's former address, or at the address of a node that is being added.
    pub(crate) fn expects_member_at(&self, addr: &str) -> bool {
        let is_discovered = self.reachability.discovered.0.iter().any(|discovered| discovered == addr);
        if self.formed().is_none() {
            return !is_discovered;
        }
        let is_configured = !is_discovered && self.reachability.configured.iter().any(|peer| peer == addr);
        self.others().any(|member| is_configured || member.info.addr == addr)
    }

    /// Returns the address at which this node reaches the member that sent a frame, or `None` if the sender is not a
    /// verified member (MEM-1).
    pub(crate) fn sender_addr(&self, from: &PeerHello) -> Option<String> {
        self.sender_addr_with(from, || false)
    }

    /// Like [`Cluster::sender_addr`], but `is_member` can confirm a sender that the local metadata does not list.
    pub(crate) fn sender_addr_with(&self, from: &PeerHello, is_member: impl FnOnce() -> bool) -> Option<String> {
        let sender = &from.identity;
        if !self.is_member(sender) {
            return None;
        }
        // A node that is not in the local metadata yet can be reached only at its advertised address.
        let known = sender.id.and_then(|id| self.io.rpc.addresses().get(id));
        let is_accepted = match self.has_keys() && !self.io.config.cluster.bft_mode {
            true => self.is_trusted(sender),
            false => known.is_some() || self.accepts_unknown_nodes() || is_member(),
        };
        if !is_accepted {
            return None;
        }
        let addr = known.unwrap_or_else(|| sender.addr.clone());
        planted!(CopyCounts => if let Some(id) = sender.id {
            self.io.rpc.addresses().moved(id, &sender.addr);
            return Some(sender.addr.clone());
        });
        self.peers.is_run(&addr, from.start).then_some(addr)
    }

    /// Records the current time if a known member leads the meta group.
    pub(crate) fn record_leader(&mut self, view: &ClusterView, now: u64) {
        let leader = view.group(META_GROUP).and_then(|meta| meta.leader);
        if leader.is_some_and(|leader| view.member(leader).is_some()) {
            self.reachability.led_at = now;
        }
    }

    /// Whether nodes without a local member record are accepted while they cannot be endorsed (MEM-2). SEC-4: a removed
    /// node still has its certificate, so with those, the metadata from a known leader takes precedence.
    fn accepts_unknown_nodes(&self) -> bool {
        !self.io.has_certificate()
            || self.io.config.cluster.bft_mode
            || self.io.now() >= self.reachability.led_at + LEADERLESS_MS
    }

    /// Returns the name and address of each node without a cluster that has made contact recently.
    pub(crate) fn waiting_nodes(&self) -> Vec<(String, String)> {
        if self.formed().is_none() {
            return Vec::new();
        }
        let callers = self.callers();
        let waiting = callers.filter(|node| node.cluster.is_none());
        waiting.map(|node| (node.name.clone(), node.addr.clone())).collect()
    }

    /// Returns the recent unverified senders, with the identities that they present when dialled back.
    fn callers(&self) -> impl Iterator<Item = &NodeIdentity> {
        let callers = self.reachability.callers.keys();
        let peers = callers.filter_map(|addr| self.peers.get(addr));
        let hellos = peers.filter(|peer| peer.up).filter_map(|peer| peer.hello.as_ref());
        hellos.map(|hello| &hello.identity)
    }

    /// Whether this node's address differs from the recorded one and no leader reaches it (MEM-1).
    pub(crate) fn has_moved(&self, meta: Option<&Replica>) -> bool {
        let me = self.my_id();
        let mut members = self.members().iter();
        let local = members.find(|member| Some(member.id) == me);
        let is_elsewhere = local.is_some_and(|local| local.info.addr != self.addr());
        // The other members wait equally long before they search for this node.
        let is_silent =
            |meta: &Replica| !meta.has_leader_contact() && meta.leader_silence_ms() >= u128::from(SILENT_MS);
        is_elsewhere && self.others().next().is_some() && meta.is_some_and(is_silent)
    }

    /// Returns the name and address of each member that has moved to an address where it is not searched for (MEM-1).
    pub(crate) fn moved_members(&self, meta: Option<&Replica>, now: u64) -> Vec<(String, String)> {
        let own = self.identity();
        let has_moved = self.has_moved(meta);
        let is_lost = |node: &&NodeIdentity| {
            let mut others = self.others();
            others
                .any(|member| member.info.incarnation == node.incarnation && self.reachability.is_lost(member.id, now))
        };
        let others = self.callers().filter(is_lost);
        let others = others.filter(|node| !self.known_addrs().any(|addr| *addr == node.addr));
        let moved = others.chain(has_moved.then_some(&own));
        moved.map(|node| (node.name.clone(), node.addr.clone())).collect()
    }

    /// Records an unverified sender, which is then dialled back so that it can learn why its frames are ignored.
    pub(crate) fn record_caller(&mut self, sender: &NodeIdentity, now: u64) {
        let callers = &mut self.reachability.callers;
        if callers.len() < CALLERS_MAX || callers.contains_key(&sender.addr) {
            callers.insert(sender.addr.clone(), now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::main_loop::tests::first_member;
    use crate::members::{Endorsement, Metadata, NodeState};
    use crate::testing::{formed, hello};
    use mareedb_ipc::testing::NodeInProcess;
    use mareedb_ipc::wire::RandomId;

    /// The hello of a node of [`formed`].
    fn member(id: u64, start: u128, addr: &str) -> PeerHello {
        let mut hello = hello(addr, "0.4.0");
        hello.start = RandomId(start);
        hello.identity.id = Some(NodeId(id));
        hello.identity.name = format!("node{id}");
        hello.identity.incarnation = RandomId(id.into());
        hello.identity.cluster = Some(formed().cluster);
        hello
    }

    /// Returns node1 of a three-node cluster, with `peer` in its `cluster.peers`.
    fn node1(node: &NodeInProcess, peer: &str) -> Cluster {
        let mut cluster = first_member(node).cluster;
        cluster.reachability.configured = vec![peer.to_owned()];
        cluster.find_members(0);
        cluster
    }

    /// MEM-1
    #[tokio::test]
    async fn only_the_node_at_a_members_address_counts_as_that_member() {
        let node = NodeInProcess::small("{}");
        let mut cluster = node1(&node, "10.9.9.2:7001");
        let (known, copy) = ("10.0.0.2:7001", "10.9.9.2:7001");
        let (original, cloned) = (member(2, 7, known), member(2, 8, copy));
        assert_eq!(cluster.sender_addr(&original), None, "the member has not been dialled yet");
        cluster.peers.up(known, original.clone());
        cluster.peers.up(copy, cloned.clone());
        for now in [1, 2 * SILENT_MS] {
            cluster.find_members(now);
            assert_eq!(cluster.sender_addr(&original).as_deref(), Some(known));
            assert_eq!(cluster.sender_addr(&cloned), None, "the sender is a clone");
        }
        assert_eq!(cluster.moved_members(None, 2 * SILENT_MS), [], "the member is at its recorded address");
        // The member has moved, and `cluster.peers` lists its new address.
        cluster.peers.down(known, mareedb_ipc::wire::peer::DownReason::Refused);
        cluster.find_members(3 * SILENT_MS);
        assert_eq!(cluster.sender_addr(&cloned), None, "the member may still return to its old address");
        cluster.find_members(4 * SILENT_MS);
        assert_eq!(cluster.sender_addr(&cloned).as_deref(), Some(copy));
        assert_eq!(cluster.moved_members(None, 4 * SILENT_MS), [], "the new address is configured");
        // `cluster.peers` does not list the new address.
        cluster.reachability.configured.clear();
        cluster.record_caller(&cloned.identity, 4 * SILENT_MS);
        let moved = cluster.moved_members(None, 4 * SILENT_MS);
        assert_eq!(moved, [("node2".to_owned(), copy.to_owned())]);
        let targets = cluster.targets(&[], 4 * SILENT_MS);
        assert!(targets.contains_key(known) && targets.contains_key(copy));
    }

    /// MEM-2: the sender may have been added while this node was offline, and may now be the leader.
    #[tokio::test]
    async fn node_without_a_record_is_accepted_if_endorsed_unless_removed() {
        let node = NodeInProcess::small("{}");
        let mut cluster = node1(&node, "10.0.0.2:7001");
        let newer = member(9, 7, "10.0.0.9:7001");
        assert_eq!(cluster.sender_addr(&newer), None);
        cluster.record_caller(&newer.identity, 0);
        assert!(cluster.targets(&[], 0).contains_key("10.0.0.9:7001"));
        cluster.peers.up("10.0.0.9:7001", newer.clone());
        assert_eq!(cluster.sender_addr(&newer), None, "SEC-22");
        let (mut metadata, key) = (Metadata::initial(&formed()), ed25519_dalek::SigningKey::from_bytes(&[2; 32]));
        metadata.nodes.get_mut(&NodeId(2)).unwrap().public_key = key.verifying_key().to_bytes().to_vec().into();
        cluster.set_metadata(Some(metadata.clone()));
        cluster.endorsements_received(vec![Endorsement::sign(&key, NodeId(9), newer.identity.incarnation)]);
        assert!(cluster.sender_addr(&newer).is_some());
        let mut record = metadata.nodes[&NodeId(3)].clone();
        record.state = NodeState::Removed;
        metadata.nodes.insert(NodeId(9), record);
        cluster.set_metadata(Some(metadata));
        assert_eq!(cluster.sender_addr(&newer), None);
    }

    #[tokio::test]
    async fn unknown_nodes_do_not_displace_members_as_dial_targets() {
        let node = NodeInProcess::small("{}");
        let mut cluster = node1(&node, "10.0.0.2:7001");
        let unknown_node = |number| member(9, 7, &format!("10.1.0.1:{number}")).identity;
        for number in 0..2 * PEERS_MAX {
            cluster.record_caller(&unknown_node(number), 0);
        }
        let targets = cluster.targets(&[], 0);
        assert!(targets.len() < PEERS_MAX / 2 && targets.contains_key("10.0.0.2:7001"));
        // A node that makes contact again keeps its slot, and the others expire.
        cluster.record_caller(&unknown_node(0), CALLER_MS - 1);
        cluster.find_members(CALLER_MS);
        assert_eq!(cluster.reachability.callers.keys().collect::<Vec<_>>(), ["10.1.0.1:0"]);
    }
}
