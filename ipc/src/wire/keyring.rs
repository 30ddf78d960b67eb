//! What consensusd tells gatewayd about the nodes' keys, so that it can authenticate peers (ADR 85).

use super::stable::hello::{PublicKey, incarnation_of};
use super::{NodeId, RandomId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The key with which gatewayd proves this node's identity. The node's own key also signs votes and checkpoints, so it
/// stays in consensusd.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkKey {
    /// The secret key, as an Ed25519 seed.
    pub secret: [u8; 32],
    /// The node's public key.
    pub node_key: PublicKey,
    /// The node's signature of the [`link_key_statement`](super::stable::hello::link_key_statement).
    pub signature: Vec<u8>,
}

/// Omits the secret (SEC-13).
impl fmt::Debug for LinkKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("LinkKey")
    }
}

/// How much a node knows about the keys of its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The node has no cluster yet, or has just been added. It trusts the keys of the nodes that it dials.
    #[default]
    FirstUse,
    /// The cluster's upgrade from release 0.4 is not finalized, so a member may be unable to prove a key.
    Upgrading,
    /// Every peer must prove the key of its data directory.
    Enforced,
}

/// This node's key, and the nodes that it trusts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyring {
    /// This node's key, or `None` until consensusd has reported it.
    pub own: Option<LinkKey>,
    /// The rules that apply.
    pub phase: Phase,
    /// The members, by incarnation.
    pub members: BTreeMap<RandomId, NodeId>,
    /// The keys of the incarnations that release 0.4 or an earlier one has generated at random.
    pub pins: BTreeMap<RandomId, PublicKey>,
    /// In a recovered cluster, the peer frame with which a lost member learns the keys of the nodes added since (REC-1).
    pub introduction: Vec<u8>,
}

impl Keyring {
    /// Returns whether `key` is known to belong to the data directory with this incarnation.
    pub fn is_key_of(&self, incarnation: RandomId, key: &PublicKey) -> bool {
        incarnation_of(key) == incarnation || self.pins.get(&incarnation) == Some(key)
    }

    /// Returns whether `key` is known to belong to a member.
    pub fn is_member_key(&self, key: &PublicKey) -> bool {
        self.members.contains_key(&incarnation_of(key))
            || self.pins.iter().any(|(incarnation, pin)| pin == key && self.members.contains_key(incarnation))
    }
}
