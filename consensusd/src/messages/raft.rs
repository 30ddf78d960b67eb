//! Votes, appends and memberships, as they are sent to peers and stored on disks.
//!
//! They are the project's own types, so that no change of the raft library changes a byte of them: [`crate::raft`] converts.

use bytes::Bytes;
use mareedb_ipc::wire::{LogPosition, NodeId, ReplicaId, Vote};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The node that holds a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// Id of the node.
    pub node: NodeId,
    /// Name of the node.
    pub name: String,
    /// `ip:port` that peers dial.
    pub addr: String,
    /// `ip:port` of the REST API.
    pub rest_addr: String,
}

/// A made-up node, for tests.
impl Default for Place {
    fn default() -> Self {
        Place { node: NodeId(0), name: String::new(), addr: String::new(), rest_addr: String::new() }
    }
}

/// The members of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The voters: one set, or two while members change, of each of which a majority is needed.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// All replicas. Those that are no voters are learners.
    pub places: BTreeMap<ReplicaId, Place>,
}

impl Membership {
    /// A group in which all of these vote.
    pub fn of_voters(places: BTreeMap<ReplicaId, Place>) -> Membership {
        Membership { voters: vec![places.keys().copied().collect()], places }
    }
}

/// An entry of a log, as a leader sends it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Term and index.
    pub position: LogPosition,
    /// The content.
    pub body: Body,
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// No content: a new leader's entry, by which it commits those of earlier terms.
    Blank,
    /// A stamped command.
    Command(#[serde(with = "mareedb_ipc::wire::large")] Bytes),
    /// The group's members from this entry on.
    Membership(Membership),
}

/// Asks a follower to append entries; without entries it is a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendRequest {
    /// The leader's vote.
    pub vote: Vote,
    /// The entry before the first of `entries`; `None`: they begin the log.
    pub previous: Option<LogPosition>,
    /// Consecutive entries of the leader's log.
    pub entries: Vec<Entry>,
    /// The last entry that the leader has committed.
    pub committed: Option<LogPosition>,
}

/// The response to an append outside of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendResponse {
    /// The follower has all entries.
    Success,
    /// The follower has the entries up to this one.
    PartialSuccess(Option<LogPosition>),
    /// The follower's log lacks `previous`.
    Conflict,
    /// The follower has voted in a later term.
    HigherVote(Vote),
}

/// The response to an append of a stream: the last entry up to which the follower's log matches the leader's.
pub type Appended = Result<Option<LogPosition>, AppendError>;

/// Why a stream of appends ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendError {
    /// The follower's log lacks this entry, which comes before those that were sent.
    Conflict(LogPosition),
    /// The follower has voted in a later term.
    HigherVote(Vote),
}

/// Asks for a vote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The vote that the candidate wants.
    pub vote: Vote,
    /// The last entry of the candidate's log.
    pub last: Option<LogPosition>,
    /// Whether the voter is to ignore the leader's lease: the leader has asked for this election itself, or its node is gone.
    pub past_lease: bool,
}

impl VoteRequest {
    /// Asks for votes for `candidate` in `term`. `last`: the last entry of its log.
    pub fn campaign(term: u64, candidate: ReplicaId, last: Option<LogPosition>) -> VoteRequest {
        VoteRequest { vote: Vote { term, voted_for: Some(candidate), committed: false }, last, past_lease: false }
    }
}

/// The response of a voter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteResponse {
    /// The voter's present vote.
    pub vote: Vote,
    /// Whether the candidate gets the vote.
    pub granted: bool,
    /// The last entry of the voter's log.
    pub last: Option<LogPosition>,
}

/// Why a replica does not take leadership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferError {
    /// The replica has voted for somebody else meanwhile.
    VoteChanged {
        /// The leader's vote.
        expected: Vote,
        /// The replica's vote.
        actual: Vote,
    },
    /// The replica's log lacks entries of the leader's.
    LogNotFlushed {
        /// The leader's last entry.
        expected: Option<LogPosition>,
        /// The replica's last entry.
        actual: Option<LogPosition>,
    },
}
