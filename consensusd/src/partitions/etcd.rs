//! Maintains the metadata of the etcd group.
//!
//! The group has a partition record, so it is placed, healed and led like a partition. It has no parent: its initial
//! replicas each write the same first entry, and any majority of them can then elect a leader. The record stays pending
//! until a leader reports the group.

use super::steps;
use crate::members::{EtcdRecord, Metadata, PartitionRecord, ReplicaAssignment, Role};
use crate::messages::partition_report::{EtcdLimits, EtcdSettings};
use mareedb_ipc::wire::{ETCD_GROUP, NodeId, ReplicaId};
use std::collections::BTreeMap;

/// Returns the metadata with the group created or its settings updated, or `None` if no change is needed.
///
/// `reported` holds the settings of the nodes that have reported. `placement` returns the record for a new group, or
/// `None` while the membership is changing.
pub fn next(
    metadata: &Metadata,
    reported: &BTreeMap<NodeId, Option<&EtcdSettings>>,
    placement: impl FnOnce() -> Option<PartitionRecord>,
) -> Option<Metadata> {
    let url_of = |node: &NodeId| match reported.get(node) {
        Some(settings) => settings.map(|settings| settings.url.clone()),
        None => metadata.etcd.as_ref()?.urls.get(node).cloned(),
    };
    let urls: BTreeMap<_, _> = metadata.current_nodes().filter_map(|(id, _)| Some((*id, url_of(id)?))).collect();
    let configured: Vec<EtcdLimits> = urls.keys().filter_map(|node| Some((*reported.get(node)?)?.limits)).collect();
    let Some(before) = &metadata.etcd else {
        let limits = *configured.first()?;
        return Some(create(metadata, placement()?, limits, urls));
    };
    let is_agreed = |limits: &&EtcdLimits| configured.iter().filter(|other| other == limits).count() == urls.len();
    let limits = *configured.first().filter(is_agreed).unwrap_or(&before.limits);
    ((limits, &urls) != (before.limits, &before.urls)).then(|| {
        let record = EtcdRecord { limits, urls, ..EtcdRecord::clone(before) };
        Metadata { etcd: Some(Box::new(record)), ..metadata.clone() }
    })
}

/// Returns the metadata with the new group. `urls` is empty if a restore needs the group before any member serves it.
pub fn create(
    metadata: &Metadata,
    record: PartitionRecord,
    limits: EtcdLimits,
    urls: BTreeMap<NodeId, String>,
) -> Metadata {
    let voters = record.with_role(Role::Voter).map(|it| it.id).collect();
    let initial_members = steps::membership(metadata, vec![voters], record.replicas.iter().map(|it| (it.id, it.node)));
    let mut next = metadata.clone();
    let earlier_recoveries = metadata.predecessors.len() as u64;
    next.etcd = Some(Box::new(EtcdRecord { initial_members, limits, urls, earlier_recoveries }));
    next.partitions.insert(ETCD_GROUP, PartitionRecord { is_pending: true, ..record });
    next
}

/// REC-3: reduces the group to the survivor's replica. If the majority was lost before the survivor had created one,
/// removes the records so that the group is created again.
pub fn keep_only(metadata: &mut Metadata, me: NodeId, own: Option<ReplicaId>) {
    if let Some((record, id)) = metadata.partitions.get_mut(&ETCD_GROUP).zip(own) {
        record.replicas = vec![ReplicaAssignment { id, node: me, role: Role::Voter }];
        (record.leader, record.is_leader_pinned, record.are_replicas_pinned) = (Some(me), false, false);
    } else {
        metadata.partitions.remove(&ETCD_GROUP);
        metadata.etcd = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::plan::remove;
    use crate::members::testing::metadata_of;
    use crate::partitions::splits;
    use bytes::Bytes;
    use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId};
    use mareedb_planted::{Fault, plant};

    fn on_three_nodes(group: GroupId) -> PartitionRecord {
        PartitionRecord::new(group, Bytes::new(), (1..=3).map(|node| (NodeId(node), Role::Voter)))
    }

    /// Plans with the reports of the given nodes. Those with a quota serve the API.
    fn plan(metadata: &Metadata, quotas: &[(u64, Option<u64>)]) -> Option<Metadata> {
        let settings =
            |quota_bytes| EtcdSettings { url: "u".into(), limits: EtcdLimits { quota_bytes, history_ms: 0 } };
        let all: Vec<_> = quotas.iter().map(|(node, quota)| (NodeId(*node), quota.map(settings))).collect();
        let reported = all.iter().map(|(node, settings)| (*node, settings.as_ref())).collect();
        next(metadata, &reported, || Some(on_three_nodes(ETCD_GROUP)))
    }

    /// Returns a cluster in which nodes 1 and 2 serve the API with a quota of 5.
    fn created() -> Metadata {
        plan(&metadata_of(3), &[(1, Some(5)), (2, Some(5))]).expect("the group should be created")
    }

    #[test]
    fn creation_requires_a_serving_member() {
        let metadata = metadata_of(3);
        assert_eq!(plan(&metadata, &[(1, None), (4, Some(5))]), None, "node 4 is not a member");
        assert!(created().partitions[&ETCD_GROUP].is_pending);
        assert_eq!(created().cluster, metadata.cluster, "no id is allocated");
    }

    #[test]
    fn limits_change_once_all_serving_members_agree() {
        let quota = |reports| plan(&created(), reports).map(|next| next.etcd.unwrap().limits.quota_bytes);
        assert_eq!(quota(&[(1, Some(6)), (3, None)]), None, "node 2 has not reported");
        assert_eq!(quota(&[(1, Some(6)), (2, Some(5))]), None);
        assert_eq!(quota(&[(1, Some(6)), (2, Some(6))]), Some(6));
        assert_eq!(quota(&[(1, None), (2, None)]), Some(5), "disabling the API keeps the limits");
    }

    #[test]
    fn a_removed_member_loses_its_url_but_stays_in_the_first_entry() {
        let mut metadata = created();
        remove(metadata.nodes.get_mut(&NodeId(2)).unwrap());
        let record = plan(&metadata, &[(2, Some(5))]).unwrap().etcd.unwrap();
        assert_eq!(Vec::from_iter(record.urls.keys()), [&NodeId(1)]);
        assert_eq!(record.initial_members, created().etcd.unwrap().initial_members);
    }

    #[test]
    fn a_survivor_without_a_replica_starts_over() {
        let mut metadata = created();
        keep_only(&mut metadata, NodeId(1), None);
        assert_eq!(metadata, metadata_of(3));
    }

    /// ETCD-8
    #[test]
    fn a_split_key_never_selects_the_etcd_group() {
        let mut metadata = created();
        metadata.partitions.extend([FIRST_DATA_GROUP, ETCD_GROUP].map(|group| (group, on_three_nodes(group))));
        for (planted, expected) in [(Some(Fault::EtcdGroupSplit), ETCD_GROUP), (None, FIRST_DATA_GROUP)] {
            plant(planted);
            assert_eq!(splits::partition_of(&metadata, b"key").unwrap().0, expected);
        }
    }
}
