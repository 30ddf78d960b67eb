//! Reads keys, ranges and changes from a pinned tree.

pub(super) mod changes;
pub(super) mod etcd;
pub(super) mod query;
pub(super) mod sorted;
