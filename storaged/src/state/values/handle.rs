//! Counts the open value files of all trees. A list reads values from many files in turn, so they stay open.

use nix::sys::resource::{Resource, getrlimit};
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

static OPEN: AtomicU64 = AtomicU64::new(0);
/// Value files may use a quarter of the process's file descriptors.
static OPEN_MAX: LazyLock<u64> =
    LazyLock::new(|| getrlimit(Resource::RLIMIT_NOFILE).map_or(256, |(soft, _)| (soft / 4).min(1 << 15)));

/// An open value file.
pub(super) struct Handle(File);

impl Handle {
    pub(super) fn open(path: &Path) -> io::Result<Handle> {
        let file = File::open(path)?;
        OPEN.fetch_add(1, Ordering::Relaxed);
        Ok(Handle(file))
    }

    /// Returns whether a handle should be closed for each one that is opened.
    pub(super) fn are_scarce() -> bool {
        OPEN.load(Ordering::Relaxed) > *OPEN_MAX
    }

    pub(super) fn file(&self) -> &File {
        &self.0
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        OPEN.fetch_sub(1, Ordering::Relaxed);
    }
}
