//! Manages a tree's value files and the values that are not flushed yet.

use super::file::{self, HEADER_BYTES, IndexEntry};
use super::pointer::ValuePointer;
use crate::io::sync_dir;
use crate::state::error::StoreError;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::handle::Handle;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

/// Files are rewritten while more than `1 / DEAD_DIVISOR` of all their values is dead.
const DEAD_DIVISOR: u64 = 6;

/// Size below which a file counts as small. A flush creates a file even for very few large values.
const SMALL_BYTES: u64 = 1 << 20;
/// Number of small files above which the oldest are combined into one.
const SMALL_MAX: usize = 32;

/// The buffered content of a value file that has not been written yet.
pub(super) struct PendingFile {
    file: u64,
    /// The sequence number of the first batch with a value in this file.
    first_seqno: u64,
    index: Vec<IndexEntry>,
    values: Vec<Bytes>,
    pub(super) end: u64,
}

impl PendingFile {
    fn new(file: u64) -> PendingFile {
        PendingFile { file, first_seqno: 0, index: Vec::new(), values: Vec::new(), end: HEADER_BYTES }
    }

    /// Appends the value of a version that batch `seqno` writes, and returns its pointer.
    pub(super) fn add(&mut self, version: Vec<u8>, revision: Revision, value: &Bytes, seqno: u64) -> ValuePointer {
        let bytes = u32::try_from(value.len()).expect("value sizes are limited");
        if self.values.is_empty() {
            self.first_seqno = seqno;
        }
        let offset = self.end;
        self.end += u64::from(bytes);
        self.values.push(value.clone());
        self.index.push(IndexEntry { version: version.into(), offset, bytes });
        ValuePointer { revision, file: self.file, offset, bytes, checksum: crc32c::crc32c(value) }
    }

    fn get(&self, pointer: &ValuePointer) -> Option<Bytes> {
        let at = self.index.binary_search_by_key(&pointer.offset, |entry| entry.offset);
        at.ok().map(|at| self.values[at].clone())
    }
}

/// A value file that has been written, but that cleanup does not know yet. Dropping this removes the file.
pub(crate) struct UnlistedFile {
    number: u64,
    first_seqno: u64,
    bytes: u64,
    /// `None` once the file is listed.
    path: Option<PathBuf>,
}

impl Drop for UnlistedFile {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            // If the removal fails, the file is reclaimed after the next start.
            let _ = std::fs::remove_file(path);
        }
    }
}

pub(super) struct State {
    open: PendingFile,
    /// The pending files of sealed memtables, oldest first.
    sealed: Vec<Arc<PendingFile>>,
    /// All files by number.
    pub(super) files: BTreeMap<u64, FileInfo>,
    handles: HashMap<u64, Arc<Handle>>,
    /// Unreferenced files, each with the range of sequence numbers at which a read still needs it.
    pub(super) unused: BTreeMap<u64, Range<u64>>,
    /// All batches below this sequence number are durable.
    durable: u64,
    /// Dead bytes in the files that have not been written yet.
    dead: BTreeMap<u64, u64>,
    pub(super) is_space_scarce: bool,
}

/// Metadata of a value file on disk.
pub(super) struct FileInfo {
    /// The file size.
    pub(super) bytes: u64,
    /// See [`PendingFile::first_seqno`]. It is 0 after a restart.
    first_seqno: u64,
    usage: Usage,
    /// Whether `usage` includes the values that died before startup.
    is_checked: bool,
}

/// The size of the values in a file.
#[derive(Clone, Copy, Default)]
struct Usage {
    total: u64,
    /// Size of the values that no version refers to any more.
    dead: u64,
}

impl FileInfo {
    /// Returns whether more than half of the file is dead, or more than a sixteenth if disk space is scarce.
    fn is_wasteful(&self, is_space_scarce: bool) -> bool {
        self.usage.dead > self.usage.total / if is_space_scarce { 16 } else { 2 }
    }
}

impl State {
    pub(super) fn list(&mut self, mut file: UnlistedFile) {
        file.path = None;
        let UnlistedFile { number, first_seqno, bytes, .. } = file;
        let usage = Usage { total: bytes - HEADER_BYTES, dead: self.dead.remove(&number).unwrap_or(0) };
        self.files.insert(number, FileInfo { bytes, first_seqno, usage, is_checked: true });
    }

    fn seal(&mut self) {
        if !self.open.values.is_empty() {
            let next = PendingFile::new(self.open.file + 1);
            let sealed = std::mem::replace(&mut self.open, next);
            self.sealed.push(Arc::new(sealed));
        }
    }

    /// Returns the files that are not scheduled for removal, in order.
    pub(super) fn live_files(&self) -> impl Iterator<Item = (u64, &FileInfo)> {
        let files = self.files.iter().map(|(number, file)| (*number, file));
        files.filter(|(number, _)| !self.unused.contains_key(number))
    }

    /// Returns the next file to rewrite. The one with the fewest live bytes comes first, because it needs the least
    /// free space.
    fn due(&self) -> Option<u64> {
        let small = || self.live_files().filter(|(_, file)| file.bytes < SMALL_BYTES);
        let wasteful = self.live_files().filter(|(_, file)| file.is_wasteful(self.is_space_scarce));
        let wasteful =
            wasteful.min_by_key(|(_, file)| file.usage.total.saturating_sub(file.usage.dead)).or_else(|| {
                let sum = |of: fn(Usage) -> u64| self.live_files().map(|(_, file)| of(file.usage)).sum::<u64>();
                let worst = self.live_files().max_by_key(|(_, file)| 1_000 * file.usage.dead / file.usage.total.max(1));
                worst.filter(|_| sum(|it| it.dead) > SMALL_BYTES.max(sum(|it| it.total) / DEAD_DIVISOR))
            });
        let due = wasteful.or_else(|| small().next().filter(|_| small().count() > SMALL_MAX));
        due.map(|(number, _)| number)
    }
}

/// The value files of one tree.
pub(super) struct ValueFiles {
    pub(super) dir: PathBuf,
    /// The files that existed when the tree was opened.
    pub(super) preexisting: BTreeSet<u64>,
    pub(super) state: Mutex<State>,
}

impl ValueFiles {
    pub(super) fn open(dir: PathBuf) -> Result<ValueFiles, StoreError> {
        let mut files = BTreeMap::new();
        if dir.is_dir() {
            for entry in std::fs::read_dir(&dir)? {
                let entry = entry?;
                match entry.file_name().to_str().map(str::parse) {
                    Some(Ok(number)) => {
                        let bytes = entry.metadata()?.len();
                        let written = FileInfo {
                            bytes,
                            first_seqno: 0,
                            usage: Usage { total: bytes, dead: 0 },
                            is_checked: false,
                        };
                        files.insert(number, written);
                    }
                    // This is a temporary file left by a crash.
                    _ => std::fs::remove_file(entry.path())?,
                }
            }
        }
        let next = files.keys().next_back().map_or(1, |last| last + 1);
        let preexisting = files.keys().copied().collect();
        let state = State {
            open: PendingFile::new(next),
            sealed: Vec::new(),
            files,
            handles: HashMap::new(),
            unused: BTreeMap::new(),
            durable: 0,
            dead: BTreeMap::new(),
            is_space_scarce: false,
        };
        Ok(ValueFiles { dir, preexisting, state: Mutex::new(state) })
    }

    /// Buffers the value of a version that batch `seqno` writes, and returns its pointer.
    pub(super) fn add(&self, version: Vec<u8>, revision: Revision, value: &Bytes, seqno: u64) -> ValuePointer {
        self.state.lock().open.add(version, revision, value, seqno)
    }

    /// Seals the pending file. Must be called when the active memtable is sealed.
    pub(super) fn seal(&self) {
        self.state.lock().seal();
    }

    /// Starts a file that no flush writes. The caller must [write](ValueFiles::write) it before its values are read.
    pub(super) fn start_unlisted(&self) -> PendingFile {
        let mut state = self.state.lock();
        state.seal();
        let next = PendingFile::new(state.open.file + 1);
        std::mem::replace(&mut state.open, next)
    }

    /// Writes a file durably.
    pub(super) fn write(&self, pending: &PendingFile) -> Result<UnlistedFile, StoreError> {
        if !self.dir.is_dir() {
            std::fs::create_dir_all(&self.dir)?;
            sync_dir(self.dir.parent().expect("the values directory is inside a tree directory"))?;
        }
        let number = pending.file;
        if let Err(error) = file::write(&self.dir, number, &pending.index, &pending.values) {
            // If the removal fails, the next start cleans up.
            let _ = std::fs::remove_file(self.dir.join(format!("new-{number}")));
            return Err(error.into());
        }
        let path = Some(file::path(&self.dir, number));
        Ok(UnlistedFile { number, first_seqno: pending.first_seqno, bytes: pending.end, path })
    }

    /// Returns the size of the files that [`ValueFiles::flush`] would write.
    pub(super) fn sealed_bytes(&self) -> u64 {
        let state = self.state.lock();
        state.sealed.iter().map(|sealed| sealed.end).sum()
    }

    /// Writes the values of sealed memtables.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        loop {
            let Some(next) = self.state.lock().sealed.first().cloned() else {
                return Ok(());
            };
            let written = self.write(&next)?;
            let mut state = self.state.lock();
            state.list(written);
            state.sealed.remove(0);
        }
    }

    fn handle(&self, number: u64) -> Result<Arc<Handle>, StoreError> {
        if let Some(handle) = self.state.lock().handles.get(&number) {
            return Ok(handle.clone());
        }
        let path = file::path(&self.dir, number);
        let opened = Handle::open(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => StoreError::Damaged(format!("{}: file is missing (SM-13)", path.display())),
            _ => error.into(),
        });
        let opened = Arc::new(opened?);
        let mut state = self.state.lock();
        if Handle::are_scarce()
            && let Some(other) = state.handles.keys().next().copied()
        {
            state.handles.remove(&other);
        }
        state.handles.insert(number, opened.clone());
        Ok(opened)
    }

    pub(super) fn close(&self, number: u64) {
        self.state.lock().handles.remove(&number);
    }

    pub(super) fn read(&self, pointer: &ValuePointer) -> Result<Bytes, StoreError> {
        {
            let state = self.state.lock();
            let sealed = state.sealed.iter().map(|pending| &**pending);
            let mut pending = sealed.chain([&state.open]);
            if let Some(pending) = pending.find(|pending| pending.file == pointer.file)
                && let Some(value) = pending.get(pointer)
            {
                return Ok(value);
            }
        }
        let damaged = || {
            let path = file::path(&self.dir, pointer.file);
            let at = pointer.offset;
            StoreError::Damaged(format!("{}: corrupt value at byte {at}", path.display()))
        };
        crate::hangs::progress();
        let mut value = vec![0; pointer.bytes as usize];
        match self.handle(pointer.file)?.file().read_exact_at(&mut value, pointer.offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(damaged()),
            result => result?,
        }
        if crc32c::crc32c(&value) != pointer.checksum {
            return Err(damaged());
        }
        Ok(value.into())
    }

    /// Reads the index of a value file.
    pub(super) fn index(&self, number: u64) -> Result<Vec<IndexEntry>, StoreError> {
        file::read_index(&self.dir, number)
    }

    pub(super) fn release(&self, pointer: &ValuePointer) {
        let mut state = self.state.lock();
        let bytes = u64::from(pointer.bytes);
        match state.files.get_mut(&pointer.file) {
            Some(file) => file.usage.dead += bytes,
            None => *state.dead.entry(pointer.file).or_default() += bytes,
        }
    }

    /// Counts all values as unreferenced. That makes each file due for a check, which finds its real usage.
    pub(super) fn reset_usage(&self) {
        let State { files, dead, open, sealed, .. } = &mut *self.state.lock();
        for file in files.values_mut() {
            file.usage = Usage { total: file.bytes, dead: file.bytes };
        }
        let pending = sealed.iter().map(|pending| &**pending).chain([&*open]);
        dead.extend(pending.map(|pending| (pending.file, pending.end)));
    }

    /// Records how many bytes of a file's values are live. Returns whether the file should be rewritten.
    pub(super) fn set_used(&self, number: u64, total: u64, used: u64) -> bool {
        let dead = total.saturating_sub(used);
        let mut state = self.state.lock();
        if let Some(file) = state.files.get_mut(&number) {
            (file.usage, file.is_checked) = (Usage { total, dead }, true);
        }
        state.due() == Some(number)
    }

    /// Returns the next file to check. With `include_unknown`, a file of unknown usage comes first, since it may be
    /// entirely dead.
    pub(super) fn next_due(&self, include_unknown: bool) -> Option<u64> {
        let state = self.state.lock();
        let unknown = || state.live_files().find(|(_, file)| !file.is_checked);
        include_unknown.then(unknown).flatten().map(|(number, _)| number).or_else(|| state.due())
    }

    /// Records that no read at `seqno` or later needs the file.
    pub(super) fn set_unused(&self, file: u64, seqno: u64) {
        let mut state = self.state.lock();
        let first_seqno = state.files.get(&file).map_or(0, |file| file.first_seqno);
        // A read sees only the batches below its sequence number.
        state.unused.insert(file, first_seqno + 1..seqno);
    }

    /// Removes the files that neither the durable tree nor `readers` need. All batches below `durable`, or below a
    /// higher value from an earlier call, are durable.
    pub(super) fn remove_unused(&self, durable: u64, readers: &[u64]) -> io::Result<()> {
        let removed: Vec<u64> = {
            let mut state = self.state.lock();
            let State { unused, files, handles, durable: known, .. } = &mut *state;
            let durable = durable.max(*known);
            *known = durable;
            // SM-13
            let gone = unused
                .extract_if(.., |_, needed| needed.end <= durable && !readers.iter().any(|at| needed.contains(at)));
            gone.map(|(file, _)| {
                files.remove(&file);
                handles.remove(&file);
                file
            })
            .collect()
        };
        for file in removed {
            std::fs::remove_file(file::path(&self.dir, file))?;
        }
        Ok(())
    }
}
