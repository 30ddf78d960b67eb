//! Builds the overview of the cluster's current state from the diagnosis and the node reports.

use super::partitions::partitions;
use crate::diagnostics::{
    CHAIN_MISMATCH, DATA_COPIED, Diagnosis, DiagnosticInput, Headline, NO_SPACE_TO_CATCH_UP, SILENT_MS,
    fault_tolerance, member_status, tamperlock,
};
use crate::stats::load;
use crate::telemetry::metrics::{DISK, STEPS};
use crate::text::{bytes, duration, list, micros};
use mareedb_api::values::MemberStatus;
use mareedb_api::{SCHEMA_VERSION, v1};
use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::view::{ClusterView, MemberView};
use std::cmp::Reverse;

/// A step is an outlier if its latency exceeds the baseline both by this factor and by `OUTLIER_MARGIN_US`.
const OUTLIER_FACTOR: u64 = 3;
const OUTLIER_MARGIN_US: u64 = 5_000;
/// Ring utilisation above which a node is highlighted.
const RING_SHARE: f64 = 0.5;
/// CPU usage, in thousandths of a core, below which a thread is omitted.
const THREAD_PERMILLE_MIN: u32 = 10;
/// A disk is highlighted if it is projected to fill up within this time.
const DISK_FULL_S: u64 = 7 * 86_400;

/// The name, title and location of each step of a write.
const WRITE_STEPS: [(&str, &str, &str); STEPS] = [
    ("admit", "Admission", "gatewayd"),
    ("forward", "Forwarding", "network round trip"),
    ("order", "Ordering", "consensusd"),
    ("disk", "Disk write", "storaged"),
    ("apply", "Apply", "storaged"),
];

/// The steps of a write in BFT mode, each with its index in `WRITE_STEPS`. Writes are not forwarded, and a block is
/// committed and applied in one step.
const BFT_WRITE_STEPS: [(usize, &str, &str); 3] = [
    (0, "Admission", "gatewayd"),
    (2, "Commit and apply", "a quorum of validators"),
    (DISK, "Disk write (one of three)", "storaged"),
];

/// Builds the overview from this node's view of the cluster.
pub(super) fn overview(
    input: &DiagnosticInput<'_>,
    view: &ClusterView,
    diagnosis: &Diagnosis,
    headline: Headline,
) -> v1::Overview {
    let nodes = view.members.iter();
    let nodes: Vec<v1::NodeOverview> = nodes.map(|member| node(input, view, diagnosis, member)).collect();
    let (findings, notices) = diagnosis.split();
    let since = findings.first().and_then(|finding| finding.since_unix_ms);
    v1::Overview {
        schema_version: SCHEMA_VERSION,
        at_unix_ms: input.now_ms,
        observed_by: view.me.name.clone(),
        version: view.me.version.clone(),
        title: String::new(),
        cluster_id: view.me.cluster.map(|id| id.to_string()),
        verdict: diagnosis.verdict.into(),
        level: headline.level.into(),
        headline: headline.title,
        summary: headline.text,
        since_unix_ms: since,
        findings,
        notices,
        jobs: Vec::new(),
        has_details: headline.has_details,
        spare: Some(fault_tolerance(view, diagnosis)),
        load: Some(peak_load(input, view)),
        disk: disk_space(input, view),
        write_path: Some(write_path(input, view)),
        partitions: Some(partitions(input, view)),
        links: links(input, view),
        nodes,
        tamperlock: Some(tamperlock(view, &input.chains)),
        chains: input.chains.iter().cloned().map(without_notes).collect(),
        bft: Some(crate::diagnostics::bft::feature(view)),
        votes: view.bft.is_some().then(|| crate::service::bft::document(view, &input.chains)),
        etcd: diagnosis.etcd.clone(),
        licence: crate::service::licence::status(view).map_or_else(String::new, |licence| licence.summary),
    }
}

/// Strips the keys and signed notes from a chain. Only verifiers need them, and the overview is sent every second.
fn without_notes(mut chain: v1::Chain) -> v1::Chain {
    for replica in &mut chain.nodes {
        replica.key.clear();
        replica.signed_head.clear();
        replica.signed_seal.clear();
    }
    chain
}

/// Returns whether a latency is far above its baseline.
fn is_outlier(us: u64, baseline_us: u64) -> bool {
    baseline_us > 0
        && us > baseline_us.saturating_mul(OUTLIER_FACTOR)
        && us > baseline_us.saturating_add(OUTLIER_MARGIN_US)
}

/// Converts a reported value to an `Option`, treating 0 as absent.
fn non_zero(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
}

fn node(
    input: &DiagnosticInput<'_>,
    view: &ClusterView,
    diagnosis: &Diagnosis,
    member: &MemberView,
) -> v1::NodeOverview {
    let is_leader = crate::view::cluster_leader(view) == Some(member.id);
    let (state, state_text) = state(input, diagnosis, member, is_leader);
    let mut overview = v1::NodeOverview {
        name: member.name.clone(),
        addr: member.addr.clone(),
        rest_addr: member.rest_addr.clone(),
        version: member.version.clone(),
        leads: is_leader,
        state: state.into(),
        state_text,
        lag_ms: member.lag_ms.filter(|_| !is_leader && member.online),
        ..v1::NodeOverview::default()
    };
    if member_status(member) == MemberStatus::Lagging {
        overview.stands_out.push("lag_ms".into());
    }
    let Some(stats) = input.reports.get(&member.name) else {
        return overview;
    };
    overview.told_unix_ms = Some(stats.at_ms);
    let stats = &stats.stats;
    let status = stats.status.as_ref();
    let disk = status.and_then(|status| status.disk.as_ref());
    overview.free_bytes = disk.map(|disk| disk.free_bytes);
    overview.data_bytes = disk.map(|disk| disk.data_bytes);
    let daemons = status.iter().flat_map(|status| &status.daemons);
    overview.daemons = daemons.map(daemon).collect();
    if stats.full_in_s.is_some_and(|seconds| seconds < DISK_FULL_S) {
        overview.stands_out.push("free_bytes".into());
    }
    // The remaining values are valid only while the node is reporting.
    if !member.online || input.recent_stats(&member.name).is_none() {
        return overview;
    }
    if let Some(recent) = stats.lately.as_ref().filter(|recent| recent.span_ms > 0) {
        let per_second = |count: u64| count as f64 * 1_000.0 / f64::from(recent.span_ms);
        overview.requests_per_s = Some(per_second(recent.reads + recent.writes));
        overview.writes_per_s = Some(per_second(recent.writes));
    }
    overview.write_us = non_zero(stats.write_us);
    overview.disk_us = stats.step_us.get(DISK).copied().and_then(non_zero);
    let baseline = input.baseline_us(&member.name, DISK);
    if overview.disk_us.is_some_and(|us| is_outlier(us, baseline)) {
        overview.stands_out.push("disk_us".into());
    }
    let links = status.iter().flat_map(|status| &status.links);
    let shares = links.map(|link| link.used_bytes as f64 / link.capacity_bytes.max(1) as f64);
    overview.ring_share = shares.reduce(f64::max);
    if overview.ring_share.is_some_and(|share| share > RING_SHARE) {
        overview.stands_out.push("ring_share".into());
    }
    overview.threads = status.iter().flat_map(|status| &status.daemons).flat_map(busy_threads).collect();
    overview
}

/// Returns a daemon's threads, the busiest first. Idle threads are omitted, because the overview is sent every second.
/// The busiest always remains, so that an idle daemon differs from one that reports no threads.
fn busy_threads(daemon: &v1::Daemon) -> Vec<v1::ThreadOverview> {
    let threads = daemon.threads.iter().map(|thread| v1::ThreadOverview {
        daemon: daemon.name.clone(),
        name: thread.name.clone(),
        cpu_permille: thread.cpu_permille,
    });
    let mut threads: Vec<v1::ThreadOverview> = threads.collect();
    threads.sort_by_key(|thread| Reverse(thread.cpu_permille));
    let busy = threads.partition_point(|thread| thread.cpu_permille >= THREAD_PERMILLE_MIN);
    threads.truncate(busy.max(1));
    threads
}

fn daemon(daemon: &v1::Daemon) -> v1::DaemonOverview {
    let exit = daemon.last_exit.as_ref();
    v1::DaemonOverview {
        name: daemon.name.clone(),
        state: daemon.state.clone(),
        uptime_ms: daemon.uptime_ms,
        restarts: daemon.restarts,
        last_exit: exit.map_or_else(String::new, |exit| exit.reason.clone()),
        last_exit_unix_ms: exit.map_or(0, |exit| exit.at_unix_ms),
        rss_bytes: daemon.rss_bytes,
    }
}

/// Returns a node's machine-readable state and its display text.
fn state(
    input: &DiagnosticInput<'_>,
    diagnosis: &Diagnosis,
    member: &MemberView,
    is_leader: bool,
) -> (&'static str, String) {
    let text = |text: &str| text.to_owned();
    if !member.online {
        let (state, label) = match input.unreachable.get(&member.addr) {
            Some(DownReason::Refused) => ("down", "down"),
            _ => ("silent", "unreachable"),
        };
        let since = member.last_contact_ms.filter(|ms| *ms >= 1_000);
        let since = since.map(duration);
        let since = since.map_or_else(String::new, |since| format!(" for {since}"));
        return (state, format!("{label}{since}"));
    }
    if member.joining {
        return ("joining", text("joining"));
    }
    if member.leaving {
        return ("draining", text("leaving"));
    }
    if diagnosis.quarantined.contains(&member.name) {
        return ("unsteady", text("quarantined"));
    }
    if member.disk_stalled {
        return ("unsteady", text("disk stalled"));
    }
    let problems = diagnosis.problems();
    let problem = problems.iter().find(|reason| reason.node.as_ref() == Some(&member.name));
    if let Some(problem) = problem {
        let label = match problem.code.as_str() {
            "DISK_SLOW" => "slow disk",
            "DISK_FULL" => "disk full",
            "CRASH_LOOP" => "crash loop",
            "CLOCK_AHEAD" => "clock ahead",
            "SLOW_LINK" => "slow link",
            CHAIN_MISMATCH => "replica diverged",
            "MEMBER_BEHIND" => "lagging",
            NO_SPACE_TO_CATCH_UP => "disk too small",
            DATA_COPIED => "copied data",
            "VALIDATOR_LIED" => "double-signed",
            "VALIDATOR_FAULTY" => "faulty",
            "VALIDATOR_SILENT" | "VALIDATOR_ABSTAINS" | "STALE_DISK" | "CLONED" => "not voting",
            _ => "see above",
        };
        return ("unsteady", text(label));
    }
    if member.draining {
        return ("draining", text("drained"));
    }
    ("ok", text(if is_leader { "ok, leader" } else { "ok" }))
}

fn peak_load(input: &DiagnosticInput<'_>, view: &ClusterView) -> v1::Load {
    let nodes = view.members.iter().filter(|member| member.online).filter_map(|member| {
        let recent = input.recent_stats(&member.name)?.lately.as_ref()?;
        Some((recent.load, recent.load_part, &member.name))
    });
    match nodes.max_by_key(|(share, ..)| *share) {
        Some((share, part, node)) => v1::Load {
            share: Some(f64::from(share) / 1_000.0),
            text: format!("Busiest resource: {}", load::resource_text(part, node)),
        },
        None => v1::Load { share: None, text: "No node has reported its load yet".into() },
    }
}

/// Returns the disk that will fill up first or, if none is filling up, the one with the least free space. Reports from
/// removed nodes are ignored.
fn disk_space(input: &DiagnosticInput<'_>, view: &ClusterView) -> Option<v1::DiskRoom> {
    let disks = view.members.iter().filter_map(|member| {
        let (name, report) = input.reports.get_key_value(&member.name)?;
        let disk = report.stats.status.as_ref()?.disk.as_ref()?;
        let full_in_s = report.stats.full_in_s;
        // Compare whole gigabytes so that the choice does not flap between similar disks.
        let order = (full_in_s.unwrap_or(u64::MAX), disk.free_bytes >> 30);
        (disk.free_bytes > 0).then_some((order, name, disk.free_bytes, full_in_s))
    });
    let full = view.members.iter().find(|member| {
        let report = input.recent_stats(&member.name).filter(|_| member.online);
        report.and_then(|report| report.lately.as_ref()).is_some_and(|recent| recent.disk_full)
    });
    if let Some(full) = full {
        return Some(v1::DiskRoom {
            headline: "None".into(),
            text: format!("on {}: log writes are blocked.", full.name),
            node: full.name.clone(),
            free_bytes: 0,
            full_in_s: Some(0),
        });
    }
    let (_, node, free_bytes, full_in_s) = disks.min()?;
    let free = bytes(free_bytes);
    let (headline, text) = match full_in_s {
        Some(seconds) => (
            duration(seconds.saturating_mul(1_000)),
            format!("until the disk of {node} is full at the recent growth rate ({free} free)."),
        ),
        None => (format!("{free} free"), format!("on {node}, the lowest of all nodes. No disk is filling up.")),
    };
    Some(v1::DiskRoom { headline, text, node: node.clone(), free_bytes, full_in_s })
}

fn write_path(input: &DiagnosticInput<'_>, view: &ClusterView) -> v1::WritePath {
    let visible_steps: Vec<(usize, &str, &str)> = if input.is_bft {
        BFT_WRITE_STEPS.into()
    } else {
        WRITE_STEPS.iter().enumerate().map(|(at, (_, title, location))| (at, *title, *location)).collect()
    };
    let steps = visible_steps.iter().map(|&(at, title, location)| v1::WriteStep {
        name: WRITE_STEPS[at].0.into(),
        title: title.into(),
        place: location.into(),
    });
    let mut worst: Option<(u64, String)> = None;
    let nodes = view.members.iter().filter(|member| member.online);
    let nodes = nodes.filter_map(|member| {
        let stats = input.recent_stats(&member.name)?;
        let step = |at: usize| {
            let us = stats.step_us.get(at).copied().unwrap_or(0);
            // Disk latency is comparable across nodes, whereas latency to the leader depends on a node's location.
            let baseline_us = match at {
                DISK => input.baseline_us(&member.name, DISK),
                _ => stats.usual_us.get(at).copied().unwrap_or(0),
            };
            let is_outlier = is_outlier(us, baseline_us);
            let times = us.checked_div(baseline_us).unwrap_or(0);
            if is_outlier && worst.as_ref().is_none_or(|(most, _)| times > *most) {
                worst = Some((times, describe_outlier(at, &member.name, us, baseline_us)));
            }
            v1::StepTime { us: non_zero(us), usual_us: non_zero(baseline_us), stands_out: is_outlier }
        };
        Some(v1::NodeSteps {
            node: member.name.clone(),
            steps: visible_steps.iter().map(|(at, ..)| *at).map(step).collect(),
            write_us: non_zero(stats.write_us),
            read_us: non_zero(stats.read_us),
        })
    });
    let nodes: Vec<v1::NodeSteps> = nodes.collect();
    let has_writes = nodes.iter().any(|node| node.write_us.is_some());
    let text = match worst {
        Some((_, text)) => text,
        None if has_writes => "Latency is normal in every step.".into(),
        None => "No writes completed in the last minute.".into(),
    };
    v1::WritePath { text, steps: steps.collect(), nodes }
}

/// Describes a step whose latency is far above its baseline.
fn describe_outlier(step: usize, node: &str, us: u64, baseline_us: u64) -> String {
    let subject = match WRITE_STEPS[step].0 {
        "admit" => format!("Admission on {node}"),
        "forward" => format!("Forwarding from {node} to the leader"),
        "order" => format!("Ordering on {node}"),
        "disk" => format!("Writing to disk on {node}"),
        _ => format!("Applying writes on {node}"),
    };
    format!("{subject} takes {}, {} times the baseline.", micros(us), us / baseline_us.max(1))
}

/// Returns the connectivity between each pair of members, as reported by the members.
fn links(input: &DiagnosticInput<'_>, view: &ClusterView) -> Vec<v1::Hearing> {
    let pairs = view.members.iter().flat_map(|from| view.members.iter().map(move |to| (from, to)));
    let links = pairs.filter(|(from, to)| from.id != to.id).map(|(from, to)| {
        let stats = input.recent_stats(&from.name).filter(|_| from.online);
        let contact = stats.and_then(|stats| stats.heard.iter().find(|contact| contact.node == to.name));
        let (state, round_trip_us) = match contact {
            None => ("unknown", None),
            Some(contact) if contact.last_contact_ms.is_none_or(|ms| ms >= SILENT_MS) => ("silent", None),
            Some(contact) if to.online || input.still_reaches(from, to) => ("ok", contact.round_trip_us),
            Some(_) if Some(from.id) == view.me.id => ("silent", None),
            // The contact may predate the failure.
            Some(_) => ("unknown", None),
        };
        v1::Hearing { from: from.name.clone(), to: to.name.clone(), state: state.into(), round_trip_us }
    });
    links.collect()
}

/// Returns the progress of nodes that are joining or leaving.
pub(super) fn jobs(jobs: &[v1::Job]) -> Vec<v1::Progress> {
    let jobs = jobs.iter().map(|job| {
        let action = match job.kind.as_str() {
            "add" => "is joining",
            "remove" => "is leaving",
            _ => "is changing",
        };
        let share = match job.total_bytes {
            0 => 0.0,
            total => (job.done_bytes as f64 / total as f64).min(1.0),
        };
        let mut text = Vec::new();
        if job.total_bytes > 0 {
            let (done, total) = (bytes(job.done_bytes), bytes(job.total_bytes));
            text.push(format!("{done} of {total} copied"));
        }
        if !job.waits_for.is_empty() {
            text.push(format!("waiting for {}", job.waits_for));
        }
        let text: Vec<&str> = text.iter().map(String::as_str).collect();
        v1::Progress { headline: format!("{} {action}", job.node), text: list(&text), share }
    });
    jobs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnostics::{NodeReport, diagnose, headline};
    use std::collections::BTreeMap;

    #[test]
    fn idle_threads_are_omitted_except_for_the_busiest() {
        let shown = |usage: &[u32]| -> Vec<u32> {
            let threads = usage.iter().map(|&cpu_permille| v1::Thread { name: "worker".into(), cpu_permille });
            let daemon = v1::Daemon { threads: threads.collect(), ..v1::Daemon::default() };
            busy_threads(&daemon).iter().map(|thread| thread.cpu_permille).collect()
        };
        assert_eq!(shown(&[10, 9, 615]), [615, 10]);
        assert_eq!(shown(&[0, 3]), [3]);
        assert!(shown(&[]).is_empty());
    }

    #[test]
    fn removed_and_dead_nodes_have_no_load_or_round_trips() {
        let report = |free_bytes: u64, load: u32| {
            let mut report = NodeReport { at_ms: 1_700_000_000_000, ..NodeReport::default() };
            report.stats.status = Some(v1::NodeStatusResponse {
                disk: Some(v1::Disk { free_bytes, ..v1::Disk::default() }),
                ..v1::NodeStatusResponse::default()
            });
            report.stats.lately = Some(v1::Sample { load, ..v1::Sample::default() });
            let contact =
                |node: &str| v1::Heard { node: node.into(), last_contact_ms: Some(40), round_trip_us: Some(300) };
            report.stats.heard = ["node1", "node2", "node3"].map(contact).into();
            report
        };
        let report = BTreeMap::from([
            ("node1".into(), report(9_000_000_000, 100)),
            ("node2".into(), report(90_000_000_000, 50)),
            ("node3".into(), report(90_000_000_000, 800)),
            ("removed".into(), report(1_000_000, 900)),
        ]);
        let input = DiagnosticInput {
            now_ms: 1_700_000_000_000,
            unreachable: BTreeMap::new(),
            reports: &report,
            restarts: BTreeMap::new(),
            last_offline_ms: BTreeMap::new(),
            waiting_transactions: BTreeMap::new(),
            chains: Vec::new(),
            is_bft: false,
            is_restoring: false,
            is_open: false,
            requires_tls: false,
            is_etcd_enabled: false,
            awaits_etcd_data: false,
            awaits_native_data: false,
        };
        let mut view = crate::router::tests::view(1, 1);
        (view.members[2].online, view.members[2].last_contact_ms) = (false, Some(40));
        let diagnosis = diagnose(&input, &view, Vec::new());
        let headline = headline(&input, &view, &diagnosis);
        let result = overview(&input, &view, &diagnosis, headline);
        assert_eq!(result.disk.unwrap().node, "node1");
        assert_eq!(result.load.unwrap().share, Some(0.1));
        let working = result.links.iter().filter(|link| link.state == "ok" || link.round_trip_us.is_some());
        let working = Vec::from_iter(working.map(|link| (&*link.from, &*link.to)));
        assert_eq!(working, [("node1", "node2"), ("node2", "node1")]);
    }
}
