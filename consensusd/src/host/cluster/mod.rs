//! This node's cluster state: bootstrap until the cluster is formed, and its membership afterwards.

mod keys;
mod migration;
mod reachability;

use super::io::Io;
use crate::bootstrap::{
    Action, Bootstrap, MEMBERS, Message, RECOVERED_WITHOUT, REMOVED, modes_differ, record_damaged, removed,
};
use crate::members::{InitialCluster, Member, Metadata, NodeState};
use crate::messages::node_report::{NodePlacement, NodeReport};
use crate::rpc::frame::Frame;
use crate::rpc::peers::Peers;
use keys::Keys;
use mareedb_config::Config;
use mareedb_ipc::Gauge;
use mareedb_ipc::wire::stable::command::{LEVEL, MIN_LEVEL};
use mareedb_ipc::wire::stable::hello::{NodeIdentity, Reason};
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::stable::members::Obstacles;
use mareedb_ipc::wire::{NodeId, RandomId, encode};
use mareedb_planted::planted;
use reachability::Reachability;
use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) struct Cluster {
    io: Arc<Io>,
    /// The connection state and the last reports of the other nodes.
    pub peers: Peers,
    /// What keeps this node's replicas from taking part, as of the last ping.
    pub obstacles: Obstacles,
    reachability: Reachability,
    keys: Keys,
    name: String,
    addr: String,
    rest_addr: String,
    /// The bootstrap state. Absent until storaged has reported this node's records, and when `rejection` is set.
    bootstrap: Option<Bootstrap>,
    /// The reason why this node's own records prevent it from participating in a cluster.
    rejection: Option<Reason>,
    /// Whether a member has reported that this node was removed.
    is_removed: bool,
    /// REC-1: the address of a node that reported that the cluster was recovered without this node. Once it is set,
    /// this node no longer participates in the old cluster.
    recovered_without: Option<String>,
    /// The metadata as last read, or `None` if it has not been read or does not exist yet.
    metadata: Option<Metadata>,
    /// The members listed in the metadata. Without metadata, the initial members are used instead.
    members: Vec<Member>,
    /// What the migration was last waiting for.
    migration_reason: Option<Reason>,
}

/// Returns this node's address with `port`. The supervisor has written the advertised address into the configuration.
pub(super) fn own_addr(config: &Config, port: u16) -> String {
    let server = &config.server;
    let host = server.advertise_addr.as_deref().unwrap_or(&server.listen_addr);
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

impl Cluster {
    pub(super) fn new(io: &Arc<Io>, name: String) -> Cluster {
        let config = &io.config;
        Cluster {
            io: io.clone(),
            peers: Peers::default(),
            obstacles: Obstacles::default(),
            reachability: Reachability::new(config),
            keys: Keys::default(),
            name,
            addr: own_addr(config, config.cluster.consensus_port),
            rest_addr: own_addr(config, config.server.rest_port),
            bootstrap: None,
            rejection: None,
            is_removed: false,
            recovered_without: None,
            metadata: None,
            members: Vec::new(),
            migration_reason: None,
        }
    }

    /// Starts bootstrap from this node's records, unless one of them is damaged.
    pub(super) fn start(&mut self, records: &[NodeRecord]) {
        if self.rejection.is_some() {
            return;
        }
        let (config, peers) = (&self.io.config, &self.peers);
        let (discovered, foreign) = self.reachability.discovered();
        match Bootstrap::new(config, &self.name, &self.addr, &self.rest_addr, records, Box::new(RandomId::generate)) {
            Ok(mut bootstrap) => {
                // gatewayd may have reported connections before the records arrived.
                for (addr, incarnation) in peers.connected() {
                    let hello = peers.get(addr).and_then(|peer| peer.hello.as_ref());
                    let cluster = hello.and_then(|hello| hello.identity.cluster);
                    bootstrap.connected(addr, incarnation, cluster);
                }
                bootstrap.set_discovered(discovered, foreign);
                self.bootstrap = Some(bootstrap);
                self.keys.load(records);
                self.update_roster();
            }
            Err(reason) => {
                tracing::error!(code = reason.code, "{}", reason.message);
                self.rejection = Some(reason);
            }
        }
    }

    pub(super) fn identity(&self) -> NodeIdentity {
        let bootstrap = self.bootstrap();
        NodeIdentity {
            name: bootstrap.map_or(self.name.as_str(), Bootstrap::name).to_owned(),
            id: self.my_id(),
            incarnation: bootstrap.map_or(RandomId(0), Bootstrap::incarnation),
            cluster: self.formed().map(|formed| formed.cluster),
            addr: self.addr.clone(),
            rest_addr: self.rest_addr.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
        }
    }

    pub(super) fn bootstrap(&self) -> Option<&Bootstrap> {
        self.bootstrap.as_ref()
    }

    pub(super) fn rejection(&self) -> Option<&Reason> {
        self.rejection.as_ref()
    }

    pub(super) fn formed(&self) -> Option<&InitialCluster> {
        self.bootstrap().and_then(Bootstrap::formed)
    }

    pub(super) fn my_id(&self) -> Option<NodeId> {
        self.bootstrap().and_then(Bootstrap::my_id)
    }

    pub(super) fn metadata(&self) -> Option<&Metadata> {
        self.metadata.as_ref()
    }

    /// Sets the metadata and returns whether it changed.
    pub(super) fn set_metadata(&mut self, metadata: Option<Metadata>) -> bool {
        let has_changed = metadata != self.metadata;
        if has_changed {
            let level = |metadata: &Option<Metadata>| metadata.as_ref().map_or(0, |it| it.cluster.level);
            if level(&self.metadata) < MIN_LEVEL && level(&metadata) >= MIN_LEVEL {
                self.io.migration_step("metadata");
            }
            if let (Some(bootstrap), Some(metadata)) = (&mut self.bootstrap, &metadata) {
                bootstrap.set_metadata(metadata.clone());
            }
            self.members = metadata.as_ref().map(Metadata::members).unwrap_or_default();
            self.metadata = metadata;
            self.update_roster();
        }
        has_changed
    }

    /// Returns the members in id order. The list is empty until the cluster is formed, and holds the initial members
    /// until this node has read the metadata.
    pub(super) fn members(&self) -> &[Member] {
        match self.formed() {
            Some(formed) if self.metadata.is_none() => &formed.members,
            Some(_) => &self.members,
            None => &[],
        }
    }

    /// Returns a reason not to serve keys if this node started as a single-node cluster and has since been configured
    /// for replication. Until the other nodes are added, a write would be stored on only one disk.
    pub(super) fn single_node_reason(&self) -> Option<Reason> {
        let config = &self.io.config;
        let replication_factor = config.cluster.replication_factor;
        let metadata = self.metadata.as_ref()?;
        let never_grew = metadata.cluster.next_node == NodeId(2);
        if !config.cluster.enabled || replication_factor < 2 || !never_grew {
            return None;
        }
        Some(Reason {
            code: "SINGLE_NODE_CLUSTER".into(),
            message: format!(
                "the data directory belongs to a single-node cluster, but cluster.replication_factor requires \
                 {replication_factor} replicas. To keep the data, start the other nodes and add each one from this \
                 node: maree-db-cli cluster add-node ADDR. Otherwise stop this node, empty its data directory, and \
                 start it again, so that the nodes form a new cluster together"
            ),
        })
    }

    /// Returns all members except this node.
    pub(super) fn others(&self) -> impl Iterator<Item = &Member> {
        let me = self.my_id();
        let members = self.members().iter();
        members.filter(move |member| Some(member.id) != me)
    }

    /// Returns this node's advertised address.
    pub(super) fn addr(&self) -> &str {
        &self.addr
    }

    /// Whether a node belongs to this cluster, according to the identity that it presents. A node without a member
    /// record is accepted: it may have been added while this node was offline, and this node can learn of it only from
    /// frames that it accepts (MEM-2).
    fn is_member(&self, node: &NodeIdentity) -> bool {
        let (Some(formed), Some(id)) = (self.formed(), node.id) else {
            return false;
        };
        let known = self.members().iter().find(|member| member.id == id);
        let removed = self.metadata.as_ref().is_some_and(|metadata| metadata.is_removed(id));
        let is_same = |known: &Member| known.info.incarnation == node.incarnation && known.info.name == node.name;
        planted!(StrangersRefused if known.is_none() => return false);
        node.cluster == Some(formed.cluster) && !removed && known.is_none_or(is_same)
    }

    /// Whether a member has reported that this node was removed.
    pub(super) fn is_removed(&self) -> bool {
        self.is_removed
    }

    /// Returns the addresses to which bootstrap maintains connections.
    fn bootstrap_targets(&self) -> BTreeSet<String> {
        let bootstrap = self.bootstrap();
        bootstrap.map_or_else(BTreeSet::new, Bootstrap::targets)
    }

    pub(super) fn recovered_without(&self) -> Option<&str> {
        self.recovered_without.as_deref()
    }

    /// Whether the metadata shows that this node is being removed.
    pub(super) fn is_leaving(&self) -> bool {
        let record = self.my_id().and_then(|me| self.metadata()?.nodes.get(&me));
        record.is_some_and(|record| record.state == NodeState::Leaving)
    }

    pub(super) fn name_of(&self, node: NodeId) -> String {
        let member = self.members().iter().find(|it| it.id == node);
        member.map_or_else(|| node.to_string(), |member| member.info.name.clone())
    }

    /// Returns how long to defer work on all partitions after a change, so that one pass covers many changes.
    pub(super) fn batch_ms(&self) -> u64 {
        let metadata = self.metadata();
        metadata.map_or(0, |metadata| metadata.partitions.len() as u64 / 10)
    }

    /// Builds this node's report for its peers. Returns `None` if its key is not durable yet.
    pub(super) fn report(&self) -> Option<NodeReport> {
        let bootstrap = self.bootstrap()?;
        let (public_key, first_level) = bootstrap.key()?;
        let metadata = self.metadata();
        let newest = metadata.and_then(|metadata| metadata.nodes.keys().next_back());
        Some(NodeReport {
            public_key,
            known_level: LEVEL,
            saved_level: bootstrap.saved_level(),
            first_level,
            newest_node: newest.copied(),
            free_bytes: self.io.storage_status_page.get(Gauge::FreeBytes),
            is_draining: self.io.is_draining(),
            is_bft: self.io.config.cluster.bft_mode,
            placement: NodePlacement {
                zone: self.io.config.cluster.zone.clone(),
                is_evacuating: self.io.is_evacuating(),
            },
            partitions_max: self.io.config.limits.partitions_max(),
            obstacles: self.obstacles.clone(),
            progress: None,
        })
    }

    /// Returns the online members that report obstacles, including this node.
    pub(super) fn all_obstacles(&self, now: u64) -> Vec<(NodeId, Obstacles)> {
        let reported = self.others().filter(|member| self.is_node_online(member.id, now)).filter_map(|member| {
            let peer = self.peers.get(&self.io.rpc.addresses().get(member.id)?)?;
            Some((member.id, &peer.report.as_ref()?.obstacles))
        });
        let all = self.my_id().map(|me| (me, &self.obstacles)).into_iter().chain(reported);
        all.filter(|(_, it)| **it != Obstacles::default()).map(|(node, it)| (node, it.clone())).collect()
    }

    /// Updates the addresses of the discovered nodes.
    pub(super) fn nodes_discovered(&mut self, addrs: Vec<String>, foreign: Vec<String>) {
        if let Some(bootstrap) = &mut self.bootstrap {
            bootstrap.set_discovered(&addrs, &foreign);
        }
        self.reachability.set_discovered(addrs, foreign);
    }

    pub(super) fn tick_bootstrap(&mut self, now: u64) {
        if let Some(bootstrap) = &mut self.bootstrap {
            let actions = bootstrap.tick(now);
            self.execute_actions(actions);
        }
    }

    /// Handles a member's notice that this node was removed. The replicas stop once the notice is durable.
    pub(super) fn removal_reported(&mut self, cluster: RandomId) {
        let formed = self.formed().map(|formed| formed.cluster);
        if formed == Some(cluster) && !std::mem::replace(&mut self.is_removed, true) {
            let value = encode(&cluster).into();
            let record = NodeRecord { name: REMOVED.into(), value };
            self.io.save_record(record);
        }
    }

    /// REC-1: records that the cluster was recovered without this node, which then stops serving, even after a restart.
    fn cluster_was_recovered(&mut self, by: &str) {
        tracing::warn!(by, "the cluster was recovered without this node, which no longer serves requests");
        self.recovered_without = Some(by.to_owned());
        if let Some(formed) = self.formed() {
            let value = encode(&(formed.cluster, by)).into();
            let name = RECOVERED_WITHOUT.into();
            self.io.save_record(NodeRecord { name, value });
        }
    }

    /// Stops this node from participating because the named record is unreadable.
    pub(super) fn record_damaged(&mut self, name: &str) {
        self.rejection = Some(record_damaged(name));
    }

    /// Stores the members' REST addresses.
    pub(super) fn save_members(&self) {
        let members = self.members().iter();
        let addrs: Vec<&str> = members.map(|member| member.info.rest_addr.as_str()).collect();
        let value = encode(&addrs).into();
        let name = MEMBERS.into();
        self.io.save_record(NodeRecord { name, value });
    }

    /// Stops participating in the cluster after a removal. Returns `false` if this node has no cluster.
    pub(super) fn leave(&mut self) -> bool {
        let Some(formed) = self.formed() else {
            return false;
        };
        let reason = removed(formed.cluster, &self.identity().name, self.io.config.cluster.bft_mode);
        tracing::warn!(code = reason.code, "{}", reason.message);
        self.rejection = Some(reason);
        self.bootstrap = None;
        true
    }

    pub(super) fn record_saved(&mut self, name: &str) {
        if let Some(bootstrap) = &mut self.bootstrap {
            let was_waiting = bootstrap.awaits_migration();
            let actions = bootstrap.saved(name);
            if was_waiting && !bootstrap.awaits_migration() {
                self.io.migration_step("saved");
            }
            self.execute_actions(actions);
            self.update_roster();
        }
    }

    /// Handles a bootstrap message. `is_member` is true if the sender is a member.
    pub(super) fn bootstrap_message(&mut self, from: &NodeIdentity, is_member: bool, message: Message, now: u64) {
        // SEC-4: a removal is persisted, so it is not accepted from a node without a local member record.
        let is_known = !self.authenticates_peers() || self.others().any(|member| Some(member.id) == from.id);
        if let (Message::Removed(cluster), true) = (&message, is_member && is_known) {
            return self.removal_reported(*cluster);
        }
        if let Some(bootstrap) = &mut self.bootstrap {
            let mut actions = bootstrap.message(&from.addr, from.incarnation, message, now);
            // SEC-21: the message names no node, so a removed one must not be able to direct it at a member.
            actions.retain(|action| {
                planted!(RemovalMisdirected => return true);
                !matches!(action, Action::Send(to, Message::Removed(_)) if !self.peers.is_connected_to(to, from.incarnation))
            });
            self.execute_actions(actions);
        }
    }

    pub(super) fn save_in_bootstrap(&mut self, save: impl FnOnce(&mut Bootstrap) -> Option<Action>) {
        let action = self.bootstrap.as_mut().and_then(save);
        self.execute_actions(action.into_iter().collect());
    }

    /// MEM-6: records the next format level in the data directory before any log uses it.
    pub(super) fn save_level(&mut self) {
        let Some(level) = self.metadata().filter(|_| !self.awaits_migration()).map(|it| it.cluster.next_level) else {
            return;
        };
        self.save_in_bootstrap(|bootstrap| bootstrap.save_level(level));
    }

    /// Wraps a bootstrap message in the frame for this node's consensus mode.
    pub(super) fn bootstrap_frame(&self, message: &Message) -> Frame {
        match self.io.config.cluster.bft_mode {
            true => Frame::BftBootstrap(encode(message).into()),
            false => Frame::Bootstrap(encode(message).into()),
        }
    }

    /// Handles a bootstrap message from a node in the other consensus mode.
    pub(super) fn other_mode_message_received(&mut self, from: &NodeIdentity, now: u64) {
        if let Some(bootstrap) = &mut self.bootstrap {
            bootstrap.set_rejection(modes_differ(from, self.io.config.cluster.bft_mode), now);
            // A hello in this mode shows the sender the mismatch. The sender has no cluster, so it does not reply.
            if bootstrap.formed().is_some() && from.cluster.is_none() {
                let hello = Action::Send(from.addr.clone(), bootstrap.hello());
                self.execute_actions(vec![hello]);
            }
        }
    }

    fn execute_actions(&self, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Send(addr, message) => self.io.rpc.send(&addr, &self.bootstrap_frame(&message)),
                Action::Save(record) => self.io.save_record(record),
            }
        }
    }
}
