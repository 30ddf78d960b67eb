//! Blocks, and the bundles of commands in them (docs/formats/bft.md).

use super::config::{Change, ClusterConfig};
use super::keys::{Keys, Purpose, Signature};
use super::optional_field::extended_format;
use super::vote::{Evidence, Signatures};
use bytes::Bytes;
use mareedb_ipc::wire::{NodeId, encode};
use mareedb_trust::hash::{Hash, sha256};
use serde::{Deserialize, Serialize};

/// Commands of a block.
pub const COMMANDS_MAX: usize = 4096;
/// Commands of a bundle.
pub const BUNDLE_COMMANDS_MAX: usize = 1024;
/// Bundles of a block.
pub const BUNDLES_MAX: usize = 64;
/// What a command takes beside its own bytes, in a body or as a log entry.
pub const COMMAND_EXTRA_BYTES: usize = 40;
/// The same for a bundle: its head, in the header.
pub const BUNDLE_EXTRA_BYTES: usize = 160;
/// The same for a block: the rest of its header, and the entries that follow from that.
const BLOCK_EXTRA_BYTES: usize = 2048;
/// What each member adds to that: its precommit, its approval, and its part of the tip.
const MEMBER_EXTRA_BYTES: usize = 480;

/// Bytes that the bundles of a block may have, by [`BundleHead::bytes`]. With them it is one message on each ring, and one append.
pub fn room(config: &ClusterConfig) -> usize {
    let all = usize::try_from(config.settings.block_bytes).unwrap_or(usize::MAX);
    all.saturating_sub(BLOCK_EXTRA_BYTES + MEMBER_EXTRA_BYTES * config.members().count())
}

/// The time that waits allow for so many bytes to cross a slow link, of 4 Mbit/s.
pub fn transfer_ms(bytes: usize) -> u64 {
    bytes as u64 / 500
}

/// Encoded commands, each after its length as four bytes, little-endian.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Body(#[serde(with = "mareedb_ipc::wire::large")] pub Bytes);

impl Body {
    /// The body with these commands.
    pub fn of<'a>(commands: impl Iterator<Item = &'a [u8]> + Clone) -> Body {
        let mut body = Vec::with_capacity(commands.clone().map(|command| 4 + command.len()).sum());
        for command in commands {
            let bytes = u32::try_from(command.len()).expect("a command fits a ring");
            body.extend_from_slice(&bytes.to_le_bytes());
            body.extend_from_slice(command);
        }
        Body(body.into())
    }

    /// Its commands. `None` stands for a rest that is no command, and ends them.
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

    /// Its SHA-256 hash.
    pub fn hash(&self) -> Hash {
        sha256(&[&self.0])
    }
}

/// What a node signs of the commands that its own gateway has taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundleHead {
    /// That node.
    pub author: NodeId,
    /// BFT-12: a bundle is valid only if this is larger than in all of its author's bundles in earlier blocks.
    pub number: u64,
    /// The earliest time of a block that may have it, in milliseconds since 1970.
    pub from_ms: u64,
    /// The latest one. So a command that its client has given up takes effect soon, or never (ONCE-2).
    pub until_ms: u64,
    /// How many commands it has.
    pub commands: u32,
    /// The hash of its body.
    pub body: Hash,
}

impl BundleHead {
    /// What the bundle takes of a block's [`room`].
    pub fn bytes(&self, body: &Body) -> usize {
        body.0.len() + BUNDLE_EXTRA_BYTES + COMMAND_EXTRA_BYTES * self.commands as usize
    }

    /// Signs it with this node's key.
    pub fn signed(self, keys: &Keys) -> SignedBundleHead {
        SignedBundleHead { head: self, signature: keys.sign(Purpose::Bundle, &self) }
    }
}

/// A bundle's head with its author's signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedBundleHead {
    /// What is signed.
    pub head: BundleHead,
    /// The signature.
    pub signature: Signature,
}

/// Commands of one author, on their way to a block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bundle {
    /// What its author has signed.
    pub signed: SignedBundleHead,
    /// The commands.
    pub body: Body,
}

/// A change of the configuration that a quorum has approved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Approved {
    /// The change.
    pub change: Change,
    /// Signatures of the configuration's number and the change.
    pub approvals: Signatures,
}

/// All of a block but its commands, which the heads of its bundles name by their hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// Its number. The genesis is block 1.
    pub height: u64,
    /// The round in which it was first proposed. The proposers of earlier rounds have failed.
    pub round: u32,
    /// The hash of the tip that it follows.
    pub parent: Hash,
    /// Its wall-clock time, in milliseconds since 1970. Revisions follow from it.
    pub time_ms: u64,
    /// Its [monotonic time](crate::bft::monotonic_time), from level 4 on.
    pub monotonic_ms: Option<u64>,
    /// Its bundles, in the order in which they are applied.
    pub bundles: Vec<SignedBundleHead>,
    /// Whether TamperLock seals the state after it.
    pub seals: bool,
    /// A proof that a validator has lied.
    pub evidence: Option<Box<Evidence>>,
    /// A change that holds from the next block on.
    pub change: Option<Box<Approved>>,
}

extended_format!(Header { [height, monotonic_ms], round, parent, time_ms, bundles, seals, evidence, change });

impl Header {
    /// The time by which durations are measured: the monotonic one, or the wall-clock time below level 4.
    pub fn clock_ms(&self) -> u64 {
        self.monotonic_ms.unwrap_or(self.time_ms)
    }

    /// The id of the block, which validators vote for.
    pub fn id(&self) -> Hash {
        sha256(&[b"maree-db/bft/block\n", &encode(self)])
    }

    /// How many commands the block has.
    pub fn commands(&self) -> u64 {
        self.bundles.iter().map(|signed| u64::from(signed.head.commands)).sum()
    }
}

/// What one height decides.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    /// Its header.
    pub header: Header,
    /// The body of each bundle.
    pub bodies: Vec<Body>,
}

impl Block {
    /// Its bundles.
    pub fn bundles(&self) -> impl Iterator<Item = (&SignedBundleHead, &Body)> {
        self.header.bundles.iter().zip(&self.bodies)
    }

    /// Whether the bodies are those that the header names. If not, that says nothing of the block: whoever has passed it on may have changed
    /// them. `is_known`: the bundle was checked before.
    pub fn is_whole(&self, is_known: impl Fn(&SignedBundleHead, &Body) -> bool) -> bool {
        let mut bundles = self.bundles();
        self.header.bundles.len() == self.bodies.len()
            && bundles.all(|(signed, body)| is_known(signed, body) || body.hash() == signed.head.body)
    }
}
