//! The parts of the main loop that exist in both consensus modes.

use super::admin::Requests;
use super::cluster::Cluster;
use super::health::Health;
use super::io::Io;
use super::stored::StoredState;
use super::tamperlock::TamperLock;
use super::timer::Schedule;
use std::sync::Arc;

/// The node's parts. This type has no methods, and is never passed to a part or to a handler.
pub(super) struct Node {
    pub io: Arc<Io>,
    pub schedule: Schedule,
    pub stored: StoredState,
    pub cluster: Cluster,
    pub health: Health,
    pub tamperlock: TamperLock,
    pub requests: Requests,
}
