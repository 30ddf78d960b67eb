//! The approximate size of a log up to each index, for retention.

use std::collections::VecDeque;

/// Assumed size of a recovered entry. A large one, so that retention errs early.
const RECOVERED_ENTRY_BYTES: u64 = 2 << 10;
const MARK_BYTES: u64 = 256 << 10;

/// Sizes at some indexes of a log.
pub(super) struct Marks {
    /// Indexes, ascending, each with the total bytes of the entries before it.
    marks: VecDeque<(u64, u64)>,
    /// Total bytes of all entries, purged ones included.
    written: u64,
}

impl Marks {
    /// Those of a recovered log with the entries `[first, next)`.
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

    /// Removes the entries from `next` on.
    pub(super) fn truncate(&mut self, next: u64) {
        while self.marks.back().is_some_and(|(index, _)| *index > next) {
            self.marks.pop_back();
        }
    }

    /// Removes the entries before `first`.
    pub(super) fn purge(&mut self, first: u64) {
        // The last mark up to the first entry stays: sizes are counted from it.
        while self.marks.get(1).is_some_and(|(index, _)| *index <= first) {
            self.marks.pop_front();
        }
    }

    /// The log's approximate size in bytes.
    pub(super) fn size(&self) -> u64 {
        let before = self.marks.front().map_or(0, |(_, before)| *before);
        self.written - before
    }

    /// The last index whose removal leaves about `bytes` of the log; `None`: the log is not larger.
    pub(super) fn last_beyond(&self, bytes: u64) -> Option<u64> {
        let limit = self.written.checked_sub(bytes)?;
        let found = self.marks.iter().rev().find(|(_, before)| *before <= limit);
        found?.0.checked_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A process that is restarted often must bound its log all the same.
    #[test]
    fn a_recovered_log_can_be_purged_in_parts() {
        let marks = Marks::recovered(10, 1_010).marks;
        assert_eq!(marks.front(), Some(&(10, 0)));
        assert_eq!(marks.back(), Some(&(1_010, 1_000 * RECOVERED_ENTRY_BYTES)));
        let apart = |(a, b): (&(u64, u64), &(u64, u64))| b.1 - a.1;
        assert!(marks.iter().zip(marks.iter().skip(1)).map(apart).all(|bytes| bytes <= MARK_BYTES));
        assert_eq!(Marks::recovered(5, 5).marks, VecDeque::from([(5, 0)]));
    }
}
