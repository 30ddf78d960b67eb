//! `admin.sock` in the data directory. Who may open it can read the data anyway, and administers the node without credentials (SEC-14).

use mareedb_config::ADMIN_SOCKET;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

/// The listening socket. Its file is removed with it.
pub(crate) struct AdminSocket {
    listener: UnixListener,
    dir: File,
}

/// The socket by the directory's descriptor: an address has 107 bytes at most.
fn short_path(dir: &File) -> PathBuf {
    format!("/proc/self/fd/{}/{ADMIN_SOCKET}", dir.as_raw_fd()).into()
}

impl AdminSocket {
    /// To be called with the directory's lock, and before other threads make files.
    pub(crate) fn bind(data_dir: &Path) -> io::Result<AdminSocket> {
        let dir = File::open(data_dir)?;
        let path = short_path(&dir);
        // That of a node that was killed.
        let _ = fs::remove_file(&path);
        // Nobody else is to connect before the mode is set.
        let mask = nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));
        let listener = UnixListener::bind(&path);
        nix::sys::stat::umask(mask);
        let socket = AdminSocket { listener: listener?, dir };
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        Ok(socket)
    }

    pub(crate) fn fd(&self) -> RawFd {
        self.listener.as_raw_fd()
    }
}

impl Drop for AdminSocket {
    fn drop(&mut self) {
        // The next start removes it otherwise.
        let _ = fs::remove_file(short_path(&self.dir));
    }
}
