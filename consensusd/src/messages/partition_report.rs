//! The reports that each node sends to its peers about the partitions it leads. Added in format level 4.

use bytes::Bytes;
use mareedb_ipc::wire::partition::PartitionSettings;
use mareedb_ipc::wire::stable::partition::SplitRejection;
use mareedb_ipc::wire::stable::two_phase::TxnId;
use mareedb_ipc::wire::{GroupId, LogPosition, NodeId, ReplicaId, Revision, WireError, decode_first, encode};
use serde::{Deserialize, Serialize};

/// A node's reports on the partitions it leads, sent three times per second.
///
/// Each message replaces the sender's previous one. Newer versions may append fields, which older versions ignore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionReports {
    /// The run id of the sender's consensusd.
    pub run: u64,
    /// The partition settings in the sender's configuration file.
    pub settings: PartitionSettings,
    /// For each voter of these partitions, the age in milliseconds of the oldest entry it is missing.
    pub lags: Vec<(NodeId, u64)>,
    /// The partitions in which the sender has committed an entry in its term and still has a quorum.
    pub partitions: Vec<PartitionReport>,
    /// Partitions for which the sender requests a heartbeat, because its replica has just started or is behind the
    /// leader's report.
    pub behind: Vec<GroupId>,
    /// The sender's etcd settings, if it serves that API. Otherwise the message may end before this field.
    #[serde(skip)]
    pub etcd: Option<EtcdSettings>,
    /// While a member is offline, the sender's replicas of the meta group and of the partitions without a leader. The
    /// message ends before this field if there are none. Added in release 0.4.
    #[serde(skip)]
    pub survivors: Vec<Survivor>,
    /// The splits of these partitions that a recovery of the meta group has lost. The message ends before this field if
    /// there are none. Added in release 0.4.
    #[serde(skip)]
    pub unrecorded: Vec<UnrecordedSplit>,
    /// The learners of these partitions that have not caught up, each with the bytes that it has received. The message
    /// ends before this field if there are none. Added in release 0.4.
    #[serde(skip)]
    pub copies: Vec<(ReplicaId, u64)>,
}

/// A split that a partition has begun, and whose child has no record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnrecordedSplit {
    /// The partition that was split.
    pub parent: GroupId,
    /// The new partition.
    pub child: GroupId,
    /// The first key of the new partition.
    pub at: Bytes,
    /// Whether the sender still has the new partition's initial state.
    pub is_cloneable: bool,
}

/// A replica from which its group could be recovered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    /// The replica's group.
    pub group: GroupId,
    /// The replica's id.
    pub replica: ReplicaId,
    /// The last entry of its log, or `None` if it is empty.
    pub last: Option<LogPosition>,
    /// Whether the replica is not in quarantine.
    pub is_intact: bool,
    /// The nodes of the voters in its log: one set, or two during joint consensus.
    pub voters: Vec<Vec<NodeId>>,
    /// The last revision that it has applied, if it is a partition that takes tickets. For the meta group, this is the
    /// highest ticket or partition clock that the sender has seen.
    pub clock: Option<Revision>,
    /// The first of the parts that a recovery may lose. For a partition, these are its decisions above `clock`. For the
    /// meta group, they are the holds in the sender's replicas.
    pub parts: Vec<OpenPart>,
    /// Whether there are more such parts.
    pub has_more_parts: bool,
}

/// A partition's part of a transaction across partitions, which may not be applied yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenPart {
    /// The transaction.
    pub id: TxnId,
    /// The partition.
    pub partition: GroupId,
    /// The transaction's revision, or the deadline of a hold.
    pub revision: Revision,
}

/// The settings of a node that serves the etcd API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdSettings {
    /// The URL at which clients reach the node.
    pub url: String,
    /// The limits in the node's configuration file.
    pub limits: EtcdLimits,
}

/// The limits of the etcd key space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdLimits {
    /// `etcd.quota_bytes`
    pub quota_bytes: u64,
    /// `etcd.history_ms`
    pub history_ms: u64,
}

/// The state of a partition as seen by its leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionReport {
    /// The partition's group.
    pub group: GroupId,
    /// The leader's term.
    pub term: u64,
    /// The position of the current membership entry.
    pub since: LogPosition,
    /// Whether the membership entry is committed.
    pub is_committed: bool,
    /// The voters: one set, or two during joint consensus.
    pub voters: Vec<Vec<ReplicaId>>,
    /// Voters and learners.
    pub replicas: Vec<ReportedReplica>,
    /// The size of the partition's keys and values, in bytes.
    pub bytes: u64,
    /// The child of the most recently decided split, with the reason if the split was rejected.
    pub last_split: Option<(GroupId, Option<SplitRejection>)>,
    /// Whether writes are blocked until the child of the last split has a leader.
    pub is_splitting: bool,
    /// Whether the partition still holds keys that belong to another partition.
    pub is_sweeping: bool,
    /// The key that splits the partition in half, if the partition is larger than `cluster.split_bytes`.
    pub middle: Option<Bytes>,
    /// The commit index.
    pub committed: u64,
    /// Whether the partition is asleep.
    pub is_asleep: bool,
}

/// A member of a partition's group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedReplica {
    /// The replica's id.
    pub id: ReplicaId,
    /// The node that holds the replica.
    pub node: NodeId,
    /// Whether the replica's log is at most slightly behind and the replica is not quarantined.
    pub is_caught_up: bool,
}

impl PartitionReport {
    /// Returns the member with the given id.
    pub fn replica(&self, id: ReplicaId) -> Option<&ReportedReplica> {
        self.replicas.iter().find(|replica| replica.id == id)
    }

    /// Returns whether a replica is a voter. During joint consensus, either configuration counts.
    pub fn is_voter(&self, id: ReplicaId) -> bool {
        self.voters.iter().any(|voters| voters.contains(&id))
    }

    /// Returns whether a replica is a member and is at most slightly behind.
    pub fn is_caught_up(&self, id: ReplicaId) -> bool {
        self.replica(id).is_some_and(|replica| replica.is_caught_up)
    }
}

impl PartitionReports {
    /// Encodes the reports for a frame.
    pub fn encode(&self) -> Bytes {
        match (&self.etcd, &self.survivors[..], &self.unrecorded[..], &self.copies[..]) {
            (None, [], [], []) => encode(self),
            (etcd, [], [], []) => encode(&(self, etcd)),
            (etcd, survivors, [], []) => encode(&(self, etcd, survivors)),
            (etcd, survivors, unrecorded, []) => encode(&(self, etcd, survivors, unrecorded)),
            (etcd, survivors, unrecorded, copies) => encode(&(self, etcd, survivors, unrecorded, copies)),
        }
        .into()
    }

    /// Decodes the reports, ignoring fields added by newer versions.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a valid encoding.
    pub fn decode(bytes: &[u8]) -> Result<PartitionReports, WireError> {
        let (reports, rest): (PartitionReports, _) = decode_first(bytes)?;
        let (etcd, rest) = if rest.is_empty() { (None, rest) } else { decode_first(rest)? };
        let (survivors, rest) = if rest.is_empty() { (Vec::new(), rest) } else { decode_first(rest)? };
        let (unrecorded, rest) = if rest.is_empty() { (Vec::new(), rest) } else { decode_first(rest)? };
        let copies = if rest.is_empty() { Vec::new() } else { decode_first(rest)?.0 };
        Ok(PartitionReports { etcd, survivors, unrecorded, copies, ..reports })
    }
}
