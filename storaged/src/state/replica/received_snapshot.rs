//! Recognises a received snapshot that the log may not have recorded yet (SM-9).
//!
//! A state machine is ahead of its log after a crash during snapshot installation, but also when the tail of the log is
//! lost together with acknowledged writes. Sequence numbers distinguish the two cases. A received snapshot is written
//! in key order, so no election has a lower sequence number than the state record, whereas a flush writes the record
//! after all elections. The first flush happens once the log has recorded the snapshot. This also holds for directories
//! written by version 0.1.

use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::tree::{Pin, after_prefix};
use std::ops::Bound;

/// Returns whether a tree is a received snapshot that has not been flushed since. Also returns `true` for a state
/// without elections, which predates the first leader and any acknowledged write.
pub(super) fn is_received_snapshot(pin: &Pin) -> Result<bool, StoreError> {
    let Some(state) = pin.stored().written_at(keys::STATE_RECORD)? else {
        return Ok(false);
    };
    let mut elections = pin.range(Bound::Included(b"v".to_vec()), after_prefix(b"v"));
    let Some((election, _)) = elections.next().transpose()? else {
        return Ok(true);
    };
    Ok(pin.stored().written_at(&election)? >= Some(state))
}
