//! The operations of the public API, shared by REST and gRPC.
//!
//! A service validates a request, translates it into commands and queries, and executes those through the router.

mod auth;
pub mod backup;
pub(crate) mod bft;
pub mod cluster;
pub mod kv;
pub(crate) mod lease;
pub mod licence;
pub(crate) mod lock;
pub(crate) mod partitions;
pub(crate) mod security;
pub(crate) mod tamperlock;
pub(crate) mod watch;
