//! Judges the clients' history by the same checkers as the histories of real clusters.

use crate::cluster::Cluster;
use mareedb_history::check::{Options, Within, all, bank, committed, counter, late, revisions};
use mareedb_history::{History, Operation};

/// Bound on the search for an order of one key's operations, beyond which the key is undecided. It is seldom reached, since clients write a different value
/// each time.
const POSITIONS_MAX: usize = 3_000_000;
/// Operations that are shown with a violation.
const SHOWN: usize = 6;

/// Judges the whole history. Returns the undecided objects, with the reasons.
pub fn judge(cluster: &Cluster) -> Vec<String> {
    let operations = cluster.history.borrow().clone();
    let history = match History::new(operations) {
        Ok(history) => history,
        Err(error) => {
            cluster.violated("HISTORY", error.to_string());
            return Vec::new();
        }
    };
    let options = Options {
        positions_max: POSITIONS_MAX,
        revisions_grow: match cluster.plan.partitions {
            Some(_) => Within::Key,
            None => Within::Group,
        },
    };
    let mut undecided = Vec::new();
    for report in all(&history, &options) {
        for open in &report.undecided {
            undecided.push(format!("{}: {}", open.object, open.why));
        }
        for violation in report.violations {
            let shown: Vec<String> = violation.operations.iter().take(SHOWN).map(show).collect();
            let what = format!(
                "{}, {}: {}\n  {}",
                violation.anomaly,
                violation.object,
                violation.explanation,
                shown.join("\n  ")
            );
            cluster.violated(id(report.checker, &violation.anomaly), what);
        }
    }
    undecided
}

/// The id of the invariant that a checker has found violated.
fn id(checker: &str, anomaly: &str) -> &'static str {
    match checker {
        _ if anomaly == "written twice" => "ONCE-1",
        counter::NAME => "ONCE-1",
        bank::NAME => "TXN-1",
        committed::NAME => "LIN-2",
        revisions::NAME => "LIN-3",
        late::NAME => "ONCE-2",
        _ => "LIN-1",
    }
}

fn show(operation: &Operation) -> String {
    let seconds = |ns: u64| format!("{:.6}", ns as f64 / 1e9);
    let end = operation.end_ns.map_or("never".into(), seconds);
    format!(
        "client{} from {} to {end}: {:?} -> {:?}",
        operation.process,
        seconds(operation.start_ns),
        operation.call,
        operation.outcome
    )
}
