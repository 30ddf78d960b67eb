//! Formats chain heads and their signatures as signed notes, which transparency log tools can read.

use crate::view::node_name;
use mareedb_api::v1;
use mareedb_ipc::wire::stable::tamperlock::{Head, SignedHead};
use mareedb_ipc::wire::tamperlock::Cosigned;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, NodeId};
use mareedb_trust::checkpoint::{Checkpoint, chain_origin, seal_origin};
use mareedb_trust::note::{Note, VerifierKey};

/// The origin lines with which a group's notes start.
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

/// Returns a node's verifier key, or `None` if its public key is unknown.
pub(crate) fn verifier_key(view: &ClusterView, node: NodeId, key: &[u8]) -> Option<VerifierKey> {
    let key = key.try_into().ok()?;
    Some(VerifierKey::new(&node_name(view, node), key))
}

fn unsigned(origin: &str, head: Head) -> Note {
    Note::new(Checkpoint { origin: origin.to_owned(), size: head.size, root: head.root })
}

/// Formats a head as a note signed by one node.
pub(super) fn signed_by_one(origin: &str, key: &VerifierKey, signed: &SignedHead) -> String {
    let mut note = unsigned(origin, signed.head);
    note.add_signature(key, &signed.signature);
    note.to_string()
}

/// Builds a checkpoint from a head and the voters' signatures and keys.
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
