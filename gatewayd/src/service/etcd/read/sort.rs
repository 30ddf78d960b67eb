//! Sorts a range of any size in limited memory. Each pass over the range finds the next keys, as many as fit.

use super::list::pair_bytes;
use super::scan::{Filter, Scan, Wanted};
use super::snapshot::{Snapshot, revision_lost};
use crate::limits::memory::{PAGE_BYTES, Reservation};
use crate::service::etcd::EtcdError;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::etcd::{Selection, SortBy};
use std::cmp::Ordering;
use std::collections::BTreeSet;

/// The memory of a rank beyond its bytes, in a tree whose nodes are half full.
const RANK_OVERHEAD_BYTES: usize = 2 * size_of::<Rank>() + 16;
/// Maximum number and size of the keys in one query.
const FETCH_KEYS_MAX: usize = 1_024;
const FETCH_KEY_BYTES_MAX: usize = 128 << 10;
/// Maximum number of ranks that are freed on the thread that serves requests.
const INLINE_FREE_MAX: usize = 16_384;

const _: () = assert!(mareedb_config::bounds::ETCD_KEY_BYTES_MAX < 1 << 24, "`Rank::attribute_at` has three bytes");

/// The place of an item in the result.
#[derive(Clone, PartialEq, Eq)]
struct Rank {
    /// The key, followed by the attribute unless that is the key.
    bytes: Box<[u8]>,
    /// The size of the item in the response.
    encoded_bytes: u32,
    /// The offset of the attribute, which is 0 if that is the key. Three bytes keep a rank at 24.
    attribute_at: [u8; 3],
    is_descending: bool,
}

impl Rank {
    fn split(&self) -> (&[u8], &[u8]) {
        let [low, middle, high] = self.attribute_at;
        self.bytes.split_at(u32::from_le_bytes([low, middle, high, 0]) as usize)
    }

    fn key(&self) -> &[u8] {
        Some(self.split().0).filter(|key| !key.is_empty()).unwrap_or(&self.bytes)
    }

    fn attribute(&self) -> &[u8] {
        self.split().1
    }

    fn memory(&self) -> usize {
        self.bytes.len() + RANK_OVERHEAD_BYTES
    }
}

impl Ord for Rank {
    fn cmp(&self, other: &Rank) -> Ordering {
        let ordering = self.attribute().cmp(other.attribute());
        (if self.is_descending { ordering.reverse() } else { ordering }).then_with(|| self.key().cmp(other.key()))
    }
}

impl PartialOrd for Rank {
    fn partial_cmp(&self, other: &Rank) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A position in a sorted result.
pub(super) struct Sorter {
    selection: Selection,
    /// Whether the limit omits items, so that the size of the result depends on the order.
    pub(super) is_cut: bool,
    /// The items that come next.
    ranks: BTreeSet<Rank>,
    /// The last item that has been passed.
    after: Option<Rank>,
    /// The memory for `ranks`, and its size.
    pub(super) memory: Option<(Reservation, usize)>,
}

impl Drop for Sorter {
    /// An abandoned sort may hold over a million allocations. Their memory stays reserved until they are freed, which
    /// also limits the number of these tasks.
    fn drop(&mut self) {
        if self.ranks.len() > INLINE_FREE_MAX
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let owned = (std::mem::take(&mut self.ranks), self.memory.take());
            runtime.spawn_blocking(move || drop(owned));
        }
    }
}

impl Sorter {
    pub(super) fn new(selection: &Selection, is_cut: bool) -> Sorter {
        Sorter { selection: selection.clone(), is_cut, ranks: BTreeSet::new(), after: None, memory: None }
    }

    pub(super) fn restarted(&self) -> Sorter {
        Sorter::new(&self.selection, self.is_cut)
    }

    fn rank(&self, item: &Item, value_bytes: usize) -> Rank {
        let Selection { sort, is_descending, keys_only, .. } = self.selection;
        let attribute: &[u8] = match sort {
            SortBy::Key => &[],
            SortBy::Version => &item.version.to_be_bytes(),
            SortBy::Created => &item.create_revision.0.to_be_bytes(),
            SortBy::Modified => &item.mod_revision.0.to_be_bytes(),
            SortBy::Value => &item.value,
        };
        let encoded_bytes = pair_bytes(item, if keys_only { 0 } else { value_bytes });
        let [low, middle, high, ..] = item.key.len().to_le_bytes();
        Rank {
            bytes: [&item.key, attribute].concat().into(),
            encoded_bytes: u32::try_from(encoded_bytes).expect("a value has at most 8 MiB"),
            attribute_at: if sort == SortBy::Key { [0; 3] } else { [low, middle, high] },
            is_descending,
        }
    }

    /// Finds up to `left` of the next items, unless some are known. It finds none if the first does not fit in memory
    /// that the caller has provided.
    pub(super) async fn fill(
        &mut self,
        snapshot: &mut Snapshot,
        mut scan: Scan,
        filter: Filter,
        left: u64,
    ) -> Result<(), EtcdError> {
        if !self.ranks.is_empty() {
            return Ok(());
        }
        let large_bytes = snapshot.router.memory.sizes.sort;
        let bytes_max = match &self.memory {
            Some((_, bytes)) => *bytes,
            None => self.memory.insert((snapshot.router.memory.sort(large_bytes).await, large_bytes)).1,
        };
        let (keys_only, ranks_min) = (self.selection.sort != SortBy::Value, usize::from(bytes_max == large_bytes));
        if bytes_max == large_bytes {
            // ETCD-21: a request that holds a sort must not wait for more of that memory.
            scan.use_callers_memory();
        }
        let (mut bytes, mut has_dropped) = (0, false);
        while !scan.is_done() && scan.count < self.selection.candidates && !(has_dropped && self.ranks.is_empty()) {
            let limit = self.selection.candidates - scan.count;
            let batch = scan.read(snapshot, Wanted { limit, keys_only, counts: false }).await?;
            let bytes_max =
                if bytes_max == large_bytes { bytes_max.saturating_sub(scan.position_bytes()) } else { bytes_max };
            for (item, value_bytes) in batch.with_value_bytes().filter(|(item, _)| filter.accepts(item)) {
                let rank = self.rank(item, value_bytes);
                // A dropped item may precede any item that follows the last rank, even if that one would fit.
                if Some(&rank) <= self.after.as_ref() || (has_dropped && Some(&rank) > self.ranks.last()) {
                    continue;
                }
                bytes += rank.memory();
                self.ranks.insert(rank);
                while self.ranks.len() as u64 > left || (bytes > bytes_max && self.ranks.len() > ranks_min) {
                    bytes -= self.ranks.pop_last().map_or(0, |last| last.memory());
                    has_dropped = true;
                }
            }
        }
        Ok(())
    }

    /// Returns the number of items that are known to come next.
    pub(super) fn known(&self) -> u64 {
        self.ranks.len() as u64
    }

    /// Returns the keys of the next page.
    pub(super) fn next_keys(&self) -> Vec<Bytes> {
        let (mut key_bytes, mut bytes) = (0, 0);
        let page = self.ranks.iter().take(FETCH_KEYS_MAX).take_while(|rank| {
            let has_room = key_bytes < FETCH_KEY_BYTES_MAX && bytes < PAGE_BYTES;
            (key_bytes, bytes) = (key_bytes + rank.key().len(), bytes + rank.encoded_bytes as usize);
            has_room
        });
        page.map(|rank| Bytes::copy_from_slice(rank.key())).collect()
    }

    /// Passes the items that were fetched for [`Sorter::next_keys`].
    pub(super) fn pass(&mut self, items: &[Item]) -> Result<(), EtcdError> {
        for item in items {
            self.after = Some(self.ranks.pop_first().filter(|rank| rank.key() == item.key).ok_or_else(revision_lost)?);
        }
        if items.is_empty() { Err(revision_lost()) } else { Ok(()) }
    }

    /// Passes some items without fetching them. Returns their number and their size in the response.
    pub(super) fn skip(&mut self) -> (u64, u64) {
        let (mut count, mut bytes) = (0, 0);
        for rank in std::iter::from_fn(|| self.ranks.pop_first()).take(FETCH_KEYS_MAX) {
            (count, bytes) = (count + 1, bytes + u64::from(rank.encoded_bytes));
            self.after = Some(rank);
        }
        (count, bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::memory::{Budget, Class};
    use crate::service::etcd::convert::PLACEHOLDER;
    use crate::service::etcd::read::everything;
    use mareedb_ipc::wire::stable::etcd::Span;

    #[test]
    fn an_abandoned_sort_is_freed_on_another_thread_and_keeps_its_memory_until_then() {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().max_blocking_threads(1).build().unwrap();
        let (_context, budget) = (runtime.enter(), Budget::of_size(100));
        let (release, released) = std::sync::mpsc::channel::<()>();
        runtime.spawn_blocking(move || released.recv());
        let mut sorter = Sorter::new(&everything(Span::new(Bytes::new(), Bytes::new())), false);
        sorter.memory = Some((budget.fill(Class::Sorts, 100), 100));
        for number in 0..=INLINE_FREE_MAX {
            let rank = sorter.rank(&Item { key: number.to_string().into(), ..PLACEHOLDER }, 0);
            sorter.ranks.insert(rank);
        }
        drop(sorter);
        assert_eq!(budget.reserved(Class::Sorts), 100);
        drop(release);
        runtime.block_on(budget.sort(100));
    }
}
