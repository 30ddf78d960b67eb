//! Writes files atomically, without ever exposing them with broader permissions than intended.

use crate::failure::Failure;
use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// Atomically replaces a file, following symlinks. `owner` sets the user and group, which default to those of this
/// process.
pub fn write(path: &Path, content: &[u8], mode: u32, owner: Option<(u32, u32)>) -> Result<(), Failure> {
    let written = || {
        let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let dir = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        let own = file.as_file().metadata()?;
        if let Some((user, group)) = owner.filter(|owner| *owner != (own.uid(), own.gid())) {
            std::os::unix::fs::fchown(&file, Some(user), Some(group))?;
        }
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
        file.write_all(content)?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        File::open(dir)?.sync_all()
    };
    written().map_err(|error: io::Error| {
        let remedy = crate::failure::file_remedy(&error);
        Failure::Local(format!("{} cannot be written: {}\n       {remedy}", path.display(), error.kind()))
    })
}

/// Returns an error if `path` exists, to prevent a key from being overwritten.
pub fn ensure_absent(path: &Path, remedy: &str) -> Result<(), Failure> {
    match path.symlink_metadata() {
        Ok(_) => {
            Err(Failure::Local(format!("{} already exists; nothing was written\n       {remedy}", path.display())))
        }
        Err(_) => Ok(()),
    }
}
