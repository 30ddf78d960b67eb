//! Random steps of a running log.

use super::harness::{Harness, StepError, assert_ok};
use super::model::Input;
use super::{GROUPS, SEGMENT};
use crate::log::batch::Change;
use bytes::Bytes;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, ReplicaId, Vote};

impl Harness {
    /// Runs a random step. A full disk is not an error, because the write is simply skipped.
    pub(super) fn step(&mut self) -> Result<(), StepError> {
        match self.random_step() {
            Err(StepError::Full) | Ok(()) => {}
            stopped => return stopped,
        }
        assert_eq!(self.log.index.recount(), self.log.index.counted());
        if self.random(16) == 0 {
            // LOG-8: entries must be readable while writes are in flight.
            self.check_entries();
        }
        Ok(())
    }

    fn random_step(&mut self) -> Result<(), StepError> {
        match self.random(22) {
            0..=8 => self.append()?,
            9 => self.vote()?,
            10 => self.truncate()?,
            11 | 12 => {
                // Purge only the data group, so that the other group is cold and keeps its entries for a long time.
                if let Some(upto) = self.random_position(FIRST_DATA_GROUP) {
                    let group = FIRST_DATA_GROUP;
                    self.put(vec![Change::Purge { group, upto }])?;
                }
            }
            13 if self.random(8) == 0 => self.install()?,
            14 => self.manage_segments()?,
            15 => {
                self.finish_all();
                if let Some(write) = self.log.closing_batch() {
                    self.note(format!("batch {} is a closing batch", write.lsn));
                    self.start_write(write);
                }
                if self.log.is_checkpoint_in_flight() {
                    self.finish_all();
                }
            }
            16 => self.do_file_work()?,
            17 if self.random(4) == 0 => {
                let name = ["a", "b", "c"][usize::try_from(self.random(3)).unwrap()].to_owned();
                let value = Bytes::copy_from_slice(&self.term.to_le_bytes());
                self.put(vec![Change::Node(NodeRecord { name, value })])?;
            }
            18 if self.random(6) == 0 => self.purge_and_recycle()?,
            19 if self.random(6) == 0 => self.replace_replica()?,
            _ if !self.in_flight.is_empty() => {
                let at = self.random(self.in_flight.len() as u64);
                self.finish(usize::try_from(at).unwrap());
            }
            _ => {}
        }
        Ok(())
    }

    /// Purges everything and immediately recycles the files, while reads are planned and the purge may still be in
    /// flight.
    fn purge_and_recycle(&mut self) -> Result<(), StepError> {
        for group in GROUPS {
            let state = &self.log.index.groups[&group];
            let from = state.purged.map_or(0, |purged| purged.index + 1);
            let plan = self.log.plan(group, from, u64::MAX, 20 << 10);
            if !plan.is_empty() {
                self.cold.push(plan);
            }
        }
        self.ensure_space(usize::try_from(SEGMENT).unwrap())?;
        let purges = GROUPS.into_iter().filter_map(|group| {
            let upto = self.log.index.groups[&group].last?;
            Some(Change::Purge { group, upto })
        });
        let purges: Vec<Change> = purges.collect();
        if !purges.is_empty() {
            self.put(purges)?;
        }
        if self.random(2) == 0 {
            self.finish_all();
        }
        self.log.recycle();
        self.files.extend(self.log.prepare());
        self.files.extend(self.log.delete_surplus());
        self.do_all_file_work()
    }

    /// Drops a replica and creates a new one for the same group.
    fn replace_replica(&mut self) -> Result<(), StepError> {
        let group = self.group();
        let state = &self.log.index.groups[&group];
        let (replica, range) = (state.replica, state.range.clone());
        self.put(vec![
            Change::Drop { group, replica },
            Change::Create { group, replica: ReplicaId(replica.0 + 100), range },
        ])
    }

    fn vote(&mut self) -> Result<(), StepError> {
        let group = self.group();
        self.term += 1;
        let vote = Vote { term: self.term, voted_for: None, committed: false };
        self.put(vec![Change::Vote { group, vote }])
    }

    /// Truncates the log and makes another change in the same batch. Recovery must find both or neither.
    fn truncate(&mut self) -> Result<(), StepError> {
        let group = self.group();
        let Some(last) = self.random_position(group) else {
            return Ok(());
        };
        self.term += 1;
        let last = Some(last);
        self.put(vec![Change::Truncate { group, last }, Change::Committed { group, committed: last }])
    }

    fn install(&mut self) -> Result<(), StepError> {
        let group = self.group();
        let last = self.log.index.groups[&group].last;
        let upto = match self.random_position(group) {
            Some(known) if self.random(2) == 0 => known,
            Some(known) if self.random(2) == 0 => LogPosition { term: self.term + 1, ..known },
            _ => LogPosition { term: self.term, index: last.map_or(0, |last| last.index) + self.random(9) },
        };
        self.term += 1;
        self.write(vec![Input::Installed(group, upto)])?;
        // The shard continues only after the record is durable.
        self.finish_all();
        Ok(())
    }

    /// Recycles segments and moves cold entries, as the shard does in each loop iteration.
    pub(super) fn manage_segments(&mut self) -> Result<(), StepError> {
        self.log.recycle();
        // Some hints are lost, as on a full disk.
        while let Some(hints) = self.log.hint_work() {
            if self.random(8) != 0 {
                hints.run(&mut self.disk).unwrap();
            }
        }
        self.files.extend(self.log.segment_start_work());
        self.files.extend(self.log.prepare());
        self.files.extend(self.log.delete_surplus());
        // Fetch the plans of an earlier step, so that the log has changed in between (LOG-7).
        for plan in std::mem::take(&mut self.cold) {
            let group = plan.group();
            let entries = plan.fetch(&self.disk).unwrap_or_else(|error| panic!("LOG-7: {group}: {error}"));
            self.ensure_space(mareedb_ipc::wire::encode(&entries).len() + 64)?;
            if let Some(record) = self.log.moved(group, entries) {
                self.stats.moves += 1;
                let write = self.log.append(vec![record]).unwrap();
                self.note(format!("batch {} moves entries of {group}", write.lsn));
                self.start_write(write);
            }
        }
        self.cold = self.log.plan_cold_moves();
        Ok(())
    }

    /// Makes everything durable, and writes a closing mark.
    pub(super) fn settle(&mut self) {
        self.finish_all();
        assert_ok(self.ensure_space(64));
        while let Some(write) = self.log.closing_batch() {
            self.start_write(write);
            self.finish_all();
        }
    }
}
