//! Raft mode.

pub(crate) mod coordinator;
pub(crate) mod leadership;
pub(crate) mod metadata;
pub(crate) mod partitions;
pub(crate) mod placement;
