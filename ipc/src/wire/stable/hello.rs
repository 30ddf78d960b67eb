//! The handshake with which a node identifies itself to a peer.

use crate::wire::{NodeId, RandomId};
use mareedb_trust::hash::sha256;
use serde::{Deserialize, Serialize};

/// A public Ed25519 key.
pub type PublicKey = [u8; 32];

/// Returns the incarnation of a data directory with this key. Whoever knows the incarnation can thus verify the key.
pub fn incarnation_of(key: &PublicKey) -> RandomId {
    RandomId(u128::from_be_bytes(*sha256(&[key]).first_chunk().expect("a SHA-256 digest has 32 bytes")))
}

/// Returns what a node signs to let another key prove its identity on peer connections.
pub fn link_key_statement(link_key: &[u8]) -> Vec<u8> {
    [b"mareedb link key\n", link_key].concat()
}

/// The first frame in each direction of a peer stream. Its fields must never change, because older nodes reject a hello
/// with extra fields. Send new information in a separate frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHello {
    /// Version of the peer protocol.
    pub protocol: u32,
    /// The id of the sender's supervisor run. It changes whenever the node restarts.
    pub start: RandomId,
    /// The sender's identity.
    pub identity: NodeIdentity,
    /// The node that the sender expects at the other end, or `None` during bootstrap.
    pub expected: Option<NodeId>,
}

impl PeerHello {
    /// Returns whether the sender runs a release or a later one. Check this before sending a frame, query or call that
    /// was introduced in that release, because older nodes drop it or close the stream.
    pub fn has_release(&self, release: (u64, u64)) -> bool {
        is_at_least_release(&self.identity.version, release)
    }
}

/// Returns whether `version` is release `major.minor` or later.
pub fn is_at_least_release(version: &str, (major, minor): (u64, u64)) -> bool {
    let mut numbers = version.split('.').map(str::parse::<u64>);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(actual_major)), Some(Ok(actual_minor))) => (actual_major, actual_minor) >= (major, minor),
        _ => false,
    }
}

/// The major and minor version of the oldest release with which this one exchanges frames.
pub const OLDEST_PEER: (u64, u64) = (0, 4);

/// The peer protocol version. Changing it would reject nodes of other releases, so gate new frames on
/// [`PeerHello::has_release`] instead.
pub const PEER_PROTOCOL: u32 = 4;

/// The identity that a node presents to peers and clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// The node name.
    pub name: String,
    /// The internal id, or `None` until the cluster is formed.
    pub id: Option<NodeId>,
    /// UUID of the data directory.
    pub incarnation: RandomId,
    /// The cluster id, or `None` until the cluster is formed.
    pub cluster: Option<RandomId>,
    /// `ip:port` that peers dial.
    pub addr: String,
    /// `ip:port` of the REST API.
    pub rest_addr: String,
    /// Version of the executable.
    pub version: String,
}

/// The code of the [`Reason`] for which a node with data of an earlier release does not start its replicas.
pub const MIGRATION_WAITING: &str = "MIGRATION_WAITING";
/// The code for a peer below [`OLDEST_PEER`], or a cluster below the minimum format level.
pub const RELEASE_TOO_OLD: &str = "RELEASE_TOO_OLD";

/// A reason with a code, for status and errors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    /// An upper-case code from docs/errors.md.
    pub code: String,
    /// A description of the problem, its cause and the remedy.
    pub message: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn has_release_compares_major_and_minor_versions() {
        let has = |version: &str| {
            PeerHello {
                protocol: PEER_PROTOCOL,
                start: RandomId(1),
                identity: NodeIdentity {
                    name: "node1".into(),
                    id: None,
                    incarnation: RandomId(2),
                    cluster: None,
                    addr: "127.0.0.1:7001".into(),
                    rest_addr: "127.0.0.1:8080".into(),
                    version: version.into(),
                },
                expected: None,
            }
            .has_release((0, 2))
        };
        assert!(has("0.2.0") && has("0.10.1") && has("1.0.0-rc.1"));
        assert!(!has("0.1.0") && !has("0.1.9") && !has("") && !has("new"));
    }
}
