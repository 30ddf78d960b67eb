//! Prints the results as tables.

use super::restart::Restart;
use super::{Args, SystemResults};
use crate::usage::Memory;
use mareedb_testbed::cluster::DAEMONS;
use mareedb_testbed::failover::{Round, median_and_max_stall_ms};

fn mib(kib: u64) -> f64 {
    kib as f64 / 1024.0
}

fn columns(memory: Memory) -> String {
    format!(
        "{:>7.1} {:>7.1} {:>7.1} {:>7.1}",
        mib(memory.pss_kib),
        mib(memory.anon_kib),
        mib(memory.file_kib),
        mib(memory.shmem_kib)
    )
}

/// Prints the results of all systems.
#[allow(clippy::print_stdout, reason = "the benchmark prints its results")]
pub fn print(args: &Args, all: &[SystemResults]) {
    println!("memory columns in MiB: total PSS, heap, executable, shared memory; CPU in percent of one core");
    for figures in all {
        println!("\n{}: idle for {} s", figures.system, figures.idle_ms / 1000);
        for (number, node) in figures.idle.iter().enumerate() {
            for process in &node.processes {
                println!(
                    "  {:<6} {:<11} {}   CPU {:>5.2}",
                    number + 1,
                    process.name,
                    columns(process.memory),
                    process.cpu_percent()
                );
            }
            println!("  {:<6} {:<11} {}   CPU {:>5.2}", number + 1, "all", columns(node.memory()), node.cpu_percent());
        }
        if let Some(filled) = &figures.filled {
            println!(
                "{}: {} keys of {} bytes, written in {:.1} s ({} transaction retries), settled after {}",
                figures.system,
                filled.keys,
                args.pair_bytes,
                filled.time_us as f64 / 1e6,
                filled.tried_again,
                filled.settled_us.map_or("more than a minute".into(), |us| format!("{:.1} s", us as f64 / 1e6)),
            );
            for (number, node) in filled.nodes.iter().enumerate() {
                for (name, memory) in &node.processes {
                    println!("  {:<6} {name:<11} {}", number + 1, columns(*memory));
                }
                println!("  {:<6} {:<11} {}", number + 1, "all", columns(node.after));
                println!("  {:<6} {:<11} {}", number + 1, "largest", columns(node.largest));
                println!(
                    "  {:<6} {:<11} {:.0} data bytes and {:.0} log bytes per key",
                    number + 1,
                    "disk",
                    node.data_bytes as f64 / filled.keys as f64,
                    node.log_bytes as f64 / filled.keys as f64
                );
            }
        }
        for graceful in [true, false] {
            let mut matching: Vec<&Restart> =
                figures.restarts.iter().filter(|restart| restart.graceful == graceful).collect();
            matching.sort_by_key(|restart| restart.read_us);
            if let (Some(middle), Some(last)) = (matching.get(matching.len() / 2), matching.last()) {
                println!(
                    "{}: a node that was {} serves a linearizable read after {:.0} ms (median), {:.0} (maximum)",
                    figures.system,
                    if graceful { "stopped" } else { "killed" },
                    middle.read_us as f64 / 1000.0,
                    last.read_us as f64 / 1000.0
                );
            }
        }
        kills(&figures.kills_empty, "empty");
        kills(&figures.kills_filled, "filled");
    }
}

#[allow(clippy::print_stdout, reason = "the benchmark prints its results")]
fn kills(rounds: &[Round], when: &str) {
    for daemon in DAEMONS {
        let matching: Vec<&Round> = rounds.iter().filter(|round| round.daemon == daemon).collect();
        if matching.is_empty() {
            continue;
        }
        let (median, maximum) = median_and_max_stall_ms(&matching);
        let unchanged = matching.iter().filter(|round| round.kept_leader()).count();
        println!(
            "  {when:<7} {daemon:<11} killed: longest delay per client {median:.0} ms (median), {maximum:.0} \
             (maximum); term and leader unchanged {unchanged}/{}",
            matching.len()
        );
    }
}
