//! Opens, reads and writes table files through lsm-tree.

use super::corruption;
use super::file_list::ListedTable;
use super::long_keys::{self, Encoder, OVERFLOW, Overflow, is_long, is_marker};
use super::merge::{Direction, Entries};
use crate::state::error::StoreError;
use lsm_tree::table::Writer;
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{Cache, Checksum, DescriptorTable, InternalValue, Slice};
use std::collections::BTreeSet;
use std::ops::{Bound, Deref};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

/// Maximum number of open table files per tree.
const OPEN_MAX: usize = 512;

/// The size of a block, and of an index partition, that ends with a key of up to [`SHORT_KEY_BYTES`].
const BLOCK_BYTES: u32 = 4 << 10;
const SHORT_KEY_BYTES: u32 = 256;
/// A longer key counts half towards a table's size. If such keys share a prefix, they take about a tenth of their size
/// on disk, and a full table could otherwise count as small.
const COMPRESSIBLE_KEY_BYTES: usize = 96;
/// The length from which a key is wide. It starts a table whose index is always partitioned.
const WIDE_KEY_BYTES: usize = 32 << 10;
const WIDE_BLOCK_BYTES: u32 = 1 << 20;
/// The size of the other pairs after which such a table ends. A table that counts as small would be rewritten forever.
const NARROW_BYTES_MAX: u64 = 6 << 20;

/// Returns the sizes from which a block and an index partition end with this stored key. The index has the last key of
/// each block, and a table keeps the last key of each partition in memory, so both sizes follow the key's length.
fn block_sizes(key: &[u8]) -> (u32, u32) {
    let bytes = u32::try_from(key.len()).expect("a stored key has less than 64 KiB");
    match bytes {
        ..=SHORT_KEY_BYTES => (BLOCK_BYTES, BLOCK_BYTES),
        _ if key.len() >= WIDE_KEY_BYTES => (WIDE_BLOCK_BYTES, WIDE_BLOCK_BYTES),
        // With more keys in a block, shared prefixes could make a full table count as small.
        _ => ((8 * bytes).max(BLOCK_BYTES), (64 * bytes).min(WIDE_BLOCK_BYTES)),
    }
}

/// The first keys of all families but the first. A family is a range of keyspaces that are written and dropped in a
/// similar pattern. The large ones are changes, current versions and old versions.
const FAMILY_STARTS: [&[u8]; 4] = [b"d", b"e", b"h", b"i"];
pub(super) const FAMILIES: usize = FAMILY_STARTS.len() + 1;

/// Returns the number of a key's family.
pub(super) fn family(key: &[u8]) -> usize {
    FAMILY_STARTS.partition_point(|start| *start <= key)
}

/// Returns the keys at which tables must end in order to stay within one family.
pub(super) fn family_fences() -> Vec<Slice> {
    FAMILY_STARTS.map(Slice::from).into()
}

/// Returns an upper estimate of a pair's size in a table.
pub(super) fn pair_bytes(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len() + 24) as u64
}

/// Returns the total size of tables.
pub(super) fn bytes<'a>(tables: impl IntoIterator<Item = &'a Table>) -> u64 {
    tables.into_iter().map(|table| table.metadata.file_size).sum()
}

fn invalid_key(path: &Path) -> StoreError {
    corruption::damaged(path, "a long key is invalid")
}

pub(super) type Table = Arc<TableFile>;

/// An open table.
pub(super) struct TableFile {
    inner: lsm_tree::Table,
    /// The prefixes of the first and the last key, which are those keys unless they are long.
    ends: [Slice; 2],
    overflow: Option<Overflow>,
    /// The first damage that was found. Locating it reads the whole file.
    damage: OnceLock<String>,
    is_aged: AtomicBool,
}

impl Deref for TableFile {
    type Target = lsm_tree::Table;

    fn deref(&self) -> &lsm_tree::Table {
        &self.inner
    }
}

impl TableFile {
    pub(super) fn first_key(&self) -> &Slice {
        &self.ends[0]
    }

    pub(super) fn last_key(&self) -> &Slice {
        &self.ends[1]
    }

    /// Returns whether the whole index and filter stay in memory, instead of being read through the cache in parts.
    pub(super) fn is_pinned(&self) -> bool {
        self.regions.index.is_none()
    }

    /// Sets whether the file is removed when the last reference is dropped.
    pub(super) fn set_temporary(&self, is_temporary: bool) {
        self.is_deleted.store(is_temporary, Ordering::Release);
    }

    /// Records that all history in the table has expired. Returns `false` if that was known already.
    pub(super) fn mark_aged(&self) -> bool {
        !self.is_aged.swap(true, Ordering::Relaxed)
    }

    fn error(&self, error: lsm_tree::Error) -> StoreError {
        corruption::table_error(error, &self.path, self.checksum().into_u128(), &self.damage)
    }

    /// Converts a stored entry. Returns `None` if readers must skip it.
    fn decode(&self, stored: lsm_tree::Result<InternalValue>) -> Option<Result<InternalValue, StoreError>> {
        match stored {
            Ok(stored) if self.overflow.is_none() && !is_long(&stored.key.user_key) => Some(Ok(stored)),
            Ok(stored) if is_marker(&stored, self.overflow.as_ref()) => None,
            Ok(stored) => {
                Some(long_keys::decode(stored, self.overflow.as_ref()).ok_or_else(|| invalid_key(&self.path)))
            }
            Err(error) => Some(Err(self.error(error))),
        }
    }

    /// Counts the long keys with the prefix of `key` that precede it, and also returns its own entry, if any.
    fn locate(&self, key: &[u8]) -> Result<(u32, Option<InternalValue>), StoreError> {
        let mut own = None;
        let ordinal = long_keys::search(|ordinal| {
            let stored_key = long_keys::stored_key(key, ordinal, self.overflow.as_ref());
            let stored = self.get(&stored_key, u64::MAX, Builder::get_hash(&stored_key)).transpose();
            let Some(entry) = stored.and_then(|stored| self.decode(stored)).transpose()? else { return Ok(false) };
            let order = entry.key.user_key[..].cmp(key);
            if order.is_eq() {
                own = Some(entry);
            }
            Ok(order.is_lt())
        })?;
        Ok((ordinal, own))
    }

    /// Returns the newest entry of a key. `hash` is the key's hash for the filter.
    pub(super) fn find(&self, key: &[u8], hash: u64) -> Result<Option<InternalValue>, StoreError> {
        if is_long(key) {
            return Ok(self.locate(key)?.1);
        }
        self.get(key, u64::MAX, hash).map_err(|error| self.error(error))
    }

    /// Converts the start of a scan to a bound on the stored keys (SM-15).
    fn stored_bound(&self, from: Bound<Slice>, direction: Direction) -> Result<Bound<Slice>, StoreError> {
        let overflow = self.overflow.as_ref();
        let (key, is_included) = match &from {
            Bound::Included(key) | Bound::Excluded(key)
                if overflow.is_some_and(|it| *long_keys::prefix(key) > *it.prefix) =>
            {
                return Ok(Bound::Excluded(long_keys::END.into()));
            }
            Bound::Included(key) if is_long(key) => (key, true),
            Bound::Excluded(key) if is_long(key) => (key, false),
            _ => return Ok(from),
        };
        let ((before, own), is_forward) = (self.locate(key)?, direction == Direction::Forward);
        let ordinal = before + u32::from(own.is_some() && is_included != is_forward);
        let boundary = long_keys::stored_key(key, ordinal, overflow).into();
        Ok(if is_forward { Bound::Included(boundary) } else { Bound::Excluded(boundary) })
    }

    /// Reads entries through the cache, starting at `from`.
    pub(super) fn seek(
        &self,
        from: Bound<Slice>,
        direction: Direction,
    ) -> impl Iterator<Item = Result<InternalValue, StoreError>> {
        let mut entries = self
            .stored_bound(from, direction)
            .map(|from| direction.walk(self.range(direction.bounds(from))))
            .map_err(Some);
        std::iter::from_fn(move || match &mut entries {
            Ok(entries) => entries.find_map(|stored| self.decode(stored)),
            Err(error) => error.take().map(Err),
        })
    }

    /// Reads all entries without the cache.
    pub(super) fn read_all(&self) -> Entries<'_> {
        match self.scan() {
            Ok(entries) => Box::new(entries.filter_map(|stored| self.decode(stored))),
            Err(error) => Box::new(std::iter::once(Err(self.error(error)))),
        }
    }
}

/// Describes how entries are divided into tables.
pub(super) struct Layout<'a> {
    pub(super) table_bytes: u64,
    /// Ascending keys, each of which ends the table that precedes it.
    pub(super) fences: Vec<Slice>,
    /// Decides from a table's first key and next fence whether its index stays in memory.
    pub(super) is_pinned: &'a dyn Fn(&Slice, Option<&Slice>) -> bool,
}

/// Decides where a table ends.
struct Filling {
    /// Whether the first key is wide.
    is_wide: bool,
    bytes: u64,
    bytes_max: u64,
    /// The size of the pairs whose keys are not wide.
    narrow_bytes: u64,
}

impl Filling {
    fn new(first: &[u8], layout: &Layout<'_>) -> Filling {
        Filling { is_wide: first.len() >= WIDE_KEY_BYTES, bytes: 0, bytes_max: layout.table_bytes, narrow_bytes: 0 }
    }

    /// Counts the next entry, and returns whether the table has room for it.
    fn add(&mut self, InternalValue { key, value }: &InternalValue) -> bool {
        let (bytes, is_wide) = (pair_bytes(&key.user_key, value), key.user_key.len() >= WIDE_KEY_BYTES);
        let fits =
            self.bytes < self.bytes_max && if self.is_wide { self.narrow_bytes < NARROW_BYTES_MAX } else { !is_wide };
        let is_compressible = !self.is_wide && key.user_key.len() > COMPRESSIBLE_KEY_BYTES;
        self.bytes += bytes - if is_compressible { key.user_key.len() as u64 / 2 } else { 0 };
        self.narrow_bytes += if is_wide { 0 } else { bytes };
        fits
    }
}

/// The directory with a tree's tables.
pub(super) struct TableDir {
    path: PathBuf,
    /// Distinguishes this tree's blocks in the shared cache.
    tree_id: u64,
    cache: Arc<Cache>,
    descriptors: Arc<DescriptorTable>,
    next_id: AtomicU64,
}

impl TableDir {
    /// Creates the directory unless it exists.
    pub(super) fn create(tree: &Path, cache: Arc<Cache>) -> io::Result<TableDir> {
        static NEXT_TREE_ID: AtomicU64 = AtomicU64::new(0);
        let path = tree.join("tables");
        fs::create_dir_all(&path)?;
        let tree_id = NEXT_TREE_ID.fetch_add(1, Ordering::Relaxed);
        Ok(TableDir { path, tree_id, cache, descriptors: Arc::new(DescriptorTable::new(OPEN_MAX)), next_id: 0.into() })
    }

    pub(super) fn open(&self, ListedTable { id, checksum }: ListedTable) -> Result<Table, StoreError> {
        self.next_id.fetch_max(id.saturating_add(1), Ordering::Relaxed);
        let (path, damage) = (self.path.join(id.to_string()), OnceLock::new());
        crate::hangs::progress();
        corruption::check_section_count(&path, checksum)?;
        let (cache, descriptors) = (self.cache.clone(), Some(self.descriptors.clone()));
        let inner = lsm_tree::Table::recover(
            path.clone(),
            Checksum::from_raw(checksum),
            0,
            self.tree_id,
            cache,
            descriptors,
            true,
            true,
        )
        .map_err(|error| corruption::table_error(error, &path, checksum, &damage))?;
        if inner.id() != id {
            return Err(corruption::damaged(&path, "file is a copy of another table"));
        }
        let range = &inner.metadata.key_range;
        let (mut ends, mut overflow) =
            ([range.min(), range.max()].map(|key| Slice::from(long_keys::prefix(key))), None);
        if range.max().starts_with(OVERFLOW) {
            let last = inner.range(..Slice::from(OVERFLOW)).next_back().transpose();
            let last = last.map_err(|error| corruption::table_error(error, &path, checksum, &damage))?;
            let found = last.and_then(|last| Overflow::after(&last.key.user_key)).ok_or_else(|| invalid_key(&path))?;
            ends[1] = found.prefix.clone();
            overflow = Some(found);
        }
        Ok(Arc::new(TableFile { inner, ends, overflow, damage, is_aged: false.into() }))
    }

    /// Removes the tables that a crash has left behind.
    pub(super) fn remove_unlisted<'a>(&self, listed: impl Iterator<Item = &'a Table>) -> io::Result<()> {
        let listed: BTreeSet<u64> = listed.map(|table| table.id()).collect();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().parse().is_ok_and(|id| !listed.contains(&id)) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Durably writes entries with ascending keys. The tables are temporary until a file list refers to them.
    pub(super) fn write(&self, mut entries: Entries<'_>, layout: &Layout<'_>) -> Result<Vec<Table>, StoreError> {
        let (mut tables, mut next) = (Vec::new(), entries.next().transpose()?);
        while let Some(first) = next.as_ref().map(|entry| entry.key.user_key.clone()) {
            let fence = layout.fences.iter().find(|fence| **fence > first);
            let id = self.next_id.fetch_add(1, Ordering::Relaxed);
            let path = self.path.join(id.to_string());
            let failed = |error| corruption::store_error(error, &path);
            let mut write = || {
                let mut writer = Writer::new(path.clone(), id, 0).map_err(failed)?;
                let (mut filling, mut encoder) = (Filling::new(&first, layout), Encoder::default());
                if filling.is_wide || !(layout.is_pinned)(&first, fence) {
                    writer = writer.use_partitioned_index().use_partitioned_filter();
                }
                if filling.is_wide {
                    // Without a restart at each key, shared prefixes could make a full table count as small.
                    writer = writer.use_data_block_restart_interval(1);
                }
                let (mut sizes, mut fits) = ((BLOCK_BYTES, BLOCK_BYTES), true);
                while let Some(entry) = next.take_if(|it| {
                    fits = filling.add(it);
                    fence.is_none_or(|fence| it.key.user_key < *fence)
                        && (fits || encoder.has_prefix_of(&it.key.user_key))
                }) {
                    if !fits {
                        encoder.start_overflow();
                    }
                    let (stored, marker) = encoder.encode(entry);
                    let wanted = block_sizes(&stored.key.user_key);
                    if std::mem::replace(&mut sizes, wanted) != wanted {
                        writer = writer.use_data_block_size(wanted.0).use_meta_partition_size(wanted.1);
                    }
                    writer.write(stored).map_err(failed)?;
                    if let Some(marker) = marker {
                        writer.write(marker).map_err(failed)?;
                    }
                    next = entries.next().transpose()?;
                }
                let (_, checksum) = writer.finish().map_err(failed)?.expect("the table has an entry");
                self.open(ListedTable { id, checksum: checksum.into_u128() })
            };
            // If the removal fails, the next start cleans up.
            let table = write().inspect_err(|_| drop(fs::remove_file(&path)))?;
            table.set_temporary(true);
            tables.push(table);
        }
        Ok(tables)
    }
}
