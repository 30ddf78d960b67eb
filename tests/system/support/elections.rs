//! Decides whether a slow restart or a stalled disk explains the elections after a daemon was killed.

use super::poll_until;
use mareedb_api::rest::{Decimal, Election, Elections};
use mareedb_testbed::cluster::{Cluster, Node};
use mareedb_testbed::failover::Round;
use std::time::SystemTime;

/// The default of `election_timeout_min_ms`. A shorter absence must not cost a node its leadership.
const ELECTION_TIMEOUT_MS: u64 = 500;
/// The supervisor logs this once all daemons are up again, whichever node leads.
const SERVING: &str = "the node is serving again";
/// A node logs this if its disk is stalled, or if it makes no progress for another reason.
const STALLED: &str = "; giving up leadership";

/// What the nodes have recorded since a daemon was killed.
#[derive(Debug)]
pub struct Evidence {
    /// The node whose daemon was killed.
    node: String,
    /// The time from the kill until that node served again.
    away_ms: u64,
    /// Whether a node has reported a stalled disk. A node whose storaged was killed does not count.
    has_stalled_disk: bool,
    elections: Vec<Election>,
}

/// Returns how long after `unix_ms` the node first logged `message`.
fn logged_after_ms(node: &Node, message: &str, unix_ms: u64) -> Option<u64> {
    let log = std::fs::read(&node.log).expect("the log should be readable");
    let log = String::from_utf8_lossy(&log);
    let time = |line: &str| line.split(' ').find_map(|word| mareedb_api::time::parse(word).ok());
    log.lines().filter(|line| line.contains(message)).find_map(|line| time(line)?.checked_sub(unix_ms))
}

impl Evidence {
    /// Collects the evidence for a round, which must be the latest.
    pub async fn collect(cluster: &Cluster, round: &Round) -> Evidence {
        let killed = round.failed_at.duration_since(SystemTime::UNIX_EPOCH).expect("the clock should be set");
        let killed_ms = u64::try_from(killed.as_millis()).expect("the time should fit");
        let node = cluster.nodes.iter().find(|node| node.name == round.node).expect("the node should exist");
        // The time of the kill is taken just after the signal, so a preempted test may miss a quick restart.
        let away_ms = logged_after_ms(node, SERVING, killed_ms).unwrap_or(0);
        let mut disks = cluster.nodes.iter().filter(|it| it.name != round.node || round.daemon != "storaged");
        let has_stalled_disk = disks.any(|it| logged_after_ms(it, STALLED, killed_ms).is_some());
        let list = poll_until(async || node.get_json("/v1/cluster/elections").await).await;
        let list: Elections = serde_json::from_value(list).expect("the elections should be valid");
        let elections = list.items.into_iter().filter(|it| it.at_unix_ms >= killed_ms).collect();
        Evidence { node: round.node.clone(), away_ms, has_stalled_disk, elections }
    }

    /// Returns whether the node was away long enough for the election that replaced or re-elected it, or a leader gave
    /// way because of a stalled disk. Either can lead to further transfers, which restore the balance.
    pub fn explains_elections(&self) -> bool {
        let lost = [format!("nothing was heard of {}", self.node), format!("{} handed over", self.node)];
        let is_transfer = |it: &Election| it.reason.ends_with("handed over");
        let follows_absence = |it: &Election| lost.contains(&it.reason) || (it.leader == self.node && !is_transfer(it));
        (self.away_ms >= ELECTION_TIMEOUT_MS && self.elections.iter().any(follows_absence))
            || (self.has_stalled_disk && self.elections.iter().any(is_transfer))
    }
}

#[test]
fn only_a_long_absence_or_a_stalled_disk_explains_an_election() {
    let explains = |away_ms, has_stalled_disk, reason: &str| {
        let (group, term) = (Decimal(1), Decimal(2));
        let elections = vec![Election { at_unix_ms: 0, group, term, leader: "node2".into(), reason: reason.into() }];
        Evidence { node: "node1".into(), away_ms, has_stalled_disk, elections }.explains_elections()
    };
    assert!(explains(1_600, false, "nothing was heard of node1"));
    assert!(explains(60, true, "node3 handed over"));
    assert!(!explains(60, false, "nothing was heard of node1"));
    assert!(!explains(60, false, "node1 handed over"));
    assert!(!explains(1_600, true, "nothing was heard of node3"));
    assert!(!explains(1_600, true, "node1 refused connections"));
}
