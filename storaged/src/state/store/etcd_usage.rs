//! Reports the size of the etcd key space for the status page.

use super::Store;
use mareedb_ipc::EtcdUsage;
use mareedb_ipc::wire::ETCD_GROUP;

impl Store {
    /// Returns the size of the local replica of the etcd group, or `None` if there is none.
    pub fn etcd_usage(&self) -> Option<EtcdUsage> {
        let replica = self.replica(ETCD_GROUP).ok()?;
        let disk_bytes = replica.disk_bytes();
        Some(replica.with_state(|state| EtcdUsage {
            revision: state.clock.0,
            compact_revision: state.oldest_readable().0,
            data_bytes: state.data_bytes,
            disk_bytes,
            quota_bytes: state.rules.quota_bytes,
            history_ms: state.rules.history_ms,
            leases: state.extension.leases,
            is_restoring: state.extension.is_restoring(),
        }))
    }
}
