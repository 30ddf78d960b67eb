//! Sealed snapshots, whose sender may be Byzantine. They contain the chain and the pairs that a seal covers, and the
//! receiver computes the root as the pairs arrive.
//!
//! BFT-6: only data covered by the root enters the state. The digest is insufficient, because a sum of XXH3 hashes can
//! be forged. The chain's tiles are verified against the state record, which is sealed. Old versions are not sealed and
//! are omitted, so the receiver cannot read revisions before the snapshot.

use super::Purpose;
use crate::state::engine::Pair;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::StateRecord;
use crate::state::seal::{SealTree, Sealing, is_sealed};
use crate::state::store::Store;
use crate::state::tree::{Change, Pin};
use bytes::Bytes;
use mareedb_ipc::wire::stable::log::SnapshotMeta;
use mareedb_ipc::wire::stable::tamperlock::Head;
use mareedb_ipc::wire::{GroupId, RandomId, encode};
use mareedb_planted::planted;
use std::ops::Bound;
use std::sync::Arc;

/// Returns the pairs of a sealed snapshot starting at `from`, which excludes keyspaces `a` to `c` and `f` to `h`.
pub(super) fn pairs<'a>(state: &'a Pin, from: &[u8]) -> impl Iterator<Item = Result<Pair, StoreError>> + 'a {
    let (first, gap, after) = (&b"d"[..], &b"f"[..], &b"i"[..]);
    let before =
        (from < gap).then(|| state.range(Bound::Included(from.max(first).to_vec()), Bound::Excluded(gap.to_vec())));
    let rest = state.range(Bound::Included(from.max(after).to_vec()), Bound::Unbounded);
    before.into_iter().flatten().chain(rest)
}

/// The root computation for an outgoing snapshot.
pub(super) enum Hashing {
    InProgress(Box<Sealing>),
    /// The root and the size of the pairs that it covers.
    Done(Head, u64),
}

impl Hashing {
    pub(super) fn new(pairs: Arc<Pin>, state: StateRecord) -> Hashing {
        Hashing::InProgress(Box::new(Sealing::new(pairs, state)))
    }
}

/// Verifies the root of an incoming snapshot.
pub(super) struct SealCheck {
    pub(super) expected: Head,
    tree: SealTree,
    /// The highest format level that the sender has announced. It determines the format of the received value files.
    pub(super) level: u32,
}

impl SealCheck {
    /// Adds the next pairs. If they include the state record, returns the pair that sets the oldest readable revision.
    pub(super) fn add(&mut self, pairs: &[(Bytes, Bytes)]) -> Result<Option<Change>, &'static str> {
        let mut floor = None;
        for (key, value) in pairs {
            if key == keys::STATE_RECORD {
                let state = StateRecord::decode(value).map_err(|_| "the state record cannot be decoded")?;
                floor = Some((keys::FLOOR.to_vec(), Some(encode(&state.clock).into())));
            } else if !is_sealed(key) && keys::parse_tile(key).is_none() {
                return Err("BFT-6: it contains a key-value pair that no seal covers");
            }
        }
        self.tree.extend(pairs.iter().map(|(key, value)| (&key[..], &value[..])));
        Ok(floor)
    }

    /// Verifies the root. Must be called after the last pair.
    pub(super) fn check(&self, state: &StateRecord) -> Result<(), &'static str> {
        planted!(SnapshotBelieved => return Ok(()));
        if self.level > state.level {
            return Err("BFT-6: it announces a higher format level than its state has");
        }
        if self.tree.head(state) == self.expected {
            return Ok(());
        }
        Err("BFT-6: its key-value pairs do not have the root that the validators computed")
    }
}

impl Store {
    /// Like [`Store::open_snapshot`], but opens a sealed snapshot.
    ///
    /// # Errors
    /// Returns an error if the replica does not exist or is in quarantine.
    pub fn open_sealed(&self, group: GroupId) -> Result<(RandomId, SnapshotMeta), StoreError> {
        self.open_for_sending(group, true)
    }

    /// Hashes the next pairs of a sealed snapshot. When finished, returns the root and the size of the pairs that it
    /// covers. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns an error if the snapshot does not exist, the state is damaged, or disk I/O fails.
    pub fn hash_snapshot(&self, id: RandomId) -> Result<Option<(Head, u64)>, StoreError> {
        let snapshot = self.use_snapshot(id)?;
        let not_sealed = || StoreError::Rejected(format!("snapshot {id} is not sealed"));
        let mut hashing = snapshot.hashing.as_ref().ok_or_else(not_sealed)?.lock();
        if let Hashing::InProgress(sealing) = &mut *hashing {
            let stepped = sealing.step(&snapshot.replica.range).and_then(|sealed| match sealed {
                Some(crate::state::seal::Sealed { inconsistency: Some(inconsistency), .. }) => {
                    Err(StoreError::Damaged(format!("inconsistent replica state: {inconsistency}")))
                }
                sealed => Ok(sealed),
            });
            match self.record_damage(self.quarantine_on_damage(&snapshot.replica, stepped)) {
                Ok(Some(sealed)) => *hashing = Hashing::Done(sealed.head, sealed.bytes),
                Ok(None) => {}
                Err(error) => {
                    // The computation cannot resume after a partial step.
                    self.close_snapshot(id);
                    return Err(error);
                }
            }
        }
        Ok(match *hashing {
            Hashing::Done(head, bytes) => Some((head, bytes)),
            Hashing::InProgress(_) => None,
        })
    }

    /// Like [`Store::begin_install`], but for a sealed snapshot with the root `expected`. Complete it with
    /// [`Store::finish_install`] or [`Store::finish_rebuild`].
    ///
    /// # Errors
    /// Returns an error if the replica does not exist or disk I/O fails.
    pub fn begin_sealed(&self, group: GroupId, install: RandomId, expected: Head) -> Result<(), StoreError> {
        let tree = SealTree::default();
        self.begin_receiving(group, install, Purpose::Sealed, Some(SealCheck { expected, tree, level: 0 }))
    }
}
