//! Removes the data that a replica no longer needs, and reclaims its disk space.
//!
//! [`old_versions`] and [`retained_prefixes`] delete expired history, and [`foreign_history`] that of other partitions.
//! [`large_values`] and [`cleanup`] rewrite or drop the files that held it.

pub(crate) mod cleanup;
pub(super) mod etcd_grace;
pub(super) mod foreign_history;
mod large_values;
pub(crate) mod old_versions;
pub(super) mod retained_prefixes;

/// How urgently dead data has to be removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    None,
    /// Less than twice the reserve is free, so files are rewritten for a smaller gain.
    Scarce,
    /// Puts are rejected, so even a few deletes start a cleanup.
    Full,
}
