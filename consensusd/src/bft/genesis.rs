//! Builds the genesis: the initial configuration, which all members of a new cluster sign. This state machine performs
//! no I/O.
//!
//! After bootstrap, each member announces its key and settings. Once it has those of all members, it builds and signs
//! the genesis. FORM-4: a member persists its parameters and the genesis before it sends them, so it signs only one
//! genesis in its lifetime. It votes only when it has all signatures. Signatures are relayed, because a Byzantine node
//! could otherwise let only some of the members start.

use crate::bft_types::config::{ClusterConfig, Settings, median, strong_key};
use crate::bft_types::genesis::{GenesisMessage, GenesisParams};
use crate::bft_types::keys::{Keys, Purpose, Signature};
use crate::members::{InitialCluster, Metadata, incarnation_of};
use bytes::Bytes;
use ed25519_dalek::SigningKey;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::{NodeId, encode};
use mareedb_planted::planted;
use mareedb_trust::hash::sha256;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Name of the node record that stores the [`GenesisRecord`].
pub const GENESIS: &str = "genesis";

/// The initial state of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Genesis {
    /// The initial configuration.
    pub config: ClusterConfig,
    /// The time of the first block.
    pub time_ms: u64,
}

/// A member's persisted progress towards the genesis.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenesisRecord {
    /// This member's own parameters.
    pub params: GenesisParams,
    /// The genesis that this member signs.
    pub genesis: Option<Genesis>,
    /// The signatures of the genesis collected so far.
    pub signatures: BTreeMap<NodeId, Signature>,
}

/// One member's state in the genesis protocol.
pub struct GenesisBuilder {
    me: NodeId,
    formed: InitialCluster,
    secret: Arc<SigningKey>,
    saved: GenesisRecord,
    /// Whether `saved` is on disk.
    is_durable: bool,
    is_saving: bool,
    params: BTreeMap<NodeId, GenesisParams>,
    /// Members that have signed a different genesis.
    conflicting: Vec<NodeId>,
}

impl GenesisBuilder {
    /// Resumes from `saved`, or starts with `params` if nothing was saved.
    pub fn new(
        me: NodeId,
        formed: InitialCluster,
        secret: Arc<SigningKey>,
        saved: Option<GenesisRecord>,
        params: GenesisParams,
    ) -> GenesisBuilder {
        let is_durable = saved.is_some();
        let saved = saved.unwrap_or(GenesisRecord { params, genesis: None, signatures: BTreeMap::new() });
        let params = BTreeMap::from([(me, saved.params.clone())]);
        GenesisBuilder { me, formed, secret, saved, is_durable, is_saving: false, params, conflicting: Vec::new() }
    }

    /// Returns the record to persist, if it has changed. The caller must then call [`GenesisBuilder::on_saved`].
    pub fn save(&mut self) -> Option<NodeRecord> {
        if self.is_durable || std::mem::replace(&mut self.is_saving, true) {
            return None;
        }
        Some(NodeRecord { name: GENESIS.into(), value: encode(&self.saved).into() })
    }

    /// Marks the record as durable.
    pub fn on_saved(&mut self) {
        (self.is_durable, self.is_saving) = (true, false);
    }

    /// Returns the message for the other members, or `None` while the record is not durable.
    pub fn message(&self) -> Option<GenesisMessage> {
        self.is_durable.then(|| GenesisMessage::Params(self.saved.params.clone(), self.saved.signatures.clone()))
    }

    /// Returns whether `signatures` has a signature for every member.
    pub fn is_complete(&self, signatures: &BTreeMap<NodeId, Signature>) -> bool {
        planted!(GenesisByMajority => return signatures.len() >= self.formed.members.len() / 2);
        signatures.len() >= self.formed.members.len()
    }

    /// Returns the genesis once all members have signed it.
    pub fn genesis(&self) -> Option<&Genesis> {
        self.saved.genesis.as_ref().filter(|_| self.is_durable && self.is_complete(&self.saved.signatures))
    }

    /// Handles a member's message. Messages are resent, so they can be ignored while the record is being written.
    pub fn receive(&mut self, from: NodeId, params: GenesisParams, signatures: &BTreeMap<NodeId, Signature>) {
        let member = self.formed.members.iter().find(|member| member.id == from);
        // This node learned the member's incarnation by dialling it, so no other node can substitute a key.
        let is_own_key = member.is_some_and(|it| it.info.incarnation == incarnation_of(&params.public_key));
        if !self.is_durable || !is_own_key || strong_key(&params.public_key).is_none() || self.genesis().is_some() {
            return;
        }
        self.params.insert(from, params);
        let is_new = self.saved.genesis.is_none();
        if is_new && self.params.len() < self.formed.members.len() {
            return;
        }
        let genesis = self.saved.genesis.take().unwrap_or_else(|| self.build());
        let keys = Keys::new(&genesis.config, self.secret.clone());
        self.saved.genesis = Some(genesis);
        self.saved.signatures.entry(self.me).or_insert_with(|| keys.sign(Purpose::Genesis, &()));
        for (node, signature) in signatures {
            if self.saved.signatures.contains_key(node) {
                continue;
            }
            if keys.is_signed(*node, Purpose::Genesis, &(), signature) {
                self.saved.signatures.insert(*node, *signature);
            } else if *node == from && !self.conflicting.contains(node) {
                self.conflicting.push(from);
            }
        }
        self.is_durable = !is_new && !self.is_complete(&self.saved.signatures);
    }

    fn build(&self) -> Genesis {
        let mut nodes = Metadata::initial(&self.formed).nodes;
        for (record, params) in nodes.values_mut().zip(self.params.values()) {
            record.public_key = Bytes::copy_from_slice(&params.public_key);
        }
        let settings: Vec<&Settings> = self.params.values().map(|params| &params.settings).collect();
        let settings = Settings::agreed(&settings);
        let time_ms = median(self.params.values().map(|params| params.time_ms));
        let genesis = sha256(&[b"maree-db/bft/genesis\n", &encode(&(self.formed.cluster, &nodes, &settings, time_ms))]);
        Genesis {
            config: ClusterConfig { genesis, number: 0, raised_level: None, nodes, settings, guards: BTreeMap::new() },
            time_ms,
        }
    }

    /// Returns a status message and the addresses of the awaited members, or `None` if no member is missing.
    pub fn awaited(&self) -> Option<(String, Vec<String>)> {
        let has_responded = |id: &NodeId| match self.saved.genesis {
            Some(_) => self.saved.signatures.contains_key(id),
            None => self.params.contains_key(id),
        };
        let missing = self.formed.members.iter().filter(|member| !has_responded(&member.id));
        let names = missing.clone().map(|member| member.info.name.as_str());
        let names = names.collect::<Vec<_>>().join(", ");
        if missing.clone().any(|member| self.conflicting.contains(&member.id)) {
            let reason = format!(
                "the members disagree on the genesis: no signature from {names} matches this node's. A member sent \
                 conflicting parameters to different nodes. Stop all nodes, empty their data directories (they hold \
                 no data yet), and start only the nodes that you trust"
            );
            return Some((reason, Vec::new()));
        }
        let addrs: Vec<String> = missing.map(|member| member.info.addr.clone()).collect();
        (!addrs.is_empty()).then(|| (format!("waiting until all members have signed the genesis: {names}"), addrs))
    }
}
