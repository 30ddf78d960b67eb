//! Collects the figures, and prints them with their ratios to etcd's.

#![allow(clippy::print_stdout, reason = "the benchmark prints its results")]

use crate::system::Api;
use serde::Serialize;

/// The unit of a figure.
#[derive(Clone, Copy)]
pub(super) enum Unit {
    CpuSeconds,
    CpuMs,
    Seconds,
    Ms,
    Megabytes,
    Mib,
    MibPerSecond,
    Times,
}

impl Unit {
    fn label(self) -> &'static str {
        match self {
            Unit::CpuSeconds => "CPU s",
            Unit::CpuMs => "CPU ms",
            Unit::Seconds => "s",
            Unit::Ms => "ms",
            Unit::Megabytes => "MB",
            Unit::Mib => "MiB",
            Unit::MibPerSecond => "MiB/s",
            Unit::Times => "times",
        }
    }
}

#[derive(Default, Serialize)]
struct Figure {
    name: &'static str,
    unit: &'static str,
    maree_db: Option<f64>,
    etcd: Option<f64>,
    ratio: Option<f64>,
}

impl Figure {
    fn print(&self) {
        let [ours, etcd, ratio] =
            [self.maree_db, self.etcd, self.ratio].map(|value| value.map_or("-".into(), |value| format!("{value:.2}")));
        println!("{:<50} {:<6} {ours:>10} {etcd:>10} {ratio:>7}", self.name, self.unit);
    }
}

/// The figures for one size.
#[derive(Serialize)]
pub(super) struct Table {
    pub pods: u64,
    figures: Vec<Figure>,
}

impl Table {
    fn print(&self) {
        println!("\n{:<57} {:>10} {:>10} {:>7}", format!("{} pods", self.pods), "Maree-DB", "etcd", "ratio");
        self.figures.iter().for_each(Figure::print);
    }
}

/// The results of the whole benchmark.
#[derive(Default, Serialize)]
pub(super) struct Report {
    sizes: Vec<Table>,
    failures: Vec<String>,
}

impl Report {
    /// Starts the table of another size.
    pub(super) fn begin(&mut self, pods: u64) {
        self.sizes.push(Table { pods, figures: Vec::new() });
        self.current().print();
    }

    pub(super) fn current(&mut self) -> &mut Table {
        self.sizes.last_mut().expect("a table was started")
    }

    /// Adds a figure to the current table, and prints it.
    pub(super) fn record(&mut self, api: Api, name: &'static str, unit: Unit, value: f64) {
        let (figures, unit) = (&mut self.current().figures, unit.label());
        let index = figures.iter().position(|it| (it.name, it.unit) == (name, unit)).unwrap_or_else(|| {
            figures.push(Figure { name, unit, ..Figure::default() });
            figures.len() - 1
        });
        let figure = &mut figures[index];
        *(if api == Api::Etcd { &mut figure.etcd } else { &mut figure.maree_db }) = Some(value);
        figure.ratio = figure.maree_db.zip(figure.etcd).map(|(ours, etcd)| ours / etcd);
        figure.print();
    }

    pub(super) fn fail(&mut self, reason: String) {
        println!("FAILED: {reason}");
        self.failures.push(reason);
    }

    pub(super) fn print(&self) {
        self.sizes.iter().for_each(Table::print);
    }

    pub(super) fn result(&self) -> Result<(), String> {
        if self.failures.is_empty() { Ok(()) } else { Err(self.failures.join("\n")) }
    }
}
