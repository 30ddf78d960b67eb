//! Large values rest in files of their own, so that merges do not write them again: the tree has their places.
//!
//! A value waits in memory until the memtable with its place is flushed, and is in a file before. When its version is superseded, the
//! place goes to the history, and the value stays. Counters tell which files may have lost their use ([`super::replica::compaction::large_values`]); what the tree
//! refers to decides. Invariant SM-13: a file goes only when neither the tree on disk nor a pinned one refers to it.

mod file;
mod files;
mod pointer;

pub(super) use pointer::Place;

use super::engine::compaction_horizon::Horizon;
use super::engine::{Engine, Held, Pair, Pairs};
use super::error::StoreError;
use super::keys;
use crate::io::sync_dir;
use bytes::Bytes;
use files::Files;
use mareedb_ipc::wire::{Revision, decode_first};
use mareedb_ipc::world::{Failpoint, failpoint, is_simulated};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Versions from so many bytes on are large. Tests write smaller ones, mostly.
pub(super) fn large_bytes() -> usize {
    if cfg!(test) {
        24
    } else if is_simulated() {
        1000
    } else {
        4096
    }
}

/// Keys of versions, each with the bytes of its value.
pub(super) type Users = Vec<(Vec<u8>, u64)>;

/// Files by number, each with what a read of it has failed with.
pub(super) type Missing = BTreeMap<u64, StoreError>;

/// An engine with large values beside it.
pub(super) struct WithValues {
    engine: Box<dyn Engine>,
    files: Arc<Files>,
    /// Whether large values are kept apart: releases before level 1 do not know that.
    separates: AtomicBool,
}

/// Whether the value of `key` may be kept apart: that of a version, unless merges may drop it, which files would not learn.
fn may_be_apart(key: &[u8]) -> bool {
    matches!(key.first(), Some(b'd' | b'h')) && keys::superseded_at(key).is_none()
}

/// The pair itself, where there is only its place.
fn resolved(files: &Files, (key, value): Pair) -> Result<Pair, StoreError> {
    match Place::decode(&value).filter(|_| may_be_apart(&key)) {
        Some(place) => Ok((key, files.read(&place)?)),
        None => Ok((key, value)),
    }
}

impl WithValues {
    /// An engine whose files are in `dir`.
    ///
    /// # Errors
    /// The disk.
    pub(super) fn over(engine: Box<dyn Engine>, dir: &Path) -> Result<WithValues, StoreError> {
        Ok(WithValues { engine, files: Arc::new(Files::open(dir.join("values"))?), separates: AtomicBool::new(false) })
    }

    /// The engine below.
    pub(super) fn engine(&self) -> &dyn Engine {
        &*self.engine
    }

    /// Whether large values are kept apart.
    pub(super) fn separates(&self) -> bool {
        self.separates.load(Ordering::Relaxed)
    }

    /// From here on large values are kept apart.
    pub(super) fn separate(&self) {
        self.separates.store(true, Ordering::Relaxed);
    }

    /// [`Engine::insert`]. Returns how many bytes of the value wait to be flushed.
    pub(super) fn insert(&self, key: Vec<u8>, value: &Bytes, number: u64) -> u64 {
        let is_large = value.len() >= large_bytes() && self.separates();
        let place = (is_large && may_be_apart(&key)).then(|| self.place(&key, value, number));
        let Some((place, waits)) = place.flatten() else {
            self.engine.insert(key, value, number);
            return value.len() as u64;
        };
        self.engine.insert(key, &place.encode(), number);
        if waits { place.bytes.into() } else { 0 }
    }

    /// The place of a version that is written, and whether its value waits for a file since. `None`: it is none.
    fn place(&self, key: &[u8], value: &Bytes, number: u64) -> Option<(Place, bool)> {
        if let Some(older) = keys::parse_history(key) {
            // The version was current until this batch: its value stays where it is.
            let current = self.engine.get(&keys::current(&older.key), number);
            let place = current.ok().flatten().and_then(|raw| Place::decode(&raw));
            if let Some(place) = place.filter(|place| place.revision == older.revision) {
                return Some((place, false));
            }
            return Some((self.files.add(key.to_vec(), older.revision, value, number), true));
        }
        let ((_created, revision), _) = decode_first::<(Revision, Revision)>(value).ok()?;
        let version = keys::history(&key[1..], revision);
        Some((self.files.add(version, revision, value, number), true))
    }

    /// [`Engine::get`]
    pub(super) fn get(&self, key: &[u8], number: u64) -> Result<Option<Bytes>, StoreError> {
        let Some(value) = self.engine.get(key, number)? else {
            return Ok(None);
        };
        match Place::decode(&value).filter(|_| may_be_apart(key)) {
            Some(place) => self.files.read(&place).map(Some),
            None => Ok(Some(value)),
        }
    }

    /// The place of a version's value; `None`: it is in the tree, or the version is not there.
    pub(super) fn place_of(&self, key: &[u8], number: u64) -> Result<Option<Place>, StoreError> {
        let value = self.engine.get(key, number)?;
        Ok(value.and_then(|value| Place::decode(&value)))
    }

    /// [`Engine::range`]
    pub(super) fn range(&self, from: Bound<Vec<u8>>, to: Bound<Vec<u8>>, number: u64) -> Pairs {
        self.range_of(from, to, number, |_| true)
    }

    /// [`Engine::range`], without the pairs whose key is not wanted: their values are not read.
    pub(super) fn range_of(
        &self,
        from: Bound<Vec<u8>>,
        to: Bound<Vec<u8>>,
        number: u64,
        mut is_wanted: impl FnMut(&[u8]) -> bool + 'static,
    ) -> Pairs {
        let files = self.files.clone();
        let pairs = self.engine.range(from, to, number);
        let wanted = pairs.filter(move |pair| {
            let key = pair.as_ref().map(|(key, _)| &key[..]);
            key.map_or(true, &mut is_wanted)
        });
        Box::new(wanted.map(move |pair| resolved(&files, pair?)))
    }

    /// Looks for files that the tree refers to, and that were not there when it was opened: no list names them. Reads about `bytes_max` of
    /// the pairs from the key `from` on. Returns the damage of each such file, and the key to go on from.
    ///
    /// # Errors
    /// A table is damaged, or the disk.
    pub(super) fn find_missing(
        &self,
        from: Vec<u8>,
        bytes_max: u64,
        number: u64,
    ) -> Result<(Missing, Option<Vec<u8>>), StoreError> {
        let (mut missing, mut bytes) = (BTreeMap::new(), 0);
        for pair in self.engine.range(Bound::Included(from), Bound::Unbounded, number) {
            let (key, value) = pair?;
            if bytes >= bytes_max {
                return Ok((missing, Some(key)));
            }
            bytes += (key.len() + value.len()) as u64;
            let place = Place::decode(&value).filter(|_| may_be_apart(&key));
            if let Some(place) = place.filter(|place| !self.files.found.contains(&place.file)) {
                // A file of that number may have been written since: the checksum tells whether it is the one.
                bytes += u64::from(place.bytes);
                if let Err(error) = self.files.read(&place) {
                    missing.entry(place.file).or_insert(error);
                }
            }
        }
        Ok((missing, None))
    }

    /// [`Engine::hold`]. The files of values have to be kept, too.
    pub(super) fn hold(&self, number: u64) -> Held {
        let (held, files) = (self.engine.hold(number), self.files.clone());
        Box::new(move |from, to| {
            let files = files.clone();
            Box::new(held(from, to).map(move |pair| resolved(&files, pair?)))
        })
    }

    /// [`Engine::rotate`]. Not while a flush is under way, which would write places without their values.
    pub(super) fn rotate(&self) {
        self.files.seal();
        self.engine.rotate();
    }

    /// [`Engine::flush`]
    pub(super) fn flush(&self, watermark: u64) -> Result<(), StoreError> {
        // All or nothing: with a part of it on disk nothing could leave the log, which may need that room to go on.
        let values = self.files.sealed_bytes();
        if values > 0 {
            self.engine.check_flush(values)?;
        }
        self.files.flush()?;
        self.engine.flush(watermark)
    }

    /// Flushes without the history before `horizon`, and with less free space than [`Self::flush`] requires.
    pub(super) fn flush_for_cleanup(&self, horizon: Horizon, watermark: u64) -> Result<(), StoreError> {
        self.engine.lsm().check_cleanup_flush(horizon, self.files.sealed_bytes())?;
        self.files.flush()?;
        self.engine.lsm().flush_for_cleanup(horizon, watermark)
    }

    /// Has the next read of a file open it anew.
    pub(super) fn close(&self, file: u64) {
        self.files.close(file);
    }

    /// Counts a value that no version refers to any more.
    pub(super) fn forget(&self, place: &Place) {
        self.files.forget(place);
    }

    /// While disk space is scarce, files are rewritten for a smaller gain.
    pub(super) fn set_space_scarce(&self, is_scarce: bool) {
        self.files.state.lock().is_space_scarce = is_scarce;
    }

    /// Has all files checked again, after values were removed without [`WithValues::forget`].
    pub(super) fn reset_usage(&self) {
        self.files.reset_usage();
    }

    /// A file that should be written anew; else, if `also_unknown`, one of which nobody knows how much is used.
    pub(super) fn next_due(&self, also_unknown: bool) -> Option<u64> {
        self.files.next_due(also_unknown)
    }

    /// The keys of all versions whose value is in a file, as a read at `number` sees them, each with its bytes; and whether the file should be
    /// written anew.
    pub(super) fn users(&self, file: u64, number: u64) -> Result<(Users, bool), StoreError> {
        let mut users = Vec::new();
        let (mut all, mut used) = (0, 0);
        for listed in self.files.index(file)? {
            let version = listed.version.to_vec();
            let user_key =
                keys::parse_history(&version).ok_or_else(|| StoreError::Damaged("a history key".into()))?.key;
            let bytes = u64::from(listed.bytes);
            all += bytes;
            for key in [keys::current(&user_key), version] {
                let place = self.place_of(&key, number)?;
                if place.is_some_and(|at| (at.file, at.offset) == (file, listed.offset)) {
                    users.push((key, bytes));
                    used += bytes;
                }
            }
        }
        let is_due = self.files.set_used(file, all, used);
        Ok((users, is_due))
    }

    /// Notes that no read from `number` on needs a file.
    pub(super) fn set_unused(&self, file: u64, number: u64) -> Result<(), StoreError> {
        self.files.set_unused(file, number);
        if failpoint(Failpoint::ValuesEarly) {
            return self.remove_unused(number, &[]);
        }
        Ok(())
    }

    /// Bytes of the files that go with the next flush, as none of these reads needs them.
    pub(super) fn unused_bytes(&self, readers: &[u64]) -> u64 {
        let state = self.files.state.lock();
        let unused = state.unused.iter();
        let unused = unused.filter(|(_, needed)| !readers.iter().any(|at| needed.contains(at)));
        let bytes = unused.map(|(file, _)| state.files.get(file).map_or(0, |file| file.bytes));
        bytes.sum()
    }

    /// Removes files that neither the tree on disk, with all batches below `durable`, nor these reads refer to.
    pub(super) fn remove_unused(&self, durable: u64, readers: &[u64]) -> Result<(), StoreError> {
        Ok(self.files.remove_unused(durable, readers)?)
    }

    /// The files that are in use, with their numbers.
    pub(super) fn files(&self) -> Vec<(PathBuf, u64)> {
        let path = |number| file::path(&self.files.dir, number);
        let state = self.files.state.lock();
        let numbers = state.kept().map(|(number, _)| number);
        numbers.map(|number| (path(number), number)).collect()
    }

    /// Links the files into another tree's directory, durably. Those that are about to go, too: the tree on disk may refer to them.
    pub(super) fn link_into(&self, dir: &Path) -> std::io::Result<()> {
        let (numbers, dir): (Vec<u64>, _) =
            (self.files.state.lock().files.keys().copied().collect(), dir.join("values"));
        if numbers.is_empty() {
            return Ok(());
        }
        std::fs::create_dir(&dir)?;
        for number in numbers {
            let linked = super::engine::link(&file::path(&self.files.dir, number), &dir);
            if self.files.state.lock().files.contains_key(&number) {
                linked?;
            }
        }
        sync_dir(&dir)
    }

    /// [`Engine::disk_bytes`]
    pub(super) fn disk_bytes(&self) -> u64 {
        let state = self.files.state.lock();
        let files = state.files.values().map(|file| file.bytes);
        self.engine.disk_bytes() + files.sum::<u64>()
    }
}

#[cfg(test)]
mod tests;
