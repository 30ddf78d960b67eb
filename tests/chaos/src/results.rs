//! Stores round results as JSON lines, and summarises a results file as a table.

use crate::checks::Finding;
use crate::fault;
use crate::gaps::InjectedFault;
use crate::round::Plan;
use crate::schedule::{Pattern, Schedule};
use mareedb_history::{History, Outcome, Report};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;

/// The number of violations, and the characters of each, that a result keeps.
const EVIDENCE_MAX: usize = 10;
const EVIDENCE_CHARS_MAX: usize = 2000;

/// The result of a round, stored as one line of the results file. See docs/internals/chaos.md.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundResult {
    /// Seed of the round.
    pub seed: u64,
    /// Number of nodes.
    pub nodes: usize,
    /// The commit from which the executables were built, or empty if it is unknown.
    #[serde(default)]
    pub commit: String,
    /// The features that the round exercised, such as `etcd`, `users` or `upgrading-0.4.0`.
    #[serde(default)]
    pub features: Vec<String>,
    /// The fault pattern: `alone`, `pairs` or `storm`.
    pub manner: String,
    /// Duration of the load, in seconds.
    pub load_s: u64,
    /// Duration of the whole round in seconds, with its checks and the start of a new cluster.
    #[serde(default)]
    pub elapsed_s: u64,
    /// Number of clients per node.
    #[serde(default = "default_clients")]
    pub clients: u8,
    /// Number of faults that occurred, by name.
    pub faults: BTreeMap<String, u64>,
    /// Operations by outcome: `ok`, `failed`, `unknown`.
    pub ops: BTreeMap<String, u64>,
    /// Number of operations that started during the load and succeeded. The checkers have validated their responses.
    pub checked: u64,
    /// Number of other items by kind, such as `events`, `backups` and `restores`. See docs/internals/chaos.md.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub programs: BTreeMap<String, u64>,
    /// Number of objects for which a checker was inconclusive.
    pub undecided: u64,
    /// The gap of each isolated fault in ms, by fault name. See [`crate::gaps`].
    pub gaps_ms: BTreeMap<String, Vec<u64>>,
    /// Time until every node served again after the faults, in ms.
    pub heal_ms: u64,
    /// Number of daemon exits by name and exit code, for example `storaged 76`.
    #[serde(default)]
    pub ends: BTreeMap<String, u64>,
    /// The ids of the violated guarantees.
    pub violations: Vec<String>,
    /// The first violations, with the responses that show them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub evidence: Vec<String>,
}

/// Returns the client count for results that were written without that field.
const fn default_clients() -> u8 {
    4
}

impl RoundResult {
    /// Creates the result of a round that has not been checked yet.
    pub fn new(plan: &Plan, nodes: usize, schedule: &Schedule, injected_faults: &[InjectedFault]) -> RoundResult {
        let mut faults = BTreeMap::new();
        for fault in injected_faults {
            *faults.entry(fault.kind.to_owned()).or_insert(0) += 1;
        }
        let manner = match schedule.manner {
            Pattern::Alone => "alone",
            Pattern::Pairs => "pairs",
            Pattern::Storm => "storm",
        };
        RoundResult {
            seed: plan.seed,
            nodes,
            manner: manner.to_owned(),
            load_s: plan.load.as_secs(),
            clients: plan.clients,
            faults,
            ..RoundResult::default()
        }
    }

    /// Adds the gap of a fault.
    pub fn add_gap(&mut self, kind: &str, gap_ms: u64) {
        self.gaps_ms.entry(kind.to_owned()).or_default().push(gap_ms);
    }

    /// Counts the operations of a round whose load was planned to end at `load_end_ns` on the history's clock.
    pub fn count_operations(&mut self, history: &History, load_end_ns: u64) {
        for operation in history.operations() {
            let outcome = match operation.outcome {
                Outcome::Ok(_) => "ok",
                Outcome::Failed(_) => "failed",
                Outcome::Unknown(_) => "unknown",
            };
            *self.ops.entry(outcome.to_owned()).or_insert(0) += 1;
            self.checked += u64::from(matches!(operation.outcome, Outcome::Ok(_)) && operation.start_ns < load_end_ns);
        }
    }

    /// Counts a daemon exit.
    pub fn count_exit(&mut self, daemon: &str, code: i32) {
        *self.ends.entry(format!("{daemon} {code}")).or_insert(0) += 1;
    }

    /// Adds the results of the checks.
    pub fn add_reports(&mut self, reports: &[Report], heal_ms: u64) {
        self.undecided = reports.iter().map(|report| report.undecided_total).sum();
        self.heal_ms = heal_ms;
    }

    /// Returns the number of checked operations per second of load.
    pub fn rate(&self) -> u64 {
        self.checked / self.load_s.max(1)
    }

    /// Records the round's violations.
    pub fn set_findings(&mut self, findings: &[Finding]) {
        let text = |it: &Finding| format!("{}: {:.EVIDENCE_CHARS_MAX$}", it.invariant, it.evidence);
        self.evidence = findings.iter().take(EVIDENCE_MAX).map(text).collect();
        self.violations = findings.iter().map(|finding| finding.invariant.clone()).collect();
        self.violations.sort_unstable();
        self.violations.dedup();
    }
}

/// Appends a round's result to the results file.
///
/// # Errors
/// Returns an error if the file cannot be written.
pub fn append(path: &Path, line: &RoundResult) -> std::io::Result<()> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent)?;
    }
    let mut file = File::options().create(true).append(true).open(path)?;
    let mut text = serde_json::to_string(line)?;
    text.push('\n');
    file.write_all(text.as_bytes())
}

/// Reads a results file.
///
/// # Errors
/// Returns an error if the file cannot be read or a line cannot be parsed.
pub fn read(path: &Path) -> Result<Vec<RoundResult>, String> {
    let text = std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
    text.lines()
        .enumerate()
        .filter(|(_, line)| !line.trim().is_empty())
        .map(|(at, line)| {
            serde_json::from_str(line).map_err(|error| format!("{} line {}: {error}", path.display(), at + 1))
        })
        .collect()
}

/// Summarises results as Markdown: a table of all faults with their gaps, and totals.
pub fn summary(lines: &[RoundResult]) -> String {
    let mut text = String::new();
    let ops: u64 = lines.iter().map(|line| line.checked).sum();
    let faults: u64 = lines.iter().flat_map(|line| line.faults.values()).sum();
    let load_s: u64 = lines.iter().map(|line| line.load_s).sum();
    let violated = lines.iter().filter(|line| !line.violations.is_empty());
    let undecided: u64 = lines.iter().map(|line| line.undecided).sum();
    let _ = writeln!(
        text,
        "{} rounds, {:.2} hours under load, {faults} faults, {ops} operations checked ({} per second), \
         {undecided} objects undecided, {} rounds with a violation.\n",
        lines.len(),
        load_s as f64 / 3600.0,
        ops / load_s.max(1),
        violated.count()
    );
    text.push_str(
        "| fault | count | isolated | gap p50 ms | p99 ms | max ms | limit ms | over limit | rounds | with a \
         violation |\n",
    );
    text.push_str("|---|---:|---:|---:|---:|---:|---:|---:|---:|---:|\n");
    let mut names: Vec<&String> = lines.iter().flat_map(|line| line.faults.keys()).collect();
    names.sort_unstable();
    names.dedup();
    let (mut limited, mut exceeded) = (0, 0);
    for name in names {
        let rounds: Vec<&RoundResult> = lines.iter().filter(|line| line.faults.contains_key(name)).collect();
        let times: u64 = rounds.iter().filter_map(|line| line.faults.get(name)).sum();
        let mut gaps: Vec<u64> = rounds.iter().filter_map(|line| line.gaps_ms.get(name)).flatten().copied().collect();
        gaps.sort_unstable();
        let quantile = |permille: usize| match gaps.len() {
            0 => "-".to_owned(),
            count => gaps[(count * permille).div_ceil(1000).saturating_sub(1)].to_string(),
        };
        let limit = fault::by_name(name).and_then(|fault| fault.scope.gap_limit_ms());
        let over_limit = limit.map(|limit| gaps.iter().filter(|gap| **gap > limit).count());
        if let Some(count) = over_limit {
            limited += gaps.len();
            exceeded += count;
        }
        let or_none = |number: Option<u64>| number.map_or("-".to_owned(), |number| number.to_string());
        let bad = rounds.iter().filter(|line| !line.violations.is_empty());
        let _ = writeln!(
            text,
            "| `{name}` | {times} | {} | {} | {} | {} | {} | {} | {} | {} |",
            gaps.len(),
            quantile(500),
            quantile(990),
            quantile(1000),
            or_none(limit),
            or_none(over_limit.map(|count| count as u64)),
            rounds.len(),
            bad.count()
        );
    }
    let _ = writeln!(text, "\n{exceeded} of {limited} write pauses exceeded the promised limit (LIVE-1, LIVE-2).");
    let sums = |key: &str| -> u64 { lines.iter().filter_map(|line| line.ops.get(key)).sum() };
    let mut exits: BTreeMap<&str, u64> = BTreeMap::new();
    for (exit, times) in lines.iter().flat_map(|line| &line.ends) {
        *exits.entry(exit).or_default() += times;
    }
    if !exits.is_empty() {
        let exits: Vec<String> = exits.iter().map(|(exit, times)| format!("{exit}: {times}")).collect();
        let _ = writeln!(text, "\nDaemon exits by exit code: {}.", exits.join(", "));
    }
    let _ = writeln!(
        text,
        "\nOperations: {} succeeded, {} failed without effect, {} with an unknown outcome.",
        sums("ok"),
        sums("failed"),
        sums("unknown")
    );
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_history::{Call, Operation, Response};

    fn line(seed: u64, gaps: &[u64], violations: &[&str]) -> RoundResult {
        RoundResult {
            seed,
            nodes: 3,
            commit: "23c1f6e".into(),
            features: vec!["tls".into()],
            manner: "alone".into(),
            load_s: 36,
            clients: 4,
            faults: BTreeMap::from([("node-kill".into(), gaps.len() as u64 + 1)]),
            ops: BTreeMap::from([("ok".into(), 1000), ("unknown".into(), 5)]),
            programs: BTreeMap::new(),
            checked: 1005,
            undecided: 0,
            gaps_ms: BTreeMap::from([("node-kill".into(), gaps.to_vec())]),
            heal_ms: 12,
            ends: BTreeMap::from([("storaged 76".into(), 2)]),
            violations: violations.iter().map(|v| (*v).to_owned()).collect(),
            ..RoundResult::default()
        }
    }

    #[test]
    fn lines_are_appended_and_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/results.jsonl");
        let lines = [line(1, &[5], &[]), line(2, &[6, 7], &["DET-1"])];
        for line in &lines {
            append(&path, line).unwrap();
        }
        assert_eq!(read(&path).unwrap(), lines);
        std::fs::write(&path, "{}\n").unwrap();
        assert!(read(&path).unwrap_err().contains("line 1"));
    }

    #[test]
    fn only_successful_operations_during_the_load_count_as_checked() {
        let put = |(process, (start_ns, outcome))| Operation {
            process,
            node: "node1".into(),
            start_ns,
            end_ns: Some(start_ns + 1),
            call: Call::Put { key: "k".into(), value: process.to_string() },
            outcome,
        };
        let ok = || Outcome::Ok(Response::Written { revision: None });
        let puts = [(1, ok()), (2, Outcome::Failed(String::new())), (3, Outcome::Unknown(String::new())), (10, ok())];
        let mut result = RoundResult::default();
        result.count_operations(&History::new((0..).zip(puts).map(put).collect()).unwrap(), 10);
        assert_eq!((result.checked, result.ops.values().sum::<u64>()), (1, 4));
    }

    #[test]
    fn a_result_keeps_the_responses_that_failed_it() {
        let mut result = line(1, &[], &[]);
        result.set_findings(&vec![Finding::new("LIVE-4", "503 NOT_READY ".repeat(1000)); 20]);
        assert_eq!((result.violations.len(), result.evidence.len()), (1, EVIDENCE_MAX));
        assert!(result.evidence[0].starts_with("LIVE-4: 503 NOT_READY") && result.evidence[0].len() < 2100);
    }

    #[test]
    fn pauses_above_the_promise_are_counted_although_they_fail_no_round() {
        let text = summary(&[line(1, &[2_500, 2_501], &[]), line(2, &[4_000], &[])]);
        assert!(text.contains("| 4000 | 2500 | 2 | 2 | 0 |"), "{text}");
        assert!(text.contains("2 of 3 write pauses exceeded"), "{text}");
    }

    #[test]
    fn the_table_has_a_row_for_each_fault() {
        let gaps: Vec<u64> = (1..=100).collect();
        let text = summary(&[line(1, &gaps, &[]), line(2, &[200], &["DET-1"])]);
        assert!(text.contains("| `node-kill` | 103 | 101 | 51 | 100 | 200 | 2500 | 0 | 2 | 1 |"), "{text}");
        assert!(text.contains("2 rounds, 0.02 hours"), "{text}");
        assert!(text.contains("2010 operations checked (27 per second)"), "{text}");
        assert!(text.contains("storaged 76: 4."), "{text}");
    }
}
