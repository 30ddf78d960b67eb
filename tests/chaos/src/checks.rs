//! The checks after a round: the healed cluster is available, its replicas are equal, and the clients' history
//! satisfies all guarantees.

use crate::chains::false_alarms;
use crate::client::{Client, Condition, Request};
use crate::cluster::{Exit, TestCluster};
use crate::gaps::InjectedFault;
use crate::{fault, partitions};
use mareedb_history::check::{Options, RevisionScope, all};
use mareedb_history::{History, Report};
use mareedb_testbed::http::json_u64;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Maximum wait for a healed cluster to become healthy, serve requests on every node and have equal replicas. Allows
/// for busy machines.
pub const HEAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Tolerance for the recorded start and end times of a network fault.
const TOLERANCE_MS: u64 = 500;

/// Exit codes after which a node is not restarted without operator intervention.
const FATAL: [i32; 6] = [64, 71, 77, 78, 81, 82];
const LINK_CORRUPT: i32 = 76;
/// Daemon exit codes that no fault explains: a violated invariant, invalid usage or configuration, or damaged data.
const UNEXPLAINED: [i32; 6] = [64, 70, 77, 78, 81, 82];

/// A violated guarantee and the evidence for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// An id from docs/invariants.md or docs/internals/chaos.md, or the name of a checker.
    pub invariant: String,
    /// A human-readable description of what was observed.
    pub evidence: String,
}

impl Finding {
    /// Creates a finding for a violation of `invariant`.
    pub fn new(invariant: impl Into<String>, evidence: impl Into<String>) -> Finding {
        Finding { invariant: invariant.into(), evidence: evidence.into() }
    }

    /// Creates a finding for a failure of the runner itself while injecting a fault.
    pub fn runner(reason: impl std::fmt::Display) -> Finding {
        Finding::new("RUNNER", reason.to_string())
    }
}

/// Waits until the cluster is healthy and each node has acknowledged a write (LIVE-4). Returns the elapsed time.
///
/// # Errors
/// Returns a finding if recovery takes longer than [`HEAL_TIMEOUT`].
pub async fn await_recovery(cluster: &TestCluster, label: &str) -> Result<Duration, Finding> {
    let started = Instant::now();
    let finding = |reason: String| Finding::new("LIVE-4", reason);
    cluster.await_healthy(HEAL_TIMEOUT).await.map_err(finding)?;
    cluster.await_partitions_settled().await?;
    // A filled cluster may have used more than that time to copy replicas.
    let writable_by = HEAL_TIMEOUT + if cluster.is_filled() { started.elapsed() } else { Duration::ZERO };
    for at in 0..cluster.honest() {
        let mut client = cluster.node(at).client();
        let key = format!("{label}%2Falive{at}");
        loop {
            let last = match client.put(&key, b"yes").await {
                Ok(response) if response.status == 200 => break,
                Ok(response) => String::from_utf8_lossy(&response.body).into_owned(),
                Err(error) => error.to_string(),
            };
            if started.elapsed() > writable_by {
                let reason = format!("node{} does not accept writes after the cluster was healed: {last}", at + 1);
                return Err(finding(reason));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(started.elapsed())
}

/// Waits until the home node of each client has acknowledged a write over the client's API (LIVE-4).
///
/// # Errors
/// Returns a finding if a node does not do so within [`HEAL_TIMEOUT`].
pub async fn await_writes(clients: &mut [Client], label: &str) -> Result<(), Finding> {
    for client in clients {
        let at = client.home();
        let request = Request::Put(format!("{label}/alive{at}"), "yes".into(), Condition::None);
        if let Err(failure) = client.send_home(&request, HEAL_TIMEOUT).await {
            let reason = format!("node{} does not accept writes after the faults: {failure:?}", at + 1);
            return Err(Finding::new("LIVE-4", reason));
        }
    }
    Ok(())
}

/// Waits until each group's replicas have had the same applied index. Replicas at the same index must have the same
/// digest (DET-1).
///
/// The groups need not converge at the same time. One with a lease or with retained history logs the time every two
/// seconds, and each node publishes its indexes at other moments, so among many groups some nearly always differ.
///
/// # Errors
/// Returns a finding if two digests differ, or if the applied indexes do not converge within [`HEAL_TIMEOUT`].
pub async fn await_equal_replicas(cluster: &TestCluster) -> Result<(), Finding> {
    let (mut deadline, mut may_be_moving) = (Instant::now() + HEAL_TIMEOUT, cluster.has_partitions);
    let mut known: BTreeMap<(u64, u64), (String, usize)> = BTreeMap::new();
    let (mut converged, mut waiting) = (BTreeSet::new(), BTreeMap::new());
    loop {
        let mut indexes: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for at in 0..cluster.count() {
            let Some(status) = cluster.get_json_for_check(at, "/v1/node").await else {
                continue;
            };
            let Some(groups) = status["groups"].as_array() else { continue };
            for group in groups {
                let digest = group["digest"].as_str().filter(|digest| !digest.is_empty());
                let (Some(id), Some(index)) = (json_u64(&group["id"]), json_u64(&group["applied_index"])) else {
                    continue;
                };
                if digest.is_some() || groups.len() > partitions::DIGESTS_SHOWN {
                    indexes.entry(id).or_default().push(index);
                }
                let Some(digest) = digest else { continue };
                let (other, other_node) = known.entry((id, index)).or_insert_with(|| (digest.to_owned(), at));
                if other != digest {
                    let reason = format!(
                        "group {id} at applied index {index}: {other} on node{}, {digest} on node{}",
                        *other_node + 1,
                        at + 1
                    );
                    return Err(Finding::new("DET-1", reason));
                }
            }
        }
        let all_equal = |group: &u64, indexes: &[u64]| {
            let is_spread = cluster.has_partitions && *group > 0;
            indexes.len() == if is_spread { partitions::REPLICAS } else { cluster.count() }
                && indexes.iter().all(|index| *index == indexes[0])
        };
        let groups = if cluster.is_bft { 1 } else { 2 + usize::from(cluster.uses_etcd) };
        let has_all_groups = indexes.len() >= groups;
        converged.extend(indexes.iter().filter(|(group, indexes)| all_equal(group, indexes)).map(|(group, _)| *group));
        // A group must also converge if none of its nodes has responded this time.
        waiting.extend(indexes);
        waiting.retain(|group, _| !converged.contains(group));
        if has_all_groups && waiting.is_empty() {
            return Ok(());
        }
        // The cluster may start to balance its replicas after the recovery, and a moving partition has one more.
        if Instant::now() > deadline && std::mem::take(&mut may_be_moving) {
            cluster.await_partitions_settled().await?;
            deadline = Instant::now() + HEAL_TIMEOUT;
        }
        if Instant::now() > deadline {
            let reason = format!("applied indexes did not converge: {waiting:?}");
            return Err(Finding::new("LIVE-4", reason));
        }
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
}

/// Returns whether `name` is a node id such as `n5`. A status shows the id if the node was removed, or if the reporting
/// node does not yet know that it was added.
fn is_id(name: &str) -> bool {
    let id = name.strip_prefix('n');
    id.is_some_and(|id| id.parse::<u64>().is_ok())
}

/// The reported leaders, keyed by group and term.
#[derive(Debug, Default)]
pub(crate) struct Leaders(BTreeMap<(u64, u64), String>);

impl Leaders {
    /// Records a reported leader. Returns a finding if a different leader was reported for the same term (RAFT-1).
    pub(crate) fn add(&mut self, group: u64, term: u64, leader: &str) -> Option<Finding> {
        if is_id(leader) {
            return None;
        }
        let known = self.0.entry((group, term)).or_insert_with(|| leader.to_owned());
        (known != leader).then(|| {
            let reason = format!("group {group}, term {term}: both {known} and {leader} were reported as leader");
            Finding::new("RAFT-1", reason)
        })
    }

    /// Records the leaders in a node's list of groups or elections. `group` names the field that holds the group id.
    pub(crate) fn add_all(&mut self, items: &Value, group: &str) -> Vec<Finding> {
        let items = items.as_array().into_iter().flatten();
        items
            .filter_map(|item| {
                let (group, term) = (json_u64(&item[group])?, json_u64(&item["term"])?);
                self.add(group, term, item["leader"].as_str()?)
            })
            .collect()
    }
}

/// Checks RAFT-1 against the election histories of all nodes.
pub async fn check_leaders(cluster: &TestCluster) -> Vec<Finding> {
    let mut leaders = Leaders::default();
    let mut findings = Vec::new();
    for at in 0..cluster.count() {
        if let Some(elections) = cluster.get_json_for_check(at, "/v1/cluster/elections").await {
            findings.extend(leaders.add_all(&elections["items"], "group"));
        }
    }
    findings
}

/// Returns a finding if the write pause after a fault is too long even for a busy machine (LIVE-1, LIVE-2).
pub fn check_gap(after: &InjectedFault, gap_ms: u64) -> Option<Finding> {
    let kind = after.kind;
    let (invariant, max_ms) = fault::by_name(kind)?.scope.gap_alarm_ms()?;
    (gap_ms > max_ms).then(|| {
        let started_ms = after.started_ms;
        let reason = format!("{kind} at {started_ms} ms: writes stalled for {gap_ms} ms");
        Finding::new(invariant, reason)
    })
}

/// Returns a finding for each node exit that no fault explains.
pub fn check_exits(exits: &[Exit]) -> Vec<Finding> {
    exits
        .iter()
        .filter(|exit| match exit.code {
            Some(code) if FATAL.contains(&code) => true,
            // A just-killed process still holds a port or the directory, or several faults added up to a crash loop.
            // systemd restarts the node in these cases.
            Some(69 | 75 | 80) => false,
            // This includes a disk failure, which a fault may have requested.
            _ => !exit.expected,
        })
        .map(|exit| {
            let how = match exit.code {
                Some(code) => format!("exit code {code}"),
                None => "a signal".to_owned(),
            };
            Finding::new("EXIT", format!("node{} terminated unexpectedly with {how}", exit.node + 1))
        })
        .collect()
}

/// Returns a finding for each connection that was refused while the supervisor was running, unless a fault refused it
/// (SUP-1).
pub fn check_refusals(refused: &[(usize, u64)], exits: &[Exit], injected_faults: &[InjectedFault]) -> Vec<Finding> {
    let excused = |node: usize, at_ms: u64| {
        exits.iter().any(|exit| exit.node == node)
            || injected_faults.iter().any(|fault| {
                let from = fault.started_ms.saturating_sub(TOLERANCE_MS);
                let until = fault.ended_ms + TOLERANCE_MS;
                fault.kind == "net-refuse" && (from..until).contains(&at_ms)
            })
    };
    refused
        .iter()
        .filter(|(node, at_ms)| !excused(*node, *at_ms))
        .map(|(node, at_ms)| {
            let reason = format!("node{} refused a connection at {at_ms} ms", node + 1);
            Finding::new("SUP-1", reason)
        })
        .collect()
}

/// Daemon exits as (node index, daemon name, exit code).
pub type DaemonExits = Vec<(usize, String, i32)>;

/// Parses the daemon name and exit code from the supervisor's log line for a daemon exit.
fn parse_daemon_exit(line: &str) -> Option<(String, i32)> {
    let (before, after) = line.split_once(" ended: exit code ")?;
    let daemon = before.rsplit(' ').next()?;
    let code = after.split(' ').next()?.parse().ok()?;
    Some((daemon.to_owned(), code))
}

/// Scans a log. Returns findings for panics and unexplained daemon exits, and the list of all exits. `corrupted` means
/// that a fault has corrupted the node's rings.
fn exits_in_log(text: &str, node: &str, corrupted: bool) -> (Vec<Finding>, Vec<(String, i32)>) {
    let explained = |code: i32| match code {
        LINK_CORRUPT => corrupted,
        code => !UNEXPLAINED.contains(&code),
    };
    let (mut findings, mut daemon_exits) = (Vec::new(), Vec::new());
    for line in text.lines() {
        if line.contains("panicked at") {
            findings.push(Finding::new("PANIC", format!("{node}: {line}")));
        }
        if let Some((daemon, code)) = parse_daemon_exit(line) {
            if !explained(code) {
                findings.push(Finding::new("ENDS", format!("{node}: {line}")));
            }
            daemon_exits.push((daemon, code));
        }
    }
    (findings, daemon_exits)
}

/// The position up to which each node's log has been checked.
#[derive(Debug, Default)]
pub struct LogCursors {
    /// The log offsets, keyed by node name.
    offsets: BTreeMap<String, u64>,
    /// Bit set of the nodes whose rings were corrupted in the previous round. The effect may only appear in this round.
    corrupted: u64,
}

impl LogCursors {
    /// Scans the log lines written since the last call. Returns findings for panics, unexplained quarantines and
    /// unexplained daemon exits, and the list of all exits.
    pub fn check_logs(
        &mut self,
        cluster: &TestCluster,
        injected_faults: &[InjectedFault],
    ) -> (Vec<Finding>, DaemonExits) {
        self.check_files(&cluster.logs(), injected_faults)
    }

    fn check_files(
        &mut self,
        logs: &[(String, PathBuf)],
        injected_faults: &[InjectedFault],
    ) -> (Vec<Finding>, DaemonExits) {
        let mut findings = Vec::new();
        let mut daemon_exits = DaemonExits::new();
        let corrupted = injected_faults
            .iter()
            .filter(|fault| fault.kind == "ring-corrupt")
            .fold(0, |corrupted, fault| corrupted | fault.victims);
        for (node, (name, path)) in logs.iter().enumerate() {
            let offset = self.offsets.entry(name.clone()).or_insert(0);
            let mut text = Vec::new();
            let read = File::open(path).and_then(|mut file| {
                file.seek(SeekFrom::Start(*offset))?;
                file.read_to_end(&mut text)
            });
            if read.is_err() {
                continue;
            }
            *offset += text.len() as u64;
            let corrupted_here = (corrupted | self.corrupted) & (1 << node) != 0;
            let text = String::from_utf8_lossy(&text);
            let (found, exits) = exits_in_log(&text, name, corrupted_here);
            findings.extend(false_alarms(&text, node, injected_faults));
            findings.extend(found);
            daemon_exits.extend(exits.into_iter().map(|(daemon, code)| (node, daemon, code)));
        }
        self.corrupted = corrupted;
        (findings, daemon_exits)
    }

    /// Truncates logs that are larger than `bytes`. Called after a round without violations.
    pub fn truncate_large(&mut self, cluster: &TestCluster, bytes: u64) {
        for (name, path) in cluster.logs() {
            let file = File::options().write(true).open(path);
            // Nodes write in append mode, so their next line goes to the start of the file.
            if let Ok(file) = file
                && file.metadata().is_ok_and(|data| data.len() > bytes)
                && file.set_len(0).is_ok()
            {
                self.offsets.insert(name, 0);
            }
        }
    }
}

/// Runs all checkers on a history.
pub fn check_history(history: &History, has_partitions: bool) -> Vec<Report> {
    let revision_scope = if has_partitions { RevisionScope::Cluster } else { RevisionScope::Group };
    all(history, &Options { revision_scope, ..Options::default() })
}

/// Converts the violations and undecided objects in checker reports to findings.
pub fn violations(reports: &[Report]) -> Vec<Finding> {
    let broken = reports.iter().flat_map(|report| {
        report.violations.iter().map(|violation| {
            let evidence = serde_json::to_string(violation).unwrap_or_else(|e| e.to_string());
            Finding::new(report.checker, evidence)
        })
    });
    // Undecided objects count as findings, because an invalid history is more likely to exceed a checker's limits.
    let undecided = reports.iter().filter(|report| report.undecided_total > 0).map(|report| {
        let reason = format!("{} objects left undecided by the {} checker", report.undecided_total, report.checker);
        Finding::new("UNDECIDED", reason)
    });
    broken.chain(undecided).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::io::Write;

    fn injected(kind: &'static str, node: usize) -> InjectedFault {
        InjectedFault { kind, node, victims: 1 << node, started_ms: 5_000, ended_ms: 6_000 }
    }

    #[test]
    fn raft_1_two_leaders_in_one_term_are_detected() {
        let mut leaders = Leaders::default();
        assert_eq!(leaders.add(1, 7, "node1"), None);
        assert_eq!(leaders.add(1, 7, "node1"), None);
        assert_eq!(leaders.add(1, 8, "node2"), None, "another term may have another leader");
        assert_eq!(leaders.add(0, 7, "node2"), None, "another group may have another leader");
        let items = json!([
            {"group": 1, "term": "8", "leader": "node2"},
            {"group": 1, "term": 9},
            {"group": "1", "term": 7, "leader": "node3"},
        ]);
        let found = leaders.add_all(&items, "group");
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].invariant, "RAFT-1");
        assert!(found[0].evidence.contains("node1 and node3"), "{}", found[0].evidence);
    }

    #[test]
    fn the_limit_of_a_gap_depends_on_the_scope_of_the_fault() {
        for (kind, gap_ms, invariant) in [
            ("kill-storaged", 2_000, None),
            ("kill-storaged", 2_001, Some("LIVE-1")),
            ("node-kill", 5_000, None),
            ("node-kill", 5_001, Some("LIVE-2")),
            ("all-kill", 60_000, None),
        ] {
            let found = check_gap(&injected(kind, 0), gap_ms).map(|finding| finding.invariant);
            assert_eq!(found.as_deref(), invariant, "{kind}: {gap_ms} ms");
        }
    }

    #[test]
    fn unexplained_daemon_exit_is_a_finding() {
        let found = |code: i32, corrupted: bool| {
            let text = format!("a line\nstoraged ended: exit code {code} (why): x\n");
            let (findings, daemon_exits) = exits_in_log(&text, "node1", corrupted);
            assert_eq!(daemon_exits, [("storaged".to_owned(), code)]);
            findings.len()
        };
        for code in UNEXPLAINED {
            assert_eq!(found(code, true), 1, "{code}");
        }
        assert_eq!((found(76, false), found(76, true)), (1, 0));
        assert_eq!((found(74, false), found(83, false)), (0, 0));
        let (panics, daemon_exits) = exits_in_log("thread 'shard-0' panicked at x.rs:1:2:\n", "node1", false);
        assert_eq!(panics[0].invariant, "PANIC");
        assert!(daemon_exits.is_empty());
    }

    #[test]
    fn each_log_line_is_checked_once_and_a_corrupted_ring_explains_two_rounds() {
        let dir = tempfile::tempdir().unwrap();
        let logs = ["node1", "node2"].map(|name| (name.to_owned(), dir.path().join(name)));
        let log_exit = |node: usize, code: i32| {
            let mut file = File::options().create(true).append(true).open(&logs[node].1).unwrap();
            writeln!(file, "storaged ended: exit code {code} (why): x").unwrap();
        };
        let mut cursors = LogCursors::default();
        let mut count = |injected_faults: &[InjectedFault]| {
            let (found, daemon_exits) = cursors.check_files(&logs, injected_faults);
            (found.len(), daemon_exits.len())
        };
        log_exit(0, 70);
        assert_eq!(count(&[]), (1, 1));
        assert_eq!(count(&[]), (0, 0), "an exit should be reported only once");
        log_exit(0, 76);
        log_exit(1, 76);
        assert_eq!(count(&[injected("ring-corrupt", 1)]), (1, 2), "only the exit on node2 is explained");
        log_exit(1, 76);
        assert_eq!(count(&[]), (0, 1), "the fault also explains an exit in the next round");
        log_exit(1, 76);
        assert_eq!(count(&[]), (1, 1));
    }

    #[test]
    fn unexplained_node_exit_is_a_finding() {
        for (code, expected, found) in [
            (None, true, 0),
            (None, false, 1),
            (Some(70), true, 0),
            (Some(70), false, 1),
            (Some(69), false, 0),
            (Some(80), false, 0),
            // A fatal exit code is a finding even if a fault stopped the node.
            (Some(81), true, 1),
        ] {
            let exit = Exit { node: 0, code, expected };
            assert_eq!(check_exits(&[exit]).len(), found, "{code:?}, {expected}");
        }
    }

    #[test]
    fn a_daemons_exit_code_is_read_from_the_supervisors_log() {
        let line = "supervisor[7] 2026-01-01T00:00:00Z ERROR mareedb_supervisor::node: storaged ended: exit code 70 (a \
             broken invariant): RAFT-2 child=storaged child_pid=9";
        assert_eq!(parse_daemon_exit(line), Some(("storaged".into(), 70)));
        assert_eq!(parse_daemon_exit("storaged ended: signal 9 (SIGKILL)"), None);
    }

    #[test]
    fn a_refused_connection_is_a_finding_unless_the_node_was_down() {
        let gone = Exit { node: 1, code: None, expected: true };
        let refused = [(0, 1_000), (1, 1_000), (2, 5_500)];
        let found = check_refusals(&refused, &[gone], &[injected("net-refuse", 0)]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].evidence.contains("node1 "), "{found:?}");
    }
}
