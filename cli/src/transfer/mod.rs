//! The `export` and `import` commands, which transfer keys as JSON lines or CSV and import them from etcd.

mod etcd;
mod export;
mod file;
mod import;
mod replacement;
mod snapshot;

pub use etcd::{FenceKeeper, PassOptions, warn_if_disabled};
pub use export::Export;
pub use file::json::write as json_line;
pub use import::Import;

use clap::ValueEnum;

/// One of a cluster's two key spaces.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Space {
    /// The keys of the native API.
    Native,
    /// The keys of the etcd API.
    Etcd,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FileFormat {
    /// One JSON object per line.
    Jsonl,
    /// Comma-separated values, for spreadsheets.
    Csv,
}
