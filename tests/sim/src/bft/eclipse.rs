//! BFT-15: an eclipse fault delays the messages from honest nodes to a victim, but not those from Byzantine nodes.
//! Meanwhile, one client writes through another node and one reads from the victim.

use crate::client::{self, Clients};
use crate::cluster::Cluster;
use std::rc::Rc;

const DELAY_NS: u64 = 400_000_000;

/// Injects the fault. Returns `false` if the victim is itself Byzantine.
pub fn inject(cluster: &Rc<Cluster>, clients: &Rc<Clients>, victim: usize, seed: u64) -> bool {
    let honest = (0..cluster.plan.nodes).filter(|node| *node != victim && cluster.plan.misbehaviour(*node).is_none());
    let honest: Vec<usize> = honest.collect();
    if cluster.plan.misbehaviour(victim).is_some() {
        return false;
    }
    let world = &cluster.world;
    world.spawn(None, client::write_twice(cluster.clone(), clients.clone(), seed, honest[0]));
    world.spawn(None, client::read_at(cluster.clone(), clients.clone(), seed, victim, DELAY_NS));
    let cluster = cluster.clone();
    let slow = move |ns| honest.iter().for_each(|node| cluster.network.borrow_mut().slow(*node, victim, ns));
    slow(DELAY_NS);
    world.after(DELAY_NS, move || slow(0));
    true
}
