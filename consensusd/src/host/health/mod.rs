//! The condition of this node's disk, clock and progress, and what the other members report about their own.

mod clock_monitor;
mod disk_monitor;
mod progress;

pub(super) use progress::Work;

use super::cluster::Cluster;
use super::io::Io;
use crate::members::Observation;
use clock_monitor::ClockMonitor;
use disk_monitor::DiskMonitor;
use mareedb_config::Config;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::stable::hello::PeerHello;
use progress::ProgressMonitor;

/// The conditions that apply to all groups on this node.
pub(super) struct Health {
    pub disk: DiskMonitor,
    pub clocks: ClockMonitor,
    pub progress: ProgressMonitor,
    /// Whether this process is about to stop.
    pub is_stopping: bool,
}

impl Health {
    /// Creates the monitors. `clock_ahead_ms` is the excessive clock offset that the previous run found, if any.
    pub(super) fn new(config: &Config, clock_ahead_ms: Option<u64>) -> Health {
        Health {
            disk: DiskMonitor::default(),
            clocks: ClockMonitor::restored(clock_ahead_ms),
            progress: ProgressMonitor::new(config),
            is_stopping: false,
        }
    }

    /// Whether this node could persist a vote immediately, and is not about to stop.
    pub(super) fn can_lead(&self) -> bool {
        !self.is_stopping && !self.disk.is_stalled() && self.disk.is_storage_available()
    }

    /// Returns the currently observed state of a node, without that of its replicas.
    pub(super) fn observe(&self, io: &Io, cluster: &Cluster, id: NodeId, last_online_at: u64, now: u64) -> Observation {
        if Some(id) == cluster.my_id() {
            return Observation {
                silence_ms: Some(0),
                identity: Some(cluster.identity()),
                report: cluster.report(),
                can_write: !self.disk.is_stalled(),
                ..Observation::default()
            };
        }
        let Some(addr) = io.rpc.addresses().get(id) else {
            return Observation::default();
        };
        let is_online = cluster.peers.is_online(&addr, now);
        let peer = cluster.peers.get(&addr);
        let hello = peer.and_then(|peer| peer.hello.as_ref());
        // SEC-21: the report has the key that the metadata will pin.
        let incarnation = cluster.metadata().and_then(|metadata| Some(metadata.nodes.get(&id)?.info.incarnation));
        let is_another_node = hello.zip(incarnation).is_some_and(|(hello, own)| hello.identity.incarnation != own);
        // If this node cannot reach the advertised address, the others could not either.
        let is_reachable = |hello: &&PeerHello| is_online && cluster.peers.is_run(&hello.identity.addr, hello.start);
        Observation {
            silence_ms: cluster.peers.silence(&addr, now).filter(|_| is_online),
            offline_ms: now.saturating_sub(last_online_at),
            identity: hello.filter(is_reachable).map(|hello| hello.identity.clone()),
            report: peer.filter(|_| !is_another_node).and_then(|peer| peer.report.clone()),
            can_write: !cluster.peers.is_disk_stalled(&addr, now),
            ..Observation::default()
        }
    }
}
