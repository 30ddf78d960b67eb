//! Samples the resource usage of the nodes and the latency of the requests.

use super::load::Latencies;
use super::trend::{self, Trend, percentile};
use crate::output::to_text;
use crate::system::Servers;
use crate::usage::{self, Memory, disk_bytes};
use serde::Serialize;
use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The usage of all processes of a node.
#[derive(Default, Serialize)]
struct Usage {
    /// The memory without the page cache, which the kernel fills up to the limit.
    memory_mib: f64,
    /// The data directory, without its reserve of free space.
    disk_mib: f64,
    descriptors: usize,
    #[serde(skip)]
    cpu: Duration,
}

/// The latency and the CPU usage since the previous sample, and the other figures at one moment.
#[derive(Serialize)]
pub(super) struct Sample {
    seconds: u64,
    write_p99_ms: f64,
    read_p99_ms: f64,
    /// The CPU usage of all nodes together.
    cores: f64,
    nodes: Vec<Usage>,
}

impl fmt::Display for Sample {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Sample { seconds, write_p99_ms, read_p99_ms, cores, nodes } = self;
        write!(
            out,
            "{seconds:>5} s: p99 of writes {write_p99_ms:.1} ms, of reads {read_p99_ms:.1} ms, {cores:.2} cores"
        )?;
        nodes.iter().try_for_each(|Usage { memory_mib, disk_mib, descriptors, .. }| {
            write!(out, " | {memory_mib:.0} MiB, disk {disk_mib:.0} MiB, {descriptors} fds")
        })
    }
}

#[derive(Clone)]
struct Node {
    pids: Vec<u32>,
    state: PathBuf,
}

impl Node {
    /// Returns `None` if a process has exited.
    fn usage(&self) -> Option<Usage> {
        let bytes = disk_bytes(self.state.parent()?).saturating_sub(disk_bytes(&self.state.join("ballast")));
        let mut total = Usage { disk_mib: bytes as f64 / f64::from(1 << 20), ..Usage::default() };
        for &pid in &self.pids {
            let memory = Memory::of(pid)?;
            total.memory_mib += (memory.anon_kib + memory.shmem_kib) as f64 / 1024.0;
            total.descriptors += usage::descriptors(pid)?;
            total.cpu += usage::total_cpu(pid)?;
        }
        Some(total)
    }
}

pub(super) struct Sampler {
    nodes: Vec<Node>,
    started: Instant,
    /// The time of the previous sample, and the nodes' CPU time until then.
    previous: (Instant, Duration),
}

impl Sampler {
    pub(super) fn new(servers: &Servers) -> Sampler {
        let node = |index| Node {
            pids: servers.processes(index).into_iter().map(|(_, pid)| pid).collect(),
            state: servers.data_and_log(index).0,
        };
        let (started, cpu) = (Instant::now(), servers.pids().into_iter().filter_map(usage::total_cpu).sum());
        Sampler { nodes: (0..servers.count()).map(node).collect(), started, previous: (started, cpu) }
    }

    pub(super) async fn sample(&mut self, latencies: Latencies) -> Result<Sample, String> {
        // On the clients' thread, this work would add to the latencies.
        let nodes = self.nodes.clone();
        let read = tokio::task::spawn_blocking(move || nodes.iter().map(Node::usage).collect::<Option<Vec<_>>>());
        let nodes = read.await.map_err(to_text)?.ok_or("a process has exited")?;
        let cpu: Duration = nodes.iter().map(|node| node.cpu).sum();
        let (since, cpu_before) = std::mem::replace(&mut self.previous, (Instant::now(), cpu));
        // If no request has completed, they have been waiting all this time.
        let p99 = |all: &[f64]| if all.is_empty() { since.elapsed().as_secs_f64() * 1e3 } else { percentile(all, 99) };
        Ok(Sample {
            seconds: self.started.elapsed().as_secs(),
            write_p99_ms: p99(&latencies.writes_ms),
            read_p99_ms: p99(&latencies.reads_ms),
            cores: cpu.saturating_sub(cpu_before).div_duration_f64(since.elapsed()),
            nodes,
        })
    }
}

/// Returns the trend of each figure.
pub(super) fn trends(samples: &[Sample]) -> Vec<Trend> {
    let of = |name: String, rule, figure: &dyn Fn(&Sample) -> f64| {
        Trend::of(name, &samples.iter().map(figure).collect::<Vec<_>>(), rule)
    };
    let mut trends = vec![
        of("p99 of writes in ms".into(), trend::LATENCY_MS, &|it| it.write_p99_ms),
        of("p99 of reads in ms".into(), trend::LATENCY_MS, &|it| it.read_p99_ms),
    ];
    for index in 0..samples.first().map_or(0, |sample| sample.nodes.len()) {
        let node = index + 1;
        trends.extend([
            of(format!("memory of node {node} in MiB"), trend::MEMORY_MIB, &|it| it.nodes[index].memory_mib),
            of(format!("disk of node {node} in MiB"), trend::DISK_MIB, &|it| it.nodes[index].disk_mib),
            of(format!("descriptors of node {node}"), trend::DESCRIPTORS, &|it| it.nodes[index].descriptors as f64),
        ]);
    }
    trends
}
