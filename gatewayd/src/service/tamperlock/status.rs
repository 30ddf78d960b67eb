//! Builds the TamperLock status from consensusd's reports. Text from other nodes is truncated here, once for all
//! consumers.

use super::signed_notes::{Origins, signed_by_one, verifier_key};
use crate::diagnostics;
use crate::router::Router;
use crate::text::{bytes, sanitize};
use crate::view::node_name;
use bytes::Bytes;
use mareedb_api::values::{DifferenceKind, GroupKind};
use mareedb_api::{ApiError, SCHEMA_VERSION, v1, values};
use mareedb_ipc::wire::stable::tamperlock::{
    Difference, Hash, Quarantine, QuarantineCause, Rebuilt, SealMark, SignedHead,
};
use mareedb_ipc::wire::tamperlock::{Agreement, ChainView, Healing, ReplicaChain};
use mareedb_ipc::wire::view::ClusterView;
use std::collections::BTreeMap;

/// Returns the response to `GET /v1/tamperlock`, or NOT_READY until consensusd has reported its state.
pub(crate) async fn status(router: &Router) -> Result<v1::TrustStatus, ApiError> {
    let view = router.view().ok_or_else(|| router.not_ready())?;
    let all = router.all_chains().await;
    let groups = Vec::from_iter(all.iter().map(|one| chain(&view, one)));
    let v1::Feature { state, text } = diagnostics::tamperlock(&view, &groups);
    Ok(v1::TrustStatus {
        schema_version: SCHEMA_VERSION,
        state,
        text,
        observed_by: view.me.name.clone(),
        cluster_id: view.me.cluster.map(|id| id.to_string()),
        groups,
    })
}

/// Returns the status of the chains stored on this node.
pub(crate) fn chains(router: &Router, view: &ClusterView) -> Vec<v1::Chain> {
    let chains = router.calls().chains();
    chains.iter().map(|one| chain(view, one)).collect()
}

pub(super) fn chain(view: &ClusterView, chain: &ChainView) -> v1::Chain {
    let origins = Origins::of(view, chain.group);
    let kind = if chain.group.is_meta() { GroupKind::Meta } else { GroupKind::Data };
    let (local, replicas) = (chain.chain.as_ref(), &chain.replicas);
    let agrees = |one: &&ReplicaChain| matches!(one.agreement, Agreement::Equal | Agreement::Behind);
    let nodes = replicas.iter().map(|one| replica_status(view, &origins, one));
    v1::Chain {
        group: chain.group.0.into(),
        kind: kind.into(),
        size: local.map_or(0, |local| local.head.size),
        root: root(local.map(|local| local.head.root)),
        since_revision: local.map_or(0, |local| local.since.0),
        oldest_leaf: local.map_or(0, |local| local.oldest_leaf),
        seal: local.and_then(|local| Some(seal(local.seal?, replicas))),
        mismatch: chain.mismatch.as_ref().map(|mismatch| {
            let nodes = mismatch.nodes.iter();
            v1::Mismatch {
                nodes: nodes.map(|node| node_name(view, *node)).collect(),
                has_majority: mismatch.has_majority,
                difference: Some(difference(mismatch.difference)),
            }
        }),
        nodes: nodes.collect(),
        agreeing: u32::try_from(replicas.iter().filter(agrees).count()).unwrap_or(u32::MAX),
        origin: origins.chain,
    }
}

fn root(hash: Option<Hash>) -> Bytes {
    hash.map_or_else(Bytes::new, |hash| Bytes::copy_from_slice(&hash))
}

/// Returns the status of a seal, with the root that most replicas computed for it.
fn seal(mark: SealMark, replicas: &[ReplicaChain]) -> v1::Seal {
    let mut counts: BTreeMap<Hash, u32> = BTreeMap::new();
    let seals = replicas.iter().filter_map(|replica| replica.seal.as_ref());
    for seal in seals.filter(|seal| seal.head.size == mark.size) {
        *counts.entry(seal.head.root).or_default() += 1;
    }
    let most = counts.into_iter().max_by_key(|(_, count)| *count);
    v1::Seal {
        size: mark.size,
        revision: mark.revision.0,
        at_unix_ms: mark.revision.unix_ms(),
        root: root(most.map(|(root, _)| root)),
        agreeing: most.map_or(0, |(_, count)| count),
    }
}

fn difference(difference: Difference) -> v1::Difference {
    let (kind, leaf, log_index, revision) = match difference {
        Difference::Chain { leaf, index, revision } => (DifferenceKind::Chain, leaf, Some(index), revision),
        Difference::Seal(seal) => {
            let leaf = seal.size.saturating_sub(1);
            (DifferenceKind::Seal, leaf, None, Some(seal.revision))
        }
    };
    v1::Difference {
        kind: kind.into(),
        leaf,
        log_index,
        revision: revision.map(|revision| revision.0),
        text: difference.to_string(),
    }
}

fn replica_status(view: &ClusterView, origins: &Origins, replica: &ReplicaChain) -> v1::ChainCopy {
    let agreement = match replica.agreement {
        Agreement::Equal => values::Agreement::Equal,
        Agreement::Behind => values::Agreement::Behind,
        Agreement::Differs => values::Agreement::Differs,
        Agreement::Quarantined => values::Agreement::Quarantined,
        Agreement::Unknown => values::Agreement::Unknown,
    };
    let key = verifier_key(view, replica.node, &replica.public_key);
    let note = |origin: &str, signed: Option<&SignedHead>| {
        let both = key.as_ref().zip(signed);
        both.map_or_else(String::new, |(key, head)| signed_by_one(origin, key, head))
    };
    let (head, seal) = (replica.head.as_ref(), replica.seal.as_ref());
    let (integrity, healing) = (&replica.integrity, replica.healing.as_ref());
    v1::ChainCopy {
        node: node_name(view, replica.node),
        is_voter: replica.is_voter,
        agreement: agreement.into(),
        size: head.map_or(0, |signed| signed.head.size),
        root: root(head.map(|signed| signed.head.root)),
        key: key.as_ref().map(ToString::to_string).unwrap_or_default(),
        signed_head: note(&origins.chain, head),
        signed_seal: note(&origins.seal, seal),
        seal_size: seal.map_or(0, |signed| signed.head.size),
        is_sealing: replica.is_sealing,
        is_unconfirmed: integrity.is_unconfirmed,
        quarantine: (integrity.quarantine.as_ref()).map(|one| quarantine(view, one, healing)),
        last_rebuild: integrity.rebuilt.as_ref().map(|one| rebuilt(view, one)),
    }
}

fn cause(cause: &QuarantineCause) -> values::QuarantineCause {
    match cause {
        QuarantineCause::Damaged(_) => values::QuarantineCause::Damaged,
        QuarantineCause::Outvoted(_) => values::QuarantineCause::Outvoted,
        QuarantineCause::Ordered => values::QuarantineCause::Ordered,
        QuarantineCause::Discarded => values::QuarantineCause::Discarded,
        QuarantineCause::Forked => values::QuarantineCause::Forked,
    }
}

fn quarantine(view: &ClusterView, of: &Quarantine, healing: Option<&Healing>) -> v1::Quarantine {
    let (healing, healing_text) = match healing {
        Some(Healing::Copying { from, bytes: received }) => {
            let (from, received) = (node_name(view, *from), bytes(*received));
            let text = format!("the replica is being rebuilt from {from} ({received} received)");
            (values::Healing::Copying, text)
        }
        Some(Healing::Waiting(reason)) => {
            let text = format!("recovery is waiting and will continue automatically: {}", sanitize(reason));
            (values::Healing::Waiting, text)
        }
        Some(Healing::NeedsOperator(reason)) => {
            let text = format!("recovery requires an operator: {}", sanitize(reason));
            (values::Healing::NeedsOperator, text)
        }
        None => {
            let text = "the node has not reported its recovery state yet";
            (values::Healing::Waiting, text.to_owned())
        }
    };
    v1::Quarantine {
        cause: cause(&of.cause).into(),
        cause_text: sanitize(&of.cause.to_string()),
        difference: of.cause.difference().map(difference),
        since_unix_ms: of.since_unix_ms,
        healing: healing.into(),
        healing_text,
    }
}

fn rebuilt(view: &ClusterView, rebuilt: &Rebuilt) -> v1::Rebuilt {
    v1::Rebuilt {
        at_unix_ms: rebuilt.unix_ms,
        cause: cause(&rebuilt.quarantine.cause).into(),
        cause_text: sanitize(&rebuilt.quarantine.cause.to_string()),
        from: rebuilt.from.map(|node| node_name(view, node)),
        old_files: format!("state/suspect-{}", rebuilt.suspect),
    }
}
