//! Reads and writes the list of a tree's tables. The format is that of lsm-tree 3.1, through which earlier releases
//! open the tree (docs/formats/state.md).

use super::corruption::{check_section_count, damaged};
use super::levels::{DEPTH, Levels};
use crate::io::sync_dir;
use crate::state::error::StoreError;
use bytes::{Buf, BufMut};
use std::fs::{self, File};
use std::io::{self, Cursor, ErrorKind, Write};
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_128;

/// Size of the `current` file: the list's number (u64), its checksum (u128) and the checksum type (u8).
const CURRENT_BYTES: usize = 25;
const XXH3: u8 = 0;
const LEVEL_COUNT: u8 = 7;
const _: () = assert!(LEVEL_COUNT as usize == DEPTH + 1);

/// A table's number and the checksum of its whole file.
#[derive(Clone, Copy)]
pub(super) struct ListedTable {
    pub(super) id: u64,
    pub(super) checksum: u128,
}

type ListedLevel = Vec<Vec<ListedTable>>;

/// A decoded file list.
pub(crate) struct FileList {
    pub(crate) number: u64,
    /// The runs of each level.
    pub(super) levels: Vec<ListedLevel>,
}

pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("v{number}"))
}

fn read_file(path: &Path, if_missing: &str) -> Result<Vec<u8>, StoreError> {
    fs::read(path)
        .map_err(|error| if error.kind() == ErrorKind::NotFound { damaged(path, if_missing) } else { error.into() })
}

/// Reads the list that `current` refers to.
///
/// # Errors
/// Returns an error if either file is damaged, missing or cannot be read.
pub(crate) fn read(dir: &Path) -> Result<FileList, StoreError> {
    let current = dir.join("current");
    let mut pointer = &read_file(&current, "file is missing")?[..];
    if pointer.len() != CURRENT_BYTES || pointer.last() != Some(&XXH3) {
        return Err(damaged(&current, "file is corrupt"));
    }
    let number = pointer.get_u64_le();
    let path = path(dir, number);
    let bytes = read_file(&path, "file is missing, but 'current' refers to it")?;
    if xxh3_128(&bytes) != pointer.get_u128_le() {
        return Err(damaged(&path, "checksum mismatch"));
    }
    check_section_count(&path, xxh3_128(&bytes))?;
    Ok(FileList { number, levels: decode(&bytes).ok_or_else(|| damaged(&path, "file is corrupt"))? })
}

fn decode(bytes: &[u8]) -> Option<Vec<ListedLevel>> {
    let archive = sfa::Reader::from_reader(&mut Cursor::new(bytes)).ok()?;
    decode_tables(bytes.get(usize::try_from(archive.toc().section(b"tables")?.pos()).ok()?..)?)
}

pub(super) fn decode_tables(mut section: &[u8]) -> Option<Vec<ListedLevel>> {
    let table = |rest: &mut &[u8]| {
        let (id, kind, checksum) = (rest.try_get_u64_le().ok()?, rest.try_get_u8().ok()?, rest.try_get_u128_le().ok()?);
        (kind == XXH3 && rest.try_get_u64_le().ok()? == 0).then_some(ListedTable { id, checksum })
    };
    let run = |rest: &mut &[u8]| (0..rest.try_get_u32_le().ok()?).map(|_| table(rest)).collect();
    let level = |rest: &mut &[u8]| (0..rest.try_get_u8().ok()?).map(|_| run(rest)).collect();
    (0..section.try_get_u8().ok().filter(|count| *count == LEVEL_COUNT)?).map(|_| level(&mut section)).collect()
}

fn encode(levels: &Levels) -> io::Result<Vec<u8>> {
    let mut tables = vec![LEVEL_COUNT];
    let below = levels.compacted.iter().map(|run| if run.0.is_empty() { &[] } else { std::slice::from_ref(run) });
    for runs in std::iter::once(&levels.flushed[..]).chain(below) {
        tables.put_u8(runs.len().try_into().map_err(io::Error::other)?);
        for run in runs {
            tables.put_u32_le(run.0.len().try_into().map_err(io::Error::other)?);
            for table in &run.0 {
                tables.put_u64_le(table.id());
                tables.put_u8(XXH3);
                tables.put_u128_le(table.checksum().into_u128());
                tables.put_u64_le(0);
            }
        }
    }
    let sections: [(&str, &[u8]); _] = [
        ("format_version", &[3]),
        ("crate_version", b"3.1.10"),
        ("tree_type", &[0]),
        ("level_count", &[LEVEL_COUNT]),
        ("filter_hash_type", &[XXH3]),
        ("tables", &tables),
        ("blob_files", &[0; 4]),
        ("blob_gc_stats", &[0; 4]),
    ];
    let mut out = Cursor::new(Vec::new());
    let mut archive = sfa::Writer::from_writer(&mut out);
    for (name, content) in sections {
        archive.start(name)?;
        archive.write_all(content)?;
    }
    archive.finish().map_err(io::Error::other)?;
    Ok(out.into_inner())
}

/// Durably writes a list, which has no effect until [`activate`].
pub(super) fn prepare(dir: &Path, levels: &Levels) -> io::Result<()> {
    let list = encode(levels)?;
    let current = [&levels.number.to_le_bytes()[..], &xxh3_128(&list).to_le_bytes(), &[XXH3]].concat();
    for (path, content) in [(path(dir, levels.number), list), (dir.join("current.new"), current)] {
        let mut file = File::create(path)?;
        file.write_all(&content)?;
        file.sync_all()?;
    }
    sync_dir(dir)
}

/// Durably makes the prepared list the current one.
pub(super) fn activate(dir: &Path) -> io::Result<()> {
    fs::rename(dir.join("current.new"), dir.join("current"))?;
    sync_dir(dir)
}

/// Removes the lists that a crash has left behind.
pub(super) fn remove_others(dir: &Path, current: u64) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let number = entry.file_name().to_str().and_then(|name| name.strip_prefix('v')?.parse::<u64>().ok());
        if number.is_some_and(|number| number != current) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Returns the listed tables with their checksums. This works even if the tree cannot be opened.
///
/// # Errors
/// Returns an error if the list is damaged or cannot be read.
pub(crate) fn listed_tables(dir: &Path) -> Result<Vec<(PathBuf, u128)>, StoreError> {
    let tables = read(dir)?.levels.into_iter().flatten().flatten();
    Ok(tables.map(|table| (dir.join("tables").join(table.id.to_string()), table.checksum)).collect())
}
