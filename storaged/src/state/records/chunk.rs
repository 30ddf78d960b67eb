//! Divides the key-value pairs of a tree into chunks for snapshots and seals.

use super::canonical;
use crate::state::engine::Pair;
use crate::state::error::StoreError;

/// Returns the next chunk of pairs in snapshot form, and the key that follows it. The first pair is included even if it
/// exceeds `max_bytes`.
pub(crate) fn chunk(
    from: impl Iterator<Item = Result<Pair, StoreError>>,
    max_bytes: usize,
) -> Result<(Vec<Pair>, Option<Vec<u8>>), StoreError> {
    let mut pairs = Vec::new();
    let mut bytes = 0;
    for pair in from {
        let (key, value) = canonical(pair?);
        bytes += key.len() + value.len();
        if bytes > max_bytes && !pairs.is_empty() {
            return Ok((pairs, Some(key)));
        }
        pairs.push((key, value));
    }
    Ok((pairs, None))
}
