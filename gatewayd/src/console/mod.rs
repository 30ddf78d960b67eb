//! Serves the cluster status and the console's overview and history. None of them requires a quorum, another node or an
//! external server.
//!
//! Diagnostics run every second, even without viewers, so that the start time of each finding is known.

mod events;
mod first_seen;
mod history;
mod overview;
mod partitions;
mod slow_requests;
mod stream;

use crate::daemons::StatusPages;
use crate::diagnostics::{self, Diagnosis, DiagnosticInput, NodeReport, disk_full};
use crate::discovery::Discovery;
use crate::router::redaction::{Redact, Visibility};
use crate::router::{PartitionRef, Router, WriteKind};
use crate::service::{Services, tamperlock};
use crate::stats::NodeStats;
use crate::status::{self, elections};
use first_seen::FirstSeen;
use history::Window;
use mareedb_api::values::Verdict;
use mareedb_api::{ApiError, v1};
use mareedb_ipc::wire::stable::members::MembersAction;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::world::wall_ms;
use mareedb_ipc::{Gauge, Series, StatusPageWriter};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use stream::Viewers;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

/// Interval between background diagnostic runs.
const DIAGNOSE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for fetching elections and membership jobs. After a timeout the console shows the last known data.
const FETCH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a slow-disk finding is retained after the disk has recovered.
const SLOW_DISK_HOLD_MS: u64 = 60_000;
/// Age at which the chains of other nodes are no longer shown.
const REMOTE_CHAINS_MS: u64 = 30_000;
const DAY_MS: u64 = 86_400_000;

/// The console's data sources and cached state.
pub struct Console {
    router: Arc<Router>,
    services: Arc<Services>,
    discovery: Arc<Discovery>,
    status_pages: Arc<StatusPages>,
    stats: Arc<NodeStats>,
    first_seen: FirstSeen,
    /// Findings derived from node reports, each with the time at which it was last detected.
    report_findings: Mutex<Vec<(v1::Reason, u64)>>,
    /// The node reports used by the last diagnostic run.
    reports: Mutex<Arc<BTreeMap<String, NodeReport>>>,
    /// The last elections that were read successfully. They remain available while storaged restarts.
    elections: Mutex<Vec<v1::Election>>,
    jobs: Mutex<Vec<v1::Job>>,
    /// The chains of the partitions that have no replica on this node, and when they were fetched.
    remote_chains: Mutex<(Vec<v1::Chain>, u64)>,
    /// Held while a history is built, which takes copies of all nodes' samples.
    history_lock: tokio::sync::Mutex<()>,
    viewers: Viewers,
}

impl Console {
    /// Creates the console. `status_page` is gatewayd's own page, which stores when each finding was first seen.
    pub(crate) fn new(
        router: Arc<Router>,
        services: Arc<Services>,
        discovery: Arc<Discovery>,
        status_pages: Arc<StatusPages>,
        stats: Arc<NodeStats>,
        status_page: StatusPageWriter,
    ) -> Arc<Console> {
        Arc::new(Console {
            router,
            services,
            discovery,
            status_pages,
            stats,
            first_seen: FirstSeen::new(status_page),
            report_findings: Mutex::default(),
            reports: Mutex::default(),
            elections: Mutex::default(),
            jobs: Mutex::default(),
            remote_chains: Mutex::default(),
            history_lock: tokio::sync::Mutex::default(),
            viewers: Viewers::default(),
        })
    }

    /// Periodically diagnoses the cluster and publishes the result to viewers, until the node stops.
    pub async fn run(self: Arc<Console>, mut stopping: watch::Receiver<bool>) {
        let mut ticks = interval(DIAGNOSE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            let tick = async {
                ticks.tick().await;
                self.refresh_diagnosis();
                if self.viewers.any_connected() {
                    self.publish(false).await;
                }
            };
            tokio::select! {
                () = tick => {}
                _ = stopping.wait_for(|stopping| *stopping) => break,
            }
        }
        self.viewers.close();
    }

    /// Returns the statistics that this node reports to its peers.
    pub(crate) fn stats(&self) -> &NodeStats {
        &self.stats
    }

    fn refresh_diagnosis(&self) {
        let Some(view) = self.router.view() else { return };
        let now_ms = wall_ms();
        let reports = self.stats.reports();
        self.stats.observe_reports(&reports, now_ms);
        let input = self.diagnostic_input(&view, &reports, now_ms);
        self.update_report_findings(diagnostics::report_findings(&input, &view), &input);
        let diagnosis = self.diagnose(&input, &view);
        self.first_seen.remove_resolved(&diagnosis);
        *self.reports.lock() = Arc::new(reports);
    }

    /// Stores the findings derived from node reports. A slow-disk finding is retained until the disk has been fast for
    /// `SLOW_DISK_HOLD_MS`, so that it neither flaps nor disappears when the high latency becomes the baseline.
    fn update_report_findings(&self, found: Vec<v1::Reason>, input: &DiagnosticInput<'_>) {
        let now_ms = input.now_ms;
        let mut report_findings = self.report_findings.lock();
        let same = |one: &v1::Reason, other: &v1::Reason| (&one.code, &one.node) == (&other.code, &other.node);
        let held = report_findings.drain(..).map(|(before, at)| {
            let node = before.node.as_deref().unwrap_or_default();
            let at = if diagnostics::has_slow_disk(input, node) { now_ms } else { at };
            (before, at)
        });
        let held = held.filter(|(before, at)| {
            before.code == "DISK_SLOW"
                && now_ms.abs_diff(*at) < SLOW_DISK_HOLD_MS
                && !found.iter().any(|found| same(found, before))
        });
        let held: Vec<(v1::Reason, u64)> = held.collect();
        report_findings.extend(found.into_iter().map(|found| (found, now_ms)));
        report_findings.extend(held);
        // A slow disk keeps its place in the list, whether it was found again or retained.
        report_findings.sort_by_key(|(found, _)| (found.code == "DISK_SLOW").then(|| found.node.clone()));
    }

    fn diagnostic_input<'a>(
        &self,
        view: &ClusterView,
        reports: &'a BTreeMap<String, NodeReport>,
        now_ms: u64,
    ) -> DiagnosticInput<'a> {
        DiagnosticInput {
            now_ms,
            unreachable: self.router.peers().unreachable(),
            reports,
            restarts: self.stats.restarts(now_ms),
            last_offline_ms: self.stats.last_offline_ms(),
            waiting_transactions: self.router.waiting_transactions(),
            chains: tamperlock::chains(&self.router, view),
            is_bft: self.router.is_bft(),
            is_open: self.router.is_open(),
            requires_tls: self.router.requires_tls(),
            is_etcd_enabled: self.router.config.etcd.enabled,
            awaits_etcd_data: self.router.config.etcd.await_data,
            awaits_native_data: self.services.backups.awaits_data(),
            is_restoring: self.services.backups.is_restoring(),
        }
    }

    /// Diagnoses the cluster from all information available on this node.
    fn diagnose(&self, input: &DiagnosticInput<'_>, view: &ClusterView) -> Diagnosis {
        let mut report_findings: Vec<v1::Reason> =
            self.report_findings.lock().iter().map(|(found, _)| found.clone()).collect();
        // ACCESS-15: this finding names clients, so it must not outlast the state that it describes.
        report_findings.retain(|found| input.is_open || found.code != "OPEN_TO_NETWORK");
        // A full local disk is detected immediately, even before any member is known.
        if self.status_pages.storage.get(Gauge::LogFull) == 1 {
            let dir = &self.router.config.server.data_dir;
            report_findings.push(disk_full(&view.me.name, Some(dir)));
        }
        let mut low = self.router.low_disks(WriteKind::Put);
        low.retain(|name| !report_findings.iter().any(|it| it.code == "DISK_FULL" && it.node.as_ref() == Some(name)));
        report_findings.extend(low.iter().map(|name| diagnostics::disk_low(name)));
        let mut diagnosis = diagnostics::diagnose(input, view, report_findings);
        let is_alone = self.router.peers().connected() == 0;
        let discovery = &self.discovery;
        let (reason, notices) = discovery.report(view, is_alone);
        // A discovery problem explains the other findings, so list it first.
        diagnosis.reasons.splice(0..0, reason);
        diagnosis.notices.extend(notices);
        self.first_seen.fill(&mut diagnosis, view, input.now_ms);
        diagnosis
    }

    /// Builds the response to `GET /v1/cluster`. Never fails.
    pub async fn status(&self) -> v1::ClusterStatusResponse {
        let backups = &self.services.backups;
        let mut reports = self.reports.lock().clone();
        let is_restoring =
            backups.is_restoring() && !backups.has_finished_restoring(&self.router.partition_of(b"")).await;
        let is_importing = |report: &NodeReport| report.stats.etcd.is_some_and(|usage| usage.restoring);
        if reports.values().any(is_importing) && backups.has_finished_restoring(&PartitionRef::etcd()).await {
            let outdated = Arc::make_mut(&mut reports).values_mut().filter(|report| is_importing(report));
            outdated.for_each(|report| report.stats.etcd = None);
        }
        let Some(view) = self.router.view() else {
            return status::before_view(&self.router);
        };
        let input = DiagnosticInput { is_restoring, ..self.diagnostic_input(&view, &reports, wall_ms()) };
        status::cluster(&view, self.diagnose(&input, &view), &input.chains)
    }

    /// Returns an overview of the cluster's current state. Never fails.
    pub fn overview(&self) -> v1::Overview {
        self.stats.watch();
        let now_ms = wall_ms();
        let config = &self.router.config.cluster;
        // The default cluster name is not informative.
        let has_name = config.name != mareedb_config::Cluster::default().name;
        let title = if has_name { config.name.clone() } else { String::new() };
        let Some(view) = self.router.view() else {
            let headline = diagnostics::starting();
            return v1::Overview {
                schema_version: mareedb_api::SCHEMA_VERSION,
                at_unix_ms: now_ms,
                observed_by: self.router.config.node_name(),
                verdict: Verdict::NoQuorum.into(),
                level: headline.level.into(),
                headline: headline.title,
                summary: headline.text,
                title,
                ..v1::Overview::default()
            };
        };
        let reports = self.stats.reports();
        let mut input = self.diagnostic_input(&view, &reports, now_ms);
        let diagnosis = self.diagnose(&input, &view);
        let headline = diagnostics::headline(&input, &view, &diagnosis);
        let (remote, fetched_ms) = self.remote_chains.lock().clone();
        input.chains.extend(remote.into_iter().filter(|_| now_ms.abs_diff(fetched_ms) < REMOTE_CHAINS_MS));
        input.chains.sort_by_key(|chain| chain.group);
        input.chains.dedup_by_key(|chain| chain.group);
        let mut overview = overview::overview(&input, &view, &diagnosis, headline);
        overview.title = title;
        if !self.router.config.server.show_keys {
            overview.redact(Visibility::Privileged);
        }
        overview.jobs = overview::jobs(&self.jobs.lock());
        overview
    }

    /// Returns the history of the named time window.
    ///
    /// # Errors
    /// Returns an error if the window name is unknown.
    pub async fn history(&self, window: &str) -> Result<v1::History, ApiError> {
        self.stats.watch();
        let window = Window::named(window).ok_or_else(|| {
            let message = format!("unknown time window '{window}'");
            ApiError::bad_request(message).with_remedy("Use 10m, 1h, 6h or 7d.")
        })?;
        tokio::join!(biased; self.refresh_elections(), self.refresh_remote_chains(), self.stats.refresh());
        let _guard = self.history_lock.lock().await;
        let now_ms = wall_ms();
        let samples = self.stats.samples(window.series, now_ms, window.ms);
        let day = self.stats.samples(Series::FiveMinutes, now_ms, DAY_MS);
        let view = self.router.view();
        let members = view.iter().flat_map(|view| &view.members);
        let names: BTreeMap<u64, String> = members.map(|member| (member.id.0, member.name.clone())).collect();
        let mut elections = self.elections.lock().clone();
        if !self.router.is_partitioned() {
            // The meta group changes its leader together with the only partition, so each change would appear twice.
            elections.retain(|election| election.group != 0);
        }
        let mut history = history::history(window, now_ms, &samples, self.stats.journal(0), &elections, &names);
        history.day = Some(history::day(now_ms, &day));
        history.slow = Some(slow_requests::slowest(&self.stats.slow(now_ms), &names));
        Ok(history)
    }

    /// Refreshes the cached elections. A failed read leaves the cache unchanged.
    async fn refresh_elections(&self) {
        let deadline = Instant::now() + FETCH_TIMEOUT;
        if let Ok(response) = elections::elections(&self.router, deadline).await {
            *self.elections.lock() = response.items;
        }
    }

    async fn refresh_remote_chains(&self) {
        let groups = self.router.view().map_or_else(Vec::new, |view| {
            view.groups.iter().filter(|it| !it.is_local()).map(|it| u64::from(it.id.0)).collect()
        });
        if !groups.is_empty()
            && let Ok(mut status) = tamperlock::status(&self.router).await
        {
            status.groups.retain(|chain| groups.contains(&chain.group));
            *self.remote_chains.lock() = (status.groups, wall_ms());
        }
    }

    /// Refreshes the progress of nodes that are joining or leaving.
    async fn refresh_jobs(&self) {
        let has_jobs = self.router.view().is_some_and(|view| {
            let mut members = view.members.iter();
            members.any(|member| member.joining || member.leaving)
        });
        let deadline = Instant::now() + FETCH_TIMEOUT;
        let jobs = if has_jobs {
            let request =
                self.services.cluster.change_members(crate::auth::Caller::internal(), MembersAction::Jobs, deadline);
            let response = timeout_at(deadline, request).await;
            match response {
                Ok(Ok(response)) => response.jobs,
                _ => return,
            }
        } else {
            Vec::new()
        };
        *self.jobs.lock() = jobs;
    }
}
