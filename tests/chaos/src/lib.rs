//! Chaos tests that run real nodes and disks under seeded faults and a mixed workload, and check what the clients
//! observed.
//!
//! The seed of a [`round`] determines the [`schedule`] of faults (from the table in [`fault`]) and the clients' choices
//! ([`workload`]), but not the timing. Clients ([`client`]) send REST, gRPC or etcd requests to all nodes and record
//! their operations. The [`cluster`] is then healed, and [`checks`] verifies that it is available, that its replicas
//! are equal, and that the history satisfies all guarantees. [`chains`] checks TamperLock, [`gaps`] measures write
//! pauses, and [`outages`] compares the status with what the groups did.
//!
//! Invariant: only processes that a [`cluster::TestCluster`] has started are signalled, and none outlives it.

mod bulk;
pub mod campaign;
pub mod chains;
pub mod client;
pub mod cluster;
pub mod contents;

pub mod byzantine;
pub mod checks;
pub mod fault;
mod features;
pub mod gaps;
pub mod inject;
pub mod outages;
mod partitions;
mod past_reads;
pub mod programs;
pub mod results;
pub mod round;
pub mod schedule;
mod seals;
mod stopped_nodes;
pub mod workload;
