//! Measures the memory and CPU usage of idle nodes.

use crate::system::{Process, Servers};
use crate::usage::{self, Memory};
use std::time::{Duration, Instant};

/// Memory and CPU time of one idle node.
#[derive(Debug)]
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
        self.processes.iter().map(|process| process.cpu_percent).sum()
    }
}

/// Memory and CPU time of one process.
#[derive(Debug)]
pub struct IdleProcess {
    /// Name of the process, such as `storaged`.
    pub name: &'static str,
    /// Memory at the end of the measurement.
    pub memory: Memory,
    /// CPU usage during the measurement, as a percentage of one core.
    pub cpu_percent: f64,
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
    let seconds = started.elapsed().as_secs_f64();
    let usage_of = |(&(name, pid), before): (&Process, Duration)| IdleProcess {
        name,
        memory: Memory::of(pid).unwrap_or_default(),
        cpu_percent: used(pid).saturating_sub(before).as_secs_f64() / seconds * 100.0,
    };
    let idle = nodes
        .iter()
        .zip(before)
        .map(|(node, before)| IdleNode { processes: node.iter().zip(before).map(usage_of).collect() })
        .collect();
    servers.check_unchanged(&nodes)?;
    Ok(idle)
}
