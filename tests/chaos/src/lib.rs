//! Chaos tests: real nodes and disks under seeded faults and mixed clients, and checks of what the clients saw.
//!
//! The seed of a [`round`] decides the [`schedule`] of faults (from the table in [`fault`]) and the clients' choices ([`workload`]), but not the
//! timing. Clients ([`client`]) use REST and gRPC through all nodes and record what they do. Then the [`cluster`] is healed, and [`judge`] checks
//! that it serves, that its replicas are equal, and that the history keeps every promise. [`chains`] checks TamperLock. [`gaps`] are pauses of writes.
//!
//! Invariant: only processes that a [`cluster::TestCluster`] has started are signalled, and none outlives it.

pub mod campaign;
pub mod chains;
pub mod client;
pub mod cluster;
pub mod contents;

pub mod fault;
pub mod gaps;
pub mod inject;
pub mod judge;
pub mod liars;
mod partitions;
pub mod programs;
pub mod results;
pub mod round;
pub mod schedule;
pub mod workload;
