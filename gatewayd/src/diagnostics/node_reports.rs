//! What is wrong by what members tell of themselves, though the cluster works.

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

/// More restarts of a daemon than this, within ten minutes, are no accident.
const RESTARTS_MAX: u32 = 3;
/// A daemon that has run for so long keeps dying no more.
const DYING_MS: u64 = 120_000;
/// A log write that takes longer is slow on any disk that is made for this.
const SLOW_WRITE_US: u64 = 51_200;
/// And one that takes this many times the usual.
const SLOW_FACTOR: u64 = 3;
/// Of fewer log writes within a minute one may be late: "1 of 100" says nothing then.
const LOG_WRITES_MIN: u64 = 100;

/// What members tell of themselves that somebody has to look at, though the cluster works.
pub(crate) fn by_vitals(scene: &Scene<'_>, view: &ClusterView) -> Vec<v1::Reason> {
    let mut found = Vec::new();
    for member in &view.members {
        let Some(told) = scene.told_lately(&member.name) else {
            continue;
        };
        let restarts = scene.restarts.get(&member.name).into_iter().flatten();
        // Also of a node that counts as down at this moment: it comes and goes.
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

/// A node has less free disk space than the reserve for deletes and their cleanup.
pub(crate) fn disk_low(name: &str) -> v1::Reason {
    let means = "Puts are rejected unless a quorum has more space. Delete keys, or grow the volume.";
    finding("DISK_LOW", format!("the disk of {name} is nearly full: puts are rejected unless a quorum has more space"))
        .on(name)
        .says(format!("The disk of {name} is nearly full"), means)
        .run(format!("See how much is free, on {name}:"), "df -h")
        .see("docs/runbooks/disk-full.md")
}

/// Pairs of members that this node hears, and that do not hear each other. One that falls behind for that is told as such.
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

/// Whether a daemon has ended in the last minutes: what was restarted often and runs since is well.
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
        format!("{daemon} of {node} was started again {restarts} times in the last 10 min"),
    )
    .on(node)
    .says(
        format!("{daemon} on {node} keeps dying"),
        format!("It was started again {restarts} times in the last 10 min.{why} What it was told meanwhile waits in memory, and is done once it is back."),
    )
    .see(CRASH_LOOP);
    if exit.and_then(|exit| exit.signal) == Some(9) {
        return found
            .run(
                format!("See whether the kernel ended it for want of memory, on {node}:"),
                "journalctl -k --since -15min | grep -i 'out of memory'",
            )
            .run("See what else uses the memory there:", "ps -eo rss,comm --sort=-rss | head");
    }
    found.run(format!("See what it says, on {node}:"), "journalctl -u mareedb -n 50")
}

/// Whether log writes of a node take long for any disk, whatever is usual there.
pub(crate) fn has_slow_disk(scene: &Scene<'_>, node: &str) -> bool {
    let told = scene.told_lately(node);
    let takes = told.and_then(|told| told.step_us.get(DISK));
    takes.is_some_and(|us| *us > SLOW_WRITE_US)
}

fn slow_disk(scene: &Scene<'_>, node: &str, told: &v1::VitalsResponse) -> Option<v1::Reason> {
    let takes = *told.step_us.get(DISK)?;
    // A disk that was always slow is told by the others'.
    let usual = scene.usual_us(node, DISK);
    let are_many = told.disk_writes >= LOG_WRITES_MIN;
    if !are_many || takes <= SLOW_WRITE_US || usual == 0 || takes <= usual.saturating_mul(SLOW_FACTOR) {
        return None;
    }
    let (takes, usual) = (micros(takes), micros(usual));
    let what = format!("1 of 100 log writes of {node} takes {takes} or more, usually {usual}");
    Some(
        finding("DISK_SLOW", what)
            .on(node)
            .says(
                format!("The disk of {node} is slow"),
                format!("1 of 100 log writes takes {takes} or more, usually {usual}. Writes wait for it where no majority has a quicker disk."),
            )
            .run(format!("See what keeps it busy, on {node}:"), "iostat -x 1 3; dmesg | tail -20")
            .see(DISK_FAULT),
    )
}
