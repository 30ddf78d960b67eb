//! DUR-2, SM-1, SM-2, SM-7: replaying the log restores the state from any crash image of the state machine's files.

use crate::node::{Node, Stats};
use crate::recorder::SkipSync;
use crate::seeds;
use std::panic::{AssertUnwindSafe, catch_unwind};

const SEEDS: u64 = 200;

/// Runs and crashes a node four times with one seed.
fn run(seed: u64, skip_sync: Option<SkipSync>) -> Stats {
    let mut node = Node::new(seed, skip_sync);
    for _ in 0..4 {
        node.run_and_crash();
    }
    node.stats
}

/// Extracts the message from a panic payload.
fn message(payload: &(dyn std::any::Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().cloned();
    text.or_else(|| payload.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default()
}

#[test]
fn log_replay_restores_every_state() {
    let mut all = Stats::default();
    for seed in seeds(SEEDS) {
        let result = catch_unwind(|| run(seed, None));
        match result {
            Ok(stats) => {
                all.images += stats.images;
                all.lost += stats.lost;
                all.failed += stats.failed;
                all.installed += stats.installed;
                all.reported += stats.reported;
                all.harmless += stats.harmless;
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

fn assert_detected(target: &str, skip_sync: SkipSync) {
    for seed in 1..=SEEDS {
        let result = catch_unwind(AssertUnwindSafe(|| run(seed, Some(skip_sync))));
        if let Err(payload) = result {
            let message = message(&*payload);
            eprintln!("skipped sync of {target} was detected by seed {seed}: {}", message.lines().next().unwrap_or(""));
            return;
        }
    }
    panic!("skipped sync of {target} was not detected");
}

#[test]
fn detects_an_unsynced_table() {
    assert_detected("tables", |path| path.contains("/tables/"));
}

#[test]
fn detects_an_unsynced_value_file() {
    assert_detected("value files", |path| path.contains("/values/"));
}

#[test]
fn detects_an_unsynced_values_directory() {
    assert_detected("the values directory", |path| path.ends_with("/values"));
}

#[test]
fn detects_an_unsynced_tables_directory() {
    assert_detected("the tables directory", |path| path.ends_with("/tables"));
}

#[test]
fn detects_an_unsynced_file_list() {
    assert_detected("file lists", |path| path.rsplit('/').next().is_some_and(|name| name.starts_with('v')));
}

#[test]
fn detects_an_unsynced_current_file() {
    assert_detected("current", |path| path.ends_with("/current.new"));
}

#[test]
fn detects_an_unsynced_tree_directory() {
    assert_detected("tree directories", |path| path.rsplit('/').next().is_some_and(|name| name.starts_with("tree-")));
}

#[test]
fn detects_an_unsynced_manifest() {
    assert_detected("the manifest", |path| path.ends_with("manifest.new"));
}

#[test]
fn detects_an_unsynced_store_directory() {
    assert_detected("the store's directory", |path| path == "state");
}
