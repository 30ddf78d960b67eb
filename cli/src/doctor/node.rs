//! Checks that the local node responds, has joined its cluster and has stable daemons.

use super::finding::{Finding, Severity};
use super::machine::Machine;
use super::process::{self, Unresponsive};
use crate::table::ago;
use mareedb_api::v1;
use mareedb_api::values::Verdict;
use std::time::SystemTime;

/// A daemon with more restarts is in a crash loop if the last one was recent (docs/runbooks/crash-loop.md).
const RESTARTS_MAX: u64 = 3;
const RECENT_MS: u64 = 3_600_000;

/// Checks that the local node responds, if it is running.
pub fn responsiveness(machine: &Machine) -> Vec<Finding> {
    if machine.is_denied {
        let (message, impact) = (
            "this node responds, but denies you access to its status",
            "Reading the status requires the monitor privilege.",
        );
        return vec![Finding::new(
            "node",
            Severity::Unknown,
            message,
            impact,
            "Run as root, without --endpoint: sudo maree-db-cli doctor",
        )];
    }
    let Unresponsive::Running(pid) = machine.unresponsive else {
        return Vec::new();
    };
    let stopped: Vec<String> = process::stopped(pid).iter().map(u32::to_string).collect();
    let (message, remedy) = if stopped.is_empty() {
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
    let impact = "Clients and peers see this node as down.";
    vec![Finding::new("node", Severity::Bad, message, impact, remedy)]
}

/// Returns the reasons that the local node reports for not being in a cluster. The other nodes may be healthy without
/// it.
pub fn join_problems(own: Option<&v1::ClusterStatusResponse>) -> Vec<Finding> {
    match own {
        Some(own) if own.members.is_empty() => reason_findings("node", own),
        _ => Vec::new(),
    }
}

/// Converts the reasons in a cluster status to findings.
pub fn reason_findings(check: &'static str, status: &v1::ClusterStatusResponse) -> Vec<Finding> {
    let level = if status.verdict.parse() == Ok(Verdict::NoQuorum) { Severity::Bad } else { Severity::Warn };
    let findings = status.reasons.iter();
    findings.map(|reason| reason_finding(check, level, reason)).collect()
}

/// Converts a reason or notice to a finding with a remedy.
pub fn reason_finding(check: &'static str, level: Severity, reason: &v1::Reason) -> Finding {
    let remedy = reason.steps.iter().map(|step| {
        let message = if step.command.is_empty() { &step.link } else { &step.command };
        format!("{}: {message}", step.text.trim_end_matches(['.', ':']))
    });
    let remedy: Vec<String> = remedy.collect();
    let remedy = match (remedy.is_empty(), reason.runbook.is_empty()) {
        (false, _) => remedy.join("\n"),
        (true, true) => format!("See {} in docs/errors.md", reason.code),
        (true, false) => format!("See {}, and {} in docs/errors.md", reason.runbook, reason.code),
    };
    // Use the headline if the explanation already contains the message.
    let is_repeated =
        !reason.headline.is_empty() && reason.means.to_lowercase().contains(&reason.message.to_lowercase());
    let message = if is_repeated { &reason.headline } else { &reason.message };
    Finding::new(check, level, message, &reason.means, remedy)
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
    let mut stable = Vec::new();
    for daemon in &node.daemons {
        let is_match =
            |notice: &&v1::Reason| is_crash_loop(notice, &node.name) && notice.message.starts_with(&daemon.name);
        match notices.iter().find(is_match) {
            Some(notice) => findings.push(reason_finding("daemons", Severity::Warn, notice)),
            None if daemon.restarts == 0 && daemon.state == "running" => {
                stable.push(daemon.name.as_str());
            }
            None => findings.push(daemon_finding(daemon, now_ms)),
        }
    }
    if !stable.is_empty() {
        let message = format!("no restarts since the node started: {}", stable.join(", "));
        findings.push(Finding::ok("daemons", message));
    }
    findings
}

/// Returns whether `notice` reports a crash loop of a daemon on `node`.
pub fn is_crash_loop(notice: &v1::Reason, node: &str) -> bool {
    notice.code == "CRASH_LOOP" && notice.node.as_deref() == Some(node)
}

fn daemon_finding(daemon: &v1::Daemon, now_ms: u64) -> Finding {
    let (name, restarts) = (&daemon.name, daemon.restarts);
    let mut message = match restarts {
        0 => name.clone(),
        1 => format!("{name} restarted once"),
        _ => format!("{name} restarted {restarts} times"),
    };
    let mut since_ms = u64::MAX;
    if let Some(exit) = &daemon.last_exit {
        since_ms = now_ms.saturating_sub(exit.at_unix_ms);
        message.push_str(&format!(", last exit {} ago: {}", ago(since_ms), exit.reason));
    }
    let is_running = daemon.state == "running";
    if !is_running {
        message = format!("{message}; it is {}", daemon.state);
    }
    let keeps_crashing = restarts > RESTARTS_MAX && since_ms < RECENT_MS;
    if is_running && !keeps_crashing {
        return Finding::new("daemons", Severity::Note, message, "", "");
    }
    let impact = "Requests wait while a daemon is down. A node whose daemons keep crashing may fail.";
    let remedy = "Check the log: journalctl -u mareedb -n 50\nSee docs/runbooks/crash-loop.md";
    Finding::new("daemons", Severity::Warn, message, impact, remedy)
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
    fn only_ongoing_restarts_cause_a_warning() {
        let now_ms = 100 * RECENT_MS;
        let level = |restarts, at, state| daemon_finding(&daemon(restarts, at, state), now_ms).level;
        assert_eq!(level(13, now_ms - 1_000, "running"), Severity::Warn);
        assert_eq!(level(13, 5, "running"), Severity::Note);
        assert_eq!(level(1, now_ms, "running"), Severity::Note);
        assert_eq!(level(1, now_ms, "failed"), Severity::Warn);
        let message = daemon_finding(&daemon(1, now_ms - 2_000, "running"), now_ms).what;
        let expected = "storaged restarted once, last exit 2 s ago: signal 9 (SIGKILL)";
        assert_eq!(message, expected);
    }

    #[test]
    fn crash_loop_notice_replaces_the_restart_count() {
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
