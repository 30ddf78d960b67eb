//! Clones a child's initial tree from the group being split ([`crate::state::apply::split`]). It uses hard links, so
//! the time does not depend on the amount of data.
//!
//! The parent's pairs are frozen until the split finishes (PART-2). Until then a clone can be made at any time, even
//! after a crash or from a snapshot, and is identical on all nodes. It is installed like a received snapshot (SM-7,
//! SM-9).

use super::{Store, tree_dir};
use crate::state::apply::write;
use crate::state::chain::Leaves;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::digest::{is_in_digest, pair_hash};
use crate::state::records::{Partitioning, StateRecord, VersionRef};
use crate::state::replica::Replica;
use crate::state::tree::{Changes, Tree, after_prefix};
use bytes::Bytes;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::stable::command::Rules;
use mareedb_ipc::wire::stable::log::SnapshotMeta;
use mareedb_ipc::wire::stable::tamperlock::IntegrityStatus;
use mareedb_ipc::world::now;
use mareedb_planted::planted;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Time after which an unclaimed clone is discarded, on the assumption that this node will not host the child.
const CLONE_IDLE_MAX: Duration = Duration::from_secs(60);
/// Limit on the bytes that one call of [`Store::measure`] scans.
const MEASURE_BYTES: u64 = 8 << 20;

/// A child's tree that is not in the manifest yet.
pub(super) struct ClonedTree {
    parent: GroupId,
    number: u64,
    tree: Arc<Tree>,
    created: Instant,
}

/// Turns a clone of the parent's tree into the child's initial state. Sessions and elections are not inherited.
fn init_child_state(tree: &Arc<Tree>) -> Result<(), StoreError> {
    let pin = tree.pin();
    let parent = StateRecord::read(&pin, &Rules::default())?;
    let splitting = parent
        .partition
        .splitting
        .ok_or_else(|| StoreError::Rejected("the parent partition is not being split".into()))?;
    let mut first = StateRecord { digest: parent.digest, ..StateRecord::decode(&splitting.child_record)? };
    let mut changes = Changes::new();
    let spaces = vec![b"o", b"r", b"v"];
    planted!(KeysNotInherited => let spaces = [spaces, vec![b"i", b"e"]].concat());
    planted!(KeysNotInherited => first.idempotency_keys = 0);
    for space in spaces {
        for pair in pin.range(Bound::Included(space.to_vec()), after_prefix(space)) {
            let (key, value) = pair?;
            if is_in_digest(&key) {
                first.digest = first.digest.wrapping_sub(pair_hash(&key, &value));
            }
            changes.insert(key, None);
        }
    }
    if let Some(chain) = &first.chain {
        changes.extend(Leaves::truncate(&pin, chain)?);
    }
    changes.insert(keys::STATE_RECORD.to_vec(), Some(first.encode().into()));
    drop(pin);
    tree.write(changes).publish();
    tree.flush()
}

/// Returns the child of the split in progress, unless it was created from a state that this replica never had (REC-3).
fn cloneable_child(partition: &Partitioning) -> Option<GroupId> {
    partition.splitting.as_ref().filter(|it| !it.members.is_empty()).map(|it| it.child)
}

/// Returns the shortest key that is greater than `before` and at most `key`.
fn shortest_separator(before: &[u8], key: &[u8]) -> Bytes {
    let common = before.iter().zip(key).take_while(|(a, b)| a == b).count();
    Bytes::copy_from_slice(&key[..key.len().min(common + 1)])
}

/// Returns whether `key` is queued for a lock and `before` is under the same lock name. A partition boundary between
/// them would make each contender enqueue in a transaction across partitions.
fn share_lock(before: &[u8], key: &[u8], version: &VersionRef<'_>) -> bool {
    write::is_in_lock_queue(key, version.expiry.as_deref())
        && key.iter().rposition(|byte| *byte == b'/').is_some_and(|slash| before.starts_with(&key[..=slash]))
}

impl Store {
    fn clone_tree(&self, parent: &Replica) -> Result<ClonedTree, StoreError> {
        self.0.check_durability_known()?;
        self.record_damage(self.quarantine_on_damage(parent, parent.flush()))?;
        let number = self.allocate_tree_number()?;
        let tree = parent.tree().link_into(&tree_dir(self.dir(), number), self.0.cache.clone())?;
        init_child_state(&tree).inspect_err(|_| tree.abandon())?;
        Ok(ClonedTree { parent: parent.group, number, tree, created: now() })
    }

    /// Clones the child as soon as a split starts. On a lagging replica, the split may finish before consensusd
    /// requests the clone.
    pub(super) fn prepare_clone(&self, group: GroupId) {
        let Ok(parent) = self.replica(group) else {
            return;
        };
        let Some(child) = parent.with_state(|state| cloneable_child(&state.partition)) else {
            return;
        };
        if self.0.clones.lock().contains_key(&child)
            || self.applied(child).is_some_and(|meta| meta.last_applied.is_some())
        {
            return;
        }
        match self.clone_tree(&parent) {
            Ok(cloned) => drop(self.0.clones.lock().insert(child, cloned)),
            Err(error) => {
                tracing::warn!(%group, %child, %error, "cannot clone the new partition from its parent yet")
            }
        }
    }

    /// Durably initialises an empty replica from its parent. A retry has no effect. Must not run concurrently with
    /// applying the child's entries.
    ///
    /// # Errors
    /// Returns an error if the local parent has not started this split or has already finished it. Also fails like
    /// [`Store::finish_install`].
    pub fn clone_from_parent(&self, group: GroupId, parent: GroupId) -> Result<SnapshotMeta, StoreError> {
        let old = self.replica(group)?;
        let is_empty = |replica: &Replica| replica.applied().last_applied.is_none();
        if !is_empty(&old) {
            return Ok(old.persisted());
        }
        let parent = self.replica(parent)?;
        let _splitting = parent.split_lock.lock();
        parent.integrity.check()?;
        let prepared = self.0.clones.lock().remove(&group);
        let is_child =
            parent.with_state(|state| state.partition.splitting.as_ref().is_some_and(|it| it.child == group));
        let cloned = match prepared {
            Some(cloned) => cloned,
            None if is_child => self.clone_tree(&parent)?,
            None => {
                return Err(StoreError::Rejected(format!(
                    "{} is not being split into {group} on this node",
                    parent.group
                )));
            }
        };
        // TL-3: the child is trusted as a witness exactly as far as its parent is.
        let IntegrityStatus { has_peers, is_unconfirmed, .. } = parent.integrity.get();
        let integrity = |_: &Replica| IntegrityStatus { has_peers, is_unconfirmed, ..IntegrityStatus::default() };
        self.activate(&old, (cloned.number, &cloned.tree), integrity, is_empty)?;
        Ok(self.replica(group)?.persisted())
    }

    pub(super) fn drop_idle_clones(&self) {
        self.drop_clones(|cloned| now().saturating_duration_since(cloned.created) >= CLONE_IDLE_MAX);
    }

    /// Discards the unclaimed clones of a parent.
    pub(super) fn drop_clones_of(&self, parent: GroupId) {
        self.drop_clones(|cloned| cloned.parent == parent);
    }

    fn drop_clones(&self, is_unwanted: impl Fn(&ClonedTree) -> bool) {
        let unwanted: Vec<_> = self.0.clones.lock().extract_if(.., |_, cloned| is_unwanted(cloned)).collect();
        for (_, cloned) in unwanted {
            cloned.tree.abandon();
        }
    }

    /// Returns the data groups that have a state.
    pub fn partitions(&self) -> Vec<PartitionState> {
        let prepared: Vec<_> = self.0.clones.lock().iter().map(|(child, cloned)| (cloned.parent, *child)).collect();
        let replicas = self
            .all_replicas()
            .into_iter()
            .filter(|replica| !replica.group.is_meta() && !replica.integrity.is_quarantined());
        let state_of = |replica: Arc<Replica>| {
            replica.with_state(|state| {
                state.meta.last_applied?;
                let partition = &state.partition;
                let clones = prepared.iter().filter(|(parent, _)| *parent == replica.group).map(|(_, child)| *child);
                Some(PartitionState {
                    group: replica.group,
                    level: state.level,
                    range: partition.range.as_ref().unwrap_or(&replica.range).clone(),
                    bytes: state.data_bytes,
                    last_split: partition.last_split,
                    is_splitting: partition.splitting.is_some(),
                    is_sweeping: partition.sweep_from.is_some(),
                    cloneable_children: clones.chain(cloneable_child(partition)).collect(),
                    ticket_clock: state.uses_tickets().then_some(state.clock),
                })
            })
        };
        replicas.filter_map(state_of).collect()
    }

    pub(super) fn mark_partitions_changed(&self) {
        self.0.partitions_changed.store(true, Ordering::Release);
    }

    /// Like [`Store::take_partitions_changed`], but does not reset the flag.
    pub fn partitions_changed(&self) -> bool {
        self.0.partitions_changed.load(Ordering::Acquire)
    }

    /// Returns whether [`Store::partitions`] has changed since the last call, ignoring sizes.
    pub fn take_partitions_changed(&self) -> bool {
        self.partitions_changed() && self.0.partitions_changed.swap(false, Ordering::AcqRel)
    }

    /// Finds a split boundary by scanning `bytes` of keys and values starting at `from`, or fewer if that would take
    /// long.
    ///
    /// Returns the bytes scanned and the shortest key that separates the last scanned key from the next, or `None` if
    /// no boundary is left. The scan always stops before the partition's last key, however large it is.
    ///
    /// # Errors
    /// Returns an error if the replica does not exist or disk I/O fails.
    pub fn measure(&self, group: GroupId, from: &[u8], bytes: u64) -> Result<Option<(u64, Bytes)>, StoreError> {
        let replica = self.replica(group)?;
        replica.integrity.check()?;
        let (pin, mut last, mut sum, mut boundary) = (replica.tree().pin(), None::<Vec<u8>>, 0, None);
        for pair in pin.range(Bound::Included(keys::current(from)), after_prefix(b"d")) {
            let (key, raw) = pair?;
            let version = VersionRef::decode(&raw)?;
            if let Some(last) = last.filter(|last| !share_lock(last, &key, &version)) {
                boundary = Some((sum, shortest_separator(&last[1..], &key[1..])));
                if sum >= bytes.min(MEASURE_BYTES) {
                    break;
                }
            }
            sum += write::size(&key[1..], version.value);
            last = Some(key);
        }
        Ok(boundary)
    }
}
