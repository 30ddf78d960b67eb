//! `GET /metrics`, for Prometheus.

mod bft;
mod chains;
mod security;
#[cfg(test)]
mod tests;
mod text;

use crate::daemons::Boards;
use crate::router::Router;
use crate::service::tamperlock;
use crate::service::watch::WatchService;
use crate::status;
use crate::telemetry::metrics::Metrics;
use mareedb_api::v1;
use mareedb_api::values::{DaemonState, MemberRole};
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::world::wall_ms;
use mareedb_ipc::{Cell, Counted, Gauge, NodeStatus};
use std::collections::BTreeMap;
use text::Text;

/// The page: own counters, the boards of other processes, and the view.
pub(super) fn text(router: &Router, watches: &WatchService, boards: &Boards) -> String {
    let mut out = Text::default();
    node_info(&mut out, boards);
    requests(&mut out, &router.metrics);
    let name = "mareedb_answers_refused_total";
    out.family(name, "counter", "Answers that found no room.");
    out.sample(name, &[], router.answer_bytes.refusals() as f64);
    out.gauge("mareedb_watches", "Open watches, waits for locks included.", watches.count());
    out.gauge("mareedb_peers_connected", "Peers with a live stream.", router.peers().connected() as u64);
    let view = router.view();
    let view = view.as_deref();
    out.gauge(
        "mareedb_clock_ahead",
        "1: this node's wall clock is ahead of a majority's by more than cluster.max_clock_offset_ms.",
        u64::from(view.is_some_and(clock_ahead)),
    );
    appends(&mut out, &router.calls().appends(), view);
    storage(&mut out, boards);
    security::security(&mut out, router);
    let known = view.map_or_else(Vec::new, |view| tamperlock::chains(router, view));
    let me = view.map_or("", |view| &view.me.name);
    chains::chains(&mut out, &known, me, wall_ms());
    if let Some(view) = view
        && let Some(bft) = &view.bft
    {
        bft::votes(&mut out, bft, |node| crate::view::node_name(view, node));
    }
    if let Ok(node) = status::node(router, boards) {
        daemons(&mut out, &node);
        rings(&mut out, &node);
        groups(&mut out, &node, view);
    }
    out.0
}

fn clock_ahead(view: &ClusterView) -> bool {
    let own = view.me.id.and_then(|id| view.member(id));
    own.is_some_and(|member| member.clock_ahead)
}

fn node_info(out: &mut Text, boards: &Boards) {
    let node: Option<NodeStatus> = boards.supervisor.read(Cell::Node);
    let name = "mareedb_build_info";
    out.family(name, "gauge", "1, with the version as a label.");
    if let Some(node) = &node {
        out.sample(name, &[("version", &node.version)], 1.0);
    }
    let name = "process_start_time_seconds";
    out.family(name, "gauge", "Start of the node, in seconds since 1970.");
    if let Some(node) = &node {
        out.sample(name, &[], node.started_unix_ms as f64 / 1000.0);
    }
}

fn requests(out: &mut Text, metrics: &Metrics) {
    let name = "mareedb_requests_total";
    out.family(name, "counter", "Client requests by operation and code.");
    for ((operation, code), count) in metrics.requests() {
        let labels = [("operation", operation), ("code", code)];
        out.sample(name, &labels, count as f64);
    }
    let name = "mareedb_request_seconds";
    out.family(name, "histogram", "Duration of client requests.");
    for (operation, durations) in metrics.durations() {
        out.histogram(name, Some(("operation", operation)), &durations);
    }
    let name = "mareedb_hop_seconds";
    out.family(name, "histogram", "Duration of the parts of requests.");
    for (hop, durations) in metrics.hops() {
        out.histogram(name, Some(("hop", hop)), &durations);
    }
}

/// Followers by the name of their nodes.
fn appends(out: &mut Text, appends: &[(NodeId, Counted)], view: Option<&ClusterView>) {
    let name = "mareedb_peer_append_seconds";
    out.family(name, "histogram", "Duration of appends to followers.");
    for (node, durations) in appends {
        if let Some(member) = view.and_then(|view| view.member(*node)) {
            out.histogram(name, Some(("peer", &member.name)), durations);
        }
    }
}

fn storage(out: &mut Text, boards: &Boards) {
    let board = |gauge| boards.storage.get(gauge);
    let gauges = [
        ("mareedb_data_bytes", "Bytes of the state machines on disk.", Gauge::DataBytes),
        ("mareedb_log_file_bytes", "Bytes of the files that the log takes.", Gauge::LogFileBytes),
        ("mareedb_free_bytes", "Free bytes of the data directory's file system.", Gauge::FreeBytes),
        ("mareedb_log_fsync_us_p50", "Median duration of recent log writes.", Gauge::FsyncUsP50),
        ("mareedb_log_fsync_us_p99", "99th percentile of recent log writes.", Gauge::FsyncUsP99),
        ("mareedb_disk_stalled", "1: a log write takes longer than storage.stall_limit_ms.", Gauge::DiskStalled),
    ];
    for (name, help, gauge) in gauges {
        // storaged reports a full disk as one free byte: 0 means not known yet, and must not alarm.
        if gauge == Gauge::FreeBytes && board(gauge) == 0 {
            out.family(name, "gauge", help);
        } else {
            out.gauge(name, help, board(gauge));
        }
    }
    let counters = [
        ("mareedb_entries_applied", "Entries applied since the node started.", Gauge::Applied),
        ("mareedb_log_writes", "Log writes since the node started.", Gauge::Flushes),
        ("mareedb_log_written_bytes", "Bytes written to the log since the node started.", Gauge::LogBytes),
    ];
    for (old_name, help, gauge) in counters {
        // They restart at 0 with the node, as counters may. The old names lack their suffix.
        for name in [&format!("{old_name}_total"), old_name] {
            out.family(name, "counter", help);
            out.sample(name, &[], board(gauge) as f64);
        }
    }
    let name = "mareedb_log_recent_write_seconds";
    out.family(name, "summary", "Duration of the last 1,024 log writes.");
    for (quantile, gauge) in [("0.5", Gauge::FsyncUsP50), ("0.99", Gauge::FsyncUsP99)] {
        let seconds = board(gauge) as f64 / 1e6;
        out.sample(name, &[("quantile", quantile)], seconds);
    }
    let name = "mareedb_log_write_seconds";
    out.family(name, "histogram", "Duration of durable log writes.");
    let counted: Counted = boards.storage.read(Cell::LogWrites).unwrap_or_default();
    out.histogram(name, None, &counted);
}

/// A metric family: name, kind, help, and the value of each `T`, if it has one.
type Family<T> = (&'static str, &'static str, &'static str, fn(&T) -> Option<f64>);

fn daemons(out: &mut Text, node: &v1::NodeStatusResponse) {
    let families: [Family<v1::Daemon>; 4] = [
        ("mareedb_daemon_running", "gauge", "1: the daemon runs.", |daemon| {
            Some(zero_or_one(daemon.state == DaemonState::Running.as_str()))
        }),
        ("mareedb_daemon_restarts_total", "counter", "Restarts since the supervisor started.", |daemon| {
            Some(daemon.restarts as f64)
        }),
        ("mareedb_daemon_rss_bytes", "gauge", "Resident memory.", |daemon| Some(daemon.rss_bytes as f64)),
        ("mareedb_daemon_heartbeat_age_seconds", "gauge", "Age of the last heartbeat.", |daemon| {
            Some(daemon.heartbeat_age_ms as f64 / 1000.0)
        }),
    ];
    for (name, kind, help, value) in families {
        out.family(name, kind, help);
        for daemon in &node.daemons {
            if let Some(value) = value(daemon) {
                out.sample(name, &[("daemon", &daemon.name)], value);
            }
        }
    }
}

fn rings(out: &mut Text, node: &v1::NodeStatusResponse) {
    let families: [Family<v1::Link>; 2] = [
        ("mareedb_ring_used_bytes", "gauge", "Bytes in a ring.", |link| Some(link.used_bytes as f64)),
        ("mareedb_ring_capacity_bytes", "gauge", "Bytes that a ring holds.", |link| Some(link.capacity_bytes as f64)),
    ];
    let shown = fullest(&node.links);
    for (name, kind, help, value) in families {
        out.family(name, kind, help);
        for ((from, to), link) in &shown {
            if let Some(value) = value(link) {
                out.sample(name, &[("from", from), ("to", to)], value);
            }
        }
    }
}

/// The ring that is shown for two daemons, which have one for each lane: the fullest by its size, of equally full ones the largest.
fn fullest(links: &[v1::Link]) -> BTreeMap<(&str, &str), &v1::Link> {
    // Compares used / capacity of two rings without dividing.
    let fill = |of: &v1::Link, beside: &v1::Link| u128::from(of.used_bytes) * u128::from(beside.capacity_bytes);
    let mut shown: BTreeMap<(&str, &str), &v1::Link> = BTreeMap::new();
    for link in links {
        let best = shown.entry((&link.from, &link.to)).or_insert(link);
        let (this, other) = (fill(link, best), fill(best, link));
        if (this, link.capacity_bytes) > (other, best.capacity_bytes) {
            *best = link;
        }
    }
    shown
}

/// A replica of this node, and whether it leads its group.
type LocalGroup<'a> = (&'a v1::LocalReplica, bool);

fn groups(out: &mut Text, node: &v1::NodeStatusResponse, view: Option<&ClusterView>) {
    let families: [Family<LocalGroup<'_>>; 5] = [
        ("mareedb_raft_term", "gauge", "Term of the group.", |(group, _)| Some(group.term as f64)),
        ("mareedb_raft_leader", "gauge", "1: this node leads the group, and a quorum follows.", |(_, leads)| {
            Some(zero_or_one(*leads))
        }),
        ("mareedb_raft_durable_index", "gauge", "Last entry on this node's disk.", |(group, _)| {
            group.durable_index.map(|index| index as f64)
        }),
        ("mareedb_raft_commit_index", "gauge", "Last committed entry known.", |(group, _)| {
            group.commit_index.map(|index| index as f64)
        }),
        ("mareedb_raft_applied_index", "gauge", "Last applied entry.", |(group, _)| {
            group.applied_index.map(|index| index as f64)
        }),
    ];
    let replicas = node.groups.iter();
    let replicas: Vec<LocalGroup<'_>> =
        replicas.map(|replica| (replica, view.is_some_and(|view| leads(view, replica)))).collect();
    // In BFT mode there are neither terms nor leaders, and a 0 would raise an alert.
    let without = if view.is_some_and(|view| view.bft.is_some()) { 2 } else { 0 };
    for (name, kind, help, value) in families.into_iter().skip(without) {
        out.family(name, kind, help);
        for shown in &replicas {
            if let Some(value) = value(shown) {
                let id = shown.0.id.to_string();
                out.sample(name, &[("group", &id)], value);
            }
        }
    }
}

/// Whether a replica of this node leads. One that is cut off goes on to call itself leader; the view does not, once no quorum has answered
/// it for a lease.
fn leads(view: &ClusterView, replica: &v1::LocalReplica) -> bool {
    let mut groups = view.groups.iter();
    let group = groups.find(|group| u64::from(group.id.0) == replica.id);
    let leader = group.and_then(|group| group.leader);
    replica.role == MemberRole::Leader.as_str() && leader.is_some() && leader == view.me.id
}

fn zero_or_one(yes: bool) -> f64 {
    f64::from(u8::from(yes))
}
