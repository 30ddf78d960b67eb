//! Crashes a log, and checks what recovery finds.

use super::harness::{Harness, StepError, assert_ok};
use super::model::{Input, content_of, replay};
use super::{SEGMENT, options};
use crate::log::recover::LogError;
use crate::log::{Log, LogOptions};
use std::io::ErrorKind;

impl Harness {
    /// Runs random steps, possibly interrupted by a disk fault, and then crashes and recovers.
    pub(super) fn run_and_crash(&mut self, steps: u64) {
        match self.random(6) {
            0 | 1 => {
                let calls = self.random(6);
                self.disk.crash_in(calls);
            }
            2 => {
                let calls = self.random(6);
                self.disk.fail_in(calls);
            }
            3 => {
                let free_bytes = self.random(3) * SEGMENT;
                let used_bytes = self.disk.used_bytes();
                self.disk.limit(Some(used_bytes + free_bytes));
            }
            _ => {}
        }
        for _ in 0..self.random(steps) {
            if self.random(400) == 0 && !self.in_flight.is_empty() {
                // A failed write makes storaged exit, and only recovery can determine what is on disk.
                let (write_id, lsn) = self.in_flight.remove(0);
                self.disk.fail(write_id);
                self.note(format!("the write of batch {lsn} fails"));
                self.stats.failed += 1;
                break;
            }
            if self.step() == Err(StepError::Stopped) {
                break;
            }
        }
        self.crash();
    }

    /// Crashes the log, and checks that recovery finds everything that was acknowledged and nothing that was never
    /// written (DUR-2).
    pub(super) fn crash(&mut self) {
        let acknowledged = self.log.durable();
        self.note(format!("crash; batch {acknowledged} was acknowledged"));
        self.cold.clear();
        self.files.clear();
        self.in_flight.clear();
        self.disk.crash();
        self.copy_over_an_older_copy();
        if self.random(3) == 0 {
            self.check_bit_rot(acknowledged);
        }
        self.log = self.reopen(acknowledged);
        self.disk.heal();
        self.disk.limit(None);
        let kept = self.recovered_inputs(acknowledged);
        let lost: Vec<(u64, Input)> = self.inputs.split_off(kept);
        self.check_entries();
        self.redeliver(lost);
        for (lsn, _) in &mut self.inputs {
            *lsn = (*lsn).min(self.log.issued());
        }
    }

    /// Reopens the log while repeatedly injecting crashes and disk failures (LOG-4).
    fn reopen(&mut self, acknowledged: u64) -> Log {
        loop {
            match self.random(8) {
                0..=2 => {
                    let calls = self.random(4);
                    self.disk.crash_in(calls);
                }
                3 => {
                    let calls = self.random(4);
                    self.disk.fail_in(calls);
                }
                4 => {
                    let reads = self.random(12);
                    self.disk.fail_read_in(reads);
                }
                _ => {}
            }
            // The status page retains the acknowledged LSN unless the whole machine crashed.
            let known_acknowledged = acknowledged * self.random(2);
            let options = LogOptions { acknowledged: known_acknowledged, ..options() };
            match Log::open(&mut self.disk, options, &|| {}) {
                Ok(log) => {
                    self.note(format!("recovered up to batch {}", log.durable()));
                    break log;
                }
                Err(LogError::Io(error)) => {
                    self.note(format!("open: {error}"));
                    self.stats.interrupted += 1;
                    if error.kind() == ErrorKind::StorageFull {
                        self.disk.limit(None);
                    }
                    self.disk.crash();
                }
                Err(damage) => panic!("LOG-3: a crash was reported as corruption: {damage}"),
            }
        }
    }

    /// Returns the number of recovered inputs. They must be all acknowledged inputs and a prefix of the rest, in whole
    /// batches.
    fn recovered_inputs(&self, acknowledged: u64) -> usize {
        let last = self.log.index.last;
        let min = self
            .inputs
            .iter()
            .rposition(|(_, input)| matches!(input, Input::Operation(id, _) if Some(*id) == last))
            .map_or(0, |at| at + 1);
        // Inputs without an id may follow, each in a batch of its own.
        let found = content_of(&self.log.index);
        for kept in min..=self.inputs.len() {
            let tail = &self.inputs[kept..];
            let lost = tail.iter().any(|(lsn, _)| *lsn <= acknowledged);
            let splits_batch = kept > 0 && tail.first().is_some_and(|(lsn, _)| *lsn == self.inputs[kept - 1].0);
            if !lost && !splits_batch && replay(&self.inputs[..kept]) == found {
                return kept;
            }
            if matches!(tail.first(), Some((_, Input::Operation(..))) | None) {
                break;
            }
        }
        panic!(
            "DUR-2: acknowledged up to batch {acknowledged}, found {last:?}, {min} of {} records; remaining batches \
             {:?}\nactual: {found:?}\nexpected: {:?}",
            self.inputs.len(),
            self.inputs[min..].iter().map(|(lsn, _)| lsn).collect::<Vec<_>>(),
            replay(&self.inputs[..min]),
        );
    }

    /// Redelivers the most recent operations as the ring does, and checks that the log recognises duplicates (LOG-6).
    fn redeliver(&mut self, lost: Vec<(u64, Input)>) {
        for (_, input) in self.inputs.iter().rev().take(5) {
            if let Input::Operation(id, _) = input {
                assert!(self.log.has(*id), "LOG-6: {id:?} was not recognised as a duplicate");
            }
        }
        for (_, input) in lost {
            if let Input::Operation(id, _) = &input {
                assert!(!self.log.has(*id), "LOG-6: lost operation {id:?} was treated as a duplicate");
                self.stats.redelivered += 1;
                assert_ok(self.write(vec![input]));
            }
        }
    }
}
