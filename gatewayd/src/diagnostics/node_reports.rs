//! Detects problems that members report about themselves while the cluster is still available.

use super::Scene;
use super::explain::{Explain, finding};
use super::findings::{DISK_FAULT, disk_full, host, link_cut, member_status};
use crate::telemetry::metrics::DISK;
use crate::text::{bounded, micros, sentence};
use mareedb_api::v1;
use mareedb_api::values::MemberStatus;
use mareedb_ipc::Role;
use mareedb_ipc::wire::view::{ClusterView, MemberView};

const CRASH_LOOP: &str = "docs/runbooks/crash-loop.md";

/// A daemon that restarts more often than this within ten minutes is in a crash loop.
const RESTARTS_MAX: u32 = 3;
/// Time since a daemon's last exit after which its crash loop counts as over.
const DYING_MS: u64 = 120_000;
/// Log write latency that counts as slow on any disk suitable for a database.
const SLOW_WRITE_US: u64 = 51_200;
/// Factor by which the latency must also exceed the baseline.
const SLOW_FACTOR: u64 = 3;
/// Minimum number of log writes per minute for a meaningful p99. With fewer, a single slow write determines it.
const LOG_WRITES_MIN: u64 = 100;

/// Returns the problems in the members' reports that need attention even though the cluster is available.
pub(crate) fn by_vitals(scene: &Scene<'_>, view: &ClusterView) -> Vec<v1::Reason> {
    let mut found = Vec::new();
    for member in &view.members {
        let Some(told) = scene.told_lately(&member.name) else {
            continue;
        };
        let restarts = scene.restarts.get(&member.name).into_iter().flatten();
        // Check offline members too, since a crash-looping node goes up and down.
        for (role, restarts) in Role::DAEMONS.iter().zip(restarts) {
            if *restarts > RESTARTS_MAX && has_died_lately(told, role.name()) {
                found.push(keeps_dying(&member.name, role.name(), *restarts, told));
            }
        }
        if !member.online {
            continue;
        }
        let is_full = told.lately.as_ref().is_some_and(|lately| lately.disk_full);
        if is_full && Some(member.id) != view.me.id {
            found.push(disk_full(&member.name, None));
        } else {
            found.extend(slow_disk(scene, &member.name, told));
        }
    }
    found.extend(cut_links(scene, view));
    found.extend(super::security::findings(scene, view));
    found
}

/// Returns the finding for a node that has less free disk space than the reserve for deletes and their cleanup.
pub(crate) fn disk_low(name: &str) -> v1::Reason {
    let means = "Puts are rejected unless a quorum has more space. Delete keys, or grow the volume.";
    finding("DISK_LOW", format!("the disk of {name} is nearly full: puts are rejected unless a quorum has more space"))
        .on(name)
        .says(format!("The disk of {name} is nearly full"), means)
        .run(format!("Check the free space on {name}:"), "df -h")
        .see("docs/runbooks/disk-full.md")
}

/// Returns a finding for each pair of online peers that cannot reach each other. Lagging members are skipped because
/// they are reported separately.
fn cut_links(scene: &Scene<'_>, view: &ClusterView) -> Vec<v1::Reason> {
    let others = view.members.iter().filter(|member| {
        let is_here = Some(member.id) == view.me.id;
        member.online && !is_here && member_status(member) != MemberStatus::Lagging
    });
    let others: Vec<&MemberView> = others.collect();
    let pairs = others.iter().enumerate();
    let pairs = pairs.flat_map(|(at, one)| others[at + 1..].iter().map(move |other| (*one, *other)));
    pairs
        .filter(|(one, other)| scene.is_cut_from(one, other) && scene.is_cut_from(other, one))
        .map(|(one, other)| link_cut(&one.name, &other.name, &view.me.name, host(&other.addr)))
        .collect()
}

/// Returns whether a daemon exited within `CRASH_LOOP_RESET_MS`, or its last exit is unknown. A daemon that has been
/// running for longer has recovered.
fn has_died_lately(told: &v1::VitalsResponse, daemon: &str) -> bool {
    let daemons = told.status.iter().flat_map(|status| &status.daemons);
    let exit = daemons.filter(|status| status.name == daemon).find_map(|status| status.last_exit.as_ref());
    exit.is_none_or(|exit| told.at_unix_ms.saturating_sub(exit.at_unix_ms) < DYING_MS)
}

fn keeps_dying(node: &str, daemon: &str, restarts: u32, told: &v1::VitalsResponse) -> v1::Reason {
    let status = told.status.iter().flat_map(|status| &status.daemons);
    let exit = status.filter(|status| status.name == daemon).find_map(|status| status.last_exit.as_ref());
    let why = exit.map_or_else(String::new, |exit| format!(" {}", sentence(&bounded(&exit.reason))));
    let found = finding(
        "CRASH_LOOP",
        format!("{daemon} on {node} restarted {restarts} times in the last 10 min"),
    )
    .on(node)
    .says(
        format!("{daemon} on {node} keeps crashing"),
        format!("It restarted {restarts} times in the last 10 min.{why} Messages for it are queued in memory and processed once it is running again."),
    )
    .see(CRASH_LOOP);
    if exit.and_then(|exit| exit.signal) == Some(9) {
        return found
            .run(
                format!("Check for out-of-memory kills on {node}:"),
                "journalctl -k --since -15min | grep -i 'out of memory'",
            )
            .run("Check which processes use the most memory:", "ps -eo rss,comm --sort=-rss | head");
    }
    found.run(format!("Check the logs on {node}:"), "journalctl -u mareedb -n 50")
}

/// Returns whether a node's log write latency exceeds the absolute threshold, regardless of its baseline.
pub(crate) fn has_slow_disk(scene: &Scene<'_>, node: &str) -> bool {
    let told = scene.told_lately(node);
    let takes = told.and_then(|told| told.step_us.get(DISK));
    takes.is_some_and(|us| *us > SLOW_WRITE_US)
}

fn slow_disk(scene: &Scene<'_>, node: &str, told: &v1::VitalsResponse) -> Option<v1::Reason> {
    let takes = *told.step_us.get(DISK)?;
    // The baseline includes the other nodes, which exposes a disk that has always been slow.
    let usual = scene.usual_us(node, DISK);
    let are_many = told.disk_writes >= LOG_WRITES_MIN;
    if !are_many || takes <= SLOW_WRITE_US || usual == 0 || takes <= usual.saturating_mul(SLOW_FACTOR) {
        return None;
    }
    let (takes, usual) = (micros(takes), micros(usual));
    let what = format!("p99 log write latency on {node} is {takes} (baseline {usual})");
    Some(
        finding("DISK_SLOW", what)
            .on(node)
            .says(
                format!("The disk of {node} is slow"),
                format!("The p99 log write latency is {takes} (baseline {usual}). Writes are delayed unless a majority has faster disks."),
            )
            .run(format!("Check disk activity on {node}:"), "iostat -x 1 3; dmesg | tail -20")
            .see(DISK_FAULT),
    )
}
