//! `maree-db-bench`: benchmarks of real clusters, which are started with `mareedb-testbed`.

pub mod backup;
pub mod compare;
pub mod failover;
pub mod footprint;
pub mod growth;
mod http2;
mod local;
pub mod members;
mod outcome;
mod output;
pub mod overload;
pub mod partitions;
pub mod proofs;
pub mod space;
pub mod stall;
pub mod system;
pub mod usage;
pub mod viewers;
pub mod wakeups;
pub mod watch;
