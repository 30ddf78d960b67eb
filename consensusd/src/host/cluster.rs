//! This node's cluster state: bootstrap until the cluster is formed, and its membership afterwards.

use super::Host;
use super::events::Event;
use crate::bootstrap::{
    Action, Bootstrap, MEMBERS, Message, RECOVERED_WITHOUT, REMOVED, modes_differ, record_damaged, removed,
};
use crate::members::{InitialCluster, Member, Rows};
use crate::rpc::frame::Frame;
use crate::rpc::peers::Peers;
use mareedb_config::Config;
use mareedb_ipc::Gauge;
use mareedb_ipc::wire::lasting::hello::{NodeIdentity, Reason};
use mareedb_ipc::wire::lasting::log::NodeRecord;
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
    refused: Option<Reason>,
    /// Whether a member has reported that this node was removed.
    is_removed: bool,
    /// The metadata as last read, or `None` if it has not been read or does not exist yet.
    rows: Option<Rows>,
    /// The members listed in the metadata. Without metadata, the initial members are used instead.
    members: Vec<Member>,
}

/// Returns this node's address with `port`. The supervisor has written the advertised address into the configuration.
fn own_addr(config: &Config, port: u16) -> String {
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
            refused: None,
            is_removed: false,
            rows: None,
            members: Vec::new(),
        }
    }

    fn start(
        &mut self,
        config: &Config,
        records: &[NodeRecord],
        peers: &Peers,
        (found, elsewhere): (&[String], &[String]),
    ) {
        match Bootstrap::new(config, &self.name, &self.addr, &self.rest_addr, records, Box::new(RandomId::draw)) {
            Ok(mut bootstrap) => {
                // gatewayd may have reported connections before the records arrived.
                for (addr, incarnation) in peers.connected() {
                    let hello = peers.get(addr).and_then(|peer| peer.hello.as_ref());
                    let cluster = hello.and_then(|hello| hello.identity.cluster);
                    bootstrap.connected(addr, incarnation, cluster);
                }
                bootstrap.set_found(found, elsewhere);
                self.bootstrap = Some(bootstrap);
            }
            Err(reason) => {
                tracing::error!(code = reason.code, "{}", reason.message);
                self.refused = Some(reason);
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

    pub(super) fn refused(&self) -> Option<&Reason> {
        self.refused.as_ref()
    }

    pub(super) fn formed(&self) -> Option<&InitialCluster> {
        self.bootstrap().and_then(Bootstrap::formed)
    }

    pub(super) fn my_id(&self) -> Option<NodeId> {
        self.bootstrap().and_then(Bootstrap::my_id)
    }

    pub(super) fn rows(&self) -> Option<&Rows> {
        self.rows.as_ref()
    }

    /// Sets the metadata and returns whether it changed.
    pub(super) fn set_rows(&mut self, rows: Option<Rows>) -> bool {
        let has_changed = rows != self.rows;
        if has_changed {
            if let (Some(bootstrap), Some(rows)) = (&mut self.bootstrap, &rows) {
                bootstrap.set_rows(rows.clone());
            }
            self.members = rows.as_ref().map(Rows::members).unwrap_or_default();
            self.rows = rows;
        }
        has_changed
    }

    /// Returns the members in id order. The list is empty until the cluster is formed, and holds the initial members
    /// until this node has read the metadata.
    pub(super) fn members(&self) -> &[Member] {
        match self.formed() {
            Some(formed) if self.rows.is_none() => &formed.members,
            Some(_) => &self.members,
            None => &[],
        }
    }

    /// Returns a reason not to serve keys if this node started as a single-node cluster and has since been configured
    /// for replication. Until the other nodes are added, a write would be stored on only one disk.
    pub(super) fn why_alone(&self, config: &Config) -> Option<Reason> {
        let copies = config.cluster.replication_factor;
        let rows = self.rows.as_ref()?;
        let never_grew = rows.cluster.next_node == NodeId(2);
        if !config.cluster.enabled || copies < 2 || !never_grew {
            return None;
        }
        Some(Reason {
            code: "SINGLE_NODE_CLUSTER".into(),
            message: format!(
                "the data directory belongs to a single-node cluster, but cluster.replication_factor requires {copies} replicas. To keep the data, start the other nodes and add each one from this node: maree-db-cli cluster add-node ADDR. Otherwise stop this node, empty its data directory, and start it again, so that the nodes form a new cluster together"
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
        let removed = self.rows.as_ref().is_some_and(|rows| rows.is_removed(id));
        let is_same = |known: &Member| known.facts.incarnation == node.incarnation && known.facts.name == node.name;
        let counts = match known {
            Some(known) => is_same(known),
            None => !failpoint(Failpoint::StrangersRefused),
        };
        node.cluster == Some(formed.cluster) && !removed && counts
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
        let found = self.reach.found();
        if self.cluster.refused.is_none() {
            self.cluster.start(&self.config, records, &self.peers, found);
        }
        self.board.set(Gauge::Ready, 1);
        // Start the existing replicas in this loop iteration.
        self.maintenance.expire();
        self.ping();
    }

    /// Updates the addresses of the discovered nodes.
    pub(super) fn nodes_found(&mut self, addrs: Vec<String>, elsewhere: Vec<String>) {
        if let Some(bootstrap) = &mut self.cluster.bootstrap {
            bootstrap.set_found(&addrs, &elsewhere);
        }
        self.reach.set_found(addrs, elsewhere);
        self.maintenance.expire();
    }

    pub(super) fn tick_bootstrap(&mut self, now: u64) {
        if let Some(bootstrap) = &mut self.cluster.bootstrap {
            let actions = bootstrap.tick(now);
            self.carry_out(actions);
        }
    }

    /// Handles a member's notice that this node was removed. The replicas stop once the notice is durable.
    pub(super) fn told_of_removal(&mut self, cluster: RandomId) {
        let formed = self.cluster.formed().map(|formed| formed.cluster);
        if formed == Some(cluster) && !std::mem::replace(&mut self.cluster.is_removed, true) {
            let value = encode(&cluster).into();
            let record = NodeRecord { name: REMOVED.into(), value };
            self.carry_out(vec![Action::Save(record)]);
        }
    }

    /// REC-1: records that the cluster was recovered without this node, which then stops serving, even after a restart.
    pub(super) fn cluster_was_recovered(&self, by: &str) {
        if let Some(formed) = self.cluster.formed() {
            let value = encode(&(formed.cluster, by)).into();
            let name = RECOVERED_WITHOUT.into();
            self.carry_out(vec![Action::Save(NodeRecord { name, value })]);
        }
    }

    /// Stops this node from participating because the named record is unreadable.
    pub(super) fn record_damaged(&mut self, name: &str) {
        self.cluster.refused = Some(record_damaged(name));
    }

    /// Stores the members' REST addresses.
    pub(super) fn save_members(&self) {
        let members = self.cluster.members().iter();
        let addrs: Vec<&str> = members.map(|member| member.facts.rest_addr.as_str()).collect();
        let value = encode(&addrs).into();
        let name = MEMBERS.into();
        self.carry_out(vec![Action::Save(NodeRecord { name, value })]);
    }

    /// Stops participating in the cluster.
    fn leave_cluster(&mut self) {
        let Some(formed) = self.cluster.formed() else {
            return;
        };
        let reason = removed(formed.cluster, &self.cluster.identity().name, self.bft.is_some());
        tracing::warn!(code = reason.code, "{}", reason.message);
        self.cluster.refused = Some(reason);
        self.cluster.bootstrap = None;
        self.groups.end_all();
        self.end_validator();
    }

    pub(super) fn record_saved(&mut self, name: &str) {
        if name == REMOVED {
            self.leave_cluster();
        }
        self.bft_record_saved(name);
        if let Some(bootstrap) = &mut self.cluster.bootstrap {
            let actions = bootstrap.saved(name);
            self.carry_out(actions);
        }
        // A format level takes effect once all nodes have reported saving it.
        self.announcer.ping_at_once();
        self.maintenance.expire();
    }

    /// Handles a bootstrap message. `is_member` is true if the sender is a member.
    pub(super) fn bootstrap_message(&mut self, from: &NodeIdentity, is_member: bool, message: Message, now: u64) {
        // SEC-4: a removal is persisted, so it is not accepted from a node without a local member record.
        let is_known = !self.requires_tls() || self.cluster.others().any(|member| Some(member.id) == from.id);
        if let (Message::Removed(cluster), true) = (&message, is_member && is_known) {
            return self.told_of_removal(*cluster);
        }
        if let Some(bootstrap) = &mut self.cluster.bootstrap {
            let actions = bootstrap.message(&from.addr, from.incarnation, message, now);
            self.carry_out(actions);
        }
    }

    /// Completes a recovery once all groups have their new membership.
    pub(super) fn end_recovery(&mut self) {
        if self.groups.are_complete() {
            self.save_in_bootstrap(|bootstrap| bootstrap.recovery_done().map(Action::Save));
        }
    }

    pub(super) fn save_in_bootstrap(&mut self, save: impl FnOnce(&mut Bootstrap) -> Option<Action>) {
        let action = self.cluster.bootstrap.as_mut().and_then(save);
        self.carry_out(action.into_iter().collect());
    }

    /// Wraps a bootstrap message in the frame for this node's consensus mode.
    pub(super) fn bootstrap_frame(&self, message: &Message) -> Frame {
        match self.bft {
            Some(_) => Frame::BftBootstrap(encode(message).into()),
            None => Frame::Bootstrap(encode(message).into()),
        }
    }

    /// Handles a bootstrap message from a node in the other consensus mode.
    pub(super) fn other_mode_heard(&mut self, from: &NodeIdentity, now: u64) {
        if let Some(bootstrap) = &mut self.cluster.bootstrap {
            bootstrap.refuse(modes_differ(from, self.bft.is_some()), now);
            // A hello in this mode shows the sender the mismatch. The sender has no cluster, so it does not reply.
            if bootstrap.formed().is_some() && from.cluster.is_none() {
                let hello = Action::Send(from.addr.clone(), bootstrap.hello());
                self.carry_out(vec![hello]);
            }
        }
    }

    /// Saves a node record, and calls [`Host::record_saved`] once it is durable.
    pub(super) fn save_record(&self, record: NodeRecord) {
        self.carry_out(vec![Action::Save(record)]);
    }

    fn carry_out(&self, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Send(addr, message) => {
                    let hello = self.peers.get(&addr).and_then(|peer| peer.hello.as_ref());
                    if message.is_old() || hello.is_some_and(|hello| hello.has_release(0, 2)) {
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
