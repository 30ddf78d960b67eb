//! The tip, which summarizes the decided blocks, and the conversion between blocks and log entries.
//!
//! A block is one append to the group's log: its commands, then an [`EntryBody::Block`] with the new tip, then a seal
//! if the block requests one. The term of these entries is the block height. Applying, sessions, readers and recovery
//! therefore work as in Raft mode.

use super::block::{Block, Body, Header};
use super::config::{Change, ClusterConfig, FIRST_LEVEL};
use super::optional_field::extended_format;
use super::vote::{Certificate, Evidence};
use mareedb_ipc::wire::stable::command::{Cause, Command, MONOTONIC_LEVEL, STAMP_BYTES, Stamp, encode_command};
use mareedb_ipc::wire::stable::log::{EntryBody, LogEntry};
use mareedb_ipc::wire::{LogPosition, NodeId, Revision, decode, encode};
use mareedb_trust::hash::{Hash, sha256};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum logged time between two blocks, so that a halt of the cluster does not expire sessions (ONCE-1).
pub(crate) const ELAPSED_MS_MAX: u64 = 15_000;
/// Number of heights for which a failed proposer is skipped.
const SKIPPED_HEIGHTS: u64 = 64;
/// Maximum number of times that [`SKIPPED_HEIGHTS`] is doubled for consecutive failures.
const DOUBLINGS_MAX: u32 = 4;

/// The consensus state after a block. It is derived only from the blocks, and the next header contains its hash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tip {
    /// The height of the last block, or 0 on a joining node that has no blocks yet.
    pub height: u64,
    /// The id of the last block.
    pub block: Hash,
    /// The wall-clock time of the last block.
    pub time_ms: u64,
    /// The [monotonic time](crate::bft::monotonic_time) of the last block. It starts at the wall-clock time of the
    /// block that raises the format level to 4.
    pub monotonic_ms: Option<u64>,
    /// The total number of log entries in all blocks.
    pub entries: u64,
    /// The time elapsed since the last command, which the next command logs.
    pub unlogged_ms: u64,
    /// The [`Header::clock_ms`] of the last block with a seal.
    pub sealed_ms: u64,
    /// The hash of the configuration for the next block.
    pub config: Hash,
    /// The number of each author's last bundle.
    pub numbers: BTreeMap<NodeId, u64>,
    /// Validators whose last proposal has failed.
    pub failures: BTreeMap<NodeId, Failure>,
    /// Members that have equivocated, that is, signed two different votes for one slot.
    pub offences: BTreeMap<NodeId, Offence>,
}

extended_format!(Tip {
    [height, monotonic_ms], block, time_ms, entries, unlogged_ms, sealed_ms, config, numbers, failures, offences
});

/// The penalty of a validator that has failed as a proposer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The last height at which the validator is skipped.
    pub until: u64,
    /// The number of consecutive failed proposals.
    pub count: u32,
}

/// The proven equivocations of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offence {
    /// The number of heights with evidence.
    pub count: u64,
    /// The most recent evidence.
    pub last: Evidence,
}

/// The content of an [`EntryBody::Block`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockEnd {
    /// The tip after the block.
    pub tip: Tip,
    /// The block header.
    pub header: Header,
    /// The commit certificate with which this node decided the block.
    pub certificate: Certificate,
}

/// A decided block, converted to log entries.
pub struct LoggedBlock {
    /// The tip after the block.
    pub tip: Tip,
    /// The new configuration, if the block changes it.
    pub config: Option<ClusterConfig>,
    /// The log entries of the block.
    pub entries: Vec<LogEntry>,
}

fn lead(config: &ClusterConfig) -> Command {
    Command::Lead { node: NodeId(0), cause: Cause::NoLeader, rules: config.settings.rules.clone() }
}

/// Builds the first block, which every member derives from the genesis. It starts the chain and logs the settings.
pub fn first_block(config: &ClusterConfig, time_ms: u64) -> LoggedBlock {
    let header = Header { height: 1, parent: config.genesis, time_ms, ..Header::default() };
    let tip = Tip { height: 1, block: header.id(), time_ms, config: config.hash(), ..Tip::default() };
    let commands = [Command::Raise { level: FIRST_LEVEL }, lead(config)].map(|it| encode_command(&it));
    let (tip, entries) = entries(tip, commands.into_iter(), header, Certificate::default());
    LoggedBlock { tip, config: None, entries }
}

/// Returns `tip` advanced past a block's log entries, and those entries.
fn entries(
    mut tip: Tip,
    commands: impl Iterator<Item = bytes::Bytes>,
    header: Header,
    certificate: Certificate,
) -> (Tip, Vec<LogEntry>) {
    let (first, term) = (tip.entries, header.height);
    let revision = Revision::from_unix_ms(header.time_ms);
    let mut stamped = |command: &[u8]| {
        let elapsed_ms = u32::try_from(std::mem::take(&mut tip.unlogged_ms)).unwrap_or(u32::MAX);
        EntryBody::Normal(Stamp { revision, elapsed_ms }.prepend_to(command))
    };
    let mut bodies: Vec<EntryBody> = commands.map(|command| stamped(&command)).collect();
    let seal = header.seals.then(|| stamped(&encode_command(&Command::Seal)));
    tip.entries += bodies.len() as u64 + 1 + u64::from(header.seals);
    let end = BlockEnd { tip, header, certificate };
    bodies.push(EntryBody::Block(encode(&end).into()));
    bodies.extend(seal);
    let entry = |(body, index)| LogEntry { position: LogPosition { term, index }, body };
    (end.tip, bodies.into_iter().zip(first..).map(entry).collect())
}

/// Reconstructs blocks from log entries that start at a block boundary. An incomplete last block is omitted.
pub fn blocks_of(entries: &[LogEntry]) -> Vec<(Block, Certificate)> {
    let block = |entries: &[LogEntry]| {
        let end = block_end(entries)?;
        let commands = entries.iter().map_while(|entry| match &entry.body {
            EntryBody::Normal(payload) => payload.get(STAMP_BYTES..),
            _ => None,
        });
        let (commands, mut bodies) = (commands.collect::<Vec<_>>(), Vec::new());
        let mut rest = &commands[..];
        for signed in &end.header.bundles {
            let own = rest.split_off(..signed.head.commands as usize)?;
            bodies.push(Body::of(own.iter().copied()));
        }
        Some((Block { header: end.header, bodies }, end.certificate))
    };
    let heights = entries.chunk_by(|one, next| one.position.term == next.position.term);
    heights.map_while(block).collect()
}

/// Returns the last [`BlockEnd`] in `entries`.
pub fn block_end(entries: &[LogEntry]) -> Option<BlockEnd> {
    entries.iter().rev().find_map(|entry| match &entry.body {
        EntryBody::Block(end) => decode(end).ok(),
        _ => None,
    })
}

impl Tip {
    /// Returns the hash that the next header uses as its parent.
    pub fn hash(&self) -> Hash {
        sha256(&[&encode(self)])
    }

    /// Returns the [`Header::clock_ms`] of the last block.
    pub fn clock_ms(&self) -> u64 {
        self.monotonic_ms.unwrap_or(self.time_ms)
    }

    /// Returns the position of the last block's last entry.
    pub fn last(&self) -> Option<LogPosition> {
        let index = self.entries.checked_sub(1)?;
        Some(LogPosition { term: self.height, index })
    }

    /// Returns the number of the last decided bundle from `author`.
    pub fn last_bundle_number(&self, author: NodeId) -> u64 {
        self.numbers.get(&author).copied().unwrap_or(0)
    }

    /// Returns whether `node` is skipped as a proposer at the next height.
    pub fn is_skipped(&self, node: NodeId) -> bool {
        self.failures.get(&node).is_some_and(|failure| failure.until > self.height)
    }

    /// Returns whether `evidence` is for a decided height that is later than all recorded evidence against its
    /// validator.
    pub fn is_new_evidence(&self, evidence: &Evidence) -> bool {
        let (slot, known) = (evidence.slot(), self.offences.get(&evidence.slot().validator));
        slot.height <= self.height && known.is_none_or(|known| known.last.slot().height < slot.height)
    }

    /// Returns the proposer order for the next height, through which its rounds cycle. The order rotates with the
    /// height. Skipped validators come last, because a dead node would otherwise cost a round in every rotation.
    pub fn proposers(&self, config: &ClusterConfig) -> Vec<NodeId> {
        let (skipped, mut order): (Vec<NodeId>, Vec<NodeId>) =
            config.validators().partition(|node| self.is_skipped(*node));
        let turn = self.height.checked_rem(order.len() as u64).unwrap_or(0);
        order.rotate_left(usize::try_from(turn).expect("the remainder of a length fits in usize"));
        order.extend(skipped);
        order
    }

    /// Converts the next block to log entries.
    ///
    /// # Panics
    /// Panics if the block has an invalid configuration change, which implies more than f Byzantine validators.
    pub fn log(&self, config: &ClusterConfig, block: Block, certificate: Certificate) -> LoggedBlock {
        let Block { header, bodies } = block;
        let change = header.change.as_ref().map(|approved| &approved.change);
        let changed = change.map(|change| config.with_change(change).expect("a decided change is valid"));
        let mut tip = self.clone();
        tip.record_failures(config, header.round);
        tip.unlogged_ms += header.clock_ms().saturating_sub(self.clock_ms()).min(ELAPSED_MS_MAX);
        let level = changed.as_ref().unwrap_or(config).level();
        tip.monotonic_ms = (level >= MONOTONIC_LEVEL).then(|| header.clock_ms());
        (tip.height, tip.block, tip.time_ms) = (header.height, header.id(), header.time_ms);
        if header.seals {
            tip.sealed_ms = header.clock_ms();
        }
        let heads = header.bundles.iter().map(|signed| signed.head);
        tip.numbers.extend(heads.map(|head| (head.author, head.number)));
        if let Some(evidence) = &header.evidence {
            let node = evidence.slot().validator;
            let count = tip.offences.get(&node).map_or(0, |known| known.count) + 1;
            tip.offences.insert(node, Offence { count, last: (**evidence).clone() });
        }
        if let Some(next) = &changed {
            tip.config = next.hash();
            tip.numbers.retain(|node, _| next.is_validator(*node));
            tip.failures.retain(|node, _| next.is_validator(*node));
            tip.offences.retain(|node, _| next.is_validator(*node));
        }
        let for_state = match change {
            Some(Change::Settings(_)) => changed.as_ref().map(lead),
            Some(Change::Raise(_)) => Some(Command::Raise { level }),
            _ => None,
        };
        let commands = bodies.iter().flat_map(Body::commands).flatten();
        let commands = commands.chain(for_state.as_ref().map(encode_command));
        let (tip, entries) = entries(tip, commands, header, certificate);
        LoggedBlock { tip, config: changed, entries }
    }

    /// Marks the proposers of the rounds before `round` as failed. At most f validators are skipped at a time.
    fn record_failures(&mut self, config: &ClusterConfig, round: u32) {
        let (proposers, round) = (self.proposers(config), round as usize);
        for failed in proposers.iter().take(round) {
            let failure = self.failures.entry(*failed).or_default();
            failure.until = self.height + 1 + (SKIPPED_HEIGHTS << failure.count.min(DOUBLINGS_MAX));
            failure.count = failure.count.saturating_add(1);
        }
        self.failures.remove(&proposers[round % proposers.len()]);
        let has_just_failed = |node: &NodeId| proposers.iter().take(round).any(|it| it == node);
        let mut skipped: Vec<_> = self.failures.iter_mut().collect();
        skipped.sort_by_key(|(node, failure)| std::cmp::Reverse((has_just_failed(node), failure.until)));
        for (_, failure) in skipped.into_iter().skip(config.tolerance()) {
            failure.until = 0;
        }
    }
}
