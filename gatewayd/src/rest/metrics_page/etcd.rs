//! Metrics of the etcd key space. A node without a replica of it has no samples.

use super::text::Text;
use mareedb_ipc::EtcdUsage;

pub(super) fn usage(out: &mut Text, usage: Option<EtcdUsage>) {
    let values = usage.unwrap_or_default();
    for (name, help, value) in [
        ("mareedb_etcd_revision", "Current revision of the etcd key space.", values.revision),
        ("mareedb_etcd_compact_revision", "Revision of the last compaction, or 0.", values.compact_revision),
        ("mareedb_etcd_data_bytes", "Size of the current etcd keys and values.", values.data_bytes),
        ("mareedb_etcd_disk_bytes", "Size of the etcd key space on disk, with old versions.", values.disk_bytes),
        ("mareedb_etcd_quota_bytes", "Quota for the etcd keys and values, or 0.", values.quota_bytes),
        ("mareedb_etcd_history_seconds", "Retention of old versions, or 0 if unlimited.", values.history_ms / 1_000),
        ("mareedb_etcd_leases", "Leases of the etcd API.", values.leases),
    ] {
        out.family(name, "gauge", help);
        if usage.is_some() {
            out.sample(name, &[], value as f64);
        }
    }
}
