//! The nodes whose keys this node trusts (ADR 85).
//!
//! **Invariant.** SEC-22: a node counts as a member only if the metadata lists it, or if a chain of endorsements leads to
//! it from a node that the metadata lists and has not removed.

use super::{InitialCluster, Metadata, NodeState};
use bytes::Bytes;
use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use mareedb_ipc::wire::stable::hello::{PublicKey, incarnation_of};
use mareedb_ipc::wire::{NodeId, RandomId, encode};
use mareedb_planted::planted;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The statement of a leader that it has added a node. With it, that node can convince a member that has missed the
/// addition. It is stored, and sent between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endorsement {
    /// The id of the new node.
    pub node: NodeId,
    /// Its incarnation, which is derived from its key.
    pub incarnation: RandomId,
    /// The leader's key.
    pub signer: PublicKey,
    /// The leader's signature.
    pub signature: Bytes,
}

fn statement(node: NodeId, incarnation: RandomId) -> Vec<u8> {
    [&b"mareedb member\n"[..], &encode(&(node, incarnation))].concat()
}

impl Endorsement {
    /// Signs the addition of a node.
    pub fn sign(key: &SigningKey, node: NodeId, incarnation: RandomId) -> Endorsement {
        let signature = Bytes::copy_from_slice(&key.sign(&statement(node, incarnation)).to_bytes());
        Endorsement { node, incarnation, signer: key.verifying_key().to_bytes(), signature }
    }

    fn is_valid(&self) -> bool {
        let (key, signature) = (VerifyingKey::from_bytes(&self.signer), Signature::from_slice(&self.signature));
        let statement = statement(self.node, self.incarnation);
        key.and_then(|key| key.verify_strict(&statement, &signature?)).is_ok()
    }
}

impl Metadata {
    /// Endorses the nodes that are not in `before`.
    pub fn endorse_new_nodes(&mut self, before: &Metadata, key: &SigningKey) {
        for (id, record) in self.nodes.iter().filter(|(id, _)| !before.nodes.contains_key(id)) {
            self.endorsements.insert(*id, Endorsement::sign(key, *id, record.info.incarnation));
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    incarnation: RandomId,
    /// The node's key, unless the incarnation is derived from it.
    pin: Option<PublicKey>,
    is_removed: bool,
}

impl Entry {
    fn member(incarnation: RandomId) -> Entry {
        Entry { incarnation, pin: None, is_removed: false }
    }
}

/// The current and the removed nodes. A node stores a copy, which it uses while it cannot read the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster(BTreeMap<NodeId, Entry>);

impl Roster {
    /// Lists the members with which a cluster was formed, or to which this node was added.
    pub fn initial(formed: &InitialCluster) -> Roster {
        Roster(formed.members.iter().map(|member| (member.id, Entry::member(member.info.incarnation))).collect())
    }

    /// Lists the nodes in the metadata.
    pub fn of(metadata: &Metadata) -> Roster {
        let entries = metadata.nodes.iter().map(|(id, record)| {
            let incarnation = record.info.incarnation;
            let pin = PublicKey::try_from(&record.public_key[..]).ok().filter(|key| incarnation_of(key) != incarnation);
            (*id, Entry { incarnation, pin, is_removed: record.state == NodeState::Removed })
        });
        Roster(entries.collect())
    }

    /// Returns whether a node is a member.
    pub fn contains(&self, node: NodeId, incarnation: RandomId) -> bool {
        self.0.get(&node).is_some_and(|entry| entry.incarnation == incarnation && !entry.is_removed)
    }

    /// Returns the members' ids by incarnation.
    pub fn members(&self) -> BTreeMap<RandomId, NodeId> {
        self.0.iter().filter(|(_, entry)| !entry.is_removed).map(|(id, entry)| (entry.incarnation, *id)).collect()
    }

    /// Returns the keys from which the incarnations are not derived. A removed node has to connect to learn of its
    /// removal, so its key is included.
    pub fn pins(&self) -> BTreeMap<RandomId, PublicKey> {
        self.0.values().filter_map(|entry| Some((entry.incarnation, entry.pin?))).collect()
    }

    /// Adds the nodes that a member has endorsed, directly or through others. Anyone can send endorsements, so this stops
    /// at the first forged one.
    pub fn extend(&mut self, mut endorsements: Vec<Endorsement>) {
        loop {
            let is_member = |key: &PublicKey| {
                let incarnation = incarnation_of(key);
                planted!(AnyEndorser => return true);
                self.0.values().any(|it| !it.is_removed && (it.incarnation == incarnation || it.pin == Some(*key)))
            };
            let next = endorsements.iter().position(|it| !self.0.contains_key(&it.node) && is_member(&it.signer));
            let Some(endorsement) = next.map(|at| endorsements.swap_remove(at)).filter(Endorsement::is_valid) else {
                return;
            };
            self.0.insert(endorsement.node, Entry::member(endorsement.incarnation));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(node: u8) -> SigningKey {
        SigningKey::from_bytes(&[node; 32])
    }

    fn incarnation(node: u8) -> RandomId {
        incarnation_of(key(node).verifying_key().as_bytes())
    }

    fn endorse(signer: u8, node: u8) -> Endorsement {
        Endorsement::sign(&key(signer), NodeId(node.into()), incarnation(node))
    }

    #[test]
    fn sec_22_only_a_chain_from_a_current_member_admits_a_node() {
        let pinned = Entry { pin: Some(key(2).verifying_key().to_bytes()), ..Entry::member(RandomId(2)) };
        let removed = Entry { is_removed: true, ..Entry::member(incarnation(3)) };
        let known = Roster((1..).map(NodeId).zip([Entry::member(incarnation(1)), pinned, removed]).collect());
        let admitted = |endorsements| {
            let mut roster = known.clone();
            roster.extend(endorsements);
            Vec::from_iter((3..=6).filter(|node| roster.contains(NodeId((*node).into()), incarnation(*node))))
        };
        assert_eq!(admitted(vec![endorse(5, 4), endorse(1, 5), endorse(2, 6)]), [4, 5, 6]);
        assert_eq!(admitted(vec![endorse(3, 4), endorse(5, 5), endorse(4, 6), endorse(1, 3)]), [0; 0], "SEC-22");
        assert_eq!(admitted(vec![Endorsement { signer: endorse(1, 4).signer, ..endorse(4, 4) }]), [0; 0], "SEC-22");
    }
}
