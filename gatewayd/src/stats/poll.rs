//! Polls the other members for their statistics, using gRPC on the existing peer port.

use super::Vitals;
use crate::router::Router;
use crate::service::stats_client::{Client, Silence, ask, client};
use mareedb_api::v1;
use mareedb_ipc::Series;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Polling interval while the console is not in use.
const INTERVAL: Duration = Duration::from_secs(10);
/// Polling interval for a member whose older release does not implement the RPC.
const INTERVAL_UNKNOWN: Duration = Duration::from_secs(60);

/// The connections to the other members and their polling schedule.
#[derive(Default)]
pub(super) struct Asker {
    members: BTreeMap<String, Asked>,
}

struct Asked {
    addr: String,
    client: Client,
    is_plain: bool,
    next: Instant,
    /// Whether the member has sent its cached samples of other nodes.
    has_told_others: bool,
}

impl Asker {
    /// Polls the members that are due. With `is_watching`, members are polled without waiting for `INTERVAL`.
    pub(super) async fn turn(&mut self, router: &Router, vitals: &Vitals, is_watching: bool) {
        self.follow(router);
        let me = router.view().map(|view| view.me.name.clone());
        let now = Instant::now();
        let due = self.members.iter_mut().filter(|(_, asked)| {
            // Poll early while the console is in use, unless the member is backed off beyond the normal interval.
            is_watching && asked.next <= now + INTERVAL || asked.next <= now
        });
        let questions = due.map(|(name, asked)| {
            asked.next = now + INTERVAL;
            let (since_unix_ms, slow_since_unix_ms) = vitals.newest_of(name);
            let request = v1::VitalsRequest {
                from: me.clone().unwrap_or_default(),
                since_unix_ms,
                step_s: 10,
                others: !asked.has_told_others && !router.is_bft(),
                anonymous: false,
                slow_since_unix_ms,
            };
            async move {
                let answer = ask(&mut asked.client, request).await;
                (name, &mut asked.next, &mut asked.has_told_others, answer)
            }
        });
        for (name, next, has_told_others, answer) in futures::future::join_all(questions).await {
            match answer {
                Ok(told) => {
                    *has_told_others = true;
                    vitals.hear(name, told);
                }
                Err(Silence::Unknown) => *next = now + INTERVAL_UNKNOWN,
                Err(Silence::NoAnswer | Silence::Denied) => {}
            }
        }
    }

    /// Fetches a series from all members, for windows that this node does not retain for its peers.
    pub(super) async fn series(&self, series: Series, since_unix_ms: u64) -> BTreeMap<String, Vec<v1::Sample>> {
        let step_s = u32::try_from(series.step_ms() / 1_000).unwrap_or(0);
        let questions = self.members.iter().map(|(name, asked)| {
            let mut client = asked.client.clone();
            let request = v1::VitalsRequest {
                since_unix_ms,
                step_s,
                // Request no slow-request parts.
                slow_since_unix_ms: u64::MAX,
                ..v1::VitalsRequest::default()
            };
            async move {
                let mut samples = ask(&mut client, request).await.ok()?.vitals.samples;
                samples.truncate(usize::try_from(series.slots()).unwrap_or(0));
                Some((name.clone(), samples))
            }
        });
        let answers = futures::future::join_all(questions).await;
        answers.into_iter().flatten().collect()
    }

    /// Updates the connections so that there is exactly one for each other member.
    fn follow(&mut self, router: &Router) {
        let Some(view) = router.view() else { return };
        let others = || {
            let members = view.members.iter();
            members.filter(|member| Some(member.id) != view.me.id && !member.addr.is_empty())
        };
        self.members.retain(|name, asked| {
            others().any(|member| member.name == *name && member.addr == asked.addr)
                && asked.is_plain == router.peers().is_plain(&asked.addr)
        });
        for member in others() {
            if self.members.contains_key(&member.name) {
                continue;
            }
            let is_plain = router.peers().is_plain(&member.addr);
            let Some(client) = client(router, &member.addr, Some(&member.name), is_plain) else {
                continue;
            };
            let asked =
                Asked { addr: member.addr.clone(), client, is_plain, next: Instant::now(), has_told_others: false };
            self.members.insert(member.name.clone(), asked);
        }
    }
}
