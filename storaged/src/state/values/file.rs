//! The format of a value file, which is written once and never modified.
//!
//! | bytes | content |
//! |---|---|
//! | 8 | `MAREEVAL` |
//! | 4 | format version: 0 |
//! | | the concatenated values, encoded as in the tree |
//! | | the index: a postcard-encoded `Vec<IndexEntry>` |
//! | 8 | length of the index |
//! | 4 | CRC-32C of the index |
//!
//! Integers are little-endian. The checksum of each value is stored in the tree, in its value pointer.

use crate::io::sync_dir;
use crate::state::error::StoreError;
use bytes::Bytes;
use mareedb_ipc::wire::{decode, encode};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub(super) const HEADER: &[u8] = b"MAREEVAL\0\0\0\0";
const FOOTER_BYTES: usize = 12;
/// Smaller values are combined into writes of up to this size.
const WRITE_BYTES: usize = 256 << 10;
/// Size of the header that precedes the first value.
pub(super) const HEADER_BYTES: u64 = HEADER.len() as u64;

/// An entry of the index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IndexEntry {
    /// The history key of the version: its user key and revision.
    pub(super) version: Bytes,
    /// The offset of the value in the file.
    pub(super) offset: u64,
    /// The length of the value.
    pub(super) bytes: u32,
}

pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(number.to_string())
}

/// Writes a value file atomically and durably.
pub(super) fn write(dir: &Path, number: u64, index: &[IndexEntry], values: &[Bytes]) -> io::Result<()> {
    let new = dir.join(format!("new-{number}"));
    let mut file = BufWriter::with_capacity(WRITE_BYTES, File::create(&new)?);
    file.write_all(HEADER)?;
    for value in values {
        file.write_all(value)?;
    }
    let index = encode(&index);
    file.write_all(&index)?;
    file.write_all(&(index.len() as u64).to_le_bytes())?;
    file.write_all(&crc32c::crc32c(&index).to_le_bytes())?;
    file.into_inner()?.sync_all()?;
    std::fs::rename(&new, path(dir, number))?;
    sync_dir(dir)
}

/// Reads the index of a value file.
///
/// # Errors
/// Returns an error if the file is damaged or cannot be read.
pub(super) fn read_index(dir: &Path, number: u64) -> Result<Vec<IndexEntry>, StoreError> {
    let path = path(dir, number);
    let file = File::open(&path)?;
    let total = file.metadata()?.len();
    let damaged = || {
        StoreError::Damaged(format!(
            "{}: the index, which ends at byte {total}, is corrupt: the file was modified, truncated or extended",
            path.display()
        ))
    };
    let Some(end) = total.checked_sub(FOOTER_BYTES as u64) else {
        return Err(damaged());
    };
    let mut footer = [0; FOOTER_BYTES];
    file.read_exact_at(&mut footer, end)?;
    let (bytes, checksum) = footer.split_at(8);
    let bytes = u64::from_le_bytes(bytes.try_into().expect("the slice has 8 bytes"));
    let begin = end.checked_sub(bytes).filter(|at| *at >= HEADER_BYTES);
    let begin = begin.ok_or_else(damaged)?;
    let mut index = vec![0; usize::try_from(bytes).map_err(|_| damaged())?];
    file.read_exact_at(&mut index, begin)?;
    if crc32c::crc32c(&index).to_le_bytes() != checksum {
        return Err(damaged());
    }
    decode(&index).map_err(|_| damaged())
}
