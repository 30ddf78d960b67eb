//! Models discovery for nodes without configured peers: when each node starts, and which peers its gatewayd finds.

use crate::cluster::Cluster;
use mareedb_history::Random;
use std::collections::BTreeMap;

const MS: u64 = 1_000_000;
/// How long a vanished node stays in the discovery results, which is the lifetime of its announcement.
const TTL_NS: u64 = 120_000 * MS;
/// The delay before a gatewayd reports its first peer list, as in the real gatewayd.
const INITIAL_DELAY_NS: u64 = 2_000 * MS;

/// Picks the start time of each node, in nanoseconds. Returns `None` if the run uses configured peers instead of
/// discovery.
pub fn start_times(seed: u64, nodes: usize) -> Option<Vec<u64>> {
    // Stream 196 was chosen because it does not affect the recorded seeds of the planted faults.
    let mut rng = Random::of(seed, 196);
    let discovers = rng.chance(150);
    discovers.then(|| (0..nodes).map(|_| rng.below(7_000 * MS)).collect())
}

/// The peers that a gatewayd has discovered.
#[derive(Default)]
pub struct Discovered {
    started_ns: Option<u64>,
    /// The expiry time of each discovered address.
    until: BTreeMap<String, u64>,
    sent: Option<Vec<String>>,
}

impl Discovered {
    /// Updates the discovered peers. Returns their addresses if consensusd does not have the current list yet.
    pub fn listen(&mut self, cluster: &Cluster, number: usize) -> Option<Vec<String>> {
        let now = cluster.world.now_ns();
        let started = *self.started_ns.get_or_insert(now);
        let known = cluster.known_addrs();
        for (other, node) in cluster.nodes.iter().enumerate() {
            let is_reachable = node.is_up() && cluster.network.borrow().passes_both(number, other);
            // A clone of a member is not started on the same network. See docs/discovery.md.
            if other != number && is_reachable && known.contains(&node.addr()) {
                self.until.insert(node.addr(), now + TTL_NS);
            }
        }
        self.until.retain(|_, until| *until > now);
        let addrs: Vec<String> = self.until.keys().cloned().collect();
        if now - started < INITIAL_DELAY_NS || self.sent.as_ref() == Some(&addrs) {
            return None;
        }
        self.sent = Some(addrs.clone());
        Some(addrs)
    }

    /// Causes the list to be sent again, after consensusd has restarted.
    pub fn forget_sent(&mut self) {
        self.sent = None;
    }
}
