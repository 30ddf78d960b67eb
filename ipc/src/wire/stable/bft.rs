//! Status that validators exchange in BFT mode and that gatewayd displays.

use serde::{Deserialize, Serialize};

/// The reason that a member reports for not voting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Abstention {
    /// The member is not a validator yet.
    Joining,
    /// Another node is signing with the member's key.
    Cloned,
    /// The member has just started and is waiting for a quorum to report its last vote.
    RecoveringVotes,
    /// The member's data directory is an outdated copy.
    StaleDisk,
    /// The member's rings are too small for the cluster's blocks.
    SmallRings,
    /// The member's disk cannot store more blocks.
    Disk,
    /// The member is missing blocks.
    Behind,
    /// The member's clock is behind, so other validators' blocks appear to come from the future.
    ClockBehind,
}
