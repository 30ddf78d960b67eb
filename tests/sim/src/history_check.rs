//! Checks the client history with the same checkers that are used for real clusters.

use crate::cluster::Cluster;
use mareedb_history::check::{Options, RevisionScope, all, bank, committed, counter, late, lists, revisions};
use mareedb_history::{History, Operation};

/// The limit of the linearization search for one key, beyond which the key is undecided. It is rarely reached, because
/// clients write unique values.
const POSITIONS_MAX: usize = 3_000_000;
/// Maximum number of operations printed with a violation.
const PRINTED_MAX: usize = 6;

/// Checks the whole history. Returns the undecided objects, each with a reason.
pub fn check_history(cluster: &Cluster) -> Vec<String> {
    let operations = cluster.history.borrow().clone();
    let history = match History::new(operations) {
        Ok(history) => history,
        Err(error) => {
            cluster.report_violation("HISTORY", error.to_string());
            return Vec::new();
        }
    };
    let options = Options {
        positions_max: POSITIONS_MAX,
        revision_scope: match cluster.plan.partitions {
            Some(_) => RevisionScope::Cluster,
            None => RevisionScope::Group,
        },
    };
    let (mut undecided, mut violations) = (Vec::new(), Vec::new());
    for report in all(&history, &options) {
        for open in &report.undecided {
            undecided.push(format!("{}: {}", open.object, open.why));
        }
        for violation in report.violations {
            let printed: Vec<String> = violation.operations.iter().take(PRINTED_MAX).map(describe).collect();
            let message = format!(
                "{}, {}: {}\n  {}",
                violation.anomaly,
                violation.object,
                violation.explanation,
                printed.join("\n  ")
            );
            violations.push((id(report.checker, &violation.anomaly), message));
        }
    }
    // Only the first violation counts, and a wrong revision (LIN-3) also causes cycles that rely on revisions.
    violations.sort_by_key(|(id, _)| *id == "LIN-5");
    for (id, message) in violations {
        cluster.report_violation(id, message);
    }
    undecided
}

/// Maps a checker and anomaly to the id of the violated invariant.
fn id(checker: &str, anomaly: &str) -> &'static str {
    match checker {
        _ if anomaly == "written twice" => "ONCE-1",
        _ if anomaly.ends_with("-revision") => "LIN-5",
        counter::NAME => "ONCE-1",
        bank::NAME | lists::NAME => "TXN-1",
        committed::NAME => "LIN-2",
        revisions::NAME => "LIN-3",
        late::NAME => "ONCE-2",
        _ => "LIN-1",
    }
}

fn describe(operation: &Operation) -> String {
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
