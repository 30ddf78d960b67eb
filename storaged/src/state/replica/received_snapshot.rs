//! Recognises a received snapshot that the log may not have yet (SM-9).
//!
//! A state machine is ahead of its log after a crash in the middle of an installation, but also when the end of the log is lost and
//! acknowledged writes are missing. The sequence numbers in the tree tell the two apart: a received snapshot is written in key order, so
//! that no election has a lower number than the state record, while a flush writes the record after all elections. The first flush comes
//! when the log has the snapshot. This holds for directories of version 0.1, too.

use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::tree::{Pin, after_prefix};
use std::ops::Bound;

/// Whether a tree is a received snapshot that was not flushed since. Also `true` for any state without an election: it is from before the
/// first leader, when nothing was acknowledged.
pub(super) fn is_received_snapshot(pin: &Pin) -> Result<bool, StoreError> {
    let Some(state) = pin.written_at(keys::STATE_RECORD)? else {
        return Ok(false);
    };
    let mut elections = pin.range(Bound::Included(b"v".to_vec()), after_prefix(b"v"));
    let Some((election, _)) = elections.next().transpose()? else {
        return Ok(true);
    };
    Ok(pin.written_at(&election)? >= Some(state))
}
