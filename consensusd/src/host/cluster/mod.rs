//! This node's cluster state: bootstrap until the cluster is formed, and its membership afterwards.

pub(super) mod reachability;

use crate::bootstrap::{
    Action, Bootstrap, MEMBERS, Message, RECOVERED_WITHOUT, REMOVED, modes_differ, record_damaged, removed,
};
use crate::host::Host;
use crate::host::events::Event;
use crate::members::{InitialCluster, Member, Metadata};
use crate::rpc::frame::Frame;
use crate::rpc::peers::Peers;
use mareedb_config::Config;
use mareedb_ipc::Gauge;
use mareedb_ipc::wire::stable::hello::{NodeIdentity, Reason};
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::storage::ToStorage;
use mareedb_ipc::wire::{NodeId, RandomId, encode};
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::BTreeSet;

pub(super) struct Cluster {
    name: String,
    addr: String,
    rest_addr: String,
    /// The bootstrap state. Absent until storaged has reported this node's records, and when `rejection` is set.
    bootstrap: Option<Bootstrap>,
    /// The reason why this node's own records prevent it from participating in a cluster.
    rejection: Option<Reason>,
    /// Whether a member has reported that this node was removed.
    is_removed: bool,
    /// The metadata as last read, or `None` if it has not been read or does not exist yet.
    metadata: Option<Metadata>,
    /// The members listed in the metadata. Without metadata, the initial members are used instead.
    members: Vec<Member>,
}

/// Returns this node's address with `port`. The supervisor has written the advertised address into the configuration.
pub(super) fn own_addr(config: &Config, port: u16) -> String {
    let server = &config.server;
    let host = server.advertise_addr.as_deref().unwrap_or(&server.listen_addr);
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

impl Cluster {
    pub(super) fn new(config: &Config, name: String) -> Cluster {
        Cluster {
            name,
            addr: own_addr(config, config.cluster.consensus_port),
            rest_addr: own_addr(config, config.server.rest_port),
            bootstrap: None,
            rejection: None,
            is_removed: false,
            metadata: None,
            members: Vec::new(),
        }
    }

    fn start(
        &mut self,
        config: &Config,
        records: &[NodeRecord],
        peers: &Peers,
        (discovered, foreign): (&[String], &[String]),
    ) {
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
            if let (Some(bootstrap), Some(metadata)) = (&mut self.bootstrap, &metadata) {
                bootstrap.set_metadata(metadata.clone());
            }
            self.members = metadata.as_ref().map(Metadata::members).unwrap_or_default();
            self.metadata = metadata;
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
    pub(super) fn single_node_reason(&self, config: &Config) -> Option<Reason> {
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
    pub(super) fn is_member(&self, node: &NodeIdentity) -> bool {
        let (Some(formed), Some(id)) = (self.formed(), node.id) else {
            return false;
        };
        let known = self.members().iter().find(|member| member.id == id);
        let removed = self.metadata.as_ref().is_some_and(|metadata| metadata.is_removed(id));
        let is_same = |known: &Member| known.info.incarnation == node.incarnation && known.info.name == node.name;
        let is_accepted = match known {
            Some(known) => is_same(known),
            None => !failpoint(Failpoint::StrangersRefused),
        };
        node.cluster == Some(formed.cluster) && !removed && is_accepted
    }

    /// Whether a member has reported that this node was removed.
    pub(super) fn is_removed(&self) -> bool {
        self.is_removed
    }

    /// Returns the addresses to which bootstrap maintains connections.
    pub(super) fn bootstrap_targets(&self) -> BTreeSet<String> {
        let bootstrap = self.bootstrap();
        bootstrap.map_or_else(BTreeSet::new, Bootstrap::targets)
    }

    pub(super) fn connected(&mut self, addr: &str, identity: &NodeIdentity) {
        if let Some(bootstrap) = &mut self.bootstrap {
            bootstrap.connected(addr, identity.incarnation, identity.cluster);
        }
    }
}

impl Host {
    pub(super) fn start_bootstrap(&mut self, records: &[NodeRecord]) {
        let discovered = self.reachability.discovered();
        if self.cluster.rejection.is_none() {
            self.cluster.start(&self.config, records, &self.peers, discovered);
        }
        self.status_page.set(Gauge::Ready, 1);
        // Start the existing replicas in this loop iteration.
        self.maintenance.expire();
        self.ping();
    }

    /// Updates the addresses of the discovered nodes.
    pub(super) fn nodes_discovered(&mut self, addrs: Vec<String>, foreign: Vec<String>) {
        if let Some(bootstrap) = &mut self.cluster.bootstrap {
            bootstrap.set_discovered(&addrs, &foreign);
        }
        self.reachability.set_discovered(addrs, foreign);
        self.maintenance.expire();
    }

    pub(super) fn tick_bootstrap(&mut self, now: u64) {
        if let Some(bootstrap) = &mut self.cluster.bootstrap {
            let actions = bootstrap.tick(now);
            self.execute_actions(actions);
        }
    }

    /// Handles a member's notice that this node was removed. The replicas stop once the notice is durable.
    pub(super) fn removal_reported(&mut self, cluster: RandomId) {
        let formed = self.cluster.formed().map(|formed| formed.cluster);
        if formed == Some(cluster) && !std::mem::replace(&mut self.cluster.is_removed, true) {
            let value = encode(&cluster).into();
            let record = NodeRecord { name: REMOVED.into(), value };
            self.execute_actions(vec![Action::Save(record)]);
        }
    }

    /// REC-1: records that the cluster was recovered without this node, which then stops serving, even after a restart.
    pub(super) fn cluster_was_recovered(&self, by: &str) {
        if let Some(formed) = self.cluster.formed() {
            let value = encode(&(formed.cluster, by)).into();
            let name = RECOVERED_WITHOUT.into();
            self.execute_actions(vec![Action::Save(NodeRecord { name, value })]);
        }
    }

    /// Stops this node from participating because the named record is unreadable.
    pub(super) fn record_damaged(&mut self, name: &str) {
        self.cluster.rejection = Some(record_damaged(name));
    }

    /// Stores the members' REST addresses.
    pub(super) fn save_members(&self) {
        let members = self.cluster.members().iter();
        let addrs: Vec<&str> = members.map(|member| member.info.rest_addr.as_str()).collect();
        let value = encode(&addrs).into();
        let name = MEMBERS.into();
        self.execute_actions(vec![Action::Save(NodeRecord { name, value })]);
    }

    /// Stops participating in the cluster.
    fn leave_cluster(&mut self) {
        let Some(formed) = self.cluster.formed() else {
            return;
        };
        let reason = removed(formed.cluster, &self.cluster.identity().name, self.bft.is_some());
        tracing::warn!(code = reason.code, "{}", reason.message);
        self.cluster.rejection = Some(reason);
        self.cluster.bootstrap = None;
        self.groups.shut_down_all();
        self.stop_validator();
    }

    pub(super) fn record_saved(&mut self, name: &str) {
        if name == REMOVED {
            self.leave_cluster();
        }
        self.bft_record_saved(name);
        if let Some(bootstrap) = &mut self.cluster.bootstrap {
            let actions = bootstrap.saved(name);
            self.execute_actions(actions);
        }
        // A format level takes effect once all nodes have reported saving it.
        self.announcer.ping_now();
        self.maintenance.expire();
    }

    /// Handles a bootstrap message. `is_member` is true if the sender is a member.
    pub(super) fn bootstrap_message(&mut self, from: &NodeIdentity, is_member: bool, message: Message, now: u64) {
        // SEC-4: a removal is persisted, so it is not accepted from a node without a local member record.
        let is_known = !self.requires_tls() || self.cluster.others().any(|member| Some(member.id) == from.id);
        if let (Message::Removed(cluster), true) = (&message, is_member && is_known) {
            return self.removal_reported(*cluster);
        }
        if let Some(bootstrap) = &mut self.cluster.bootstrap {
            let actions = bootstrap.message(&from.addr, from.incarnation, message, now);
            self.execute_actions(actions);
        }
    }

    /// Completes a recovery once all groups have their new membership.
    pub(super) fn finish_recovery(&mut self) {
        if self.groups.are_complete() {
            self.save_in_bootstrap(|bootstrap| bootstrap.recovery_done().map(Action::Save));
        }
    }

    pub(super) fn save_in_bootstrap(&mut self, save: impl FnOnce(&mut Bootstrap) -> Option<Action>) {
        let action = self.cluster.bootstrap.as_mut().and_then(save);
        self.execute_actions(action.into_iter().collect());
    }

    /// Wraps a bootstrap message in the frame for this node's consensus mode.
    pub(super) fn bootstrap_frame(&self, message: &Message) -> Frame {
        match self.bft {
            Some(_) => Frame::BftBootstrap(encode(message).into()),
            None => Frame::Bootstrap(encode(message).into()),
        }
    }

    /// Handles a bootstrap message from a node in the other consensus mode.
    pub(super) fn other_mode_message_received(&mut self, from: &NodeIdentity, now: u64) {
        if let Some(bootstrap) = &mut self.cluster.bootstrap {
            bootstrap.set_rejection(modes_differ(from, self.bft.is_some()), now);
            // A hello in this mode shows the sender the mismatch. The sender has no cluster, so it does not reply.
            if bootstrap.formed().is_some() && from.cluster.is_none() {
                let hello = Action::Send(from.addr.clone(), bootstrap.hello());
                self.execute_actions(vec![hello]);
            }
        }
    }

    /// Saves a node record, and calls [`Host::record_saved`] once it is durable.
    pub(super) fn save_record(&self, record: NodeRecord) {
        self.execute_actions(vec![Action::Save(record)]);
    }

    fn execute_actions(&self, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Send(addr, message) => {
                    let hello = self.peers.get(&addr).and_then(|peer| peer.hello.as_ref());
                    if message.is_legacy() || hello.is_some_and(|hello| hello.has_release(0, 2)) {
                        self.rpc.send(&addr, &self.bootstrap_frame(&message));
                    }
                }
                Action::Save(record) => {
                    let link = self.link.clone();
                    self.events.spawn(async move {
                        let name = record.name.clone();
                        link.send_durably(&ToStorage::SaveNodeRecord { record }).await;
                        Event::RecordSaved(name)
                    });
                }
            }
        }
    }
}
