//! The condition of this node's disk and clock.

pub(crate) mod clock_monitor;
pub(crate) mod disk_monitor;
