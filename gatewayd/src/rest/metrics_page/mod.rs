//! Serves Prometheus metrics at `GET /metrics`.

mod bft;
mod chains;
mod etcd;
mod security;
#[cfg(test)]
mod tests;
pub(super) mod text;

use crate::daemons::StatusPages;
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
use mareedb_ipc::{Cell, Gauge, HistogramSnapshot, NodeStatus};
use std::collections::BTreeMap;
use text::Text;

/// Renders the metrics from gatewayd's counters, the status pages of the other processes and the cluster view.
pub(super) fn text(router: &Router, watches: &WatchService, status_pages: &StatusPages) -> String {
    let mut out = Text::default();
    node_info(&mut out, status_pages);
    requests(&mut out, &router.metrics);
    let name = "mareedb_answers_refused_total";
    out.family(name, "counter", "Responses replaced with OVERLOADED because the response buffers were full.");
    out.sample(name, &[], router.memory.rejections() as f64);
    out.gauge("mareedb_watches", "Open watches, including lock waiters.", watches.count());
    out.gauge("mareedb_peers_connected", "Peers with a live stream.", router.peers().connected() as u64);
    let view = router.view();
    let view = view.as_deref();
    out.gauge(
        "mareedb_clock_ahead",
        "Whether this node's wall clock is more than cluster.max_clock_offset_ms ahead of a majority (1) or not (0).",
        u64::from(view.is_some_and(clock_ahead)),
    );
    let partitions = view.map_or(&[][..], ClusterView::partitions).iter().flat_map(|group| &group.partition);
    out.gauge(
        "mareedb_transaction_parts_waiting",
        "Parts of committed transactions that have waited for their partitions for a second or more.",
        partitions.map(|partition| partition.waiting_transactions).sum::<u64>(),
    );
    appends(&mut out, &router.calls().appends(), view);
    storage(&mut out, status_pages);
    etcd::usage(&mut out, status_pages.storage.read(Cell::EtcdUsage).flatten());
    security::security(&mut out, router);
    let known = view.map_or_else(Vec::new, |view| tamperlock::chains(router, view));
    let me = view.map_or("", |view| &view.me.name);
    chains::chains(&mut out, &known, me, wall_ms());
    if let Some(view) = view
        && let Some(bft) = &view.bft
    {
        bft::votes(&mut out, bft, |node| crate::view::node_name(view, node));
    }
    if let Ok(node) = status::node(router, status_pages) {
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

fn node_info(out: &mut Text, status_pages: &StatusPages) {
    let node: Option<NodeStatus> = status_pages.supervisor.read(Cell::Node);
    let name = "mareedb_build_info";
    out.family(name, "gauge", "Always 1, with the version as a label.");
    if let Some(node) = &node {
        out.sample(name, &[("version", &node.version)], 1.0);
    }
    let name = "process_start_time_seconds";
    out.family(name, "gauge", "Start time of the node, in seconds since the Unix epoch.");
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
    out.family(name, "histogram", "Duration of each stage of a request.");
    for (hop, durations) in metrics.hops() {
        out.histogram(name, Some(("hop", hop)), &durations);
    }
}

/// Writes the append latency of each follower, labelled by node name.
fn appends(out: &mut Text, appends: &[(NodeId, HistogramSnapshot)], view: Option<&ClusterView>) {
    let name = "mareedb_peer_append_seconds";
    out.family(name, "histogram", "Duration of appends to followers.");
    for (node, durations) in appends {
        if let Some(member) = view.and_then(|view| view.member(*node)) {
            out.histogram(name, Some(("peer", &member.name)), durations);
        }
    }
}

fn storage(out: &mut Text, status_pages: &StatusPages) {
    let read_gauge = |gauge| status_pages.storage.get(gauge);
    let gauges = [
        ("mareedb_data_bytes", "Size of the state machines on disk.", Gauge::DataBytes),
        ("mareedb_log_file_bytes", "Size of the log files on disk.", Gauge::LogFileBytes),
        ("mareedb_free_bytes", "Free space on the data directory's file system.", Gauge::FreeBytes),
        ("mareedb_log_fsync_us_p50", "Median duration of recent log writes.", Gauge::FsyncUsP50),
        ("mareedb_log_fsync_us_p99", "99th percentile duration of recent log writes.", Gauge::FsyncUsP99),
        (
            "mareedb_disk_stalled",
            "Whether a log write is taking longer than storage.stall_limit_ms (1) or not (0).",
            Gauge::DiskStalled,
        ),
    ];
    for (name, help, gauge) in gauges {
        // storaged reports a full disk as one free byte. 0 means unknown and must not trigger an alert.
        if gauge == Gauge::FreeBytes && read_gauge(gauge) == 0 {
            out.family(name, "gauge", help);
        } else {
            out.gauge(name, help, read_gauge(gauge));
        }
    }
    let counters = [
        ("mareedb_entries_applied", "Entries applied since the node started.", Gauge::Applied),
        ("mareedb_log_writes", "Log writes since the node started.", Gauge::Flushes),
        ("mareedb_log_written_bytes", "Bytes written to the log since the node started.", Gauge::LogBytes),
    ];
    for (old_name, help, gauge) in counters {
        // These counters reset when the node restarts. They are also exported under their old names, without `_total`.
        for name in [&format!("{old_name}_total"), old_name] {
            out.family(name, "counter", help);
            out.sample(name, &[], read_gauge(gauge) as f64);
        }
    }
    let name = "mareedb_log_recent_write_seconds";
    out.family(name, "summary", "Duration of the last 1,024 log writes.");
    for (quantile, gauge) in [("0.5", Gauge::FsyncUsP50), ("0.99", Gauge::FsyncUsP99)] {
        let seconds = read_gauge(gauge) as f64 / 1e6;
        out.sample(name, &[("quantile", quantile)], seconds);
    }
    let name = "mareedb_log_write_seconds";
    out.family(name, "histogram", "Duration of durable log writes.");
    let counted: HistogramSnapshot = status_pages.storage.read(Cell::LogWrites).unwrap_or_default();
    out.histogram(name, None, &counted);
}

/// A metric family: its name, type, help text and a function that returns the value for a `T`, if any.
type Family<T> = (&'static str, &'static str, &'static str, fn(&T) -> Option<f64>);

fn daemons(out: &mut Text, node: &v1::NodeStatusResponse) {
    let families: [Family<v1::Daemon>; 4] = [
        ("mareedb_daemon_running", "gauge", "Whether the daemon is running (1) or not (0).", |daemon| {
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
    let name = "mareedb_thread_cpu_ratio";
    out.family(name, "gauge", "Recent CPU usage of the threads with one name, in cores.");
    for daemon in &node.daemons {
        for thread in &daemon.threads {
            let labels = [("daemon", daemon.name.as_str()), ("thread", thread.name.as_str())];
            out.sample(name, &labels, f64::from(thread.cpu_permille) / 1000.0);
        }
    }
}

fn rings(out: &mut Text, node: &v1::NodeStatusResponse) {
    let families: [Family<v1::Link>; 2] = [
        ("mareedb_ring_used_bytes", "gauge", "Bytes queued in a ring.", |link| Some(link.used_bytes as f64)),
        ("mareedb_ring_capacity_bytes", "gauge", "Capacity of a ring.", |link| Some(link.capacity_bytes as f64)),
    ];
    let selected = fullest(&node.links);
    for (name, kind, help, value) in families {
        out.family(name, kind, help);
        for ((from, to), link) in &selected {
            if let Some(value) = value(link) {
                out.sample(name, &[("from", from), ("to", to)], value);
            }
        }
    }
}

/// Selects one ring for each pair of daemons, which have one per channel. The highest fill ratio wins, and ties go to
/// the larger ring.
fn fullest(links: &[v1::Link]) -> BTreeMap<(&str, &str), &v1::Link> {
    // Cross-multiply to compare the fill ratios without dividing.
    let fill = |of: &v1::Link, beside: &v1::Link| u128::from(of.used_bytes) * u128::from(beside.capacity_bytes);
    let mut selected: BTreeMap<(&str, &str), &v1::Link> = BTreeMap::new();
    for link in links {
        let best = selected.entry((&link.from, &link.to)).or_insert(link);
        let (this, other) = (fill(link, best), fill(best, link));
        if (this, link.capacity_bytes) > (other, best.capacity_bytes) {
            *best = link;
        }
    }
    selected
}

/// A local replica, and whether it leads its group.
type LocalGroup<'a> = (&'a v1::LocalReplica, bool);

fn groups(out: &mut Text, node: &v1::NodeStatusResponse, view: Option<&ClusterView>) {
    let families: [Family<LocalGroup<'_>>; 5] = [
        ("mareedb_raft_term", "gauge", "Current Raft term of the group.", |(group, _)| Some(group.term as f64)),
        (
            "mareedb_raft_leader",
            "gauge",
            "Whether this node leads the group and has a quorum (1) or not (0).",
            |(_, leads)| Some(zero_or_one(*leads)),
        ),
        ("mareedb_raft_durable_index", "gauge", "Index of the last entry on this node's disk.", |(group, _)| {
            group.durable_index.map(|index| index as f64)
        }),
        ("mareedb_raft_commit_index", "gauge", "Index of the last entry known to be committed.", |(group, _)| {
            group.commit_index.map(|index| index as f64)
        }),
        ("mareedb_raft_applied_index", "gauge", "Index of the last applied entry.", |(group, _)| {
            group.applied_index.map(|index| index as f64)
        }),
    ];
    let replicas = node.groups.iter();
    let replicas: Vec<LocalGroup<'_>> =
        replicas.map(|replica| (replica, view.is_some_and(|view| leads(view, replica)))).collect();
    // BFT mode has neither terms nor leaders, and reporting 0 would trigger an alert.
    let skipped = if view.is_some_and(|view| view.bft.is_some()) { 2 } else { 0 };
    for (name, kind, help, value) in families.into_iter().skip(skipped) {
        out.family(name, kind, help);
        for selected in &replicas {
            if let Some(value) = value(selected) {
                let id = selected.0.id.to_string();
                out.sample(name, &[("group", &id)], value);
            }
        }
    }
}

/// Returns whether a local replica leads its group. An isolated replica keeps the leader role, but the view stops
/// listing it as leader once no quorum has responded for a lease period.
fn leads(view: &ClusterView, replica: &v1::LocalReplica) -> bool {
    let mut groups = view.groups.iter();
    let group = groups.find(|group| u64::from(group.id.0) == replica.id);
    let leader = group.and_then(|group| group.leader);
    replica.role == MemberRole::Leader.as_str() && leader.is_some() && leader == view.me.id
}

fn zero_or_one(yes: bool) -> f64 {
    f64::from(u8::from(yes))
}
