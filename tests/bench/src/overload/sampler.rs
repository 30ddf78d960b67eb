//! Samples the nodes' memory, leader and processes.

use crate::system::{Process, Servers};
use crate::usage::Memory;
use mareedb_testbed::cluster::Cluster;
use mareedb_testbed::http::json_u64;
use std::fmt;
use std::time::Duration;

/// Timeout for a node's status request, which can be slow under overload.
const STATUS_TIMEOUT: Duration = Duration::from_millis(900);

/// The state of all nodes at one time.
#[derive(Debug)]
pub struct Sample {
    /// Memory (PSS) of each process of each node, in KiB.
    pub pss_kib: Vec<Vec<(&'static str, u64)>>,
    /// Leader and term of the meta group, or `None` if no node responded in time.
    pub leader: Option<(String, u64)>,
    /// Processes that have exited or started since [`Sampler::new`].
    pub replaced: Vec<String>,
}

/// Takes samples and compares the running processes with the initial ones.
pub struct Sampler {
    first: Vec<Vec<Process>>,
}

impl Sampler {
    /// Creates a sampler with the currently running processes as its baseline.
    pub fn new(servers: &Servers) -> Sampler {
        Sampler { first: servers.all_processes() }
    }

    /// Takes a sample.
    pub async fn sample(&self, servers: &Servers) -> Sample {
        let nodes = servers.all_processes().into_iter().map(|node| {
            let memory = node.into_iter();
            let memory = memory.filter_map(|(name, pid)| Some((name, Memory::of(pid)?.pss_kib)));
            memory.collect::<Vec<_>>()
        });
        let mut sample = Sample { pss_kib: nodes.collect(), leader: None, replaced: servers.replaced(&self.first) };
        if let Some(cluster) = servers.cluster() {
            sample.leader = leader(cluster).await;
        }
        sample
    }
}

async fn leader(cluster: &Cluster) -> Option<(String, u64)> {
    for node in &cluster.nodes {
        let status = tokio::time::timeout(STATUS_TIMEOUT, node.get_json("/v1/cluster")).await;
        if let Ok(Ok(status)) = status
            && let Some(leader) = status["leader"].as_str()
        {
            return Some((leader.to_owned(), json_u64(&status["term"])?));
        }
    }
    None
}

impl Sample {
    /// Returns the highest total memory usage of any node.
    pub fn largest_node_kib(&self) -> u64 {
        self.pss_kib.iter().map(|node| node.iter().map(|(_, kib)| kib).sum()).max().unwrap_or(0)
    }

    /// Returns the highest memory usage of any process with the given name.
    pub fn largest_kib(&self, name: &str) -> u64 {
        let all = self.pss_kib.iter().flatten();
        all.filter(|(this, _)| *this == name).map(|(_, kib)| *kib).max().unwrap_or(0)
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "largest node {:>4} MiB; leader {:?}", self.largest_node_kib() / 1024, self.leader)?;
        if self.replaced.is_empty() { Ok(()) } else { write!(f, "; REPLACED {:?}", self.replaced) }
    }
}
