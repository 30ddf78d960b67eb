//! The commands `export` and `import`: keys as JSON lines or CSV, and the keys of an etcd.

mod etcd;
mod export;
mod file;
mod import;

pub use export::Export;
pub use file::json::write as json_line;
pub use import::Import;

use crate::failure::Failure;
use clap::ValueEnum;
use std::path::Path;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FileFormat {
    /// One JSON object a line.
    Jsonl,
    /// For spreadsheets.
    Csv,
}

fn local(path: &Path, error: impl std::fmt::Display) -> Failure {
    Failure::Local(format!("{}: {error}", path.display()))
}
