//! Repeatedly crashes a node's state machine, and checks the resulting disk images.

use crate::file_system::{Dice, Files, Op};
use crate::leader::{GROUP, Leader, Verdict, open};
use crate::recorder::{History, Recorder, Skips, Trouble};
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
    least: usize,
    /// Number of entries that the store had started to apply.
    most: usize,
}

/// Event counts, used to check the test's coverage.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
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
    pub(crate) dice: Dice,
    pub(crate) leader: Leader,
    history: History,
    bounds: Vec<Bounds>,
    /// Entry counts at batch boundaries. A recovered store must be at one of them (SM-1).
    pub(crate) ends: BTreeSet<usize>,
    journal: Vec<String>,
    pub(crate) tally: Tally,
    skips: Option<Skips>,
}

fn changes_so_far() -> usize {
    syscalls::with(|recorder| recorder.history.ops.len()).expect("this thread should have a recorder")
}

impl Node {
    /// Creates a node with no files.
    pub fn new(seed: u64, skips: Option<Skips>) -> Node {
        let mut dice = Dice::new(seed);
        let entries = 20 + dice.roll(30);
        let leader = Leader::new(&mut dice, entries);
        Node {
            dice,
            leader,
            history: History::new(),
            bounds: Vec::new(),
            ends: BTreeSet::from([0]),
            journal: Vec::new(),
            tally: Tally::default(),
            skips,
        }
    }

    fn note(&mut self, what: String) {
        self.journal.push(what);
    }

    fn least(&self, at: usize) -> usize {
        let bounds = self.bounds.iter().filter(|bound| bound.at <= at);
        bounds.map(|bound| bound.least).max().unwrap_or(0)
    }

    fn most(&self, at: usize) -> usize {
        let bounds = self.bounds.iter().filter(|bound| bound.at <= at);
        bounds.map(|bound| bound.most).max().unwrap_or(0)
    }

    fn add_bounds(&mut self, least: usize, most: usize) {
        let at = changes_so_far();
        self.bounds.push(Bounds { at, least, most });
    }

    /// Runs the store on the files of the previous run, checks several crash images, and then simulates a kill or
    /// crash.
    pub fn run_and_crash(&mut self) {
        let dir = crate::scratch();
        let mut recorder = Recorder::new(dir.path(), self.history.clone());
        recorder.skips = self.skips;
        if self.dice.roll(3) == 0 {
            let trouble = Trouble {
                after: self.dice.roll(80),
                calls: 1 + self.dice.roll(6),
                errno: [libc::ENOSPC, libc::EIO][usize::from(self.dice.roll(2) == 0)],
            };
            self.note(format!("{trouble:?}"));
            recorder.trouble = Some(trouble);
        }
        let before = self.history.ops.len();
        let (recorder, ()) = syscalls::record(recorder, || self.work(dir.path()));
        self.tally.failed += recorder.failed;
        self.history = recorder.done();
        let calls = self.history.ops.len() - before;
        for _ in 0..IMAGES {
            let at = self.moment(before, calls);
            let image = self.image(at);
            self.check_image(&image, at);
            if self.skips.is_none() && self.dice.roll(2) == 0 {
                self.rot(&image, at);
            }
        }
        let at = self.moment(before, calls);
        let (least, most) = (self.least(at), self.most(at));
        self.bounds.clear();
        if self.dice.roll(3) == 0 {
            self.note(format!("killed after {at} changes"));
            self.history.ops.truncate(at);
            self.bounds.push(Bounds { at, least, most });
        } else {
            self.note(format!("crash after {at} changes"));
            self.history = History::over(self.history.at(at).crash(&mut self.dice));
            self.bounds.push(Bounds { at: 0, least, most });
        }
    }

    /// Picks a random point in the last run, often just before a sync, when a crash loses the most.
    fn moment(&mut self, from: usize, calls: usize) -> usize {
        let at = from + usize::try_from(self.dice.roll(calls as u64 + 1)).expect("the value fits in usize");
        let syncs = self.dice.roll(4);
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
        let image = files.crash(&mut self.dice);
        let differs = files.paths().iter().any(|(_, id)| files.content(*id) != image.content(*id));
        self.tally.images += 1;
        self.tally.lost += u64::from(differs || files.paths() != image.paths());
        image
    }

    /// Uses a store as storaged does, until the simulated process exits.
    fn work(&mut self, dir: &Path) {
        let store = match open(self.leader.options(dir)) {
            Ok(store) => store,
            Err(error @ (StoreError::Io(_) | StoreError::Unsettled(_))) => {
                self.note(format!("open: {error}"));
                return;
            }
            Err(error) => panic!("{}", self.report(&format!("SM-2: a crash was reported as corruption: {error}"))),
        };
        let count = self.check(&store, self.history.ops.len());
        self.note(format!("opened with {count} entries applied"));
        self.add_bounds(count, count);
        for _ in 0..self.dice.roll(16) {
            if let Err(error) = self.step(&store) {
                self.note(format!("{error}"));
                if !error.is_disk_full() && self.dice.roll(2) == 0 {
                    return;
                }
                // No data is lost, because it is in the log and the operation is retried. Other errors make the process
                // exit anyway.
                match self.leader.compare(&store, &mut self.dice) {
                    Verdict::Correct => {}
                    other => panic!("{}", self.report(&format!("on a full disk: {other:?}"))),
                }
            }
        }
    }

    fn step(&mut self, store: &Store) -> Result<(), StoreError> {
        match self.dice.roll(8) {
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
        let room = self.leader.log.len() - from;
        let upto = from + usize::try_from(self.dice.roll(6)).expect("the value fits in usize").min(room);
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
        let install = RandomId(u128::from(self.dice.roll(u64::MAX)));
        self.note("start receiving a snapshot".into());
        store.begin_install(GROUP, install)?;
        let mut cursor = Bytes::new();
        for number in 0.. {
            let chunk = self.leader.store.read_snapshot(snapshot, &cursor, 4000)?;
            store.install_chunk(install, number, &chunk)?;
            if self.dice.roll(40) == 0 {
                // Simulate a crash of the sender. The next snapshot replaces this one, or the next startup removes it.
                return Ok(());
            }
            if self.dice.roll(8) == 0 {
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
        self.tally.installed += 1;
        Ok(())
    }

    /// Checks that the store is in a state that once existed and that includes everything reported as durable. Returns
    /// the number of applied entries.
    fn check(&mut self, store: &Store, at: usize) -> usize {
        let count = Leader::count(store);
        let (least, most) = (self.least(at), self.most(at));
        if count < least || count > most {
            panic!(
                "{}",
                self.report(&format!("DUR-2: {count} entries are applied, but {least} were durable and {most} were started"))
            );
        }
        if !self.ends.contains(&count) {
            panic!("{}", self.report(&format!("SM-1: entry count {count} is not at a batch boundary")));
        }
        match self.leader.compare(store, &mut self.dice) {
            Verdict::Correct => count,
            other => panic!("{}", self.report(&format!("{other:?}"))),
        }
    }

    /// Checks the store in a crash image, and that replaying the rest of the log produces the final state.
    fn check_image(&mut self, image: &Files, at: usize) {
        let dir = crate::scratch();
        image.make(dir.path());
        let store = match open(self.leader.options(dir.path())) {
            Ok(store) => store,
            Err(error) => panic!("{}", self.report(&format!("SM-2: image after {at} changes: {error}"))),
        };
        self.note(format!("image after {at} changes"));
        let count = self.check(&store, at);
        store.apply(GROUP, &self.leader.log[count..], u64::MAX).expect("failed to replay the log");
        store.flush(GROUP).and_then(|_| store.maintain()).expect("failed to flush and compact");
        match self.leader.compare(&store, &mut self.dice) {
            Verdict::Correct => {}
            other => panic!("{}", self.report(&format!("image after {at} changes, after replaying the log: {other:?}"))),
        }
        assert_eq!(Leader::count(&store), self.leader.log.len());
        self.journal.pop();
    }

    /// Formats a failure message that includes all steps.
    pub(crate) fn report(&self, what: &str) -> String {
        let ops = self.history.ops.iter().map(crate::file_system::Op::brief);
        let from = self.history.ops.len().saturating_sub(60);
        let ops: Vec<String> = ops.skip(from).collect();
        format!(
            "{what}\nsteps:\n  {}\nbounds: {:?}\nlast changes, starting at {from}:\n  {}",
            self.journal.join("\n  "),
            self.bounds,
            ops.join("\n  ")
        )
    }
}
