//! Reads and writes histories as JSON Lines: one [`Operation`] per line, in any order.

use crate::{History, HistoryError, Operation};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};

/// An error from reading a history file.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file cannot be opened or read.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A line cannot be parsed as an operation.
    #[error("{}:{line}: {source}", path.display())]
    Line {
        /// The file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: u64,
        /// The parse error.
        source: serde_json::Error,
    },
    /// The operations do not form a valid history.
    #[error("{}: {source}", path.display())]
    History {
        /// The file.
        path: PathBuf,
        /// The validation error.
        source: HistoryError,
    },
}

/// Writes an operation as one line.
///
/// # Errors
/// Returns any error from the writer.
pub fn write(to: &mut impl Write, operation: &Operation) -> io::Result<()> {
    serde_json::to_writer(&mut *to, operation)?;
    to.write_all(b"\n")
}

/// Reads a file line by line, so that it need not fit in memory. Empty lines are skipped.
pub struct Lines {
    path: PathBuf,
    file: BufReader<File>,
    line: u64,
    text: String,
}

impl Lines {
    /// Opens a history file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be opened.
    pub fn open(path: &Path) -> Result<Lines, ReadError> {
        let file = File::open(path).map_err(|source| ReadError::Io { path: path.to_owned(), source })?;
        Ok(Lines { path: path.to_owned(), file: BufReader::with_capacity(1 << 20, file), line: 0, text: String::new() })
    }

    fn read(&mut self) -> Result<Option<Operation>, ReadError> {
        loop {
            self.text.clear();
            let bytes = self
                .file
                .read_line(&mut self.text)
                .map_err(|source| ReadError::Io { path: self.path.clone(), source })?;
            if bytes == 0 {
                return Ok(None);
            }
            self.line += 1;
            if self.text.trim().is_empty() {
                continue;
            }
            return serde_json::from_str(&self.text).map(Some).map_err(|source| ReadError::Line {
                path: self.path.clone(),
                line: self.line,
                source,
            });
        }
    }
}

impl Iterator for Lines {
    type Item = Result<Operation, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().transpose()
    }
}

/// Reads a whole file into a history.
///
/// # Errors
/// Returns an error if the file cannot be read, a line is malformed, or the operations do not form a valid history.
pub fn read(path: &Path) -> Result<History, ReadError> {
    let operations: Vec<Operation> = Lines::open(path)?.collect::<Result<_, _>>()?;
    History::new(operations).map_err(|source| ReadError::History { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Call, Consistency, MicroOp, Outcome, Response};
    use std::collections::BTreeMap;

    fn sample() -> Vec<Operation> {
        let get = |consistency| Call::Get { key: "k \"\n".to_owned(), consistency };
        let pairs = [
            (
                get(Consistency::At(u64::MAX)),
                Outcome::Ok(Response::Value { value: Some("ä".to_owned()), revision: Some(u64::MAX - 1) }),
            ),
            (get(Consistency::Stale), Outcome::Ok(Response::Value { value: None, revision: None })),
            (
                Call::Lists(vec![
                    MicroOp::Append { key: "x".to_owned(), element: 1 },
                    MicroOp::Read { key: "x".to_owned() },
                ]),
                Outcome::Ok(Response::Lists { results: vec![None, Some(vec![1])], revision: Some(1 << 60) }),
            ),
            (
                Call::BankOpen { bank: "b".to_owned(), accounts: BTreeMap::from([("a".to_owned(), 10)]) },
                Outcome::Failed("NO_QUORUM".to_owned()),
            ),
            (Call::Increment { counter: "c".to_owned(), amount: 2 }, Outcome::Unknown("OUTCOME_UNKNOWN".to_owned())),
        ];
        let mut at = 0;
        pairs
            .into_iter()
            .map(|(call, outcome)| {
                at += 10;
                Operation { process: 1, node: "a".to_owned(), start_ns: at, end_ns: Some(at + 5), call, outcome }
            })
            .collect()
    }

    #[test]
    fn operations_round_trip() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let path = dir.path().join("h.jsonl");
        let mut bytes = Vec::new();
        for operation in sample() {
            write(&mut bytes, &operation).expect("write failed");
        }
        std::fs::write(&path, &bytes).expect("write failed");
        assert_eq!(read(&path).expect("the history should be valid").operations(), sample());
        let text = String::from_utf8(bytes).expect("invalid UTF-8");
        assert!(text.contains(r#""revision":"18446744073709551614""#), "{text}");
    }

    #[test]
    fn a_malformed_line_is_reported_with_file_and_number() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let path = dir.path().join("h.jsonl");
        let mut bytes = Vec::new();
        write(&mut bytes, &sample()[0]).expect("write failed");
        bytes.extend_from_slice(b"\n{\"process\":1,\n");
        std::fs::write(&path, &bytes).expect("write failed");
        let error = read(&path).expect_err("a malformed line should be rejected").to_string();
        assert!(error.starts_with(&format!("{}:3: ", path.display())), "{error}");
        std::fs::write(&path, b"{\"proces\":1}\n").expect("write failed");
        let error = read(&path).expect_err("an unknown field should be rejected").to_string();
        assert!(error.contains("proces"), "{error}");
    }
}
