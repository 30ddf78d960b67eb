//! This node's settings for the etcd group, and its part in starting the group ([`crate::partitions::etcd`]).

use crate::host::Host;
use crate::host::cluster::own_addr;
use crate::members::{EtcdRecord, Metadata};
use crate::messages::partition_report::{EtcdLimits, EtcdSettings};
use mareedb_config::TlsMode;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::stable::command::{ETCD_LEVEL, Rules};
use mareedb_ipc::wire::{ETCD_GROUP, NodeId, ReplicaId};

/// Whether a group may be announced. A new etcd group rejects writes until its leader has raised its format level.
pub(super) fn is_usable(state: &PartitionState) -> bool {
    !state.group.is_etcd() || state.level >= ETCD_LEVEL
}

impl Host {
    /// Returns the etcd settings in this node's configuration, or `None` if it does not serve that API.
    pub(super) fn own_etcd_settings(&self) -> Option<EtcdSettings> {
        let etcd = Some(&self.config.etcd).filter(|etcd| etcd.enabled)?;
        let scheme = if self.config.tls.mode == TlsMode::Required { "https" } else { "http" };
        let url = match etcd.advertise_url.as_str() {
            "" => format!("{scheme}://{}", own_addr(&self.config, etcd.port)),
            url => url.to_owned(),
        };
        Some(EtcdSettings { url, limits: EtcdLimits { quota_bytes: etcd.quota_bytes, history_ms: etcd.history_ms } })
    }

    /// Returns the settings that this node writes to the etcd group's log when it leads. A node that does not serve the
    /// API uses the limits of those that do, and therefore has none until it has read the metadata.
    pub(crate) fn etcd_rules(&self) -> Option<Rules> {
        let EtcdLimits { quota_bytes, history_ms } = match self.own_etcd_settings() {
            Some(own) => own.limits,
            None => self.cluster.metadata()?.etcd.as_ref()?.limits,
        };
        Some(Rules { quota_bytes, history_ms, ..self.rules() })
    }

    /// Passes [`Host::etcd_rules`] on to the local replica.
    pub(crate) fn update_etcd_rules(&self) {
        if let Some((replica, rules)) = self.groups.get(ETCD_GROUP).zip(self.etcd_rules()) {
            replica.proposals().set_rules(rules);
        }
    }

    /// Returns the etcd group's record if `replica` is part of its first membership.
    pub(crate) fn initial_etcd_record(&self, replica: ReplicaId) -> Option<EtcdRecord> {
        let record = self.cluster.metadata()?.etcd.as_deref()?;
        record.initial_members.locations.contains_key(&replica).then(|| record.clone())
    }

    /// Whether this node should become the first leader of a new etcd group.
    pub(crate) fn is_etcd_founder(&self) -> bool {
        let record = self.cluster.metadata().and_then(|metadata| metadata.partitions.get(&ETCD_GROUP));
        record.is_some_and(|record| record.is_pending && record.leader == self.cluster.my_id())
    }

    /// Whether this node leads the etcd group but does not know its state. storaged does not announce a first entry.
    pub(super) fn is_etcd_state_awaited(&self) -> bool {
        self.partitions.state(ETCD_GROUP).is_none()
            && self.groups.get(ETCD_GROUP).is_some_and(|own| own.raft().is_leader())
    }

    /// Whether a new voter of an unpartitioned cluster does not vote in the etcd group yet.
    pub(crate) fn awaits_etcd_vote(&self, metadata: &Metadata, node: NodeId) -> bool {
        let report = self.partitions.leaders.last(ETCD_GROUP).filter(|_| !metadata.has_native_records());
        report.is_some_and(|report| !report.replicas.iter().any(|it| it.node == node && report.is_voter(it.id)))
    }
}
