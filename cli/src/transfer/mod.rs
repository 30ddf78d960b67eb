//! The commands `export` and `import`: keys as JSON lines or CSV, and the keys of an etcd.

mod etcd;
mod export;
mod file;
mod import;

pub use export::Export;
pub use file::json::write as json_line;
pub use import::Import;

use clap::ValueEnum;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FileFormat {
    /// One JSON object a line.
    Jsonl,
    /// For spreadsheets.
    Csv,
}
