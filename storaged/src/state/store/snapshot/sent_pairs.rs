//! Selects the pairs of an ordinary snapshot. The old versions of other partitions' keys are omitted (PART-12).

use crate::state::engine::Pair;
use crate::state::error::StoreError;
use crate::state::keys::HistorySpace;
use crate::state::read::range::history_bounds;
use crate::state::records::StateRecord;
use crate::state::tree::Pin;
use std::ops::Bound;

/// Returns the pairs to send, starting at the key `from`.
pub(super) fn pairs<'a>(
    pin: &'a Pin,
    state: &StateRecord,
    from: &'a [u8],
) -> impl Iterator<Item = Result<Pair, StoreError>> + use<'a> {
    let (mut parts, mut start) = (Vec::new(), Vec::new());
    if let Some(range) = state.partition.history_range() {
        for space in [HistorySpace::Retained, HistorySpace::Recent] {
            parts.push((start, Bound::Excluded(vec![space as u8])));
            parts.push(history_bounds(&range.start, &range.end, space));
            start = vec![space as u8 + 1];
        }
    }
    parts.push((start, Bound::Unbounded));
    parts
        .into_iter()
        .filter(move |(_, end)| !matches!(end, Bound::Excluded(end) if end[..] <= *from))
        .flat_map(move |(start, end)| pin.range(Bound::Included(start.max(from.to_vec())), end))
}
