//! `maree-db-bench`: benchmarks of real clusters, which are started with `mareedb-testbed`.

#![allow(clippy::print_stdout, reason = "benchmarks print their results")]

pub mod backup;
pub mod compare;
pub mod cores;
pub mod cutover;
pub mod etcd;
pub mod failover;
pub mod footprint;
pub mod growth;
mod http2;
pub mod kubernetes;
mod local;
pub mod members;
mod outcome;
mod output;
pub mod overload;
pub mod partitions;
mod process;
pub mod release;
pub mod scale;
pub mod soak;
pub mod space;
pub mod stall;
pub mod system;
pub mod usage;
pub mod watch;
