//! What each node tells the others of itself, since release 0.2.

use bytes::Bytes;
use mareedb_ipc::wire::{NodeId, WireError, decode_first, encode};
use serde::{Deserialize, Serialize};

/// A node's report, sent with each ping. Later versions add fields at the end, which earlier ones ignore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The public key that it signs with.
    pub public_key: Bytes,
    /// The highest level of logs that its executable knows.
    pub known_level: u32,
    /// The level that its data directory names: no executable that knows less starts there.
    pub saved_level: u32,
    /// The level that was known when its data directory was made.
    pub first_level: u32,
    /// The newest node that it has a row of; `None`: it has read no rows.
    pub newest_node: Option<NodeId>,
    /// Free bytes on its disk; 0: not known yet.
    pub free_bytes: u64,
    /// Whether an operator has drained it.
    pub is_draining: bool,
    /// Whether it runs in BFT mode.
    pub is_bft: bool,
}

impl NodeReport {
    /// The report as a frame has it.
    pub fn encode(&self) -> Bytes {
        encode(self).into()
    }

    /// Decodes a report, and ignores what a later version adds.
    ///
    /// # Errors
    /// The bytes are none.
    pub fn decode(bytes: &[u8]) -> Result<NodeReport, WireError> {
        decode_first(bytes).map(|(report, _)| report)
    }
}
