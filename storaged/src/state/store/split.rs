//! Makes the first tree of a child from that of the group that is split ([`crate::state::apply::split`]), by hard links: it takes as long for a terabyte as for a key.
//!
//! The parent's pairs stay as they are until the split has ended (PART-2). So a cut can be made at any time until then, also after a crash or from a
//! snapshot, and is the same everywhere. It becomes the child's state like a received snapshot (SM-7, SM-9).

use super::{Store, tree_dir};
use crate::state::apply::write;
use crate::state::chain::Leaves;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::digest::{is_in_digest, pair_hash};
use crate::state::records::{StateRecord, VersionRef};
use crate::state::replica::Replica;
use crate::state::tree::{Changes, Tree, after_prefix};
use bytes::Bytes;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::lasting::command::Rules;
use mareedb_ipc::wire::lasting::log::SnapshotMeta;
use mareedb_ipc::wire::lasting::tamperlock::Standing;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::world::{Failpoint, failpoint, now};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A cut that nobody asks for goes after so long: this node is to have no replica of the child.
const CUT_KEPT: Duration = Duration::from_secs(60);
/// Bytes that one call of [`Store::measure`] steps over.
const MEASURE_BYTES: u64 = 8 << 20;

/// A child's tree that no manifest names yet.
pub(super) struct Cut {
    parent: GroupId,
    number: u64,
    tree: Arc<Tree>,
    made: Instant,
}

/// Turns a copy of the parent's tree into the child's first state. Sessions and elections are the parent's alone.
fn give_to_child(tree: &Arc<Tree>) -> Result<(), StoreError> {
    let pin = tree.pin();
    let parent = StateRecord::read(&pin, &Rules::default())?;
    let splitting =
        parent.partition.splitting.ok_or_else(|| StoreError::Refused("its parent is not being split".into()))?;
    let mut first = StateRecord { digest: parent.digest, ..StateRecord::decode(&splitting.first)? };
    let mut changes = Changes::new();
    let mut spaces = vec![b"o", b"r", b"v"];
    if failpoint(Failpoint::KeysNotInherited) {
        spaces.extend([b"i", b"e"]);
        first.idempotency_keys = 0;
    }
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
        changes.extend(Leaves::cut_back(&pin, chain)?);
    }
    changes.insert(keys::STATE_RECORD.to_vec(), Some(first.encode().into()));
    drop(pin);
    tree.write(changes).publish();
    tree.flush()
}

/// The shortest key that is above `before`, and not above `key`.
fn between(before: &[u8], key: &[u8]) -> Bytes {
    let common = before.iter().zip(key).take_while(|(a, b)| a == b).count();
    Bytes::copy_from_slice(&key[..key.len().min(common + 1)])
}

/// LEASE-5: whether `key` waits for a lock, and `before` is under the same name. A border between them would disable the lock.
fn share_lock(before: &[u8], key: &[u8], version: &VersionRef<'_>) -> bool {
    write::is_in_lock_queue(key, version.expiry.as_deref())
        && key.iter().rposition(|byte| *byte == b'/').is_some_and(|slash| before.starts_with(&key[..=slash]))
}

impl Store {
    fn make_cut(&self, parent: &Replica) -> Result<Cut, StoreError> {
        self.0.check_settled()?;
        self.keep_damage(self.contain(parent, parent.flush()))?;
        let number = self.take_tree_number()?;
        let tree = parent.tree().link_into(&tree_dir(self.dir(), number), self.0.cache.clone())?;
        give_to_child(&tree).inspect_err(|_| tree.abandon())?;
        Ok(Cut { parent: parent.group, number, tree, made: now() })
    }

    /// Cuts the child of a split that has just begun: on a replica that is behind, the split may end before consensusd asks.
    pub(super) fn prepare_cut(&self, group: GroupId) {
        let Ok(parent) = self.replica(group) else {
            return;
        };
        let Some(child) = parent.with_state(|state| Some(state.partition.splitting.as_ref()?.child)) else {
            return;
        };
        if self.0.cuts.lock().contains_key(&child)
            || self.applied(child).is_some_and(|meta| meta.last_applied.is_some())
        {
            return;
        }
        match self.make_cut(&parent) {
            Ok(cut) => drop(self.0.cuts.lock().insert(child, cut)),
            Err(error) => {
                tracing::warn!(%group, %child, %error, "the new partition is not cut yet")
            }
        }
    }

    /// Gives an empty replica the first state of its group, durably. Repeating it changes nothing. To be called by who applies entries.
    ///
    /// # Errors
    /// The parent here has not begun that split, or has ended it; or as [`Store::finish_install`].
    pub fn cut(&self, group: GroupId, parent: GroupId) -> Result<SnapshotMeta, StoreError> {
        let old = self.replica(group)?;
        let is_empty = |replica: &Replica| replica.applied().last_applied.is_none();
        if !is_empty(&old) {
            return Ok(old.persisted());
        }
        let parent = self.replica(parent)?;
        parent.standing.check()?;
        let prepared = self.0.cuts.lock().remove(&group);
        let is_child =
            parent.with_state(|state| state.partition.splitting.as_ref().is_some_and(|it| it.child == group));
        let cut = match prepared {
            Some(cut) => cut,
            None if is_child => self.make_cut(&parent)?,
            None => {
                return Err(StoreError::Refused(format!("{} is not being split into {group} here", parent.group)));
            }
        };
        // TL-3: it is as much of a witness as its parent.
        let Standing { has_peers, is_unconfirmed, .. } = parent.standing.get();
        let standing = |_: &Replica| Standing { has_peers, is_unconfirmed, ..Standing::default() };
        self.activate(&old, (cut.number, &cut.tree), standing, is_empty)?;
        Ok(self.replica(group)?.persisted())
    }

    pub(super) fn drop_idle_cuts(&self) {
        let is_idle = |_: &GroupId, cut: &mut Cut| now().saturating_duration_since(cut.made) >= CUT_KEPT;
        let idle: Vec<_> = self.0.cuts.lock().extract_if(.., is_idle).collect();
        for (_, cut) in idle {
            cut.tree.abandon();
        }
    }

    /// The data groups that have a state.
    pub fn partitions(&self) -> Vec<PartitionState> {
        let prepared: Vec<_> = self.0.cuts.lock().iter().map(|(child, cut)| (cut.parent, *child)).collect();
        let replicas = self
            .all_replicas()
            .into_iter()
            .filter(|replica| !replica.group.is_meta() && !replica.standing.is_quarantined());
        let state_of = |replica: Arc<Replica>| {
            replica.with_state(|state| {
                state.meta.last_applied?;
                let partition = &state.partition;
                let cuts = prepared.iter().filter(|(parent, _)| *parent == replica.group).map(|(_, child)| *child);
                Some(PartitionState {
                    group: replica.group,
                    level: state.level,
                    range: partition.range.as_ref().unwrap_or(&replica.range).clone(),
                    bytes: state.data_bytes,
                    last_split: partition.last_split,
                    is_splitting: partition.splitting.is_some(),
                    is_sweeping: partition.sweep_from.is_some(),
                    cuts: cuts.chain(partition.splitting.as_ref().map(|it| it.child)).collect(),
                })
            })
        };
        replicas.filter_map(state_of).collect()
    }

    pub(super) fn announce_partition_news(&self) {
        self.0.has_partition_news.store(true, Ordering::Release);
    }

    /// Whether [`Store::take_partition_news`] would find some.
    pub fn has_partition_news(&self) -> bool {
        self.0.has_partition_news.load(Ordering::Acquire)
    }

    /// Whether [`Store::partitions`] tells something new since the last call, besides bytes.
    pub fn take_partition_news(&self) -> bool {
        self.has_partition_news() && self.0.has_partition_news.swap(false, Ordering::AcqRel)
    }

    /// Steps over so many bytes of keys and values from a key on, or fewer if that takes long. Returns how many they were, and the shortest key
    /// between the last one and the next. It stops before the partition's last key, however large that is. `None`: no border is left.
    ///
    /// # Errors
    /// No such replica, or the disk.
    pub fn measure(&self, group: GroupId, from: &[u8], bytes: u64) -> Result<Option<(u64, Bytes)>, StoreError> {
        let replica = self.replica(group)?;
        replica.standing.check()?;
        let (pin, mut last, mut sum, mut border) = (replica.tree().pin(), None::<Vec<u8>>, 0, None);
        for pair in pin.range(Bound::Included(keys::current(from)), after_prefix(b"d")) {
            let (key, raw) = pair?;
            let version = VersionRef::decode(&raw)?;
            if let Some(last) = last.filter(|last| !share_lock(last, &key, &version)) {
                border = Some((sum, between(&last[1..], &key[1..])));
                if sum >= bytes.min(MEASURE_BYTES) {
                    break;
                }
            }
            sum += write::size(&key[1..], version.value);
            last = Some(key);
        }
        Ok(border)
    }
}
