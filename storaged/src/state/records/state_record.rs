//! The state record, which holds everything about a replica that has no pair of its own.

use super::holds::Holds;
use super::{LeaseMarks, NEVER};
use crate::state::chain::Chain;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::legacy::Legacy;
use crate::state::tree::Pin;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::Rules;
use mareedb_ipc::wire::stable::log::{KeyRange, SnapshotMeta};
use mareedb_ipc::wire::stable::partition::SplitRejection;
use mareedb_ipc::wire::{GroupId, NodeId, Revision};
use mareedb_planted::planted;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A prefix whose history is retained longer than that of other keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct Retained {
    pub(in crate::state) prefix: Bytes,
    pub(in crate::state) history_ms: u64,
    /// The revision at which retention started, which also identifies the prefix.
    pub(in crate::state) id: Revision,
    /// The oldest readable revision under this prefix. See [`StateRecord::oldest`].
    pub(in crate::state) oldest: Revision,
    pub(in crate::state) marks: Vec<(u64, Revision)>,
}

/// The progress of the most recent restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct Restore {
    pub(in crate::state) backup: u128,
    /// The number of records restored so far.
    pub(in crate::state) records: u64,
    pub(in crate::state) is_complete: bool,
}

/// The state record fields added by format level 3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct Extension {
    /// Changes are recorded for the revisions after this one.
    pub(in crate::state) changes_since: Revision,
    /// Whether a key may ever have been written, other than by an abandoned restore.
    pub(in crate::state) is_written: bool,
    /// The expiry clock: logged time, excluding periods in which the group was stalled.
    pub(in crate::state) clock_ms: u64,
    /// The number of `x` pairs.
    pub(in crate::state) due_pairs: u64,
    /// A lower bound on the times of all `x` pairs.
    pub(in crate::state) due_ms: u64,
    pub(in crate::state) leases: u64,
    /// The retained prefixes, ordered by id. None is a prefix of another.
    pub(in crate::state) retained: Vec<Retained>,
    pub(in crate::state) restore: Option<Restore>,
}

impl Extension {
    pub(in crate::state) fn is_restoring(&self) -> bool {
        self.restore.is_some_and(|restore| !restore.is_complete)
    }
}

/// The state record fields added by format level 4.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct Partitioning {
    /// The key range, or `None` if the group has never taken part in a split and still has its initial range.
    pub(in crate::state) range: Option<KeyRange>,
    /// The child of the last split decision, and the reason if that split was rejected.
    pub(in crate::state) last_split: Option<(GroupId, Option<SplitRejection>)>,
    pub(in crate::state) splitting: Option<Splitting>,
    /// The key at which the sweep resumes. Keys outside the range may remain from here on.
    pub(in crate::state) sweep_from: Option<Bytes>,
    /// Whether any key may have an `on_expiry` put that targets another key.
    pub(in crate::state) has_on_expiry: bool,
    /// The revision at which format level 4 was reached.
    pub(in crate::state) since: Revision,
    /// Whether the group has records that a restore has to remove first, because it replaces them or because they come
    /// from an abandoned restore.
    pub(in crate::state) has_abandoned_restore: bool,
    /// Empty below format level 5. It is encoded after the other fields, unless it is empty.
    #[serde(skip)]
    pub(in crate::state) lease_marks: LeaseMarks,
    /// The revision of the first partition that the retained prefixes reflect. It is 0 below format level 5, and is
    /// encoded after the lease marks, unless it is 0.
    #[serde(skip)]
    pub(in crate::state) retained_as_of: Revision,
}

impl Partitioning {
    /// Returns the range outside which the history is no longer needed, if there is one.
    pub(in crate::state) fn history_range(&self) -> Option<&KeyRange> {
        planted!(ForeignHistoryKept => return None);
        planted!(HistoryDroppedInSplit => return self.range.as_ref());
        // PART-12: until the split has ended, the child may still be cloned from this tree or from its snapshot.
        self.range.as_ref().filter(|_| self.splitting.is_none())
    }
}

/// The state record fields of the etcd API's group, whose revisions count changes instead of following the time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct EtcdState {
    /// The hybrid logical time of the last command, which dates elections and seals.
    pub(in crate::state) hybrid: Revision,
    /// The revision of the last compaction. Its keys and its events remain readable.
    pub(in crate::state) compacted: Option<Revision>,
    /// The expiry clock at the end of the last outage or election, from format level 5 on.
    #[serde(skip)]
    pub(in crate::state) resumed_ms: u64,
    /// The keys that the updates of an unfinished import have left, from format level 5 on.
    #[serde(skip)]
    pub(in crate::state) imported: ImportedKeys,
}

/// The number of keys of an import, and the wrapping sum of their checksums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct ImportedKeys {
    pub(in crate::state) count: u64,
    pub(in crate::state) checksum: u128,
}

/// A split in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct Splitting {
    pub(in crate::state) child: GroupId,
    pub(in crate::state) range: KeyRange,
    pub(in crate::state) members: Bytes,
    /// The child's initial state record, without its digest. Empty until the batch that started the split has finished.
    pub(in crate::state) child_record: Bytes,
}

impl Partitioning {
    /// Returns whether this partition owns the key, as opposed to it being left over from a split.
    pub(in crate::state) fn owns(&self, key: &[u8]) -> bool {
        self.range.as_ref().is_none_or(|range| range.contains(key))
    }

    /// Returns whether this partition owns the leases. Other partitions only adopt them.
    pub(in crate::state) fn owns_leases(&self) -> bool {
        self.owns(b"")
    }

    /// Returns whether the pairs must stay unchanged because a child may still be cloned from them (PART-2).
    pub(in crate::state) fn is_frozen(&self) -> bool {
        self.splitting.is_some()
    }
}

/// The state record, which changes with each batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct StateRecord {
    pub(in crate::state) meta: SnapshotMeta,
    /// The revision of the last command.
    pub(in crate::state) clock: Revision,
    /// Logged time in milliseconds: the sum of the durations that leaders have measured.
    pub(in crate::state) logged_ms: u64,
    /// Total size of the current keys and values.
    pub(in crate::state) data_bytes: u64,
    /// The number of stored idempotency keys.
    pub(in crate::state) idempotency_keys: u64,
    /// Idempotency keys used before this logged time have been removed. The next expiry scan starts here.
    pub(in crate::state) expired: u64,
    /// A lower bound on the logged time at which any stored idempotency key was used.
    pub(in crate::state) next_expiry: u64,
    /// Sum of the hashes of all pairs that replicas must agree on (DET-1).
    pub(in crate::state) digest: u128,
    /// The settings that outcomes depend on, as the last leader logged them.
    pub(in crate::state) rules: Rules,
    /// The oldest readable revision. It advances with logged time, so it is equal on all replicas regardless of when
    /// they collect old versions.
    pub(in crate::state) oldest: Revision,
    /// Samples that map logged time to revision, in ascending order ([`super::retention`]).
    pub(in crate::state) marks: Vec<(u64, Revision)>,
    /// The term of the last recorded election.
    pub(in crate::state) elected_term: u64,
    /// The number of stored elections.
    pub(in crate::state) elections: u64,
    /// The group's format level. If above 0, it is encoded after the fields above, under a later record
    /// version.
    #[serde(skip)]
    pub(in crate::state) level: u32,
    /// The chain, from format level 2 on. It is encoded after the level.
    #[serde(skip)]
    pub(in crate::state) chain: Option<Chain>,
    /// Whether the log contains BFT blocks, and hence commands from potentially Byzantine nodes. At format level 2 the
    /// record version implies this flag.
    #[serde(skip)]
    pub(in crate::state) is_bft: bool,
    /// The number of idempotency keys that each node has created, in BFT mode. It is encoded after the chain.
    #[serde(skip)]
    pub(in crate::state) keys_by_node: BTreeMap<NodeId, u64>,
    /// Empty below format level 3. It is encoded after the fields above.
    #[serde(skip)]
    pub(in crate::state) extension: Extension,
    /// Empty below format level 4. It is encoded last.
    #[serde(skip)]
    pub(in crate::state) partition: Partitioning,
    /// Present only in the group of the etcd API. It is encoded before all other fields.
    #[serde(skip)]
    pub(in crate::state) etcd: Option<EtcdState>,
    /// The holds and claims, which are not encoded here. A replica reads them from their pairs when it is opened.
    #[serde(skip)]
    pub(in crate::state) holds: Arc<Holds>,
}

impl StateRecord {
    /// Returns the state record of a replica that has applied nothing.
    pub(in crate::state) fn initial(rules: &Rules) -> Self {
        StateRecord {
            meta: SnapshotMeta { last_applied: None, membership: None },
            clock: Revision(0),
            logged_ms: 0,
            data_bytes: 0,
            idempotency_keys: 0,
            expired: 0,
            next_expiry: NEVER,
            digest: 0,
            rules: rules.clone(),
            oldest: Revision(0),
            marks: Vec::new(),
            elected_term: 0,
            elections: 0,
            level: 0,
            chain: None,
            is_bft: false,
            keys_by_node: BTreeMap::new(),
            extension: Extension::default(),
            partition: Partitioning::default(),
            etcd: None,
            holds: Arc::default(),
        }
    }

    /// Reads a tree's state record, or returns the initial record if the tree is empty.
    pub(in crate::state) fn read(pin: &Pin, initial_rules: &Rules) -> Result<StateRecord, StoreError> {
        match pin.get(keys::STATE_RECORD)? {
            Some(bytes) => StateRecord::decode(&bytes),
            None => Ok(StateRecord::initial(initial_rules)),
        }
    }

    /// Returns the oldest revision at which keys can be read.
    pub(in crate::state) fn oldest_readable(&self) -> Revision {
        self.oldest.max(self.etcd.and_then(|etcd| etcd.compacted).unwrap_or_default())
    }

    /// Returns the old rules that still apply at the group's format level.
    pub(in crate::state) fn legacy(&self) -> Legacy {
        Legacy::at(self.level)
    }

    /// Returns whether this is a partition of a split cluster that takes its revisions from tickets (ADR 55).
    pub(in crate::state) fn uses_tickets(&self) -> bool {
        self.partition.range.is_some() && !self.legacy().has_no_tickets()
    }

    /// Returns whether revisions follow the leader's clock. Those of the etcd group count changes instead.
    pub(in crate::state) fn follows_leader_clock(&self) -> bool {
        self.etcd.is_none() && !self.uses_tickets()
    }

    /// Returns whether this group accepts rounds (ADR 70). Only the leader of the meta group proposes them.
    pub(in crate::state) fn decides_transactions(&self) -> bool {
        self.partition.range.is_none() && self.etcd.is_none() && !self.is_bft && !self.legacy().rejects_rounds()
    }

    /// Returns whether history expires with time. Otherwise it is kept until an etcd client compacts it.
    pub(in crate::state) fn has_history_limit(&self) -> bool {
        self.etcd.is_none() || self.rules.history_ms > 0
    }

    /// Returns the distance by which garbage collection runs ahead of [`StateRecord::oldest_readable`].
    ///
    /// etcd revisions stop when writes stop, so the versions that the oldest revision has superseded must be dropped
    /// without waiting for another one. Its events must stay, so change lists are stored this much later (ETCD-3).
    pub(in crate::state) fn collection_offset(&self) -> u64 {
        self.etcd.is_some().into()
    }
}
