//! Verifies the checksums of a tree's files in the background, so that damage is found before a read hits it.
//!
//! Files are immutable, so a file is verified as soon as its metadata changes, which detects an edit within a second.
//! All files are also verified after startup and once a day, which detects bit rot and edits made while the node was
//! stopped. One pass over the tree's pairs detects value files that were deleted while it was stopped.

use super::Tree;
use crate::state::engine::corruption;
use crate::state::error::StoreError;
use mareedb_ipc::world::now;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Interval at which an unchanged file is verified again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(86_400);
/// Maximum number of files whose metadata is checked per round.
const ROUND_FILES: usize = 512;

/// Identifies a file and its expected content. A large tree has thousands, so paths are built only when needed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Content {
    /// A table, with its id and the checksum of the whole file.
    Table(u64, u128),
    /// The value file with this number.
    Values(u64),
}

/// File metadata that reveals a write and cannot be reset: inode, size and change time.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    bytes: u64,
    changed: (i64, i64),
    links: u64,
    modified: (i64, i64),
}

impl Stamp {
    fn of(path: &Path) -> Option<Stamp> {
        let file = std::fs::metadata(path).ok()?;
        Some(Stamp {
            inode: file.ino(),
            bytes: file.len(),
            changed: (file.ctime(), file.ctime_nsec()),
            links: file.nlink(),
            modified: (file.mtime(), file.mtime_nsec()),
        })
    }

    /// Returns whether the change is explained by a split or by another partition's compaction, which add and remove
    /// hard links.
    fn is_relinked(self, previous: Stamp) -> bool {
        self.links != previous.links
            && (self.inode, self.bytes, self.modified) == (previous.inode, previous.bytes, previous.modified)
    }
}

/// A file's last known stamp (`None` if it was missing), and the time of its last verification (`None` if one has been
/// postponed).
type LastCheck = (Option<Stamp>, Option<Instant>);

/// The scrub state of a tree's files.
#[derive(Default)]
pub(super) struct Scrub {
    /// The last check of each file, or `None` if no round has seen it since startup.
    files: BTreeMap<Content, Option<LastCheck>>,
    /// The next round starts after this file.
    last: Option<Content>,
    /// The key at which the search for missing value files resumes, or `None` once it has finished.
    search_cursor: Option<Vec<u8>>,
}

impl Scrub {
    /// Creates the scrub state for files that predate this process.
    pub(super) fn with_existing(files: BTreeSet<Content>) -> Scrub {
        Scrub {
            search_cursor: (!files.is_empty()).then(Vec::new),
            files: files.into_iter().map(|file| (file, None)).collect(),
            last: None,
        }
    }

    /// Updates the set of files. New files were just written and are assumed to be intact.
    pub(super) fn update(&mut self, tree: &Tree) {
        let files = tree.files();
        self.files.retain(|file, _| files.contains(file));
        for file in files {
            self.files
                .entry(file)
                .or_insert_with(|| Stamp::of(&tree.path(file)).map(|stamp| (Some(stamp), Some(now()))));
        }
    }

    /// Returns the files of the next round, each with its last check.
    fn next_round(&mut self) -> Vec<(Content, Option<LastCheck>)> {
        let later = self.files.iter().filter(|(file, _)| Some(**file) > self.last);
        let earlier = self.files.iter().filter(|(file, _)| Some(**file) <= self.last);
        let round: Vec<_> = later.chain(earlier).take(ROUND_FILES).map(|(file, check)| (*file, *check)).collect();
        self.last = round.last().map(|(file, _)| *file);
        round
    }
}

impl Tree {
    /// Returns the live tables and value files.
    pub(crate) fn files(&self) -> BTreeSet<Content> {
        let tables = self.engine().file_list().1.into_iter().map(|(id, checksum)| Content::Table(id, checksum));
        tables.chain(self.values.files().into_iter().map(Content::Values)).collect()
    }

    pub(crate) fn path(&self, file: Content) -> PathBuf {
        self.dir.join(match file {
            Content::Table(id, _) => format!("tables/{id}"),
            Content::Values(number) => format!("values/{number}"),
        })
    }

    /// Verifies the files that are due, and subtracts the bytes read from `budget`. Once that is 0, only modified files
    /// are read. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns an error if a file is damaged or cannot be read. That file is due again only when it changes, or after a
    /// day.
    pub(crate) fn scrub(self: &Arc<Self>, budget: &mut u64) -> Result<(), StoreError> {
        let files = self.files();
        let round = self.scrub_state().next_round();
        for (file, last_check) in round {
            let stamp = Stamp::of(&self.path(file));
            let is_relinked = last_check.and_then(|(previous, _)| Some(stamp?.is_relinked(previous?))) == Some(true);
            let has_changed = !is_relinked && last_check.map_or(stamp.is_none(), |(previous, _)| previous != stamp);
            let verified_at = last_check.and_then(|(_, at)| at).filter(|_| !is_relinked);
            let is_due = verified_at.is_none_or(|at| now().saturating_duration_since(at) > RECHECK_INTERVAL);
            if !(files.contains(&file) && (has_changed || is_due)) {
                continue;
            }
            // The stamp of a postponed file is recorded too, so that an edit is still detected at once.
            let is_read = has_changed || *budget > 0;
            let checked = if is_read { self.check_file(file) } else { Ok(()) };
            *budget = budget.saturating_sub(stamp.map_or(0, |stamp| stamp.bytes));
            if let Some(last_check) = self.scrub_state().files.get_mut(&file) {
                *last_check = Some((stamp, is_read.then(now)));
            }
            // Ignore the error if a concurrent compaction has removed the file.
            if checked.is_err() && self.files().contains(&file) {
                return checked;
            }
        }
        self.search_missing_files(budget)
    }

    /// Continues the search for missing value files. The search stops at the first one found.
    fn search_missing_files(self: &Arc<Self>, budget: &mut u64) -> Result<(), StoreError> {
        let Some(from) = self.scrub_state().search_cursor.take_if(|_| *budget > 0) else {
            return Ok(());
        };
        let bytes_max = std::mem::replace(budget, budget.saturating_sub(self.table_bytes()));
        let pin = self.pin();
        let (missing, next) = self.values().find_missing(from, bytes_max, pin.stored())?;
        missing.into_values().try_for_each(Err)?;
        self.scrub_state().search_cursor = next;
        Ok(())
    }

    /// Treats all files as intact until they are next due.
    pub(crate) fn accept_files(&self) {
        let mut scrub = self.scrub_state();
        scrub.files.clear();
        scrub.update(self);
    }

    /// Verifies one file. In a value file only the referenced values are read, because their checksums are in the tree.
    pub(crate) fn check_file(self: &Arc<Self>, content: Content) -> Result<(), StoreError> {
        let path = &self.path(content);
        if !path.try_exists()? {
            return Err(corruption::damaged(path, "file is missing"));
        }
        if path.is_dir() {
            return Err(corruption::damaged(path, "path is a directory, not a file"));
        }
        match content {
            Content::Table(_, checksum) => corruption::check_table(path, checksum),
            Content::Values(file) => {
                // Reopen the file, because an editor may have replaced it.
                self.values().close(file);
                let pin = self.pin();
                let (references, _) = self.values().references(file, pin.stored())?;
                let checked = references.iter().try_for_each(|(key, _)| pin.get(key).map(drop));
                // Idle partitions should not hold file descriptors.
                self.values().close(file);
                checked
            }
        }
    }
}
