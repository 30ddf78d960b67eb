//! Bootstrap: how nodes find each other and form a cluster. A state machine without input or output of its own.
//!
//! Nodes send each other hellos, with the nodes that they have met. When all known nodes, by the `peers` settings of each of them, have met each
//! other, and are at least `replication_factor`, the one with the smallest name proposes a cluster. Each member persists its acceptance before it
//! answers; with the acceptances of *all* members the cluster is formed. A member gives up a cluster that it has accepted only when that can't be
//! formed any more, so that no two clusters share a member (FORM-1, ADR 27). Every step is repeated until it is answered, and continued from the
//! records after a crash.

mod accept;
mod discovery;
mod hello;
mod key;
mod mode;
mod records;
pub mod recovery;

pub use key::{KEY, NodeKey, decode_identity, encode_identity};
pub use mode::{BFT_MODE, modes_differ};
pub use records::{
    ACCEPTED, IDENTITY, Identity, MEMBERS, PARTITIONS, RECOVERED_WITHOUT, REJECTED, REMOVED, record_damaged,
    recovered_without, removed,
};

use crate::members::{Facts, InitialCluster, Member, Rows, incarnation_of};
use crate::rpc::peers::PEERS_MAX;
use discovery::Discovery;
use mareedb_config::Config;
use mareedb_ipc::wire::lasting::command::LEVEL;
use mareedb_ipc::wire::lasting::hello::Reason;
use mareedb_ipc::wire::lasting::log::NodeRecord;
use mareedb_ipc::wire::{NodeId, RandomId, decode};
use recovery::Recovery;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A node whose last hello is older does not count as met.
pub const SILENCE_MS: u64 = 2_000;

/// A message of bootstrap between two nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Presents the sender, and says which nodes it has met.
    Hello {
        /// The sender.
        facts: Facts,
        /// Incarnations whose hellos came lately, and which were found at the addresses that they name; the sender's included.
        met: BTreeSet<RandomId>,
        /// The sender's `cluster.peers`, and what it has discovered.
        peers: Vec<String>,
        /// The sender's cluster; `None`: it has none yet.
        cluster: Option<RandomId>,
        /// Smallest number of members that the sender accepts.
        at_least: u32,
    },
    /// Asks the receiver to accept this cluster, which the sender has accepted.
    Propose(InitialCluster),
    /// The sender has accepted this cluster, durably.
    Accepted(RandomId),
    /// All members have accepted this cluster.
    Formed(InitialCluster),
    /// The receiver can't take part, for this reason.
    Refuse(Reason),
    /// The sender never accepts this cluster, so that it can't be formed. Since release 0.2.
    Rejected(RandomId),
    /// The receiver was added to the sender's cluster. Since release 0.2.
    Join {
        /// The members, the receiver last.
        cluster: InitialCluster,
        /// The level of its logs.
        level: u32,
    },
    /// The receiver was removed from this cluster. Since release 0.2.
    Removed(RandomId),
}

impl Message {
    /// Whether nodes of releases before 0.2 know this message.
    pub fn is_old(&self) -> bool {
        !matches!(self, Message::Rejected(_) | Message::Join { .. } | Message::Removed(_))
    }
}

/// An action for the caller. Actions have to be carried out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Make this record durable, then call [`Bootstrap::saved`] before anything else is done.
    Save(NodeRecord),
    /// Send a message to this address.
    Send(String, Message),
}

/// The state machine of bootstrap on one node.
pub struct Bootstrap {
    me: Facts,
    /// `cluster.peers`, and what discovery has found.
    peers: Vec<String>,
    /// Set with `cluster.auto_discover`.
    discovery: Option<Discovery>,
    at_least: u32,
    is_bft: bool,
    /// The record of the mode, until it is being written.
    mode_record: Option<NodeRecord>,
    /// Set for a cluster of one node, which ignores others until it is formed.
    alone: bool,
    identity: Identity,
    /// The level of the cluster's logs, as the data directory names it.
    level: u32,
    key: NodeKey,
    /// The same, ready to sign.
    signing_key: std::sync::Arc<ed25519_dalek::SigningKey>,
    recovery: Option<Recovery>,
    /// The members, once this node has read them.
    rows: Option<Rows>,
    accepted: Option<InitialCluster>,
    /// Clusters that can't be formed, since this node or another member never accepts them.
    rejected: BTreeSet<RandomId>,
    hellos: BTreeMap<String, LastHello>,
    /// The node that answered at each dialled address: `peers` may name a node by another address than it does itself.
    dialled: BTreeMap<String, DialledNode>,
    /// Members that have accepted the same cluster as this node.
    acceptances: BTreeSet<RandomId>,
    refused: Option<(Reason, u64)>,
    addr_conflict: Option<(String, u64)>,
    warned_of_crowd: bool,
    /// Records that are being written, by name.
    pending: BTreeMap<String, Pending>,
    draw: Box<dyn FnMut() -> RandomId + Send>,
}

struct DialledNode {
    incarnation: RandomId,
    cluster: Option<RandomId>,
}

/// See [`Message::Hello`].
struct LastHello {
    facts: Facts,
    met: BTreeSet<RandomId>,
    peers: Vec<String>,
    cluster: Option<RandomId>,
    at_least: u32,
    at: u64,
    /// The node that named the same address before this one.
    previous: Option<RandomId>,
}

enum Pending {
    /// The first identity is to be written, once: the end of a second write would be taken for that of a later one.
    Unwritten,
    /// The first identity is being written.
    Identity,
    /// The identity with the cluster in it is being written.
    Formed,
    /// The identity is being written with another level.
    Level { before: u32 },
    /// The key is being written.
    Key,
    /// An acceptance is being written, then reported to this address.
    Acceptance { answer_to: Option<String> },
    /// The rejection of a cluster is being written, then reported to this address.
    Rejection { cluster: RandomId, answer_to: String },
}

impl Bootstrap {
    /// `name` is the configured one, or the host name, which gives way to a stored name.
    ///
    /// # Errors
    /// A record cannot be read, or the data directory belongs to a node of another name. The name may change until the node has accepted a
    /// cluster.
    pub fn new(
        config: &Config,
        name: &str,
        addr: &str,
        rest_addr: &str,
        records: &[NodeRecord],
        mut draw: Box<dyn FnMut() -> RandomId + Send>,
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
                let settled = accepted.is_some() || identity.formed.is_some();
                // A container that was recreated has another host name.
                let keeps = settled && config.cluster.node_id.is_none();
                let renamed = identity.name != name && !keeps;
                if renamed && settled {
                    return Err(Reason {
                        code: "NAME_CHANGED".into(),
                        message: format!(
                            "the data directory belongs to node '{}', and this node is configured as '{name}': set \
                             cluster.node_id = \"{}\", or server.data_dir to the directory of '{name}'",
                            identity.name, identity.name
                        ),
                    });
                }
                if renamed {
                    name.clone_into(&mut identity.name);
                }
                (identity, renamed)
            }
            None => (Identity { incarnation: draw(), name: name.to_owned(), formed: None }, true),
        };
        if let Some(record) = record(REMOVED) {
            let cluster = decode(&record.value).map_err(|_| damaged(REMOVED))?;
            return Err(removed(cluster, &identity.name, config.cluster.bft_mode));
        }
        let recovery = Recovery::of(records, &identity).filter(|_| !config.cluster.bft_mode);
        if let Some(recovery) = &recovery {
            unwritten |= recovery.begin(&mut identity);
        }
        if let Some(record) = record(RECOVERED_WITHOUT) {
            let (cluster, by): (RandomId, String) = decode(&record.value).map_err(|_| damaged(RECOVERED_WITHOUT))?;
            // REC-1: the others that are lost may be a majority of it.
            if identity.formed.as_ref().map(|formed| formed.cluster) == Some(cluster) {
                return Err(recovered_without(&by));
            }
        }
        // The first member founds the cluster, so that one without members is damaged.
        let empty = |proposal: &InitialCluster| proposal.members.is_empty();
        if identity.formed.as_ref().is_some_and(empty) {
            return Err(damaged(IDENTITY));
        }
        if accepted.as_ref().is_some_and(empty) {
            return Err(damaged(ACCEPTED));
        }
        let key = key.unwrap_or_else(|| NodeKey::draw(if is_new { LEVEL } else { 0 }, &mut draw));
        let is_bft = config.cluster.bft_mode;
        let is_settled = accepted.is_some() || identity.formed.is_some();
        let mode_record = mode::check(records, is_bft, is_settled)?;
        if is_bft && !is_settled {
            let own = incarnation_of(key.signing_key().verifying_key().as_bytes());
            unwritten |= std::mem::replace(&mut identity.incarnation, own) != own;
        }
        let me = Facts {
            name: identity.name.clone(),
            incarnation: identity.incarnation,
            addr: addr.to_owned(),
            rest_addr: rest_addr.to_owned(),
        };
        let alone = !config.cluster.enabled;
        let discovers = config.cluster.auto_discover && !alone;
        let mut bootstrap = Bootstrap {
            peers: if alone { Vec::new() } else { config.cluster.peers.clone() },
            discovery: discovers.then(|| Discovery::new(&config.cluster, records)),
            at_least: mode::members_min(&config.cluster),
            is_bft,
            mode_record,
            alone,
            me,
            identity,
            level,
            signing_key: key.signing_key(),
            key,
            recovery,
            rows: None,
            accepted,
            rejected,
            hellos: BTreeMap::new(),
            dialled: BTreeMap::new(),
            acceptances: BTreeSet::new(),
            refused: None,
            addr_conflict: None,
            warned_of_crowd: false,
            pending: BTreeMap::new(),
            draw,
        };
        if record(KEY).is_none() {
            bootstrap.pending.insert(KEY.into(), Pending::Unwritten);
        }
        if unwritten {
            bootstrap.pending.insert(IDENTITY.into(), Pending::Unwritten);
        }
        Ok(bootstrap)
    }

    /// The members, once the cluster is formed: by their rows, or else those that formed it.
    fn members(&self) -> Vec<Member> {
        match (&self.rows, &self.identity.formed) {
            (Some(rows), _) => rows.members(),
            (None, Some(formed)) => formed.members.clone(),
            (None, None) => Vec::new(),
        }
    }

    /// Sets the rows of the members.
    pub fn set_rows(&mut self, rows: Rows) {
        self.rows = Some(rows);
    }

    /// Id of this node's data directory.
    pub fn incarnation(&self) -> RandomId {
        self.me.incarnation
    }

    /// The cluster, once it is formed and on this node's disk.
    pub fn formed(&self) -> Option<&InitialCluster> {
        match self.pending.get(IDENTITY) {
            Some(Pending::Level { .. }) | None => self.identity.formed.as_ref(),
            Some(_) => None,
        }
    }

    /// This node's name, incarnation and addresses.
    pub fn facts(&self) -> &Facts {
        &self.me
    }

    /// This node's name: configured, or the host name when it joined.
    pub fn name(&self) -> &str {
        &self.me.name
    }

    /// This node's id; `None`: the cluster is not formed yet.
    pub fn my_id(&self) -> Option<NodeId> {
        self.formed()?.member(self.me.incarnation).map(|member| member.id)
    }

    /// MEM-7: whether this node was there when the cluster formed, and begins the logs of its groups. One that was added gets them from the
    /// others: it would be a quorum of its own. It has accepted no proposal of this cluster.
    pub fn is_first_member(&self) -> bool {
        let accepted = self.accepted.as_ref().map(|accepted| accepted.cluster);
        self.formed().is_some_and(|formed| accepted == Some(formed.cluster))
    }

    /// Whether this node proposed the cluster, and campaigns at once in new groups.
    pub fn is_founder(&self) -> bool {
        let me = self.me.incarnation;
        let is_first = |formed: &InitialCluster| formed.members[0].facts.incarnation == me;
        self.is_first_member() && self.formed().is_some_and(is_first)
    }

    /// Whom this node greets: the other members, or, before the cluster is formed, all addresses that any node has named, up to a bound.
    /// Configured nodes and the addresses that they name come first.
    pub fn targets(&self) -> BTreeSet<String> {
        if self.identity.formed.is_some() {
            let members = self.members().into_iter();
            let addrs = members.map(|member| member.facts.addr);
            return addrs.filter(|addr| *addr != self.me.addr).collect();
        }
        let (configured, others): (Vec<&LastHello>, Vec<&LastHello>) =
            self.hellos.values().partition(|hello| self.is_configured(&hello.facts));
        let hellos = configured.into_iter().chain(others);
        let named = hellos.flat_map(|hello| [&hello.facts.addr].into_iter().chain(&hello.peers));
        // Before its restart this node may have known some of them from others' hellos only.
        let members = self.accepted.iter().flat_map(|accepted| &accepted.members);
        let mut once = BTreeSet::new();
        self.peers
            .iter()
            .chain(members.map(|member| &member.facts.addr))
            .chain(named)
            .filter(|addr| **addr != self.me.addr && !self.is_elsewhere(addr))
            .filter(|addr| once.insert(*addr))
            .take(PEERS_MAX)
            .cloned()
            .collect()
    }

    /// To be called when a node has answered at a dialled address. `cluster`: the one that it belongs to.
    pub fn connected(&mut self, addr: &str, incarnation: RandomId, cluster: Option<RandomId>) {
        let node = DialledNode { incarnation, cluster };
        self.dialled.insert(addr.to_owned(), node);
        if let Some(cluster) = cluster {
            self.set_cluster_of(incarnation, cluster);
        }
    }

    /// Notes why this node can't take part, unless its cluster is formed.
    pub fn refuse(&mut self, reason: Reason, now: u64) {
        // Not all members know at once that this node was added.
        if self.identity.formed.is_none() {
            if self.refused().is_none_or(|before| before.code != reason.code) {
                tracing::warn!(code = %reason.code, "{}", reason.message);
            }
            self.refused = Some((reason, now));
        }
    }

    /// Why this node can't take part, by another node's recent message or its own checks.
    pub fn refused(&self) -> Option<&Reason> {
        self.refused.as_ref().map(|(reason, _)| reason)
    }

    fn save_identity(&self) -> Action {
        Action::Save(NodeRecord { name: IDENTITY.into(), value: encode_identity(&self.identity, self.level) })
    }

    /// To be called when the record of this name is durable.
    pub fn saved(&mut self, name: &str) -> Vec<Action> {
        match self.pending.remove(name) {
            Some(Pending::Acceptance { answer_to: Some(addr) }) => match &self.accepted {
                // FORM-1: only once it is durable.
                Some(accepted) => vec![Action::Send(addr, Message::Accepted(accepted.cluster))],
                None => Vec::new(),
            },
            // FORM-1: only once it is durable.
            Some(Pending::Rejection { cluster, answer_to }) => {
                vec![Action::Send(answer_to, Message::Rejected(cluster))]
            }
            _ => {
                if name == recovery::DONE {
                    self.recovery_saved();
                }
                Vec::new()
            }
        }
    }

    /// Sends hellos, proposes a cluster, repeats what is unanswered. To be called every 100 ms or so.
    pub fn tick(&mut self, now: u64) -> Vec<Action> {
        let mut actions = Vec::new();
        if let Some(discovery) = &mut self.discovery {
            discovery.tick(now);
        }
        if self.refused.as_ref().is_some_and(|(_, at)| now.saturating_sub(*at) > 3 * SILENCE_MS) {
            self.refused = None;
        }
        if self.addr_conflict.as_ref().is_some_and(|(_, at)| now.saturating_sub(*at) > SILENCE_MS) {
            self.addr_conflict = None;
        }
        // The log keeps the order: who has accepted a cluster has its mode and its key on disk.
        actions.extend(self.mode_record.take().map(Action::Save));
        actions.extend(self.save_key());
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
        let left_out = self.left_out_of();
        actions.extend(self.note_left_out(left_out, now));
        if self.refused.is_none() {
            let reason = self.left_out_reason(&self.me);
            self.refused = reason.map(|reason| (reason, now));
        }
        if self.may_accept()
            && let Ok(members) = self.agreed_members()
            && members[0].incarnation == self.me.incarnation
        {
            let proposal = InitialCluster {
                cluster: (self.draw)(),
                members: members.into_iter().zip(1..).map(|(facts, id)| Member { id: NodeId(id), facts }).collect(),
            };
            actions.push(self.accept(proposal, None));
            return actions;
        }
        actions.extend(self.continue_forming());
        actions
    }

    /// Handles a message of the node with this address and incarnation.
    pub fn message(&mut self, addr: &str, incarnation: RandomId, message: Message, now: u64) -> Vec<Action> {
        if self.alone && self.formed().is_none() || self.mode_record.is_some() {
            return Vec::new();
        }
        match message {
            Message::Hello { facts, met, peers, cluster, at_least } => {
                self.hello_received(LastHello { facts, met, peers, cluster, at_least, at: now, previous: None }, now)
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
                let mine = self.accepted.as_ref() == Some(&proposal) && !self.pending.contains_key(ACCEPTED);
                if mine && self.identity.formed.is_none() && !self.pending.contains_key(IDENTITY) {
                    vec![self.form(proposal)]
                } else {
                    Vec::new()
                }
            }
            // That is the word of one node. See [`Bootstrap::welcomed`].
            Message::Join { .. } if self.is_bft => Vec::new(),
            Message::Join { cluster, level } => self.join(cluster, level),
            // The host knows whether a member says so.
            Message::Removed(_) => Vec::new(),
            Message::Refuse(reason) => {
                self.refuse(reason, now);
                Vec::new()
            }
        }
    }
}

#[cfg(test)]
mod tests;
