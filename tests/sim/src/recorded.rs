//! Reads and updates `planted-seeds.txt`. Each line holds the name of a planted fault and a seed that detects it.

use mareedb_planted::Fault;
use std::collections::BTreeMap;
use std::fs;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/planted-seeds.txt");

fn read() -> Result<BTreeMap<String, u64>, String> {
    let text = fs::read_to_string(PATH).map_err(|error| format!("{PATH}: {error}"))?;
    let parse = |line: &str| {
        let (name, seed) = line.split_once(' ')?;
        Some((name.to_owned(), seed.parse().ok()?))
    };
    text.lines().map(|line| parse(line).ok_or_else(|| format!("{PATH}: '{line}' is not a name and a seed"))).collect()
}

/// Returns the recorded seed of a fault, if it has one.
pub fn seed_of(fault: Fault) -> Result<Option<u64>, String> {
    Ok(read()?.remove(&format!("{fault:?}")))
}

/// Replaces the recorded seed of a fault.
pub fn record(fault: Fault, seed: u64) -> Result<(), String> {
    let mut seeds = read()?;
    seeds.insert(format!("{fault:?}"), seed);
    let text: String = seeds.iter().map(|(name, seed)| format!("{name} {seed}\n")).collect();
    fs::write(PATH, text).map_err(|error| format!("{PATH}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_planted_fault_has_a_recorded_seed() {
        for fault in crate::planted::simulated_faults() {
            let has_seed = seed_of(fault).unwrap().is_some();
            assert!(has_seed, "{fault:?} has no seed. Find one: ./test --sim --planted {fault:?} --record");
        }
    }
}
