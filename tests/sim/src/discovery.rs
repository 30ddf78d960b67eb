//! Nodes that have nobody in their files and discover each other: when each is started, and whom a gatewayd finds.

use crate::cluster::Cluster;
use mareedb_history::Random;
use std::collections::BTreeMap;

const MS: u64 = 1_000_000;
/// A node that has vanished stays found for so long, as its announcement does.
const LASTS_NS: u64 = 120_000 * MS;
/// The first list of a gatewayd comes after this time, as in the real one.
const FIRST_NS: u64 = 2_000 * MS;

/// Draws when the nodes are started, in nanoseconds; `None`: they have each other in their files.
pub fn joining(seed: u64, nodes: usize) -> Option<Vec<u64>> {
    // Of all numbers one that leaves the seeds as they were that find planted faults.
    let mut rng = Random::of(seed, 196);
    let discovers = rng.chance(150);
    discovers.then(|| (0..nodes).map(|_| rng.below(7_000 * MS)).collect())
}

/// What a gatewayd has found.
#[derive(Default)]
pub struct Found {
    began_ns: Option<u64>,
    /// Addresses, and until when.
    until: BTreeMap<String, u64>,
    sent: Option<Vec<String>>,
}

impl Found {
    /// Listens who is there. Returns the addresses, if consensusd does not have them yet.
    pub fn listen(&mut self, cluster: &Cluster, number: usize) -> Option<Vec<String>> {
        let now = cluster.world.now_ns();
        let began = *self.began_ns.get_or_insert(now);
        let known = cluster.known_addrs();
        for (other, node) in cluster.nodes.iter().enumerate() {
            let is_heard = node.is_up() && cluster.network.borrow().passes_both(number, other);
            // A copy of a member is not started on the same network: see docs/discovery.md.
            if other != number && is_heard && known.contains(&node.addr()) {
                self.until.insert(node.addr(), now + LASTS_NS);
            }
        }
        self.until.retain(|_, until| *until > now);
        let addrs: Vec<String> = self.until.keys().cloned().collect();
        if now - began < FIRST_NS || self.sent.as_ref() == Some(&addrs) {
            return None;
        }
        self.sent = Some(addrs.clone());
        Some(addrs)
    }

    /// consensusd has restarted, and knows nothing.
    pub fn forget_sent(&mut self) {
        self.sent = None;
    }
}
