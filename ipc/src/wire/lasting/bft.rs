//! What validators tell each other in BFT mode, and gatewayd shows.

use serde::{Deserialize, Serialize};

/// Why a member does not vote, by its own word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Abstention {
    /// It is no validator yet.
    Joining,
    /// Somebody else signs with its key.
    Cloned,
    /// It has started, and waits until a quorum has told it its last vote.
    Asking,
    /// Its data directory is an older copy.
    StaleDisk,
    /// Its rings are too small for the cluster's blocks.
    SmallRings,
    /// Its disk takes no more blocks.
    Disk,
    /// It lacks blocks.
    Behind,
    /// Its clock is behind, so that the others' blocks are of its future.
    ClockBehind,
}
