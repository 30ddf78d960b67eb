//! The rows of the meta group: what the cluster is meant to be. They are ordinary keys, written by the meta group's leader alone.
//!
//! A value is a version and a row. Later versions add fields at the end, which earlier ones ignore. Format: docs/formats/rows.md.

pub(super) mod partition;

use super::{Facts, InitialCluster, Member, PartitionRow};
use bytes::Bytes;
use mareedb_ipc::wire::lasting::command::{Compare, CompareOp, CompareTarget, Op, Txn};
use mareedb_ipc::wire::lasting::members::{ACT_ROWS, Act, POLICY_ROW};
use mareedb_ipc::wire::partition::PartitionSettings;
use mareedb_ipc::wire::{GroupId, NodeId, RandomId, WireError, decode_first, encode};
use mareedb_ipc::world::{Failpoint, failpoint};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const CLUSTER: &str = "cluster";
const NODE: &str = "node/";
const LICENCE: &str = "licence";
const PARTITION: &str = "partition/";
const PLACEMENT: &str = "placement";
const PREDECESSORS: &str = "predecessors";
const VERSION: u8 = 1;
/// An act is overwritten after so many changes.
const ACTS: u64 = 10_000;
/// Replicas of the first members have the numbers of their nodes. Later ones get numbers from here on, none of them twice (RAFT-5).
const FIRST_REPLICA_NUMBER: u32 = 1 << 16;

/// The row `cluster`: what concerns all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRow {
    /// How often the rows were changed. Each change compares this row, so that it follows from the rows as they are (MEM-3).
    pub changes: u64,
    /// The level of all groups' logs, see [`LEVEL`](mareedb_ipc::wire::lasting::command::LEVEL).
    pub level: u32,
    /// The level that the logs are to get; the same while none is being raised.
    pub next_level: u32,
    /// The id of the next node. Neither this one nor the next two are ever used again.
    pub next_node: NodeId,
    /// The id of the next group.
    pub next_group: u32,
    /// The number in the next replica's id.
    pub next_replica: u32,
}

/// The row `node/ID`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRow {
    /// The node with its addresses.
    pub facts: Facts,
    /// What it is to the cluster.
    pub state: NodeState,
    /// The public key that it signs with; empty until it has told one.
    pub public_key: Bytes,
    /// Whether it never votes.
    pub reads_only: bool,
    /// The member whose place it takes when it has joined.
    pub replaces: Option<NodeId>,
    /// Whether it leaves without being waited for, since it is gone for good.
    pub is_lost: bool,
}

impl NodeRow {
    /// A node that belongs to the cluster from now on, or is about to.
    pub fn new(facts: Facts, state: NodeState) -> NodeRow {
        NodeRow { facts, state, public_key: Bytes::new(), reads_only: false, replaces: None, is_lost: false }
    }

    /// Whether it may vote now.
    pub fn may_vote(&self) -> bool {
        self.state == NodeState::Member && !self.reads_only
    }
}

/// What a node is to the cluster. Stored: variants are only added at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    /// It gets its replicas.
    Joining,
    /// It belongs to the cluster.
    Member,
    /// It gives its replicas up.
    Leaving,
    /// It belonged to the cluster. Its row stays for ever, and no other node gets its id.
    Removed,
}

/// All rows, as one revision of the meta group has them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rows {
    /// The counters.
    pub cluster: ClusterRow,
    /// The nodes.
    pub nodes: BTreeMap<NodeId, NodeRow>,
    /// The row `licence`: the text that an operator has installed; empty: none has. Only shown.
    pub licence: String,
    /// The row `auth`: users and rights, which only gateways decode; empty: there are none.
    pub policy: Bytes,
    /// The partitions; none while there is only one, of which each member has a replica.
    pub partitions: BTreeMap<GroupId, PartitionRow>,
    /// The row `placement`.
    pub placement: PartitionSettings,
    /// The row `predecessors`: the clusters that have lost their majority, and were recovered as this one.
    pub predecessors: Vec<RandomId>,
}

fn value<T: Serialize>(row: &T) -> Bytes {
    encode(&(VERSION, row)).into()
}

fn parse<T: DeserializeOwned>(value: &[u8]) -> Result<T, WireError> {
    let ((_, row), _): ((u8, T), _) = decode_first(value)?;
    Ok(row)
}

impl Rows {
    /// Rows with these nodes, and nothing else.
    pub fn new(cluster: ClusterRow, nodes: BTreeMap<NodeId, NodeRow>) -> Rows {
        Rows {
            cluster,
            nodes,
            licence: String::new(),
            policy: Bytes::new(),
            partitions: BTreeMap::new(),
            placement: PartitionSettings::default(),
            predecessors: Vec::new(),
        }
    }

    /// The rows of a cluster that has just formed, or that has formed before there were rows.
    pub fn of(formed: &InitialCluster) -> Rows {
        let row = |member: &Member| NodeRow::new(member.facts.clone(), NodeState::Member);
        let last = formed.members.iter().map(|member| member.id.0).max();
        Rows {
            cluster: ClusterRow {
                changes: 0,
                level: 0,
                next_level: 0,
                next_node: NodeId(last.unwrap_or_default() + 1),
                next_group: u32::try_from(InitialCluster::groups().len()).expect("a few"),
                next_replica: FIRST_REPLICA_NUMBER,
            },
            nodes: formed.members.iter().map(|member| (member.id, row(member))).collect(),
            licence: String::new(),
            policy: Bytes::new(),
            partitions: BTreeMap::new(),
            placement: PartitionSettings::default(),
            predecessors: Vec::new(),
        }
    }

    /// The rows among these keys and values; `None`: there are none yet.
    ///
    /// # Errors
    /// A row cannot be read.
    pub fn read<'a>(items: impl Iterator<Item = (&'a Bytes, &'a Bytes)>) -> Result<Option<Rows>, WireError> {
        let (mut cluster, mut policy) = (None, Bytes::new());
        let (mut nodes, mut licence) = (BTreeMap::new(), String::new());
        let (mut partitions, mut placement) = (BTreeMap::new(), PartitionSettings::default());
        let mut predecessors = Vec::new();
        for (key, value) in items {
            // Keys of later versions are passed over.
            let Ok(key) = std::str::from_utf8(key) else {
                continue;
            };
            if key == CLUSTER {
                cluster = Some(parse(value)?);
            } else if key == POLICY_ROW {
                policy = parse(value)?;
            } else if key == PLACEMENT {
                placement = parse(value)?;
            } else if let Some(id) = key.strip_prefix(PARTITION).and_then(|id| id.parse().ok()) {
                partitions.insert(GroupId(id), parse(value)?);
            } else if key == PREDECESSORS {
                predecessors = parse(value)?;
            } else if key == LICENCE {
                licence = parse(value).unwrap_or_default();
            } else if let Some(id) = key.strip_prefix(NODE).and_then(|id| id.parse().ok()) {
                nodes.insert(NodeId(id), parse(value)?);
            }
        }
        Ok(cluster.map(|cluster| Rows { cluster, nodes, licence, policy, partitions, placement, predecessors }))
    }

    /// The transaction that writes all rows, unless there are some.
    pub fn first_write(&self) -> Txn {
        self.write(CompareTarget::Version(0), |_, _| true, false)
    }

    /// MEM-3: the transaction that makes these rows of `before`, unless somebody has changed those meanwhile.
    pub fn change(mut self, before: &Rows) -> Txn {
        self.cluster.changes = before.cluster.changes + 1;
        let compared = CompareTarget::Value(value(&before.cluster));
        let is_licensed = self.licence != before.licence;
        let is_changed = |id: &NodeId, row: &NodeRow| before.nodes.get(id) != Some(row);
        let mut txn = self.write(compared, is_changed, is_licensed);
        if self.policy != before.policy {
            txn.success.push(Op::Put { key: POLICY_ROW.into(), value: value(&self.policy) });
        }
        if self.placement != before.placement {
            txn.success.push(Op::Put { key: PLACEMENT.into(), value: value(&self.placement) });
        }
        if self.predecessors != before.predecessors {
            txn.success.push(Op::Put { key: PREDECESSORS.into(), value: value(&self.predecessors) });
        }
        let key = |GroupId(id): &GroupId| Bytes::from(format!("{PARTITION}{id}"));
        let changed = self.partitions.iter().filter(|(group, row)| before.partitions.get(group) != Some(row));
        txn.success.extend(changed.map(|(group, row)| Op::Put { key: key(group), value: value(row) }));
        let gone = before.partitions.keys().filter(|group| !self.partitions.contains_key(group));
        txn.success.extend(gone.map(|group| Op::Delete { key: key(group) }));
        if failpoint(Failpoint::RowsUncompared) {
            txn.compare.clear();
        }
        txn
    }

    /// [`Rows::change`] by an operator, with the record of it.
    pub fn change_by(self, before: &Rows, act: &Act) -> Txn {
        let key = format!("{ACT_ROWS}{:04}", before.cluster.changes % ACTS).into();
        let mut txn = self.change(before);
        txn.success.push(Op::Put { key, value: value(act) });
        txn
    }

    fn write(&self, compared: CompareTarget, is_written: impl Fn(&NodeId, &NodeRow) -> bool, is_licensed: bool) -> Txn {
        let put = |key: String, value| Op::Put { key: key.into(), value };
        let nodes = self.nodes.iter().filter(|(id, row)| is_written(id, row));
        let nodes = nodes.map(|(NodeId(id), row)| put(format!("{NODE}{id}"), value(row)));
        Txn {
            compare: vec![Compare { key: CLUSTER.into(), target: compared, op: CompareOp::Equal }],
            success: nodes
                .chain(is_licensed.then(|| put(LICENCE.to_owned(), value(&self.licence))))
                .chain([put(CLUSTER.to_owned(), value(&self.cluster))])
                .collect(),
            failure: Vec::new(),
        }
    }

    /// The node that has this name and is not removed. A node that is to take another one's place has its name, too, and comes second.
    pub fn named(&self, name: &str) -> Option<(NodeId, &NodeRow)> {
        let mut there = self.there();
        there.find(|(_, row)| row.facts.name == name).map(|(id, row)| (*id, row))
    }

    /// The node with this data directory, removed ones included.
    pub fn with_directory(&self, incarnation: RandomId) -> Option<(NodeId, &NodeRow)> {
        let mut nodes = self.nodes.iter();
        nodes.find(|(_, row)| row.facts.incarnation == incarnation).map(|(id, row)| (*id, row))
    }

    /// The nodes that are not removed.
    pub fn there(&self) -> impl Iterator<Item = (&NodeId, &NodeRow)> + Clone {
        let nodes = self.nodes.iter();
        nodes.filter(|(_, row)| row.state != NodeState::Removed)
    }

    /// The cluster as a node gets it that joins: itself comes last, since the first one has founded the cluster.
    pub fn invitation(&self, cluster: RandomId, to: NodeId) -> InitialCluster {
        let (me, mut members): (Vec<Member>, Vec<Member>) =
            self.members().into_iter().partition(|member| member.id == to);
        members.extend(me);
        InitialCluster { cluster, members }
    }

    /// Whether a node may vote, and does not give its place to one that never does.
    pub fn stays_voter(&self, node: NodeId) -> bool {
        let ends = |(_, row): (&NodeId, &NodeRow)| {
            row.state == NodeState::Joining && row.reads_only && row.replaces == Some(node)
        };
        self.nodes.get(&node).is_some_and(NodeRow::may_vote) && !self.there().any(ends)
    }

    /// Whether a node belonged to the cluster once.
    pub fn is_removed(&self, node: NodeId) -> bool {
        let row = self.nodes.get(&node);
        row.is_some_and(|row| row.state == NodeState::Removed)
    }

    /// The nodes that belong to the cluster, in the order of their ids.
    pub fn members(&self) -> Vec<Member> {
        self.there().map(|(id, row)| Member { id: *id, facts: row.facts.clone() }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::testing::carry_out;
    use crate::testing::formed;
    use mareedb_ipc::testing::hex;
    use mareedb_ipc::world::plant;
    use proptest::prelude::*;

    fn written(rows: &Rows) -> BTreeMap<Bytes, Bytes> {
        let puts = rows.first_write().success.into_iter();
        puts.map(|op| match op {
            Op::Put { key, value } => (key, value),
            other => panic!("{other:?}"),
        })
        .collect()
    }

    #[test]
    fn each_row_has_the_bytes_that_it_always_had() {
        let mut one = formed();
        one.members.truncate(1);
        let rows = Rows::of(&one);
        let written = written(&rows);
        let keys: Vec<&[u8]> = written.keys().map(|key| &key[..]).collect();
        assert_eq!(keys, [&b"cluster"[..], b"node/1"]);
        assert_eq!(written[&b"cluster"[..]], hex("01 00 00 00 02 02 808004"));
        let facts = [
            &hex("01 05")[..],
            b"node1",
            &hex("01 0d"),
            b"10.0.0.1:7001",
            &hex("0d"),
            b"10.0.0.1:8080",
            &hex("01 00 00 00 00"),
        ];
        assert_eq!(written[&b"node/1"[..]], facts.concat());
    }

    #[test]
    fn rows_come_back_with_what_a_later_version_adds() {
        let rows = Rows::of(&formed());
        let mut written = written(&rows);
        assert_eq!(Rows::read(written.iter()).unwrap(), Some(rows.clone()));
        for value in written.values_mut() {
            *value = [&[VERSION + 1], &value[1..], b"more"].concat().into();
        }
        written.insert("node/3/more".into(), Bytes::new());
        written.insert("other".into(), Bytes::new());
        written.insert(Bytes::from_static(b"\xff"), Bytes::new());
        assert_eq!(Rows::read(written.iter()).unwrap(), Some(rows.clone()));
        written.remove(&b"cluster"[..]);
        assert_eq!(Rows::read(written.iter()).unwrap(), None);
        written.insert("cluster".into(), Bytes::new());
        assert!(Rows::read(written.iter()).is_err());
        assert_eq!(rows.members(), formed().members);
    }

    /// MEM-3
    #[test]
    fn a_change_compares_what_it_was_made_from() {
        let before = Rows::of(&formed());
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
        // Another change from the same rows finds another value there.
        let Some(Op::Put { value: now, .. }) = txn.success.last() else {
            panic!("the row of the cluster comes last");
        };
        assert_ne!(CompareTarget::Value(now.clone()), compared);
    }

    #[test]
    fn a_licence_is_a_row_of_its_own() {
        let before = Rows::of(&formed());
        let mut after = before.clone();
        after.licence = "text".into();
        let mut map = written(&before);
        assert!(carry_out(&mut map, after.clone().change(&before)));
        assert_eq!(map[&b"licence"[..]], hex("01 04 74657874"));
        after.cluster.changes = 1;
        assert_eq!(Rows::read(map.iter()).unwrap(), Some(after.clone()));
        assert_eq!(after.clone().change(&after).success.len(), 1, "it stays");
        // It is nothing that a node could fail over.
        map.insert("licence".into(), Bytes::from_static(b"?"));
        assert!(Rows::read(map.iter()).unwrap().is_some());
    }

    /// MEM-3: two operators remove the last two members at once. Without the comparison both succeed.
    #[test]
    fn of_two_changes_of_the_same_rows_one_fails() {
        let removes = |before: &Rows, node| {
            let mut after = before.clone();
            after.nodes.get_mut(&NodeId(node)).unwrap().state = NodeState::Leaving;
            after.change(before)
        };
        for planted in [None, Some(Failpoint::RowsUncompared)] {
            plant(planted);
            let mut two = formed();
            two.members.truncate(2);
            let before = Rows::of(&two);
            let mut map = written(&before);
            let changes = [removes(&before, 1), removes(&before, 2)];
            let succeed = changes.map(|txn| carry_out(&mut map, txn));
            let rows = Rows::read(map.iter()).unwrap().unwrap();
            let left = rows.nodes.values().filter(|row| row.may_vote()).count();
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
        fn any_bytes_are_rows_or_an_error(key in "(cluster|node/[0-9]{1,30})", value: Vec<u8>) {
            let (key, value) = (Bytes::from(key), Bytes::from(value));
            let _ = Rows::read([(&key, &value)].into_iter());
        }
    }
}
