//! Bounds the work of one entry, because all later writes of the key space wait for it (WORK-1).
//!
//! The counts decide outcomes, so they depend only on the request and on the replicated state. The messages are stored
//! in outcomes, and must not change.

use super::Failure;
use crate::state::apply::txn::Abort;
use crate::state::legacy::Legacy;
use mareedb_planted::planted;

/// Maximum number of keys that a request compares or reads. It exceeds the number that the widest request can name.
const READ_KEYS_MAX: u64 = if cfg!(test) { 5_000 } else { 500_000 };
/// Maximum number of keys that a request or the end of a lease deletes in one revision.
pub(in crate::state::apply) const DELETED_KEYS_MAX: u64 = if cfg!(test) { 2_000 } else { 2_000_000 };
/// Maximum size of the stored keys and values that an entry reads, replaces or deletes.
pub(in crate::state::apply) const BYTES_MAX: u64 = if cfg!(test) { 256 << 20 } else { 4 << 30 };
/// A larger value is stored apart from its key, so a scan that does not need it does not read it.
pub(super) const SCANNED_VALUE_BYTES_MAX: usize = 4096;

/// The work that a request has caused so far.
#[derive(Default)]
pub(super) struct Work {
    is_limited: bool,
    read_keys: u64,
    deleted_keys: u64,
    bytes: u64,
}

impl Work {
    pub(super) fn new(legacy: Legacy) -> Work {
        planted!(WorkUnbounded => return Work::default());
        Work { is_limited: !legacy.has_unbounded_etcd_entries(), ..Work::default() }
    }

    pub(super) fn add_reads(&mut self, keys: usize) -> Result<(), Failure> {
        self.read_keys += keys as u64;
        self.check(self.read_keys <= READ_KEYS_MAX, || {
            format!("compares or reads over {READ_KEYS_MAX} keys; read large ranges outside the transaction")
        })
    }

    pub(super) fn add_deletion(&mut self) -> Result<(), Failure> {
        self.deleted_keys += 1;
        self.check(self.deleted_keys <= DELETED_KEYS_MAX, || {
            format!("deletes over {DELETED_KEYS_MAX} keys; delete smaller ranges")
        })
    }

    pub(super) fn add_bytes(&mut self, bytes: usize) -> Result<(), Failure> {
        self.bytes += bytes as u64;
        self.check(self.bytes <= BYTES_MAX, || {
            format!("reads, replaces or deletes over {} MiB; divide it into smaller requests", BYTES_MAX >> 20)
        })
    }

    fn check(&self, fits: bool, excess: impl FnOnce() -> String) -> Result<(), Failure> {
        if fits || !self.is_limited {
            return Ok(());
        }
        Err(Abort::invalid(format!("nothing was written, because it {}", excess())).into())
    }
}
