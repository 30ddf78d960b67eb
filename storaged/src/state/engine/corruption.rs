//! Detects corruption in a tree and identifies the damaged file (DUR-2). The engine verifies each block that it reads,
//! but not its file list, and its errors do not name a file.

use crate::state::error::StoreError;
use lsm_tree::table::Block;
use lsm_tree::{AbstractTree, AnyTree, CompressionType};
use std::fs;
use std::io::{BufRead, BufReader, ErrorKind, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Size of the `current` file: the file list's number (u64), its XXH3-128 (u128) and the checksum type (u8), all
/// little-endian.
const CURRENT_BYTES: usize = 25;
const XXH3: u8 = 0;
/// Sanity limit on the sections of a table. A valid table has far fewer.
const SECTIONS_MAX: u32 = 256;

pub(crate) fn damaged(path: &Path, message: &str) -> StoreError {
    StoreError::Damaged(format!("{}: {message}", path.display()))
}

/// Verifies the checksum of the file list that `current` refers to. The list defines which tables exist and how to read
/// them, so a flipped bit could silently change the state.
///
/// # Errors
/// Returns an error if the list is damaged or cannot be read.
pub(crate) fn check_file_list(dir: &Path) -> Result<(), StoreError> {
    let (number, checksum) = read_current(dir)?;
    let list = dir.join(format!("v{number}"));
    match fs::read(&list) {
        Ok(bytes) if xxhash_rust::xxh3::xxh3_128(&bytes) == checksum => Ok(()),
        Ok(_) => Err(damaged(&list, "checksum mismatch")),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Err(damaged(&list, "file is missing, but 'current' refers to it"))
        }
        Err(error) => Err(error.into()),
    }
}

/// Verifies the whole-file checksum of a table.
///
/// # Errors
/// Returns an error if the table is damaged, missing or cannot be read.
pub(crate) fn check_table(path: &Path, checksum: u128) -> Result<(), StoreError> {
    let mut file = match fs::File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(damaged(path, "file is missing"));
        }
        file => BufReader::with_capacity(256 << 10, file?),
    };
    let mut hasher = xxhash_rust::xxh3::Xxh3::new();
    while let bytes @ [_, ..] = file.fill_buf()? {
        hasher.update(bytes);
        let read = bytes.len();
        file.consume(read);
    }
    if hasher.digest128() == checksum {
        return Ok(());
    }
    // Locate the damage. A table is a sequence of checksummed blocks followed by a trailer.
    let (bytes, mut valid_bytes) = (file.stream_position()?, 0);
    file.rewind()?;
    while Block::from_reader(&mut file, CompressionType::None).is_ok() {
        valid_bytes = file.stream_position()?;
    }
    let message = format!("checksum mismatch from byte {valid_bytes} of {bytes} onwards");
    Err(damaged(path, &message))
}

/// Returns the tables in a tree's file list with their checksums. This works even if the tree cannot be opened.
///
/// # Errors
/// Returns an error if the list is damaged or cannot be read.
pub(crate) fn listed_tables(dir: &Path) -> Result<Vec<(PathBuf, u128)>, StoreError> {
    fn next<const N: usize>(section: &mut impl Read) -> std::io::Result<[u8; N]> {
        let mut bytes = [0; N];
        section.read_exact(&mut bytes).map(|()| bytes)
    }
    check_file_list(dir)?;
    let list = dir.join(format!("v{}", read_current(dir)?.0));
    let archive = sfa::Reader::new(&list).map_err(|error| store_error(error.into(), &list))?;
    let section = archive.toc().section(b"tables");
    let section = section.ok_or_else(|| damaged(&list, "the 'tables' section is missing"))?;
    let section = &mut section.buf_reader(&list)?;
    let mut tables = Vec::new();
    // The engine writes levels, their runs, and for each table its id, checksum type, checksum and a sequence number.
    for _level in 0..u8::from_le_bytes(next(section)?) {
        for _run in 0..u8::from_le_bytes(next(section)?) {
            for _table in 0..u32::from_le_bytes(next(section)?) {
                let id = u64::from_le_bytes(next(section)?);
                next::<1>(section)?;
                let checksum = u128::from_le_bytes(next(section)?);
                next::<8>(section)?;
                tables.push((dir.join("tables").join(id.to_string()), checksum));
            }
        }
    }
    Ok(tables)
}

/// Checks that no listed table claims too many sections.
///
/// The engine allocates memory for the sections before it verifies their checksum, so one flipped bit would abort the
/// process on every start. The engine detects all other corruption itself.
///
/// # Errors
/// Returns an error if such a table is damaged or cannot be read.
pub(super) fn check_section_counts(dir: &Path) -> Result<(), StoreError> {
    // A table ends with the offset and length of its section list, which starts with a four-byte magic and the section
    // count.
    let is_too_large = |path: &Path| -> std::io::Result<bool> {
        let file = fs::File::open(path)?;
        let bytes = file.metadata()?.len();
        let (mut offset, mut count) = ([0; 8], [0; 4]);
        file.read_exact_at(&mut offset, bytes.saturating_sub(16))?;
        file.read_exact_at(&mut count, u64::from_le_bytes(offset).saturating_add(4))?;
        Ok(u32::from_le_bytes(count) > SECTIONS_MAX)
    };
    for (path, checksum) in listed_tables(dir).unwrap_or_default() {
        if is_too_large(&path).unwrap_or(false) {
            check_table(&path, checksum)?;
        }
    }
    Ok(())
}

/// Adds the name of the damaged table to an error from opening a tree. The engine's error does not include it.
pub(super) fn open_error(error: StoreError, dir: &Path) -> StoreError {
    let StoreError::Damaged(damage) = error else {
        return error;
    };
    let tables = listed_tables(dir).unwrap_or_default();
    match tables.iter().find(|(path, _)| !path.exists()) {
        Some((missing, _)) => damaged(missing, "file is missing"),
        None => StoreError::Damaged(with_table(damage, tables)),
    }
}

/// Returns the number and checksum of the file list that `current` refers to.
///
/// # Errors
/// Returns an error if `current` is damaged, missing or cannot be read.
pub(crate) fn read_current(dir: &Path) -> Result<(u64, u128), StoreError> {
    let current = dir.join("current");
    let bytes = match fs::read(&current) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(damaged(&current, "file is missing"));
        }
        read => read?,
    };
    if bytes.len() != CURRENT_BYTES || bytes[CURRENT_BYTES - 1] != XXH3 {
        return Err(damaged(&current, "file is corrupt"));
    }
    let number = u64::from_le_bytes(bytes[..8].try_into().expect("the slice has 8 bytes"));
    let checksum = u128::from_le_bytes(bytes[8..24].try_into().expect("the slice has 16 bytes"));
    Ok((number, checksum))
}

/// Classifies an engine error as either a disk failure or damage to the tree in `path`.
pub(super) fn store_error(error: lsm_tree::Error, path: &Path) -> StoreError {
    match error {
        // These kinds indicate damage: a file is missing, or contains invalid offsets or lengths.
        lsm_tree::Error::Io(error)
            if !matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::UnexpectedEof | ErrorKind::InvalidInput | ErrorKind::InvalidData
            ) =>
        {
            StoreError::from(error)
        }
        damage => damaged(path, &damage.to_string()),
    }
}

/// Converts an engine error from an open tree. On damage, it reads all tables to find the damaged one. That is slow, so
/// the result is cached in `first_damage`.
pub(super) fn tree_error(
    error: lsm_tree::Error,
    tree: &AnyTree,
    dir: &Path,
    first_damage: &OnceLock<String>,
) -> StoreError {
    match store_error(error, dir) {
        StoreError::Damaged(damage) => {
            StoreError::Damaged(first_damage.get_or_init(|| with_table(damage, tables_of(tree).1)).clone())
        }
        other => other,
    }
}

fn with_table(damage: String, tables: Vec<(PathBuf, u128)>) -> String {
    // Skip tables that a compaction has since removed. An unreadable table is a different error and is skipped too.
    for (path, checksum) in tables.iter().filter(|(path, _)| path.exists()) {
        if let Err(StoreError::Damaged(message)) = check_table(path, *checksum) {
            return format!("{message} ({damage})");
        }
    }
    damage
}

/// Returns the number of an open tree's file list, and its tables with their checksums.
pub(super) fn tables_of(tree: &AnyTree) -> (u64, Vec<(PathBuf, u128)>) {
    let version = tree.current_version();
    let tables = version.iter_tables();
    let tables = tables.map(|table| (table.path.to_path_buf(), table.checksum().into_u128()));
    (version.id(), tables.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;

    #[test]
    fn io_failures_are_distinguished_from_damage() {
        let io = |kind: ErrorKind| lsm_tree::Error::Io(io::Error::from(kind));
        let dir = Path::new("tree-7");
        for kind in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded, ErrorKind::Other] {
            assert!(matches!(store_error(io(kind), dir), StoreError::Io(error) if error.kind() == kind));
        }
        for damage in [io(ErrorKind::UnexpectedEof), lsm_tree::Error::Unrecoverable] {
            let error = store_error(damage, dir);
            assert!(matches!(&error, StoreError::Damaged(reason) if reason.starts_with("tree-7")), "{error}");
        }
    }
}
