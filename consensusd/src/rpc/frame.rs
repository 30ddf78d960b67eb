//! The frames that the consensusd of two nodes exchange, and the requests and responses in them.
//!
//! The format is postcard (docs/formats/peer-frames.md). Add variants only at the end.

use super::clock_offsets::ClockEcho;
use crate::bft_types::attest;
use crate::bft_types::genesis::SignedFounding;
use crate::bft_types::messages::Message;
use crate::messages::raft::{
    AppendRequest, AppendResponse, Appended, Membership, TransferError, VoteRequest, VoteResponse,
};
use crate::messages::tamperlock::{ChainRequest, ChainResponse};
use bytes::Bytes;
use mareedb_ipc::wire::lasting::log::{SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::{GroupId, LogPosition, NodeId, RandomId, ReplicaId, Vote};
use serde::{Deserialize, Serialize};

/// A message of one node's consensusd to another's.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Frame {
    /// A sign of life, sent regularly.
    Ping {
        /// Id of the sender's run, drawn at each start of consensusd. Calls to an earlier run get no response any more.
        run: u64,
        /// Set if the sender leads the meta group.
        report: Option<LeaderReport>,
    },
    /// An encoded [`crate::bootstrap::Message`].
    Bootstrap(Bytes),
    /// A request to a replica.
    Request {
        /// From which replica to which one.
        route: Route,
        /// Number of the call, which the response repeats.
        call: u64,
        /// The request.
        request: Request,
    },
    /// The response to a request.
    Response {
        /// The request's route in the opposite direction.
        route: Route,
        /// Number of the call.
        call: u64,
        /// The response.
        response: Response,
    },
    /// Sent with each ping while the sender's disk stalls: leadership must not be handed to it.
    DiskStalled,
    /// The time of the sender's wall clock.
    Clock {
        /// Milliseconds since 1970.
        wall_ms: u64,
        /// The echo of the receiver's clock; `None`: its time has not come lately.
        back: Option<ClockEcho>,
        /// Whether the sender's clock is ahead of a majority's: leadership must not be handed to it.
        ahead: bool,
    },
    /// Sent with each ping: what the sender can take.
    Limits {
        /// Whether leadership may be handed to it: not while it is about to stop, its disk stalls or its storaged is away.
        leadership: bool,
        /// Bytes of the largest command that its rings carry.
        command_bytes: u64,
    },
    /// Sent with each ping: an encoded [`crate::messages::node_report::NodeReport`]. Since release 0.2.
    Report(Bytes),
    /// Sent once a second for each group: an encoded [`crate::messages::tamperlock::ChainReport`]. Since level 2.
    Chain(Bytes),
    /// `Bootstrap` of a node in BFT mode, so that it forms no cluster with one in Raft mode.
    BftBootstrap(Bytes),
    /// To a member in BFT mode that has no configuration yet.
    Founding(Box<SignedFounding>),
    /// In BFT mode: any of the frames between members but those two (BFT-18).
    Authenticated {
        /// What proves the sender.
        code: [u8; 32],
        /// The encoded frame.
        #[serde(with = "mareedb_ipc::wire::large")]
        frame: Bytes,
    },
    /// A message of a validator.
    Bft(Message),
    /// An encoded [`crate::messages::partition_report::Leads`]. Since level 4.
    Leads(Bytes),
}

/// The meta group's leader sends it to all others, so that each node can show the lags.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderReport {
    /// The term in which the sender leads the meta group.
    pub term: u64,
    /// Age in milliseconds of the oldest entry that each node lacks, over the groups that the sender leads.
    pub lags: Vec<(NodeId, u64)>,
}

/// The replicas between which a request or a response goes. A request for another cluster or replica is refused: FORM-2, RAFT-5.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// Id of the cluster that both belong to.
    pub cluster: RandomId,
    /// The group that both belong to.
    pub group: GroupId,
    /// The sender's replica.
    pub from: ReplicaId,
    /// The receiver's replica.
    pub to: ReplicaId,
}
impl Route {
    /// The route of the response.
    pub fn back(self) -> Route {
        Route { from: self.to, to: self.from, ..self }
    }
}

/// Requests of a stream that may be without a response, for sender and receiver. Further entries wait in the sender's log, not in rings and
/// queues.
pub(crate) const UNANSWERED_MAX: usize = 64;

/// A request to a replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// An append outside of a stream: heartbeats.
    Append(AppendRequest),
    /// The next append of a stream. A gap, a repetition, or more than 64 of them without a response end the stream.
    Stream {
        /// Id of the stream: the number of its call.
        stream: u64,
        /// Number of the append within the stream, from 0.
        sequence: u64,
        /// The append.
        request: AppendRequest,
    },
    /// Asks for a vote.
    Vote(VoteRequest),
    /// Asks whether a vote would be granted.
    PreVote(VoteRequest),
    /// Hands leadership over.
    Transfer {
        /// The leader's vote.
        from: Vote,
        /// The new leader.
        to: ReplicaId,
        /// The last entry that the new leader's log must hold.
        last: Option<LogPosition>,
    },
    /// A part of a snapshot; the last one has `finish`.
    Snapshot {
        /// Id of the installation.
        install: RandomId,
        /// Number of the part, from 0.
        number: u64,
        /// Entries of the tree.
        chunk: SnapshotChunk,
        /// The leader's vote and what the snapshot holds, on the last part.
        finish: Option<(Vote, SnapshotMeta)>,
    },
    /// Asks whether the leader's node has refused the receiver's connection, too. Changes nothing.
    LeaderGone {
        /// The leader's replica.
        leader: ReplicaId,
        /// The term in which it leads.
        term: u64,
    },
    /// Asks for a vote in a fast election: a voter whose connection was refused, too, ignores the lease.
    FastVote(VoteRequest),
    /// Asks for a stream's last response again. It is sent on the same lane as the stream's requests, behind them.
    Progress {
        /// Id of the stream.
        stream: u64,
        /// How many requests were sent on it.
        sent: u64,
    },
    /// About the group's chain. Since level 2.
    Chain(ChainRequest),
    /// Asks a validator to attest a read.
    Attest(attest::Question),
    /// Of the coordinator to a partition's leader, which answers `Taken`. Since level 4.
    Members {
        /// The entry of the membership that the coordinator has looked at. With any other one nothing is done.
        since: LogPosition,
        /// The next membership. `None`: the leader only confirms that this one is committed, and the last.
        to: Option<Membership>,
    },
}

/// A response to a request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Response {
    /// To `Append`.
    Append(AppendResponse),
    /// To `Stream`, from or to a node of release 0.1.
    Stream(Appended),
    /// To `Vote`, `PreVote` and `FastVote`.
    Vote(VoteResponse),
    /// To `Transfer`.
    Transfer(Result<(), TransferError>),
    /// To a part of a `Snapshot` that is not the last, and to `Members`.
    Taken,
    /// To the last part of a `Snapshot`: the receiver's vote.
    Installed(Vote),
    /// The request has not reached the replica, or failed there.
    Refused(String),
    /// To `LeaderGone`.
    LeaderGone {
        /// Whether the leader's node has refused the receiver's connection.
        confirmed: bool,
        /// The last entry of its log.
        last: Option<LogPosition>,
        /// Whether it is fit to lead: of logs that end alike, a fit replica's wins.
        fit: bool,
        /// Name of its node.
        name: String,
    },
    /// To `Stream` since release 0.2; to `Progress` the last one again.
    Numbered {
        /// Number of the append within the stream.
        sequence: u64,
        /// The result of this append and of all before it.
        result: Appended,
    },
    /// To `Progress`: all appends have come, and there is no response yet.
    Pending,
    /// To `Chain`.
    Chain(ChainResponse),
    /// To `Attest`.
    Attest(attest::Answer),
}
