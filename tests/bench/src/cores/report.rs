//! The results, as a table and as the JSON that `scripts/chart` reads.

use super::Load;
use super::idle_memory::IdleMemory;
use super::leader::{EMULATED_CORE, Mode, Usage};
use super::thread_counts::ThreadCount;
use crate::system::Api;
use clap::ValueEnum;
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt;

#[derive(Serialize)]
pub(super) struct Results {
    pub(super) mode: Mode,
    pub(super) rows: Vec<Row>,
    pub(super) idle: Vec<IdleMemory>,
}

#[derive(Serialize)]
pub(super) struct Row {
    pub(super) load: Load,
    pub(super) system: Api,
    pub(super) operation: String,
    pub(super) cores: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) threads: Option<ThreadCount>,
    /// Successful requests per second, or events for watches.
    pub(super) per_second: f64,
    pub(super) errors: u64,
    #[serde(flatten)]
    pub(super) usage: Usage,
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Row { system, operation, cores, per_second, errors, usage, .. } = self;
        let load = self.load.to_possible_value().ok_or(fmt::Error)?;
        write!(
            f,
            "{:<14} {system:<10} {operation:<7} {cores:>5} {:>5.1} {per_second:>9.0} {errors:>6}  {:>3.0} % {:<15}",
            load.get_name(),
            usage.cores_used,
            usage.busiest_share * 100.0,
            usage.busiest_thread
        )
    }
}

impl Results {
    /// Prints each row with its ratio to etcd on the same cores, and to the same system on the fewest cores.
    pub(super) fn print(&self) {
        self.idle.iter().for_each(|idle| println!("{idle}"));
        if self.rows.is_empty() {
            return;
        }
        match self.mode {
            Mode::Emulated => println!("The cores are emulated. Each is {:.0} % of a real one.", EMULATED_CORE * 100.0),
            Mode::Real => println!("The cores are real."),
        }
        if self.rows.iter().any(|row| row.threads.is_some()) {
            return print!("{}", thread_table(&self.rows));
        }
        println!(
            "load           system     request cores  used     per s errors  busiest thread        to etcd  speedup"
        );
        for &load in Load::value_variants() {
            let rows = self.rows.iter().filter(|row| row.load == load);
            for row in rows.clone() {
                let etcd = rows.clone().find(|other| other.system == Api::Etcd && other.cores == row.cores);
                let fewer = rows.clone().filter(|other| other.system == row.system && other.cores < row.cores);
                let [to_etcd, speedup] = [etcd, fewer.min_by_key(|other| other.cores)].map(|base| match base {
                    Some(base) => format!("{:.2}", row.per_second / base.per_second),
                    None => "-".to_owned(),
                });
                println!("{row} {to_etcd:>7} {speedup:>8}");
            }
        }
    }
}

/// Returns a table with a line for each number of threads, and a column for each load.
fn thread_table(rows: &[Row]) -> String {
    let mut table = "Rates per second, with failed requests in parentheses. The other number has its default.\n\
                     cores  threads              put           get         watch    partitions\n"
        .to_owned();
    let lines: BTreeSet<_> = rows.iter().filter_map(|row| Some((row.cores, row.threads?))).collect();
    for (cores, threads) in lines {
        let cells = [Load::Put, Load::Get, Load::Watch, Load::Partitions].map(|load| {
            let cell = match rows.iter().find(|row| (row.cores, row.threads, row.load) == (cores, Some(threads), load))
            {
                None => "-".to_owned(),
                Some(Row { per_second, errors: 0, .. }) => format!("{per_second:.0}"),
                Some(Row { per_second, errors, .. }) => format!("{per_second:.0} ({errors})"),
            };
            format!("{cell:>14}")
        });
        table += &format!("{cores:>5}  {threads:<10}{}\n", cells.concat());
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loads_of_one_thread_count_share_a_line() {
        let row = |load, threads, per_second, errors| {
            let usage = Usage { cores_used: 1.0, busiest_thread: String::new(), busiest_share: 1.0 };
            let (system, operation, threads) = (Api::MareeGrpc, String::new(), Some(threads));
            Row { load, system, operation, cores: 8, threads, per_second, errors, usage }
        };
        let table = thread_table(&[
            row(Load::Get, ThreadCount::Workers(2), 10.0, 0),
            row(Load::Partitions, ThreadCount::Shards(2), 20.0, 0),
            row(Load::Partitions, ThreadCount::Workers(2), 30.0, 4),
        ]);
        let lines = table.lines().skip(2).map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
        assert_eq!(lines.collect::<Vec<_>>(), ["8 workers: 2 - 10 - 30 (4)", "8 shards: 2 - - - 20"]);
    }
}
