//! Measures the memory and CPU usage of idle nodes.

use crate::system::Servers;
use crate::usage::{self, Memory};
use mareedb_testbed::load::micros;
use serde::Serialize;
use std::time::{Duration, Instant};

/// Memory and CPU time of one idle node.
#[derive(Debug, Serialize)]
pub struct IdleNode {
    /// Resource usage of each of the node's processes.
    pub processes: Vec<IdleProcess>,
}

impl IdleNode {
    /// Returns the total memory of the node's processes.
    pub fn memory(&self) -> Memory {
        let mut all = Memory::default();
        for process in &self.processes {
            all += process.memory;
        }
        all
    }

    /// Returns the total CPU usage of the node's processes as a percentage of one core.
    pub fn cpu_percent(&self) -> f64 {
        self.processes.iter().map(IdleProcess::cpu_percent).sum()
    }
}

/// Memory and CPU time of one process.
#[derive(Debug, Serialize)]
pub struct IdleProcess {
    /// Name of the process, such as `storaged`.
    pub name: &'static str,
    /// Memory at the end of the measurement.
    #[serde(flatten)]
    pub memory: Memory,
    /// CPU time during the measurement.
    pub cpu_us: u64,
    /// Length of the measurement.
    pub time_us: u64,
}

impl IdleProcess {
    /// Returns the CPU usage as a percentage of one core.
    pub fn cpu_percent(&self) -> f64 {
        self.cpu_us as f64 / self.time_us.max(1) as f64 * 100.0
    }
}

/// Measures the resource usage of the idle nodes over `time`.
///
/// # Errors
/// Returns an error if a process dies.
pub async fn measure(servers: &Servers, time: Duration) -> Result<Vec<IdleNode>, String> {
    let nodes = servers.all_processes();
    let used = |pid| usage::cpu(pid).unwrap_or_default();
    let before: Vec<Vec<Duration>> =
        nodes.iter().map(|node| node.iter().map(|(_, pid)| used(*pid)).collect()).collect();
    let started = Instant::now();
    tokio::time::sleep(time).await;
    let time_us = micros(started.elapsed());
    let idle = nodes
        .iter()
        .zip(before)
        .map(|(node, before)| IdleNode {
            processes: node
                .iter()
                .zip(before)
                .map(|((name, pid), before)| IdleProcess {
                    name,
                    memory: Memory::of(*pid).unwrap_or_default(),
                    cpu_us: micros(used(*pid).saturating_sub(before)),
                    time_us,
                })
                .collect(),
        })
        .collect();
    servers.check_unchanged(&nodes)?;
    Ok(idle)
}
