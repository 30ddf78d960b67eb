//! Keeps the node's files private to its user (SEC-20).
//!
//! The data directory itself keeps its mode, because it is often a volume that belongs to an installer.

use mareedb_planted::planted;
use nix::sys::stat::{Mode, umask};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The subdirectories that the node creates. The data directory may also contain unrelated entries such as
/// `lost+found`.
pub(crate) const NODE_DIRS: [&str; 2] = ["log", "state"];
/// The permissions of the group and of all other users.
const OTHERS: u32 = 0o077;

/// Returns the log and state directories, and those of their entries that are symbolic links, usually to another disk.
pub(crate) fn roots(data_dir: &Path) -> Vec<PathBuf> {
    let subdirs = NODE_DIRS.map(|name| data_dir.join(name));
    let entries = subdirs.iter().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
    let links = Vec::from_iter(entries.map(|entry| entry.path()).filter(|path| path.is_symlink()));
    subdirs.into_iter().chain(links).collect()
}

/// Closes the existing data to other users, and so all files that this process and its children create from now on.
pub(crate) fn make_private(data_dir: &Path) {
    planted!(FilesReadable => return);
    umask(Mode::from_bits_truncate(OTHERS));
    for path in roots(data_dir) {
        if let Ok(mode) = path.metadata().map(|it| it.mode())
            && mode & OTHERS != 0
            && let Err(error) = fs::set_permissions(&path, Permissions::from_mode(mode & !OTHERS))
        {
            let path = path.display();
            tracing::warn!(%error, "other users can access {path}: change its owner, or run: chmod 700 {path}");
        }
    }
}
