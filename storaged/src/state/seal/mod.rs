//! Computes a seal: the Merkle root of a replica's whole state at one entry. The chain covers what was written; a seal covers what the files
//! hold. On the way the state is counted anew, which shows an edit that has left the digest alone.

pub(super) mod totals;

use super::error::StoreError;
use super::records::chunk::chunk;
use super::records::{StateRecord, digest};
use super::tree::Held;
use mareedb_ipc::wire::lasting::log::KeyRange;
use mareedb_ipc::wire::lasting::tamperlock::Head;
use mareedb_trust::leaf::Write;
use mareedb_trust::merkle::Frontier;
use std::ops::Bound;
use std::sync::Arc;
use totals::Totals;

/// Bytes that are hashed in one step. Tests take several.
const STEP_BYTES: usize = if cfg!(test) { 256 } else { 1 << 20 };

/// Whether a pair is sealed: all that replicas must agree on. The chain is, by the state record. Old versions are not: each replica collects
/// them in its own time.
pub(super) fn is_sealed(key: &[u8]) -> bool {
    digest::is_in_digest(key) || matches!(key.first(), Some(b'e' | b's'))
}

/// The Merkle tree of the sealed pairs of a state.
#[derive(Clone, Default)]
pub(super) struct SealTree {
    tree: Frontier,
    /// Bytes of their keys and values.
    pub(super) bytes: u64,
}

impl SealTree {
    /// Adds the next pairs in key order, and passes over those that are not sealed.
    pub(super) fn extend<'a>(&mut self, pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
        for (key, value) in pairs.filter(|(key, _)| is_sealed(key)) {
            self.bytes += (key.len() + value.len()) as u64;
            self.tree.push(Write { key, value: Some(value) }.hash());
        }
    }

    /// The seal of the state with this record.
    pub(super) fn head(&self, state: &StateRecord) -> Head {
        Head { size: state.chain.as_ref().map_or(0, |chain| chain.tree.size()), root: self.tree.root() }
    }
}

/// A seal that is being computed.
pub(super) struct Sealing {
    pairs: Arc<Held>,
    state: StateRecord,
    next_key: Vec<u8>,
    tree: SealTree,
    totals: Totals,
    /// The first thing that was found wrong.
    flaw: Option<String>,
}

/// A seal that is computed.
pub(super) struct Sealed {
    pub(super) head: Head,
    /// Bytes of the pairs that it covers.
    pub(super) bytes: u64,
    /// Why the state is not what its own record says.
    pub(super) flaw: Option<String>,
}

impl Sealing {
    /// `pairs`: a complete tree (SM-8) with this record.
    pub(super) fn new(pairs: Arc<Held>, state: StateRecord) -> Sealing {
        Sealing { pairs, state, next_key: Vec::new(), tree: SealTree::default(), totals: Totals::default(), flaw: None }
    }

    /// Hashes the next pairs. `None`: there are more. Blocks for the disk.
    pub(super) fn step(&mut self, range: &KeyRange) -> Result<Option<Sealed>, StoreError> {
        let from = Bound::Included(std::mem::take(&mut self.next_key));
        let (pairs, next) = chunk(self.pairs.range(from, Bound::Unbounded), STEP_BYTES)?;
        for (key, value) in &pairs {
            if let Err(flaw) = self.totals.add(key, value, range) {
                self.flaw.get_or_insert(flaw);
            }
        }
        self.tree.extend(pairs.iter().map(|(key, value)| (&key[..], &value[..])));
        if let Some(next) = next {
            self.next_key = next;
            return Ok(None);
        }
        let (head, bytes) = (self.tree.head(&self.state), self.tree.bytes);
        let flaw = self.flaw.take();
        let flaw = flaw.or_else(|| self.totals.check(&self.state).err());
        Ok(Some(Sealed { head, bytes, flaw }))
    }
}
