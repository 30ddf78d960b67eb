//! Reports work that waits for room on a full disk.

use std::fmt::Arguments;

/// Whether there was no room for a piece of work when it was tried last. Only a change is reported, not each try: the journal may be on
/// the same disk.
#[derive(Default)]
pub(crate) struct FullDisk(bool);

impl FullDisk {
    /// To be called after each try. `what`: the work, and its error.
    pub(crate) fn report(&mut self, full: bool, what: Arguments<'_>) {
        if std::mem::replace(&mut self.0, full) == full {
            return;
        }
        if full {
            tracing::error!("{what}; tried again until there is room");
        } else {
            tracing::info!("{what}: the disk has room again");
        }
    }
}
