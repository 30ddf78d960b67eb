//! The settings with which the store is opened.

use mareedb_ipc::wire::lasting::command::Rules;
use std::path::PathBuf;

/// How a store is opened.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Directory of manifest and trees.
    pub dir: PathBuf,
    /// Bytes of the block cache, for all trees.
    pub cache_bytes: u64,
    /// Applied bytes that may be missing in tree files.
    pub unflushed_bytes_max: u64,
    /// Bytes of leaves that each chain keeps.
    pub proofs_bytes: u64,
    /// Settings that outcomes depend on until a leader has logged them: the same on all nodes.
    pub first_rules: Rules,
}
