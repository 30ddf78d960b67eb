//! Checks that the local node responds, has joined its cluster and has stable daemons.

use super::finding::{Finding, Severity};
use super::machine::Machine;
use super::process::{self, Silent};
use crate::table::ago;
use mareedb_api::v1;
use mareedb_api::values::Verdict;
use std::time::SystemTime;

/// A daemon with more restarts is in a crash loop if the last one was recent (docs/runbooks/crash-loop.md).
const RESTARTS_MAX: u64 = 3;
const LATELY_MS: u64 = 3_600_000;

/// Checks that the local node responds, if it is running.
pub fn silent(machine: &Machine) -> Vec<Finding> {
    if machine.is_refused {
        let (what, why) = ("this node responds, but denies you access to its status", "Reading the status requires the monitor privilege.");
        return vec![Finding::new(
            "node",
            Severity::Unknown,
            what,
            why,
            "Run as root, without --endpoint: sudo maree-db-cli doctor",
        )];
    }
    let Silent::Runs(pid) = machine.silent else {
        return Vec::new();
    };
    let stopped: Vec<String> = process::stopped(pid).iter().map(u32::to_string).collect();
    let (what, remedy) = if stopped.is_empty() {
        (
            format!("this node is running as process {pid}, but does not respond"),
            "Check its log: journalctl -u mareedb -n 50\nThen restart it: systemctl restart mareedb".to_owned(),
        )
    } else {
        (
            "this node does not respond: it has stopped processes (for example, by SIGSTOP or a debugger)".to_owned(),
            format!("Resume them: kill -CONT {}", stopped.join(" ")),
        )
    };
    let why = "Clients and peers see this node as down.";
    vec![Finding::new("node", Severity::Bad, what, why, remedy)]
}

/// Returns the reasons that the local node reports for not being in a cluster. The other nodes may be healthy without
/// it.
pub fn refused(own: Option<&v1::ClusterStatusResponse>) -> Vec<Finding> {
    match own {
        Some(own) if own.members.is_empty() => of_reasons("node", own),
        _ => Vec::new(),
    }
}

/// Converts the reasons in a cluster status to findings.
pub fn of_reasons(check: &'static str, status: &v1::ClusterStatusResponse) -> Vec<Finding> {
    let level = if status.verdict.parse() == Ok(Verdict::NoQuorum) { Severity::Bad } else { Severity::Warn };
    let findings = status.reasons.iter();
    findings.map(|reason| of_reason(check, level, reason)).collect()
}

/// Converts a reason or notice to a finding with a remedy.
pub fn of_reason(check: &'static str, level: Severity, reason: &v1::Reason) -> Finding {
    let remedy = reason.steps.iter().map(|step| {
        let what = if step.command.is_empty() { &step.link } else { &step.command };
        format!("{}: {what}", step.text.trim_end_matches(['.', ':']))
    });
    let remedy: Vec<String> = remedy.collect();
    let remedy = match (remedy.is_empty(), reason.runbook.is_empty()) {
        (false, _) => remedy.join("\n"),
        (true, true) => format!("See {} in docs/errors.md", reason.code),
        (true, false) => format!("See {}, and {} in docs/errors.md", reason.runbook, reason.code),
    };
    // Use the headline if the explanation already contains the message.
    let is_repeated = !reason.headline.is_empty() && reason.means.contains(&reason.message);
    let what = if is_repeated { &reason.headline } else { &reason.message };
    Finding::new(check, level, what, &reason.means, remedy)
}

/// Checks how often the local node's daemons have restarted. `notices` are the cluster's notices, which cover the last
/// few minutes.
pub fn daemons(machine: &Machine, notices: &[v1::Reason]) -> Vec<Finding> {
    let Some(node) = &machine.node else {
        return Vec::new();
    };
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let now_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
    let mut findings = Vec::new();
    let mut steady = Vec::new();
    for daemon in &node.daemons {
        let is_it =
            |notice: &&v1::Reason| is_of_daemons(notice, &node.name) && notice.message.starts_with(&daemon.name);
        match notices.iter().find(is_it) {
            Some(notice) => findings.push(of_reason("daemons", Severity::Warn, notice)),
            None if daemon.restarts == 0 && daemon.state == "running" => {
                steady.push(daemon.name.as_str());
            }
            None => findings.push(of_daemon(daemon, now_ms)),
        }
    }
    if !steady.is_empty() {
        let what = format!("no restarts since the node started: {}", steady.join(", "));
        findings.push(Finding::ok("daemons", what));
    }
    findings
}

/// Returns whether `notice` reports a crash loop of a daemon on `node`.
pub fn is_of_daemons(notice: &v1::Reason, node: &str) -> bool {
    notice.code == "CRASH_LOOP" && notice.node.as_deref() == Some(node)
}

fn of_daemon(daemon: &v1::Daemon, now_ms: u64) -> Finding {
    let (name, restarts) = (&daemon.name, daemon.restarts);
    let mut what = match restarts {
        0 => name.clone(),
        1 => format!("{name} restarted once"),
        _ => format!("{name} restarted {restarts} times"),
    };
    let mut since_ms = u64::MAX;
    if let Some(exit) = &daemon.last_exit {
        since_ms = now_ms.saturating_sub(exit.at_unix_ms);
        what.push_str(&format!(", last exit {} ago: {}", ago(since_ms), exit.reason));
    }
    let is_running = daemon.state == "running";
    if !is_running {
        what = format!("{what}; it is {}", daemon.state);
    }
    let is_lasting = restarts > RESTARTS_MAX && since_ms < LATELY_MS;
    if is_running && !is_lasting {
        return Finding::new("daemons", Severity::Note, what, "", "");
    }
    let why = "Requests wait while a daemon is down. A node whose daemons keep crashing may fail.";
    let remedy = "Check the log: journalctl -u mareedb -n 50\nSee docs/runbooks/crash-loop.md";
    Finding::new("daemons", Severity::Warn, what, why, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn daemon(restarts: u64, at_unix_ms: u64, state: &str) -> v1::Daemon {
        v1::Daemon {
            name: "storaged".into(),
            state: state.into(),
            restarts,
            last_exit: Some(v1::LastExit {
                at_unix_ms,
                reason: "signal 9 (SIGKILL)".into(),
                ..v1::LastExit::default()
            }),
            ..v1::Daemon::default()
        }
    }

    #[test]
    fn only_restarts_that_go_on_are_to_be_acted_upon() {
        let now_ms = 100 * LATELY_MS;
        let level = |restarts, at, state| of_daemon(&daemon(restarts, at, state), now_ms).level;
        assert_eq!(level(13, now_ms - 1_000, "running"), Severity::Warn);
        assert_eq!(level(13, 5, "running"), Severity::Note);
        assert_eq!(level(1, now_ms, "running"), Severity::Note);
        assert_eq!(level(1, now_ms, "failed"), Severity::Warn);
        let what = of_daemon(&daemon(1, now_ms - 2_000, "running"), now_ms).what;
        let expected = "storaged restarted once, last exit 2 s ago: signal 9 (SIGKILL)";
        assert_eq!(what, expected);
    }

    #[test]
    fn a_notice_of_the_cluster_takes_the_place_of_a_daemons_restarts() {
        let machine = Machine {
            node: Some(v1::NodeStatusResponse {
                name: "node1".into(),
                daemons: vec![daemon(13, 0, "running"), daemon(0, 0, "running")],
                ..v1::NodeStatusResponse::default()
            }),
            ..Machine::default()
        };
        let notice = |node: &str| v1::Reason {
            code: "CRASH_LOOP".into(),
            message: format!("storaged of {node} was started again 9 times in the last 10 min"),
            node: Some(node.into()),
            ..v1::Reason::default()
        };
        let found = daemons(&machine, &[notice("node2"), notice("node1")]);
        assert_eq!(found[0].level, Severity::Warn);
        assert!(found[0].what.contains("9 times"), "{found:?}");
        let found = daemons(&machine, &[notice("node2")]);
        assert!(found[0].what.contains("13 times"), "{found:?}");
        assert_eq!(found[1].level, Severity::Ok, "{found:?}");
    }
}
