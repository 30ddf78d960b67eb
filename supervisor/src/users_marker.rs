//! Opens the file `has-users` in the data directory for gatewayd, which may open no files itself.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// To be called with the directory's lock.
pub(crate) fn open(data_dir: &Path) -> io::Result<OwnedFd> {
    let path = data_dir.join("has-users");
    let open = || File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(&path);
    // A node that was once started as root has left a file that its user cannot open.
    open().or_else(|_| fs::remove_file(&path).and_then(|()| open())).map(OwnedFd::from)
}
