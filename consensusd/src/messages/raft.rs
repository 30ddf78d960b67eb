//! The wire and disk representation of Raft's votes, appends and membership configurations.
//!
//! These types are independent of the Raft library, so that a library change cannot affect their encoding. The
//! conversions are in [`crate::raft`].

use bytes::Bytes;
use mareedb_ipc::wire::{LogPosition, NodeId, ReplicaId, Vote};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the first term of the era after that of `term`.
pub fn next_era(term: u64) -> u64 {
    (term | u64::from(u32::MAX)).saturating_add(1)
}

/// The node that holds a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaLocation {
    /// The node's id.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// `ip:port` that peers dial.
    pub addr: String,
    /// `ip:port` of the REST API.
    pub rest_addr: String,
}

/// A placeholder node for tests.
impl Default for ReplicaLocation {
    fn default() -> Self {
        ReplicaLocation { node: NodeId(0), name: String::new(), addr: String::new(), rest_addr: String::new() }
    }
}

/// The membership configuration of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The voters: one set, or two during joint consensus. A quorum requires a majority of each set.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// The locations of all replicas. Replicas that are not voters are learners.
    pub locations: BTreeMap<ReplicaId, ReplicaLocation>,
}

impl Membership {
    /// Creates a configuration in which all the given replicas are voters.
    pub fn from_voters(locations: BTreeMap<ReplicaId, ReplicaLocation>) -> Membership {
        Membership { voters: vec![locations.keys().copied().collect()], locations }
    }
}

/// A log entry as sent by the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Term and index.
    pub position: LogPosition,
    /// The payload.
    pub body: Body,
}

/// The payload of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// The no-op entry that a new leader appends to commit entries from earlier terms.
    Blank,
    /// A stamped command.
    Command(#[serde(with = "mareedb_ipc::wire::large")] Bytes),
    /// The membership configuration that takes effect with this entry.
    Membership(Membership),
}

/// An `AppendEntries` request. A request without entries is a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendRequest {
    /// The leader's vote.
    pub vote: Vote,
    /// The entry immediately preceding `entries`, or `None` if they start at the beginning of the log.
    pub previous: Option<LogPosition>,
    /// Consecutive entries of the leader's log.
    #[serde(deserialize_with = "mareedb_ipc::wire::large::deserialize_together")]
    pub entries: Vec<Entry>,
    /// The last entry that the leader has committed.
    pub committed: Option<LogPosition>,
}

/// The response to an `AppendEntries` request that is not part of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendResponse {
    /// The follower has all entries.
    Success,
    /// The follower has the entries up to the given position.
    PartialSuccess(Option<LogPosition>),
    /// The follower's log does not contain the `previous` entry.
    Conflict,
    /// The follower has voted in a later term.
    HigherVote(Vote),
}

/// The result of a streamed append: the last position at which the follower's log matches the leader's.
pub type AppendResult = Result<Option<LogPosition>, AppendError>;

/// An error that terminates an append stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendError {
    /// The follower's log does not contain the given entry, which precedes the entries that were sent.
    Conflict(LogPosition),
    /// The follower has voted in a later term.
    HigherVote(Vote),
}

/// A `RequestVote` request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The vote that the candidate requests.
    pub vote: Vote,
    /// The last entry of the candidate's log.
    pub last: Option<LogPosition>,
    /// Whether the voter should ignore the leader's lease, because the leader requested this election or its node is
    /// down.
    pub ignore_lease: bool,
}

impl VoteRequest {
    /// Creates a vote request for `candidate` in `term`. `last` is the last entry of the candidate's log.
    pub fn campaign(term: u64, candidate: ReplicaId, last: Option<LogPosition>) -> VoteRequest {
        VoteRequest { vote: Vote { term, voted_for: Some(candidate), committed: false }, last, ignore_lease: false }
    }
}

/// The response to a `RequestVote` request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteResponse {
    /// The voter's current vote.
    pub vote: Vote,
    /// Whether the vote was granted.
    pub granted: bool,
    /// The last entry of the voter's log.
    pub last: Option<LogPosition>,
}

/// The reason a replica rejected a leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferError {
    /// The replica has since voted for another candidate.
    VoteChanged {
        /// The leader's vote.
        expected: Vote,
        /// The replica's vote.
        actual: Vote,
    },
    /// The replica's log is missing some of the leader's entries.
    LogNotFlushed {
        /// The leader's last entry.
        expected: Option<LogPosition>,
        /// The replica's last entry.
        actual: Option<LogPosition>,
    },
}
