//! Computes a seal, the Merkle root of a replica's entire state at one entry.
//!
//! The chain covers the writes, whereas a seal covers the contents of the files. The same pass recomputes the state's
//! totals, which detects an edit that did not update the digest.

pub(super) mod totals;

use super::error::StoreError;
use super::records::chunk::chunk;
use super::records::{StateRecord, digest};
use super::tree::Pin;
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::stable::tamperlock::Head;
use mareedb_trust::leaf::Write;
use mareedb_trust::merkle::Frontier;
use std::ops::Bound;
use std::sync::Arc;
use totals::Totals;

/// Bytes hashed per step. Tests use a low value to force several steps.
pub(super) const STEP_BYTES: usize = if cfg!(test) { 256 } else { 1 << 20 };

/// Returns whether a seal covers this key, which it does for all data that replicas must agree on. The chain is covered
/// through the state record. Old versions are excluded, because replicas collect them at different times.
pub(super) fn is_sealed(key: &[u8]) -> bool {
    digest::is_in_digest(key) || matches!(key.first(), Some(b'e' | b's'))
}

/// The Merkle tree of the sealed pairs of a state.
#[derive(Clone, Default)]
pub(super) struct SealTree {
    tree: Frontier,
    /// Total size of the sealed keys and values.
    pub(super) bytes: u64,
}

impl SealTree {
    /// Adds the next pairs in key order, skipping those that a seal does not cover.
    pub(super) fn extend<'a>(&mut self, pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
        for (key, value) in pairs.filter(|(key, _)| is_sealed(key)) {
            self.bytes += (key.len() + value.len()) as u64;
            self.tree.push(Write { key, value: Some(value) }.hash());
        }
    }

    /// Returns the seal of the state whose record is `state`.
    pub(super) fn head(&self, state: &StateRecord) -> Head {
        Head { size: state.chain.as_ref().map_or(0, |chain| chain.tree.size()), root: self.tree.root() }
    }
}

/// A seal that is being computed.
pub(super) struct Sealing {
    pairs: Arc<Pin>,
    state: StateRecord,
    next_key: Vec<u8>,
    tree: SealTree,
    totals: Totals,
    /// The first inconsistency found.
    inconsistency: Option<String>,
}

/// A completed seal.
pub(super) struct Sealed {
    pub(super) head: Head,
    /// Total size of the pairs that the seal covers.
    pub(super) bytes: u64,
    /// A description of the mismatch between the state and its own record, if any.
    pub(super) inconsistency: Option<String>,
}

impl Sealing {
    /// Starts a seal computation. `pairs` must be a complete tree (SM-8) whose record is `state`.
    pub(super) fn new(pairs: Arc<Pin>, state: StateRecord) -> Sealing {
        Sealing {
            pairs,
            state,
            next_key: Vec::new(),
            tree: SealTree::default(),
            totals: Totals::default(),
            inconsistency: None,
        }
    }

    /// Hashes the next chunk of pairs. Returns the seal when finished, or `None` if pairs remain. Blocks on disk I/O.
    pub(super) fn step(&mut self, range: &KeyRange) -> Result<Option<Sealed>, StoreError> {
        let from = Bound::Included(std::mem::take(&mut self.next_key));
        let (pairs, next) = chunk(self.pairs.range(from, Bound::Unbounded), STEP_BYTES)?;
        for (key, value) in &pairs {
            if let Err(inconsistency) = self.totals.add(key, value, range) {
                self.inconsistency.get_or_insert(inconsistency);
            }
        }
        self.tree.extend(pairs.iter().map(|(key, value)| (&key[..], &value[..])));
        if let Some(next) = next {
            self.next_key = next;
            return Ok(None);
        }
        let (head, bytes) = (self.tree.head(&self.state), self.tree.bytes);
        let inconsistency = self.inconsistency.take();
        let inconsistency = inconsistency.or_else(|| self.totals.check(&self.state).err());
        Ok(Some(Sealed { head, bytes, inconsistency }))
    }
}
