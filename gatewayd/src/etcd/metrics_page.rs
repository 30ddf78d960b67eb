//! Serves `GET /metrics` on the etcd port, with the names and labels that etcd's alerts and dashboards use
//! (docs/metrics.md#etcds-metric-names).

use super::calls::{Call, Handler};
use super::{EtcdApi, Format, Response, json, method_not_allowed};
use crate::limits::responses::{self, ResponseBody, ResponseKind};
use crate::pipeline::RequestAuth;
use crate::rest::{self, Text};
use crate::service::etcd::is_learner;
use crate::status;
use crate::telemetry::etcd_calls::{CODES, CallTotals};
use axum::response::IntoResponse;
use mareedb_api::ApiError;
use mareedb_api::etcd::SERVER_VERSION;
use mareedb_ipc::wire::{ETCD_GROUP, LogPosition};
use mareedb_ipc::{BOUNDS_US, Cell, HistogramSnapshot, NodeStatus};
use tonic::Code;

/// The exported bucket bounds, as indexes into [`BOUNDS_US`]. They double from 0.8 ms, except that 46, 53 and 57 lie
/// just below the usual alert thresholds of 0.15 s, 0.5 s and 1 s.
const BOUNDS: [usize; 16] = [16, 20, 24, 28, 32, 36, 40, 44, 46, 48, 52, 53, 57, 60, 64, 68];

/// The names that Go gives the gRPC codes, in the order of their numbers.
const CODE_NAMES: [&str; CODES] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

fn histogram(out: &mut Text, name: &str, labels: &[(&str, &str)], counted: &HistogramSnapshot) {
    out.histogram_with(name, labels, &BOUNDS.map(|at| BOUNDS_US[at]), counted);
}

fn counter(out: &mut Text, name: &str, help: &str, value: u64) {
    out.family(name, "counter", help);
    out.sample(name, &[], value as f64);
}

/// Writes a gauge that has no sample while its value is unknown, so that no alert fires on a false zero.
fn optional_gauge(out: &mut Text, name: &str, help: &str, value: Option<u64>) {
    out.family(name, "gauge", help);
    if let Some(value) = value {
        out.sample(name, &[], value as f64);
    }
}

fn labels(call: &Call) -> [(&'static str, &'static str); 3] {
    let (service, method) = call.method[1..].split_once('/').expect("a gRPC path has a service and a method");
    [("grpc_method", method), ("grpc_service", service), ("grpc_type", json::grpc_type(call.method))]
}

fn calls(out: &mut Text, all: &[(&Call, CallTotals)]) {
    let name = "grpc_server_started_total";
    out.family(name, "counter", "Calls that have started, over gRPC or JSON.");
    for (call, totals) in all {
        out.sample(name, &labels(call), totals.started as f64);
    }
    let name = "grpc_server_handled_total";
    out.family(name, "counter", "Calls that have ended, by gRPC code.");
    for (call, totals) in all {
        let [method, service, kind] = labels(call);
        // Zeros are included, because `rate` misses the errors with which a series first appears.
        for (code, count) in CODE_NAMES.into_iter().zip(totals.handled) {
            out.sample(name, &[("grpc_code", code), method, service, kind], count as f64);
        }
    }
    let name = "grpc_server_handling_seconds";
    out.family(name, "histogram", "Duration of calls.");
    for (call, totals) in all.iter().filter(|(_, totals)| totals.started > 0) {
        histogram(out, name, &labels(call), &totals.durations);
    }
}

/// Writes the counts of the calls that may propose a log entry, without those that wait for other clients.
fn proposals(out: &mut Text, all: &[(&Call, CallTotals)]) {
    let (mut failed, mut pending) = (0, 0);
    for (call, totals) in all {
        if matches!(call.handler, Handler::Unary(_)) && call.operation.response == ResponseKind::Written {
            failed += totals.handled[Code::Unavailable as usize] + totals.handled[Code::Cancelled as usize];
            pending += totals.started.saturating_sub(totals.handled.iter().sum());
        }
    }
    let help = "Writes that found no leader, timed out or were cancelled.";
    counter(out, "etcd_server_proposals_failed_total", help, failed);
    out.gauge("etcd_server_proposals_pending", "Writes in progress.", pending);
}

impl EtcdApi {
    pub(super) async fn metrics_page(&self, is_read: bool, auth: RequestAuth) -> Response {
        if !is_read {
            return method_not_allowed(Format::Json, "GET");
        }
        self.try_metrics_page(&auth).await.unwrap_or_else(|error| rest::failure(error).map(ResponseBody::small))
    }

    async fn try_metrics_page(&self, auth: &RequestAuth) -> Result<Response, ApiError> {
        auth.authorize(&self.router, self.router.deadline(0)?).await?;
        let has_leader = self.service.finds_leader().await;
        let (metrics, mut out) = (&self.router.metrics, Text::default());
        let all = Vec::from_iter(Call::all().iter().map(|call| (call, metrics.etcd_calls.totals(call.index()))));
        self.member_metrics(&mut out, has_leader);
        proposals(&mut out, &all);
        self.storage_metrics(&mut out);
        self.process_metrics(&mut out);
        calls(&mut out, &all);
        let (head, body) = out.0.into_response().into_parts();
        let body = ResponseBody::new(body, &self.router.memory, ResponseKind::Status);
        Ok(Response::from_parts(head, body.ok_or_else(responses::no_capacity)?))
    }

    fn member_metrics(&self, out: &mut Text, has_leader: bool) {
        let view = self.router.view();
        let me = view.as_ref().and_then(|view| view.member(view.me.id?));
        let group = view.as_ref().and_then(|view| view.group(ETCD_GROUP));
        let is_leader = group.zip(me).is_some_and(|(group, me)| group.leader == Some(me.id) && group.quorum_ok);

        let name = "etcd_server_version";
        out.family(name, "gauge", "Always 1, with the reported etcd version as a label.");
        out.sample(name, &[("server_version", SERVER_VERSION)], 1.0);
        let name = "etcd_server_id";
        out.family(name, "gauge", "Always 1, with the member id in hexadecimal as a label.");
        if let Some(me) = me {
            out.sample(name, &[("server_id", &format!("{:x}", self.service.member_id(me.id)))], 1.0);
        }
        out.gauge("etcd_server_has_leader", "Whether this node knows a leader of the etcd group.", has_leader.into());
        out.gauge("etcd_server_is_leader", "Whether this node leads the etcd group.", is_leader.into());
        out.gauge("etcd_server_is_learner", "Whether this node is a learner.", me.is_some_and(is_learner).into());
        let help = "Elections that this node has seen.";
        counter(out, "etcd_server_leader_changes_seen_total", help, self.service.leader_changes());

        let replica = group.and_then(|group| group.local.as_ref());
        let index = |position: LogPosition| position.index;
        let committed = replica.and_then(|replica| replica.committed).map(index);
        optional_gauge(out, "etcd_server_proposals_committed_total", "Index of the last committed entry.", committed);
        let applied = replica.and_then(|replica| replica.applied).map(index);
        optional_gauge(out, "etcd_server_proposals_applied_total", "Index of the last applied entry.", applied);
    }

    fn storage_metrics(&self, out: &mut Text) {
        let usage = self.router.disk_space.etcd_usage();
        // storaged publishes the usage periodically, so a replica that has just been created has none yet.
        let has_replica =
            self.router.view().is_some_and(|view| view.group(ETCD_GROUP).is_some_and(|it| it.local.is_some()));
        let data_bytes = usage.map(|usage| usage.data_bytes).or(has_replica.then_some(0));
        // Alerts divide by the quota, so without one it is the size at which the disk would be too full for puts.
        let quota_bytes = usage.and_then(|usage| match usage.quota_bytes {
            0 => Some((usage.data_bytes + self.router.disk_space.local().available_for_puts()?).max(1)),
            quota => Some(quota),
        });
        let (revision, compacted) = usage.map(|usage| (usage.revision, usage.compact_revision)).unzip();
        for (name, help, value) in [
            ("etcd_mvcc_db_total_size_in_bytes", "Size of the current keys and values.", data_bytes),
            ("etcd_mvcc_db_total_size_in_use_in_bytes", "Size of the current keys and values.", data_bytes),
            ("etcd_server_quota_backend_bytes", "The size at which puts are rejected.", quota_bytes),
            ("etcd_debugging_mvcc_current_revision", "Current revision.", revision),
            ("etcd_debugging_mvcc_compact_revision", "Revision of the last compaction, or 0.", compacted),
        ] {
            optional_gauge(out, name, help, value);
        }
        let name = "etcd_disk_wal_fsync_duration_seconds";
        out.family(name, "histogram", "Duration of durable log writes.");
        let log_writes: HistogramSnapshot = self.status_pages.storage.read(Cell::LogWrites).unwrap_or_default();
        histogram(out, name, &[], &log_writes);
    }

    fn process_metrics(&self, out: &mut Text) {
        let node = status::node(&self.router, &self.status_pages).ok();
        let resident_bytes = node.map(|node| node.daemons.iter().map(|daemon| daemon.rss_bytes).sum());
        optional_gauge(out, "process_resident_memory_bytes", "Resident memory of all daemons.", resident_bytes);
        let node: Option<NodeStatus> = self.status_pages.supervisor.read(Cell::Node);
        let help = "Start time of the node, in seconds since the Unix epoch.";
        optional_gauge(out, "process_start_time_seconds", help, node.map(|node| node.started_unix_ms / 1_000));
    }
}
