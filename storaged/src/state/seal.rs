//! Computes a seal: the Merkle root of a replica's whole state at one entry. The chain covers what was written; a seal covers what the files
//! hold. On the way the state is counted anew, which shows an edit that has left the digest alone.

use super::StoreError;
use super::batch;
use super::chain::Writes;
use super::records::StateRecord;
use super::replica::chunk;
use super::totals::Totals;
use super::tree::Held;
use mareedb_ipc::wire::lasting::log::KeyRange;
use mareedb_ipc::wire::lasting::tamperlock::Head;
use mareedb_trust::leaf::Write;
use mareedb_trust::merkle::Frontier;
use std::ops::Bound;

/// Bytes that are hashed in one step. Tests take several.
const STEP_BYTES: usize = if cfg!(test) { 256 } else { 1 << 20 };

/// Whether a pair is sealed: all that replicas must agree on. The chain is, by the state record. Old versions are not: each replica collects
/// them in its own time.
fn is_sealed(key: &[u8]) -> bool {
    batch::is_in_digest(key) || matches!(key.first(), Some(b'e' | b's'))
}

/// A seal that is being computed.
pub(super) struct Sealing {
    pairs: Held,
    state: StateRecord,
    next_key: Vec<u8>,
    tree: Frontier,
    totals: Totals,
    /// The first thing that was found wrong.
    flaw: Option<String>,
}

/// A seal that is computed.
pub(super) struct Sealed {
    pub(super) head: Head,
    /// Why the state is not what its own record says.
    pub(super) flaw: Option<String>,
}

impl Sealing {
    /// `pairs`: a complete tree (SM-8) with this record.
    pub(super) fn new(pairs: Held, state: StateRecord) -> Sealing {
        Sealing {
            pairs,
            state,
            next_key: Vec::new(),
            tree: Frontier::default(),
            totals: Totals::default(),
            flaw: None,
        }
    }

    /// Hashes the next pairs. `None`: there are more. Blocks for the disk.
    pub(super) fn step(&mut self, range: &KeyRange) -> Result<Option<Sealed>, StoreError> {
        let from = Bound::Included(std::mem::take(&mut self.next_key));
        let (pairs, next) = chunk(self.pairs.range(from, Bound::Unbounded), STEP_BYTES)?;
        let mut sealed = Writes::default();
        for (key, value) in &pairs {
            if let Err(flaw) = self.totals.add(key, value, range) {
                self.flaw.get_or_insert(flaw);
            }
            if is_sealed(key) {
                let value = Some(&value[..]);
                sealed.push(Write { key, value });
            }
        }
        for hash in sealed.hashes() {
            self.tree.push(hash);
        }
        if let Some(next) = next {
            self.next_key = next;
            return Ok(None);
        }
        let chain = self.state.chain.as_ref();
        let head = Head {
            size: chain.map_or(0, |chain| chain.tree.size()),
            root: self.tree.root(),
        };
        let flaw = self.flaw.take();
        let flaw = flaw.or_else(|| self.totals.check(&self.state).err());
        Ok(Some(Sealed { head, flaw }))
    }
}
