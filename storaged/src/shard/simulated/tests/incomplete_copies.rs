//! Tests startup from incomplete copies of a data directory, and from the complete directories that a crash leaves.

use super::*;
use crate::io::SimDisk;
use crate::log::failpoint::{Failpoint, plant};
use crate::log::tests::seeds;
use std::fs;
use std::panic::catch_unwind;

/// Number of seeds that the randomized test runs.
const SEEDS: u64 = 60;

/// Copies a directory recursively into a temporary directory.
fn copy(from: &Path) -> TempDir {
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
    let copy = scratch();
    into(from, copy.path());
    copy
}

/// Removes all segments numbered `from` or higher.
fn cut(dir: &Path, from: u64) {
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
fn start(dir: &Path) -> Result<Scene, Ended> {
    let node = NodeInProcess::small("");
    Ok(Scene {
        shard: try_open(&node, dir)?,
        disk: StdDisk::unlocked(&dir.join("log")),
        consensus: Consensus::attach(&node),
        dir: scratch(),
        node,
    })
}

fn refused(dir: &Path) -> (ExitCode, String) {
    match start(dir) {
        Err(Ended::Failed(exit, why)) => (exit, why),
        Err(other) => panic!("{other:?}"),
        Ok(_) => panic!("startup should fail"),
    }
}

impl Scene {
    fn apply(&mut self, request: u64, upto: u64) {
        let body = StorageRequest::Apply { group: GROUP, results_from: u64::MAX, upto: at(upto) };
        self.ask(request, body);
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
fn a_log_without_its_last_segment_is_damage_and_nothing_is_written_to_it() {
    let mut scene = Scene::with_log(entries(0..=5)).restart();
    scene.append(6..=9);
    scene.apply(1, 9);
    let unflushed = copy(scene.dir.path());
    scene.shard.store().flush(GROUP).unwrap();
    let flushed = copy(scene.dir.path());
    assert!(start(copy(flushed.path()).path()).is_ok());
    // Without the `end` file, the only evidence is that the state machine is ahead of the log.
    remove_end_file(flushed.path());
    for image in [unflushed, flushed] {
        cut(image.path(), 2);
        for _ in 0..2 {
            let log = image.path().join("log");
            let files = fs::read_dir(&log).unwrap().count();
            let (exit, why) = refused(image.path());
            assert_eq!(exit, ExitCode::LogDamaged, "{why}");
            assert!(why.contains("the end of the log is missing"), "{why}");
            assert!(why.contains("copy the whole data directory"), "{why}");
            assert_eq!(fs::read_dir(&log).unwrap().count(), files);
        }
    }
}

/// LOG-10, SM-9: an installation that a crash interrupted is completed, even in a directory written by version 0.1.
#[test]
fn a_snapshot_that_the_log_does_not_have_is_not_taken_for_a_missing_end() {
    let scene = Scene::with_log(entries(0..=5));
    let store = scene.shard.store();
    let (install, meta) = receive(store, 50);
    store.finish_install(GROUP, install, &meta).unwrap();
    assert!(store.is_received_snapshot(GROUP).unwrap());
    let image = copy(scene.dir.path());
    let mut again = start(image.path()).unwrap();
    again.run(&Thread::ALL);
    assert_eq!(again.last(), Some(at(50)));
    // From now on, a missing end of the log is corruption.
    assert!(!again.shard.store().is_received_snapshot(GROUP).unwrap());
    drop(again);
    assert!(start(copy(image.path()).path()).is_ok());
    remove_end_file(image.path());
    cut(image.path(), 2);
    assert_eq!(refused(image.path()).0, ExitCode::LogDamaged);
}

/// SM-9: a crash may occur between recording the snapshot in the log and in the tree.
#[test]
fn a_snapshot_is_recorded_as_logged_before_the_answer_or_by_the_next_start() {
    let mut scene = Scene::with_log(entries(0..=5));
    let (install, meta) = receive(scene.shard.store(), 50);
    let finish = StorageRequest::FinishInstall { group: GROUP, install, meta };
    scene.ask(1, finish);
    scene.run(&[Thread::Apply, Thread::Files]);
    assert_eq!(scene.last(), Some(at(50)));
    assert_eq!(scene.answer(1), None);
    let image = copy(scene.dir.path());
    let again = start(image.path()).unwrap();
    assert!(!again.shard.store().is_received_snapshot(GROUP).unwrap());
    scene.run(&Thread::ALL);
    assert!(scene.answer(1).is_some());
    assert!(!scene.shard.store().is_received_snapshot(GROUP).unwrap());
}

/// SM-10
#[test]
fn a_state_that_lacks_what_the_log_has_purged_is_damage() {
    let mut scene = Scene::with_log(entries(0..=9));
    scene.apply(1, 5);
    scene.shard.store().flush(GROUP).unwrap();
    let older = copy(scene.dir.path());
    let whole = copy(scene.dir.path());
    scene.apply(2, 9);
    scene.shard.store().flush(GROUP).unwrap();
    scene.send(&ToStorage::Purge { group: GROUP, upto: at(7) });
    scene.run(&Thread::ALL);
    for with in [None, Some(older.path().join("state"))] {
        let image = copy(scene.dir.path());
        let state = image.path().join("state");
        fs::remove_dir_all(&state).unwrap();
        if let Some(older) = with {
            fs::rename(older, &state).unwrap();
        }
        for _ in 0..2 {
            let (exit, why) = refused(image.path());
            assert_eq!(exit, ExitCode::StateDamaged, "{why}");
            assert!(why.starts_with(state.to_str().unwrap()), "{why}");
        }
    }
    // If the log still has all entries, the state is rebuilt from it.
    fs::remove_dir_all(whole.path().join("state")).unwrap();
    let mut again = start(whole.path()).unwrap();
    again.apply(1, 9);
    let digest = |scene: &Scene| scene.shard.store().digest(GROUP);
    assert_eq!(digest(&again), digest(&scene));
}

/// Last entry and digest.
type Content = (Option<LogPosition>, Option<(u64, String)>);

/// Applies the whole log and returns the resulting content.
fn content(mut scene: Scene) -> Content {
    scene.run(&Thread::ALL);
    let last = scene.last();
    if let Some(last) = last {
        scene.apply(1, last.index);
    }
    (last, scene.shard.store().digest(GROUP))
}

/// Number of copies with each outcome.
#[derive(Default)]
struct Tally {
    refused: u64,
    started: u64,
}

/// A seeded random run of a node.
struct RandomRun {
    dice: SimDisk,
    scene: Scene,
    last: u64,
    requests: u64,
    /// A copy of the state machines from some earlier moment.
    older: TempDir,
}

impl RandomRun {
    fn new(seed: u64) -> RandomRun {
        let scene = Scene::with_log(entries(0..=5));
        RandomRun {
            dice: SimDisk::new(seed),
            older: copy(&scene.dir.path().join("state")),
            scene,
            last: 5,
            requests: 0,
        }
    }

    fn step(mut self) -> RandomRun {
        self.requests += 1;
        let store = self.scene.shard.store().clone();
        let persisted = store.persisted(GROUP).and_then(|meta| meta.last_applied);
        match self.dice.random(12) {
            0..=3 => {
                let from = self.last + 1;
                self.last += 1 + self.dice.random(4);
                self.scene.append(from..=self.last);
            }
            4 | 5 => self.scene.apply(self.requests, self.last),
            6 | 7 => drop(store.flush(GROUP).unwrap()),
            8 => {
                if let Some(upto) = persisted {
                    let group = GROUP;
                    self.scene.send(&ToStorage::Purge { group, upto });
                    self.scene.run(&Thread::ALL);
                }
            }
            9 => {
                self.last += 1 + self.dice.random(9);
                let (install, meta) = receive(&store, self.last);
                let group = GROUP;
                let finish = StorageRequest::FinishInstall { group, install, meta };
                self.scene.ask(self.requests, finish);
                self.scene.run(&Thread::ALL);
            }
            10 => self.older = copy(&self.scene.dir.path().join("state")),
            _ => {
                drop(store);
                self.scene = self.scene.restart();
            }
        }
        self
    }

    /// Checks that an incomplete copy is rejected, unless no acknowledged data is missing.
    fn copies(mut self, tally: &mut Tally) {
        let old = self.dice.random(2) == 0;
        if old {
            // Simulate version 0.1, in which only the flushed state machines reveal that the newest segment is missing.
            let last = self.last + 1;
            self.scene.append(last..=last);
            self.scene.apply(u64::MAX, last);
            self.scene.shard.store().flush(GROUP).unwrap();
            self.scene.append(last + 1..=last + 2);
        }
        let image = copy(self.scene.dir.path());
        let whole = content(start(copy(image.path()).path()).expect("a complete copy should start"));
        let state = image.path().join("state");
        match self.dice.random(4) {
            0 => fs::remove_dir_all(&state).unwrap(),
            1 => {
                fs::remove_dir_all(&state).unwrap();
                fs::rename(self.older.path(), &state).unwrap();
            }
            _ => {
                let segments = self.scene.disk.segments().unwrap();
                let newest = segments.into_iter().max().unwrap();
                cut(image.path(), newest - self.dice.random(4).min(newest - 1));
                if old {
                    // The file may not exist yet.
                    let _ = fs::remove_file(image.path().join("log").join("end"));
                }
            }
        }
        match start(image.path()) {
            Ok(scene) => {
                assert_eq!(content(scene), whole, "LOG-10, SM-10: the shard started with missing data");
                tally.started += 1;
            }
            Err(Ended::Failed(ExitCode::LogDamaged | ExitCode::StateDamaged, _)) => {
                tally.refused += 1;
            }
            Err(other) => panic!("{other:?}"),
        }
    }
}

fn run(seed: u64, tally: &mut Tally) {
    let mut run = RandomRun::new(seed);
    for _ in 0..4 + run.dice.random(24) {
        run = run.step();
    }
    run.copies(tally);
}

/// LOG-10, SM-10
#[test]
fn copies_of_what_a_crash_leaves_are_whole_or_refused() {
    let mut tally = Tally::default();
    let seeds = seeds(SEEDS);
    let all = seeds.clone().count() as u64 >= SEEDS;
    for seed in seeds {
        // Printed if the test fails.
        eprintln!("CRASH_SEED={seed}");
        run(seed, &mut tally);
    }
    let Tally { refused, started } = tally;
    assert!(!all || (refused > 20 && started > 4), "{refused}, {started}");
}

/// LOG-10: the failpoint reproduces the behaviour of version 0.1.
#[test]
fn a_state_ahead_of_its_log_that_is_taken_for_a_snapshot_is_found() {
    let found = (1..=SEEDS).find(|seed| {
        plant(Some(Failpoint::Ahead));
        let ran = catch_unwind(|| run(*seed, &mut Tally::default()));
        plant(None);
        ran.is_err()
    });
    assert!(found.is_some());
}
