//! The summary of many runs.

use crate::run::Report;
use std::fmt;
use std::time::{Duration, Instant};

/// Totals over the reports of many runs.
#[derive(Clone, Debug)]
pub struct Summary {
    started: Instant,
    /// Number of seeds run.
    pub seeds: u64,
    failures: u64,
    virtual_ns: u128,
    steps: u64,
    operations: usize,
    completed: usize,
    faults: u64,
    elections: u64,
    quarantines: u64,
    committed: u64,
    undecided: u64,
    healed_ns: Vec<u64>,
}

impl Summary {
    /// Creates an empty summary and starts its timer.
    pub fn new() -> Summary {
        Summary {
            started: Instant::now(),
            seeds: 0,
            failures: 0,
            virtual_ns: 0,
            steps: 0,
            operations: 0,
            completed: 0,
            faults: 0,
            elections: 0,
            quarantines: 0,
            committed: 0,
            undecided: 0,
            healed_ns: Vec::new(),
        }
    }

    /// Adds a run.
    pub fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.failures += u64::from(report.violation.is_some());
        self.virtual_ns += u128::from(report.virtual_ns);
        self.steps += report.steps;
        self.operations += report.operations;
        self.completed += report.completed;
        self.faults += report.faults;
        self.elections += report.elections;
        self.quarantines += report.quarantines;
        self.committed += report.committed;
        self.undecided += report.undecided.len() as u64;
        self.healed_ns.extend(report.healed_ns);
    }

    /// Returns the real time since the start.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut healed = self.healed_ns.clone();
        healed.sort_unstable();
        let at = |share: usize| {
            let last = healed.len().saturating_sub(1);
            healed.get(last * share / 100).map_or(0, |ns| ns / 1_000_000)
        };
        let seconds = self.virtual_ns / 1_000_000_000;
        write!(
            f,
            "{} seeds, {} failed; {}.{:02} h simulated in {:.1} s; {} faults, {} elections, {} quarantines, {} \
             operations ({} completed, {} objects undecided), {} entries, {} steps; recovered in {} ms p50, {} ms \
             p99, {} ms max",
            self.seeds,
            self.failures,
            seconds / 3600,
            seconds % 3600 / 36,
            self.elapsed().as_secs_f64(),
            self.faults,
            self.elections,
            self.quarantines,
            self.operations,
            self.completed,
            self.undecided,
            self.committed,
            self.steps,
            at(50),
            at(99),
            at(100),
        )
    }
}
