//! Makes a replica diverge from the others by writing one extra key. Only tests and the simulation use this.

use super::Replica;
use crate::state::apply::batch::Batch;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::Version;
use mareedb_ipc::wire::encode;
use mareedb_trust::leaf::Write;

/// The extra key of a diverged replica. Its value is the index of the entry that wrote it.
pub(crate) const DIVERGENT_KEY: &[u8] = b"~odd-outcome";

/// The way in which a state machine diverges. In both cases its digest and checksums remain self-consistent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Divergence {
    /// An entry writes an extra key, which changes its leaf.
    Leaf,
    /// An entry writes an extra key without changing its leaf. Only a seal detects this.
    Pair,
}

impl Replica {
    /// Injects the requested divergence, if any. Must be called before each entry is applied.
    pub(super) fn apply_divergence(&self, batch: &mut Batch, index: u64) -> Result<(), StoreError> {
        let Some(divergence) = self.next_divergence.lock().take() else {
            return Ok(());
        };
        let key = keys::current(DIVERGENT_KEY);
        if batch.state.chain.is_none() || batch.get(&key)?.is_some() {
            return Ok(());
        }
        let value = encode(&index);
        batch.state.data_bytes += (DIVERGENT_KEY.len() + value.len()) as u64;
        if divergence == Divergence::Leaf {
            let (key, value) = (DIVERGENT_KEY, Some(&value[..]));
            batch.add_leaf_write(Write { key, value });
        }
        let version = Version {
            create: batch.state.clock,
            modified: batch.state.clock,
            version: 1,
            value: Some(value.into()),
            expiry: None,
            user: String::new(),
        };
        batch.put(key, &version)
    }
}
