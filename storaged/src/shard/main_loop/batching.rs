//! Collects the records of the next batch, and the steps that follow once they are durable.

use super::{AfterDurable, BatchWriter, Creating, Dropping, ExitReason, InternalRecord, Pending, ShardLoop, enqueue};
use crate::log::BATCH_BYTES_MAX;
use crate::log::batch::{Change, Record};
use crate::log::index::entry_bytes;
use crate::shard::threads::CreateReplica;
use mareedb_ipc::wire::OperationId;
use mareedb_ipc::wire::storage::ToStorage;
use mareedb_ipc::world::now;
use mareedb_planted::planted;

/// Maximum number of messages received in one loop iteration.
const MESSAGES_MAX: usize = 4096;

impl<W: BatchWriter> ShardLoop<W> {
    /// Collects the next batch from the worker threads' records and the messages in the ring.
    pub(super) fn collect_batch(&mut self) -> Result<Pending, ExitReason> {
        let mut pending = Pending::default();
        for record in std::mem::take(&mut self.internal) {
            self.accept_internal(record, &mut pending);
        }
        // Stop early enough that one more message of any size fits into the batch, and the batch into a segment.
        let quarter = usize::try_from(self.config.storage.segment_bytes / 4).unwrap_or(usize::MAX);
        let size_limit = quarter.min(BATCH_BYTES_MAX / 2);
        for _ in 0..MESSAGES_MAX {
            if pending.bytes > size_limit {
                break;
            }
            let Some((message, end, bytes)) = self.next_message()? else {
                break;
            };
            self.accept(message, end, bytes, &mut pending)?;
        }
        // LOG-9: commit positions are saved with the next log write, or once the log is idle.
        if std::mem::take(&mut self.log_commits) || !pending.records.is_empty() {
            pending.records.extend(self.take_commit_records());
        }
        Ok(pending)
    }

    /// Returns the next message with its end position in the ring and its size. Returns `None` while the shard is
    /// blocked.
    fn next_message(&mut self) -> Result<Option<(ToStorage, u64, usize)>, ExitReason> {
        if let Some(created) = self.creating.take_if(|creating| creating.done) {
            return Ok(Some((created.message, created.end, created.bytes)));
        }
        if self.is_blocked() {
            return Ok(None);
        }
        let start = self.receiver.cursor();
        let received = self.receiver.try_recv::<ToStorage>()?;
        Ok(received.map(|(message, end)| {
            let bytes = usize::try_from(end - start).unwrap_or(usize::MAX);
            (message, end, bytes)
        }))
    }

    /// Removes the commit positions that are not logged yet, and returns them as records.
    pub(super) fn take_commit_records(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.unlogged_commits)
            .into_iter()
            .map(|(group, (id, committed))| Record::Operation { id, change: Change::Committed { group, committed } })
            .collect()
    }

    fn accept_internal(&self, record: InternalRecord, pending: &mut Pending) {
        let log = self.log.lock();
        match record {
            InternalRecord::Installed(installed) => {
                let upto = installed.meta.last_applied;
                let record = upto.and_then(|upto| log.installed(installed.group, upto));
                pending.records.extend(record);
                pending.steps.push((None, AfterDurable::Installed(installed)));
            }
            InternalRecord::Moved(group, entries) => {
                pending.bytes += entries.iter().map(entry_bytes).sum::<usize>();
                pending.records.extend(log.moved(group, entries));
            }
            InternalRecord::Shard(shard) => {
                pending.records.extend((!log.index.shards.contains(&shard)).then(|| Record::Shards(vec![shard])));
                pending.steps.push((None, AfterDurable::Listed(shard)));
            }
        }
    }

    /// Adds a message to the next batch: a record if it is an operation, and the step to run once the batch is durable.
    fn accept(&mut self, message: ToStorage, end: u64, bytes: usize, pending: &mut Pending) -> Result<(), ExitReason> {
        let id = OperationId { generation: self.receiver.generation(), position: end };
        let is_logged = || {
            planted!(RedeliveryTaken => return false);
            self.log.lock().has(id)
        };
        let change = match message {
            ToStorage::Hello { attachment, number } => {
                pending.steps.push((Some(end), AfterDurable::Hello { attachment, number }));
                return Ok(());
            }
            ToStorage::Request { request, body } => {
                let action = AfterDurable::Request { request, body };
                pending.steps.push((Some(end), action));
                return Ok(());
            }
            // LOG-6: skip a redelivered operation that is already in the log.
            _ if is_logged() => {
                pending.steps.push((Some(end), AfterDurable::Operation));
                return Ok(());
            }
            ToStorage::CreateReplica { group, replica, range }
                if group.is_journal() || self.store.has(group, replica) =>
            {
                Change::Create { group, replica, range }
            }
            // A worker thread creates the replica before it is logged, because that would block the main loop on a slow
            // disk.
            ToStorage::CreateReplica { group, replica, ref range } => {
                let range = range.clone();
                enqueue(&self.threads.create, CreateReplica { group, replica, range })?;
                self.creating = Some(Creating { message, end, bytes, since: now(), done: false });
                return Ok(());
            }
            ToStorage::DropReplica { group, replica } => {
                self.unlogged_commits.remove(&group);
                self.dropping = Some(Dropping { end, since: now() });
                let change = Change::Drop { group, replica };
                pending.records.push(Record::Operation { id, change });
                pending.bytes += bytes;
                pending.steps.push((None, AfterDurable::Dropped(group, replica)));
                planted!(DropAcknowledgedEarly => pending.steps.push((Some(end), AfterDurable::Operation)));
                return Ok(());
            }
            ToStorage::SaveVote { group, vote } => Change::Vote { group, vote },
            ToStorage::Append { group, entries } => Change::Append { group, entries },
            ToStorage::Truncate { group, last } => Change::Truncate { group, last },
            ToStorage::Purge { group, upto } if group.is_journal() => Change::Purge { group, upto },
            ToStorage::Purge { group, upto } => {
                // The purge may be based on the persisted position of a tree that can no longer be opened.
                self.store.resume_unreadable(group, Some(upto));
                let persisted = self.store.persisted(group);
                let persisted = persisted.and_then(|meta| meta.last_applied);
                // The log is the state machine's write-ahead log: entries that are not persisted there must stay.
                if persisted.is_none_or(|at| at.index < upto.index) {
                    return Err(ExitReason::internal(format!(
                        "STO-PURGE: {group}: cannot purge up to {upto}, because the state is persisted only up to \
                         {persisted:?}"
                    )));
                }
                Change::Purge { group, upto }
            }
            // LOG-9: the commit position is saved with the next log write.
            ToStorage::SaveCommitted { group, committed } => {
                self.unlogged_commits.insert(group, (id, committed));
                pending.steps.push((Some(end), AfterDurable::Operation));
                return Ok(());
            }
            ToStorage::SaveNodeRecord { record } => Change::Node(record),
        };
        pending.records.push(Record::Operation { id, change });
        pending.bytes += bytes;
        pending.steps.push((Some(end), AfterDurable::Operation));
        Ok(())
    }
}
