//! The metadata records, which describe the desired state of the cluster. They are ordinary keys in the meta group, and
//! only its leader writes them.
//!
//! Each value is a version followed by a record. Newer versions append fields, which older versions ignore. See
//! docs/formats/metadata.md for the format.

pub(super) mod partition;

use super::{Endorsement, InitialCluster, Member, NodeInfo, PartitionRecord};
use crate::messages::partition_report::EtcdLimits;
use crate::messages::raft::Membership;
use bytes::Bytes;
use mareedb_ipc::wire::partition::PartitionSettings;
use mareedb_ipc::wire::stable::command::{Compare, CompareOp, CompareTarget, Op, Txn};
use mareedb_ipc::wire::stable::members::{
    AUDIT_RECORD_PREFIX, Announcement, AuditRecord, CLUSTER_RECORD_KEY as CLUSTER, ETCD_RECORD_KEY, POLICY_RECORD_KEY,
};
use mareedb_ipc::wire::{GroupId, NodeId, RandomId, ReplicaId, WireError, decode_first, encode};
use mareedb_ipc::world::min_level;
use mareedb_planted::planted;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Like every key that consensusd reads, this must not sort before [`POLICY_RECORD_KEY`].
const ANNOUNCED: &str = "expected";
const ENDORSEMENT: &str = "endorsement/";
const NODE: &str = "node/";
const LICENCE: &str = "licence";
const PARTITION: &str = "partition/";
const PLACEMENT: &str = "placement";
const PREDECESSORS: &str = "predecessors";
const RECOVERIES: &str = "recoveries";
const ZONES: &str = "zones";
const VERSION: u8 = 1;
/// Number of metadata changes after which an audit record is overwritten.
const AUDIT_RECORDS_MAX: u64 = 10_000;
/// The first allocated replica number. The initial members' replicas use their node ids. Numbers are never reused
/// (RAFT-5).
const FIRST_REPLICA_NUMBER: u32 = 1 << 16;

/// The `cluster` record, which holds the cluster-wide state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRecord {
    /// Number of metadata changes so far. Every change compares this record, which ensures that it is based on the
    /// current metadata (MEM-3).
    pub changes: u64,
    /// The format level of all groups' logs. See [`LEVEL`](mareedb_ipc::wire::stable::command::LEVEL).
    pub level: u32,
    /// The target format level. It equals `level` unless the level is being raised.
    pub next_level: u32,
    /// The id of the next node. Node, group and replica ids are never reused.
    pub next_node: NodeId,
    /// The id of the next group.
    pub next_group: u32,
    /// The number in the next replica's id.
    pub next_replica: u32,
}

/// The `node/ID` record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// The node's name, incarnation and addresses.
    pub info: NodeInfo,
    /// The node's membership state.
    pub state: NodeState,
    /// The node's public signing key. Empty until the node has reported it.
    pub public_key: Bytes,
    /// Whether the node is a permanent learner that never votes.
    pub reads_only: bool,
    /// The member that this node replaces once it has joined.
    pub replaces: Option<NodeId>,
    /// Whether the node is permanently lost, so that its removal does not wait for it.
    pub is_lost: bool,
}

impl MemberRecord {
    /// Creates the record of a new or joining member.
    pub fn new(info: NodeInfo, state: NodeState) -> MemberRecord {
        MemberRecord { info, state, public_key: Bytes::new(), reads_only: false, replaces: None, is_lost: false }
    }

    /// Whether the node is currently eligible to vote.
    pub fn may_vote(&self) -> bool {
        self.state == NodeState::Member && !self.reads_only
    }
}

/// A node's membership state. This type is stored, so add variants only at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    /// The node is receiving its replicas.
    Joining,
    /// The node is a full member.
    Member,
    /// The node is giving up its replicas.
    Leaving,
    /// The node was removed. Its record is kept forever, and its id is never reused.
    Removed,
}

/// The `etcd` record, which is created together with the etcd group's partition record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdRecord {
    /// The first entry of the group's log. It never changes, so all initial replicas write the same one (FORM-3).
    pub initial_members: Membership,
    /// The limits that a leader uses if it does not serve the API itself.
    pub limits: EtcdLimits,
    /// The URL of each member that serves the API.
    pub urls: BTreeMap<NodeId, String>,
    /// The number of recoveries before the group was created. Each lost cluster may have had an etcd group that its
    /// survivor never learned of, so the new group skips those revisions (ETCD-11). It never changes.
    pub earlier_recoveries: u64,
}

/// All metadata records at one revision of the meta group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metadata {
    /// The cluster-wide counters and format levels.
    pub cluster: ClusterRecord,
    /// The member records.
    pub nodes: BTreeMap<NodeId, MemberRecord>,
    /// The `licence` record: the text that an operator installed, or empty. It is only displayed.
    pub licence: String,
    /// The `auth` record: users and permissions, or empty if there are none. Only gateways decode it.
    pub policy: Bytes,
    /// The partition records, including the etcd group's. A single partition that every member hosts has none.
    pub partitions: BTreeMap<GroupId, PartitionRecord>,
    /// The `placement` record.
    pub placement: PartitionSettings,
    /// The `predecessors` record: the clusters that lost their majority and were recovered as this one.
    pub predecessors: Vec<RandomId>,
    /// The `etcd` record, or `None` if no member has served that API yet.
    pub etcd: Option<Box<EtcdRecord>>,
    /// The `zones` record: the `cluster.zone` of each member that has one.
    pub zones: BTreeMap<NodeId, String>,
    /// The `recoveries` record: for each partition that is being recovered, the survivor and its lowest new term.
    pub recoveries: BTreeMap<GroupId, (ReplicaId, u64)>,
    /// The `expected` record. An id without a member record is reserved for a node that has not been started.
    pub announced: BTreeMap<NodeId, Announcement>,
    /// The `endorsement/ID` records, one for each node that release 0.5 or a later one has added.
    pub endorsements: BTreeMap<NodeId, Endorsement>,
}

fn value<T: Serialize>(record: &T) -> Bytes {
    encode(&(VERSION, record)).into()
}

fn parse<T: DeserializeOwned>(value: &[u8]) -> Result<T, WireError> {
    let ((_, record), _): ((u8, T), _) = decode_first(value)?;
    Ok(record)
}

impl Metadata {
    /// Creates metadata that holds only the given cluster and member records.
    pub fn new(cluster: ClusterRecord, nodes: BTreeMap<NodeId, MemberRecord>) -> Metadata {
        Metadata {
            cluster,
            nodes,
            licence: String::new(),
            policy: Bytes::new(),
            partitions: BTreeMap::new(),
            placement: PartitionSettings::default(),
            predecessors: Vec::new(),
            etcd: None,
            zones: BTreeMap::new(),
            recoveries: BTreeMap::new(),
            announced: BTreeMap::new(),
            endorsements: BTreeMap::new(),
        }
    }

    /// Returns the initial metadata of a cluster that has just formed or that predates metadata records.
    pub fn initial(formed: &InitialCluster) -> Metadata {
        let record = |member: &Member| MemberRecord::new(member.info.clone(), NodeState::Member);
        let last = formed.members.iter().map(|member| member.id.0).max();
        let cluster = ClusterRecord {
            changes: 0,
            level: min_level(),
            next_level: min_level(),
            next_node: NodeId(last.unwrap_or_default() + 1),
            next_group: u32::try_from(InitialCluster::groups().len()).expect("the initial group count fits in u32"),
            next_replica: FIRST_REPLICA_NUMBER,
        };
        Metadata::new(cluster, formed.members.iter().map(|member| (member.id, record(member))).collect())
    }

    /// Decodes the metadata from key-value pairs. Returns `None` if it does not exist yet.
    ///
    /// # Errors
    /// Returns an error if a record is malformed.
    pub fn read<'a>(items: impl Iterator<Item = (&'a Bytes, &'a Bytes)>) -> Result<Option<Metadata>, WireError> {
        let (mut cluster, mut policy) = (None, Bytes::new());
        let (mut nodes, mut licence) = (BTreeMap::new(), String::new());
        let (mut partitions, mut placement) = (BTreeMap::new(), PartitionSettings::default());
        let (mut predecessors, mut etcd, mut zones) = (Vec::new(), None, BTreeMap::new());
        let (mut recoveries, mut announced, mut endorsements) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        for (key, value) in items {
            // Skip keys written by newer versions.
            let Ok(key) = std::str::from_utf8(key) else {
                continue;
            };
            if key == CLUSTER {
                cluster = Some(parse(value)?);
            } else if key == POLICY_RECORD_KEY {
                policy = parse(value)?;
            } else if key == PLACEMENT {
                placement = parse(value)?;
            } else if let Some(id) = key.strip_prefix(PARTITION).and_then(|id| id.parse().ok()) {
                partitions.insert(GroupId(id), parse(value)?);
            } else if key == PREDECESSORS {
                predecessors = parse(value)?;
            } else if key == ETCD_RECORD_KEY {
                etcd = Some(parse(value)?);
            } else if key == RECOVERIES {
                recoveries = parse(value)?;
            } else if key == ANNOUNCED {
                announced = parse(value)?;
            } else if key.starts_with(ENDORSEMENT) {
                let endorsement: Endorsement = parse(value)?;
                endorsements.insert(endorsement.node, endorsement);
            } else if key == ZONES {
                zones = parse(value)?;
            } else if key == LICENCE {
                licence = parse(value).unwrap_or_default();
            } else if let Some(id) = key.strip_prefix(NODE).and_then(|id| id.parse().ok()) {
                nodes.insert(NodeId(id), parse(value)?);
            }
        }
        Ok(cluster.map(|cluster| Metadata {
            cluster,
            nodes,
            licence,
            policy,
            partitions,
            placement,
            predecessors,
            etcd,
            zones,
            recoveries,
            announced,
            endorsements,
        }))
    }

    /// Returns the transaction that writes the initial records, unless metadata already exists.
    pub fn initial_write(&self) -> Txn {
        let mut txn = self.write(CompareTarget::Version(0), |_, _| true, false);
        if !self.policy.is_empty() {
            txn.success.push(Op::Put { key: POLICY_RECORD_KEY.into(), value: value(&self.policy) });
        }
        txn
    }

    /// MEM-3: returns the transaction that updates `before` to `self`. It fails if the metadata has changed in the
    /// meantime.
    pub fn change(mut self, before: &Metadata) -> Txn {
        self.cluster.changes = before.cluster.changes + 1;
        let compared = CompareTarget::Value(value(&before.cluster));
        let has_new_licence = self.licence != before.licence;
        let is_changed = |id: &NodeId, record: &MemberRecord| before.nodes.get(id) != Some(record);
        let mut txn = self.write(compared, is_changed, has_new_licence);
        if self.policy != before.policy {
            txn.success.push(Op::Put { key: POLICY_RECORD_KEY.into(), value: value(&self.policy) });
        }
        if self.placement != before.placement {
            txn.success.push(Op::Put { key: PLACEMENT.into(), value: value(&self.placement) });
        }
        if self.predecessors != before.predecessors {
            txn.success.push(Op::Put { key: PREDECESSORS.into(), value: value(&self.predecessors) });
        }
        if self.recoveries != before.recoveries {
            txn.success.push(Op::Put { key: RECOVERIES.into(), value: value(&self.recoveries) });
        }
        if self.announced != before.announced {
            txn.success.push(Op::Put { key: ANNOUNCED.into(), value: value(&self.announced) });
        }
        for (NodeId(id), record) in self.endorsements.iter().filter(|(id, _)| !before.endorsements.contains_key(id)) {
            txn.success.push(Op::Put { key: format!("{ENDORSEMENT}{id}").into(), value: value(record) });
        }
        if self.zones != before.zones {
            txn.success.push(Op::Put { key: ZONES.into(), value: value(&self.zones) });
        }
        if self.etcd != before.etcd {
            txn.success.push(match &self.etcd {
                Some(record) => Op::Put { key: ETCD_RECORD_KEY.into(), value: value(record) },
                None => Op::Delete { key: ETCD_RECORD_KEY.into() },
            });
        }
        let key = |GroupId(id): &GroupId| Bytes::from(format!("{PARTITION}{id}"));
        let changed = self.partitions.iter().filter(|(group, record)| before.partitions.get(group) != Some(record));
        txn.success.extend(changed.map(|(group, record)| Op::Put { key: key(group), value: value(record) }));
        let gone = before.partitions.keys().filter(|group| !self.partitions.contains_key(group));
        txn.success.extend(gone.map(|group| Op::Delete { key: key(group) }));
        planted!(RowsUncompared => txn.compare.clear());
        txn
    }

    /// Like [`Metadata::change`], but also writes the audit record of an operator's change.
    pub fn change_by(self, before: &Metadata, audit_record: &AuditRecord) -> Txn {
        let key = format!("{AUDIT_RECORD_PREFIX}{:04}", before.cluster.changes % AUDIT_RECORDS_MAX).into();
        let mut txn = self.change(before);
        txn.success.push(Op::Put { key, value: value(audit_record) });
        txn
    }

    fn write(
        &self,
        compared: CompareTarget,
        is_written: impl Fn(&NodeId, &MemberRecord) -> bool,
        has_new_licence: bool,
    ) -> Txn {
        let put = |key: String, value| Op::Put { key: key.into(), value };
        let nodes = self.nodes.iter().filter(|(id, record)| is_written(id, record));
        let nodes = nodes.map(|(NodeId(id), record)| put(format!("{NODE}{id}"), value(record)));
        Txn {
            compare: vec![Compare { key: CLUSTER.into(), target: compared, op: CompareOp::Equal }],
            success: nodes
                .chain(has_new_licence.then(|| put(LICENCE.to_owned(), value(&self.licence))))
                .chain([put(CLUSTER.to_owned(), value(&self.cluster))])
                .collect(),
            failure: Vec::new(),
        }
    }

    /// Returns the node with this name, excluding removed nodes. If a replacement has the same name, the node being
    /// replaced is returned.
    pub fn by_name(&self, name: &str) -> Option<(NodeId, &MemberRecord)> {
        let mut nodes = self.current_nodes();
        nodes.find(|(_, record)| record.info.name == name).map(|(id, record)| (*id, record))
    }

    /// Returns the node with this incarnation, including removed nodes.
    pub fn by_incarnation(&self, incarnation: RandomId) -> Option<(NodeId, &MemberRecord)> {
        let mut nodes = self.nodes.iter();
        nodes.find(|(_, record)| record.info.incarnation == incarnation).map(|(id, record)| (*id, record))
    }

    /// Returns the nodes that have not been removed.
    pub fn current_nodes(&self) -> impl Iterator<Item = (&NodeId, &MemberRecord)> + Clone {
        let nodes = self.nodes.iter();
        nodes.filter(|(_, record)| record.state != NodeState::Removed)
    }

    /// Returns the cluster description for a joining node. That node is listed last, because the first member is taken
    /// to be the founder.
    pub fn invitation(&self, cluster: RandomId, to: NodeId) -> InitialCluster {
        let (me, mut members): (Vec<Member>, Vec<Member>) =
            self.members().into_iter().partition(|member| member.id == to);
        members.extend(me);
        InitialCluster { cluster, members }
    }

    /// Whether a node may vote and is not being replaced by a read-only node.
    pub fn stays_voter(&self, node: NodeId) -> bool {
        let ends = |(_, record): (&NodeId, &MemberRecord)| {
            record.state == NodeState::Joining && record.reads_only && record.replaces == Some(node)
        };
        self.nodes.get(&node).is_some_and(MemberRecord::may_vote) && !self.current_nodes().any(ends)
    }

    /// Counts the other nodes among `nodes` that are in the zone of `node`.
    pub fn zone_mates(&self, node: NodeId, nodes: impl IntoIterator<Item = NodeId>) -> usize {
        let Some(zone) = self.zones.get(&node) else { return 0 };
        nodes.into_iter().filter(|other| *other != node && self.zones.get(other) == Some(zone)).count()
    }

    /// Whether a node has been removed from the cluster.
    pub fn is_removed(&self, node: NodeId) -> bool {
        let record = self.nodes.get(&node);
        record.is_some_and(|record| record.state == NodeState::Removed)
    }

    /// The nodes that belong to the cluster, in the order of their ids.
    pub fn members(&self) -> Vec<Member> {
        self.current_nodes().map(|(id, record)| Member { id: *id, info: record.info.clone() }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::testing::apply_txn;
    use crate::testing::formed;
    use mareedb_ipc::testing::hex;
    use mareedb_planted::{Fault, plant};
    use proptest::prelude::*;

    fn written(metadata: &Metadata) -> BTreeMap<Bytes, Bytes> {
        let puts = metadata.initial_write().success.into_iter();
        puts.map(|op| match op {
            Op::Put { key, value } => (key, value),
            other => panic!("{other:?}"),
        })
        .collect()
    }

    #[test]
    fn record_encoding_is_stable() {
        let mut one = formed();
        one.members.truncate(1);
        let metadata = Metadata::initial(&one);
        let written = written(&metadata);
        let keys: Vec<&[u8]> = written.keys().map(|key| &key[..]).collect();
        assert_eq!(keys, [&b"cluster"[..], b"node/1"]);
        assert_eq!(written[&b"cluster"[..]], hex("01 00 05 05 02 02 808004"));
        let info = [
            &hex("01 05")[..],
            b"node1",
            &hex("01 0d"),
            b"10.0.0.1:7001",
            &hex("0d"),
            b"10.0.0.1:8080",
            &hex("01 00 00 00 00"),
        ];
        assert_eq!(written[&b"node/1"[..]], info.concat());
    }

    #[test]
    fn decoding_ignores_fields_and_keys_of_newer_versions() {
        let metadata = Metadata::initial(&formed());
        let mut written = written(&metadata);
        assert_eq!(Metadata::read(written.iter()).unwrap(), Some(metadata.clone()));
        for value in written.values_mut() {
            *value = [&[VERSION + 1], &value[1..], b"more"].concat().into();
        }
        written.insert("node/3/more".into(), Bytes::new());
        written.insert("other".into(), Bytes::new());
        written.insert(Bytes::from_static(b"\xff"), Bytes::new());
        assert_eq!(Metadata::read(written.iter()).unwrap(), Some(metadata.clone()));
        written.remove(&b"cluster"[..]);
        assert_eq!(Metadata::read(written.iter()).unwrap(), None);
        written.insert("cluster".into(), Bytes::new());
        assert!(Metadata::read(written.iter()).is_err());
        assert_eq!(metadata.members(), formed().members);
    }

    /// MEM-3
    #[test]
    fn change_compares_its_base_metadata() {
        let before = Metadata::initial(&formed());
        let mut after = before.clone();
        after.nodes.get_mut(&NodeId(2)).unwrap().state = NodeState::Leaving;
        let txn = after.change(&before);
        let compared = CompareTarget::Value(value(&before.cluster));
        assert_eq!(txn.compare[0].target, compared);
        let written = txn.success.iter().map(|op| match op {
            Op::Put { key, .. } => std::str::from_utf8(key).unwrap(),
            other => panic!("{other:?}"),
        });
        assert_eq!(written.collect::<Vec<_>>(), ["node/2", "cluster"]);
        // A second change based on the same metadata finds a different value.
        let Some(Op::Put { value: now, .. }) = txn.success.last() else {
            panic!("the cluster record must be written last");
        };
        assert_ne!(CompareTarget::Value(now.clone()), compared);
    }

    #[test]
    fn licence_is_a_separate_record() {
        let before = Metadata::initial(&formed());
        let mut after = before.clone();
        after.licence = "text".into();
        let mut map = written(&before);
        assert!(apply_txn(&mut map, after.clone().change(&before)));
        assert_eq!(map[&b"licence"[..]], hex("01 04 74657874"));
        after.cluster.changes = 1;
        assert_eq!(Metadata::read(map.iter()).unwrap(), Some(after.clone()));
        assert_eq!(after.clone().change(&after).success.len(), 1, "an unchanged licence is not rewritten");
        // A malformed licence must not make a node fail.
        map.insert("licence".into(), Bytes::from_static(b"?"));
        assert!(Metadata::read(map.iter()).unwrap().is_some());
    }

    #[test]
    fn etcd_record_encoding_is_stable() {
        let before = Metadata::initial(&formed());
        let etcd = Some(Box::new(EtcdRecord {
            initial_members: Membership::default(),
            limits: EtcdLimits { quota_bytes: 7, history_ms: 8 },
            urls: [(NodeId(2), "u".into())].into(),
            earlier_recoveries: 3,
        }));
        let mut map = written(&before);
        assert!(apply_txn(&mut map, Metadata { etcd: etcd.clone(), ..before.clone() }.change(&before)));
        assert_eq!(map[&b"etcd"[..]], hex("01 0000 07 08 01020175 03"));
        assert_eq!(Metadata::read(map.iter()).unwrap().unwrap().etcd, etcd);
    }

    /// MEM-3: two operators remove the last two members concurrently. Without the comparison, both succeed.
    #[test]
    fn one_of_two_concurrent_changes_fails() {
        let removes = |before: &Metadata, node| {
            let mut after = before.clone();
            after.nodes.get_mut(&NodeId(node)).unwrap().state = NodeState::Leaving;
            after.change(before)
        };
        for planted in [None, Some(Fault::RowsUncompared)] {
            plant(planted);
            let mut two = formed();
            two.members.truncate(2);
            let before = Metadata::initial(&two);
            let mut map = written(&before);
            let changes = [removes(&before, 1), removes(&before, 2)];
            let succeed = changes.map(|txn| apply_txn(&mut map, txn));
            let metadata = Metadata::read(map.iter()).unwrap().unwrap();
            let left = metadata.nodes.values().filter(|record| record.may_vote()).count();
            let expected = match planted {
                None => ([true, false], 1),
                Some(_) => ([true, true], 0),
            };
            assert_eq!((succeed, left), expected);
        }
        plant(None);
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(key in "(cluster|node/[0-9]{1,30})", value: Vec<u8>) {
            let (key, value) = (Bytes::from(key), Bytes::from(value));
            let _ = Metadata::read([(&key, &value)].into_iter());
        }
    }
}
