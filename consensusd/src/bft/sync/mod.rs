//! State synchronization: a lagging node fetches blocks from its peers, or a snapshot if they have purged those blocks.

pub(super) mod block_fetch;
pub(super) mod snapshot_offers;
pub(super) mod snapshot_transfer;
