//! The numbers of threads that `--workers` and `--shards` compare.

use serde::Serialize;
use std::fmt;

/// A number of threads that replaces the default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ThreadCount {
    Workers(u32),
    Shards(u32),
}

impl ThreadCount {
    /// Returns the section and the line that configure this number.
    pub(super) fn setting(self) -> (&'static str, String) {
        match self {
            ThreadCount::Workers(count) => ("server", format!("gateway_workers = {count}")),
            ThreadCount::Shards(count) => ("storage", format!("shards = {count}")),
        }
    }
}

impl fmt::Display for ThreadCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&match self {
            ThreadCount::Workers(count) => format!("workers: {count}"),
            ThreadCount::Shards(count) => format!("shards: {count}"),
        })
    }
}
