//! The options of a cluster under test, and the node settings that follow from them.

use crate::partitions;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::release::Release;
use mareedb_testbed::tls::Protection;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// `storage.history_ms`. Short retention bounds the data size in long runs.
pub(crate) const HISTORY: Duration = Duration::from_secs(15);
const ZONES: usize = 3;
/// The offsets of the nodes' wall clocks. No two differ by as much as `cluster.max_clock_offset_ms`.
const CLOCK_SKEWS_MS: [i64; 5] = [200, -200, 0, 100, -100];

/// Options for starting a test cluster.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The node's executable.
    pub server: PathBuf,
    /// Directory for data and logs, which is emptied; see [`mareedb_testbed::directory`].
    pub dir: PathBuf,
    /// Number of nodes.
    pub nodes: u8,
    /// Whether nodes run in network namespaces, which network faults need.
    pub network: bool,
    /// Whether each node has its own file system, which disk faults need.
    pub disks: bool,
    /// Whether the cluster runs in BFT mode, with Byzantine nodes.
    pub is_bft: bool,
    /// Whether partitions are spread over the nodes, split and moved.
    pub has_partitions: bool,
    /// Whether the nodes serve the etcd API, and the clients use it instead of the native APIs.
    pub uses_etcd: bool,
    /// The security mode. Users are not enabled in BFT mode, where each node has its own.
    pub protection: Protection,
    /// The release that forms the cluster. The first round then upgrades it to `server`.
    pub upgrades_from: Option<Release>,
    /// Number of gateway workers and storage shards on each node. With 0, two nodes have six workers and four
    /// shards, and the others one of each.
    pub threads: u8,
    /// Whether the nodes are in three zones.
    pub has_zones: bool,
    /// Whether the nodes' wall clocks differ throughout each round.
    pub has_skewed_clocks: bool,
    /// Megabytes of data to write before the first round. An eighth as much is added as history.
    pub fill_mb: u32,
}

impl Setup {
    /// Returns the options for three empty nodes on loopback addresses, without optional features.
    pub fn new(server: PathBuf, dir: PathBuf) -> Setup {
        Setup {
            server,
            dir,
            nodes: 3,
            network: false,
            disks: false,
            is_bft: false,
            has_partitions: false,
            uses_etcd: false,
            protection: Protection::Open,
            upgrades_from: None,
            threads: 0,
            has_zones: false,
            has_skewed_clocks: false,
            fill_mb: 0,
        }
    }

    /// Returns the configuration that all nodes share. Small segments cause the log to be recycled, purged and replaced
    /// by snapshots within a round. The rings are small enough to fill up, which requires a low request size limit.
    pub(super) fn shared_settings(&self) -> String {
        // With a short log, a large cluster would spend its rounds on copying all data after each fault.
        let log_bytes = (u64::from(self.fill_mb) * 128_000).max(16 << 20);
        format!(
            "[storage]\nsegment_bytes = 8388608\nlog_retain_bytes = {log_bytes}\nhistory_ms = {}\n\n\
             [limits]\nvalue_bytes_max = 131072\nrequest_bytes_max = 262144\nidempotency_ttl_ms = 120000\n\n\
             [ipc]\nlog_ring_bytes = 8388608\nclient_ring_bytes = 8388608\npeer_ring_bytes = 2097152\n",
            HISTORY.as_millis()
        )
    }

    /// Adds the settings of the optional features to the node with index `at`.
    pub(super) fn configure(&self, node: &Node, at: usize) -> io::Result<()> {
        if self.uses_etcd {
            node.enable_etcd()?;
            node.add_setting("etcd", "progress_ms = 100")?;
        }
        if self.has_partitions {
            node.add_setting("cluster", &partitions::settings(self.fill_mb))?;
        }
        if self.has_zones {
            node.add_setting("cluster", &format!("zone = \"zone-{}\"", at % ZONES))?;
        }
        if self.threads > 0 {
            node.add_setting("server", &format!("gateway_workers = {}", self.threads))?;
            // BFT mode always has one shard.
            node.add_setting("storage", &format!("shards = {}", if self.is_bft { 1 } else { self.threads }))?;
        }
        Ok(())
    }

    pub(super) fn clock_skew_ms(&self, at: usize) -> Option<i64> {
        self.has_skewed_clocks.then_some(CLOCK_SKEWS_MS[at % CLOCK_SKEWS_MS.len()])
    }
}
