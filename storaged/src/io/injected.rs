//! Lets a unit test override the free disk space and make syncs fail. An override applies to the test's thread until
//! its guard is dropped.

use std::cell::Cell;
use std::io;

thread_local! {
    static FREE_BYTES: Cell<Option<u64>> = const { Cell::new(None) };
    static SYNC_ERROR: Cell<Option<i32>> = const { Cell::new(None) };
}

/// Returns the injected number of free bytes, if any.
pub(super) fn free_bytes() -> Option<u64> {
    FREE_BYTES.get()
}

/// Returns the injected error for directory syncs, if any.
pub(super) fn dir_sync() -> io::Result<()> {
    match SYNC_ERROR.get() {
        Some(code) => Err(io::Error::from_raw_os_error(code)),
        None => Ok(()),
    }
}

/// A guard that overrides the free disk space.
pub(crate) struct FreeBytes(());

impl FreeBytes {
    pub(crate) fn set(bytes: u64) -> FreeBytes {
        FREE_BYTES.set(Some(bytes));
        FreeBytes(())
    }
}

impl Drop for FreeBytes {
    fn drop(&mut self) {
        FREE_BYTES.set(None);
    }
}

/// A guard that makes directory syncs fail.
pub(crate) struct FailingSync(());

impl FailingSync {
    pub(crate) fn with(errno: i32) -> FailingSync {
        SYNC_ERROR.set(Some(errno));
        FailingSync(())
    }
}

impl Drop for FailingSync {
    fn drop(&mut self) {
        SYNC_ERROR.set(None);
    }
}
