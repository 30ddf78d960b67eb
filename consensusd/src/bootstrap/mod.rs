//! Bootstrap: the state machine by which nodes find each other and form a cluster. It performs no I/O.
//!
//! Nodes exchange hellos that list the nodes they have met. Once all nodes in every node's `peers` setting have met
//! each other, and there are at least `replication_factor` of them, the node with the smallest name proposes a cluster.
//! Each member persists its acceptance before responding, and the cluster is formed when *all* members have accepted. A
//! member abandons an accepted cluster only if it can no longer form, so no two clusters share a member (FORM-1, ADR
//! 27). Every step is retried until it gets a response, and resumes from the stored records after a crash.

mod accept;
mod discovery;
mod hello;
mod key;
mod listed;
mod mode;
mod records;
pub mod recovery;

pub use key::{KEY, NodeKey, ROSTER, decode_identity, encode_identity};
pub use mode::{BFT_MODE, modes_differ};
pub use records::{
    ACCEPTED, IDENTITY, Identity, MEMBERS, PARTITIONS, RECOVERED_WITHOUT, REJECTED, REMOVED, permanent_name,
    record_damaged, recovered_without, removed,
};

use crate::members::{InitialCluster, Member, Metadata, NodeInfo, incarnation_of};
use crate::rpc::peers::PEERS_MAX;
use discovery::Discovery;
use mareedb_config::Config;
use mareedb_ipc::wire::keyring::LinkKey;
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::hello::Reason;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::{NodeId, RandomId, decode};
use recovery::Recovery;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Age of its last hello beyond which a node no longer counts as met.
pub const SILENCE_MS: u64 = 2_000;

/// A bootstrap message between two nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Introduces the sender and lists the nodes that it has met.
    Hello {
        /// The sender.
        info: NodeInfo,
        /// Incarnations that sent a hello recently and are reachable at their advertised addresses, including the
        /// sender's.
        met: BTreeSet<RandomId>,
        /// The sender's `cluster.peers` and the addresses that it has discovered.
        peers: Vec<String>,
        /// The sender's cluster, if it has one.
        cluster: Option<RandomId>,
        /// Smallest number of members that the sender accepts.
        min_members: u32,
    },
    /// Asks the receiver to accept this cluster, which the sender has accepted.
    Propose(InitialCluster),
    /// The sender has durably accepted this cluster.
    Accepted(RandomId),
    /// All members have accepted this cluster.
    Formed(InitialCluster),
    /// The receiver cannot participate, for the given reason.
    Refuse(Reason),
    /// The sender will never accept this cluster, so it cannot form.
    Rejected(RandomId),
    /// The receiver was added to the sender's cluster.
    Join {
        /// The members, with the receiver last.
        cluster: InitialCluster,
        /// The cluster's format level.
        level: u32,
    },
    /// The receiver was removed from this cluster.
    Removed(RandomId),
}

/// An action for the caller to execute. Actions must be executed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Make this record durable, then call [`Bootstrap::saved`] before anything else is done.
    Save(NodeRecord),
    /// Send a message to this address.
    Send(String, Message),
}

/// The bootstrap state machine of one node.
pub struct Bootstrap {
    me: NodeInfo,
    /// The addresses in `cluster.peers` and the discovered ones.
    peers: Vec<String>,
    /// Present if `cluster.auto_discover` is enabled.
    discovery: Option<Discovery>,
    min_members: u32,
    is_bft: bool,
    /// The mode record, if it still has to be written.
    mode_record: Option<NodeRecord>,
    /// Whether this is a single-node cluster, which ignores other nodes until it is formed.
    is_single_node: bool,
    identity: Identity,
    /// The cluster's format level, as recorded in the data directory.
    level: u32,
    key: NodeKey,
    /// The signing key derived from `key`.
    signing_key: std::sync::Arc<ed25519_dalek::SigningKey>,
    link_key: LinkKey,
    recovery: Option<Recovery>,
    /// The cluster metadata, once this node has read it.
    metadata: Option<Metadata>,
    accepted: Option<InitialCluster>,
    /// Clusters that cannot form because this node or another member has rejected them.
    rejected: BTreeSet<RandomId>,
    hellos: BTreeMap<String, LastHello>,
    /// The node that responded at each dialled address. An address in `peers` may differ from the advertised one.
    dialled: BTreeMap<String, DialledNode>,
    /// Members that have accepted the same cluster as this node.
    acceptances: BTreeSet<RandomId>,
    rejection: Option<(Reason, u64)>,
    addr_conflict: Option<(String, u64)>,
    warned_of_hello_limit: bool,
    /// Records that are being written, by name.
    pending: BTreeMap<String, Pending>,
    random_id: Box<dyn FnMut() -> RandomId + Send>,
}

struct DialledNode {
    incarnation: RandomId,
    cluster: Option<RandomId>,
}

/// See [`Message::Hello`].
struct LastHello {
    info: NodeInfo,
    met: BTreeSet<RandomId>,
    peers: Vec<String>,
    cluster: Option<RandomId>,
    min_members: u32,
    at: u64,
    /// The node that previously advertised the same address.
    previous: Option<RandomId>,
}

enum Pending {
    /// The record has yet to be written for the first time. It must be written only once, because the completion of a
    /// second write would be mistaken for that of a later update.
    Unwritten,
    /// The initial identity is being written.
    Identity,
    /// The identity is being written with the formed cluster.
    Formed,
    /// The identity is being written with a new format level.
    Level { before: u32 },
    /// The key is being written.
    Key,
    /// An acceptance is being written, and will then be reported to this address.
    Acceptance { respond_to: Option<String> },
    /// A rejection is being written, and will then be reported to this address.
    Rejection { cluster: RandomId, respond_to: String },
}

impl Bootstrap {
    /// Restores the state machine from the node's records. `name` is the configured name or the host name. A stored
    /// name takes precedence over the host name.
    ///
    /// # Errors
    /// Returns an error if a record cannot be read, or if the data directory belongs to a node with a different name.
    /// The name may change until the node has accepted a cluster.
    pub fn new(
        config: &Config,
        name: &str,
        addr: &str,
        rest_addr: &str,
        records: &[NodeRecord],
        mut random_id: Box<dyn FnMut() -> RandomId + Send>,
    ) -> Result<Bootstrap, Reason> {
        let record = |wanted: &str| records.iter().find(|record| record.name == wanted);
        let damaged = record_damaged;
        let accepted: Option<InitialCluster> = match record(ACCEPTED) {
            Some(record) => Some(decode(&record.value).map_err(|_| damaged(ACCEPTED))?),
            None => None,
        };
        let rejected: BTreeSet<RandomId> = match record(REJECTED) {
            Some(record) => decode(&record.value).map_err(|_| damaged(REJECTED))?,
            None => BTreeSet::new(),
        };
        let mut level = 0;
        let key = match record(KEY) {
            Some(record) => Some(decode(&record.value).map_err(|_| damaged(KEY))?),
            None => None,
        };
        let is_new = record(IDENTITY).is_none();
        let (mut identity, mut unwritten) = match record(IDENTITY) {
            Some(record) => {
                let (mut identity, saved_level) = decode_identity(&record.value).map_err(|_| damaged(IDENTITY))?;
                level = saved_level;
                let settled = permanent_name(records).is_some();
                // A recreated container has a new host name.
                let keeps_stored_name = settled && config.cluster.node_id.is_none();
                let renamed = identity.name != name && !keeps_stored_name;
                if renamed && settled {
                    return Err(Reason {
                        code: "NAME_CHANGED".into(),
                        message: format!(
                            "the data directory belongs to node '{}', but this node is configured as '{name}': set \
                             cluster.node_id = \"{}\", or set server.data_dir to the directory of '{name}'",
                            identity.name, identity.name
                        ),
                    });
                }
                if renamed {
                    name.clone_into(&mut identity.name);
                }
                (identity, renamed)
            }
            None => (Identity { incarnation: random_id(), name: name.to_owned(), formed: None }, true),
        };
        if let Some(record) = record(REMOVED) {
            let cluster = decode(&record.value).map_err(|_| damaged(REMOVED))?;
            return Err(removed(cluster, &identity.name, config.cluster.bft_mode));
        }
        let recovery = Recovery::from_records(records, &identity).filter(|_| !config.cluster.bft_mode);
        if let Some(recovery) = &recovery {
            unwritten |= recovery.start(&mut identity);
        }
        if let Some(record) = record(RECOVERED_WITHOUT) {
            let (cluster, by): (RandomId, String) = decode(&record.value).map_err(|_| damaged(RECOVERED_WITHOUT))?;
            // REC-1: the lost members could still form a majority of the old cluster.
            if identity.formed.as_ref().map(|formed| formed.cluster) == Some(cluster) {
                return Err(recovered_without(&by));
            }
        }
        // Every cluster has at least its founder, so an empty member list means corruption.
        let empty = |proposal: &InitialCluster| proposal.members.is_empty();
        if identity.formed.as_ref().is_some_and(empty) {
            return Err(damaged(IDENTITY));
        }
        if accepted.as_ref().is_some_and(empty) {
            return Err(damaged(ACCEPTED));
        }
        let mut key = key.unwrap_or_else(|| NodeKey::generate(if is_new { LEVEL } else { 0 }, &mut random_id));
        let is_bft = config.cluster.bft_mode;
        let is_settled = accepted.is_some() || identity.formed.is_some();
        let mode_record = mode::check(records, is_bft, is_settled)?;
        let mut has_new_key = record(KEY).is_none();
        if !is_settled {
            // A directory that an earlier release has only created is as good as new.
            has_new_key |= std::mem::replace(&mut key.first_level, LEVEL) != LEVEL;
            let own = incarnation_of(key.signing_key().verifying_key().as_bytes());
            unwritten |= std::mem::replace(&mut identity.incarnation, own) != own;
        }
        let me = NodeInfo {
            name: identity.name.clone(),
            incarnation: identity.incarnation,
            addr: addr.to_owned(),
            rest_addr: rest_addr.to_owned(),
        };
        let is_single_node = !config.cluster.enabled;
        let discovers = config.cluster.auto_discover && !is_single_node;
        let mut bootstrap = Bootstrap {
            peers: if is_single_node { Vec::new() } else { config.cluster.peers.clone() },
            discovery: discovers.then(|| Discovery::new(&config.cluster, records)),
            min_members: mode::members_min(&config.cluster),
            is_bft,
            mode_record,
            is_single_node,
            me,
            identity,
            level,
            signing_key: key.signing_key(),
            link_key: key.link_key(),
            key,
            recovery,
            metadata: None,
            accepted,
            rejected,
            hellos: BTreeMap::new(),
            dialled: BTreeMap::new(),
            acceptances: BTreeSet::new(),
            rejection: None,
            addr_conflict: None,
            warned_of_hello_limit: false,
            pending: BTreeMap::new(),
            random_id,
        };
        if has_new_key {
            bootstrap.pending.insert(KEY.into(), Pending::Unwritten);
        }
        if unwritten {
            bootstrap.pending.insert(IDENTITY.into(), Pending::Unwritten);
        }
        Ok(bootstrap)
    }

    /// Returns the members in the metadata, or else the initial members. Empty until the cluster is formed.
    fn members(&self) -> Vec<Member> {
        match (&self.metadata, &self.identity.formed) {
            (Some(metadata), _) => metadata.members(),
            (None, Some(formed)) => formed.members.clone(),
            (None, None) => Vec::new(),
        }
    }

    /// Sets the cluster metadata.
    pub fn set_metadata(&mut self, metadata: Metadata) {
        self.metadata = Some(metadata);
    }

    /// Id of this node's data directory.
    pub fn incarnation(&self) -> RandomId {
        self.me.incarnation
    }

    /// Returns the cluster once its formation is durable on this node.
    pub fn formed(&self) -> Option<&InitialCluster> {
        match self.pending.get(IDENTITY) {
            Some(Pending::Level { .. }) | None => self.identity.formed.as_ref(),
            Some(_) => None,
        }
    }

    /// This node's name, incarnation and addresses.
    pub fn info(&self) -> &NodeInfo {
        &self.me
    }

    /// Returns this node's configured name, or its host name at the time it joined.
    pub fn name(&self) -> &str {
        &self.me.name
    }

    /// Returns this node's id, or `None` if the cluster is not formed yet.
    pub fn my_id(&self) -> Option<NodeId> {
        self.formed()?.member(self.me.incarnation).map(|member| member.id)
    }

    /// MEM-7: whether this node is an initial member, which initialises the logs of its groups. A node added later has
    /// accepted no proposal for this cluster. It receives the logs from the others, because it would otherwise be a
    /// quorum on its own.
    pub fn is_initial_member(&self) -> bool {
        let accepted = self.accepted.as_ref().map(|accepted| accepted.cluster);
        self.formed().is_some_and(|formed| accepted == Some(formed.cluster))
    }

    /// Whether this node proposed the cluster. The founder campaigns immediately in new groups.
    pub fn is_founder(&self) -> bool {
        let me = self.me.incarnation;
        let is_first = |formed: &InitialCluster| formed.members[0].info.incarnation == me;
        self.is_initial_member() && self.formed().is_some_and(is_first)
    }

    /// Returns the addresses to send hellos to. Once the cluster is formed, these are the other members. Before that,
    /// they are all addresses that any node has listed, up to a limit. Configured nodes and the addresses that they
    /// list take priority.
    pub fn targets(&self) -> BTreeSet<String> {
        if self.identity.formed.is_some() {
            let members = self.members().into_iter();
            let addrs = members.map(|member| member.info.addr);
            return addrs.filter(|addr| *addr != self.me.addr).collect();
        }
        let (configured, others): (Vec<&LastHello>, Vec<&LastHello>) =
            self.hellos.values().partition(|hello| self.is_named_by(&self.peers, &hello.info));
        let hellos = configured.into_iter().chain(others);
        let named = hellos.flat_map(|hello| [&hello.info.addr].into_iter().chain(&hello.peers));
        // Before a restart, this node may have known some members only from other nodes' hellos.
        let members = self.accepted.iter().flat_map(|accepted| &accepted.members);
        let mut unique = BTreeSet::new();
        self.peers
            .iter()
            .chain(members.map(|member| &member.info.addr))
            .chain(named)
            .filter(|addr| **addr != self.me.addr && !self.is_foreign(addr))
            .filter(|addr| unique.insert(*addr))
            .take(PEERS_MAX)
            .cloned()
            .collect()
    }

    /// Records that a node has responded at a dialled address. `cluster` is the cluster that the node belongs to.
    pub fn connected(&mut self, addr: &str, incarnation: RandomId, cluster: Option<RandomId>) {
        let node = DialledNode { incarnation, cluster };
        self.dialled.insert(addr.to_owned(), node);
        if let Some(cluster) = cluster {
            self.set_cluster_of(incarnation, cluster);
        }
    }

    /// Records why this node cannot participate. Has no effect once its cluster is formed.
    pub fn set_rejection(&mut self, reason: Reason, now: u64) {
        // Some members may not know yet that this node was added.
        if self.identity.formed.is_none() {
            if self.rejection().is_none_or(|before| before.code != reason.code) {
                tracing::warn!(code = %reason.code, "{}", reason.message);
            }
            self.rejection = Some((reason, now));
        }
    }

    /// Returns why this node cannot participate, according to its own checks or a recent message from another node.
    pub fn rejection(&self) -> Option<&Reason> {
        self.rejection.as_ref().map(|(reason, _)| reason)
    }

    fn save_identity(&self) -> Action {
        Action::Save(NodeRecord { name: IDENTITY.into(), value: encode_identity(&self.identity, self.level) })
    }

    /// Continues bootstrap after the named record has become durable.
    pub fn saved(&mut self, name: &str) -> Vec<Action> {
        match self.pending.remove(name) {
            Some(Pending::Acceptance { respond_to: Some(addr) }) => match &self.accepted {
                // FORM-1: respond only once the acceptance is durable.
                Some(accepted) => vec![Action::Send(addr, Message::Accepted(accepted.cluster))],
                None => Vec::new(),
            },
            // FORM-1: respond only once the rejection is durable.
            Some(Pending::Rejection { cluster, respond_to }) => {
                vec![Action::Send(respond_to, Message::Rejected(cluster))]
            }
            _ => {
                if name == recovery::DONE {
                    self.recovery_saved();
                }
                Vec::new()
            }
        }
    }

    /// Sends hellos, proposes a cluster and retries unacknowledged messages. Call this about every 100 ms.
    pub fn tick(&mut self, now: u64) -> Vec<Action> {
        let mut actions = Vec::new();
        if let Some(discovery) = &mut self.discovery {
            discovery.tick(now);
        }
        if self.rejection.as_ref().is_some_and(|(_, at)| now.saturating_sub(*at) > 3 * SILENCE_MS) {
            self.rejection = None;
        }
        if self.addr_conflict.as_ref().is_some_and(|(_, at)| now.saturating_sub(*at) > SILENCE_MS) {
            self.addr_conflict = None;
        }
        // The log preserves write order, so a node that has accepted a cluster also has its mode and key on disk.
        actions.extend(self.mode_record.take().map(Action::Save));
        if !self.awaits_migration() {
            actions.extend(self.save_key());
        }
        match self.pending.get(IDENTITY) {
            Some(Pending::Unwritten) => {
                self.pending.insert(IDENTITY.into(), Pending::Identity);
                actions.push(self.save_identity());
                return actions;
            }
            // The identity is sent to others only once it is durable.
            Some(Pending::Identity) => return actions,
            _ => {}
        }
        self.hellos.retain(|_, hello| now.saturating_sub(hello.at) <= SILENCE_MS);
        let targets = self.targets();
        self.dialled.retain(|addr, _| targets.contains(addr));
        let hello = self.hello();
        for addr in targets {
            actions.push(Action::Send(addr, hello.clone()));
        }
        if self.formed().is_some() {
            return actions;
        }
        let existing_cluster = self.visible_existing_cluster();
        actions.extend(self.record_existing_cluster(existing_cluster, now));
        if self.rejection.is_none() {
            let reason = self.existing_cluster_reason(&self.me);
            self.rejection = reason.map(|reason| (reason, now));
        }
        if self.may_accept()
            && let Ok(members) = self.agreed_members()
            && members[0].incarnation == self.me.incarnation
        {
            let proposal = InitialCluster {
                cluster: (self.random_id)(),
                members: members.into_iter().zip(1..).map(|(info, id)| Member { id: NodeId(id), info }).collect(),
            };
            actions.push(self.accept(proposal, None));
            return actions;
        }
        actions.extend(self.continue_forming());
        actions
    }

    /// Handles a message from the node with the given address and incarnation.
    pub fn message(&mut self, addr: &str, incarnation: RandomId, message: Message, now: u64) -> Vec<Action> {
        if self.is_single_node && self.formed().is_none() || self.mode_record.is_some() {
            return Vec::new();
        }
        match message {
            // FORM-7: any node can connect, so it must speak only for itself and cannot choose this node's cluster.
            Message::Hello { info, .. } if info.incarnation != incarnation => Vec::new(),
            Message::Propose(_) | Message::Join { .. } if self.may_accept() && !self.was_sought(incarnation) => {
                if matches!(message, Message::Join { .. }) && !self.reaches_listed_node() {
                    self.set_rejection(listed::inviter_not_listed(addr), now);
                }
                Vec::new()
            }
            Message::Hello { info, met, peers, cluster, min_members } => {
                self.hello_received(LastHello { info, met, peers, cluster, min_members, at: now, previous: None }, now)
            }
            Message::Propose(proposal) => self.proposal_received(addr, incarnation, proposal),
            Message::Accepted(cluster) => {
                self.accepted_by(incarnation, cluster);
                Vec::new()
            }
            Message::Rejected(cluster) => {
                self.rejected_by(incarnation, cluster);
                Vec::new()
            }
            Message::Formed(proposal) => {
                let is_accepted = self.accepted.as_ref() == Some(&proposal) && !self.pending.contains_key(ACCEPTED);
                if is_accepted && self.identity.formed.is_none() && !self.pending.contains_key(IDENTITY) {
                    vec![self.form(proposal)]
                } else {
                    Vec::new()
                }
            }
            // BFT mode does not trust a single node. See [`Bootstrap::join_bft`].
            Message::Join { .. } if self.is_bft => Vec::new(),
            Message::Join { cluster, level } => self.join(cluster, level, now),
            // Handled by the host, which knows whether the sender is a member.
            Message::Removed(_) => Vec::new(),
            Message::Refuse(reason) => {
                self.set_rejection(reason, now);
                Vec::new()
            }
        }
    }
}

#[cfg(test)]
mod tests;
