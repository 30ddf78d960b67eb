//! This node's settings for the etcd group ([`crate::partitions::etcd`]).

use crate::host::cluster::{Cluster, own_addr};
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::messages::partition_report::{EtcdLimits, EtcdSettings};
use mareedb_ipc::wire::ETCD_GROUP;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::stable::command::{MIN_LEVEL, Rules};

/// Whether a group may be announced. A new etcd group rejects writes until its leader has raised its format level.
pub(super) fn is_usable(state: &PartitionState) -> bool {
    !state.group.is_etcd() || state.level >= MIN_LEVEL
}

/// Returns the etcd settings in this node's configuration, or `None` if it does not serve that API.
pub(super) fn own_etcd_settings(io: &Io) -> Option<EtcdSettings> {
    let etcd = Some(&io.config.etcd).filter(|etcd| etcd.enabled)?;
    let scheme = if io.requires_tls() { "https" } else { "http" };
    let url = match etcd.advertise_url.as_str() {
        "" => format!("{scheme}://{}", own_addr(&io.config, etcd.port)),
        url => url.to_owned(),
    };
    Some(EtcdSettings { url, limits: EtcdLimits { quota_bytes: etcd.quota_bytes, history_ms: etcd.history_ms } })
}

/// Returns the settings that this node writes to the etcd group's log when it leads. A node that does not serve the
/// API uses the limits of those that do, and therefore has none until it has read the metadata.
pub(crate) fn etcd_rules(io: &Io, cluster: &Cluster) -> Option<Rules> {
    let EtcdLimits { quota_bytes, history_ms } = match own_etcd_settings(io) {
        Some(own) => own.limits,
        None => cluster.metadata()?.etcd.as_ref()?.limits,
    };
    Some(Rules { quota_bytes, history_ms, ..io.rules() })
}

/// Passes [`etcd_rules`] on to the local replica.
pub(crate) fn update_etcd_rules(io: &Io, cluster: &Cluster, groups: &Groups) {
    if let Some((replica, rules)) = groups.get(ETCD_GROUP).zip(etcd_rules(io, cluster)) {
        replica.proposals().set_rules(rules);
    }
}
