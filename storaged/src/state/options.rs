//! The settings with which the store is opened.

use mareedb_ipc::wire::stable::command::Rules;
use std::path::PathBuf;

/// Options for opening a store.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// The directory that contains the manifest and the trees.
    pub dir: PathBuf,
    /// Size of the block cache, which all trees share.
    pub cache_bytes: u64,
    /// Maximum size of the data that is applied but not yet flushed.
    pub unflushed_bytes_max: u64,
    /// Size of the leaves that each chain retains.
    pub proofs_bytes: u64,
    /// The settings that determine outcomes until a leader has logged its own. They must be equal on all nodes.
    pub initial_rules: Rules,
}
