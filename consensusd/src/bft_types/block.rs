//! Blocks, and the bundles of commands in them (docs/formats/bft.md).

use super::config::{Change, ClusterConfig};
use super::keys::{Keys, Purpose, Signature};
use super::optional_field::extended_format;
use super::vote::{Evidence, Signatures};
use bytes::Bytes;
use mareedb_ipc::wire::{NodeId, encode};
use mareedb_planted::planted;
use mareedb_trust::hash::{Hash, sha256};
use serde::{Deserialize, Serialize};

/// Maximum number of commands in a block.
pub const COMMANDS_MAX: usize = 4096;
/// Maximum number of commands in a bundle.
pub const BUNDLE_COMMANDS_MAX: usize = 1024;
/// Maximum number of bundles in a block.
pub const BUNDLES_MAX: usize = 64;
/// Overhead per command as a log entry.
pub const COMMAND_EXTRA_BYTES: usize = 40;
/// The size of a command's length prefix in a [`Body`].
pub const LENGTH_BYTES: usize = size_of::<u32>();
/// Overhead per bundle: its head in the block header.
pub const BUNDLE_EXTRA_BYTES: usize = 160;
/// Overhead per block: the rest of the header, and the log entries derived from it.
const BLOCK_EXTRA_BYTES: usize = 2048;
/// Block overhead per member: its precommit, its approval and its part of the tip.
const MEMBER_EXTRA_BYTES: usize = 480;

/// Returns the maximum total size of a block's bundles, as measured by [`BundleHead::bytes`]. A full block fits in one
/// message on every ring, and in one append.
pub fn block_capacity(config: &ClusterConfig) -> usize {
    let all = usize::try_from(config.settings.block_bytes).unwrap_or(usize::MAX);
    all.saturating_sub(BLOCK_EXTRA_BYTES + MEMBER_EXTRA_BYTES * config.members().count())
}

/// Returns the time that timeouts allow for `bytes` to cross a slow link of 4 Mbit/s.
pub fn transfer_ms(bytes: usize) -> u64 {
    bytes as u64 / 500
}

/// Encoded commands, each prefixed with its length as a little-endian `u32`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Body(#[serde(with = "mareedb_ipc::wire::large")] pub Bytes);

impl Body {
    /// Builds a body from encoded commands.
    pub fn of<'a>(commands: impl Iterator<Item = &'a [u8]> + Clone) -> Body {
        let mut body = Vec::with_capacity(commands.clone().map(|command| LENGTH_BYTES + command.len()).sum());
        for command in commands {
            let bytes = u32::try_from(command.len()).expect("a command fits in a ring");
            body.extend_from_slice(&bytes.to_le_bytes());
            body.extend_from_slice(command);
        }
        Body(body.into())
    }

    /// Iterates over the commands. Yields a final `None` item if the remaining bytes are malformed.
    pub fn commands(&self) -> impl Iterator<Item = Option<Bytes>> {
        let mut rest = self.0.clone();
        std::iter::from_fn(move || {
            let whole = std::mem::take(&mut rest);
            let end = whole.first_chunk().map(|bytes| 4 + u32::from_le_bytes(*bytes) as usize);
            let Some(end) = end.filter(|end| *end <= whole.len()) else {
                return (!whole.is_empty()).then_some(None);
            };
            rest = whole.slice(end..);
            Some(Some(whole.slice(4..end)))
        })
    }

    /// Returns the SHA-256 hash of the body.
    pub fn hash(&self) -> Hash {
        sha256(&[&self.0])
    }
}

/// The signed part of a bundle. It describes commands that the author's own gateway has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundleHead {
    /// The node that created the bundle.
    pub author: NodeId,
    /// The sequence number. BFT-12: it must exceed that of all of the author's bundles in earlier blocks.
    pub number: u64,
    /// The earliest time of a block that may include the bundle, in Unix milliseconds.
    pub from_ms: u64,
    /// The latest time of a block that may include the bundle. It ensures that a command abandoned by its client takes
    /// effect soon or never (ONCE-2).
    pub until_ms: u64,
    /// The number of commands.
    pub commands: u32,
    /// The hash of the body.
    pub body: Hash,
}

impl BundleHead {
    /// Returns how much of the [`block_capacity`] the bundle uses.
    pub fn bytes(&self, body: &Body) -> usize {
        body.0.len() + BUNDLE_EXTRA_BYTES + COMMAND_EXTRA_BYTES * self.commands as usize
    }

    /// Signs the head with this node's key.
    pub fn signed(self, keys: &Keys) -> SignedBundleHead {
        SignedBundleHead { head: self, signature: keys.sign(Purpose::Bundle, &self) }
    }
}

/// A bundle's head with its author's signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedBundleHead {
    /// The signed content.
    pub head: BundleHead,
    /// The signature.
    pub signature: Signature,
}

/// A signed batch of commands from one author.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bundle {
    /// The head and the author's signature.
    pub signed: SignedBundleHead,
    /// The commands.
    pub body: Body,
}

/// A configuration change with its approvals. In a block, they must form a quorum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApprovedChange {
    /// The change.
    pub change: Change,
    /// Signatures over the configuration number and the change.
    pub approvals: Signatures,
}

/// A block header. It commits to the block's commands through the hashes in the bundle heads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The block height. The genesis block has height 1.
    pub height: u64,
    /// The round in which the block was first proposed. The proposers of earlier rounds have failed.
    pub round: u32,
    /// The hash of the tip that the block extends.
    pub parent: Hash,
    /// The wall-clock time in Unix milliseconds, from which revisions are derived.
    pub time_ms: u64,
    /// The [monotonic time](crate::bft::monotonic_time), at format level 4 and above.
    pub monotonic_ms: Option<u64>,
    /// The bundle heads, in the order in which the bundles are applied.
    pub bundles: Vec<SignedBundleHead>,
    /// Whether TamperLock seals the state after this block.
    pub seals: bool,
    /// Evidence that a validator has equivocated.
    pub evidence: Option<Box<Evidence>>,
    /// A configuration change that takes effect at the next height.
    pub change: Option<Box<ApprovedChange>>,
}

extended_format!(Header { [height, monotonic_ms], round, parent, time_ms, bundles, seals, evidence, change });

impl Header {
    /// Returns the time used to measure durations: the monotonic time, or the wall-clock time below format level 4.
    pub fn clock_ms(&self) -> u64 {
        self.monotonic_ms.unwrap_or(self.time_ms)
    }

    /// Returns the block id, which validators vote for.
    pub fn id(&self) -> Hash {
        sha256(&[b"maree-db/bft/block\n", &encode(self)])
    }

    /// Returns the number of commands in the block.
    pub fn commands(&self) -> u64 {
        self.bundles.iter().map(|signed| u64::from(signed.head.commands)).sum()
    }
}

/// A block: the value decided at one height.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    /// The block header.
    pub header: Header,
    /// The body of each bundle.
    pub bodies: Vec<Body>,
}

impl Block {
    /// Iterates over the head and body of each bundle.
    pub fn bundles(&self) -> impl Iterator<Item = (&SignedBundleHead, &Body)> {
        self.header.bundles.iter().zip(&self.bodies)
    }

    /// Returns whether the bodies match the hashes in the header. A mismatch does not make the block invalid, because
    /// the node that relayed it may have altered the bodies. `is_known` returns whether a bundle was already checked.
    pub fn is_complete(&self, is_known: impl Fn(&SignedBundleHead, &Body) -> bool) -> bool {
        planted!(BodiesUnchecked => return self.header.bundles.len() == self.bodies.len());
        self.header.bundles.len() == self.bodies.len()
            && self.bundles().all(|(signed, body)| is_known(signed, body) || body.hash() == signed.head.body)
    }
}
