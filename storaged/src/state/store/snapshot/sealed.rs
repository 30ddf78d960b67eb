//! Sealed snapshots, for a sender that may lie: the pairs that a seal covers, and the chain. The receiver computes their root as they come.
//!
//! BFT-6: nothing that the root does not cover reaches the state. The digest would not do, since a sum of XXH3 can be forged. The chain's
//! tiles are checked against the state record, which is sealed. Old versions are not sealed, so such a snapshot has none: its receiver reads no
//! revision before it.

use super::Purpose;
use crate::state::engine::Pair;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::StateRecord;
use crate::state::seal::{SealTree, Sealing, is_sealed};
use crate::state::store::Store;
use crate::state::tree::{Change, Held};
use bytes::Bytes;
use mareedb_ipc::wire::lasting::log::SnapshotMeta;
use mareedb_ipc::wire::lasting::tamperlock::Head;
use mareedb_ipc::wire::{GroupId, RandomId, encode};
use mareedb_ipc::world::{Failpoint, failpoint};
use std::ops::Bound;
use std::sync::Arc;

/// The pairs of a sealed snapshot from a key on: all but the keyspaces `a` to `c` and `f` to `h`.
pub(super) fn pairs<'a>(state: &'a Held, from: &[u8]) -> impl Iterator<Item = Result<Pair, StoreError>> + 'a {
    let (first, gap, after) = (&b"d"[..], &b"f"[..], &b"i"[..]);
    let before =
        (from < gap).then(|| state.range(Bound::Included(from.max(first).to_vec()), Bound::Excluded(gap.to_vec())));
    let rest = state.range(Bound::Included(from.max(after).to_vec()), Bound::Unbounded);
    before.into_iter().flatten().chain(rest)
}

/// The root of a snapshot that is sent.
pub(super) enum Hashing {
    UnderWay(Box<Sealing>),
    /// With the bytes that it covers.
    Done(Head, u64),
}

impl Hashing {
    pub(super) fn new(pairs: Arc<Held>, state: StateRecord) -> Hashing {
        Hashing::UnderWay(Box::new(Sealing::new(pairs, state)))
    }
}

/// The root of a snapshot that is received.
pub(super) struct SealCheck {
    pub(super) expected: Head,
    tree: SealTree,
}

impl SealCheck {
    /// Adds the next pairs. With the state record it returns the pair that says from which revision on the state can be read.
    pub(super) fn add(&mut self, pairs: &[(Bytes, Bytes)]) -> Result<Option<Change>, &'static str> {
        let mut floor = None;
        for (key, value) in pairs {
            if key == keys::STATE_RECORD {
                let state = StateRecord::decode(value).map_err(|_| "its record cannot be read")?;
                floor = Some((keys::FLOOR.to_vec(), Some(encode(&state.clock).into())));
            } else if !is_sealed(key) && keys::parse_tile(key).is_none() {
                return Err("BFT-6: it has a pair that no seal covers");
            }
        }
        self.tree.extend(pairs.iter().map(|(key, value)| (&key[..], &value[..])));
        Ok(floor)
    }

    /// Checks the root, after the last pair.
    pub(super) fn check(&self, state: &StateRecord) -> Result<(), &'static str> {
        if self.tree.head(state) == self.expected || failpoint(Failpoint::SnapshotBelieved) {
            return Ok(());
        }
        Err("BFT-6: its pairs do not have the root that the validators have computed")
    }
}

impl Store {
    /// [`Store::open_snapshot`] of a sealed snapshot.
    ///
    /// # Errors
    /// No such replica, or it is in quarantine.
    pub fn open_sealed(&self, group: GroupId) -> Result<(RandomId, SnapshotMeta), StoreError> {
        self.open_for_sending(group, true)
    }

    /// Hashes the next pairs of a sealed snapshot. After the last one it returns the root, and the bytes that it covers. Blocks for the disk.
    ///
    /// # Errors
    /// There is no such snapshot, the state is damaged, or the disk.
    pub fn hash_snapshot(&self, id: RandomId) -> Result<Option<(Head, u64)>, StoreError> {
        let snapshot = self.use_snapshot(id)?;
        let not_sealed = || StoreError::Refused(format!("snapshot {id} is not sealed"));
        let mut hashing = snapshot.hashing.as_ref().ok_or_else(not_sealed)?.lock();
        if let Hashing::UnderWay(sealing) = &mut *hashing {
            let stepped = sealing.step(&snapshot.replica.range).and_then(|sealed| match sealed {
                Some(crate::state::seal::Sealed { flaw: Some(flaw), .. }) => {
                    Err(StoreError::Damaged(format!("its state: {flaw}")))
                }
                sealed => Ok(sealed),
            });
            match self.keep_damage(self.contain(&snapshot.replica, stepped)) {
                Ok(Some(sealed)) => *hashing = Hashing::Done(sealed.head, sealed.bytes),
                Ok(None) => {}
                Err(error) => {
                    // Another step would begin in the middle.
                    self.close_snapshot(id);
                    return Err(error);
                }
            }
        }
        Ok(match *hashing {
            Hashing::Done(head, bytes) => Some((head, bytes)),
            Hashing::UnderWay(_) => None,
        })
    }

    /// [`Store::begin_install`] for a sealed snapshot with this root. [`Store::finish_install`] or [`Store::finish_rebuild`] ends it.
    ///
    /// # Errors
    /// No such replica, or the disk.
    pub fn begin_sealed(&self, group: GroupId, install: RandomId, expected: Head) -> Result<(), StoreError> {
        let tree = SealTree::default();
        self.begin_receiving(group, install, Purpose::Sealed, Some(SealCheck { expected, tree }))
    }
}
