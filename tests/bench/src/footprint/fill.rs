//! Memory and disk space that many small keys take.

use super::Args;
use crate::bulk::{self, KEY_BYTES, Writing};
use crate::system::{GrpcClient, Servers};
use crate::usage::{Memory, disk_bytes};
use mareedb_testbed::load::micros;
use serde::Serialize;
use std::time::{Duration, Instant};

/// Time between two looks at memory.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const SETTLE_LIMIT: Duration = Duration::from_secs(60);

/// Result of [`fill`].
#[derive(Debug, Serialize)]
pub struct Filled {
    /// Keys that were written.
    pub keys: u64,
    /// Time that the writes took.
    pub time_us: u64,
    /// Attempts beyond the first one, of all transactions.
    pub tried_again: u64,
    /// Time until sizes stayed the same; `None`: more than a minute.
    pub settled_us: Option<u64>,
    /// One for each node.
    pub nodes: Vec<FilledNode>,
}

/// Memory and disk space of one node.
#[derive(Debug, Serialize)]
pub struct FilledNode {
    /// Memory of all its processes when that was largest, during the writes.
    pub largest: Memory,
    /// Memory of all its processes, once sizes have settled.
    pub after: Memory,
    /// Memory of each process, at that time.
    pub processes: Vec<(&'static str, Memory)>,
    /// Size of the state machine's files.
    pub data_bytes: u64,
    /// Size of the log's files.
    pub log_bytes: u64,
}

/// Writes `args.keys` keys, then waits until sizes have settled.
///
/// # Errors
/// A write fails, or a process has died.
pub async fn fill(servers: &Servers, args: &Args) -> Result<Filled, String> {
    let processes = servers.all_processes();
    let memory = |node: usize| Memory::sum(processes[node].iter().map(|(_, pid)| *pid));
    let mut largest = vec![Memory::default(); processes.len()];
    let began = Instant::now();
    let value_bytes = usize::try_from(args.pair_bytes).unwrap_or(0) - KEY_BYTES;
    let plan = bulk::Plan {
        numbers: 0..args.keys,
        pair: move |number| bulk::scattered(number, value_bytes),
        txn_puts: args.txn_puts,
        clients: args.clients,
        grpc: GrpcClient::Tonic,
    };
    let mut writing = Writing::start(servers, plan).await?;
    let sample = |_: &Writing| {
        for (node, largest) in largest.iter_mut().enumerate() {
            let now = memory(node);
            if now.pss_kib > largest.pss_kib {
                *largest = now;
            }
        }
    };
    writing.finish(SAMPLE_INTERVAL, sample).await?;
    let time_us = micros(began.elapsed());
    eprintln!("  written in {:?}; waiting until sizes settle", began.elapsed());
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
    Ok(Filled { keys: args.keys, time_us, tried_again: writing.tried_again(), settled_us, nodes })
}
