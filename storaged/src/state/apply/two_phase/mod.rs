//! Applies the commands of transactions across partitions (ADR 70).
//!
//! A partition holds its part (`hold`), and later applies it at the revision that the meta group has decided (`finish`,
//! `rounds`). In between, whatever would change the part's outcome has to wait (`conflicts`). The parts of contended
//! transactions are held together (`series`).

pub(super) mod conflicts;
pub(super) mod finish;
pub(super) mod hold;
pub(super) mod rounds;
pub(super) mod series;

use super::batch::Batch;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::holds::{HoldRecord, StoredHold};
use bytes::Bytes;
use mareedb_ipc::wire::encode;
use mareedb_ipc::wire::stable::two_phase::TxnId;
use mareedb_planted::planted;
use std::sync::Arc;

/// A hold is stored in pairs of at most this size, because a snapshot cannot divide a pair between two messages.
const CHUNK_BYTES: usize = if cfg!(test) { 16 } else { 256 << 10 };

/// Stores a hold, in place of any earlier one of its transaction.
fn store(batch: &mut Batch, id: TxnId, record: HoldRecord) -> Result<(), StoreError> {
    release(batch, id)?;
    let encoded = Bytes::from(encode(&record));
    for (number, chunk) in (0..).zip(encoded.chunks(CHUNK_BYTES)) {
        batch.replace(keys::hold(id, number), None, Some(encoded.slice_ref(chunk)));
    }
    let hold = StoredHold { record: Arc::new(record), bytes: encoded.len() };
    Arc::make_mut(&mut batch.state.holds).by_id.insert(id, hold);
    Ok(())
}

/// Removes a transaction's hold and returns it, if there is one.
pub(super) fn release(batch: &mut Batch, id: TxnId) -> Result<Option<Arc<HoldRecord>>, StoreError> {
    let Some(StoredHold { record, bytes }) = Arc::make_mut(&mut batch.state.holds).by_id.remove(&id) else {
        return Ok(None);
    };
    for number in (0..).take(bytes.div_ceil(CHUNK_BYTES)) {
        batch.remove(keys::hold(id, number))?;
    }
    Ok(Some(record))
}

/// Drops the claims that have lapsed, and the holds whose deadline the clock has passed.
///
/// TXN-3: a transaction commits at or below its deadline, and revisions are applied in order, so such a hold would have
/// been finished by now if it had committed.
pub(super) fn expire(batch: &mut Batch) -> Result<(), StoreError> {
    if batch.state.holds.is_idle() {
        return Ok(());
    }
    let (now, now_ms) = (batch.state.clock, batch.state.logged_ms);
    conflicts::drop_claims(batch, |claim| claim.until_ms < now_ms)?;
    planted!(HoldNeverExpires => return Ok(()));
    let expired = batch.state.holds.records().filter(|(_, hold)| hold.deadline < now);
    for id in expired.map(|(id, _)| id).collect::<Vec<_>>() {
        release(batch, id)?;
    }
    Ok(())
}
