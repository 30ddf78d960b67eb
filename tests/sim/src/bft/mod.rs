//! Simulation of BFT mode: seven validators, up to two of which are faulty, in addition to the usual faults.

mod checks;
mod eclipse;
mod old_disk;
mod operator;

pub use checks::BftChecks;
pub use eclipse::inject as eclipse;
pub use old_disk::inject as put_disk_back;
pub use operator::run as operate;

use crate::plan::{Kind, Plan};
use mareedb_consensusd::bft::byzantine::Misbehaviour;
use mareedb_history::Random;

/// Number of validators in a new cluster.
const NODES: usize = 7;

/// The nodes that may fail arbitrarily. Only these nodes misbehave, lose their disks, or have wrong clocks.
#[derive(Clone, Debug)]
pub struct Faulty(Vec<(usize, Option<Misbehaviour>)>);

impl Faulty {
    /// Returns a node's Byzantine behaviour, if it has one.
    pub fn misbehaviour(&self, node: usize) -> Option<Misbehaviour> {
        self.0.iter().find(|(number, _)| *number == node)?.1
    }

    /// Returns whether any node has this Byzantine behaviour.
    pub fn has_misbehaviour(&self, misbehaviour: Misbehaviour) -> bool {
        self.0.iter().any(|(_, own)| *own == Some(misbehaviour))
    }

    /// Picks a faulty node at random.
    pub fn any(&self, rng: &mut Random) -> usize {
        rng.pick(&self.0).0
    }
}

/// Generates the BFT plan for a seed. These runs are short, because seven nodes have seven times as many links as
/// three.
pub fn plan(seed: u64) -> Plan {
    let mut rng = Random::of(seed, 20);
    let raft = Plan::of(seed);
    let first = rng.index(NODES);
    let second = (first + 1 + rng.index(NODES - 1)) % NODES;
    let one = *rng.pick(&Misbehaviour::ALL);
    let other = if rng.chance(600) { one } else { *rng.pick(&Misbehaviour::ALL) };
    let mut faulty = vec![(first, Some(one)), (second, rng.chance(850).then_some(other))];
    let mut kinds = raft.kinds.clone();
    let needs_leader = [Kind::LateResponses, Kind::AfterElection, Kind::Transfer];
    kinds.retain(|kind| !needs_leader.contains(kind));
    if kinds.is_empty() {
        kinds = vec![Kind::Node, Kind::Slow, Kind::Partition];
    }
    if faulty.iter().all(|(_, misbehaviour)| *misbehaviour == Some(Misbehaviour::Behind)) {
        kinds.resize(2 * kinds.len(), Kind::Eclipse);
    }
    // Use `OldDisk` without other faults, so that the other nodes remember the votes that the restored node forgets.
    if rng.chance(50) {
        (kinds, faulty) = (vec![Kind::OldDisk], vec![(first, None)]);
    }
    let has_old_disk = kinds == [Kind::OldDisk];
    let spares = usize::from(!has_old_disk && rng.chance(100));
    let honest = (0..NODES).find(|node| ![first, second].contains(node));
    Plan {
        nodes: NODES,
        spares,
        honest: honest.filter(|_| !raft.fault_free && !has_old_disk && spares == 0 && rng.chance(60)),
        faulty_s: rng.within(3..10),
        gap_ms: *rng.pick(&[200, 500, 1_500]),
        kinds,
        think_ms: *rng.pick(&[60, 200, 500]),
        value_bytes: *rng.pick(&[0, 100, 2_000]),
        byte_ns: 0,
        migration: None,
        drift_ppm: (0..NODES).map(|_| rng.below(401).cast_signed() - 200).collect(),
        // A ring must be large enough for a block.
        ring_bytes: 256 << 10,
        seal_interval_ms: *rng.pick(&[0, 3_000, 86_400_000]),
        loss: None,
        joins_ns: None,
        bft: Some(Faulty(faulty)),
        ..raft
    }
}
