//! What the main loop needs of a group, whichever engine orders its log: Raft ([`crate::replica`]) or Tendermint ([`crate::bft`]).

use crate::gateway_replies::Call;
use bytes::Bytes;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::gateway::Until;
use std::time::Instant;

/// A log with more entries is purged: storaged's index takes some 150 bytes an entry.
pub const ENTRIES_MAX: u64 = 40_000;
/// So many entries stay then, so that a member that was away for a moment needs no snapshot.
pub const ENTRIES_KEPT: u64 = 20_000;

/// A node that has a copy of a group.
pub struct GroupMember {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Whether it votes.
    pub is_voter: bool,
}

/// A command that gatewayd wants to be proposed.
pub struct Proposal {
    /// Its call, which gets the outcome.
    pub call: Call,
    /// The encoded command.
    pub command: Bytes,
    /// Deadline: after it the command is refused.
    pub until: Until,
    /// When it came to this process.
    pub arrived: Instant,
}

/// This node's part in a group.
pub trait Group {
    /// Proposes the commands of one wake-up. Each call is answered once, on the client lane.
    fn propose(&mut self, proposals: Vec<Proposal>);

    /// Asks for a read index. The call gets it on the client lane.
    fn read_index(&mut self, call: Call);

    /// The nodes that have a copy.
    fn members(&self) -> Vec<GroupMember>;

    /// Has storaged apply what is known to be committed: it may have restarted, or have left entries out in a quarantine.
    fn apply_again(&self);
}
