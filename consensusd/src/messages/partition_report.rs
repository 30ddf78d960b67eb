//! What each node tells the others of the partitions that it leads, since level 4.

use bytes::Bytes;
use mareedb_ipc::wire::lasting::partition::SplitRefusal;
use mareedb_ipc::wire::partition::PartitionSettings;
use mareedb_ipc::wire::{GroupId, LogPosition, NodeId, ReplicaId, WireError, decode_first, encode};
use serde::{Deserialize, Serialize};

/// Sent three times a second. It replaces the sender's last one. Later versions add fields at the end, which earlier ones ignore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leads {
    /// Id of the sender's run of consensusd.
    pub run: u64,
    /// What the sender's file says.
    pub settings: PartitionSettings,
    /// Age in milliseconds of the oldest entry that each voter of these partitions lacks.
    pub lags: Vec<(NodeId, u64)>,
    /// The partitions in which it has committed an entry of its term, and still has a quorum.
    pub partitions: Vec<Report>,
    /// Partitions whose leaders are asked for a heartbeat: the sender's replicas have just started, or know less than was reported.
    pub behind: Vec<GroupId>,
}

/// A partition as its leader knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Its group.
    pub group: GroupId,
    /// The leader's term.
    pub term: u64,
    /// The entry of its membership.
    pub since: LogPosition,
    /// Whether that entry is committed.
    pub is_committed: bool,
    /// The voters; two sets while they change.
    pub voters: Vec<Vec<ReplicaId>>,
    /// Voters and learners.
    pub replicas: Vec<ReportedReplica>,
    /// Bytes of its keys and values.
    pub bytes: u64,
    /// The last child that it has decided on, and why it has refused that one, if it has.
    pub last_split: Option<(GroupId, Option<SplitRefusal>)>,
    /// Whether it takes no writes until that child has a leader.
    pub is_splitting: bool,
    /// Whether it still holds keys of another partition.
    pub is_sweeping: bool,
    /// The key that halves it, if it is larger than `cluster.split_bytes`.
    pub middle: Option<Bytes>,
    /// The index up to which its log is committed.
    pub committed: u64,
    /// Whether it sleeps.
    pub is_asleep: bool,
}

/// A member of a partition's group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedReplica {
    /// Its id.
    pub id: ReplicaId,
    /// Its node.
    pub node: NodeId,
    /// Whether it lacks next to nothing of the log, and is not in quarantine.
    pub is_close: bool,
}

impl Report {
    /// The member with this id.
    pub fn replica(&self, id: ReplicaId) -> Option<&ReportedReplica> {
        self.replicas.iter().find(|replica| replica.id == id)
    }

    /// Whether a replica votes; while the voters change, among the old or the new ones.
    pub fn votes(&self, id: ReplicaId) -> bool {
        self.voters.iter().any(|voters| voters.contains(&id))
    }

    /// Whether a replica is a member that lacks next to nothing.
    pub fn is_close(&self, id: ReplicaId) -> bool {
        self.replica(id).is_some_and(|replica| replica.is_close)
    }
}

impl Leads {
    /// It as a frame has it.
    pub fn encode(&self) -> Bytes {
        encode(self).into()
    }

    /// Decodes it, and ignores what a later version adds.
    ///
    /// # Errors
    /// The bytes are none.
    pub fn decode(bytes: &[u8]) -> Result<Leads, WireError> {
        decode_first(bytes).map(|(leads, _)| leads)
    }
}
