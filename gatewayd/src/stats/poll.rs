//! Polls the other members for their statistics, using gRPC on the existing peer port.

use super::{NodeStats, series_of};
use crate::router::Router;
use crate::service::stats_client::{Client, StatsError, client, query_stats};
use crate::tls::Method;
use mareedb_api::v1;
use mareedb_ipc::world::wall_ms;
use mareedb_ipc::{Role, Series};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Polling interval while the console is not in use.
const INTERVAL: Duration = Duration::from_secs(10);
/// Time after the end of an interval by which a node has stored its sample.
const SAMPLE_DELAY_MS: u64 = 2_000;
/// The largest difference between two clocks at which a journal still describes the same times.
const CLOCK_OFFSET_MAX_MS: u64 = 2_000;
/// How much earlier than the last source of lost samples a gatewayd must have started to count as a better one.
const OLDER_BY_MS: u64 = 2_000;

/// The connections to the other members and their polling schedule.
#[derive(Default)]
pub(super) struct Poller {
    members: BTreeMap<String, Peer>,
    /// The start time of the gatewayd from which this one has recovered its samples.
    source_started_ms: Option<u64>,
}

struct Peer {
    addr: String,
    client: Client,
    method: Method,
    next: Instant,
    /// The number of the interval in which each of the longer series was last fetched.
    fetched: BTreeMap<Series, u64>,
    /// The time up to which the member's journal has been compared with this node's.
    journal_until_ms: u64,
    /// When the member's gatewayd started, or `None` if the member did not respond to the last request.
    started_ms: Option<u64>,
}

/// Returns a request for samples, without slow requests.
fn samples_request(series: Series, since_unix_ms: u64) -> v1::VitalsRequest {
    let step_s = u32::try_from(series.step_ms() / 1_000).unwrap_or(0);
    v1::VitalsRequest { since_unix_ms, step_s, slow_since_unix_ms: u64::MAX, ..v1::VitalsRequest::default() }
}

impl Peer {
    /// Fetches the member's report, and whatever it has added to its journal and samples.
    async fn poll(&mut self, name: &str, stats: &NodeStats) -> Result<(), StatsError> {
        self.started_ms = None;
        let (since_unix_ms, slow_since_unix_ms) = stats.poll_cursors(Series::Seconds, name);
        let request = v1::VitalsRequest {
            from: stats.name(),
            slow_since_unix_ms,
            anonymous: stats.router.is_open(),
            // A validator does not believe what one node says about the others.
            journal_since_unix_ms: (!stats.router.is_bft()).then_some(self.journal_until_ms),
            ..samples_request(Series::Seconds, since_unix_ms)
        };
        let mut report = query_stats(&mut self.client, request).await?;
        if let Some(journal) = report.stats.journal.take()
            && report.at_ms.abs_diff(report.stats.at_unix_ms) <= CLOCK_OFFSET_MAX_MS
        {
            self.journal_until_ms = stats.journal.lock().fill_gaps(journal, self.journal_until_ms);
        }
        let mut daemons = report.stats.status.iter().flat_map(|status| &status.daemons);
        let uptime_ms = daemons.find(|daemon| daemon.name == Role::Gateway.name()).map_or(0, |it| it.uptime_ms);
        self.started_ms = Some(report.at_ms.saturating_sub(uptime_ms));
        stats.store_report(name, report);
        for series in [Series::TenSeconds, Series::FiveMinutes] {
            let interval = wall_ms().saturating_sub(SAMPLE_DELAY_MS) / series.step_ms();
            if self.fetched.get(&series) != Some(&interval) {
                let request = samples_request(series, stats.poll_cursors(series, name).0);
                stats.store_samples(series, name, query_stats(&mut self.client, request).await?.stats.samples);
                self.fetched.insert(series, interval);
            }
        }
        Ok(())
    }

    /// Fetches the member's copies of the samples of `nodes`. One request for each keeps the responses small.
    async fn fetch_copies(&mut self, nodes: &[String], stats: &NodeStats) -> Result<(), StatsError> {
        for node in nodes {
            for series in Series::ALL {
                let request =
                    v1::VitalsRequest { others: true, others_of: node.clone(), ..samples_request(series, u64::MAX) };
                let copies = query_stats(&mut self.client, request).await?.stats.others;
                // Release 0.4.0 ignores `others_of`, and sends all that it has: the last hour of every node.
                let is_all = copies.iter().any(|copy| copy.step_s == 0);
                for copy in copies.into_iter().filter(|copy| nodes.contains(&copy.node)) {
                    stats.store_samples(series_of(copy.step_s).unwrap_or(Series::TenSeconds), &copy.node, copy.samples);
                }
                if is_all {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

impl Poller {
    /// Polls the members that are due. With `is_watching`, members are polled without waiting for `INTERVAL`.
    pub(super) async fn poll(&mut self, router: &Router, stats: &NodeStats, is_watching: bool) {
        self.sync_members(router);
        let now = Instant::now();
        let due = self.members.iter_mut().filter(|(_, peer)| is_watching || peer.next <= now);
        let polls = due.map(|(name, peer)| {
            peer.next = now + INTERVAL;
            peer.poll(name, stats)
        });
        futures::future::join_all(polls).await;
        stats.pass_on_txn_limits();
        self.recover_samples(router, stats).await;
        if is_watching {
            *stats.polled_at.lock() = Some(Instant::now());
        }
    }

    /// Recovers the samples that were lost in a restart: this node's own, and its copies of those of failed nodes. The
    /// source is the gatewayd that has been running longest.
    async fn recover_samples(&mut self, router: &Router, stats: &NodeStats) {
        let Some(view) = router.view().filter(|view| view.has_metadata && !router.is_bft()) else { return };
        let sources = self.members.iter_mut().filter_map(|(name, peer)| Some((peer.started_ms?, name, peer)));
        let Some((started_ms, name, peer)) = sources.min_by_key(|(started_ms, ..)| *started_ms) else { return };
        if self.source_started_ms.is_some_and(|before| started_ms + OLDER_BY_MS > before) {
            return;
        }
        let nodes: Vec<String> = view.members.iter().map(|it| it.name.clone()).filter(|node| node != name).collect();
        match peer.fetch_copies(&nodes, stats).await {
            Ok(()) => self.source_started_ms = Some(started_ms),
            Err(_) => peer.started_ms = None,
        }
    }

    /// Updates the connections so that there is exactly one for each other member.
    fn sync_members(&mut self, router: &Router) {
        let Some(view) = router.view() else { return };
        let others = || {
            let members = view.members.iter();
            members.filter(|member| Some(member.id) != view.me.id && !member.addr.is_empty())
        };
        self.members.retain(|name, peer| {
            others().any(|member| member.name == *name && member.addr == peer.addr)
                && peer.method == router.peers().method(&peer.addr)
        });
        for member in others() {
            if self.members.contains_key(&member.name) {
                continue;
            }
            let method = router.peers().method(&member.addr);
            let Some(client) = client(router, &member.addr, Some(&member.name), method) else {
                continue;
            };
            let peer = Peer {
                addr: member.addr.clone(),
                client,
                method,
                next: Instant::now(),
                fetched: BTreeMap::new(),
                journal_until_ms: 0,
                started_ms: None,
            };
            self.members.insert(member.name.clone(), peer);
        }
    }
}
