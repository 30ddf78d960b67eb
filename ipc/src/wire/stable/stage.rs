//! The stages at which a group's writes can wait. Nodes report them to each other (ADR 79).

use serde::{Deserialize, Serialize};

/// What a write waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// A ticket. All partitions of a node share this wait, which is attributed to the meta group.
    Ticket,
    /// The commit of its entry.
    Commit,
    /// The state machine.
    Apply,
}
