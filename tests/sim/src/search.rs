//! Searches for seeds that detect planted faults.

use crate::plan::Plan;
use crate::planted::{can_detect, is_detected_by, is_likely_to_detect, symptoms};
use crate::recorded;
use crate::run::{Options, Report, run};
use crate::summary::Summary;
use crate::{Arguments, failure, run_all, unsuccessful};
use mareedb_planted::Fault;
use std::collections::BTreeMap;
use std::ops::Range;
use std::process::ExitCode;
use std::sync::Mutex;

/// Maximum number of runs in a search without --seeds.
const RUNS_MAX: u64 = 500;
/// Maximum number of plans to consider in a search without --seeds, in case no plan provokes the fault.
const PLANS_MAX: u64 = 10_000_000;

/// The state of a search for a run that detects a planted fault.
#[derive(Default)]
struct Search {
    /// The first seed that detected the planted fault, and the violation that it reported.
    found: Option<(u64, String)>,
    /// The number of runs with each other violation. The planted fault may have caused them, but they do not count as
    /// detecting it.
    others: BTreeMap<&'static str, u64>,
}

impl Search {
    /// Adds the report of a run. Returns whether the search should continue.
    fn add(&mut self, fault: Fault, report: &Report) -> bool {
        if let Some(violation) = &report.violation {
            if is_detected_by(fault, violation) {
                // Keep only the first line, because a backtrace may follow a panic message.
                let message = violation.message.lines().next().unwrap_or_default();
                self.found.get_or_insert((report.seed, format!("{}: {message}", violation.id)));
            } else {
                *self.others.entry(violation.id).or_default() += 1;
            }
        }
        self.found.is_none()
    }
}

/// Runs seeds with a planted fault until one detects it. If `seeds` is `None`, runs the seeds that are likely to detect
/// it.
fn search(arguments: &Arguments, fault: Fault, seeds: Option<Range<u64>>) -> (Search, Summary) {
    let is_single = seeds.as_ref().is_some_and(|seeds| seeds.end == seeds.start + 1);
    let prints_events = arguments.verbose || (!arguments.record && is_single);
    let is_open = seeds.is_none();
    let wanted = |plan: &Plan| if is_open { is_likely_to_detect(fault, plan) } else { can_detect(fault, plan) };
    let search = Mutex::new(Search::default());
    let summary = run_all(arguments, seeds.unwrap_or(0..PLANS_MAX), Some(fault), &wanted, &|report, summary| {
        if report.violation.is_some() && prints_events {
            println!("{}", failure(report, arguments.tail, &format!(" --planted {fault:?}")));
        }
        if summary.seeds % 100 == 0 {
            println!("{fault:?}: tried {} seeds, now at seed {}", summary.seeds, report.seed);
        }
        search.lock().expect("lock poisoned").add(fault, report) && !(is_open && summary.seeds >= RUNS_MAX)
    });
    (search.into_inner().expect("lock poisoned"), summary)
}

/// Checks that the seed passes without the planted fault, so that its violation is not caused by a real bug.
fn passes_unplanted(arguments: &Arguments, fault: Fault, seed: u64) -> Result<(), String> {
    let options = Options { planted: None, ..arguments.options(Some(fault)) };
    match unsuccessful(&run(seed, &options), arguments.tail, options.mode_argument()) {
        None => Ok(()),
        Some(reason) => Err(format!("seed {seed} also fails without {fault:?}, which is a bug:\n{reason}")),
    }
}

/// Searches for one fault, prints the result, and returns whether a seed has detected it.
fn find_one(arguments: &Arguments, fault: Fault) -> Result<bool, String> {
    if arguments.record
        && let Some(seed) = recorded::seed_of(fault)?
        && search(arguments, fault, Some(seed..seed + 1)).0.found.is_some()
    {
        println!("{fault:?}: the recorded seed {seed} still detects it");
        return Ok(true);
    }
    let (Search { found, others }, summary) = search(arguments, fault, arguments.seeds.clone());
    let others = if others.is_empty() { String::new() } else { format!("; other violations: {others:?}") };
    let Some((seed, violation)) = found else {
        println!("{fault:?}: NOT found, expected one of {:?}; {summary}{others}", symptoms(fault));
        return Ok(false);
    };
    println!("{fault:?}: found within {} seeds; seed {seed}: {violation}{others}", summary.seeds);
    if arguments.record {
        passes_unplanted(arguments, fault, seed)?;
        recorded::record(fault, seed)?;
    }
    Ok(true)
}

/// Searches for each of the faults. Fails if any of them is not detected.
pub fn find(arguments: &Arguments, faults: &[Fault]) -> ExitCode {
    let mut code = ExitCode::SUCCESS;
    for fault in faults {
        match find_one(arguments, *fault) {
            Ok(true) => {}
            Ok(false) => code = ExitCode::FAILURE,
            Err(error) => {
                eprintln!("error: {error}");
                return ExitCode::FAILURE;
            }
        }
    }
    code
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::Violation;

    #[test]
    fn a_fault_is_detected_only_by_its_symptoms() {
        let report =
            |seed, id| Report { seed, violation: Some(Violation { id, message: String::new() }), ..Report::default() };
        let mut search = Search::default();
        let mut continues = |report: &Report| search.add(Fault::ClockInApply, report);
        assert!(continues(&Report::default()));
        assert!(continues(&report(1, "PANIC")));
        assert!(continues(&report(2, "LIVE")));
        assert!(!continues(&report(3, "DET-1")));
        // Another thread may also detect the planted fault.
        assert!(!continues(&report(4, "DET-1")));
        assert_eq!(search.found, Some((3, "DET-1: ".to_owned())));
        assert_eq!(search.others, BTreeMap::from([("LIVE", 1), ("PANIC", 1)]));
    }
}
