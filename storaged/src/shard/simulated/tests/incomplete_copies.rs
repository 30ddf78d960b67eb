//! Tests startup from incomplete copies of a data directory, and from the complete directories that a crash leaves.

use super::*;
use crate::io::SimDisk;
use crate::log::tests::seeds;
use mareedb_planted::{Fault, plant};
use std::fs;
use std::panic::catch_unwind;

/// Number of seeds that the randomized test runs.
const SEEDS: u64 = 60;

/// Copies a directory recursively into a temporary directory.
pub(super) fn copy(from: &Path) -> TempDir {
    fn into(from: &Path, to: &Path) {
        fs::create_dir_all(to).unwrap();
        for entry in fs::read_dir(from).unwrap() {
            let entry = entry.unwrap();
            let target = to.join(entry.file_name());
            if entry.file_type().unwrap().is_dir() {
                into(&entry.path(), &target);
            } else {
                fs::copy(entry.path(), &target).unwrap();
            }
        }
    }
    let copy = temp_dir();
    into(from, copy.path());
    copy
}

/// Removes all segments numbered `from` or higher.
fn remove_segments_from(dir: &Path, from: u64) {
    let disk = StdDisk::unlocked(&dir.join("log"));
    for segment in disk.segments().unwrap() {
        if segment >= from {
            fs::remove_file(disk.path(segment)).unwrap();
        }
    }
}

/// Removes the `end` file, which version 0.1 does not write.
fn remove_end_file(dir: &Path) {
    fs::remove_file(dir.join("log").join("end")).unwrap();
}

/// Starts a shard with an empty status page, as on another machine.
fn start(dir: &Path) -> Result<Fixture, ExitReason> {
    let node = NodeInProcess::small("");
    Ok(Fixture {
        shard: try_open(&node, dir)?,
        disk: StdDisk::unlocked(&dir.join("log")),
        consensus: Consensus::attach(&node),
        dir: temp_dir(),
        node,
    })
}

fn startup_error(dir: &Path) -> (ExitCode, String) {
    match start(dir) {
        Err(ExitReason::Failed(exit, reason)) => (exit, reason),
        Err(other) => panic!("{other:?}"),
        Ok(_) => panic!("startup should fail"),
    }
}

impl Fixture {
    fn apply(&mut self, request: u64, upto: u64) {
        let body = StorageRequest::Apply { group: GROUP, results_from: u64::MAX, upto: at(upto) };
        self.request(request, body);
        self.run(&Thread::ALL);
    }

    fn append(&mut self, indexes: std::ops::RangeInclusive<u64>) {
        self.send(&ToStorage::Append { group: GROUP, entries: entries(indexes) });
        self.run(&Thread::ALL);
    }

    fn last(&self) -> Option<LogPosition> {
        self.shard.log().index.groups[&GROUP].last
    }
}

/// LOG-10
#[test]
fn a_log_without_its_last_segment_is_rejected_unmodified() {
    let mut fixture = Fixture::with_log(entries(0..=5)).restart();
    fixture.append(6..=9);
    fixture.apply(1, 9);
    let unflushed = copy(fixture.dir.path());
    fixture.shard.store().flush(GROUP).unwrap();
    let flushed = copy(fixture.dir.path());
    assert!(start(copy(flushed.path()).path()).is_ok());
    // Without the `end` file, the only evidence is that the state machine is ahead of the log.
    remove_end_file(flushed.path());
    for image in [unflushed, flushed] {
        remove_segments_from(image.path(), 2);
        for _ in 0..2 {
            let log = image.path().join("log");
            let files = fs::read_dir(&log).unwrap().count();
            let (exit, reason) = startup_error(image.path());
            assert_eq!(exit, ExitCode::LogDamaged, "{reason}");
            assert!(reason.contains("the end of the log is missing"), "{reason}");
            assert!(reason.contains("copy the whole data directory"), "{reason}");
            assert_eq!(fs::read_dir(&log).unwrap().count(), files);
        }
    }
}

/// LOG-10, SM-9: an installation that a crash interrupted is completed, even in a directory written by version 0.1.
#[test]
fn an_unlogged_snapshot_is_not_mistaken_for_a_missing_tail() {
    let fixture = Fixture::with_log(entries(0..=5));
    let store = fixture.shard.store();
    let (install, meta) = receive(store, 50);
    store.finish_install(GROUP, install, &meta).unwrap();
    assert!(store.is_received_snapshot(GROUP).unwrap());
    let image = copy(fixture.dir.path());
    let mut restarted = start(image.path()).unwrap();
    restarted.run(&Thread::ALL);
    assert_eq!(restarted.last(), Some(at(50)));
    // From now on, a missing end of the log is corruption.
    assert!(!restarted.shard.store().is_received_snapshot(GROUP).unwrap());
    drop(restarted);
    assert!(start(copy(image.path()).path()).is_ok());
    remove_end_file(image.path());
    remove_segments_from(image.path(), 2);
    assert_eq!(startup_error(image.path()).0, ExitCode::LogDamaged);
}

/// SM-9: a crash may occur between recording the snapshot in the log and in the tree.
#[test]
fn a_snapshot_is_marked_logged_before_the_response_or_at_the_next_startup() {
    let mut fixture = Fixture::with_log(entries(0..=5));
    let (install, meta) = receive(fixture.shard.store(), 50);
    let finish = StorageRequest::FinishInstall { group: GROUP, install, meta };
    fixture.request(1, finish);
    fixture.run(&[Thread::Apply, Thread::Files]);
    assert_eq!(fixture.last(), Some(at(50)));
    assert_eq!(fixture.response(1), None);
    let image = copy(fixture.dir.path());
    let restarted = start(image.path()).unwrap();
    assert!(!restarted.shard.store().is_received_snapshot(GROUP).unwrap());
    fixture.run(&Thread::ALL);
    assert!(fixture.response(1).is_some());
    assert!(!fixture.shard.store().is_received_snapshot(GROUP).unwrap());
}

/// SM-10
#[test]
fn a_state_missing_purged_entries_is_corrupt() {
    let mut fixture = Fixture::with_log(entries(0..=9));
    fixture.apply(1, 5);
    fixture.shard.store().flush(GROUP).unwrap();
    let older = copy(fixture.dir.path());
    let whole = copy(fixture.dir.path());
    fixture.apply(2, 9);
    fixture.shard.store().flush(GROUP).unwrap();
    fixture.send(&ToStorage::Purge { group: GROUP, upto: at(7) });
    fixture.run(&Thread::ALL);
    for with in [None, Some(older.path().join("state"))] {
        let image = copy(fixture.dir.path());
        let state = image.path().join("state");
        fs::remove_dir_all(&state).unwrap();
        if let Some(older) = with {
            fs::rename(older, &state).unwrap();
        }
        for _ in 0..2 {
            let (exit, reason) = startup_error(image.path());
            assert_eq!(exit, ExitCode::StateDamaged, "{reason}");
            assert!(reason.starts_with(state.to_str().unwrap()), "{reason}");
        }
    }
    // If the log still has all entries, the state is rebuilt from it.
    fs::remove_dir_all(whole.path().join("state")).unwrap();
    let mut restarted = start(whole.path()).unwrap();
    restarted.apply(1, 9);
    let digest = |fixture: &Fixture| fixture.shard.store().digest(GROUP);
    assert_eq!(digest(&restarted), digest(&fixture));
}

/// Last entry and digest.
type Content = (Option<LogPosition>, Option<(u64, String)>);

/// Applies the whole log and returns the resulting content.
fn content(mut fixture: Fixture) -> Content {
    fixture.run(&Thread::ALL);
    let last = fixture.last();
    if let Some(last) = last {
        fixture.apply(1, last.index);
    }
    (last, fixture.shard.store().digest(GROUP))
}

/// Number of copies with each outcome.
#[derive(Default)]
struct Stats {
    rejected: u64,
    started: u64,
}

/// A seeded random run of a node.
struct RandomRun {
    rng: SimDisk,
    fixture: Fixture,
    last: u64,
    requests: u64,
    /// A copy of the state machines from some earlier moment.
    older: TempDir,
}

impl RandomRun {
    fn new(seed: u64) -> RandomRun {
        let fixture = Fixture::with_log(entries(0..=5));
        RandomRun {
            rng: SimDisk::new(seed),
            older: copy(&fixture.dir.path().join("state")),
            fixture,
            last: 5,
            requests: 0,
        }
    }

    fn step(mut self) -> RandomRun {
        self.requests += 1;
        let store = self.fixture.shard.store().clone();
        let persisted = store.persisted(GROUP).and_then(|meta| meta.last_applied);
        match self.rng.random(12) {
            0..=3 => {
                let from = self.last + 1;
                self.last += 1 + self.rng.random(4);
                self.fixture.append(from..=self.last);
            }
            4 | 5 => self.fixture.apply(self.requests, self.last),
            6 | 7 => drop(store.flush(GROUP).unwrap()),
            8 => {
                if let Some(upto) = persisted {
                    let group = GROUP;
                    self.fixture.send(&ToStorage::Purge { group, upto });
                    self.fixture.run(&Thread::ALL);
                }
            }
            9 => {
                self.last += 1 + self.rng.random(9);
                let (install, meta) = receive(&store, self.last);
                let group = GROUP;
                let finish = StorageRequest::FinishInstall { group, install, meta };
                self.fixture.request(self.requests, finish);
                self.fixture.run(&Thread::ALL);
            }
            10 => self.older = copy(&self.fixture.dir.path().join("state")),
            _ => {
                drop(store);
                self.fixture = self.fixture.restart();
            }
        }
        self
    }

    /// Checks that an incomplete copy is rejected, unless no acknowledged data is missing.
    fn check_incomplete_copy(mut self, stats: &mut Stats) {
        let old = self.rng.random(2) == 0;
        if old {
            // Simulate version 0.1, in which only the flushed state machines reveal that the newest segment is missing.
            let last = self.last + 1;
            self.fixture.append(last..=last);
            self.fixture.apply(u64::MAX, last);
            self.fixture.shard.store().flush(GROUP).unwrap();
            self.fixture.append(last + 1..=last + 2);
        }
        let image = copy(self.fixture.dir.path());
        let whole = content(start(copy(image.path()).path()).expect("a complete copy should start"));
        let state = image.path().join("state");
        match self.rng.random(4) {
            0 => fs::remove_dir_all(&state).unwrap(),
            1 => {
                fs::remove_dir_all(&state).unwrap();
                fs::rename(self.older.path(), &state).unwrap();
            }
            _ => {
                let segments = self.fixture.disk.segments().unwrap();
                let newest = segments.into_iter().max().unwrap();
                remove_segments_from(image.path(), newest - self.rng.random(4).min(newest - 1));
                if old {
                    // The file may not exist yet.
                    let _ = fs::remove_file(image.path().join("log").join("end"));
                }
            }
        }
        match start(image.path()) {
            Ok(fixture) => {
                assert_eq!(content(fixture), whole, "LOG-10, SM-10: the shard started with missing data");
                stats.started += 1;
            }
            Err(ExitReason::Failed(ExitCode::LogDamaged | ExitCode::StateDamaged, _)) => {
                stats.rejected += 1;
            }
            Err(other) => panic!("{other:?}"),
        }
    }
}

fn run(seed: u64, stats: &mut Stats) {
    let mut run = RandomRun::new(seed);
    for _ in 0..4 + run.rng.random(24) {
        run = run.step();
    }
    run.check_incomplete_copy(stats);
}

/// LOG-10, SM-10
#[test]
fn copies_of_crash_images_are_complete_or_rejected() {
    let mut stats = Stats::default();
    let seeds = seeds(SEEDS);
    let all = seeds.clone().count() as u64 >= SEEDS;
    for seed in seeds {
        // Printed if the test fails.
        eprintln!("CRASH_SEED={seed}");
        run(seed, &mut stats);
    }
    let Stats { rejected, started } = stats;
    assert!(!all || (rejected > 20 && started > 4), "{rejected}, {started}");
}

/// LOG-10: the planted fault reproduces the behaviour of version 0.1.
#[test]
fn detects_a_missing_tail_mistaken_for_a_snapshot() {
    let found = (1..=SEEDS).find(|seed| {
        plant(Some(Fault::LostTailAccepted));
        let result = catch_unwind(|| run(*seed, &mut Stats::default()));
        plant(None);
        result.is_err()
    });
    assert!(found.is_some());
}
