//! The genesis: the first configuration, which all members of a new cluster sign. A state machine without input or output of its own.
//!
//! After bootstrap each member tells its key and its settings. With those of all it makes the genesis, and signs that. FORM-4: it saves both before
//! it sends them, so that it signs one genesis in its life, and it votes only when it has the signatures of all. Signatures are passed on, or a
//! liar could start some of the members only.

use crate::bft_types::config::{ClusterConfig, Settings, median, strong_key};
use crate::bft_types::genesis::{Founding, Terms};
use crate::bft_types::keys::{Keys, Purpose, Signature};
use crate::members::{InitialCluster, Rows, incarnation_of};
use bytes::Bytes;
use ed25519_dalek::SigningKey;
use mareedb_ipc::wire::lasting::log::NodeRecord;
use mareedb_ipc::wire::{NodeId, encode};
use mareedb_trust::hash::sha256;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Name of the record with [`Saved`].
pub const GENESIS: &str = "genesis";

/// The beginning of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Genesis {
    /// Its first configuration.
    pub config: ClusterConfig,
    /// The time of its first block.
    pub time_ms: u64,
}

/// What a member has saved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saved {
    /// Its own terms.
    pub terms: Terms,
    /// The genesis that it signs.
    pub genesis: Option<Genesis>,
    /// The signatures of that.
    pub signatures: BTreeMap<NodeId, Signature>,
}

/// One member's part.
pub struct Founder {
    me: NodeId,
    formed: InitialCluster,
    secret: Arc<SigningKey>,
    saved: Saved,
    /// Whether `saved` is on disk.
    is_durable: bool,
    is_saving: bool,
    terms: BTreeMap<NodeId, Terms>,
    /// Members that have signed another genesis.
    others: Vec<NodeId>,
}

impl Founder {
    /// Goes on from what is saved, or begins with these terms.
    pub fn new(
        me: NodeId,
        formed: InitialCluster,
        secret: Arc<SigningKey>,
        saved: Option<Saved>,
        terms: Terms,
    ) -> Founder {
        let is_durable = saved.is_some();
        let saved = saved.unwrap_or(Saved { terms, genesis: None, signatures: BTreeMap::new() });
        let terms = BTreeMap::from([(me, saved.terms.clone())]);
        Founder { me, formed, secret, saved, is_durable, is_saving: false, terms, others: Vec::new() }
    }

    /// The record to save, if there is news. [`Founder::saved`] has to follow.
    pub fn save(&mut self) -> Option<NodeRecord> {
        if self.is_durable || std::mem::replace(&mut self.is_saving, true) {
            return None;
        }
        Some(NodeRecord { name: GENESIS.into(), value: encode(&self.saved).into() })
    }

    /// To be called when the record is durable.
    pub fn saved(&mut self) {
        (self.is_durable, self.is_saving) = (true, false);
    }

    /// What the other members are told; `None`: it is not durable yet.
    pub fn message(&self) -> Option<Founding> {
        self.is_durable.then(|| Founding::Terms(self.saved.terms.clone(), self.saved.signatures.clone()))
    }

    /// Whether these are the signatures of all members.
    pub fn is_complete(&self, signatures: &BTreeMap<NodeId, Signature>) -> bool {
        signatures.len() >= self.formed.members.len()
    }

    /// The genesis, once all have signed it.
    pub fn genesis(&self) -> Option<&Genesis> {
        self.saved.genesis.as_ref().filter(|_| self.is_durable && self.is_complete(&self.saved.signatures))
    }

    /// Takes a member's message. They are repeated, so that none counts while a record is written.
    pub fn take(&mut self, from: NodeId, terms: Terms, signatures: &BTreeMap<NodeId, Signature>) {
        let member = self.formed.members.iter().find(|member| member.id == from);
        // The id of its data directory is what this node has found by dialling it. So nobody else can name its key.
        let is_own_key = member.is_some_and(|it| it.facts.incarnation == incarnation_of(&terms.public_key));
        if !self.is_durable || !is_own_key || strong_key(&terms.public_key).is_none() || self.genesis().is_some() {
            return;
        }
        self.terms.insert(from, terms);
        let is_new = self.saved.genesis.is_none();
        if is_new && self.terms.len() < self.formed.members.len() {
            return;
        }
        let genesis = self.saved.genesis.take().unwrap_or_else(|| self.make());
        let keys = Keys::new(&genesis.config, self.secret.clone());
        self.saved.genesis = Some(genesis);
        self.saved.signatures.entry(self.me).or_insert_with(|| keys.sign(Purpose::Genesis, &()));
        for (node, signature) in signatures {
            if self.saved.signatures.contains_key(node) {
                continue;
            }
            if keys.is_signed(*node, Purpose::Genesis, &(), signature) {
                self.saved.signatures.insert(*node, *signature);
            } else if *node == from && !self.others.contains(node) {
                self.others.push(from);
            }
        }
        self.is_durable = !is_new && !self.is_complete(&self.saved.signatures);
    }

    fn make(&self) -> Genesis {
        let mut nodes = Rows::of(&self.formed).nodes;
        for (row, terms) in nodes.values_mut().zip(self.terms.values()) {
            row.public_key = Bytes::copy_from_slice(&terms.public_key);
        }
        let settings: Vec<&Settings> = self.terms.values().map(|terms| &terms.settings).collect();
        let settings = Settings::agreed(&settings);
        let time_ms = median(self.terms.values().map(|terms| terms.time_ms));
        let genesis = sha256(&[b"maree-db/bft/genesis\n", &encode(&(self.formed.cluster, &nodes, &settings, time_ms))]);
        Genesis {
            config: ClusterConfig { genesis, number: 0, raised_level: None, nodes, settings, guards: BTreeMap::new() },
            time_ms,
        }
    }

    /// What it waits for, and the addresses of those members. `None`: for nobody.
    pub fn awaited(&self) -> Option<(String, Vec<String>)> {
        let has_come = |id: &NodeId| match self.saved.genesis {
            Some(_) => self.saved.signatures.contains_key(id),
            None => self.terms.contains_key(id),
        };
        let missing = self.formed.members.iter().filter(|member| !has_come(&member.id));
        let names = missing.clone().map(|member| member.facts.name.as_str());
        let names = names.collect::<Vec<_>>().join(", ");
        if missing.clone().any(|member| self.others.contains(&member.id)) {
            let why = format!(
                "the members have signed different geneses, and {names} none like this node's: one of them has told different things to different nodes. \
                 Stop all nodes, empty their data directories, in which nothing is yet, and start those that you trust"
            );
            return Some((why, Vec::new()));
        }
        let addrs: Vec<String> = missing.map(|member| member.facts.addr.clone()).collect();
        (!addrs.is_empty()).then(|| (format!("waiting until all members have signed the genesis: {names}"), addrs))
    }
}
