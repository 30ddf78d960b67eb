//! Reclaims the disk space of large values that are no longer referenced.
//!
//! An unreferenced value file is removed with the next flush (SM-13). The live values of wasteful
//! files are rewritten. If there are many small files, the oldest are combined. Usage is unknown after a restart, so the
//! files are then checked one at a time.

use super::Pressure;
use crate::state::error::StoreError;
use crate::state::replica::Replica;
use crate::state::tree::Changes;
use crate::state::values::References;

/// Maximum number of files checked per call.
const FILES_PER_CALL_MAX: usize = 8;
/// Size of the chunks in which values are rewritten. Other batches can be written between chunks.
const CHUNK_BYTES: u64 = 1 << 20;
/// Size of unused files or rewritten values that triggers a flush.
const FLUSH_BYTES: u64 = 16 << 20;

impl Replica {
    /// Checks some of the value files that are due. Returns whether there may be more. Blocks on disk I/O.
    pub(crate) fn reclaim(&self, pressure: Pressure) -> Result<bool, StoreError> {
        let (values, mut has_more) = (self.tree().values(), true);
        values.set_space_scarce(pressure >= Pressure::Scarce);
        for at in 0..FILES_PER_CALL_MAX {
            let Some(file) = values.next_due(at == 0) else {
                has_more = false;
                break;
            };
            let pin = self.tree().pin();
            let (references, is_due) = values.references(file, pin.stored())?;
            if references.is_empty() {
                values.set_unused(file, pin.seqno())?;
            } else if is_due {
                drop(pin);
                // Copies that cannot be flushed would block every later flush, including those that free space.
                if values.can_rewrite(file, self.unflushed() + references.iter().map(|(_, bytes)| bytes).sum::<u64>()) {
                    self.rewrite_values(file, &references)?;
                } else {
                    self.cleanup.lock().set_out_of_space();
                    has_more = false;
                }
            }
        }
        let unused = values.unused_bytes(&self.tree().readers());
        if unused >= FLUSH_BYTES
            || unused > 0 && pressure == Pressure::Full
            || !has_more && unused > CHUNK_BYTES.max(self.disk_bytes() / 16)
        {
            self.flush_for_cleanup()?;
        }
        Ok(has_more)
    }

    /// Rewrites the live values of a file, which moves them into a new file.
    fn rewrite_values(&self, file: u64, references: &References) -> Result<(), StoreError> {
        let mut rest = &references[..];
        while !rest.is_empty() {
            // On a full disk the flush fails, which stops more values from being loaded into memory.
            if self.unflushed() >= FLUSH_BYTES {
                self.flush_for_cleanup()?;
            }
            let mut bytes = 0;
            let fits = |(_, more): &&(Vec<u8>, u64)| {
                bytes += more;
                bytes <= CHUNK_BYTES
            };
            let (part, others) = rest.split_at(rest.iter().take_while(fits).count().max(1));
            rest = others;
            let mut changes = Changes::new();
            let pin = self.tree().pin();
            for (key, _) in part {
                changes.insert(key.clone(), pin.get(key)?);
            }
            drop(pin);
            let writer = self.lock_writer();
            if writer.replaced {
                return Ok(());
            }
            // Skip keys that were modified concurrently and no longer point to this file.
            let now = self.tree().pin();
            let mut kept = Changes::new();
            for (key, value) in changes {
                if let Some(pointer) = now.pointer_of(&key)?.filter(|at| at.file == file) {
                    self.tree().values().release(&pointer);
                    kept.insert(key, value);
                }
            }
            self.write(kept);
        }
        Ok(())
    }
}
