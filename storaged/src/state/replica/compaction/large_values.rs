//! Gives back the room of large values that were forgotten.
//!
//! A file that no version refers to goes with the next flush (SM-13). Of one that is less than half used the rest is written anew; so
//! are the oldest of many small ones, into one. After a start nobody knows how much of a file is used: so one after the other is looked at.

use super::Pressure;
use crate::state::error::StoreError;
use crate::state::replica::Replica;
use crate::state::tree::Changes;
use crate::state::values::Users;

/// So many files are looked at in a row.
const AT_ONCE: usize = 8;
/// Values are written anew in parts of so many bytes, between which other batches are written.
const PART_BYTES: u64 = 1 << 20;
/// With so many bytes in files that are to go, or written anew, the tree is flushed.
const FLUSH_BYTES: u64 = 16 << 20;

impl Replica {
    /// Looks at some of the files that are due. Returns whether there may be more. Blocks for the disk.
    pub(crate) fn reclaim(&self, pressure: Pressure) -> Result<bool, StoreError> {
        let (values, mut has_more) = (self.tree().values(), true);
        values.set_space_scarce(pressure >= Pressure::Scarce);
        for at in 0..AT_ONCE {
            let Some(file) = values.next_due(at == 0) else {
                has_more = false;
                break;
            };
            let pin = self.tree().pin();
            let (users, is_due) = values.users(file, pin.number())?;
            if users.is_empty() {
                values.set_unused(file, pin.number())?;
            } else if is_due {
                drop(pin);
                // Copies that cannot be flushed would block every later flush, including those that free space.
                if self.tree().can_flush(self.unflushed() + users.iter().map(|(_, bytes)| bytes).sum::<u64>()) {
                    self.write_anew(file, &users)?;
                } else {
                    has_more = false;
                }
            }
        }
        let unused = values.unused_bytes(&self.tree().readers());
        if unused >= FLUSH_BYTES || unused > 0 && pressure == Pressure::Full {
            self.flush_for_cleanup()?;
        }
        Ok(has_more)
    }

    /// Writes the values that are still used, which puts them into a new file.
    fn write_anew(&self, file: u64, users: &Users) -> Result<(), StoreError> {
        let mut rest = &users[..];
        while !rest.is_empty() {
            // On a full disk this fails, and no more is brought into memory.
            if self.unflushed() >= FLUSH_BYTES {
                self.flush()?;
            }
            let mut bytes = 0;
            let fits = |(_, more): &&(Vec<u8>, u64)| {
                bytes += more;
                bytes <= PART_BYTES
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
            // Those that were changed meanwhile are not in this file any more.
            let now = self.tree().pin();
            let mut kept = Changes::new();
            for (key, value) in changes {
                if let Some(place) = now.place_of(&key)?.filter(|at| at.file == file) {
                    self.tree().values().forget(&place);
                    kept.insert(key, value);
                }
            }
            self.write(kept);
        }
        Ok(())
    }
}
