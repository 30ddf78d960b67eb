//! The faults of a round and their times, which depend on nothing but the seed.
//!
//! The state in which a fault finds the cluster, for example who leads, cannot be repeated.

use crate::fault::{Fault, Scope};
use mareedb_history::Random;
use serde::{Serialize, Serializer};

/// Time of the first fault, when clients have started.
const FIRST_MS: u64 = 300;

/// The node that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Place {
    /// The leader at that time.
    Leader,
    /// The follower with this number, counted from the leader.
    Follower(usize),
    /// The node with this index.
    Node(usize),
}

/// A planned fault.
#[derive(Clone, Debug, Serialize)]
pub struct Injection {
    /// When it begins, in ms after the start of the load.
    pub at_ms: u64,
    /// How long it lasts, in ms.
    pub for_ms: u64,
    /// Its entry in the table.
    #[serde(serialize_with = "name")]
    pub fault: &'static Fault,
    /// The node that it hits.
    pub place: Place,
    /// Seed of the fault's own random choices.
    pub salt: u64,
}

fn name<S: Serializer>(fault: &&'static Fault, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(fault.name)
}

/// How faults follow each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Manner {
    /// One after the other, with time to recover in between.
    Alone,
    /// Two at a time.
    Pairs,
    /// At random times, whether they overlap or not.
    Storm,
}

/// All faults of a round.
#[derive(Clone, Debug, Serialize)]
pub struct Schedule {
    /// The seed that it follows from.
    pub seed: u64,
    /// How faults follow each other.
    pub manner: Manner,
    /// When clients stop, in ms.
    pub load_ms: u64,
    /// The faults, in order of time.
    pub injections: Vec<Injection>,
}

impl Schedule {
    /// The schedule of a seed.
    pub fn new(seed: u64, nodes: usize, load_ms: u64, faults: &[&'static Fault]) -> Schedule {
        let mut random = Random::new(seed).fork("schedule", 0);
        let manner = *random.pick(&[Manner::Alone, Manner::Alone, Manner::Pairs, Manner::Storm, Manner::Storm]);
        let mut injections = Vec::new();
        let mut at_ms = FIRST_MS;
        while !faults.is_empty() {
            let first = draw_fault(&mut random, faults, nodes, at_ms);
            if first.at_ms + first.for_ms + 200 > load_ms {
                // The first fault that does not fit any more ends the schedule.
                break;
            }
            let ends_ms = first.at_ms + first.for_ms;
            let pause_ms = match (manner, first.fault.scope) {
                (Manner::Storm, _) => random.between((20, 600)),
                (_, Scope::Daemon) => random.between((550, 800)),
                (_, Scope::Node) => random.between((900, 2000)),
                (_, Scope::Cluster) => random.between((1500, 2500)),
            };
            if manner == Manner::Pairs {
                let meets_ms = at_ms + random.below(first.for_ms.max(60));
                let second = draw_fault(&mut random, faults, nodes, meets_ms);
                if second.at_ms + second.for_ms + 200 <= load_ms {
                    injections.push(second);
                }
            }
            at_ms = match manner {
                Manner::Storm => at_ms + pause_ms,
                Manner::Alone | Manner::Pairs => {
                    let second = injections.last().map_or(0, |last| last.at_ms + last.for_ms);
                    ends_ms.max(second) + pause_ms
                }
            };
            injections.push(first);
        }
        injections.sort_by_key(|injection| injection.at_ms);
        Schedule { seed, manner, load_ms, injections }
    }
}

fn draw_fault(random: &mut Random, faults: &[&'static Fault], nodes: usize, at_ms: u64) -> Injection {
    let total: u64 = faults.iter().map(|fault| fault.weight).sum();
    let mut left = random.below(total);
    let fault = faults
        .iter()
        .find(|fault| {
            let here = left < fault.weight;
            left = left.saturating_sub(fault.weight);
            here
        })
        .expect("below the sum of all weights");
    let others = nodes.saturating_sub(1).max(1) as u64;
    let number = |bound: u64, random: &mut Random| usize::try_from(random.below(bound)).expect("few nodes");
    let place = match random.below(5) {
        0 | 1 => Place::Leader,
        2 | 3 => Place::Follower(number(others, random)),
        _ => Place::Node(number(nodes as u64, random)),
    };
    // Mostly short ones: they find as much, and leave time for more.
    let (low, high) = fault.duration_ms;
    let high = if random.percent(60) { low + (high - low) / 4 } else { high };
    Injection { at_ms, for_ms: random.between((low, high)), fault, place, salt: random.draw() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::parse_list;

    fn text(seed: u64, list: &str) -> String {
        let schedule = Schedule::new(seed, 3, 10_000, &parse_list(list).unwrap());
        serde_json::to_string(&schedule).unwrap()
    }

    #[test]
    fn the_schedule_depends_on_the_seed_alone() {
        assert_eq!(text(1, "all"), text(1, "all"));
        assert_ne!(text(1, "all"), text(2, "all"));
    }

    #[test]
    fn every_fault_is_over_before_clients_stop_and_every_kind_is_drawn() {
        let mut drawn = std::collections::BTreeSet::new();
        for seed in 0..400 {
            let schedule = Schedule::new(seed, 5, 10_000, &parse_list("all").unwrap());
            assert!(!schedule.injections.is_empty(), "seed {seed}");
            for injection in &schedule.injections {
                drawn.insert(injection.fault.name);
                assert!(injection.at_ms + injection.for_ms < schedule.load_ms);
            }
            assert!(schedule.injections.is_sorted_by_key(|injection| injection.at_ms));
        }
        assert_eq!(drawn.len(), crate::fault::FAULTS.len());
    }

    #[test]
    fn alone_means_that_one_is_over_before_the_next_begins() {
        let alone = (0..50)
            .map(|seed| Schedule::new(seed, 3, 10_000, &parse_list("all").unwrap()))
            .find(|schedule| schedule.manner == Manner::Alone)
            .unwrap();
        for pair in alone.injections.windows(2) {
            assert!(pair[0].at_ms + pair[0].for_ms + 500 < pair[1].at_ms);
        }
    }

    #[test]
    fn without_faults_there_is_only_load() {
        let schedule = Schedule::new(3, 3, 10_000, &[]);
        assert_eq!(schedule.injections.len(), 0);
    }
}
