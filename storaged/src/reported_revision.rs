//! Keeps the highest revision in a response of the etcd API across restarts of the node (ETCD-14).
//!
//! gatewayd publishes the revision on its status page, which ends with the supervisor. storaged copies it to a file,
//! and publishes the file's value when it starts.

use mareedb_ipc::file_broker::SharedValue;
use mareedb_ipc::{Gauge, StatusPageReader, StatusPageWriter};
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const FILE: &str = "etcd-revision";
/// The interval between saves. It is that of etcd's backend, whose unsaved changes are invisible after a crash too.
const SAVE_INTERVAL: Duration = Duration::from_millis(100);

/// The file, and the status page from which it is updated.
pub(crate) struct ReportedRevision {
    path: PathBuf,
    gateway: StatusPageReader,
    saved: Mutex<u64>,
}

fn value_in(file: File) -> SharedValue<u64> {
    OwnedFd::from(file).into()
}

impl ReportedRevision {
    /// Publishes the saved revision on `own`, which must happen before any read is served.
    pub(crate) fn load(data_dir: &Path, own: &StatusPageWriter, gateway: StatusPageReader) -> Arc<ReportedRevision> {
        let path = data_dir.join(FILE);
        let saved = File::open(&path).ok().and_then(|file| value_in(file).read()).unwrap_or(0);
        own.set(Gauge::EtcdRevision, saved);
        Arc::new(ReportedRevision { path, gateway, saved: Mutex::new(saved) })
    }

    /// Starts the thread that saves the revision until the process exits.
    pub(crate) fn keep_saving(self: Arc<Self>) -> io::Result<()> {
        let run = move || {
            loop {
                self.save();
                std::thread::sleep(SAVE_INTERVAL);
            }
        };
        std::thread::Builder::new().name(FILE.to_owned()).spawn(run).map(drop)
    }

    /// Saves the revision if it has risen. After a failure, such as a full disk, the next call tries again.
    pub(crate) fn save(&self) {
        let mut saved = self.saved.lock();
        let revision = self.gateway.get(Gauge::EtcdRevision);
        if revision <= *saved {
            return;
        }
        let file =
            File::options().write(true).create(true).truncate(false).custom_flags(libc::O_DSYNC).open(&self.path);
        match file.and_then(|file| value_in(file).write(&revision)) {
            Ok(()) => *saved = revision,
            Err(error) => tracing::debug!(%error, "cannot write {}", self.path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::Role;
    use mareedb_ipc::testing::NodeInProcess;

    #[test]
    fn the_saved_revision_outlives_the_node_and_never_falls() {
        let dir = tempfile::tempdir().unwrap();
        let loaded = [300, 7, 0].map(|reported| {
            let node = NodeInProcess::small("{}");
            let [own, gateway] = [Role::Storage, Role::Gateway].map(|role| node.attach(role).status_page());
            let revision = ReportedRevision::load(dir.path(), &own, gateway.reader());
            gateway.set(Gauge::EtcdRevision, reported);
            revision.save();
            own.reader().get(Gauge::EtcdRevision)
        });
        assert_eq!(loaded, [0, 300, 300]);
        let file = std::fs::read(dir.path().join(FILE)).unwrap();
        assert_eq!(file, [&[2, 0, 0, 0], &crc32c::crc32c(&[0xac, 2]).to_le_bytes(), &[0xac, 2][..]].concat());
    }
}
