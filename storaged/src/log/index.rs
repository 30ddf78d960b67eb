//! The log's in-memory index, which holds each group's metadata and each entry's location on disk.

use super::batch::{Change, Checkpoint, GroupCheckpoint, Record};
use super::live_bytes::LiveBytes;
use mareedb_ipc::wire::stable::log::{KeyRange, LogEntry, NodeRecord};
use mareedb_ipc::wire::{GroupId, LogPosition, OperationId, ReplicaId, Vote};
use mareedb_planted::planted;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Approximate overhead of an entry, in memory and in its batch.
const ENTRY_EXTRA_BYTES: usize = 48;

/// The location of a batch on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// Number of the segment file.
    pub segment: u64,
    /// Byte offset within the segment.
    pub offset: u64,
    /// Length in bytes, a multiple of the block size.
    pub bytes: usize,
    /// Log sequence number.
    pub lsn: u64,
}

impl Location {
    /// Returns the offset of the next batch.
    pub(super) fn end(self) -> u64 {
        self.offset.saturating_add(self.bytes as u64)
    }
}

/// An entry's location on disk, and its cached copy.
#[derive(Clone, Debug)]
pub struct Slot {
    /// Term and index.
    pub position: LogPosition,
    /// The batch that holds the entry.
    pub location: Location,
    /// The cached entry, or `None` if it must be read from disk.
    pub cached: Option<LogEntry>,
    /// Approximate size of the entry.
    pub bytes: usize,
}

fn cached_slots(entries: Vec<LogEntry>, location: Location) -> impl Iterator<Item = Slot> {
    entries.into_iter().map(move |it| Slot {
        position: it.position,
        location,
        bytes: entry_bytes(&it),
        cached: Some(it),
    })
}

/// A group's log.
#[derive(Clone, Debug)]
pub struct Group {
    /// Id of the local replica.
    pub replica: ReplicaId,
    /// Keys that the replica holds.
    pub range: KeyRange,
    /// Last vote, with the operation that wrote it.
    pub vote: Option<(Vote, OperationId)>,
    /// Last entry that was purged or that a snapshot covers.
    pub purged: Option<LogPosition>,
    /// Last entry, or `purged` if the log is empty.
    pub last: Option<LogPosition>,
    /// Commit position.
    pub committed: Option<LogPosition>,
    /// Entries by index. Modify them only through [`Index`], which tracks the live bytes of each segment.
    pub entries: BTreeMap<u64, Slot>,
}

impl Group {
    fn new(replica: ReplicaId, range: KeyRange) -> Group {
        Group { replica, range, vote: None, purged: None, last: None, committed: None, entries: BTreeMap::new() }
    }

    /// Returns whether `index` is in the range `(purged, last]`.
    fn contains(&self, index: u64) -> bool {
        self.purged.is_none_or(|purged| purged.index < index) && self.last.is_some_and(|last| index <= last.index)
    }
}

/// The in-memory index of the log's content.
#[derive(Clone, Debug, Default)]
pub struct Index {
    /// The log of each group.
    pub groups: BTreeMap<GroupId, Group>,
    /// Node records by name.
    pub records: BTreeMap<String, NodeRecord>,
    /// Dropped replicas, whose ids must never be reused (RAFT-5).
    pub dropped: BTreeSet<(GroupId, ReplicaId)>,
    /// The further shards that have a log, if this is the first shard's log (LOG-14).
    pub shards: BTreeSet<u16>,
    /// The last operation (LOG-6).
    pub last: Option<OperationId>,
    live: LiveBytes,
    /// The LSN up to which batches can be read from disk.
    durable: u64,
    cached_bytes: usize,
    cache_bytes_max: usize,
    /// Group, index and size of each cached entry, oldest first.
    cache_order: VecDeque<(GroupId, u64, usize)>,
}

/// Returns the index that follows `position`. Fails on overflow, which only a corrupt disk or a faulty process can
/// cause.
fn next_index(position: Option<LogPosition>) -> Result<u64, String> {
    position.map_or(Ok(0), |position| {
        let next = position.index.checked_add(1);
        next.ok_or_else(|| format!("the log index overflows after {position}"))
    })
}

/// Returns the approximate size of an entry.
pub fn entry_bytes(entry: &LogEntry) -> usize {
    ENTRY_EXTRA_BYTES + entry.body.payload_bytes()
}

impl Index {
    /// Creates an empty index that caches up to `cache_bytes_max` bytes of entries.
    pub fn new(cache_bytes_max: usize) -> Index {
        Index { cache_bytes_max, ..Index::default() }
    }

    /// Returns the groups that have a state machine, which excludes journals.
    pub fn replicas(&self) -> impl Iterator<Item = (&GroupId, &Group)> {
        self.groups.iter().filter(|(group, _)| !group.is_journal())
    }

    /// Marks batches up to `lsn` as readable from disk. Entries of later batches stay cached regardless of the cache
    /// limit (LOG-8).
    pub fn set_durable(&mut self, lsn: u64) {
        self.durable = lsn;
        self.evict();
    }

    /// Applies the next record.
    ///
    /// # Errors
    /// Returns an error if the record contradicts earlier ones, which indicates a bug in the writer or corruption
    /// (DUR-2).
    pub fn apply(&mut self, record: Record, location: Location) -> Result<(), String> {
        match record {
            Record::Operation { id, change } => {
                self.change(id, change, location)?;
                self.record_operation(id);
            }
            Record::Checkpoint(checkpoint) => self.restore(checkpoint)?,
            Record::Moved { group, entries } => self.moved(group, cached_slots(entries, location))?,
            Record::Installed { group, upto, discard_later } => self.installed(group, upto, discard_later)?,
            Record::Mark => {}
            Record::Dropped(dropped) => self.dropped.extend(dropped),
            Record::Shards(shards) => self.shards.extend(shards),
        }
        Ok(())
    }

    pub(super) fn record_operation(&mut self, id: OperationId) {
        // Commit positions are logged late (LOG-9).
        if !self.last.is_some_and(|last| last.generation == id.generation && last.position > id.position) {
            self.last = Some(id);
        }
    }

    fn group(&mut self, group: GroupId) -> Result<&mut Group, String> {
        self.groups.get_mut(&group).ok_or_else(|| format!("{group} has no replica in this log"))
    }

    fn change(&mut self, id: OperationId, change: Change, location: Location) -> Result<(), String> {
        match change {
            Change::Create { group, replica, range } => {
                if self.dropped.contains(&(group, replica)) {
                    return Err(format!("RAFT-5: {group}: replica {replica} was dropped"));
                }
                let state = self.groups.entry(group).or_insert_with(|| Group::new(replica, range.clone()));
                if state.replica != replica || state.range != range {
                    return Err(format!(
                        "RAFT-5: {group} already has replica {} with range {:?}; cannot create replica {replica} \
                         with range {range:?}",
                        state.replica, state.range
                    ));
                }
            }
            Change::Vote { group, vote } => self.group(group)?.vote = Some((vote, id)),
            Change::Append { group, entries } => self.append(group, cached_slots(entries, location))?,
            Change::Truncate { group, last } => self.truncate(group, last)?,
            Change::Purge { group, upto } => self.purge(group, upto)?,
            Change::Committed { group, committed } => self.group(group)?.committed = committed,
            Change::Node(record) => {
                self.records.insert(record.name.clone(), record);
            }
            Change::Drop { group, replica } => {
                let state = self.group(group)?;
                if state.replica != replica {
                    return Err(format!(
                        "RAFT-5: {group} has replica {}; cannot drop replica {replica}",
                        state.replica
                    ));
                }
                let entries = std::mem::take(&mut state.entries);
                self.live.remove_all(entries);
                self.groups.remove(&group);
                self.dropped.insert((group, replica));
            }
        }
        Ok(())
    }

    fn truncate(&mut self, group: GroupId, last: Option<LogPosition>) -> Result<(), String> {
        let state = self.group(group)?;
        if let Some(purged) = state.purged
            && last.is_none_or(|last| last.index < purged.index)
        {
            return Err(format!(
                "{group}: cannot truncate to {last:?}, which is before the last purged entry {purged}"
            ));
        }
        let keep = next_index(last)?;
        // RAFT-2: there would be a hole before the next entry.
        if keep > next_index(state.last)? {
            return Err(format!(
                "RAFT-2: {group}: cannot truncate to {last:?}, which is after the last entry {:?}",
                state.last
            ));
        }
        let removed = state.entries.split_off(&keep);
        state.last = last;
        self.live.remove_all(removed);
        Ok(())
    }

    fn purge(&mut self, group: GroupId, upto: LogPosition) -> Result<(), String> {
        let state = self.group(group)?;
        if state.purged.is_some_and(|purged| purged.index >= upto.index) {
            return Ok(());
        }
        let from = next_index(Some(upto))?;
        state.purged = Some(upto);
        let kept = state.entries.split_off(&from);
        let removed = std::mem::replace(&mut state.entries, kept);
        if state.last.is_none_or(|last| last.index <= upto.index) {
            state.last = Some(upto);
        }
        self.live.remove_all(removed);
        Ok(())
    }

    fn installed(&mut self, group: GroupId, upto: LogPosition, discard_later: bool) -> Result<(), String> {
        let state = self.group(group)?;
        // The end of the log must never move before the last purged entry.
        if state.purged.is_some_and(|purged| purged.index >= upto.index) {
            return Ok(());
        }
        if discard_later {
            state.last = Some(upto);
            let removed = std::mem::take(&mut state.entries);
            self.live.remove_all(removed);
        }
        self.purge(group, upto)
    }

    pub(super) fn moved(&mut self, group: GroupId, slots: impl Iterator<Item = Slot>) -> Result<(), String> {
        self.group(group)?;
        let Some(state) = self.groups.get_mut(&group) else {
            return Ok(());
        };
        for moved in slots {
            let index = moved.position.index;
            let is_needed = state.contains(index);
            match state.entries.get_mut(&index) {
                Some(slot) if slot.position == moved.position => {
                    self.live.remove(slot.location.segment, slot.bytes);
                    slot.location = moved.location;
                    self.live.add(slot.location.segment, slot.bytes);
                    if slot.cached.is_none() && moved.cached.is_some() {
                        slot.cached = moved.cached;
                        self.cached_bytes += slot.bytes;
                        self.cache_order.push_back((group, index, slot.bytes));
                    }
                }
                Some(slot) => {
                    return Err(format!(
                        "{group}: moved entry {} conflicts with entry {}",
                        moved.position, slot.position
                    ));
                }
                // The entry's original batch was overwritten before this recovery.
                None if is_needed => {
                    self.live.add(moved.location.segment, moved.bytes);
                    state.entries.insert(index, Slot { cached: None, ..moved });
                }
                None => {}
            }
        }
        Ok(())
    }

    pub(super) fn append(&mut self, group: GroupId, slots: impl Iterator<Item = Slot>) -> Result<(), String> {
        for slot in slots {
            let (index, segment, bytes, is_cached) =
                (slot.position.index, slot.location.segment, slot.bytes, slot.cached.is_some());
            let state = self.group(group)?;
            let expected = next_index(state.last)?;
            // RAFT-2
            if index != expected {
                return Err(format!("RAFT-2: {group}: got entry {index}, expected entry {expected}"));
            }
            next_index(Some(slot.position))?;
            state.last = Some(slot.position);
            state.entries.insert(index, slot);
            self.live.add(segment, bytes);
            if is_cached {
                self.cached_bytes += bytes;
                self.cache_order.push_back((group, index, bytes));
            }
        }
        self.evict();
        Ok(())
    }

    fn evict(&mut self) {
        while self.cached_bytes > self.cache_bytes_max {
            let Some((group, index, bytes)) = self.cache_order.front().copied() else {
                break;
            };
            let slot = self.groups.get_mut(&group).and_then(|state| state.entries.get_mut(&index));
            if let Some(slot) = slot {
                // LOG-8
                let is_durable = slot.location.lsn <= self.durable;
                planted!(EvictedEarly => let is_durable = true);
                if !is_durable {
                    break;
                }
                slot.cached = None;
            }
            // Sizes are tracked by `cache_order`, so a truncated or purged entry counts until it reaches the front.
            self.cached_bytes -= bytes;
            self.cache_order.pop_front();
        }
    }

    /// Applies a checkpoint. It must contain all metadata, because earlier segments may be gone at the next startup.
    fn restore(&mut self, checkpoint: Checkpoint) -> Result<(), String> {
        let lists = |group: &GroupId| checkpoint.groups.iter().any(|saved| saved.group == *group);
        if let Some(group) = self.groups.keys().find(|group| !lists(group)) {
            return Err(format!("the checkpoint omits the existing group {group}"));
        }
        let lists = |name: &String| checkpoint.records.iter().any(|record| record.name == *name);
        if let Some(name) = self.records.keys().find(|name| !lists(name)) {
            return Err(format!("the checkpoint omits the existing node record '{name}'"));
        }
        for saved in checkpoint.groups {
            let (from, to) = (next_index(saved.purged)?, next_index(saved.last)?);
            // Otherwise indexes that were purged would be appended again.
            if from > to {
                return Err(format!(
                    "{}: the checkpoint's last entry {:?} is before its last purged entry {:?}",
                    saved.group, saved.last, saved.purged
                ));
            }
            let state =
                self.groups.entry(saved.group).or_insert_with(|| Group::new(saved.replica, saved.range.clone()));
            if state.replica != saved.replica || state.range != saved.range {
                return Err(format!(
                    "RAFT-5: {}: the checkpoint has replica {} with range {:?}, but the log has replica {} with \
                     range {:?}",
                    saved.group, saved.replica, saved.range, state.replica, state.range
                ));
            }
            state.vote = saved.vote;
            state.committed = saved.committed;
            state.purged = saved.purged;
            state.last = saved.last;
            let mut kept = state.entries.split_off(&from);
            let beyond = kept.split_off(&to);
            let below = std::mem::replace(&mut state.entries, kept);
            self.live.remove_all(below);
            self.live.remove_all(beyond);
        }
        for record in checkpoint.records {
            self.records.insert(record.name.clone(), record);
        }
        self.last = checkpoint.last;
        Ok(())
    }

    /// Returns the records that start the next segment. They contain all metadata.
    pub fn checkpoint(&self) -> Vec<Record> {
        let mut records = vec![Record::Checkpoint(self.build_checkpoint())];
        if !self.dropped.is_empty() {
            records.push(Record::Dropped(self.dropped.iter().copied().collect()));
        }
        if !self.shards.is_empty() {
            records.push(Record::Shards(self.shards.iter().copied().collect()));
        }
        records
    }

    fn build_checkpoint(&self) -> Checkpoint {
        Checkpoint {
            groups: self
                .groups
                .iter()
                .map(|(group, state)| GroupCheckpoint {
                    group: *group,
                    replica: state.replica,
                    range: state.range.clone(),
                    vote: state.vote,
                    purged: state.purged,
                    last: state.last,
                    committed: state.committed,
                })
                .collect(),
            records: self.records.values().cloned().collect(),
            last: self.last,
        }
    }

    /// Returns whether the group's log ends before `applied`, or has a different entry at that index.
    pub fn is_missing(&self, group: GroupId, applied: LogPosition) -> bool {
        self.groups.get(&group).is_some_and(|state| {
            let slot = state.entries.get(&applied.index);
            state.last.is_none_or(|last| last.index < applied.index)
                || slot.is_some_and(|slot| slot.position != applied)
        })
    }

    /// Returns the group and index of the first missing entry, if any (DUR-2).
    pub fn first_hole(&self) -> Option<(GroupId, u64)> {
        self.groups.iter().find_map(|(group, state)| {
            let from = state.purged.map_or(0, |purged| purged.index + 1);
            let to = state.last.map_or(0, |last| last.index + 1);
            let mut present = state.entries.range(from..).map(|(index, _)| index);
            (from..to).find(|index| present.next() != Some(index)).map(|index| (*group, index))
        })
    }

    /// Returns the size of the live entries in a segment.
    pub fn live_in(&self, segment: u64) -> usize {
        self.live.in_segment(segment)
    }

    /// Returns the total size of all live entries.
    pub fn live_bytes(&self) -> usize {
        self.live.total()
    }

    /// Returns the indexes of a segment's live entries, up to about `max_bytes` of entries.
    pub fn entries_in(&self, segment: u64, max_bytes: usize) -> Vec<(GroupId, Vec<u64>)> {
        let mut left = max_bytes.min(self.live_in(segment));
        let mut out = Vec::new();
        for (group, state) in &self.groups {
            let mut indexes = Vec::new();
            for (index, slot) in &state.entries {
                if left == 0 {
                    break;
                }
                if slot.location.segment == segment {
                    left = left.saturating_sub(slot.bytes);
                    indexes.push(*index);
                }
            }
            if !indexes.is_empty() {
                out.push((*group, indexes));
            }
        }
        out
    }

    /// Recomputes the result of [`Index::counted`] from the entries.
    #[cfg(test)]
    pub fn recount(&self) -> (BTreeMap<u64, usize>, usize) {
        let mut segments: BTreeMap<u64, usize> = BTreeMap::new();
        for slot in self.groups.values().flat_map(|state| state.entries.values()) {
            *segments.entry(slot.location.segment).or_default() += slot.bytes;
        }
        let total = segments.values().sum();
        (segments, total)
    }

    /// Returns the tracked live bytes, per segment and in total.
    #[cfg(test)]
    pub fn counted(&self) -> (BTreeMap<u64, usize>, usize) {
        self.live.counted()
    }
}
