//! Peer traffic that gatewayd relays between consensusd and other nodes.
//!
//! gatewayd maintains one outgoing stream per target and sends both requests and responses on it, in order. If a stream
//! fails, its in-flight frames are lost, and consensusd either retries or treats the loss as a network error. Frames on
//! the peer channel have priority, and the bulk channel uses a separate connection.

use super::stable::hello::PeerHello;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A message from consensusd to gatewayd on the peer or bulk channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerOut {
    /// Sends a frame to a target. If the stream is down, gatewayd drops the frame and responds with [`PeerIn::Unsent`].
    Frame {
        /// `ip:port` of a target.
        addr: String,
        /// Whether the frame reveals no data, so that it may go to a node that is not a member.
        is_public: bool,
        /// The frame, which only consensusd decodes.
        #[serde(with = "crate::wire::large")]
        frame: Bytes,
    },
}

/// A message from gatewayd to consensusd on the peer or bulk channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerIn {
    /// A frame received from another node.
    Frame {
        /// The sender, as identified by the stream's handshake.
        from: Box<PeerHello>,
        /// The frame.
        #[serde(with = "crate::wire::large")]
        frame: Bytes,
    },
    /// The outgoing stream to a target has completed its handshake.
    Up {
        /// `ip:port` of the target.
        addr: String,
        /// The peer's hello.
        peer: Box<PeerHello>,
    },
    /// The outgoing stream to a target has failed or could not be opened.
    ///
    /// This is sent on the first failure and whenever `reason` changes. On the peer channel, [`DownReason::Refused`] is
    /// sent after every attempt, because any delayed frame from the node invalidates the earlier evidence that it is
    /// down.
    Down {
        /// `ip:port` of the target.
        addr: String,
        /// The last attempt's error.
        reason: DownReason,
    },
    /// A frame was dropped because its stream is down or full.
    Unsent {
        /// `ip:port` of the target.
        addr: String,
    },
    /// The [introduction](super::keyring::Keyring::introduction) of an unknown node that reports a recovery.
    Introduction(Bytes),
}

/// Selects the peer stream and IPC channel that carry a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerChannel {
    /// The peer channel, for latency-sensitive frames.
    Peer,
    /// The bulk channel, for snapshots and appends.
    Bulk,
}

/// The reason why an outgoing stream is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DownReason {
    /// The connection was refused. No process is listening, which is strong evidence that the whole node is down.
    Refused,
    /// The connection was closed or reset.
    Closed,
    /// The peer could not be reached in time.
    Unreachable,
    /// The peer rejected this node because the protocol version or cluster does not match.
    Rejected,
    /// The peer rejected this node because the cluster lost its majority and was recovered as the peer's cluster.
    Recovered,
    /// One side rejected the other's key or certificate, or required one that was not presented.
    Tls,
}
