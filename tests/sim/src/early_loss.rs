//! Nodes that are lost while the cluster forms. The others have to serve without them (FORM-3).

use crate::cluster::Cluster;
use mareedb_history::Random;
use std::rc::Rc;

const MS: u64 = 1_000_000;

/// The nodes that are lost, when, and how.
#[derive(Clone, Debug)]
pub struct EarlyLoss {
    /// The lost nodes: a minority.
    pub nodes: Vec<usize>,
    /// In nanoseconds after the start of all nodes.
    pub at_ns: u64,
    /// Whether they are cut off. Otherwise they are killed.
    pub cut: bool,
}

impl EarlyLoss {
    /// Draws the loss of a seed; `None`: no node is lost.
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

    /// Kills the nodes, or cuts them off.
    pub fn strike(&self, cluster: &Rc<Cluster>) {
        let (nodes, cut) = (&self.nodes, self.cut);
        cluster.world.note(|| format!("lost while the cluster forms: {nodes:?}, cut off: {cut}"));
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

    /// Brings the nodes back.
    pub fn heal(&self, cluster: &Rc<Cluster>) {
        let held = cluster.network.borrow_mut().heal_all();
        cluster.send_held(held);
        for node in &self.nodes {
            cluster.power_on(*node);
        }
    }
}
