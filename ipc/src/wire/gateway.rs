//! Messages between gatewayd and consensusd on the client lane.
//!
//! Both ends send again what was not answered: after a `Hello` of consensusd, gatewayd sends its open proposals with the same
//! [`super::lasting::command::SessionRef`] (the state machine makes them take effect once); after one of gatewayd, consensusd
//! sends its view and targets.

use super::bft::Attested;
use super::lasting::forwarded::ConsensusError;
use super::lasting::hello::NodeIdentity;
use super::lasting::members::{MembersReply, MembersRequest};
use super::tamperlock::{ChainCall, ChainError, ChainReply, ChainView};
use super::view::ClusterView;
use super::{GroupId, NodeId, RandomId};
use crate::Counted;
use crate::world::up_us;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Deadline of a proposal, in microseconds of [`up_us`]: whoever asked for it may have given up then, and written something else
/// (ONCE-2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Until(pub u64);

impl Until {
    /// The deadline that is `time` after `from_us`, a moment of [`up_us`].
    pub fn after(from_us: u64, time: Duration) -> Until {
        let time_us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        Until(from_us.saturating_add(time_us))
    }

    /// Whether the deadline has passed.
    pub fn is_over(self) -> bool {
        up_us() > self.0
    }
}

/// What gatewayd sends to consensusd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToConsensus {
    /// The first message of each run of gatewayd.
    Hello {
        /// How often gatewayd has attached to this ring.
        attachment: u64,
    },
    /// Proposes a command to a group that this node should lead. Answered by [`FromConsensus::Proposed`].
    Propose {
        /// Number of the call, which the answer repeats.
        call: u64,
        /// The group that owns the command's keys.
        group: GroupId,
        /// The encoded [`super::lasting::command::Command`], without stamp.
        #[serde(with = "crate::wire::large")]
        command: Bytes,
        /// Deadline: later the command is not proposed, and the answer is `NotReady`.
        until: Until,
    },
    /// Asks for the read index of a group that this node should lead. Answered by [`FromConsensus::ReadIndex`].
    ReadIndex {
        /// Number of the call, which the answer repeats.
        call: u64,
        /// The group that is read.
        group: GroupId,
    },
    /// An administrative request. Answered by [`FromConsensus::Admin`].
    Admin {
        /// Number of the call, which the answer repeats.
        call: u64,
        /// What to do.
        request: AdminRequest,
    },
    /// Changes the members. Answered by [`FromConsensus::Members`].
    Members {
        /// Number of the call, which the answer repeats.
        call: u64,
        /// What to do, and who asks.
        request: MembersRequest,
    },
    /// Where discovery finds nodes now. Replaces what it has found before.
    Found {
        /// `ip:port` for peers, of each.
        addrs: Vec<String>,
        /// The same of nodes whose cluster has another name.
        elsewhere: Vec<String>,
    },
    /// Asks for a proof or a checkpoint, or gives an order. Answered by [`FromConsensus::Chain`].
    Chain {
        /// Number of the call, which the answer repeats.
        call: u64,
        /// The group whose chain it is about.
        group: GroupId,
        /// What to do.
        request: ChainCall,
    },
    /// Asks for an attested read. Answered by [`FromConsensus::Attested`].
    Attest {
        /// Number of the call, which the answer repeats.
        call: u64,
        /// The key.
        key: Bytes,
        /// What the client has drawn, and the validators sign.
        nonce: String,
    },
}

/// Administrative requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminRequest {
    /// Moves the leaderships of this node elsewhere.
    TransferLeadership {
        /// The new leader's node; `None`: the one with the longest log.
        to: Option<NodeId>,
    },
    /// Keeps leadership away from this node, or allows it again.
    Drain {
        /// Whether it is drained from now on.
        drains: bool,
    },
}

/// What the steps of a write took in the leader's consensusd, one after the other, in microseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteSteps {
    /// From its arrival until it was in the log, and on its way to the disks.
    pub order_us: u32,
    /// Until enough nodes had it on their disks.
    pub quorum_us: u32,
    /// Until it was applied.
    pub apply_us: u32,
    /// The disks that `quorum_us` waited for, the quickest first. Only of the slowest writes: quick ones cost nothing more.
    pub disks: Vec<DiskTime>,
}

/// How long a node took to have a write on its disk, and to say so.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskTime {
    /// The node.
    pub node: NodeId,
    /// Since the write was in the leader's log.
    pub took_us: u32,
}

/// What consensusd sends to gatewayd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromConsensus {
    /// The first message of each run of consensusd: calls without an answer must be sent again.
    Hello {
        /// How often consensusd has attached to this ring.
        attachment: u64,
    },
    /// The outcome of [`ToConsensus::Propose`].
    Proposed {
        /// Number of the call that is answered.
        call: u64,
        /// The encoded [`super::lasting::command::Outcome`].
        result: Result<Bytes, ConsensusError>,
        /// `None`: it has no outcome, or its steps are not known.
        steps: Option<WriteSteps>,
    },
    /// The answer to [`ToConsensus::ReadIndex`]: once this index is applied, a read shows every write acknowledged before the
    /// call.
    ReadIndex {
        /// Number of the call that is answered.
        call: u64,
        /// Index in the group's log.
        result: Result<u64, ConsensusError>,
    },
    /// The answer to [`ToConsensus::Admin`].
    Admin {
        /// Number of the call that is answered.
        call: u64,
        /// What was done, for people.
        result: Result<String, ConsensusError>,
    },
    /// The answer to [`ToConsensus::Members`].
    Members {
        /// Number of the call that is answered.
        call: u64,
        /// What is under way.
        reply: MembersReply,
    },
    /// The cluster as this node sees it.
    View(Box<ClusterView>),
    /// How long each follower took to have appends on its disk, the way there and back included, since this consensusd started. Replaces
    /// the previous counts.
    Appends(Vec<(NodeId, Counted)>),
    /// The peers to keep connected. Replaces the previous list.
    Targets {
        /// How this node presents itself in the peer hello.
        me: Box<NodeIdentity>,
        /// One for each peer.
        targets: Vec<Target>,
        /// The clusters that have lost their majority, and were recovered as this one.
        recovered_from: Vec<RandomId>,
    },
    /// The answer to [`ToConsensus::Chain`].
    Chain {
        /// Number of the call that is answered.
        call: u64,
        /// What was asked for.
        result: Result<Box<ChainReply>, ChainError>,
    },
    /// The chains that have changed. Each replaces that of its group.
    Chains(Vec<ChainView>),
    /// The groups whose chains are still this node's.
    ChainsKept(Vec<GroupId>),
    /// The answer to [`ToConsensus::Attest`].
    Attested {
        /// Number of the call that is answered.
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
    /// The member that is expected there; `None` during bootstrap.
    pub node: Option<NodeId>,
    /// Name and incarnation of the member whose row has this address, also while it is not expected.
    pub member: Option<(String, RandomId)>,
}
