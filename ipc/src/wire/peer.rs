//! Peer traffic: frames of consensusd to other nodes, which gatewayd carries.
//!
//! gatewayd keeps one outgoing stream to each target and sends requests and responses on it, in order. A stream that is lost
//! loses what was in flight: consensusd sends again, or treats it as a network error. Peer-lane frames go first; bulk-lane frames
//! have a connection of their own.

use super::lasting::hello::PeerHello;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// What consensusd sends to gatewayd on the peer and bulk lanes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerOut {
    /// Sends a frame to a target. Without a live stream it is dropped, and [`PeerIn::Unsent`] is the answer.
    Frame {
        /// `ip:port` of a target.
        addr: String,
        /// The frame, which only consensusd decodes.
        #[serde(with = "crate::wire::large")]
        frame: Bytes,
    },
}

/// What gatewayd sends to consensusd on the peer and bulk lanes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerIn {
    /// A frame has come from another node.
    Frame {
        /// Who sent it, from the hello of its stream.
        from: Box<PeerHello>,
        /// The frame.
        #[serde(with = "crate::wire::large")]
        frame: Bytes,
    },
    /// The outgoing stream to a target is up; the peer's hello answered ours.
    Up {
        /// `ip:port` of the target.
        addr: String,
        /// The peer's hello.
        peer: Box<PeerHello>,
    },
    /// The outgoing stream to a target is down, or could not be made. Sent when that begins and when `why` changes; on the peer
    /// lane [`DownReason::Refused`] is sent at every attempt, since each frame that comes late takes back the evidence that the
    /// node is gone.
    Down {
        /// `ip:port` of the target.
        addr: String,
        /// The last attempt's error.
        why: DownReason,
    },
    /// A frame was dropped since its stream is down or full.
    Unsent {
        /// `ip:port` of the target.
        addr: String,
    },
}

/// The stream to a peer, and the lane to gatewayd, that a frame takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// The peer lane: frames that must not wait.
    Peer,
    /// The bulk lane: snapshots and appends.
    Bulk,
}

/// Why an outgoing stream is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DownReason {
    /// The connection was refused: nobody listens, which is strong evidence that the whole node is gone.
    Refused,
    /// It was closed or reset.
    Closed,
    /// It could not be reached in time.
    Unreachable,
    /// The peer refused us: wrong protocol version or wrong cluster.
    Rejected,
    /// The peer refused us: its cluster goes on for ours, which has lost its majority.
    Recovered,
    /// One of the two does not take the other's certificate, or its lack of one.
    Tls,
}
