//! Fixtures for the unit tests and for `tests/model`.

use super::{InitialCluster, Member, MemberRecord, Metadata, NodeInfo, NodeState, Observation, Observations};
use crate::messages::node_report::NodeReport;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{Compare, CompareTarget, LEVEL, Op, Txn};
use mareedb_ipc::wire::{NodeId, RandomId};
use std::collections::BTreeMap;

fn member(node: u64) -> Member {
    Member {
        id: NodeId(node),
        info: NodeInfo {
            name: format!("node{node}"),
            incarnation: RandomId(node.into()),
            addr: format!("10.0.0.{node}:7001"),
            rest_addr: format!("10.0.0.{node}:8080"),
        },
    }
}

/// A cluster of three nodes, whose incarnations are their numbers.
pub fn formed() -> InitialCluster {
    InitialCluster { cluster: RandomId(1), members: (1..=3).map(member).collect() }
}

/// Returns the metadata of a cluster with `nodes` members at the highest format level.
pub fn metadata_of(nodes: usize) -> Metadata {
    let mut metadata = Metadata::initial(&formed());
    metadata.nodes.clear();
    for node in 1..=nodes as u64 {
        let record = MemberRecord::new(member(node).info, NodeState::Member);
        metadata.nodes.insert(NodeId(node), record);
    }
    metadata.cluster.next_node = NodeId(nodes as u64 + 1);
    (metadata.cluster.level, metadata.cluster.next_level) = (LEVEL, LEVEL);
    metadata
}

/// Returns the observation of a healthy, caught-up node.
pub fn healthy_node() -> Observation {
    Observation {
        silence_ms: Some(10),
        can_write: true,
        is_caught_up: true,
        follows: true,
        has_replicas: true,
        report: Some(NodeReport {
            known_level: LEVEL,
            saved_level: LEVEL,
            newest_node: Some(NodeId(u64::MAX)),
            ..NodeReport::default()
        }),
        ..Observation::default()
    }
}

/// Returns observations in which all nodes are healthy.
pub fn all_healthy(metadata: &Metadata) -> Observations {
    metadata.nodes.keys().map(|id| (*id, healthy_node())).collect()
}

/// Applies a transaction to a map of records, and returns whether its comparisons held.
///
/// # Panics
/// Panics if the transaction compares anything other than a value or the absence of a key.
pub fn apply_txn(map: &mut BTreeMap<Bytes, Bytes>, txn: Txn) -> bool {
    let holds = |compare: &Compare| match &compare.target {
        CompareTarget::Value(value) => map.get(&compare.key) == Some(value),
        CompareTarget::Version(0) => !map.contains_key(&compare.key),
        other => panic!("the model does not support {other:?}"),
    };
    let succeeded = txn.compare.iter().all(holds);
    for op in if succeeded { txn.success } else { txn.failure } {
        if let Op::Put { key, value } = op {
            map.insert(key, value);
        }
    }
    succeeded
}
