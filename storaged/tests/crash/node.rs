//! Repeatedly crashes a node's state machine, and checks the resulting disk images.

use crate::file_system::{Files, Op, Rng};
use crate::leader::{GROUP, Leader, Verdict, open};
use crate::recorder::{FaultPlan, History, Recorder, SkipSync};
use crate::syscalls;
use bytes::Bytes;
use mareedb_ipc::wire::RandomId;
use mareedb_storaged::state::{Store, StoreError};
use std::collections::BTreeSet;
use std::path::Path;

/// Number of images checked per run, in addition to the one that the next run starts from.
const IMAGES: u64 = 3;

/// Bounds for the number of entries that an image may have applied.
#[derive(Clone, Debug)]
struct Bounds {
    at: usize,
    /// Number of entries reported as durable, up to which the log may be purged (STO-PURGE).
    min_applied: usize,
    /// Number of entries that the store had started to apply.
    max_applied: usize,
}

/// Event counts, used to check the test's coverage.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// Images that were opened.
    pub images: u64,
    /// Images that lost unsynced data.
    pub lost: u64,
    /// Calls that failed.
    pub failed: u64,
    /// Snapshots that were installed.
    pub installed: u64,
    /// Flipped bits for which the store reported an error.
    pub reported: u64,
    /// Flipped bits that had no effect.
    pub harmless: u64,
}

/// The node and its files.
pub struct Node {
    pub(crate) rng: Rng,
    pub(crate) leader: Leader,
    history: History,
    bounds: Vec<Bounds>,
    /// Entry counts at batch boundaries. A recovered store must be at one of them (SM-1).
    pub(crate) ends: BTreeSet<usize>,
    journal: Vec<String>,
    pub(crate) stats: Stats,
    skip_sync: Option<SkipSync>,
}

fn changes_so_far() -> usize {
    syscalls::with(|recorder| recorder.history.ops.len()).expect("this thread should have a recorder")
}

impl Node {
    /// Creates a node with no files.
    pub fn new(seed: u64, skip_sync: Option<SkipSync>) -> Node {
        let mut rng = Rng::new(seed);
        let entries = 20 + rng.below(30);
        let leader = Leader::new(&mut rng, entries);
        Node {
            rng,
            leader,
            history: History::new(),
            bounds: Vec::new(),
            ends: BTreeSet::from([0]),
            journal: Vec::new(),
            stats: Stats::default(),
            skip_sync,
        }
    }

    fn note(&mut self, message: String) {
        self.journal.push(message);
    }

    fn min_applied(&self, at: usize) -> usize {
        let bounds = self.bounds.iter().filter(|bound| bound.at <= at);
        bounds.map(|bound| bound.min_applied).max().unwrap_or(0)
    }

    fn max_applied(&self, at: usize) -> usize {
        let bounds = self.bounds.iter().filter(|bound| bound.at <= at);
        bounds.map(|bound| bound.max_applied).max().unwrap_or(0)
    }

    fn add_bounds(&mut self, min_applied: usize, max_applied: usize) {
        let at = changes_so_far();
        self.bounds.push(Bounds { at, min_applied, max_applied });
    }

    /// Runs the store on the files of the previous run, checks several crash images, and then simulates a kill or
    /// crash.
    pub fn run_and_crash(&mut self) {
        let dir = crate::temp_dir();
        let mut recorder = Recorder::new(dir.path(), self.history.clone());
        recorder.skip_sync = self.skip_sync;
        if self.rng.below(3) == 0 {
            let fault_plan = FaultPlan {
                after: self.rng.below(80),
                calls: 1 + self.rng.below(6),
                errno: [libc::ENOSPC, libc::EIO][usize::from(self.rng.below(2) == 0)],
            };
            self.note(format!("{fault_plan:?}"));
            recorder.fault_plan = Some(fault_plan);
        }
        let before = self.history.ops.len();
        let (recorder, ()) = syscalls::record(recorder, || self.work(dir.path()));
        self.stats.failed += recorder.failed;
        self.history = recorder.finish();
        let calls = self.history.ops.len() - before;
        for _ in 0..IMAGES {
            let at = self.random_crash_point(before, calls);
            let image = self.image(at);
            self.check_image(&image, at);
            if self.skip_sync.is_none() && self.rng.below(2) == 0 {
                self.check_bit_rot(&image, at);
            }
        }
        let at = self.random_crash_point(before, calls);
        let (min_applied, max_applied) = (self.min_applied(at), self.max_applied(at));
        self.bounds.clear();
        if self.rng.below(3) == 0 {
            self.note(format!("killed after {at} changes"));
            self.history.ops.truncate(at);
            self.bounds.push(Bounds { at, min_applied, max_applied });
        } else {
            self.note(format!("crash after {at} changes"));
            self.history = History::from_image(self.history.at(at).crash(&mut self.rng));
            self.bounds.push(Bounds { at: 0, min_applied, max_applied });
        }
    }

    /// Picks a random point in the last run, often just before a sync, when a crash loses the most.
    fn random_crash_point(&mut self, from: usize, calls: usize) -> usize {
        let at = from + usize::try_from(self.rng.below(calls as u64 + 1)).expect("the value fits in usize");
        let syncs = self.rng.below(4);
        let later = self.history.ops[at..].iter().enumerate();
        let mut later = later.filter(|(_, op)| matches!(op, Op::Sync(_)));
        match syncs.checked_sub(1) {
            None => at,
            Some(skip) => {
                let next = later.nth(usize::try_from(skip).expect("the value fits in usize"));
                at + next.map_or(0, |(ahead, _)| ahead)
            }
        }
    }

    fn image(&mut self, at: usize) -> Files {
        let files = self.history.at(at);
        let image = files.crash(&mut self.rng);
        let differs = files.paths().iter().any(|(_, id)| files.content(*id) != image.content(*id));
        self.stats.images += 1;
        self.stats.lost += u64::from(differs || files.paths() != image.paths());
        image
    }

    /// Uses a store as storaged does, until the simulated process exits.
    fn work(&mut self, dir: &Path) {
        let store = match open(self.leader.options(dir)) {
            Ok(store) => store,
            Err(error @ (StoreError::Io(_) | StoreError::DurabilityUnknown(_))) => {
                self.note(format!("open: {error}"));
                return;
            }
            Err(error) => panic!("{}", self.report(&format!("SM-2: a crash was reported as corruption: {error}"))),
        };
        let count = self.check(&store, self.history.ops.len());
        self.note(format!("opened with {count} entries applied"));
        self.add_bounds(count, count);
        for _ in 0..self.rng.below(16) {
            if let Err(error) = self.step(&store) {
                self.note(format!("{error}"));
                if !error.is_disk_full() && self.rng.below(2) == 0 {
                    return;
                }
                // No data is lost, because it is in the log and the operation is retried. Other errors make the process
                // exit anyway.
                match self.leader.compare(&store, &mut self.rng) {
                    Verdict::Correct => {}
                    other => panic!("{}", self.report(&format!("on a full disk: {other:?}"))),
                }
            }
        }
    }

    fn step(&mut self, store: &Store) -> Result<(), StoreError> {
        match self.rng.below(8) {
            0..=3 => self.apply(store),
            4 | 5 => {
                let meta = store.flush(GROUP)?;
                let at = meta.last_applied.map_or(0, |at| at.index + 1);
                self.note(format!("flushed {at}"));
                let at = usize::try_from(at).expect("the value fits in usize");
                self.add_bounds(at, at);
                Ok(())
            }
            6 => {
                self.note("maintain".into());
                store.maintain().map(drop)
            }
            _ => self.install(store),
        }
    }

    fn apply(&mut self, store: &Store) -> Result<(), StoreError> {
        let from = Leader::count(store);
        let remaining = self.leader.log.len() - from;
        let upto = from + usize::try_from(self.rng.below(6)).expect("the value fits in usize").min(remaining);
        self.ends.insert(upto);
        self.add_bounds(0, upto);
        self.note(format!("apply {from} to {upto}"));
        store.apply(GROUP, &self.leader.log[from..upto], u64::MAX)?;
        Ok(())
    }

    /// Replaces the state with a snapshot from the leader.
    fn install(&mut self, store: &Store) -> Result<(), StoreError> {
        let end = self.leader.log.len();
        let (snapshot, meta) = self.leader.store.open_snapshot(GROUP)?;
        let install = RandomId(u128::from(self.rng.below(u64::MAX)));
        self.note("start receiving a snapshot".into());
        store.begin_install(GROUP, install)?;
        let mut cursor = Bytes::new();
        for number in 0.. {
            let chunk = self.leader.store.read_snapshot(snapshot, &cursor, 4000)?;
            store.install_chunk(install, number, &chunk)?;
            if self.rng.below(40) == 0 {
                // Simulate a crash of the sender. The next snapshot replaces this one, or the next startup removes it.
                return Ok(());
            }
            if self.rng.below(8) == 0 {
                self.apply(store)?;
            }
            match chunk.next {
                Some(next) => cursor = next,
                None => break,
            }
        }
        self.leader.store.close_snapshot(snapshot);
        self.ends.insert(end);
        self.add_bounds(0, end);
        self.note("install the snapshot".into());
        let durable = store.finish_install(GROUP, install, &meta)?;
        assert!(durable.last_applied >= meta.last_applied);
        self.add_bounds(end, end);
        self.stats.installed += 1;
        Ok(())
    }

    /// Checks that the store is in a state that once existed and that includes everything reported as durable. Returns
    /// the number of applied entries.
    fn check(&mut self, store: &Store, at: usize) -> usize {
        let count = Leader::count(store);
        let (min_applied, max_applied) = (self.min_applied(at), self.max_applied(at));
        if count < min_applied || count > max_applied {
            panic!(
                "{}",
                self.report(&format!(
                    "DUR-2: {count} entries are applied, but {min_applied} were durable and {max_applied} were started"
                ))
            );
        }
        if !self.ends.contains(&count) {
            panic!("{}", self.report(&format!("SM-1: entry count {count} is not at a batch boundary")));
        }
        match self.leader.compare(store, &mut self.rng) {
            Verdict::Correct => count,
            other => panic!("{}", self.report(&format!("{other:?}"))),
        }
    }

    /// Checks the store in a crash image, and that replaying the rest of the log produces the final state.
    fn check_image(&mut self, image: &Files, at: usize) {
        let dir = crate::temp_dir();
        image.materialize(dir.path());
        let store = match open(self.leader.options(dir.path())) {
            Ok(store) => store,
            Err(error) => panic!("{}", self.report(&format!("SM-2: image after {at} changes: {error}"))),
        };
        self.note(format!("image after {at} changes"));
        let count = self.check(&store, at);
        store.apply(GROUP, &self.leader.log[count..], u64::MAX).expect("failed to replay the log");
        store.flush(GROUP).and_then(|_| store.maintain()).expect("failed to flush and compact");
        match self.leader.compare(&store, &mut self.rng) {
            Verdict::Correct => {}
            other => {
                panic!("{}", self.report(&format!("image after {at} changes, after replaying the log: {other:?}")))
            }
        }
        assert_eq!(Leader::count(&store), self.leader.log.len());
        self.journal.pop();
    }

    /// Formats a failure message that includes all steps.
    pub(crate) fn report(&self, message: &str) -> String {
        let ops = self.history.ops.iter().map(crate::file_system::Op::describe);
        let from = self.history.ops.len().saturating_sub(60);
        let ops: Vec<String> = ops.skip(from).collect();
        format!(
            "{message}\nsteps:\n  {}\nbounds: {:?}\nlast changes, starting at {from}:\n  {}",
            self.journal.join("\n  "),
            self.bounds,
            ops.join("\n  ")
        )
    }
}
