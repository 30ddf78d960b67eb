//! The interface between the main loop and a group. Both consensus engines implement it: Raft ([`crate::replica`]) and
//! Tendermint ([`crate::bft`]).

use crate::gateway_replies::Call;
use bytes::Bytes;
use mareedb_ipc::wire::gateway::Deadline;
use mareedb_ipc::wire::stable::stage::Stage;
use mareedb_ipc::wire::{GroupId, NodeId};
use std::time::Instant;

/// The number of entries above which a log is purged. storaged's index uses about 150 bytes per entry.
pub const ENTRIES_MAX: u64 = 40_000;
/// The number of entries retained by a purge, so that a member that was briefly offline does not need a snapshot.
pub const ENTRIES_RETAINED: u64 = 20_000;

/// A node that holds a replica of a group.
pub struct GroupMember {
    /// The node's id.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// Whether the replica is a voter.
    pub is_voter: bool,
}

/// A command that gatewayd has submitted for proposal.
pub struct Proposal {
    /// The call that receives the outcome.
    pub call: Call,
    /// The encoded command.
    pub command: Bytes,
    /// The deadline after which the command is rejected.
    pub deadline: Deadline,
    /// When this process received the command.
    pub arrived: Instant,
}

/// Work that waits at one stage of a group.
#[derive(Clone, Copy, Debug)]
pub struct Backlog {
    /// The group.
    pub group: GroupId,
    /// What the work waits for.
    pub stage: Stage,
    /// A number that changes whenever work completes at this stage.
    pub done: u64,
}

impl Backlog {
    /// Returns the backlog of a stage that has completed the log up to the index `done`, if that is before `wanted`.
    pub fn in_log(group: GroupId, stage: Stage, done: Option<u64>, wanted: Option<u64>) -> Option<Backlog> {
        (done < wanted).then(|| Backlog { group, stage, done: done.map_or(0, |index| index + 1) })
    }
}

/// The local replica of a group, independent of the consensus engine.
pub trait Group {
    /// Proposes the commands received in one wake-up. Each call gets exactly one reply on the client channel.
    fn propose(&mut self, proposals: Vec<Proposal>);

    /// Requests a read index. The reply is sent on the client channel.
    fn read_index(&mut self, call: Call);

    /// Returns the nodes that hold a replica.
    fn members(&self) -> Vec<GroupMember>;

    /// Returns the work that is waiting to be committed or applied.
    fn backlogs(&self) -> Vec<Backlog>;

    /// Requests that storaged apply the entries known to be committed. This is needed after storaged has restarted or
    /// has skipped entries during a quarantine.
    fn apply_again(&self);
}
