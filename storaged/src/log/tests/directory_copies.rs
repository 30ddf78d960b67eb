//! Tests log directories with leftover segments, which result from copying over an earlier copy of a running node.

use super::harness::{Harness, check_entries};
use super::model::content_of;
use super::{CACHE, options};
use crate::io::Disk;
use crate::log::Log;
use crate::log::recover::recover;

impl Harness {
    /// Saves a copy of the disk that includes an arbitrary part of the in-flight writes.
    pub(super) fn copy(&mut self) {
        let mut copy = self.disk.clone();
        copy.crash();
        self.older = Some(copy);
    }

    /// LOG-11: copies the disk after a crash over the older copy, which keeps the segments that were deleted since, and
    /// opens the result.
    pub(super) fn copy_over_an_older_copy(&mut self) {
        let Some(older) = &self.older else {
            return;
        };
        let mut copy = self.disk.clone();
        copy.limit(None);
        let here = copy.segments().unwrap();
        let mut deleted = older.segments().unwrap();
        deleted.retain(|segment| !here.contains(segment));
        for segment in &deleted {
            let bytes = older.bytes(*segment).unwrap();
            let content = older.read_at(*segment, 0, usize::try_from(bytes).unwrap());
            copy.create(*segment, bytes).unwrap();
            copy.write(*segment, 0, &content.unwrap()).unwrap();
        }
        if deleted.is_empty() {
            return;
        }
        self.stats.leftover += 1;
        let whole = recover(&self.disk, 7, CACHE, 0, &|| {})
            .unwrap_or_else(|error| panic!("LOG-3: a crash was reported as corruption: {error}"));
        let log = Log::open(&mut copy, options(), &|| {})
            .unwrap_or_else(|error| panic!("LOG-11: with leftover segments {deleted:?}: {error}"));
        assert_eq!(content_of(&log.index), content_of(&whole.index), "LOG-11: with leftover segments {deleted:?}");
        check_entries(&log, &copy);
        let again = recover(&copy, 7, CACHE, 0, &|| {}).unwrap();
        assert!(again.leftover.is_empty(), "LOG-11: leftover segments were not deleted");
    }
}
