//! Checks a history that is too large for memory by splitting it by object into chunk files and checking each in turn.
//!
//! The checkers need only one object at a time, except for the order of revisions, which spans objects. For that check,
//! a few integers per operation are held in memory across all chunks. Lists that transactions connect, directly or
//! transitively, count as one object. A history is strictly serializable if the subhistory of each such object is.
//!
//! Overlapping operations of a process are detected only if they are in the same chunk.

use crate::check::{self, Options, RevisionScope, revisions};
use crate::json::{self, ReadError};
use crate::{Call, History, MicroOp, Operation, Report};
use std::collections::HashMap;
use std::collections::hash_map::DefaultHasher;
use std::fs::File;
use std::hash::{Hash, Hasher};
use std::io::{self, BufWriter, Write};
use std::path::Path;

/// The default chunk size. In memory, an operation takes about twice the size of its line.
const CHUNK_BYTES: u64 = 256 << 20;

/// Returns the default number of chunks for a file.
///
/// # Errors
/// Returns an error if the file does not exist or cannot be accessed.
pub fn default_count(path: &Path) -> io::Result<usize> {
    let chunks = std::fs::metadata(path)?.len() / CHUNK_BYTES + 1;
    Ok(usize::try_from(chunks).unwrap_or(usize::MAX).min(512))
}

/// Runs all checkers on a file, split into `chunks` chunks (at least 1). The chunks are temporary files, which together
/// take as much space as the input.
///
/// # Errors
/// Returns an error if the file cannot be read, a line is malformed, the operations do not form a valid history, or a
/// chunk cannot be written.
pub fn check(path: &Path, chunks: usize, options: &Options) -> Result<Vec<Report>, ReadError> {
    if chunks <= 1 {
        return Ok(check::all(&json::read(path)?, options));
    }
    let failed = |source| ReadError::Io { path: path.to_owned(), source };
    let dir = tempfile::tempdir().map_err(failed)?;
    let names: Vec<_> = (0..chunks).map(|chunk_index| dir.path().join(chunk_index.to_string())).collect();
    let mut seen = Vec::new();
    let mut files = names
        .iter()
        .map(|name| File::create(name).map(BufWriter::new))
        .collect::<io::Result<Vec<_>>>()
        .map_err(failed)?;
    let lists = dir.path().join("lists");
    let mut unplaced = BufWriter::new(File::create(&lists).map_err(failed)?);
    let mut connected = Connected::default();
    for operation in json::Lines::open(path)? {
        let operation = operation?;
        if let Call::Lists(steps) = &operation.call {
            connected.join(steps);
            json::write(&mut unplaced, &operation).map_err(failed)?;
        } else {
            let file = &mut files[chunk_index(&operation, chunks)];
            json::write(file, &operation).map_err(failed)?;
        }
        if options.revision_scope.spans_keys() {
            seen.extend(revisions::Observation::of(&operation));
        }
    }
    unplaced.flush().map_err(failed)?;
    drop(unplaced);
    // List transactions need a second pass, because the connected lists are known only after the first.
    for operation in json::Lines::open(&lists)? {
        let operation = operation?;
        if let Call::Lists(steps) = &operation.call {
            let file = &mut files[connected.group(steps) % chunks];
            json::write(file, &operation).map_err(failed)?;
        }
    }
    std::fs::remove_file(&lists).map_err(failed)?;
    for file in &mut files {
        file.flush().map_err(failed)?;
    }
    drop(files);
    // The order of revisions is checked below, across all chunks.
    let chunk_options = match options.revision_scope {
        RevisionScope::Group => Options { revision_scope: RevisionScope::Nothing, ..*options },
        RevisionScope::Cluster => Options { revision_scope: RevisionScope::Key, ..*options },
        RevisionScope::Key | RevisionScope::Nothing => *options,
    };
    let mut reports: Vec<Report> = check::all(&History::default(), &chunk_options);
    for name in &names {
        let history = json::read(name).map_err(|error| match error {
            ReadError::History { source, .. } => ReadError::History { path: path.to_owned(), source },
            other => other,
        })?;
        for (report, more) in reports.iter_mut().zip(check::all(&history, &chunk_options)) {
            report.merge(more);
        }
    }
    if options.revision_scope.spans_keys()
        && let Some(report) = reports.iter_mut().find(|report| report.checker == revisions::NAME)
    {
        revisions::check_order("all keys", seen, options.revision_scope, report);
    }
    Ok(reports)
}

/// Returns the index of the chunk that an operation belongs to.
fn chunk_index(operation: &Operation, chunks: usize) -> usize {
    let mut hasher = DefaultHasher::new();
    operation.call.object().hash(&mut hasher);
    usize::try_from(hasher.finish() % chunks as u64).unwrap_or(0)
}

/// A union-find structure that groups the lists connected by transactions.
#[derive(Default)]
struct Connected {
    numbers: HashMap<String, usize>,
    /// The parent of each list in its group. A root is its own parent.
    parents: Vec<usize>,
}

impl Connected {
    fn number(&mut self, list: &str) -> usize {
        if let Some(number) = self.numbers.get(list) {
            return *number;
        }
        let number = self.parents.len();
        self.numbers.insert(list.to_owned(), number);
        self.parents.push(number);
        number
    }

    fn root(&mut self, mut number: usize) -> usize {
        while self.parents[number] != number {
            // Path halving, which makes later calls faster.
            self.parents[number] = self.parents[self.parents[number]];
            number = self.parents[number];
        }
        number
    }

    /// Joins the groups of all lists that a transaction uses.
    fn join(&mut self, steps: &[MicroOp]) {
        let mut first = None;
        for step in steps {
            let (MicroOp::Append { key, .. } | MicroOp::Read { key }) = step;
            let number = self.number(key);
            let root = self.root(number);
            let first = *first.get_or_insert(root);
            let first = self.root(first);
            self.parents[root] = first;
        }
    }

    /// Returns the group of a transaction, or 0 if it has no steps. Call this after joining all transactions.
    fn group(&mut self, steps: &[MicroOp]) -> usize {
        let Some(MicroOp::Append { key, .. } | MicroOp::Read { key }) = steps.first() else {
            return 0;
        };
        let number = self.number(key);
        self.root(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_connected_transitively() {
        let steps = |keys: &[&str]| -> Vec<MicroOp> {
            keys.iter().map(|key| MicroOp::Read { key: (*key).to_owned() }).collect()
        };
        let mut connected = Connected::default();
        for keys in [&["a", "b"][..], &["c", "d"], &["e"], &["d", "f", "b"], &[]] {
            connected.join(&steps(keys));
        }
        let groups: Vec<usize> = ["a", "b", "c", "d", "f"].iter().map(|key| connected.group(&steps(&[key]))).collect();
        assert!(groups.iter().all(|group| *group == groups[0]), "{groups:?}");
        assert_ne!(connected.group(&steps(&["e"])), groups[0]);
    }
}
