//! Inter-process communication between the daemons of a node.
//!
//! This crate provides shared-memory rings that outlive both ends, doorbells, status pages and the mechanism by which a
//! daemon inherits them. [`wire`] defines all messages.
//!
//! docs/formats/ring.md lists the invariants. The crate has no async runtime.

mod backlog;
mod daemon_error;
mod doorbell;
mod exit;
pub mod file_broker;
mod histogram;
#[cfg(test)]
mod hostile;
mod inherit;
pub mod interfaces;
mod mapping;
mod memory;
#[cfg(test)]
mod model;
pub mod once;
mod outbox;
mod protocol;
mod receiver;
mod ring;
mod samples;
mod sender;
mod status;
mod status_page;
pub mod testing;
mod topology;
pub mod two_phase;
pub mod wire;
mod withheld;
pub mod world;

pub use backlog::Backlog;
pub use daemon_error::DaemonError;
pub use doorbell::Doorbell;
pub use exit::ExitCode;
pub use histogram::{BOUNDS_US, Histogram, HistogramSnapshot};
pub use inherit::{ENV, InheritError, Inheritance, Listeners};
pub use memory::{ExtraFds, InheritPlan, NodeMemory};
pub use outbox::{Outbox, PushError};
pub use receiver::Receiver;
pub use ring::RingError;
pub use samples::{SAMPLE_BYTES_MAX, SampleStore, Series};
pub use sender::Sender;
pub use status::{
    CorruptLink, DaemonState, DaemonStatus, EtcdUsage, GroupDigest, LastExit, LinkUsage, LogEnd, NodeStatus,
    SandboxStatus,
};
pub use status_page::{CELL_BYTES_MAX, Cell, Gauge, StatusPageReader, StatusPageWriter};
pub use topology::{Channel, LinkId, RING_BYTES, RingSizes, Role, Topology, Waiter};
pub use withheld::WithheldHeartbeats;
