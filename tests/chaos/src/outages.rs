//! Finds the times at which a group accepted no write through any node, and checks that no node called the cluster
//! healthy meanwhile (HEALTH-1).
//!
//! The clients' acknowledgements cannot show the outage of one partition among many. Probes therefore keep deleting a
//! few keys that do not exist, which takes the whole write path but changes nothing.

use crate::checks::Finding;
use crate::cluster::TestCluster;
use crate::gaps::AckLog;
use crate::schedule::Schedule;
use crate::workload::Workload;
use bytes::Bytes;
use futures::future::{join_all, select_all};
use http::Method;
use mareedb_history::Random;
use mareedb_testbed::http::{Client, percent_encode};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{sleep, timeout, timeout_at};

/// The number of probed keys in a cluster with partitions.
const KEYS: usize = 4;
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The time after which a probe is sent through all nodes.
const FIRST_ATTEMPT: Duration = Duration::from_millis(500);
/// The timeout of a probe. A group that is merely slow must not seem to be down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The limit of HEALTH-1.
const NOTICE_MS: u64 = 5_000;
/// The time that a probe may take to succeed after its group has recovered.
const RECOVERY_MS: u64 = 2_000;

/// A time in which no node could write a key, in ms since the start of the load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The probed key.
    pub key: String,
    /// When the write was sent through all nodes.
    pub from_ms: u64,
    /// When it was first acknowledged, or else when the load ended.
    pub to_ms: u64,
}

/// A status with the verdict `healthy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthyStatus {
    /// The index of the node.
    pub node: usize,
    /// When the status was requested, in ms since the start of the load.
    pub requested_ms: u64,
    /// When it arrived.
    pub received_ms: u64,
}

/// Probes some groups until the load ends, and returns their outages.
pub(crate) async fn watch(
    cluster: &TestCluster,
    workload: &Workload,
    acks: &AckLog,
    mut random: Random,
) -> Vec<Outage> {
    let keys: BTreeSet<String> = match cluster.has_partitions && !cluster.uses_etcd {
        true => (0..KEYS).map(|_| workload.pick_boundary(&mut random) + "~probe").collect(),
        false => ["probe".to_owned()].into(),
    };
    join_all(keys.iter().map(|key| watch_key(cluster, acks, key))).await.concat()
}

async fn watch_key(cluster: &TestCluster, acks: &AckLog, key: &str) -> Vec<Outage> {
    let targets = cluster.targets().into_iter().take(cluster.honest());
    let mut clients = Vec::from_iter(targets.map(|it| Client::new(if cluster.uses_etcd { it.etcd } else { it.rest })));
    let (end, mut outages, mut at) = (*cluster.load_ends_at.lock(), Vec::new(), 0);
    while std::time::Instant::now() < end {
        if timeout(FIRST_ATTEMPT, delete(cluster, &mut clients[at], key)).await.is_err() {
            let from_ms = acks.now_ms();
            let attempts = clients.iter_mut().map(|client| Box::pin(delete(cluster, client, key)));
            if let Ok(((), fastest, _)) = timeout_at(end.into(), select_all(attempts)).await {
                at = fastest;
            }
            outages.push(Outage { key: key.to_owned(), from_ms, to_ms: acks.now_ms() });
        }
        sleep(PROBE_INTERVAL).await;
    }
    outages
}

/// Deletes a key through one node, and retries until its group has responded.
async fn delete(cluster: &TestCluster, client: &mut Client, key: &str) {
    let (method, path, body) = match cluster.uses_etcd {
        // This is `probe` in base64.
        true => (Method::POST, "/v3/kv/deleterange".to_owned(), r#"{"key": "cHJvYmU="}"#),
        false => {
            (Method::DELETE, format!("/v1/kv/{}?timeout_ms={}", percent_encode(key), PROBE_TIMEOUT.as_millis()), "")
        }
    };
    loop {
        let response = client.request(method.clone(), &path, &[], Bytes::from(body), PROBE_TIMEOUT).await;
        match response.map(|response| (response.status.as_u16(), response.body)) {
            // A rejection for lack of disk space is no outage.
            Ok((200 | 507, _)) => return,
            Ok((status @ 400..=415, body)) if status != 408 => {
                let body = String::from_utf8_lossy(&body);
                return cluster.report_violation("ANSWER", format!("a probe was rejected with {status}: {body}"));
            }
            _ => sleep(RETRY_DELAY).await,
        }
    }
}

/// HEALTH-1: returns a finding if a node reported a healthy cluster five seconds into an outage. A further fault starts
/// that time again, because the group may have recovered from the earlier ones just before it.
pub(crate) fn check_statuses(outages: &[Outage], healthy: &[HealthyStatus], schedule: &Schedule) -> Option<Finding> {
    outages.iter().find_map(|Outage { key, from_ms, to_ms }| {
        let status = healthy.iter().find(|status| {
            let faults = schedule.injections.iter().map(|it| it.at_ms).filter(|at_ms| *at_ms <= status.received_ms);
            status.requested_ms >= faults.fold(*from_ms, u64::max) + NOTICE_MS
                && status.received_ms + RECOVERY_MS <= *to_ms
        })?;
        let (node, at_ms) = (status.node + 1, status.requested_ms);
        let outage = format!("no node could write {key} from {from_ms} to {to_ms} ms");
        Some(Finding::new("HEALTH-1", format!("node{node} reported a healthy cluster at {at_ms} ms, but {outage}")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::parse_list;

    #[test]
    fn health_1_only_a_status_from_well_within_an_outage_is_a_violation() {
        let mut schedule = Schedule::new(1, 3, 10_000, &parse_list("kill").unwrap());
        schedule.injections.truncate(1);
        let outages = [Outage { key: "k".into(), from_ms: 1_000, to_ms: 10_000 }];
        for (fault_ms, requested_ms, is_violation) in [
            (500, 5_999, false),
            (500, 6_000, true),
            (500, 7_900, true),
            (500, 7_901, false),
            (3_000, 7_900, false),
            (9_000, 7_900, true),
        ] {
            schedule.injections[0].at_ms = fault_ms;
            let healthy = [HealthyStatus { node: 0, requested_ms, received_ms: requested_ms + 100 }];
            let found = check_statuses(&outages, &healthy, &schedule);
            assert_eq!(found.is_some(), is_violation, "{fault_ms} {requested_ms}");
        }
    }
}
