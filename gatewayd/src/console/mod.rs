//! Serves the cluster status and the console's overview and history. None of them requires a quorum, another node or an
//! external server.
//!
//! Diagnostics run every second, even without viewers, so that the start time of each finding is known.

mod annotations;
mod events;
mod first_seen;
mod history;
mod overview;
mod partitions;
mod slow_requests;
mod stream;

use crate::daemons::Boards;
use crate::diagnostics::{self, Judgement, Scene, Told, disk_full};
use crate::discovery::Discovery;
use crate::router::{Router, WriteKind};
use crate::service::{Services, tamperlock};
use crate::stats::Vitals;
use crate::status::{self, elections};
use first_seen::Since;
use history::{HOUR, Window};
use mareedb_api::values::Verdict;
use mareedb_api::{ApiError, v1};
use mareedb_ipc::wire::lasting::members::MembersAction;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::world::wall_ms;
use mareedb_ipc::{BoardWriter, Gauge, Series};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use stream::Viewers;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

/// Interval between background diagnostic runs.
const JUDGE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for fetching elections and membership jobs. After a timeout the console shows the last known data.
const ASK_LIMIT: Duration = Duration::from_millis(500);
/// How long a slow-disk finding is retained after the disk has recovered.
const HELD_MS: u64 = 60_000;
const DAY_MS: u64 = 86_400_000;

/// The console's data sources and cached state.
pub struct Console {
    router: Arc<Router>,
    services: Arc<Services>,
    discovery: Arc<Discovery>,
    boards: Arc<Boards>,
    vitals: Arc<Vitals>,
    since: Since,
    /// Findings derived from node reports, each with the time at which it was last detected.
    by_vitals: Mutex<Vec<(v1::Reason, u64)>>,
    /// The node reports used by the last diagnostic run.
    told: Mutex<Arc<BTreeMap<String, Told>>>,
    /// The last elections that were read successfully. They remain available while storaged restarts.
    elections: Mutex<Vec<v1::Election>>,
    jobs: Mutex<Vec<v1::Job>>,
    viewers: Viewers,
}

impl Console {
    /// Creates the console. `status_page` is gatewayd's own page, which stores when each finding was first seen.
    pub(crate) fn new(
        router: Arc<Router>,
        services: Arc<Services>,
        discovery: Arc<Discovery>,
        boards: Arc<Boards>,
        vitals: Arc<Vitals>,
        board: BoardWriter,
    ) -> Arc<Console> {
        Arc::new(Console {
            router,
            services,
            discovery,
            boards,
            vitals,
            since: Since::new(board),
            by_vitals: Mutex::default(),
            told: Mutex::default(),
            elections: Mutex::default(),
            jobs: Mutex::default(),
            viewers: Viewers::default(),
        })
    }

    /// Periodically diagnoses the cluster and publishes the result to viewers, until the node stops.
    pub async fn run(self: Arc<Console>, mut stopping: watch::Receiver<bool>) {
        let mut ticks = interval(JUDGE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            let turn = async {
                ticks.tick().await;
                self.look();
                if self.viewers.are_there() {
                    self.show(false).await;
                }
            };
            tokio::select! {
                () = turn => {}
                _ = stopping.wait_for(|stopping| *stopping) => break,
            }
        }
        self.viewers.end();
    }

    /// Returns the statistics that this node reports to its peers.
    pub(crate) fn vitals(&self) -> &Vitals {
        &self.vitals
    }

    fn look(&self) {
        let Some(view) = self.router.view() else { return };
        let now_ms = wall_ms();
        let told = self.vitals.told();
        let scene = self.scene(&view, &told, now_ms);
        self.keep(diagnostics::by_vitals(&scene, &view), &scene);
        let judgement = self.judge(&scene, &view);
        self.since.forget_others(&judgement);
        *self.told.lock() = Arc::new(told);
    }

    /// Stores the findings derived from node reports. A slow-disk finding is retained until the disk has been fast for
    /// `SLOW_DISK_HOLD_MS`, so that it neither flaps nor disappears when the high latency becomes the baseline.
    fn keep(&self, found: Vec<v1::Reason>, scene: &Scene<'_>) {
        let now_ms = scene.now_ms;
        let mut by_vitals = self.by_vitals.lock();
        let same = |one: &v1::Reason, other: &v1::Reason| (&one.code, &one.node) == (&other.code, &other.node);
        let held = by_vitals.drain(..).map(|(before, at)| {
            let node = before.node.as_deref().unwrap_or_default();
            let at = if diagnostics::has_slow_disk(scene, node) { now_ms } else { at };
            (before, at)
        });
        let held = held.filter(|(before, at)| {
            before.code == "DISK_SLOW"
                && now_ms.abs_diff(*at) < HELD_MS
                && !found.iter().any(|found| same(found, before))
        });
        let held: Vec<(v1::Reason, u64)> = held.collect();
        by_vitals.extend(found.into_iter().map(|found| (found, now_ms)));
        by_vitals.extend(held);
    }

    fn scene<'a>(&self, view: &ClusterView, told: &'a BTreeMap<String, Told>, now_ms: u64) -> Scene<'a> {
        Scene {
            now_ms,
            unreachable: self.router.peers().unreachable(),
            told,
            restarts: self.vitals.restarts(now_ms),
            missed_ms: self.vitals.missed_ms(),
            chains: tamperlock::chains(&self.router, view),
            is_bft: self.router.is_bft(),
            requires_tls: self.router.config.tls.mode == mareedb_config::TlsMode::Required,
            is_restoring: self.services.backups.is_restoring(),
        }
    }

    /// Diagnoses the cluster from all information available on this node.
    fn judge(&self, scene: &Scene<'_>, view: &ClusterView) -> Judgement {
        let mut by_vitals: Vec<v1::Reason> = self.by_vitals.lock().iter().map(|(found, _)| found.clone()).collect();
        // A full local disk is detected immediately, even before any member is known.
        if self.boards.storage.get(Gauge::LogFull) == 1 {
            let dir = &self.router.config.server.data_dir;
            by_vitals.push(disk_full(&view.me.name, Some(dir)));
        }
        let mut low = self.router.low_disks(WriteKind::Put);
        low.retain(|name| !by_vitals.iter().any(|it| it.code == "DISK_FULL" && it.node.as_ref() == Some(name)));
        by_vitals.extend(low.iter().map(|name| diagnostics::disk_low(name)));
        let mut judgement = diagnostics::judge(scene, view, by_vitals);
        let is_alone = self.router.peers().connected() == 0;
        let discovery = &self.discovery;
        let (reason, notices) = discovery.report(view, is_alone);
        // A discovery problem explains the other findings, so list it first.
        judgement.reasons.splice(0..0, reason);
        judgement.notices.extend(notices);
        self.since.fill(&mut judgement, view, scene.now_ms);
        judgement
    }

    /// Builds the response to `GET /v1/cluster`. Never fails.
    pub fn status(&self) -> v1::ClusterStatusResponse {
        let Some(view) = self.router.view() else {
            return status::before_view(&self.router);
        };
        let told = self.told.lock().clone();
        let scene = self.scene(&view, &told, wall_ms());
        status::cluster(&view, self.judge(&scene, &view), &scene.chains)
    }

    /// Returns an overview of the cluster's current state. Never fails.
    pub fn overview(&self) -> v1::Overview {
        self.vitals.watch();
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
                observed_by: config.node_id.clone().unwrap_or_default(),
                verdict: Verdict::NoQuorum.into(),
                level: headline.level.into(),
                headline: headline.title,
                summary: headline.text,
                title,
                ..v1::Overview::default()
            };
        };
        let told = self.vitals.told();
        let scene = self.scene(&view, &told, now_ms);
        let judgement = self.judge(&scene, &view);
        let headline = diagnostics::headline(&scene, &view, &judgement);
        let mut overview = overview::overview(&scene, &view, &judgement, headline);
        overview.title = title;
        if !self.router.config.server.show_keys {
            let items = overview.partitions.iter_mut().flat_map(|all| &mut all.items);
            for border in items.flat_map(|it| [&mut it.start, &mut it.end]).filter(|border| !border.is_empty()) {
                *border = "…".into();
            }
        }
        overview.jobs = overview::jobs(&self.jobs.lock());
        overview
    }

    /// Returns the history of the named time window.
    ///
    /// # Errors
    /// Returns an error if the window name is unknown.
    pub async fn history(&self, window: &str) -> Result<v1::History, ApiError> {
        self.vitals.watch();
        let window = Window::named(window).ok_or_else(|| {
            let what = format!("unknown time window '{window}'");
            ApiError::bad_request(what).with_remedy("Use 10m, 1h, 6h or 7d.")
        })?;
        let now_ms = wall_ms();
        self.read_elections().await;
        let hour = self.vitals.hour();
        let samples =
            if window == HOUR { hour.clone() } else { self.vitals.series(window.series, now_ms, window.ms).await };
        let day = self.vitals.series(Series::FiveMinutes, now_ms, DAY_MS).await;
        let view = self.router.view();
        let members = view.iter().flat_map(|view| &view.members);
        let names: BTreeMap<u64, String> = members.map(|member| (member.id.0, member.name.clone())).collect();
        let elections = self.elections.lock().clone();
        let mut history = history::history(window, now_ms, &samples, &hour, &elections, &names, self.router.is_bft());
        history.day = Some(history::day(now_ms, &day));
        history.slow = Some(slow_requests::slowest(&self.vitals.slow(now_ms), &names));
        Ok(history)
    }

    /// Refreshes the cached elections. A failed read leaves the cache unchanged.
    async fn read_elections(&self) {
        let deadline = Instant::now() + ASK_LIMIT;
        if let Ok(answer) = elections::elections(&self.router, deadline).await {
            *self.elections.lock() = answer.items;
        }
    }

    /// Refreshes the progress of nodes that are joining or leaving.
    async fn ask_jobs(&self) {
        let moves = self.router.view().is_some_and(|view| {
            let mut members = view.members.iter();
            members.any(|member| member.joining || member.leaving)
        });
        let deadline = Instant::now() + ASK_LIMIT;
        let jobs = if moves {
            let asked = self.services.cluster.change_members(crate::auth::Who::itself(), MembersAction::Jobs, deadline);
            let answer = timeout_at(deadline, asked).await;
            match answer {
                Ok(Ok(answer)) => answer.jobs,
                _ => return,
            }
        } else {
            Vec::new()
        };
        *self.jobs.lock() = jobs;
    }
}
