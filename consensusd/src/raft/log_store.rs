//! Implements openraft's log storage on top of the log channel.
//!
//! - RAFT-6: `append` publishes entries to the ring *before* adding them to the tail cache, from which they are
//!   replicated. No entry is therefore replicated while a crash of this process could still lose it.
//! - `get_log_state` returns only durable entries, because it is called once, on the state that storaged recovered.
//! - Only `save_vote` waits for the disk. While storaged is down, append callbacks stay pending, so openraft sees no
//!   storage error.

use super::C;
use super::convert::{encode_membership, from_entry, from_vote, log_id, position, to_entry, to_vote};
use super::log_size::Marks;
use super::tail_cache::{Tail, TailCache};
use super::timeline::Timeline;
use crate::rpc::PeerRpc;
use crate::storage::log_link::{LogLink, OnDurable};
use crate::storage::unexpected_response;
use mareedb_ipc::wire::stable::log::LogEntry;
use mareedb_ipc::wire::storage::{ReplicaState, StorageRequest, StorageResponse, ToStorage};
use mareedb_ipc::wire::{GroupId, LogPosition};
use mareedb_planted::planted;
use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The maximum size in bytes of the entries in one response from storaged.
const READ_BYTES_MAX: u32 = 1 << 20;
/// The maximum size in bytes of the entries in one append operation or one request to a peer. A single entry may exceed
/// it.
const BATCH_BYTES_MAX: usize = mareedb_config::bounds::BATCH_BYTES_MAX;

/// The per-entry overhead in memory and in messages: position, lengths and allocations.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The log of a group.
#[derive(Clone)]
pub struct LogStore {
    group: GroupId,
    link: Arc<LogLink>,
    inner: Arc<Mutex<Inner>>,
    cache: Arc<TailCache>,
    batch_bytes_max: usize,
    rpc: Option<Arc<PeerRpc>>,
    timeline: Timeline,
}

struct Inner {
    purged: Option<LogIdOf<C>>,
    last: Option<LogIdOf<C>>,
    vote: Option<VoteOf<C>>,
    committed: Option<LogIdOf<C>>,
    /// The newest entries, contiguous up to `last`.
    tail: VecDeque<(EntryOf<C>, usize)>,
    marks: Marks,
    /// The index after the last entry known to be durable. A truncation replaces the counter, so that earlier appends
    /// that complete later cannot mark the replacement entries as durable.
    durable: Arc<AtomicU64>,
}

impl LogStore {
    /// Creates the log from the state that storaged recovered. `cache` bounds its cached entries. Batches are sized
    /// to fit both the log channel and a peer frame of `peer_message_max` bytes.
    pub fn recovered(
        link: Arc<LogLink>,
        state: &ReplicaState,
        cache: Arc<TailCache>,
        peer_message_max: usize,
    ) -> LogStore {
        let next = state.last.map_or(0, |last| last.index + 1);
        let first = state.purged.map_or(0, |purged| purged.index + 1);
        LogStore {
            group: state.group,
            // Use half the message size, because the accounted size of entries is smaller than their encoded size.
            batch_bytes_max: BATCH_BYTES_MAX.min(link.message_max() / 2).min(peer_message_max / 2),
            link,
            inner: Arc::new(Mutex::new(Inner {
                purged: state.purged.map(log_id),
                last: state.last.map(log_id),
                vote: state.vote.as_ref().and_then(|(vote, _)| to_vote(vote).ok()),
                committed: state.committed.map(log_id),
                tail: VecDeque::new(),
                marks: Marks::recovered(first, next),
                durable: Arc::new(AtomicU64::new(next)),
            })),
            cache,
            rpc: None,
            timeline: Timeline::default(),
        }
    }

    /// Returns the timestamps of the entries' replication steps.
    pub fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// Additionally bounds requests to peers by the cluster-wide command limit.
    pub fn with_command_limit(self, rpc: Arc<PeerRpc>) -> LogStore {
        LogStore { rpc: Some(rpc), ..self }
    }

    /// Returns the maximum size in bytes of the entries in one request to a peer. A single entry may exceed it.
    fn sent_bytes_max(&self) -> usize {
        let limit = self.rpc.as_ref().map(|all| all.command_limit().effective().bytes);
        // Use half the limit, for the same reason as in `batch_bytes_max`.
        let peer_limit = limit.map_or(usize::MAX, |bytes| bytes / 2);
        self.batch_bytes_max.min(peer_limit)
    }

    /// Returns the position of the last entry, whether or not it is durable.
    pub fn last(&self) -> Option<LogPosition> {
        self.inner.lock().last.as_ref().map(position)
    }

    /// Returns the position of the last entry known to be durable. Its term is known only while the entry is cached or
    /// is the last in the log.
    pub fn durable(&self) -> Option<LogPosition> {
        self.inner.lock().last_durable().as_ref().map(position)
    }

    /// Returns the approximate size of the log in bytes.
    pub fn size(&self) -> u64 {
        self.inner.lock().marks.size()
    }

    /// Returns the number of entries in the log.
    pub fn entry_count(&self) -> u64 {
        let inner = self.inner.lock();
        let next = inner.last.map_or(0, |last| last.index + 1);
        next.saturating_sub(inner.first())
    }

    /// Returns the index up to which to purge so that about `bytes` remain, or `None` if the log is not larger than
    /// that.
    pub fn purge_index_for_bytes(&self, bytes: u64) -> Option<u64> {
        let inner = self.inner.lock();
        let first = inner.first();
        let upto = inner.marks.purge_index(bytes);
        upto.filter(|upto| *upto >= first)
    }

    /// Returns the index up to which to purge so that `entries` entries remain, or `None` if the log is not longer than
    /// that.
    pub fn purge_index_for_entries(&self, entries: u64) -> Option<u64> {
        let inner = self.inner.lock();
        let upto = inner.last?.index.checked_sub(entries)?;
        Some(upto).filter(|upto| *upto >= inner.first())
    }

    /// Adds a batch of entries, each with its size, to the tail cache.
    fn publish(&self, entries: Vec<(EntryOf<C>, usize)>) {
        let Some(last) = entries.last().map(|(entry, _)| entry.log_id.index) else { return };
        let bytes = entries.iter().map(|(_, size)| size).sum();
        let mut inner = self.inner.lock();
        for (entry, size) in entries {
            inner.add(self.group, entry, size);
        }
        drop(inner);
        self.cache.add(Arc::<Mutex<Inner>>::downgrade(&self.inner), last, bytes);
    }

    /// Removes the entries after `last` from memory.
    fn forget_after(&self, last: Option<LogIdOf<C>>) {
        self.timeline.truncated(last.map(|last| last.index));
        let mut inner = self.inner.lock();
        let keep = last.map_or(0, |last| last.index + 1);
        while inner.tail.back().is_some_and(|(entry, _)| entry.log_id.index >= keep) {
            inner.tail.pop_back();
        }
        inner.marks.truncate(keep);
        inner.last = last;
        inner.assert_tail_is_contiguous(self.group);
        let durable = inner.durable.load(Ordering::Relaxed).min(keep);
        inner.durable = Arc::new(AtomicU64::new(durable));
    }
}

/// Returns the accounted size of an entry in bytes. Only membership entries, which are rare, are encoded to measure
/// them.
fn cost(entry: &EntryOf<C>) -> usize {
    let payload = match &entry.payload {
        EntryPayload::Blank => 0,
        EntryPayload::Normal(payload) => payload.0.len(),
        EntryPayload::Membership(membership) => encode_membership(membership).len(),
    };
    ENTRY_OVERHEAD_BYTES + payload
}

/// Returns the [`cost`] of an entry in storaged's representation.
fn wire_cost(entry: &LogEntry) -> usize {
    ENTRY_OVERHEAD_BYTES + entry.body.payload_bytes()
}

impl Inner {
    fn last_durable(&self) -> Option<LogIdOf<C>> {
        let last = self.last?;
        let next = self.durable.load(Ordering::Relaxed);
        if next > last.index {
            return Some(last);
        }
        let index = next.checked_sub(1)?;
        self.cached(index, next)
            .first()
            .map(|entry| entry.log_id)
            .or(self.purged.filter(|purged| purged.index == index))
    }

    /// Returns the index of the first entry, or the next index if the log is empty.
    fn first(&self) -> u64 {
        self.purged.map_or(0, |purged| purged.index + 1)
    }

    /// Returns the index of the first cached entry, or the next index if the cache is empty.
    fn cached_from(&self) -> u64 {
        self.tail.front().map_or_else(|| self.last.map_or(0, |last| last.index + 1), |(entry, _)| entry.log_id.index)
    }

    fn cached_with_sizes(&self, from: u64, to: u64) -> impl Iterator<Item = &(EntryOf<C>, usize)> {
        let first = self.cached_from();
        let skip = usize::try_from(from.saturating_sub(first)).unwrap_or(usize::MAX);
        let take = usize::try_from(to.saturating_sub(from.max(first))).unwrap_or(usize::MAX);
        self.tail.iter().skip(skip).take(take)
    }

    fn cached(&self, from: u64, to: u64) -> Vec<EntryOf<C>> {
        self.cached_with_sizes(from, to).map(|(entry, _)| entry.clone()).collect()
    }

    /// Adds an entry to the tail cache, making it visible to readers. The entry must already be in the ring.
    fn add(&mut self, group: GroupId, entry: EntryOf<C>, size: usize) {
        // RAFT-2: the log has no holes.
        let expected = self.last.map_or(0, |last| last.index + 1);
        assert_eq!(entry.log_id.index, expected, "RAFT-2: {group} has a hole");
        self.marks.append(expected, size as u64);
        self.last = Some(entry.log_id);
        self.tail.push_back((entry, size));
        self.assert_tail_is_contiguous(group);
    }

    /// Removes the entries up to an index from the tail cache.
    fn evict(&mut self, upto: u64) {
        while self.tail.pop_front_if(|(entry, _)| entry.log_id.index <= upto).is_some() {}
        // Otherwise every group would keep the capacity of its busiest moment.
        if self.tail.len() < self.tail.capacity() / 4 {
            self.tail.shrink_to(2 * self.tail.len());
        }
    }

    /// Readers find a cached entry by its offset, so a gap would give them the wrong one.
    fn assert_tail_is_contiguous(&self, group: GroupId) {
        let cached_last = self.tail.front().map(|(first, _)| first.log_id.index + (self.tail.len() as u64 - 1));
        assert!(
            cached_last.is_none() || cached_last == self.last.map(|last| last.index),
            "RAFT-2: the cached entries of {group} do not end with its last entry"
        );
    }
}

impl Tail for Mutex<Inner> {
    fn evict(&self, upto: u64) {
        self.lock().evict(upto);
    }
}

impl LogStore {
    /// Returns whether the log has advanced past `entry` without including it: either it has a different entry at that
    /// index, or it ends before that index in a later term.
    ///
    /// # Errors
    /// Returns an error if the log cannot be read.
    pub async fn bypasses(&self, entry: LogPosition) -> io::Result<bool> {
        let Some(last) = self.last().filter(|last| *last > entry) else {
            return Ok(false);
        };
        let stored = self.read(entry.index, entry.index + 1, 0).await?;
        Ok(last.index < entry.index || stored.iter().any(|it| position(&it.log_id) != entry))
    }

    /// Reads the existing entries in `[from, to)`, up to `bytes_max` bytes but at least one entry.
    async fn read(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<EntryOf<C>>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut next = from;
        loop {
            // Recompute the bounds after each response, because entries may have been evicted from the cache or
            // truncated in the meantime.
            let (cached_from, end) = {
                let inner = self.inner.lock();
                next = next.max(inner.first());
                let end = to.min(inner.last.map_or(0, |last| last.index + 1));
                let cached_from = inner.cached_from();
                if next >= cached_from {
                    for (entry, size) in inner.cached_with_sizes(next, end) {
                        if !entries.is_empty() && bytes + size > bytes_max {
                            break;
                        }
                        bytes += size;
                        entries.push(entry.clone());
                    }
                    return Ok(entries);
                }
                (cached_from, end)
            };
            if next >= end {
                return Ok(entries);
            }
            // Read evicted entries from storaged. They were published to its ring before this request.
            let response = self
                .link
                .request(StorageRequest::ReadLog {
                    group: self.group,
                    from: next,
                    to: end.min(cached_from),
                    max_bytes: u32::try_from(self.batch_bytes_max).unwrap_or(READ_BYTES_MAX),
                })
                .await;
            let read = match response {
                StorageResponse::Log { entries } => entries,
                StorageResponse::Failed { message } => return Err(io::Error::other(message)),
                other => return Err(io::Error::other(unexpected_response(&other))),
            };
            if read.is_empty() {
                return Err(io::Error::other(format!("{}: entries {next}..{end} are not in the log", self.group)));
            }
            for entry in read {
                let size = wire_cost(&entry);
                if !entries.is_empty() && bytes + size > bytes_max {
                    return Ok(entries);
                }
                if entry.position.index != next {
                    return Err(io::Error::other(format!(
                        "{}: requested entry {next}, but storaged returned {}",
                        self.group, entry.position
                    )));
                }
                bytes += size;
                next += 1;
                entries.push(to_entry(entry)?);
            }
        }
    }
}

fn bounds(range: impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<C> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<EntryOf<C>>, io::Error> {
        let (from, to) = bounds(range);
        self.read(from, to, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<EntryOf<C>>, io::Error> {
        // These entries are sent to a peer and must fit in a frame.
        self.read(start, end, self.sent_bytes_max()).await
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf<C>>, io::Error> {
        Ok(self.inner.lock().vote)
    }
}

impl RaftLogStorage<C> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<C>, io::Error> {
        let inner = self.inner.lock();
        Ok(LogState { last_purged_log_id: inner.purged, last_log_id: inner.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> Result<(), io::Error> {
        let operation = ToStorage::SaveVote { group: self.group, vote: from_vote(vote) };
        planted!(VoteNotAwaited => {
            self.link.send(&operation, OnDurable::Nothing).await;
            self.inner.lock().vote = Some(*vote);
            return Ok(());
        });
        self.link.send_durably(&operation).await;
        self.inner.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> Result<(), io::Error> {
        if let Some(committed) = &committed {
            self.timeline.committed(committed.index);
        }
        self.inner.lock().committed = committed;
        let operation = ToStorage::SaveCommitted { group: self.group, committed: committed.as_ref().map(position) };
        // The request to apply the entries follows.
        self.link.send_with_next(&operation).await;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogIdOf<C>>, io::Error> {
        Ok(self.inner.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = EntryOf<C>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut callback = Some(callback);
        let mut entries = entries.into_iter().peekable();
        loop {
            let mut batch = Vec::new();
            let mut published = Vec::new();
            let mut bytes = 0;
            while let Some(entry) = entries.next() {
                let wire = from_entry(&entry);
                let size = wire_cost(&wire);
                bytes += size;
                batch.push(wire);
                published.push((entry, size));
                let next = entries.peek().map(cost);
                if next.is_some_and(|next| bytes + next > self.batch_bytes_max) {
                    break;
                }
            }
            let next = published.last().map(|(entry, _)| entry.log_id.index + 1);
            let last_batch = entries.peek().is_none();
            planted!(AppendNotAwaited if last_batch && next.is_some() => if let Some(callback) = callback.take() {
                callback.io_completed(Ok(()));
            });
            let on_durable = match (last_batch, next, callback.take()) {
                (true, Some(next), Some(callback)) => {
                    let durable = self.inner.lock().durable.clone();
                    let timeline = self.timeline.clone();
                    OnDurable::Call(Box::new(move || {
                        durable.store(next, Ordering::Relaxed);
                        timeline.durable(next - 1);
                        callback.io_completed(Ok(()));
                    }))
                }
                (true, None, Some(callback)) => {
                    // Nothing to append.
                    callback.io_completed(Ok(()));
                    return Ok(());
                }
                (_, _, unused) => {
                    callback = unused;
                    OnDurable::Nothing
                }
            };
            let operation = ToStorage::Append { group: self.group, entries: batch };
            self.link.send(&operation, on_durable).await;
            if let Some(next) = next {
                self.timeline.logged(next - 1);
            }
            // RAFT-6: the entries become visible to readers only after they are in the ring.
            self.publish(published);
            if last_batch {
                return Ok(());
            }
        }
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<C>>) -> Result<(), io::Error> {
        if self.last().map(|own| own.index) <= last.map(|last| last.index) {
            // There is nothing to remove. `last` may be past the end of the log, which must not move.
            return Ok(());
        }
        let committed = self.inner.lock().committed;
        assert!(
            committed.map(|at| at.index) <= last.map(|last| last.index),
            "RAFT-7: cannot truncate {} after {last:?}, because {committed:?} is committed",
            self.group
        );
        let operation = ToStorage::Truncate { group: self.group, last: last.as_ref().map(position) };
        planted!(TruncationIgnored => {
            self.forget_after(last);
            return Ok(());
        });
        self.link.send(&operation, OnDurable::Nothing).await;
        self.forget_after(last);
        Ok(())
    }

    async fn purge(&mut self, upto: LogIdOf<C>) -> Result<(), io::Error> {
        let operation = ToStorage::Purge { group: self.group, upto: position(&upto) };
        self.link.send(&operation, OnDurable::Nothing).await;
        let mut inner = self.inner.lock();
        inner.evict(upto.index);
        inner.marks.purge(upto.index + 1);
        inner.purged = Some(upto);
        inner.durable.fetch_max(upto.index + 1, Ordering::Relaxed);
        if inner.last.is_none_or(|last| last.index < upto.index) {
            inner.last = Some(upto);
        }
        inner.assert_tail_is_contiguous(self.group);
        Ok(())
    }
}

/// Returns the accounted size of a request's entries in bytes.
pub fn request_bytes(entries: &[EntryOf<C>]) -> usize {
    entries.iter().map(cost).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::empty_replica;
    use futures::FutureExt;
    use mareedb_ipc::testing::NodeInProcess;
    use mareedb_ipc::wire::stable::log::KeyRange;
    use mareedb_ipc::wire::{FIRST_DATA_GROUP, ReplicaId};
    use mareedb_ipc::{Channel, Role, Sender};
    use std::panic::AssertUnwindSafe;

    fn at(index: u64) -> LogPosition {
        LogPosition { term: 1, index }
    }

    /// Returns a log with last index 5 and commit index 3.
    fn recovered(sender: Sender) -> LogStore {
        let empty = empty_replica(FIRST_DATA_GROUP, ReplicaId(1), KeyRange::full());
        let state = ReplicaState { last: Some(at(5)), committed: Some(at(3)), ..empty };
        let link = LogLink::new(sender, Arc::default());
        LogStore::recovered(link, &state, TailCache::new(1 << 20), 1 << 20)
    }

    #[tokio::test]
    async fn log_bypasses_a_missing_entry_only_after_advancing_past_it() {
        let node = NodeInProcess::small("{}");
        let mut consensus = node.attach(Role::Consensus);
        let log = recovered(consensus.sender(Role::Storage, Channel::Log(0)));
        for (term, index) in [(1, 6), (3, 7), (3, 8)] {
            let entry = EntryOf::<C> { log_id: log_id(LogPosition { term, index }), payload: EntryPayload::Blank };
            log.inner.lock().add(log.group, entry, 1);
        }
        for (term, index, expected) in
            [(1, 6, false), (3, 8, false), (3, 9, false), (4, 7, false), (2, 7, true), (2, 9, true)]
        {
            let found = log.bypasses(LogPosition { term, index }).await;
            assert_eq!(found.unwrap(), expected, "{index}@{term}");
        }
    }

    #[tokio::test]
    async fn ram_2_the_groups_of_a_shard_share_one_tail_cache() {
        let node = NodeInProcess::small("{}");
        let mut consensus = node.attach(Role::Consensus);
        let link = LogLink::new(consensus.sender(Role::Storage, Channel::Log(0)), Arc::default());
        let (state, cache) = (empty_replica(FIRST_DATA_GROUP, ReplicaId(1), KeyRange::full()), TailCache::new(1_000));
        let logs = Vec::from_iter((0..20).map(|_| LogStore::recovered(link.clone(), &state, cache.clone(), 1 << 20)));
        let append = |log: &LogStore| {
            let log_id = log_id(at(log.entry_count()));
            log.publish(vec![(EntryOf::<C> { log_id, payload: EntryPayload::Blank }, 100)]);
        };
        let cached = || Vec::from_iter(logs.iter().map(|log| log.inner.lock().tail.len()));
        logs.iter().cycle().take(100).for_each(append);
        assert_eq!(cached(), [[0; 10], [1; 10]].concat(), "RAM-2");
        // A busy group takes the memory of the idle ones.
        (0..100).for_each(|_| append(&logs[0]));
        assert_eq!(cached(), [&[10][..], &[0; 19]].concat());
    }

    #[tokio::test]
    async fn raft_7_committed_entries_are_not_truncated() {
        let node = NodeInProcess::small("{}");
        let mut consensus = node.attach(Role::Consensus);
        let mut log = recovered(consensus.sender(Role::Storage, Channel::Log(0)));
        log.truncate_after(Some(log_id(at(3)))).await.unwrap();
        assert_eq!(log.last(), Some(at(3)));
        let truncation = AssertUnwindSafe(log.truncate_after(Some(log_id(at(2))))).catch_unwind();
        let panic = truncation.await.expect_err("truncating a committed entry should panic");
        let text = panic.downcast_ref::<String>().expect("the panic payload should be a string");
        assert!(text.starts_with("RAFT-7"), "{text}");
    }
}
