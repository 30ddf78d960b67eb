//! The results, as a table and as the JSON that `scripts/chart` reads.

use super::Load;
use super::idle_memory::IdleMemory;
use super::leader::{EMULATED_CORE, Mode, Usage};
use crate::system::Api;
use clap::ValueEnum;
use serde::Serialize;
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
