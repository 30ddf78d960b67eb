//! Creates a temporary file in the data directory on behalf of gatewayd, which is not allowed to open files.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Creates the file and removes its name. The caller must hold the directory's lock.
pub(crate) fn create(data_dir: &Path) -> io::Result<OwnedFd> {
    // Not every file system supports `O_TMPFILE`. A name is left over only if an earlier run was killed here.
    let path = data_dir.join("scratch");
    let create = || File::options().read(true).write(true).create_new(true).mode(0o600).open(&path);
    let file = create().or_else(|_| fs::remove_file(&path).and_then(|()| create()))?;
    fs::remove_file(&path)?;
    Ok(file.into())
}
