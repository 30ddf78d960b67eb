//! The cluster's configuration: members with their keys, settings, and guards. It begins with the genesis, and changes only by a block.

use super::optional_field::extended_format;
use crate::members::{ClusterRow, Facts, NodeRow, NodeState, Rows};
use bytes::Bytes;
use ed25519_dalek::VerifyingKey;
use mareedb_config::Config;
use mareedb_config::bounds::{BFT_VALIDATORS_MAX, BFT_VALIDATORS_MIN};
use mareedb_ipc::wire::lasting::command::{LEVEL, Rules, WATCH_LEVEL};
use mareedb_ipc::wire::{NodeId, encode};
use mareedb_trust::hash::{Hash, sha256};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The level that the first block logs. Each member makes that block by itself, so this never changes: a later level needs a [`Change`].
pub const FIRST_LEVEL: u32 = WATCH_LEVEL;
/// Guards of a cluster.
pub const GUARDS_MAX: usize = 64;
/// Keys of one guard.
pub const GUARD_KEYS_MAX: usize = 16;
/// Bytes of a guard's prefix.
pub const GUARD_PREFIX_BYTES_MAX: usize = 256;

/// An Ed25519 public key.
pub type PublicKey = [u8; 32];

/// What holds for all blocks until one changes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The hash of the genesis, which every signature names.
    pub genesis: Hash,
    /// How often it was changed.
    pub number: u64,
    /// The format level, once it is above [`FIRST_LEVEL`].
    pub raised_level: Option<u32>,
    /// All nodes that ever were members. The validators are those that may vote.
    pub nodes: BTreeMap<NodeId, NodeRow>,
    /// Settings that all must agree on.
    pub settings: Settings,
    /// By prefix, the clients' keys of which one has to sign each write there.
    pub guards: BTreeMap<Bytes, Vec<PublicKey>>,
}

extended_format!(ClusterConfig { genesis, [number, raised_level], nodes, settings, guards });

/// The settings that decide whether a block is valid, and what its commands do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Those of the state machine.
    pub rules: Rules,
    /// Bytes of the largest block: the rings of all nodes carry it in one message.
    pub block_bytes: u64,
    /// `limits.page_items_max`, for ranges in transactions.
    pub page_items: u64,
    /// `cluster.max_clock_offset_ms`.
    pub clock_offset_ms: u64,
}

impl Settings {
    /// Those of a node's file. `message_bytes`: what its rings carry.
    pub fn of(config: &Config, rules: Rules, message_bytes: usize) -> Settings {
        Settings {
            rules,
            block_bytes: message_bytes as u64,
            page_items: config.limits.page_items_max,
            clock_offset_ms: config.cluster.max_clock_offset_ms,
        }
    }

    /// Each of them with its name, for people.
    pub fn named(&self) -> [(&'static str, u64); 8] {
        let rules = &self.rules;
        [
            ("storage.quota_bytes", rules.quota_bytes),
            ("storage.history_ms", rules.history_ms),
            ("limits.idempotency_keys_max", rules.idempotency_keys_max),
            ("limits.idempotency_ttl_ms", rules.idempotency_ttl_ms),
            ("limits.session_ttl_ms", rules.session_ttl_ms),
            ("limits.page_items_max", self.page_items),
            ("cluster.max_clock_offset_ms", self.clock_offset_ms),
            ("the bytes of a block", self.block_bytes),
        ]
    }

    /// The settings of a new cluster: the median of each, which no liar can move beyond what honest nodes ask for. Blocks fit the smallest rings.
    pub fn agreed(all: &[&Settings]) -> Settings {
        let middle = |of: fn(&Settings) -> u64| median(all.iter().map(|settings| of(settings)));
        Settings {
            rules: Rules {
                quota_bytes: middle(|it| it.rules.quota_bytes),
                idempotency_keys_max: middle(|it| it.rules.idempotency_keys_max),
                idempotency_ttl_ms: middle(|it| it.rules.idempotency_ttl_ms),
                session_ttl_ms: middle(|it| it.rules.session_ttl_ms),
                history_ms: middle(|it| it.rules.history_ms),
            },
            block_bytes: all.iter().map(|it| it.block_bytes).min().unwrap_or(0),
            page_items: middle(|it| it.page_items),
            clock_offset_ms: middle(|it| it.clock_offset_ms),
        }
    }
}

/// The value in the middle; 0 of none.
pub(crate) fn median(values: impl Iterator<Item = u64>) -> u64 {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or(0)
}

/// A change of the configuration. It takes the approvals of a quorum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A node joins. It follows the blocks, and does not vote yet.
    Add {
        /// Its name and addresses.
        facts: Facts,
        /// Its key.
        public_key: PublicKey,
        /// The member that leaves when this one begins to vote.
        replaces: Option<NodeId>,
    },
    /// A node that has joined has the data, and becomes a validator.
    Promote(NodeId),
    /// A member leaves.
    Remove(NodeId),
    /// From now on writes under the prefix need the signature of one of the keys. Without keys the guard ends.
    Guard {
        /// The beginning of the keys that it guards.
        prefix: Bytes,
        /// The clients' keys.
        keys: Vec<PublicKey>,
    },
    /// Other settings.
    Settings(Settings),
    /// A higher format level, which finishes an upgrade.
    Raise(u32),
}

/// The key, unless it is no point of the curve or one whose signatures anybody can make (BFT-13).
pub(crate) fn strong_key(bytes: &[u8]) -> Option<VerifyingKey> {
    VerifyingKey::try_from(bytes).ok().filter(|key| !key.is_weak())
}

impl ClusterConfig {
    /// What blocks name it by.
    pub fn hash(&self) -> Hash {
        sha256(&[&encode(self)])
    }

    /// The format level of blocks, log entries and the state.
    pub fn level(&self) -> u32 {
        self.raised_level.unwrap_or(FIRST_LEVEL)
    }

    /// The members: validators, and nodes that join.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + Clone {
        let there = self.nodes.iter().filter(|(_, row)| row.state != NodeState::Removed);
        there.map(|(id, _)| *id)
    }

    /// The members that vote, in the order of their ids.
    pub fn validators(&self) -> impl Iterator<Item = NodeId> + Clone {
        let voting = self.nodes.iter().filter(|(_, row)| row.may_vote());
        voting.map(|(id, _)| *id)
    }

    /// Whether a node votes.
    pub fn is_validator(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(NodeRow::may_vote)
    }

    /// How many validators may lie: less than a third.
    pub fn tolerance(&self) -> usize {
        mareedb_trust::attested::tolerance(self.validators().count())
    }

    /// How many validators decide: more than two thirds. Two quorums share one that is honest.
    pub fn quorum(&self) -> usize {
        self.validators().count() * 2 / 3 + 1
    }

    /// A node's name, for messages.
    pub fn name(&self, node: NodeId) -> String {
        let row = self.nodes.get(&node);
        row.map_or_else(|| node.to_string(), |row| row.facts.name.clone())
    }

    /// The members as the rest of consensusd knows them.
    pub fn rows(&self) -> Rows {
        let cluster = ClusterRow {
            changes: self.number,
            level: self.level(),
            next_level: self.level(),
            next_node: self.next_node(),
            next_group: 0,
            next_replica: 0,
        };
        Rows::new(cluster, self.nodes.clone())
    }

    fn next_node(&self) -> NodeId {
        NodeId(self.nodes.keys().next_back().map_or(0, |last| last.0) + 1)
    }

    /// The configuration after a change.
    ///
    /// # Errors
    /// Why the change is not possible.
    pub fn changed(&self, change: &Change) -> Result<ClusterConfig, String> {
        let mut next = self.clone();
        next.number += 1;
        match change {
            Change::Add { facts, public_key, replaces } => {
                self.check_newcomer(facts, public_key, *replaces)?;
                let row = NodeRow {
                    public_key: Bytes::copy_from_slice(public_key),
                    replaces: *replaces,
                    ..NodeRow::new(facts.clone(), NodeState::Joining)
                };
                next.nodes.insert(self.next_node(), row);
            }
            Change::Promote(node) => {
                let row = next.nodes.get_mut(node).filter(|row| row.state == NodeState::Joining);
                let row = row.ok_or("that node does not join")?;
                row.state = NodeState::Member;
                if let Some(old) = row.replaces.and_then(|old| next.nodes.get_mut(&old)) {
                    old.state = NodeState::Removed;
                }
            }
            Change::Remove(node) => {
                let row = next.nodes.get_mut(node).filter(|row| row.state != NodeState::Removed);
                row.ok_or("that node is no member")?.state = NodeState::Removed;
                if next.validators().count() < BFT_VALIDATORS_MIN {
                    return Err(format!("BFT mode needs {BFT_VALIDATORS_MIN} validators: add another one first"));
                }
            }
            Change::Guard { prefix, keys } if keys.is_empty() => {
                next.guards.remove(prefix).ok_or("there is no such guard")?;
            }
            Change::Guard { prefix, keys } => {
                next.guards.insert(prefix.clone(), keys.clone());
                check_guard(prefix, keys, next.guards.len())?;
            }
            Change::Settings(settings) => next.settings = settings.clone(),
            Change::Raise(level) if (self.level() + 1..=LEVEL).contains(level) => next.raised_level = Some(*level),
            Change::Raise(level) => return Err(format!("level {} cannot be raised to {level}", self.level())),
        }
        Ok(next)
    }

    fn check_newcomer(&self, facts: &Facts, key: &PublicKey, replaces: Option<NodeId>) -> Result<(), String> {
        if strong_key(key).is_none() {
            return Err("its key is not valid".into());
        }
        if self.members().count() >= BFT_VALIDATORS_MAX {
            return Err(format!("BFT mode has {BFT_VALIDATORS_MAX} members at most"));
        }
        if replaces.is_some_and(|old| !self.is_validator(old)) {
            return Err("the node that it is to replace is no validator".into());
        }
        for (id, row) in &self.nodes {
            let name = &row.facts.name;
            if row.public_key == key[..] || row.facts.incarnation == facts.incarnation {
                return Err(format!("it runs on the data directory of {name}: empty that first"));
            }
            let stays = row.state != NodeState::Removed && Some(*id) != replaces;
            if stays && (*name == facts.name || row.facts.addr == facts.addr) {
                return Err(format!(
                    "it has the name or the address of {name}: give it another one, or add it with --replace {name}"
                ));
            }
        }
        Ok(())
    }
}

fn check_guard(prefix: &[u8], keys: &[PublicKey], guards: usize) -> Result<(), String> {
    if guards > GUARDS_MAX || keys.len() > GUARD_KEYS_MAX || prefix.len() > GUARD_PREFIX_BYTES_MAX {
        return Err(format!(
            "there may be {GUARDS_MAX} guards, each with {GUARD_KEYS_MAX} keys and a prefix of {GUARD_PREFIX_BYTES_MAX} bytes"
        ));
    }
    if keys.iter().any(|key| strong_key(key).is_none()) {
        return Err("a key is no valid Ed25519 public key".into());
    }
    Ok(())
}
