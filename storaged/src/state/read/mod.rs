//! Reads keys, ranges and changes from a pinned tree.

pub(super) mod changes;
pub(super) mod counts;
pub(super) mod etcd;
mod events;
pub(super) mod query;
pub(super) mod range;
pub(super) mod sorted;
pub(super) mod stored;
