//! The cluster configuration: members and their keys, settings, and guards. The genesis defines it, and only a block
//! can change it.

use super::optional_field::extended_format;
use crate::members::{ClusterRecord, MemberRecord, Metadata, NodeInfo, NodeState};
use bytes::Bytes;
use ed25519_dalek::VerifyingKey;
use mareedb_config::Config;
use mareedb_config::bounds::{BFT_VALIDATORS_MAX, BFT_VALIDATORS_MIN};
use mareedb_ipc::wire::stable::command::{LEVEL, Rules, WATCH_LEVEL};
use mareedb_ipc::wire::{NodeId, encode};
use mareedb_planted::planted;
use mareedb_trust::hash::{Hash, sha256};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The format level that the first block sets. Each member builds that block independently, so this value must never
/// change. Higher levels need a [`Change`].
pub const FIRST_LEVEL: u32 = WATCH_LEVEL;
/// Maximum number of guards in a cluster.
pub const GUARDS_MAX: usize = 64;
/// Maximum number of public keys in a guard.
pub const GUARD_KEYS_MAX: usize = 16;
/// Maximum length of a guard's prefix.
pub const GUARD_PREFIX_BYTES_MAX: usize = 256;

/// An Ed25519 public key.
pub type PublicKey = [u8; 32];

/// The configuration that applies to all blocks until one of them changes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The hash of the genesis, which every signature covers.
    pub genesis: Hash,
    /// The number of changes since the genesis.
    pub number: u64,
    /// The format level, once it is above [`FIRST_LEVEL`].
    pub raised_level: Option<u32>,
    /// All current and former members. Those that may vote form the validator set.
    pub nodes: BTreeMap<NodeId, MemberRecord>,
    /// The settings on which all nodes must agree.
    pub settings: Settings,
    /// The client keys for each guarded prefix. One of them must sign every write under that prefix.
    pub guards: BTreeMap<Bytes, Vec<PublicKey>>,
}

extended_format!(ClusterConfig { genesis, [number, raised_level], nodes, settings, guards });

/// The settings that decide whether a block is valid, and what its commands do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The settings of the state machine.
    pub rules: Rules,
    /// The maximum block size, which must fit in one message on the rings of all nodes.
    pub block_bytes: u64,
    /// `limits.page_items_max`, for ranges in transactions.
    pub page_items: u64,
    /// `cluster.max_clock_offset_ms`.
    pub clock_offset_ms: u64,
}

impl Settings {
    /// Returns the settings from a node's configuration file. `message_bytes` is the largest message that its rings can
    /// carry.
    pub fn of(config: &Config, rules: Rules, message_bytes: usize) -> Settings {
        Settings {
            rules,
            block_bytes: message_bytes as u64,
            page_items: config.limits.page_items_max,
            clock_offset_ms: config.cluster.max_clock_offset_ms,
        }
    }

    /// Returns each setting with its display name.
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
            ("the maximum block size", self.block_bytes),
        ]
    }

    /// Returns the settings of a new cluster. Each is the median, which Byzantine nodes cannot move outside the range
    /// of the honest values. The block size is the minimum, so that blocks fit the smallest rings.
    pub fn agreed(all: &[&Settings]) -> Settings {
        let median_of = |of: fn(&Settings) -> u64| median(all.iter().map(|settings| of(settings)));
        Settings {
            rules: Rules {
                quota_bytes: median_of(|it| it.rules.quota_bytes),
                idempotency_keys_max: median_of(|it| it.rules.idempotency_keys_max),
                idempotency_ttl_ms: median_of(|it| it.rules.idempotency_ttl_ms),
                session_ttl_ms: median_of(|it| it.rules.session_ttl_ms),
                history_ms: median_of(|it| it.rules.history_ms),
            },
            block_bytes: all.iter().map(|it| it.block_bytes).min().unwrap_or(0),
            page_items: median_of(|it| it.page_items),
            clock_offset_ms: median_of(|it| it.clock_offset_ms),
        }
    }
}

/// Returns the median, or 0 if there are no values.
pub(crate) fn median(values: impl Iterator<Item = u64>) -> u64 {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or(0)
}

/// A configuration change. It requires the approval of a quorum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Adds a node, which follows the blocks but does not vote yet.
    Add {
        /// The node's name and addresses.
        facts: NodeInfo,
        /// The node's public key.
        public_key: PublicKey,
        /// The member to remove when the new node is promoted.
        replaces: Option<NodeId>,
    },
    /// Promotes a joining node that has caught up to validator.
    Promote(NodeId),
    /// Removes a member.
    Remove(NodeId),
    /// Requires writes under `prefix` to be signed by one of `keys`. An empty list removes the guard.
    Guard {
        /// The key prefix to guard.
        prefix: Bytes,
        /// The public keys of the authorized clients.
        keys: Vec<PublicKey>,
    },
    /// Replaces the settings.
    Settings(Settings),
    /// Raises the format level, which finishes an upgrade.
    Raise(u32),
}

/// Parses a public key. Returns `None` if it is not a curve point, or is a weak key whose signatures can be forged
/// (BFT-13).
pub(crate) fn strong_key(bytes: &[u8]) -> Option<VerifyingKey> {
    planted!(WeakKey => return VerifyingKey::try_from(bytes).ok());
    VerifyingKey::try_from(bytes).ok().filter(|key| !key.is_weak())
}

impl ClusterConfig {
    /// Returns the hash by which blocks refer to this configuration.
    pub fn hash(&self) -> Hash {
        sha256(&[&encode(self)])
    }

    /// Returns the format level of blocks, log entries and the state.
    pub fn level(&self) -> u32 {
        self.raised_level.unwrap_or(FIRST_LEVEL)
    }

    /// Returns the members: validators and joining nodes.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + Clone {
        let current = self.nodes.iter().filter(|(_, record)| record.state != NodeState::Removed);
        current.map(|(id, _)| *id)
    }

    /// Returns the validator set, ordered by id.
    pub fn validators(&self) -> impl Iterator<Item = NodeId> + Clone {
        let voting = self.nodes.iter().filter(|(_, record)| record.may_vote());
        voting.map(|(id, _)| *id)
    }

    /// Returns whether `node` is in the validator set.
    pub fn is_validator(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(MemberRecord::may_vote)
    }

    /// Returns f, the number of Byzantine validators tolerated: less than a third.
    pub fn tolerance(&self) -> usize {
        mareedb_trust::attested::tolerance(self.validators().count())
    }

    /// Returns the quorum size: more than two thirds of the validators. Any two quorums share an honest validator.
    pub fn quorum(&self) -> usize {
        self.validators().count() * 2 / 3 + 1
    }

    /// Returns a node's name for use in messages.
    pub fn name(&self, node: NodeId) -> String {
        let record = self.nodes.get(&node);
        record.map_or_else(|| node.to_string(), |record| record.info.name.clone())
    }

    /// Returns the membership as the metadata records that the rest of consensusd uses.
    pub fn rows(&self) -> Metadata {
        let cluster = ClusterRecord {
            changes: self.number,
            level: self.level(),
            next_level: self.level(),
            next_node: self.next_node(),
            next_group: 0,
            next_replica: 0,
        };
        Metadata::new(cluster, self.nodes.clone())
    }

    fn next_node(&self) -> NodeId {
        NodeId(self.nodes.keys().next_back().map_or(0, |last| last.0) + 1)
    }

    /// Returns the configuration that results from `change`.
    ///
    /// # Errors
    /// Returns the reason why the change is invalid.
    pub fn with_change(&self, change: &Change) -> Result<ClusterConfig, String> {
        let mut next = self.clone();
        next.number += 1;
        match change {
            Change::Add { facts, public_key, replaces } => {
                self.check_new_node(facts, public_key, *replaces)?;
                let record = MemberRecord {
                    public_key: Bytes::copy_from_slice(public_key),
                    replaces: *replaces,
                    ..MemberRecord::new(facts.clone(), NodeState::Joining)
                };
                next.nodes.insert(self.next_node(), record);
            }
            Change::Promote(node) => {
                let record = next.nodes.get_mut(node).filter(|record| record.state == NodeState::Joining);
                let record = record.ok_or("that node is not joining the cluster")?;
                record.state = NodeState::Member;
                if let Some(old) = record.replaces.and_then(|old| next.nodes.get_mut(&old)) {
                    old.state = NodeState::Removed;
                }
            }
            Change::Remove(node) => {
                let record = next.nodes.get_mut(node).filter(|record| record.state != NodeState::Removed);
                record.ok_or("that node is not a member")?.state = NodeState::Removed;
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
            Change::Raise(level) => return Err(format!("format level {} cannot be raised to {level}", self.level())),
        }
        Ok(next)
    }

    fn check_new_node(&self, facts: &NodeInfo, key: &PublicKey, replaces: Option<NodeId>) -> Result<(), String> {
        if strong_key(key).is_none() {
            return Err("the new node's public key is invalid".into());
        }
        if self.members().count() >= BFT_VALIDATORS_MAX {
            return Err(format!("BFT mode supports at most {BFT_VALIDATORS_MAX} members"));
        }
        if replaces.is_some_and(|old| !self.is_validator(old)) {
            return Err("the node to replace is not a validator".into());
        }
        for (id, record) in &self.nodes {
            let name = &record.info.name;
            if record.public_key == key[..] || record.info.incarnation == facts.incarnation {
                return Err(format!(
                    "the new node uses the data directory of {name}: start it with an empty data directory"
                ));
            }
            let stays = record.state != NodeState::Removed && Some(*id) != replaces;
            if stays && (*name == facts.name || record.info.addr == facts.addr) {
                return Err(format!(
                    "the new node has the same name or address as {name}: change it, or add the node with --replace \
                     {name}"
                ));
            }
        }
        Ok(())
    }
}

fn check_guard(prefix: &[u8], keys: &[PublicKey], guards: usize) -> Result<(), String> {
    if guards > GUARDS_MAX || keys.len() > GUARD_KEYS_MAX || prefix.len() > GUARD_PREFIX_BYTES_MAX {
        return Err(format!(
            "a cluster can have at most {GUARDS_MAX} guards, each with up to {GUARD_KEYS_MAX} keys and a prefix of \
             up to {GUARD_PREFIX_BYTES_MAX} bytes"
        ));
    }
    if keys.iter().any(|key| strong_key(key).is_none()) {
        return Err("one of the keys is not a valid Ed25519 public key".into());
    }
    Ok(())
}
