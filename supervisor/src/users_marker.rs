//! Opens the `has-users` file in the data directory on behalf of gatewayd, which is not allowed to open it.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Opens or creates the marker file. The caller must hold the directory's lock.
pub(crate) fn open(data_dir: &Path) -> io::Result<OwnedFd> {
    let path = data_dir.join("has-users");
    let open = || File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(&path);
    // An earlier run as root may have left a file that the node's user cannot open, so replace it.
    open().or_else(|_| fs::remove_file(&path).and_then(|()| open())).map(OwnedFd::from)
}
