//! Detects and locates corruption in tables (DUR-2). lsm-tree verifies each block that it reads, but its errors name
//! neither the file nor the position.

use crate::hangs;
use crate::state::error::StoreError;
use lsm_tree::CompressionType;
use lsm_tree::table::Block;
use std::fs;
use std::io::{BufRead, BufReader, ErrorKind, Seek};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::OnceLock;

/// Sanity limit on the sections of a table. A valid table has far fewer.
const SECTIONS_MAX: u32 = 256;

pub(crate) fn damaged(path: &Path, message: &str) -> StoreError {
    StoreError::Damaged(format!("{}: {message}", path.display()))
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
        hangs::progress();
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

/// Checks that a table does not claim too many sections.
///
/// lsm-tree allocates memory for the sections before it verifies their checksum, so one flipped bit would abort the
/// process on every start. It detects all other corruption itself.
///
/// # Errors
/// Returns an error if such a table is damaged or cannot be read.
pub(super) fn check_section_count(path: &Path, checksum: u128) -> Result<(), StoreError> {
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
    if !is_too_large(path).unwrap_or(false) {
        return Ok(());
    }
    check_table(path, checksum).and(Err(damaged(path, "file has too many sections")))
}

/// Classifies an error of lsm-tree as either a disk failure or damage to the file `path`.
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

/// Converts an error from reading a table. Locating damage is slow, so the result is cached in `first_damage`.
pub(super) fn table_error(
    error: lsm_tree::Error,
    path: &Path,
    checksum: u128,
    first_damage: &OnceLock<String>,
) -> StoreError {
    let locate = |damage| match check_table(path, checksum) {
        Err(StoreError::Damaged(located)) => located,
        _ => damage,
    };
    match store_error(error, path) {
        StoreError::Damaged(damage) => StoreError::Damaged(first_damage.get_or_init(|| locate(damage)).clone()),
        other => other,
    }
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
