//! Polls the other members for their statistics, using gRPC on the existing peer port.

use super::NodeStats;
use crate::router::Router;
use crate::service::stats_client::{Client, client, query_stats};
use mareedb_api::v1;
use mareedb_ipc::Series;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Polling interval while the console is not in use.
const INTERVAL: Duration = Duration::from_secs(10);

/// The connections to the other members and their polling schedule.
#[derive(Default)]
pub(super) struct Poller {
    members: BTreeMap<String, Peer>,
}

struct Peer {
    addr: String,
    client: Client,
    is_plain: bool,
    next: Instant,
    /// Whether the member has sent its cached samples of other nodes.
    has_sent_cache: bool,
}

impl Poller {
    /// Polls the members that are due. With `is_watching`, members are polled without waiting for `INTERVAL`.
    pub(super) async fn poll(&mut self, router: &Router, stats: &NodeStats, is_watching: bool) {
        self.sync_members(router);
        let me = router.view().map(|view| view.me.name.clone());
        let now = Instant::now();
        let due = self.members.iter_mut().filter(|(_, peer)| is_watching || peer.next <= now);
        let requests = due.map(|(name, peer)| {
            peer.next = now + INTERVAL;
            let (since_unix_ms, slow_since_unix_ms) = stats.poll_cursors(name);
            let request = v1::VitalsRequest {
                from: me.clone().unwrap_or_default(),
                since_unix_ms,
                step_s: 10,
                others: !peer.has_sent_cache && !router.is_bft(),
                anonymous: false,
                slow_since_unix_ms,
            };
            async move {
                let response = query_stats(&mut peer.client, request).await;
                (name, &mut peer.has_sent_cache, response)
            }
        });
        for (name, has_sent_cache, response) in futures::future::join_all(requests).await {
            if let Ok(report) = response {
                *has_sent_cache = true;
                stats.store_report(name, report);
            }
        }
        stats.pass_on_txn_limits();
    }

    /// Fetches a series from all members, for windows that this node does not retain for its peers.
    pub(super) async fn series(&self, series: Series, since_unix_ms: u64) -> BTreeMap<String, Vec<v1::Sample>> {
        let step_s = u32::try_from(series.step_ms() / 1_000).unwrap_or(0);
        let requests = self.members.iter().map(|(name, peer)| {
            let mut client = peer.client.clone();
            let request = v1::VitalsRequest {
                since_unix_ms,
                step_s,
                // Request no slow-request parts.
                slow_since_unix_ms: u64::MAX,
                ..v1::VitalsRequest::default()
            };
            async move {
                let mut samples = query_stats(&mut client, request).await.ok()?.stats.samples;
                samples.truncate(usize::try_from(series.slots()).unwrap_or(0));
                Some((name.clone(), samples))
            }
        });
        let responses = futures::future::join_all(requests).await;
        responses.into_iter().flatten().collect()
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
                && peer.is_plain == router.peers().is_plain(&peer.addr)
        });
        for member in others() {
            if self.members.contains_key(&member.name) {
                continue;
            }
            let is_plain = router.peers().is_plain(&member.addr);
            let Some(client) = client(router, &member.addr, Some(&member.name), is_plain) else {
                continue;
            };
            let peer =
                Peer { addr: member.addr.clone(), client, is_plain, next: Instant::now(), has_sent_cache: false };
            self.members.insert(member.name.clone(), peer);
        }
    }
}
