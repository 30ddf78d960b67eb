//! Detects problems that members report about themselves while the cluster is still available.

use super::DiagnosticInput;
use super::explain::{Explain, finding};
use super::findings::{DISK_FAULT, disk_full, host, link_cut, member_status};
use crate::telemetry::metrics::DISK;
use crate::text::{micros, sanitize, sentence};
use mareedb_api::v1;
use mareedb_api::values::MemberStatus;
use mareedb_ipc::Role;
use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::view::{ClusterView, MemberView};

const CRASH_LOOP: &str = "docs/runbooks/crash-loop.md";

/// A daemon that restarts more often than this within ten minutes is in a crash loop.
const RESTARTS_MAX: u32 = 3;
/// Time since a daemon's last exit after which its crash loop counts as over.
const CRASH_LOOP_RESET_MS: u64 = 120_000;
/// Log write latency that counts as slow on any disk suitable for a database.
pub(crate) const SLOW_WRITE_US: u64 = 51_200;
/// Factor by which the latency must also exceed the baseline.
pub(crate) const SLOW_FACTOR: u64 = 3;
/// Minimum number of log writes per minute for a meaningful p99. With fewer, a single slow write determines it.
const LOG_WRITES_MIN: u64 = 100;

/// Returns the problems in the members' reports that need attention even though the cluster is available.
pub(crate) fn report_findings(input: &DiagnosticInput<'_>, view: &ClusterView) -> Vec<v1::Reason> {
    let mut found = Vec::new();
    for member in &view.members {
        let Some(report) = input.recent_stats(&member.name) else {
            continue;
        };
        let restarts = input.restarts.get(&member.name).into_iter().flatten();
        // Check offline members too, since a crash-looping node goes up and down.
        for (role, restarts) in Role::DAEMONS.iter().zip(restarts) {
            if *restarts > RESTARTS_MAX && exited_recently(report, role.name()) {
                found.push(crash_loop(&member.name, role.name(), *restarts, report));
            }
        }
        if !member.online {
            continue;
        }
        let is_full = report.lately.as_ref().is_some_and(|recent| recent.disk_full);
        if is_full && Some(member.id) != view.me.id {
            found.push(disk_full(&member.name, None));
        } else {
            found.extend(slow_disk(input, &member.name, report));
        }
    }
    found.extend(cut_links(input, view));
    found.extend(super::security::findings(input, view));
    found
}

/// Returns whether a finding from a member's last report still applies. A stopped node has none. An unreachable one
/// keeps those that can explain its silence, such as a crash loop or an expired certificate.
pub(super) fn is_current(input: &DiagnosticInput<'_>, view: &ClusterView, found: &v1::Reason) -> bool {
    found.node.as_deref().and_then(|node| view.member_named(node)).is_none_or(|member| {
        let is_stopped = input.down_reason(&member.addr) == Some(DownReason::Refused);
        member.online || !(is_stopped || found.code.starts_with("DISK_"))
    })
}

/// Returns the finding for a node that has less free disk space than the reserve for deletes and their cleanup.
pub(crate) fn disk_low(name: &str) -> v1::Reason {
    let explanation = "Puts are rejected unless a quorum has more space. Delete keys, or grow the volume.";
    finding("DISK_LOW", format!("the disk of {name} is nearly full: puts are rejected unless a quorum has more space"))
        .with_node(name)
        .with_summary(format!("The disk of {name} is nearly full"), explanation)
        .with_command(format!("Check the free space on {name}:"), "df -h")
        .with_runbook("docs/runbooks/disk-full.md")
}

/// Returns a finding for each pair of online peers that cannot reach each other. Lagging members are skipped because
/// they are reported separately.
fn cut_links(input: &DiagnosticInput<'_>, view: &ClusterView) -> Vec<v1::Reason> {
    let others = view.members.iter().filter(|member| {
        let is_here = Some(member.id) == view.me.id;
        member.online && !is_here && member_status(member) != MemberStatus::Lagging
    });
    let others: Vec<&MemberView> = others.collect();
    let pairs = others.iter().enumerate();
    let pairs = pairs.flat_map(|(at, one)| others[at + 1..].iter().map(move |other| (*one, *other)));
    pairs
        .filter(|(one, other)| input.is_disconnected_from(one, other) && input.is_disconnected_from(other, one))
        .map(|(one, other)| link_cut(&one.name, &other.name, &view.me.name, host(&other.addr)))
        .collect()
}

/// Returns whether a daemon exited within `CRASH_LOOP_RESET_MS`, or its last exit is unknown. A daemon that has been
/// running for longer has recovered.
fn exited_recently(report: &v1::VitalsResponse, daemon: &str) -> bool {
    let daemons = report.status.iter().flat_map(|status| &status.daemons);
    let exit = daemons.filter(|status| status.name == daemon).find_map(|status| status.last_exit.as_ref());
    exit.is_none_or(|exit| report.at_unix_ms.saturating_sub(exit.at_unix_ms) < CRASH_LOOP_RESET_MS)
}

fn crash_loop(node: &str, daemon: &str, restarts: u32, report: &v1::VitalsResponse) -> v1::Reason {
    let status = report.status.iter().flat_map(|status| &status.daemons);
    let exit = status.filter(|status| status.name == daemon).find_map(|status| status.last_exit.as_ref());
    let reason = exit.map_or_else(String::new, |exit| format!(" {}", sentence(&sanitize(&exit.reason))));
    let found = finding("CRASH_LOOP", format!("{daemon} on {node} restarted {restarts} times in the last 10 min"))
        .with_node(node)
        .with_summary(
            format!("{daemon} on {node} keeps crashing"),
            format!(
                "It restarted {restarts} times in the last 10 min.{reason} Messages for it are queued in memory and \
             processed once it is running again."
            ),
        )
        .with_runbook(CRASH_LOOP);
    if exit.and_then(|exit| exit.signal) == Some(9) {
        return found
            .with_command(
                format!("Check for out-of-memory kills on {node}:"),
                "journalctl -k --since -15min | grep -i 'out of memory'",
            )
            .with_command("Check which processes use the most memory:", "ps -eo rss,comm --sort=-rss | head");
    }
    found.with_command(format!("Check the logs on {node}:"), "journalctl -u mareedb -n 50")
}

/// Returns whether a node's log write latency exceeds the absolute threshold, regardless of its baseline.
pub(crate) fn has_slow_disk(input: &DiagnosticInput<'_>, node: &str) -> bool {
    let report = input.recent_stats(node);
    let latency = report.and_then(|report| report.step_us.get(DISK));
    latency.is_some_and(|us| *us > SLOW_WRITE_US)
}

fn slow_disk(input: &DiagnosticInput<'_>, node: &str, report: &v1::VitalsResponse) -> Option<v1::Reason> {
    let latency = *report.step_us.get(DISK)?;
    // The baseline includes the other nodes, which exposes a disk that has always been slow.
    let baseline = input.baseline_us(node, DISK);
    let has_enough_writes = report.disk_writes >= LOG_WRITES_MIN;
    if !has_enough_writes
        || latency <= SLOW_WRITE_US
        || baseline == 0
        || latency <= baseline.saturating_mul(SLOW_FACTOR)
    {
        return None;
    }
    let (latency, baseline) = (micros(latency), micros(baseline));
    let message = format!("p99 log write latency on {node} is {latency} (baseline {baseline})");
    Some(
        finding("DISK_SLOW", message)
            .with_node(node)
            .with_summary(
                format!("The disk of {node} is slow"),
                format!(
                    "The p99 log write latency is {latency} (baseline {baseline}). Writes are delayed unless a \
                     majority has faster disks."
                ),
            )
            .with_command(format!("Check disk activity on {node}:"), "iostat -x 1 3; dmesg | tail -20")
            .with_runbook(DISK_FAULT),
    )
}
