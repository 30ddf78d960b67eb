//! Measures the memory of idle nodes that run the default threads for many cores.

use crate::footprint::idle;
use crate::system::{Api, Servers};
use serde::Serialize;
use std::fmt;
use std::time::Duration;

/// The memory of the largest node of an idle cluster.
#[derive(Serialize)]
pub(super) struct IdleMemory {
    system: Api,
    cores: u32,
    /// The proportional set size of all of the node's processes.
    pss_kib: u64,
    /// The node's CPU time, as a percentage of one core.
    cpu_percent: f64,
}

impl IdleMemory {
    /// Leaves the nodes idle for `time`, and then measures them.
    pub(super) async fn measure(
        servers: &Servers,
        system: Api,
        cores: u32,
        time: Duration,
    ) -> Result<IdleMemory, String> {
        let nodes = idle::measure(servers, time).await?;
        let largest = nodes.iter().max_by_key(|node| node.memory().pss_kib).ok_or("the cluster has no nodes")?;
        Ok(IdleMemory { system, cores, pss_kib: largest.memory().pss_kib, cpu_percent: largest.cpu_percent() })
    }
}

impl fmt::Display for IdleMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let IdleMemory { system, cores, pss_kib, cpu_percent } = self;
        let mib = pss_kib.div_ceil(1024);
        write!(f, "An idle node of {system} that sees {cores} cores uses {mib} MiB and {cpu_percent:.1} % of a core.")
    }
}
