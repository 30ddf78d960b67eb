//! The report that each node sends to its peers about itself. Added in release 0.2.

use bytes::Bytes;
use mareedb_ipc::wire::stable::members::Obstacles;
use mareedb_ipc::wire::stable::stage::Stage;
use mareedb_ipc::wire::{GroupId, NodeId, WireError, decode_first, encode};
use serde::{Deserialize, Serialize};

/// A node's report, sent with each ping. Newer versions may append fields, which older versions ignore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The public key that verifies the node's signatures.
    pub public_key: Bytes,
    /// The highest format level that the node's executable supports.
    pub known_level: u32,
    /// The format level recorded in the data directory. An executable that does not support it cannot start there.
    pub saved_level: u32,
    /// The format level that was supported when the data directory was created.
    pub first_level: u32,
    /// The newest node for which the sender has a metadata record, or `None` if it has not read any records.
    pub newest_node: Option<NodeId>,
    /// Free disk space in bytes, or 0 if not yet known.
    pub free_bytes: u64,
    /// Whether an operator has drained the node.
    pub is_draining: bool,
    /// Whether the node runs in BFT mode.
    pub is_bft: bool,
    /// The node's wishes for placement. If this and the following fields are empty, the report ends before them.
    #[serde(skip)]
    pub placement: NodePlacement,
    /// The number of partitions that fit in the node's memory. Release 0.4 does not report it.
    #[serde(skip)]
    pub partitions_max: Option<u64>,
    /// What keeps the node's replicas from taking part.
    #[serde(skip)]
    pub obstacles: Obstacles,
    /// How the node's work advances. Release 0.4 does not report it.
    #[serde(skip)]
    pub progress: Option<NodeProgress>,
}

/// The part of a report that was added in release 0.4.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePlacement {
    /// `cluster.zone`
    pub zone: Option<String>,
    /// Whether the node's drain includes its replicas.
    pub is_evacuating: bool,
}

/// The part of a report with which nodes compare their progress (ADR 79).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProgress {
    /// The work that is waiting, or has recently waited, for a noticeable time.
    pub waits: Vec<Wait>,
    /// The members from which frames arrive.
    pub heard: Vec<NodeId>,
    /// Those of them that have also heard the sender for some seconds.
    pub reached: Vec<NodeId>,
    /// Whether the sender has recently yielded leadership, and should get it back only if it is needed.
    pub is_on_probation: bool,
}

/// The time for which a node has completed none of its work at one stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// The group.
    pub group: GroupId,
    /// What the work waits for.
    pub stage: Stage,
    /// The duration of the current wait, or 0 if there is none.
    pub ms: u64,
    /// The longer of that and a fading record of earlier waits.
    pub recent_ms: u64,
}

impl NodeReport {
    /// Encodes the report for a frame.
    pub fn encode(&self) -> Bytes {
        let since_0_5 = (self.partitions_max, &self.obstacles, &self.progress);
        match since_0_5 == (None, &Obstacles::default(), &None) {
            false => encode(&(self, &self.placement, since_0_5)),
            true if self.placement == NodePlacement::default() => encode(self),
            true => encode(&(self, &self.placement)),
        }
        .into()
    }

    /// Decodes a report, ignoring fields added by newer versions.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a valid report.
    pub fn decode(bytes: &[u8]) -> Result<NodeReport, WireError> {
        let (report, rest): (NodeReport, _) = decode_first(bytes)?;
        let (placement, rest) = if rest.is_empty() { (NodePlacement::default(), rest) } else { decode_first(rest)? };
        let (partitions_max, obstacles, progress) =
            if rest.is_empty() { Default::default() } else { decode_first(rest)?.0 };
        Ok(NodeReport { placement, partitions_max, obstacles, progress, ..report })
    }

    /// Returns the node's limit on partitions if `count` of them would exceed it.
    pub fn limit_exceeded_by(&self, count: usize) -> Option<u64> {
        self.partitions_max.filter(|max| count as u64 > *max)
    }
}
