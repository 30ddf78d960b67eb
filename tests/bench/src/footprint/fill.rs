//! Measures the memory and disk space used by many small keys.

use super::{Args, memory_row};
use crate::system::bulk::{self, BulkLoad, KEY_BYTES};
use crate::system::{GrpcClient, Servers};
use crate::usage::{Memory, disk_bytes};
use std::time::{Duration, Instant};

/// Interval between memory samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const SETTLE_LIMIT: Duration = Duration::from_secs(60);
/// Combined size of a key and its value.
const PAIR_BYTES: usize = 100;

/// Writes `args.keys` keys, waits until the data size has settled, and prints each node's memory and disk usage.
///
/// # Errors
/// Returns an error if a write fails or a process dies.
pub async fn fill(servers: &Servers, args: &Args) -> Result<(), String> {
    let processes = servers.all_processes();
    let memory = |node: usize| Memory::sum(processes[node].iter().map(|(_, pid)| *pid));
    let mut largest = vec![Memory::default(); processes.len()];
    let started = Instant::now();
    let plan = bulk::Plan {
        numbers: 0..args.keys,
        pair: |number| bulk::scattered(number, PAIR_BYTES - KEY_BYTES),
        txn_puts: 100,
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
    let elapsed = started.elapsed();
    let settled = bulk::await_settled(servers, SETTLE_LIMIT).await;
    servers.check_unchanged(&processes)?;
    println!(
        "{}: {} keys of {PAIR_BYTES} bytes, written in {elapsed:.1?} ({} transaction retries), settled after {}",
        servers.api,
        args.keys,
        bulk_load.retries(),
        settled.map_or("more than a minute".into(), |time| format!("{time:.1?}")),
    );
    for (node, largest) in largest.into_iter().enumerate() {
        for (name, pid) in &processes[node] {
            println!("{}", memory_row(node, name, Memory::of(*pid).unwrap_or_default()));
        }
        println!("{}\n{}", memory_row(node, "all", memory(node)), memory_row(node, "largest", largest));
        let (data, log) = servers.data_and_log(node);
        let [data, log] = [data, log].map(|path| disk_bytes(&path) as f64 / args.keys as f64);
        println!("  {:<6} {:<11} {data:.0} data bytes and {log:.0} log bytes per key", node + 1, "disk");
    }
    Ok(())
}
