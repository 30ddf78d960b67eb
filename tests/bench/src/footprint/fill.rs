//! Measures the memory and disk space used by many small keys.

use super::Args;
use crate::system::bulk::{self, BulkLoad, KEY_BYTES};
use crate::system::{GrpcClient, Servers};
use crate::usage::{Memory, disk_bytes};
use mareedb_testbed::load::micros;
use serde::Serialize;
use std::time::{Duration, Instant};

/// Interval between memory samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const SETTLE_LIMIT: Duration = Duration::from_secs(60);

/// Result of [`fill`].
#[derive(Debug, Serialize)]
pub struct Filled {
    /// Number of keys written.
    pub keys: u64,
    /// Time taken to write the keys.
    pub time_us: u64,
    /// Total number of transaction retries.
    pub tried_again: u64,
    /// Time until the data size stopped changing, or `None` if that took more than a minute.
    pub settled_us: Option<u64>,
    /// Results per node.
    pub nodes: Vec<FilledNode>,
}

/// Memory and disk space of one node.
#[derive(Debug, Serialize)]
pub struct FilledNode {
    /// Peak total memory of the node's processes during the writes.
    pub largest: Memory,
    /// Total memory of the node's processes after the data size has settled.
    pub after: Memory,
    /// Memory of each process after the data size has settled.
    pub processes: Vec<(&'static str, Memory)>,
    /// Size of the state machine's files.
    pub data_bytes: u64,
    /// Size of the log's files.
    pub log_bytes: u64,
}

/// Writes `args.keys` keys, then waits until the data size has settled.
///
/// # Errors
/// Returns an error if a write fails or a process dies.
pub async fn fill(servers: &Servers, args: &Args) -> Result<Filled, String> {
    let processes = servers.all_processes();
    let memory = |node: usize| Memory::sum(processes[node].iter().map(|(_, pid)| *pid));
    let mut largest = vec![Memory::default(); processes.len()];
    let started = Instant::now();
    let value_bytes = usize::try_from(args.pair_bytes).unwrap_or(0) - KEY_BYTES;
    let plan = bulk::Plan {
        numbers: 0..args.keys,
        pair: move |number| bulk::scattered(number, value_bytes),
        txn_puts: args.txn_puts,
        clients: args.clients,
        grpc: GrpcClient::Tonic,
    };
    let mut bulk_load = BulkLoad::start(servers, plan).await?;
    let sample = |_: &BulkLoad| {
        for (node, largest) in largest.iter_mut().enumerate() {
            let now = memory(node);
            if now.pss_kib > largest.pss_kib {
                *largest = now;
            }
        }
    };
    bulk_load.finish(SAMPLE_INTERVAL, sample).await?;
    let time_us = micros(started.elapsed());
    eprintln!("  written in {:?}; waiting for the data size to settle", started.elapsed());
    let settled_us = bulk::await_settled(servers, SETTLE_LIMIT).await;
    let nodes = (0..servers.count())
        .map(|node| {
            let (data, log) = servers.data_and_log(node);
            FilledNode {
                largest: largest[node],
                after: memory(node),
                processes: processes[node].iter().filter_map(|(name, pid)| Some((*name, Memory::of(*pid)?))).collect(),
                data_bytes: disk_bytes(&data),
                log_bytes: disk_bytes(&log),
            }
        })
        .collect();
    servers.check_unchanged(&processes)?;
    Ok(Filled { keys: args.keys, time_us, tried_again: bulk_load.retries(), settled_us, nodes })
}
