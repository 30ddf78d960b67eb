//! The frames exchanged between the consensusd processes of two nodes, and the requests and responses they contain.
//!
//! The encoding is postcard (docs/formats/peer-frames.md). Add variants only at the end.

use super::clock_offsets::ClockEcho;
use crate::bft_types::attest;
use crate::bft_types::genesis::SignedGenesisMessage;
use crate::bft_types::messages::Message;
use crate::members::Endorsement;
use crate::messages::raft::{
    AppendRequest, AppendResponse, AppendResult, Membership, TransferError, VoteRequest, VoteResponse,
};
use crate::messages::tamperlock::{ChainRequest, ChainResponse};
use crate::messages::ticket::{Grant, TicketRequest};
use bytes::Bytes;
use mareedb_ipc::wire::stable::log::{SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::stable::two_phase::TxnId;
use mareedb_ipc::wire::{GroupId, LogPosition, NodeId, RandomId, ReplicaId, Vote};
use serde::{Deserialize, Serialize};

/// A message from one node's consensusd to another's.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Frame {
    /// A periodic liveness signal.
    Ping {
        /// The sender's run id, generated randomly each time consensusd starts. Calls to an earlier run will never
        /// receive a response.
        run: u64,
        /// Set if the sender is the leader of the meta group.
        report: Option<LeaderReport>,
    },
    /// An encoded [`crate::bootstrap::Message`].
    Bootstrap(Bytes),
    /// A request to a replica.
    Request {
        /// The sending and receiving replica.
        route: Route,
        /// The call number, which the response echoes.
        call: u64,
        /// The request.
        request: Request,
    },
    /// The response to a request.
    Response {
        /// The request's route in the opposite direction.
        route: Route,
        /// The call number of the request.
        call: u64,
        /// The response.
        response: Response,
    },
    /// Sent with each ping while the sender's disk is stalled. Leadership must not be transferred to the sender.
    DiskStalled,
    /// The sender's wall clock time.
    Clock {
        /// Milliseconds since the Unix epoch.
        wall_ms: u64,
        /// The echo of the receiver's clock, or `None` if no reading has arrived recently.
        echo: Option<ClockEcho>,
        /// Whether the sender's clock is ahead of a majority. If so, leadership must not be transferred to the sender.
        ahead: bool,
    },
    /// The sender's current limits, sent with each ping.
    Limits {
        /// Whether the sender accepts leadership transfers. It does not while it is shutting down, its disk is stalled
        /// or its storaged is down.
        leadership: bool,
        /// The size in bytes of the largest command that fits the sender's rings.
        command_bytes: u64,
    },
    /// An encoded [`crate::messages::node_report::NodeReport`], sent with each ping.
    Report(Bytes),
    /// An encoded [`crate::messages::tamperlock::ChainReport`], sent once per second for each group. Added in format
    /// level 2.
    Chain(Bytes),
    /// The BFT-mode equivalent of `Bootstrap`. It is a separate variant so that nodes in different modes never form a
    /// cluster.
    BftBootstrap(Bytes),
    /// The genesis message for a BFT-mode member that has no configuration yet.
    Founding(Box<SignedGenesisMessage>),
    /// Wraps every frame between members in BFT mode, except `BftBootstrap` and `Founding` (BFT-18).
    Authenticated {
        /// The MAC that authenticates the sender.
        mac: [u8; 32],
        /// The encoded frame.
        #[serde(with = "mareedb_ipc::wire::large")]
        frame: Bytes,
    },
    /// A message from a validator.
    Bft(Message),
    /// An encoded [`crate::messages::partition_report::PartitionReports`].
    PartitionReports(Bytes),
    /// Tells a partition's leader that the coordinator of a transaction is alive (ADR 70).
    KeepHold {
        /// The partition.
        group: GroupId,
        /// The transaction.
        id: TxnId,
    },
    /// The endorsements of all added nodes, sent with each ping to a member that may not know the sender. Added in format
    /// level 6.
    Endorsements(Vec<Endorsement>),
}

impl Frame {
    /// Returns whether the frame reveals no data. gatewayd sends all others only to members (SEC-21).
    pub fn is_public(&self) -> bool {
        !matches!(
            self,
            Frame::Request { .. }
                | Frame::Response { .. }
                | Frame::Chain(_)
                | Frame::Authenticated { .. }
                | Frame::Bft(_)
                | Frame::PartitionReports(_)
                | Frame::KeepHold { .. }
        ) || matches!(self, Frame::Response { response: Response::Rejected(_), .. } | Frame::Bft(Message::Removed))
    }
}

/// A report that the meta group's leader sends to all other nodes, so that each of them can display replication lag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderReport {
    /// The term in which the sender leads the meta group.
    pub term: u64,
    /// For each node, the age in milliseconds of the oldest entry it is missing, across the groups that the sender
    /// leads.
    pub lags: Vec<(NodeId, u64)>,
}

/// The source and destination of a request or response. A request addressed to another cluster or replica is rejected
/// (FORM-2, RAFT-5).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The id of the cluster that both replicas belong to.
    pub cluster: RandomId,
    /// The group that both replicas belong to.
    pub group: GroupId,
    /// The sender's replica.
    pub from: ReplicaId,
    /// The receiver's replica.
    pub to: ReplicaId,
}
impl Route {
    /// Returns the route in the opposite direction, for the response.
    pub fn reversed(self) -> Route {
        Route { from: self.to, to: self.from, ..self }
    }
}

/// The maximum number of in-flight requests per stream, enforced by both sender and receiver. Further entries wait in
/// the sender's log rather than in rings and queues.
pub(crate) const IN_FLIGHT_MAX: usize = 64;

/// A request to a replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// An `AppendEntries` request outside a stream, used for heartbeats.
    Append(AppendRequest),
    /// The next `AppendEntries` request of a stream. A gap, a duplicate or more than 64 in-flight requests close the
    /// stream.
    Stream {
        /// The stream id, which is its call number.
        stream: u64,
        /// The sequence number within the stream, starting at 0.
        sequence: u64,
        /// The `AppendEntries` request.
        request: AppendRequest,
    },
    /// Requests a vote.
    Vote(VoteRequest),
    /// Queries whether a vote would be granted.
    PreVote(VoteRequest),
    /// Transfers leadership.
    Transfer {
        /// The leader's vote.
        from: Vote,
        /// The new leader.
        to: ReplicaId,
        /// The last entry that the new leader's log must hold.
        last: Option<LogPosition>,
    },
    /// A snapshot chunk. The last chunk has `finish` set.
    Snapshot {
        /// Id of the installation.
        install: RandomId,
        /// The chunk number, starting at 0.
        number: u64,
        /// The tree entries in this chunk.
        chunk: SnapshotChunk,
        /// The leader's vote and the snapshot metadata. Set only on the last chunk.
        finish: Option<(Vote, SnapshotMeta)>,
    },
    /// Queries whether the leader's node has also refused the receiver's connection. Has no side effects.
    LeaderDown {
        /// The leader's replica.
        leader: ReplicaId,
        /// The leader's term.
        term: u64,
    },
    /// Requests a vote in a fast election. A voter whose own connection to the leader was refused ignores the lease.
    FastVote(VoteRequest),
    /// Requests a stream's last response again. It follows the stream's requests on the same channel.
    Progress {
        /// Id of the stream.
        stream: u64,
        /// The number of requests sent on the stream.
        sent: u64,
    },
    /// A request about the group's chain.
    Chain(ChainRequest),
    /// Requests that a validator attest a read.
    Attest(attest::AttestRequest),
    /// A membership change, sent by the coordinator to a partition's leader, which responds with `Accepted`. Added in
    /// format level 4.
    Members {
        /// The membership entry on which the coordinator based the change. If the current one differs, nothing is
        /// changed.
        since: LogPosition,
        /// The new membership. If `None`, the leader only confirms that the entry at `since` is committed and is the
        /// latest configuration.
        to: Option<Membership>,
    },
    /// Requests a ticket from the meta group's leader (ADR 55).
    Ticket {
        /// What the ticket must exceed, and the partitions that will use it.
        request: TicketRequest,
        /// The term of the sender's vote in the meta group, read after the need for the ticket arose. It is present if the
        /// sender and the leader form a majority.
        term: Option<u64>,
    },
}

/// A response to a request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Response {
    /// The response to `Append`.
    Append(AppendResponse),
    /// Unused. It keeps the numbers of the later variants.
    Stream(AppendResult),
    /// The response to `Vote`, `PreVote` and `FastVote`.
    Vote(VoteResponse),
    /// The response to `Transfer`.
    Transfer(Result<(), TransferError>),
    /// The response to `Members` and to every `Snapshot` chunk except the last.
    Accepted,
    /// The response to the last `Snapshot` chunk, containing the receiver's vote.
    Installed(Vote),
    /// The request did not reach the replica, or failed there.
    Rejected(String),
    /// The response to `LeaderDown`.
    LeaderDown {
        /// Whether the leader's node has refused the responder's connection.
        confirmed: bool,
        /// The last entry of the responder's log.
        last: Option<LogPosition>,
        /// Whether the responder is fit to lead. This breaks ties between equally up-to-date logs.
        fit: bool,
        /// The name of the responder's node.
        name: String,
    },
    /// The response to `Stream`. The latest one is resent in response to `Progress`.
    Numbered {
        /// The sequence number of the append within the stream.
        sequence: u64,
        /// The cumulative result of this append and all earlier ones.
        result: AppendResult,
    },
    /// The response to `Progress` if all appends have arrived but none has completed yet.
    Pending,
    /// The response to `Chain`.
    Chain(ChainResponse),
    /// The response to `Attest`.
    Attest(attest::AttestResponse),
    /// The response to `Ticket`.
    Ticket(Grant),
}
