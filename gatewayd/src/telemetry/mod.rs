//! Measurements of the requests that this gateway serves.

pub(crate) mod etcd_calls;
pub mod metrics;
pub(crate) mod partition_writes;
mod sharded;
pub mod slow_log;
