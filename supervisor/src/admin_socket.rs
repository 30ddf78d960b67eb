//! The `admin.sock` socket in the data directory. It grants admin access without credentials, because any user who can
//! open it can already read the data (SEC-14).

use mareedb_config::ADMIN_SOCKET;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

/// The listening admin socket. Dropping it removes the socket file.
pub(crate) struct AdminSocket {
    listener: UnixListener,
    dir: File,
}

/// Returns a path to the socket through the directory's descriptor, because socket addresses are limited to 107 bytes.
fn short_path(dir: &File) -> PathBuf {
    format!("/proc/self/fd/{}/{ADMIN_SOCKET}", dir.as_raw_fd()).into()
}

impl AdminSocket {
    /// Binds the socket. The caller must hold the directory's lock, and must have set the umask (SEC-20), which keeps
    /// other users from connecting before the permissions are set.
    pub(crate) fn bind(data_dir: &Path) -> io::Result<AdminSocket> {
        let dir = File::open(data_dir)?;
        let path = short_path(&dir);
        // Remove any stale socket left by a node that was killed.
        let _ = fs::remove_file(&path);
        let socket = AdminSocket { listener: UnixListener::bind(&path)?, dir };
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        Ok(socket)
    }

    pub(crate) fn fd(&self) -> RawFd {
        self.listener.as_raw_fd()
    }
}

impl Drop for AdminSocket {
    fn drop(&mut self) {
        // If this fails, the next start removes the file.
        let _ = fs::remove_file(short_path(&self.dir));
    }
}
