//! Compares a tree's files with their checksums in the background, so that damage is found before a read meets it.
//!
//! The files never change. So one is read at once when the file system says that it has, which shows an edit within a second. All are read after
//! a start and once a day, which shows rot, and an edit while the node was stopped. A file of values that was deleted then shows in one pass
//! over the tree's pairs.

use super::Tree;
use crate::state::engine::corruption;
use crate::state::error::StoreError;
use mareedb_ipc::world::now;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A file is read again after so long.
const AGAIN: Duration = Duration::from_secs(86_400);
/// After so many bytes a round reads no further file that has not changed.
const ROUND_BYTES: u64 = 32 << 20;
/// A round asks the file system about so many files.
const ROUND_FILES: usize = 512;

/// What a file has to hold.
#[derive(Clone, Copy)]
pub(crate) enum Content {
    /// A table, with the checksum of the whole file.
    Table(u128),
    /// The file of large values with this number.
    Values(u64),
}

/// What changes with each write to a file, and cannot be set back: inode, size, and time of the last change.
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

    /// Whether a split or a merge of another partition explains the change: they add and remove names of the file.
    fn is_relinked(self, was: Stamp) -> bool {
        self.links != was.links && (self.inode, self.bytes, self.modified) == (was.inode, was.bytes, was.modified)
    }
}

/// How a file was when it was last read, and when that was. No stamp: it was missing.
type Seen = (Option<Stamp>, Instant);

/// What is known of a tree's files.
#[derive(Default)]
pub(super) struct Scrub {
    /// `None`: not read since the start.
    files: BTreeMap<PathBuf, Option<Seen>>,
    /// The next round begins after this file.
    last: PathBuf,
    /// The key from which the look for missing files of values goes on. `None`: it has ended.
    unsearched: Option<Vec<u8>>,
}

impl Scrub {
    /// Files that were there before this process.
    pub(super) fn of_old(files: BTreeMap<PathBuf, Content>) -> Scrub {
        Scrub {
            unsearched: (!files.is_empty()).then(Vec::new),
            files: files.into_keys().map(|path| (path, None)).collect(),
            last: PathBuf::new(),
        }
    }

    /// Takes the tree's present files. Those that are new were just written, and count as right.
    pub(super) fn update(&mut self, files: &BTreeMap<PathBuf, Content>) {
        self.files.retain(|path, _| files.contains_key(path));
        for path in files.keys() {
            if !self.files.contains_key(path) {
                let known = Stamp::of(path).map(|stamp| (Some(stamp), now()));
                self.files.insert(path.clone(), known);
            }
        }
    }

    /// The files of the next round, with what is known of them.
    fn next_round(&mut self) -> Vec<(PathBuf, Option<Seen>)> {
        let later = self.files.iter().filter(|(path, _)| **path > self.last);
        let earlier = self.files.iter().filter(|(path, _)| **path <= self.last);
        let round = later.chain(earlier).take(ROUND_FILES);
        let round: Vec<_> = round.map(|(path, known)| (path.clone(), *known)).collect();
        if let Some((last, _)) = round.last() {
            self.last.clone_from(last);
        }
        round
    }
}

impl Tree {
    /// Reads the files that are due. Blocks for the disk.
    ///
    /// # Errors
    /// One is damaged, or the disk. That file is due again only when it changes, or after a day.
    pub(crate) fn scrub(self: &Arc<Self>) -> Result<(), StoreError> {
        let files = self.files();
        let round = self.scrub_state().next_round();
        let mut read_bytes = 0;
        for (path, known) in round {
            let stamp = Stamp::of(&path);
            let is_relinked = known.and_then(|(was, _)| Some(stamp?.is_relinked(was?))) == Some(true);
            let has_changed = !is_relinked && known.map_or(stamp.is_none(), |(was, _)| was != stamp);
            let is_due = is_relinked || known.is_none_or(|(_, at)| now().saturating_duration_since(at) > AGAIN);
            let content = files.get(&path);
            let Some(content) = content.filter(|_| has_changed || is_due && read_bytes < ROUND_BYTES) else {
                continue;
            };
            read_bytes += stamp.map_or(0, |stamp| stamp.bytes);
            let checked = self.check_file(&path, *content);
            if let Some(known) = self.scrub_state().files.get_mut(&path) {
                *known = Some((stamp, now()));
            }
            // Unless a merge has removed it meanwhile.
            if checked.is_err() && self.files().contains_key(&path) {
                return checked;
            }
        }
        self.search(ROUND_BYTES.saturating_sub(read_bytes))
    }

    /// Goes on with the look for missing files of values. It ends with the first one.
    fn search(self: &Arc<Self>, bytes_max: u64) -> Result<(), StoreError> {
        let Some(from) = self.scrub_state().unsearched.take() else {
            return Ok(());
        };
        let pin = self.pin();
        let (missing, next) = self.values().find_missing(from, bytes_max, pin.number())?;
        missing.into_values().try_for_each(Err)?;
        self.scrub_state().unsearched = next;
        Ok(())
    }

    /// Takes all files for right as they are, until they are due again.
    pub(crate) fn accept_files(&self) {
        let files = self.files();
        let mut scrub = self.scrub_state();
        scrub.files.clear();
        scrub.update(&files);
    }

    /// Reads one file. Of large values those that a version refers to are read: the tree has their checksums.
    pub(crate) fn check_file(self: &Arc<Self>, path: &Path, content: Content) -> Result<(), StoreError> {
        if !path.try_exists()? {
            return Err(corruption::damaged(path, "is missing"));
        }
        if path.is_dir() {
            return Err(corruption::damaged(path, "is a directory, not a file"));
        }
        match content {
            Content::Table(checksum) => corruption::check_table(path, checksum),
            Content::Values(file) => {
                // An editor may have put another file in its place.
                self.values().close(file);
                let pin = self.pin();
                let (users, _) = self.values().users(file, pin.number())?;
                let checked = users.iter().try_for_each(|(key, _)| pin.get(key).map(drop));
                // Idle partitions keep no descriptors.
                self.values().close(file);
                checked
            }
        }
    }
}
