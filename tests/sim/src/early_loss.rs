//! Injects the loss of nodes during cluster formation. The remaining nodes must serve requests without them (FORM-3).

use crate::cluster::Cluster;
use mareedb_history::Random;
use std::rc::Rc;

const MS: u64 = 1_000_000;

/// Describes which nodes are lost, and when and how.
#[derive(Clone, Debug)]
pub struct EarlyLoss {
    /// The lost nodes, which are always a minority.
    pub nodes: Vec<usize>,
    /// The time of the loss, in nanoseconds after all nodes have started.
    pub at_ns: u64,
    /// Whether the nodes are isolated instead of killed.
    pub cut: bool,
}

impl EarlyLoss {
    /// Generates the loss for a seed, or returns `None` if no node is lost.
    pub fn of(seed: u64, nodes: usize) -> Option<EarlyLoss> {
        let mut rng = Random::of(seed, 11);
        if rng.chance(600) {
            return None;
        }
        let first = rng.index(nodes);
        let count = rng.index(nodes.div_ceil(2) - 1) + 1;
        Some(EarlyLoss {
            nodes: (first..first + count).map(|node| node % nodes).collect(),
            at_ns: rng.below(1_000 * MS),
            cut: rng.chance(300),
        })
    }

    /// Kills or isolates the nodes.
    pub fn inject(&self, cluster: &Rc<Cluster>) {
        let (nodes, cut) = (&self.nodes, self.cut);
        cluster.world.note(|| format!("nodes lost during cluster formation: {nodes:?}, isolated: {cut}"));
        if !cut {
            for node in nodes {
                cluster.kill_node(*node, false);
            }
            return;
        }
        let all = 0..cluster.nodes.len();
        let directions = all.clone().flat_map(|from| all.clone().map(move |to| (from, to)));
        let directions = directions.filter(|(from, to)| nodes.contains(from) || nodes.contains(to));
        cluster.cut(directions.collect());
    }

    /// Reconnects or restarts the nodes.
    pub fn heal(&self, cluster: &Rc<Cluster>) {
        let held = cluster.network.borrow_mut().heal_all();
        cluster.send_held(held);
        for node in &self.nodes {
            cluster.power_on(*node);
        }
    }
}
