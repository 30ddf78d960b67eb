//! Runs compactions, which merge tables, and purges, which rewrite one table without its dead entries.

use super::compaction_horizon::{self, CompactionHorizon};
use super::compaction_policy::{self, Job, SMALL_TREE_BYTES};
use super::flush::RUNS_MAX;
use super::levels::{self, DEPTH, Levels, Run};
use super::merge::Merge;
use super::table::{self, Layout, Table, family_fences, pair_bytes};
use super::{Engine, Urgency};
use crate::state::error::StoreError;
use lsm_tree::InternalValue;
use mareedb_ipc::world::now;
use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_64;

/// The approximate number of entries that are looked up to estimate how much of a table is dead.
const SAMPLES: u64 = 500;

/// Decides which entries of some tables are still needed. Only durable tables count, so a crash revives nothing.
struct Liveness<'a> {
    horizon: CompactionHorizon,
    /// The runs that are searched for a newer entry. Ordinary compactions leave this empty.
    newer: Vec<&'a Run>,
    older: Vec<&'a Run>,
}

impl Liveness<'_> {
    fn is_live(&self, entry: &InternalValue) -> Result<bool, StoreError> {
        let find = |runs: &[&Run]| {
            if runs.is_empty() { Ok(None) } else { levels::find(runs.iter().copied(), &entry.key.user_key) }
        };
        if self.horizon.is_expired(entry) || find(&self.newer)?.is_some() {
            return Ok(false);
        }
        Ok(!entry.key.is_tombstone() || find(&self.older)?.is_some_and(|older| !older.key.is_tombstone()))
    }

    /// Estimates the live and the dead bytes of a table. Entries are sampled in proportion to their size.
    fn measure(&self, table: &Table) -> Result<(u64, u64), StoreError> {
        let (stride, mut live, mut dead, mut previous) = (table::bytes([table]) / SAMPLES + 1, 0, 0, None);
        for entry in table.read_all() {
            let entry = entry?;
            let size = pair_bytes(&entry.key.user_key, &entry.value);
            if previous.as_ref() == Some(&entry.key.user_key) {
                dead += size;
            } else if xxh3_64(&entry.key.user_key) % stride < size {
                *(if self.is_live(&entry)? { &mut live } else { &mut dead }) += size.max(stride);
            }
            previous = Some(entry.key.user_key);
        }
        Ok((live, dead))
    }
}

fn ids(tables: &[Table]) -> BTreeSet<u64> {
    tables.iter().map(|table| table.id()).collect()
}

impl Engine {
    /// Runs `work` under the compaction lock, and removes the files that are no longer read.
    fn with_levels<T>(&self, work: impl FnOnce(&Levels) -> Result<T, StoreError>) -> Result<T, StoreError> {
        let _no_other_compaction = self.compacting.lock();
        self.remove_obsolete();
        let result = work(&self.levels());
        self.remove_obsolete();
        result
    }

    /// Runs the next compaction for which the disk has space, and returns whether there was any work.
    pub(crate) fn compact(&self) -> Result<bool, StoreError> {
        // Dropping and moving tables comes first, because it needs no free space.
        let has_changed = self.with_levels(|levels| {
            let horizon = *self.horizon.lock();
            let inputs: Vec<_> = levels.tables().filter(|table| horizon.is_fully_expired(table)).cloned().collect();
            if inputs.is_empty() && !levels.clone().sink() {
                return Ok(false);
            }
            self.finish(Job { inputs, level: DEPTH }, &[]).map(|()| true)
        })?;
        let has_changed = self.with_levels(|levels| {
            let mut result = Ok(has_changed);
            let mut jobs = compaction_policy::due(levels, self.burst.lock().has_ended(now()));
            if jobs.is_empty() {
                jobs.extend(self.burst.lock().next_merge(levels, now()));
            }
            for job in jobs {
                match self.check_space(table::bytes(&job.inputs), Urgency::Normal) {
                    Ok(()) => return self.run(levels, job, Vec::new()).map(|()| true),
                    Err(error) => result = Err(error),
                }
            }
            result
        })?;
        Ok(has_changed || self.purge_aged()?)
    }

    /// Purges the next table whose history has all expired, but which cannot be dropped whole. An idle tree would never
    /// compact it.
    fn purge_aged(&self) -> Result<bool, StoreError> {
        let horizon = *self.horizon.lock();
        let is_due =
            |table: &&Table| horizon.is_after(table) && compaction_horizon::has_history(table) && table.mark_aged();
        let id = self.levels().compacted.iter().flat_map(|run| &run.0).find(is_due).map(|table| table.id());
        id.map_or(Ok(false), |id| self.purge(id, 8))
    }

    /// Merges level 0 with itself if it has no room for another flush.
    pub(super) fn limit_runs(&self) -> Result<(), StoreError> {
        let is_full = |levels: &Levels| levels.flushed.len() >= RUNS_MAX;
        if !is_full(&self.levels()) {
            return Ok(());
        }
        self.with_levels(|levels| {
            // The previous holder of the lock may have made room.
            if !is_full(levels) {
                return Ok(());
            }
            let windows = levels.flushed.windows(RUNS_MAX / 4);
            let groups = windows.map(|runs| runs.iter().flat_map(|run| run.0.clone()).collect::<Vec<_>>());
            let inputs = groups.min_by_key(|tables| table::bytes(tables)).expect("level 0 is full");
            self.check_space(table::bytes(&inputs), Urgency::Cleanup)?;
            self.run(levels, Job { inputs, level: 0 }, Vec::new())
        })
    }

    /// Returns the ids of all tables, newest first.
    pub(crate) fn table_ids(&self) -> Vec<u64> {
        self.levels().tables().map(|table| table.id()).collect()
    }

    /// Rewrites a table if at least `1 / dead_divisor` of it is dead, which needs space only for the rest. Returns
    /// whether it was rewritten.
    pub(crate) fn purge(&self, id: u64, dead_divisor: u64) -> Result<bool, StoreError> {
        self.with_levels(|levels| {
            let found =
                levels.runs().enumerate().find_map(|(at, run)| Some((at, run.0.iter().find(|it| it.id() == id)?)));
            let Some((at, table)) = found else { return Ok(false) };
            let newer: Vec<_> = levels.runs().take(at).filter(|run| run.overlaps(table)).collect();
            if newer.is_empty() && table.tombstone_count() == 0 && !compaction_horizon::has_history(table) {
                return Ok(false);
            }
            let liveness =
                Liveness { horizon: *self.horizon.lock(), newer, older: levels.runs().skip(at + 1).collect() };
            let (live, dead) = liveness.measure(table)?;
            if dead == 0 || dead.saturating_mul(dead_divisor) < live + dead {
                return Ok(false);
            }
            self.check_rewrite_space(live + live / 4, &table.path)?;
            let job = Job { inputs: vec![table.clone()], level: (at + 1).saturating_sub(levels.flushed.len()) };
            self.run(levels, job, liveness.newer).map(|()| true)
        })
    }

    /// Merges the inputs of a job, without the entries that are dead or that `newer` supersedes.
    fn run<'a>(&self, levels: &'a Levels, job: Job, newer: Vec<&'a Run>) -> Result<(), StoreError> {
        let inputs = ids(&job.inputs);
        let is_input = |table: &&Table| inputs.contains(&table.id());
        let mut older: Vec<_> = levels.runs().rev().take_while(|run| !run.0.iter().any(|it| is_input(&it))).collect();
        older.reverse();
        let liveness = Liveness { horizon: *self.horizon.lock(), newer, older };
        let entries = Merge::all(levels.runs().map(|run| run.read_all(is_input)));
        let live =
            entries.filter_map(|entry| entry.and_then(|it| Ok(liveness.is_live(&it)?.then_some(it))).transpose());
        let mut fences = if table::bytes(levels.tables()) > SMALL_TREE_BYTES { family_fences() } else { Vec::new() };
        if job.level > 0 {
            // The output must not span a table that remains in its level.
            fences.extend(
                levels.compacted[job.level - 1].0.iter().filter(|it| !is_input(it)).map(|it| it.first_key().clone()),
            );
            fences.sort_unstable();
        }
        let layout = Layout { table_bytes: compaction_policy::table_bytes(levels), fences, is_pinned: &|_, _| false };
        self.finish(job, &self.tables.write(Box::new(live), &layout)?)
    }

    fn finish(&self, job: Job, outputs: &[Table]) -> Result<(), StoreError> {
        self.commit(outputs, 0, |levels| {
            levels.replace(&ids(&job.inputs), outputs, job.level);
            levels.sink();
        })?;
        let (read, written) = (table::bytes(&job.inputs), table::bytes(outputs));
        tracing::debug!(level = job.level, read, written, "compacted tables");
        self.obsolete.lock().extend(job.inputs);
        Ok(())
    }
}
