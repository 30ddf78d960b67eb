//! Derives a round's faults and their times deterministically from the seed.
//!
//! The cluster's state when a fault occurs, such as which node is the leader, is not reproducible.

use crate::fault::{Fault, LONG_MS, Scope};
use mareedb_history::Random;
use serde::{Serialize, Serializer};

/// Time of the first fault, which allows the clients to start first.
const FIRST_MS: u64 = 300;
/// A storm starts faults for this long in each [`STORM_PERIOD_MS`]. It soon leaves no quorum, so without the pauses its
/// later faults would hit a cluster that serves no load.
const STORM_MS: u64 = 8_000;
const STORM_PERIOD_MS: u64 = 20_000;
/// The share of long faults among those that can be long. A storm lengthens none, as they would fill its pauses.
const LONG_PERCENT: u64 = 33;
/// The additional pause after a long fault, in which its victims catch up.
const CATCH_UP_MS: u64 = 2_000;

/// Selects the target node of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeSelector {
    /// The leader at the time of injection.
    Leader,
    /// The follower with this number, counted from the leader.
    Follower(usize),
    /// The node with this index.
    Node(usize),
}

/// A planned fault.
#[derive(Clone, Debug, Serialize)]
pub struct Injection {
    /// The start time, in ms after the start of the load.
    pub at_ms: u64,
    /// The duration in ms.
    pub for_ms: u64,
    /// The entry in the fault table.
    #[serde(serialize_with = "name")]
    pub fault: &'static Fault,
    /// The target node.
    pub place: NodeSelector,
    /// Seed of the fault's own random choices.
    pub salt: u64,
}

impl Injection {
    /// Sometimes makes the fault a long one, if that fits into the load. Returns whether it did.
    fn lengthen(&mut self, load_ms: u64) -> bool {
        let mut random = Random::new(self.salt).fork("long", 0);
        let for_ms = random.between(LONG_MS);
        let is_long = self.fault.can_be_long() && random.percent(LONG_PERCENT) && self.at_ms + for_ms + 200 <= load_ms;
        if is_long {
            self.for_ms = for_ms;
        }
        is_long
    }
}

fn name<S: Serializer>(fault: &&'static Fault, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(fault.name)
}

/// The way in which a round's faults are spaced in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Pattern {
    /// One fault at a time, with time to recover in between.
    Alone,
    /// Two faults at a time.
    Pairs,
    /// Faults at random times, which may overlap.
    Storm,
}

/// All faults of a round.
#[derive(Clone, Debug, Serialize)]
pub struct Schedule {
    /// The seed from which the schedule was generated.
    pub seed: u64,
    /// The spacing of the faults.
    pub manner: Pattern,
    /// The time at which the clients stop, in ms.
    pub load_ms: u64,
    /// The faults in chronological order.
    pub injections: Vec<Injection>,
}

impl Schedule {
    /// Generates the schedule for a seed.
    pub fn new(seed: u64, nodes: usize, load_ms: u64, faults: &[&'static Fault]) -> Schedule {
        let mut random = Random::new(seed).fork("schedule", 0);
        let manner = *random.pick(&[Pattern::Alone, Pattern::Alone, Pattern::Pairs, Pattern::Storm, Pattern::Storm]);
        let mut injections = Vec::new();
        let mut at_ms = FIRST_MS;
        while !faults.is_empty() {
            let mut first = pick_fault(&mut random, faults, nodes, at_ms);
            let is_long = manner != Pattern::Storm && first.lengthen(load_ms);
            if first.at_ms + first.for_ms + 200 > load_ms {
                // The schedule ends at the first fault that no longer fits.
                break;
            }
            let ends_ms = first.at_ms + first.for_ms;
            let pause_ms = match (manner, first.fault.scope) {
                (Pattern::Storm, _) => random.between((20, 600)),
                (_, Scope::Daemon) => random.between((550, 800)),
                (_, Scope::Node) => random.between((900, 2000)),
                (_, Scope::Cluster) => random.between((1500, 2500)),
            };
            if manner == Pattern::Pairs {
                let overlap_ms = at_ms + random.below(first.for_ms.max(60));
                let second = pick_fault(&mut random, faults, nodes, overlap_ms);
                if second.at_ms + second.for_ms + 200 <= load_ms {
                    injections.push(second);
                }
            }
            at_ms = match manner {
                // A fault that is always long ends the storm. Further faults would excuse what it is meant to show.
                Pattern::Storm if first.for_ms >= LONG_MS.0 => (ends_ms + pause_ms).next_multiple_of(STORM_PERIOD_MS),
                Pattern::Storm if (at_ms + pause_ms) % STORM_PERIOD_MS < STORM_MS => at_ms + pause_ms,
                Pattern::Storm => (at_ms + pause_ms).next_multiple_of(STORM_PERIOD_MS),
                Pattern::Alone | Pattern::Pairs => {
                    let second = injections.last().map_or(0, |last| last.at_ms + last.for_ms);
                    ends_ms.max(second) + pause_ms + if is_long { CATCH_UP_MS } else { 0 }
                }
            };
            injections.push(first);
        }
        injections.sort_by_key(|injection| injection.at_ms);
        Schedule { seed, manner, load_ms, injections }
    }
}

fn pick_fault(random: &mut Random, faults: &[&'static Fault], nodes: usize, at_ms: u64) -> Injection {
    let total: u64 = faults.iter().map(|fault| fault.weight).sum();
    let mut left = random.below(total);
    let fault = faults
        .iter()
        .find(|fault| {
            let here = left < fault.weight;
            left = left.saturating_sub(fault.weight);
            here
        })
        .expect("the random number is below the total weight");
    let others = nodes.saturating_sub(1).max(1) as u64;
    let number =
        |bound: u64, random: &mut Random| usize::try_from(random.below(bound)).expect("a node index fits in usize");
    let place = match random.below(5) {
        0 | 1 => NodeSelector::Leader,
        2 | 3 => NodeSelector::Follower(number(others, random)),
        _ => NodeSelector::Node(number(nodes as u64, random)),
    };
    // Prefer short faults: they find as many bugs and leave time for more faults.
    let (low, high) = fault.duration_ms;
    let high = if random.percent(60) { low + (high - low) / 4 } else { high };
    Injection { at_ms, for_ms: random.between((low, high)), fault, place, salt: random.next_u64() }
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
    fn every_fault_ends_before_clients_stop_and_every_kind_is_scheduled() {
        let mut scheduled = std::collections::BTreeSet::new();
        for seed in 0..400 {
            let schedule = Schedule::new(seed, 5, 30_000, &parse_list("all").unwrap());
            assert!(!schedule.injections.is_empty(), "seed {seed}");
            for injection in &schedule.injections {
                scheduled.insert(injection.fault.name);
                assert!(injection.at_ms + injection.for_ms < schedule.load_ms);
            }
            assert!(schedule.injections.is_sorted_by_key(|injection| injection.at_ms));
        }
        assert_eq!(scheduled.len(), crate::fault::FAULTS.len());
    }

    /// A fault that always ends before a limit cannot show that the limit is exceeded.
    #[test]
    fn each_lasting_fault_sometimes_outlasts_the_limits_on_its_own() {
        let all = parse_list("all").unwrap();
        let schedules = (0..2_000).map(|seed| Schedule::new(seed, 3, 30_000, &all));
        let alone = schedules.filter(|schedule| schedule.manner == Pattern::Alone).flat_map(|it| it.injections);
        let long: Vec<&str> = alone.filter(|it| it.for_ms > 6_000).map(|it| it.fault.name).collect();
        // The supervisor ends the first three after a second. The others keep a node down as `node-kill` does, freeze it
        // as `node-freeze` does, or only delay the next step of the fault.
        let exempt =
            ["stop-", "loop-", "ring-", "all-kill", "node-stop", "io-fail", "data-", "form-", "member-", "partition-"];
        for fault in all.iter().filter(|fault| fault.duration_ms.1 > 0) {
            let is_exempt = exempt.iter().any(|prefix| fault.name.starts_with(prefix));
            assert_ne!(is_exempt, long.contains(&fault.name), "{}", fault.name);
        }
    }

    #[test]
    fn isolated_faults_do_not_overlap() {
        let alone = (0..50)
            .map(|seed| Schedule::new(seed, 3, 10_000, &parse_list("all").unwrap()))
            .find(|schedule| schedule.manner == Pattern::Alone)
            .unwrap();
        for pair in alone.injections.windows(2) {
            assert!(pair[0].at_ms + pair[0].for_ms + 500 < pair[1].at_ms);
        }
    }

    #[test]
    fn a_long_storm_pauses_and_returns() {
        let mut schedules = (0..50).map(|seed| Schedule::new(seed, 3, 60_000, &parse_list("kill").unwrap()));
        let storm = schedules.find(|schedule| schedule.manner == Pattern::Storm).unwrap();
        assert!(storm.injections.iter().all(|injection| injection.at_ms % STORM_PERIOD_MS < STORM_MS));
        assert!(storm.injections.iter().any(|injection| injection.at_ms > 2 * STORM_PERIOD_MS));
    }

    #[test]
    fn a_long_fault_ends_a_storm() {
        let schedule = Schedule::new(1, 3, 12_000, &parse_list("apply-freeze").unwrap());
        assert_eq!((schedule.manner, schedule.injections.len()), (Pattern::Storm, 1));
    }

    #[test]
    fn without_faults_there_is_only_load() {
        let schedule = Schedule::new(3, 3, 10_000, &[]);
        assert_eq!(schedule.injections.len(), 0);
    }
}
