//! The tip: all that validators have to remember of the decided blocks, and how a block becomes log entries.
//!
//! A block is one append to the group's log: its commands, then an [`EntryBody::Block`] with the tip after it, then a seal if it asks for one. The
//! term of these entries is the block's height. So apply, sessions, readers and recovery are the same as in Raft mode.

use super::block::{Block, Body, Header};
use super::config::{Change, ClusterConfig, FIRST_LEVEL};
use super::optional_field::extended_format;
use super::vote::{Certificate, Evidence};
use mareedb_ipc::wire::lasting::command::{Cause, Command, MONOTONIC_LEVEL, STAMP_BYTES, Stamp, encode_command};
use mareedb_ipc::wire::lasting::log::{EntryBody, LogEntry};
use mareedb_ipc::wire::{LogPosition, NodeId, Revision, decode, encode};
use mareedb_trust::hash::{Hash, sha256};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The logged time between two blocks is at most so long: a cluster that stands still ends no sessions (ONCE-1).
pub(crate) const ELAPSED_MS_MAX: u64 = 15_000;
/// A proposer that has failed is passed over for so many heights.
const PASSED_OVER_HEIGHTS: u64 = 64;
/// That doubles so often while it fails again and again.
const DOUBLINGS_MAX: u32 = 4;

/// The state of consensus after a block. It follows from the blocks alone, and the next header has its hash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tip {
    /// The height of the last block; 0: this node has joined, and has none yet.
    pub height: u64,
    /// Its id.
    pub block: Hash,
    /// Its wall-clock time.
    pub time_ms: u64,
    /// Its [monotonic time](crate::bft::monotonic_time). That starts at the wall-clock time of the block that raises the level to 4.
    pub monotonic_ms: Option<u64>,
    /// How many entries all blocks have.
    pub entries: u64,
    /// Time that has passed since the last command. The next one logs it.
    pub unlogged_ms: u64,
    /// The [`Header::clock_ms`] of the last block with a seal.
    pub sealed_ms: u64,
    /// The hash of the configuration for the next block.
    pub config: Hash,
    /// The number of each author's last bundle.
    pub numbers: BTreeMap<NodeId, u64>,
    /// Validators whose last proposal has failed.
    pub failures: BTreeMap<NodeId, Failure>,
    /// Members that have signed two votes for one slot.
    pub offences: BTreeMap<NodeId, Offence>,
}

extended_format!(Tip {
    [height, monotonic_ms], block, time_ms, entries, unlogged_ms, sealed_ms, config, numbers, failures, offences
});

/// Why a validator is passed over as a proposer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The last height at which it is.
    pub until: u64,
    /// How often in a row its proposal has failed.
    pub count: u32,
}

/// What is proved against a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offence {
    /// At how many heights.
    pub count: u64,
    /// The proof of the last one.
    pub last: Evidence,
}

/// The content of an [`EntryBody::Block`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockEnd {
    /// The tip after the block.
    pub tip: Tip,
    /// Its header.
    pub header: Header,
    /// The precommits by which this node has decided it.
    pub certificate: Certificate,
}

/// A decided block as the log has it.
pub struct Logged {
    /// The tip after it.
    pub tip: Tip,
    /// The configuration after it, if it changes that.
    pub config: Option<ClusterConfig>,
    /// Its entries.
    pub entries: Vec<LogEntry>,
}

fn lead(config: &ClusterConfig) -> Command {
    Command::Lead { node: NodeId(0), cause: Cause::NoLeader, rules: config.settings.rules.clone() }
}

/// The first block, which every member makes from the genesis: it begins the chain, and logs the settings.
pub fn first_block(config: &ClusterConfig, time_ms: u64) -> Logged {
    let header = Header { height: 1, parent: config.genesis, time_ms, ..Header::default() };
    let tip = Tip { height: 1, block: header.id(), time_ms, config: config.hash(), ..Tip::default() };
    let commands = [Command::Raise { level: FIRST_LEVEL }, lead(config)].map(|it| encode_command(&it));
    let (tip, entries) = entries(tip, commands.into_iter(), header, Certificate::default());
    Logged { tip, config: None, entries }
}

/// The entries of a block, and `tip` with them counted.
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
        EntryBody::Normal(Stamp { revision, elapsed_ms }.on(command))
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

/// The blocks among entries that begin with one. The last one may lack entries, and is left out then.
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

/// The end of the last block among these entries.
pub fn block_end(entries: &[LogEntry]) -> Option<BlockEnd> {
    entries.iter().rev().find_map(|entry| match &entry.body {
        EntryBody::Block(end) => decode(end).ok(),
        _ => None,
    })
}

impl Tip {
    /// What the next header names as its parent.
    pub fn hash(&self) -> Hash {
        sha256(&[&encode(self)])
    }

    /// The [`Header::clock_ms`] of the last block.
    pub fn clock_ms(&self) -> u64 {
        self.monotonic_ms.unwrap_or(self.time_ms)
    }

    /// The last entry of the last block.
    pub fn last(&self) -> Option<LogPosition> {
        let index = self.entries.checked_sub(1)?;
        Some(LogPosition { term: self.height, index })
    }

    /// The number of an author's last bundle.
    pub fn number_of(&self, author: NodeId) -> u64 {
        self.numbers.get(&author).copied().unwrap_or(0)
    }

    /// Whether a validator is passed over as a proposer of the next height.
    pub fn is_passed_over(&self, node: NodeId) -> bool {
        self.failures.get(&node).is_some_and(|failure| failure.until > self.height)
    }

    /// Whether evidence is of a later height than all against its validator so far.
    pub fn lacks(&self, evidence: &Evidence) -> bool {
        let (slot, known) = (evidence.slot(), self.offences.get(&evidence.slot().validator));
        slot.height <= self.height && known.is_none_or(|known| known.last.slot().height < slot.height)
    }

    /// The proposers of the next height's rounds, which begin again after the last one. They take turns by height; those that are passed over
    /// come last, or a dead node would cost a round every seventh height.
    pub fn proposers(&self, config: &ClusterConfig) -> Vec<NodeId> {
        let (passed, mut order): (Vec<NodeId>, Vec<NodeId>) =
            config.validators().partition(|node| self.is_passed_over(*node));
        let turn = self.height.checked_rem(order.len() as u64).unwrap_or(0);
        order.rotate_left(usize::try_from(turn).expect("less than a length"));
        order.extend(passed);
        order
    }

    /// Turns the next block into entries.
    ///
    /// # Panics
    /// The block's change is not possible: then more validators have lied than may.
    pub fn log(&self, config: &ClusterConfig, block: Block, certificate: Certificate) -> Logged {
        let Block { header, bodies } = block;
        let change = header.change.as_ref().map(|approved| &approved.change);
        let changed = change.map(|change| config.changed(change).expect("a decided change is possible"));
        let mut tip = self.clone();
        tip.note_failures(config, header.round);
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
        Logged { tip, config: changed, entries }
    }

    /// Passes over the proposers before the one of this round, but never more than may lie.
    fn note_failures(&mut self, config: &ClusterConfig, round: u32) {
        let (proposers, round) = (self.proposers(config), round as usize);
        for failed in proposers.iter().take(round) {
            let failure = self.failures.entry(*failed).or_default();
            failure.until = self.height + 1 + (PASSED_OVER_HEIGHTS << failure.count.min(DOUBLINGS_MAX));
            failure.count = failure.count.saturating_add(1);
        }
        self.failures.remove(&proposers[round % proposers.len()]);
        let has_just_failed = |node: &NodeId| proposers.iter().take(round).any(|it| it == node);
        let mut passed: Vec<_> = self.failures.iter_mut().collect();
        passed.sort_by_key(|(node, failure)| std::cmp::Reverse((has_just_failed(node), failure.until)));
        for (_, failure) in passed.into_iter().skip(config.tolerance()) {
            failure.until = 0;
        }
    }
}
