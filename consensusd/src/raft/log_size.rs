//! Tracks the approximate size of a log up to each index, for log retention.

use std::collections::VecDeque;

/// The assumed size of a recovered entry. The estimate is high, so that the log is purged too early rather than too
/// late.
const RECOVERED_ENTRY_BYTES: u64 = 2 << 10;
const MARK_BYTES: u64 = 256 << 10;

/// Cumulative log sizes at sampled indexes.
pub(super) struct Marks {
    /// Indexes in ascending order, each with the total size in bytes of the preceding entries.
    marks: VecDeque<(u64, u64)>,
    /// The total size in bytes of all entries, including purged ones.
    written: u64,
}

impl Marks {
    /// Creates estimated marks for a recovered log with the entries `[first, next)`.
    pub(super) fn recovered(first: u64, next: u64) -> Marks {
        let step = usize::try_from(MARK_BYTES / RECOVERED_ENTRY_BYTES).unwrap_or(usize::MAX);
        Marks {
            marks: (first..next)
                .step_by(step)
                .chain([next])
                .map(|index| (index, (index - first) * RECOVERED_ENTRY_BYTES))
                .collect(),
            written: next.saturating_sub(first) * RECOVERED_ENTRY_BYTES,
        }
    }

    pub(super) fn append(&mut self, index: u64, bytes: u64) {
        if self.marks.back().is_none_or(|(_, before)| self.written - before >= MARK_BYTES) {
            self.marks.push_back((index, self.written));
        }
        self.written += bytes;
    }

    /// Removes the entries starting at `next`.
    pub(super) fn truncate(&mut self, next: u64) {
        while self.marks.back().is_some_and(|(index, _)| *index > next) {
            self.marks.pop_back();
        }
    }

    /// Removes the entries before `first`.
    pub(super) fn purge(&mut self, first: u64) {
        // Retain the last mark at or before the first entry, because sizes are measured from it.
        while self.marks.get(1).is_some_and(|(index, _)| *index <= first) {
            self.marks.pop_front();
        }
    }

    /// Returns the approximate size of the log in bytes.
    pub(super) fn size(&self) -> u64 {
        let before = self.marks.front().map_or(0, |(_, before)| *before);
        self.written - before
    }

    /// Returns the index up to which to purge so that about `bytes` remain, or `None` if the log is not larger than
    /// that.
    pub(super) fn purge_index(&self, bytes: u64) -> Option<u64> {
        let limit = self.written.checked_sub(bytes)?;
        let found = self.marks.iter().rev().find(|(_, before)| *before <= limit);
        found?.0.checked_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The log must stay bounded even if the process restarts frequently.
    #[test]
    fn a_recovered_log_can_be_purged_in_parts() {
        let marks = Marks::recovered(10, 1_010).marks;
        assert_eq!(marks.front(), Some(&(10, 0)));
        assert_eq!(marks.back(), Some(&(1_010, 1_000 * RECOVERED_ENTRY_BYTES)));
        let distance = |(a, b): (&(u64, u64), &(u64, u64))| b.1 - a.1;
        assert!(marks.iter().zip(marks.iter().skip(1)).map(distance).all(|bytes| bytes <= MARK_BYTES));
        assert_eq!(Marks::recovered(5, 5).marks, VecDeque::from([(5, 0)]));
    }
}
