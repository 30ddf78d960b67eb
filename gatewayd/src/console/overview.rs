//! Builds the overview of the cluster's current state from the diagnosis and the node reports.

use super::partitions::partitions;
use crate::diagnostics::{CHAIN_MISMATCH, Headline, Judgement, SILENT_MS, Scene, member_status, spare, tamperlock};
use crate::stats::load;
use crate::telemetry::metrics::{DISK, STEPS};
use crate::text::{bytes, duration, list, micros};
use mareedb_api::values::MemberStatus;
use mareedb_api::{SCHEMA_VERSION, v1};
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::view::{ClusterView, MemberView};

/// A step is an outlier if its latency exceeds the baseline both by this factor and by `OUTLIER_MARGIN_US`.
const STANDS_OUT_FACTOR: u64 = 3;
const STANDS_OUT_US: u64 = 5_000;
/// Ring utilisation above which a node is highlighted.
const RING_SHARE: f64 = 0.5;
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
    scene: &Scene<'_>,
    view: &ClusterView,
    judgement: &Judgement,
    headline: Headline,
) -> v1::Overview {
    let nodes = view.members.iter();
    let nodes: Vec<v1::NodeOverview> = nodes.map(|member| node(scene, view, judgement, member)).collect();
    let (findings, notices) = judgement.split();
    let since = findings.first().and_then(|finding| finding.since_unix_ms);
    v1::Overview {
        schema_version: SCHEMA_VERSION,
        at_unix_ms: scene.now_ms,
        observed_by: view.me.name.clone(),
        version: view.me.version.clone(),
        title: String::new(),
        cluster_id: view.me.cluster.map(|id| id.to_string()),
        verdict: judgement.verdict.into(),
        level: headline.level.into(),
        headline: headline.title,
        summary: headline.text,
        since_unix_ms: since,
        findings,
        notices,
        jobs: Vec::new(),
        has_details: headline.has_details,
        spare: Some(spare(view, judgement)),
        load: Some(load_of(scene, view)),
        disk: disk_room(scene, view),
        write_path: Some(write_path(scene, view)),
        partitions: Some(partitions(scene, view)),
        links: links(scene, view),
        nodes,
        tamperlock: Some(tamperlock(view, &scene.chains)),
        chains: scene.chains.iter().cloned().map(without_notes).collect(),
        bft: Some(crate::diagnostics::bft::feature(view)),
        votes: view.bft.is_some().then(|| crate::service::bft::document(view, &scene.chains)),
        licence: crate::service::licence::shown(view).map_or_else(String::new, |licence| licence.summary),
    }
}

/// Strips the keys and signed notes from a chain. Only verifiers need them, and the overview is sent every second.
fn without_notes(mut chain: v1::Chain) -> v1::Chain {
    for copy in &mut chain.nodes {
        copy.key.clear();
        copy.signed_head.clear();
        copy.signed_seal.clear();
    }
    chain
}

/// Returns whether a latency is far above its baseline.
fn stands_out(us: u64, usual_us: u64) -> bool {
    usual_us > 0 && us > usual_us.saturating_mul(STANDS_OUT_FACTOR) && us > usual_us.saturating_add(STANDS_OUT_US)
}

/// Converts a reported value to an `Option`, treating 0 as absent.
fn told(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
}

fn leads(view: &ClusterView, id: NodeId) -> bool {
    view.groups.iter().any(|group| group.leader == Some(id) && group.partition.is_none())
}

fn node(scene: &Scene<'_>, view: &ClusterView, judgement: &Judgement, member: &MemberView) -> v1::NodeOverview {
    let leads = leads(view, member.id);
    let (state, state_text) = state(scene, judgement, member, leads);
    let mut shown = v1::NodeOverview {
        name: member.name.clone(),
        addr: member.addr.clone(),
        rest_addr: member.rest_addr.clone(),
        version: member.version.clone(),
        leads,
        state: state.into(),
        state_text,
        lag_ms: member.lag_ms.filter(|_| !leads && member.online),
        ..v1::NodeOverview::default()
    };
    if member_status(member) == MemberStatus::Lagging {
        shown.stands_out.push("lag_ms".into());
    }
    let Some(vitals) = scene.told.get(&member.name) else {
        return shown;
    };
    shown.told_unix_ms = Some(vitals.at_ms);
    let vitals = &vitals.vitals;
    let status = vitals.status.as_ref();
    let disk = status.and_then(|status| status.disk.as_ref());
    shown.free_bytes = disk.map(|disk| disk.free_bytes);
    shown.data_bytes = disk.map(|disk| disk.data_bytes);
    let daemons = status.iter().flat_map(|status| &status.daemons);
    shown.daemons = daemons.map(daemon).collect();
    if vitals.full_in_s.is_some_and(|seconds| seconds < DISK_FULL_S) {
        shown.stands_out.push("free_bytes".into());
    }
    // The remaining values are valid only while the node is reporting.
    if !member.online || scene.told_lately(&member.name).is_none() {
        return shown;
    }
    if let Some(lately) = vitals.lately.as_ref().filter(|lately| lately.span_ms > 0) {
        let a_second = |count: u64| count as f64 * 1_000.0 / f64::from(lately.span_ms);
        shown.requests_per_s = Some(a_second(lately.reads + lately.writes));
        shown.writes_per_s = Some(a_second(lately.writes));
    }
    shown.write_us = told(vitals.write_us);
    shown.disk_us = vitals.step_us.get(DISK).copied().and_then(told);
    let usual = scene.usual_us(&member.name, DISK);
    if shown.disk_us.is_some_and(|us| stands_out(us, usual)) {
        shown.stands_out.push("disk_us".into());
    }
    let links = status.iter().flat_map(|status| &status.links);
    let shares = links.map(|link| link.used_bytes as f64 / link.capacity_bytes.max(1) as f64);
    shown.ring_share = shares.reduce(f64::max);
    if shown.ring_share.is_some_and(|share| share > RING_SHARE) {
        shown.stands_out.push("ring_share".into());
    }
    shown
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
fn state(scene: &Scene<'_>, judgement: &Judgement, member: &MemberView, leads: bool) -> (&'static str, String) {
    let text = |text: &str| text.to_owned();
    if !member.online {
        let (state, word) = match scene.unreachable.get(&member.addr) {
            Some(DownReason::Refused) => ("down", "down"),
            _ => ("silent", "unreachable"),
        };
        let since = member.last_contact_ms.filter(|ms| *ms >= 1_000);
        let since = since.map(duration);
        let since = since.map_or_else(String::new, |since| format!(" for {since}"));
        return (state, format!("{word}{since}"));
    }
    if member.joining {
        return ("joining", text("joining"));
    }
    if member.leaving {
        return ("draining", text("leaving"));
    }
    if judgement.quarantined.contains(&member.name) {
        return ("unsteady", text("quarantined"));
    }
    if member.disk_stalled {
        return ("unsteady", text("disk stalled"));
    }
    let wrong = judgement.wrong();
    let about = wrong.iter().find(|reason| reason.node.as_ref() == Some(&member.name));
    if let Some(about) = about {
        let word = match about.code.as_str() {
            "DISK_SLOW" => "slow disk",
            "DISK_FULL" => "disk full",
            "CRASH_LOOP" => "crash loop",
            "CLOCK_AHEAD" => "clock ahead",
            "SLOW_LINK" => "slow link",
            CHAIN_MISMATCH => "replica diverged",
            "MEMBER_BEHIND" => "lagging",
            "VALIDATOR_LIED" => "double-signed",
            "VALIDATOR_FAULTY" => "faulty",
            "VALIDATOR_SILENT" | "VALIDATOR_ABSTAINS" | "STALE_DISK" | "CLONED" => "not voting",
            _ => "see above",
        };
        return ("unsteady", text(word));
    }
    if member.draining {
        return ("draining", text("drained"));
    }
    ("ok", text(if leads { "ok, leader" } else { "ok" }))
}

fn load_of(scene: &Scene<'_>, view: &ClusterView) -> v1::Load {
    let nodes = view.members.iter().filter_map(|member| {
        let lately = scene.told_lately(&member.name)?.lately.as_ref()?;
        Some((lately.load, lately.load_part, &member.name))
    });
    match nodes.max_by_key(|(share, ..)| *share) {
        Some((share, part, node)) => v1::Load {
            share: Some(f64::from(share) / 1_000.0),
            text: format!("Busiest resource: {}", load::part_text(part, node)),
        },
        None => v1::Load { share: None, text: "No node has reported its load yet".into() },
    }
}

/// Returns the disk that will fill up first or, if none is filling up, the one with the least free space. Reports from
/// removed nodes are ignored.
fn disk_room(scene: &Scene<'_>, view: &ClusterView) -> Option<v1::DiskRoom> {
    let disks = view.members.iter().filter_map(|member| {
        let (name, told) = scene.told.get_key_value(&member.name)?;
        let disk = told.vitals.status.as_ref()?.disk.as_ref()?;
        let full_in_s = told.vitals.full_in_s;
        // Compare whole gigabytes so that the choice does not flap between similar disks.
        let order = (full_in_s.unwrap_or(u64::MAX), disk.free_bytes >> 30);
        (disk.free_bytes > 0).then_some((order, name, disk.free_bytes, full_in_s))
    });
    let full = view.members.iter().find(|member| {
        let told = scene.told_lately(&member.name);
        told.and_then(|told| told.lately.as_ref()).is_some_and(|lately| lately.disk_full)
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

fn write_path(scene: &Scene<'_>, view: &ClusterView) -> v1::WritePath {
    let shown: Vec<(usize, &str, &str)> = if scene.is_bft {
        BFT_WRITE_STEPS.into()
    } else {
        WRITE_STEPS.iter().enumerate().map(|(at, (_, title, place))| (at, *title, *place)).collect()
    };
    let steps = shown.iter().map(|&(at, title, place)| v1::WriteStep {
        name: WRITE_STEPS[at].0.into(),
        title: title.into(),
        place: place.into(),
    });
    let mut worst: Option<(u64, String)> = None;
    let nodes = view.members.iter().filter(|member| member.online);
    let nodes = nodes.filter_map(|member| {
        let vitals = scene.told_lately(&member.name)?;
        let step = |at: usize| {
            let us = vitals.step_us.get(at).copied().unwrap_or(0);
            // Disk latency is comparable across nodes, whereas latency to the leader depends on a node's location.
            let usual_us = match at {
                DISK => scene.usual_us(&member.name, DISK),
                _ => vitals.usual_us.get(at).copied().unwrap_or(0),
            };
            let stands_out = stands_out(us, usual_us);
            let times = us.checked_div(usual_us).unwrap_or(0);
            if stands_out && worst.as_ref().is_none_or(|(most, _)| times > *most) {
                worst = Some((times, slower(at, &member.name, us, usual_us)));
            }
            v1::StepTime { us: told(us), usual_us: told(usual_us), stands_out }
        };
        Some(v1::NodeSteps {
            node: member.name.clone(),
            steps: shown.iter().map(|(at, ..)| *at).map(step).collect(),
            write_us: told(vitals.write_us),
            read_us: told(vitals.read_us),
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
fn slower(step: usize, node: &str, us: u64, usual_us: u64) -> String {
    let what = match WRITE_STEPS[step].0 {
        "admit" => format!("Admission on {node}"),
        "forward" => format!("Forwarding from {node} to the leader"),
        "order" => format!("Ordering on {node}"),
        "disk" => format!("Writing to disk on {node}"),
        _ => format!("Applying writes on {node}"),
    };
    format!("{what} takes {}, {} times the baseline.", micros(us), us / usual_us.max(1))
}

/// Returns the connectivity between each pair of members, as reported by the members.
fn links(scene: &Scene<'_>, view: &ClusterView) -> Vec<v1::Hearing> {
    let names = || view.members.iter().map(|member| &member.name);
    let pairs = names().flat_map(|from| names().map(move |to| (from, to)));
    let pairs = pairs.filter(|(from, to)| from != to);
    let links = pairs.map(|(from, to)| {
        let heard = scene.told_lately(from).map(|vitals| {
            let mut heard = vitals.heard.iter();
            heard.find(|heard| heard.node == *to)
        });
        let (state, round_trip_us) = match heard {
            None | Some(None) => ("unknown", None),
            Some(Some(heard)) => match heard.last_contact_ms {
                Some(0..SILENT_MS) => ("ok", heard.round_trip_us),
                _ => ("silent", None),
            },
        };
        v1::Hearing { from: from.clone(), to: to.clone(), state: state.into(), round_trip_us }
    });
    links.collect()
}

/// Returns the progress of nodes that are joining or leaving.
pub(super) fn jobs(jobs: &[v1::Job]) -> Vec<v1::Progress> {
    let jobs = jobs.iter().map(|job| {
        let what = match job.kind.as_str() {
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
        v1::Progress { headline: format!("{} {what}", job.node), text: list(&text), share }
    });
    jobs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnostics::{Told, headline, judge};
    use std::collections::BTreeMap;

    #[test]
    fn a_node_that_was_removed_has_no_disk_and_no_load() {
        let told = |free_bytes: u64, load: u32| {
            let mut told = Told { at_ms: 1_700_000_000_000, ..Told::default() };
            told.vitals.status = Some(v1::NodeStatusResponse {
                disk: Some(v1::Disk { free_bytes, ..v1::Disk::default() }),
                ..v1::NodeStatusResponse::default()
            });
            told.vitals.lately = Some(v1::Sample { load, ..v1::Sample::default() });
            told
        };
        let told =
            BTreeMap::from([("node1".into(), told(9_000_000_000, 100)), ("removed".into(), told(1_000_000, 900))]);
        let scene = Scene {
            now_ms: 1_700_000_000_000,
            unreachable: BTreeMap::new(),
            told: &told,
            restarts: BTreeMap::new(),
            missed_ms: BTreeMap::new(),
            chains: Vec::new(),
            is_bft: false,
            is_restoring: false,
            requires_tls: false,
        };
        let view = crate::router::tests::view(1, 1);
        let judgement = judge(&scene, &view, Vec::new());
        let headline = headline(&scene, &view, &judgement);
        let shown = overview(&scene, &view, &judgement, headline);
        assert_eq!(shown.disk.unwrap().node, "node1");
        assert_eq!(shown.load.unwrap().share, Some(0.1));
    }
}
