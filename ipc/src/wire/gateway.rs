//! Messages between gatewayd and consensusd on the client channel and on the workers' channels.
//!
//! Each side resends after the other restarts. On a `Hello` from consensusd, gatewayd resends its pending proposals
//! with the same [`super::stable::command::SessionRef`], and the state machine deduplicates them. On a `Hello` from
//! gatewayd, consensusd resends its view and targets.

use super::bft::Attested;
use super::stable::forwarded::ConsensusError;
use super::stable::hello::NodeIdentity;
use super::stable::members::{MembersReply, MembersRequest};
use super::stable::two_phase::TxnId;
use super::tamperlock::{ChainCall, ChainError, ChainReply, ChainView};
use super::view::ClusterView;
use super::{GroupId, NodeId, RandomId, Revision};
use crate::HistogramSnapshot;
use crate::world::uptime_us;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The deadline of a proposal, on the [`uptime_us`] clock. After it, the client may have given up and issued another
/// write (ONCE-2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Deadline(pub u64);

impl Deadline {
    /// Returns the deadline that is `time` after `from_us`, which is a reading of [`uptime_us`].
    pub fn after(from_us: u64, time: Duration) -> Deadline {
        let time_us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        Deadline(from_us.saturating_add(time_us))
    }

    /// Returns whether the deadline has passed.
    pub fn has_passed(self) -> bool {
        uptime_us() > self.0
    }
}

/// A message from gatewayd to consensusd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToConsensus {
    /// The first message of each run of gatewayd on each channel.
    Hello {
        /// Number of times gatewayd has attached to this ring.
        attachment: u64,
    },
    /// Proposes a command to a group that this node is believed to lead. The response is [`FromConsensus::Proposed`].
    Propose {
        /// The call id, echoed in the response.
        call: u64,
        /// The group that owns the command's keys.
        group: GroupId,
        /// The encoded [`super::stable::command::Command`], without a stamp.
        #[serde(with = "crate::wire::large")]
        command: Bytes,
        /// After this deadline, the command is rejected with `NotReady` instead of being proposed.
        deadline: Deadline,
    },
    /// Requests a read index from a group that this node is believed to lead. The response is
    /// [`FromConsensus::ReadIndex`].
    ReadIndex {
        /// The call id, echoed in the response.
        call: u64,
        /// The group to read.
        group: GroupId,
    },
    /// Requests a new ticket from the meta leader (ADR 55). The response is [`FromConsensus::Ticket`].
    Ticket {
        /// The call id, echoed in the response.
        call: u64,
        /// A revision that a partition has issued, and that the ticket must exceed.
        above: Revision,
    },
    /// Closes a revision in a partition that this node is believed to lead, so that all later writes there get higher
    /// ones. The response is [`FromConsensus::ReadIndex`], with an index that covers all writes up to the revision.
    Close {
        /// The call id, echoed in the response.
        call: u64,
        /// The partition.
        group: GroupId,
        /// The revision, which must not exceed an issued ticket.
        revision: Revision,
    },
    /// An administrative request. The response is [`FromConsensus::Admin`].
    Admin {
        /// The call id, echoed in the response.
        call: u64,
        /// The operation to perform.
        request: AdminRequest,
    },
    /// A membership request. The response is [`FromConsensus::Members`].
    Members {
        /// The call id, echoed in the response.
        call: u64,
        /// The operation and its caller.
        request: MembersRequest,
    },
    /// The current discovery results, which replace the previous ones.
    Discovered {
        /// The peer address (`ip:port`) of each discovered node.
        addrs: Vec<String>,
        /// The peer addresses of nodes that announce a different cluster name.
        other_clusters: Vec<String>,
    },
    /// Requests a proof or a checkpoint, or submits an operator's order. The response is [`FromConsensus::Chain`].
    Chain {
        /// The call id, echoed in the response.
        call: u64,
        /// The group that owns the chain.
        group: GroupId,
        /// The operation to perform.
        request: ChainCall,
    },
    /// Requests an attested read. The response is [`FromConsensus::Attested`].
    Attest {
        /// The call id, echoed in the response.
        call: u64,
        /// The key.
        key: Bytes,
        /// A random value that the client generates and the validators sign.
        nonce: String,
    },
    /// Tells a partition's leader that the coordinator of a transaction is alive (ADR 70). There is no response.
    KeepHold {
        /// The partition.
        group: GroupId,
        /// The transaction.
        id: TxnId,
        /// The leader's peer address, or `None` for this node.
        leader: Option<String>,
    },
}

/// Administrative requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminRequest {
    /// Transfers leadership of the groups that this node leads.
    TransferLeadership {
        /// The target node, or `None` to choose the node with the longest log.
        to: Option<NodeId>,
    },
    /// Starts or stops keeping leadership away from this node.
    Drain {
        /// Whether the node is to be drained.
        drains: bool,
    },
    /// Drains this node, and has its spread replicas moved to other nodes.
    Evacuate,
}

/// The durations of the consecutive stages of a write in the leader's consensusd, in microseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteSteps {
    /// Time from arrival until the entry was appended to the log and sent to the disks.
    pub order_us: u32,
    /// Time from the append until the entry was durable on a quorum.
    pub quorum_us: u32,
    /// Time from the commit until the entry was applied.
    pub apply_us: u32,
    /// The disks that `quorum_us` waited for, fastest first. This is filled in only for the slowest writes, to avoid
    /// overhead for fast ones.
    pub disks: Vec<DiskTime>,
}

/// The time that a node took to persist and acknowledge a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskTime {
    /// The node.
    pub node: NodeId,
    /// Microseconds since the write was appended to the leader's log.
    pub took_us: u32,
}

/// A message from consensusd to gatewayd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromConsensus {
    /// The first message of each run of consensusd on each channel. gatewayd must then resend the channel's calls.
    Hello {
        /// Number of times consensusd has attached to this ring.
        attachment: u64,
    },
    /// The outcome of [`ToConsensus::Propose`].
    Proposed {
        /// The call id from the request.
        call: u64,
        /// The encoded [`super::stable::command::Outcome`].
        result: Result<Bytes, ConsensusError>,
        /// The write's timings, or `None` if it has no outcome or they are unknown.
        steps: Option<WriteSteps>,
    },
    /// The response to [`ToConsensus::ReadIndex`]. Once the index is applied, a read observes every write that was
    /// acknowledged before the call.
    ReadIndex {
        /// The call id from the request.
        call: u64,
        /// Index in the group's log.
        result: Result<u64, ConsensusError>,
    },
    /// The response to [`ToConsensus::Ticket`]. It exceeds every revision that was acknowledged before the call.
    Ticket {
        /// The call id from the request.
        call: u64,
        /// The ticket.
        result: Result<Revision, ConsensusError>,
    },
    /// The response to [`ToConsensus::Admin`].
    Admin {
        /// The call id from the request.
        call: u64,
        /// A human-readable description of the action taken.
        result: Result<String, ConsensusError>,
    },
    /// The response to [`ToConsensus::Members`].
    Members {
        /// The call id from the request.
        call: u64,
        /// The jobs in progress, or the rejection.
        reply: MembersReply,
    },
    /// The cluster as this node sees it.
    View(Box<ClusterView>),
    /// Each follower's latency for durable appends, including the network round trip, since this consensusd started.
    /// Replaces the previous histograms.
    Appends(Vec<(NodeId, HistogramSnapshot)>),
    /// The peers to stay connected to. Replaces the previous list.
    Targets {
        /// This node's identity for the peer handshake.
        me: Box<NodeIdentity>,
        /// One target per peer.
        targets: Vec<Target>,
        /// The ids of earlier clusters that lost their majority and were recovered as this cluster.
        recovered_from: Vec<RandomId>,
        /// The keys with which to authenticate the peers.
        keyring: Box<super::keyring::Keyring>,
    },
    /// The response to [`ToConsensus::Chain`].
    Chain {
        /// The call id from the request.
        call: u64,
        /// The result of the call.
        result: Result<Box<ChainReply>, ChainError>,
    },
    /// The chain views that have changed. Each replaces the previous view of its group.
    Chains(Vec<ChainView>),
    /// The groups for which this node still has a chain.
    ChainsRetained(Vec<GroupId>),
    /// The response to [`ToConsensus::Attest`].
    Attested {
        /// The call id from the request.
        call: u64,
        /// The item with its signatures.
        result: Result<Box<Attested>, ChainError>,
    },
}

/// A peer that gatewayd keeps a connection to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Target {
    /// `ip:port` to dial.
    pub addr: String,
    /// The member expected at this address, or `None` during bootstrap.
    pub node: Option<NodeId>,
    /// Name and incarnation of the member whose metadata record has this address, even while `node` is `None`.
    pub member: Option<(String, RandomId)>,
}
