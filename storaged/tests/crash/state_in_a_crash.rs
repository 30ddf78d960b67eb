//! DUR-2, SM-1, SM-2, SM-7: replaying the log restores the state from any crash image of the state machine's files.

use crate::node::{Node, Tally};
use crate::recorder::Skips;
use crate::seeds;
use std::panic::{AssertUnwindSafe, catch_unwind};

const SEEDS: u64 = 200;

/// Runs and crashes a node four times with one seed.
fn run(seed: u64, skips: Option<Skips>) -> Tally {
    let mut node = Node::new(seed, skips);
    for _ in 0..4 {
        node.run_and_crash();
    }
    node.tally
}

/// Extracts the message from a panic payload.
fn message(payload: &(dyn std::any::Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().cloned();
    text.or_else(|| payload.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default()
}

#[test]
fn the_log_brings_every_state_back() {
    let mut all = Tally::default();
    for seed in seeds(SEEDS) {
        let ran = catch_unwind(|| run(seed, None));
        match ran {
            Ok(tally) => {
                all.images += tally.images;
                all.lost += tally.lost;
                all.failed += tally.failed;
                all.installed += tally.installed;
                all.reported += tally.reported;
                all.harmless += tally.harmless;
            }
            Err(payload) => panic!(
                "seed {seed}: {}\nto reproduce: CRASH_SEED={seed} ./test log_replay_restores_every_state",
                message(&*payload)
            ),
        }
    }
    eprintln!("{all:?}");
    if seeds(SEEDS).count() as u64 >= SEEDS {
        assert!(all.lost > all.images / 3, "too few crashes lost unsynced data: {all:?}");
        assert!(all.installed > 20 && all.failed > 20 && all.reported > 20, "{all:?}");
    }
}

fn must_find(what: &str, skips: Skips) {
    for seed in 1..=SEEDS {
        let ran = catch_unwind(AssertUnwindSafe(|| run(seed, Some(skips))));
        if let Err(payload) = ran {
            let message = message(&*payload);
            eprintln!("skipped sync of {what} was detected by seed {seed}: {}", message.lines().next().unwrap_or(""));
            return;
        }
    }
    panic!("skipped sync of {what} was not detected");
}

#[test]
fn a_table_that_is_not_synced_is_found() {
    must_find("tables", |path| path.contains("/tables/"));
}

#[test]
fn a_file_of_values_that_is_not_synced_is_found() {
    must_find("value files", |path| path.contains("/values/"));
}

#[test]
fn a_directory_of_values_that_is_not_synced_is_found() {
    must_find("the values directory", |path| path.ends_with("/values"));
}

#[test]
fn a_directory_of_tables_that_is_not_synced_is_found() {
    must_find("the tables directory", |path| path.ends_with("/tables"));
}

#[test]
fn a_file_list_that_is_not_synced_is_found() {
    must_find("file lists", |path| path.rsplit('/').next().is_some_and(|name| name.starts_with('v')));
}

#[test]
fn a_current_that_is_not_synced_is_found() {
    must_find("current", |path| path.ends_with("/current") || path.contains("/.tmp"));
}

#[test]
fn a_tree_directory_that_is_not_synced_is_found() {
    must_find("tree directories", |path| path.rsplit('/').next().is_some_and(|name| name.starts_with("tree-")));
}

#[test]
fn a_manifest_that_is_not_synced_is_found() {
    must_find("the manifest", |path| path.ends_with("manifest.new"));
}

#[test]
fn a_store_directory_that_is_not_synced_is_found() {
    must_find("the store's directory", |path| path == "state");
}
