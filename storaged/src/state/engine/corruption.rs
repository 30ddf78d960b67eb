//! Detects a damaged tree, and names the damaged file: the engine checks each block that it reads, but not the list of its files, and its
//! errors name no file (DUR-2).

use crate::state::error::StoreError;
use lsm_tree::table::Block;
use lsm_tree::{AbstractTree, AnyTree, CompressionType};
use std::fs;
use std::io::{BufRead, BufReader, ErrorKind, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The list's number u64, its XXH3-128 u128, kind of checksum u8, all little-endian.
const CURRENT_BYTES: usize = 25;
const XXH3: u8 = 0;
/// A table has far fewer sections.
const SECTIONS_MAX: u32 = 256;

pub(crate) fn damaged(path: &Path, what: &str) -> StoreError {
    StoreError::Damaged(format!("{}: {what}", path.display()))
}

/// Compares the list of files that `current` names with its checksum. The list says which tables there are and how to read them: with a
/// flipped bit a tree could show another state without an error.
///
/// # Errors
/// Damage, or the disk.
pub(crate) fn check_list(dir: &Path) -> Result<(), StoreError> {
    let (number, sum) = named(dir)?;
    let list = dir.join(format!("v{number}"));
    match fs::read(&list) {
        Ok(bytes) if xxhash_rust::xxh3::xxh3_128(&bytes) == sum => Ok(()),
        Ok(_) => Err(damaged(&list, "is not what was written")),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(damaged(&list, "is missing, and 'current' names it")),
        Err(error) => Err(error.into()),
    }
}

/// Compares a table with the checksum of its whole file.
///
/// # Errors
/// Damage, or the disk.
pub(crate) fn check_table(path: &Path, checksum: u128) -> Result<(), StoreError> {
    let mut file = match fs::File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(damaged(path, "is missing"));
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
    // Blocks follow each other, each with a checksum, and some bytes that are no block come last.
    let (bytes, mut sound) = (file.stream_position()?, 0);
    file.rewind()?;
    while Block::from_reader(&mut file, CompressionType::None).is_ok() {
        sound = file.stream_position()?;
    }
    let what = format!("is not what was written, from byte {sound} of {bytes} on");
    Err(damaged(path, &what))
}

/// The tables that the list of a tree names, each with the checksum of its file. The tree need not open.
///
/// # Errors
/// The list is damaged, or the disk.
pub(crate) fn listed_tables(dir: &Path) -> Result<Vec<(PathBuf, u128)>, StoreError> {
    fn next<const N: usize>(section: &mut impl Read) -> std::io::Result<[u8; N]> {
        let mut bytes = [0; N];
        section.read_exact(&mut bytes).map(|()| bytes)
    }
    check_list(dir)?;
    let list = dir.join(format!("v{}", named(dir)?.0));
    let archive = sfa::Reader::new(&list).map_err(|error| store_error(error.into(), &list))?;
    let section = archive.toc().section(b"tables");
    let section = section.ok_or_else(|| damaged(&list, "names no tables"))?;
    let section = &mut section.buf_reader(&list)?;
    let mut tables = Vec::new();
    // As the engine writes it: levels, their runs, and of each table id, kind of checksum, checksum and a sequence number.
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

/// Checks that no listed table claims too many sections. The engine takes memory for them before it looks at their checksum, and
/// so one flipped bit would end the process at each start. All other faults it finds itself.
///
/// # Errors
/// Damage, or the disk.
pub(super) fn check_section_counts(dir: &Path) -> Result<(), StoreError> {
    // A table ends with place and length of its list of sections, which begins with four letters and their count.
    let is_too_large = |path: &Path| -> std::io::Result<bool> {
        let file = fs::File::open(path)?;
        let bytes = file.metadata()?.len();
        let (mut place, mut count) = ([0; 8], [0; 4]);
        file.read_exact_at(&mut place, bytes.saturating_sub(16))?;
        file.read_exact_at(&mut count, u64::from_le_bytes(place).saturating_add(4))?;
        Ok(u32::from_le_bytes(count) > SECTIONS_MAX)
    };
    for (path, checksum) in listed_tables(dir).unwrap_or_default() {
        if is_too_large(&path).unwrap_or(false) {
            check_table(&path, checksum)?;
        }
    }
    Ok(())
}

/// Names the table for which the engine cannot open a tree: its error does not.
pub(super) fn open_error(error: StoreError, dir: &Path) -> StoreError {
    let StoreError::Damaged(damage) = error else {
        return error;
    };
    let tables = listed_tables(dir).unwrap_or_default();
    match tables.iter().find(|(path, _)| !path.exists()) {
        Some((missing, _)) => damaged(missing, "is missing"),
        None => StoreError::Damaged(with_table(damage, tables)),
    }
}

/// The number and the checksum of the list that `current` names.
///
/// # Errors
/// `current` is damaged, or the disk.
pub(crate) fn named(dir: &Path) -> Result<(u64, u128), StoreError> {
    let current = dir.join("current");
    let bytes = match fs::read(&current) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(damaged(&current, "is missing"));
        }
        read => read?,
    };
    if bytes.len() != CURRENT_BYTES || bytes[CURRENT_BYTES - 1] != XXH3 {
        return Err(damaged(&current, "is not what was written"));
    }
    let number = u64::from_le_bytes(bytes[..8].try_into().expect("eight bytes"));
    let sum = u128::from_le_bytes(bytes[8..24].try_into().expect("sixteen bytes"));
    Ok((number, sum))
}

/// Converts an error of the engine: either the disk failed, or the tree in `path` is damaged.
pub(super) fn store_error(error: lsm_tree::Error, path: &Path) -> StoreError {
    match error {
        // These are damage: a file is missing, or holds impossible offsets and lengths.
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

/// Converts an error of an open tree. If it is damage, all tables are read to find the damaged one; since that takes long, the result is kept
/// in `first` for later errors.
pub(super) fn tree_error(error: lsm_tree::Error, tree: &AnyTree, dir: &Path, first: &OnceLock<String>) -> StoreError {
    match store_error(error, dir) {
        StoreError::Damaged(damage) => {
            StoreError::Damaged(first.get_or_init(|| with_table(damage, tables_of(tree).1)).clone())
        }
        other => other,
    }
}

fn with_table(damage: String, tables: Vec<(PathBuf, u128)>) -> String {
    // Not one that was merged and removed since, or cannot be read, which is another error.
    for (path, checksum) in tables.iter().filter(|(path, _)| path.exists()) {
        if let Err(StoreError::Damaged(what)) = check_table(path, *checksum) {
            return format!("{what} ({damage})");
        }
    }
    damage
}

/// The tables of an open tree, each with the checksum of its file, and the number of their list.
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
    fn a_disk_that_fails_is_not_damage_and_damage_is_no_failure_of_the_disk() {
        let io = |kind: ErrorKind| lsm_tree::Error::Io(io::Error::from(kind));
        let dir = Path::new("tree-7");
        for kind in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded, ErrorKind::Other] {
            assert!(matches!(store_error(io(kind), dir), StoreError::Io(error) if error.kind() == kind));
        }
        for damage in [io(ErrorKind::UnexpectedEof), lsm_tree::Error::Unrecoverable] {
            let error = store_error(damage, dir);
            assert!(matches!(&error, StoreError::Damaged(why) if why.starts_with("tree-7")), "{error}");
        }
    }
}
