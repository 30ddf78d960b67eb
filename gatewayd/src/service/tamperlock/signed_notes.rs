//! Heads and their signatures as signed notes, which tools of transparency logs read.

use crate::view::node_name;
use mareedb_api::v1;
use mareedb_ipc::wire::lasting::tamperlock::{Head, SignedHead};
use mareedb_ipc::wire::tamperlock::Cosigned;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, NodeId};
use mareedb_trust::checkpoint::{Checkpoint, chain_origin, seal_origin};
use mareedb_trust::note::{Note, VerifierKey};

/// The first lines of a group's notes.
pub(super) struct Origins {
    pub(super) chain: String,
    pub(super) seal: String,
}

impl Origins {
    pub(super) fn of(view: &ClusterView, group: GroupId) -> Origins {
        let cluster = view.me.cluster.map(|id| id.to_string());
        let cluster = cluster.unwrap_or_default();
        Origins { chain: chain_origin(&cluster, group.0), seal: seal_origin(&cluster, group.0) }
    }
}

/// A node's verifier key; `None`: its public key is not known.
pub(crate) fn verifier_key(view: &ClusterView, node: NodeId, key: &[u8]) -> Option<VerifierKey> {
    let key = key.try_into().ok()?;
    Some(VerifierKey::new(&node_name(view, node), key))
}

fn unsigned(origin: &str, head: Head) -> Note {
    Note::new(Checkpoint { origin: origin.to_owned(), size: head.size, root: head.root })
}

/// A head with the signature of one node.
pub(super) fn signed_by_one(origin: &str, key: &VerifierKey, signed: &SignedHead) -> String {
    let mut note = unsigned(origin, signed.head);
    note.add_signature(key, &signed.signature);
    note.to_string()
}

/// A head with the signatures of the voters, and their keys.
pub(super) fn cosigned(view: &ClusterView, group: GroupId, signed: &Cosigned) -> v1::Checkpoint {
    let mut note = unsigned(&Origins::of(view, group).chain, signed.head);
    let mut keys = Vec::new();
    for signer in &signed.signers {
        let Some(key) = verifier_key(view, signer.node, &signer.public_key) else {
            continue;
        };
        if let Some(signature) = &signer.signature {
            note.add_signature(&key, signature);
        }
        keys.push(key.to_string());
    }
    v1::Checkpoint {
        checkpoint: note.to_string(),
        keys,
        voters: u32::try_from(signed.signers.len()).unwrap_or(u32::MAX),
        partitions: view.partitions().iter().map(|partition| partition.id.0.into()).collect(),
    }
}
