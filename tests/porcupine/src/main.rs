//! Checks a history file with porcupine-rs, a linearizability checker that this project did not write.
//!
//! This crate shares only the file format with the checkers in `tests/history/`. It splits the history into objects,
//! states what each operation does, and leaves the search to porcupine-rs.

mod model;
mod objects;
#[allow(dead_code, reason = "only the types are used")]
#[path = "../../history/src/operation.rs"]
mod operation;
#[cfg(test)]
mod tests;

use model::Verdict;
use operation::Operation;
use serde::Serialize;
use std::collections::BTreeMap;
use std::error::Error;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::ExitCode;

/// The memory that the search may allocate for one object. It also bounds the time, to about a second.
const BUDGET_BYTES: usize = 256 << 20;

#[derive(Default, Serialize)]
struct Count {
    objects: usize,
    operations: usize,
    /// The operations among them whose outcome is unknown.
    unknown: usize,
}

#[derive(Default, Serialize)]
struct Counts {
    confirmed: Count,
    undecided: Count,
    rejected: Count,
}

impl Counts {
    fn add(&mut self, verdict: Verdict, operations: &[&Operation]) {
        let count = match verdict {
            Verdict::Confirmed => &mut self.confirmed,
            Verdict::Undecided => &mut self.undecided,
            Verdict::Rejected => &mut self.rejected,
        };
        count.objects += 1;
        count.operations += operations.len();
        count.unknown += operations.iter().filter(|operation| model::response(operation).is_none()).count();
    }
}

#[derive(Default, Serialize)]
struct Summary {
    #[serde(flatten)]
    total: Counts,
    /// The operations about which linearizability says nothing.
    omitted: usize,
    kinds: BTreeMap<&'static str, Counts>,
    rejected_objects: Vec<String>,
}

impl Summary {
    fn of(history: &[Operation], budget_bytes: usize) -> Summary {
        let mut summary = Summary { omitted: history.len(), ..Summary::default() };
        for ((kind, name), operations) in objects::split(history) {
            let verdict = model::check(&operations, budget_bytes);
            summary.omitted -= operations.len();
            summary.total.add(verdict, &operations);
            summary.kinds.entry(kind).or_default().add(verdict, &operations);
            if verdict == Verdict::Rejected {
                summary.rejected_objects.push(format!("{kind} {name}"));
            }
        }
        summary
    }

    fn exit_code(&self) -> u8 {
        if self.total.rejected.objects > 0 {
            1
        } else if self.total.confirmed.operations <= self.total.undecided.operations {
            3
        } else {
            0
        }
    }
}

fn read(path: &str) -> Result<Vec<Operation>, Box<dyn Error>> {
    let mut history = Vec::new();
    for (index, line) in BufReader::new(File::open(path)?).lines().enumerate() {
        let line = line?;
        if !line.trim().is_empty() {
            history.push(serde_json::from_str(&line).map_err(|error| format!("line {}: {error}", index + 1))?);
        }
    }
    Ok(history)
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [path] = &arguments[..] else {
        eprintln!("usage: scripts/porcupine HISTORY.jsonl");
        return ExitCode::from(64);
    };
    match read(path) {
        Ok(history) => {
            let summary = Summary::of(&history, BUDGET_BYTES);
            println!("{}", serde_json::to_string(&summary).expect("the summary should be serializable"));
            ExitCode::from(summary.exit_code())
        }
        Err(error) => {
            eprintln!("error: {path}: {error}");
            ExitCode::from(2)
        }
    }
}
