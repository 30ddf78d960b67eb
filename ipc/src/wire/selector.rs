//! Filters, sorts and limits an etcd range. gatewayd uses this for reads and storaged for reads within writes, so that
//! both return the same items. Outcomes depend on it, so a change in behaviour needs a new format level (DET-1).

use super::stable::command::Item;
use super::stable::etcd::{Selected, Selection, SortBy};

/// Size of an item in memory beyond its key and value, which also bounds its overhead in a message.
const ITEM_OVERHEAD_BYTES: usize = 128;

/// Returns the bytes that an item counts towards the size limit of a response.
pub fn item_bytes(item: &Item) -> usize {
    item.bytes() + ITEM_OVERHEAD_BYTES
}

/// Collects the items of a [`Selection`]. It holds at most twice as many items as the limit.
pub struct Selector<'a> {
    selection: &'a Selection,
    selected: Selected,
    bytes: usize,
}

impl<'a> Selector<'a> {
    /// Starts with no items.
    pub fn new(selection: &'a Selection) -> Selector<'a> {
        Selector { selection, selected: Selected::default(), bytes: 0 }
    }

    /// Returns how many more items are needed. Any further keys only have to be counted.
    pub fn wanted(&self) -> u64 {
        self.selection.candidates.saturating_sub(self.selected.count)
    }

    /// Returns whether the items must be added with their values.
    pub fn needs_values(&self) -> bool {
        !self.selection.keys_only || self.selection.sort == SortBy::Value
    }

    /// Returns the size of the items held.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Counts keys whose items are not needed.
    pub fn count(&mut self, keys: u64) {
        self.selected.count += keys;
    }

    /// Adds the next item in key order.
    pub fn add(&mut self, mut item: Item) {
        let is_within = |(min, max): (i64, i64), revision: u64| (min..=max).contains(&revision.cast_signed());
        let is_match = self.wanted() > 0
            && is_within(self.selection.created, item.create_revision.0)
            && is_within(self.selection.modified, item.mod_revision.0);
        self.count(1);
        if !is_match {
            return;
        }
        if !self.needs_values() {
            item.value = bytes::Bytes::new();
        }
        self.bytes += item_bytes(&item);
        self.selected.items.push(item);
        if self.selected.items.len() as u64 / 2 >= self.selection.limit {
            self.sort_and_truncate();
        }
    }

    fn sort_and_truncate(&mut self) {
        let (selection, items) = (self.selection, &mut self.selected.items);
        items.sort_by(|a, b| {
            let ordering = match selection.sort {
                SortBy::Key => a.key.cmp(&b.key),
                SortBy::Version => a.version.cmp(&b.version),
                SortBy::Created => a.create_revision.cmp(&b.create_revision),
                SortBy::Modified => a.mod_revision.cmp(&b.mod_revision),
                SortBy::Value => a.value.cmp(&b.value),
            };
            if selection.is_descending { ordering.reverse() } else { ordering }
        });
        let limit = usize::try_from(selection.limit).unwrap_or(usize::MAX).min(items.len());
        for dropped in items.drain(limit..) {
            self.bytes -= item_bytes(&dropped);
            self.selected.more = true;
        }
    }

    /// Returns the result.
    pub fn finish(mut self) -> Selected {
        self.sort_and_truncate();
        if self.selection.keys_only {
            self.selected.items.iter_mut().for_each(|item| item.value = bytes::Bytes::new());
        }
        self.selected
    }
}
