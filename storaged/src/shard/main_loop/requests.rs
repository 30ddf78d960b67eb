//! Responds to `Hello` messages and dispatches requests when the ring's head reaches them.

use super::{AfterDurable, InternalRecord, ShardLoop};
use crate::exit::ExitReason;
use crate::log::batch::{Change, Record};
use crate::shard::apply_queue::ApplyJob;
use crate::shard::threads::{MaintenanceJob, ReadJob, Request};
use crate::shard::writer::BatchWriter;
use flume::Sender;
use mareedb_ipc::wire::stable::log::SnapshotMeta;
use mareedb_ipc::wire::storage::{FromStorage, ReplicaState, StorageRequest};
use mareedb_ipc::wire::{GroupId, LogPosition};

impl<W: BatchWriter> ShardLoop<W> {
    /// Returns the last commit position that consensusd sent, whether it is unlogged, in the pending batch, or
    /// `logged`.
    fn committed(&self, group: GroupId, logged: Option<LogPosition>) -> Option<LogPosition> {
        if let Some((_, committed)) = self.unlogged_commits.get(&group) {
            return *committed;
        }
        let records = self.pending.iter().flat_map(|pending| &pending.records);
        records
            .filter_map(|record| match record {
                Record::Operation { change: Change::Committed { group: of, committed }, .. } if *of == group => {
                    Some(*committed)
                }
                _ => None,
            })
            .next_back()
            .unwrap_or(logged)
    }

    /// Returns whether the state can be sent to a new consensusd.
    ///
    /// The previous consensusd's requests to the apply threads may still change the state. An entry that is applied
    /// later would make the persisted state newer than the reported applied state. A snapshot that is installed later
    /// would remove entries up to a position that the new consensusd does not know, so its next append would leave a
    /// hole (RAFT-2).
    pub(crate) fn is_settled(&self, durable: u64) -> bool {
        {
            let mut reports = self.reports.lock();
            if reports.applies_done != self.applies_sent || !reports.installed.is_empty() {
                reports.ring_after_apply = true;
                return false;
            }
        }
        let installs = |action: &AfterDurable| matches!(action, AfterDurable::Installed(_));
        let mut pending = self.pending.iter().flat_map(|pending| &pending.steps);
        let mut internal = self.internal.iter();
        let mut queued = self.queue.iter();
        !internal.any(|record| matches!(record, InternalRecord::Installed(_)))
            && !pending.any(|(_, action)| installs(action))
            && !queued.any(|step| step.lsn > durable && installs(&step.action))
    }

    /// Sends the state to a new consensusd. Everything in the ring before its Hello is durable now.
    pub(super) fn send_recovered(&self, attachment: u64, number: u64) {
        let empty_meta = || SnapshotMeta { last_applied: None, membership: None };
        let log = self.log.lock();
        let replicas = log
            .index
            .groups
            .iter()
            .map(|(group, state)| ReplicaState {
                group: *group,
                replica: state.replica,
                range: state.range.clone(),
                vote: state.vote,
                purged: state.purged,
                last: state.last,
                committed: self.committed(*group, state.committed),
                applied: self.store.applied(*group).unwrap_or_else(empty_meta),
                persisted: self.store.persisted(*group).unwrap_or_else(empty_meta),
            })
            .collect();
        let message = FromStorage::Recovered {
            attachment,
            number,
            generation: self.receiver.generation(),
            replicas,
            dropped: log.index.dropped.iter().map(|(_, replica)| *replica).collect(),
            records: log.index.records.values().cloned().collect(),
        };
        drop(log);
        self.responder.send(&message);
    }

    /// Dispatches a request to its worker thread, so that different kinds of request do not wait for each other's disk
    /// I/O.
    pub(super) fn dispatch(&mut self, number: u64, body: StorageRequest) -> Result<(), ExitReason> {
        let request = Request { number, body };
        match request.body {
            StorageRequest::Apply { group, .. }
            | StorageRequest::FinishInstall { group, .. }
            | StorageRequest::FinishRebuild { group, .. }
            | StorageRequest::CloneFromParent { group, .. } => {
                self.applies_sent += 1;
                self.applies.push(group, ApplyJob::Request(request));
                Ok(())
            }
            StorageRequest::ReadLog { .. }
            | StorageRequest::Read(_)
            | StorageRequest::Partitions
            | StorageRequest::Decisions { .. }
            | StorageRequest::Holds { .. }
            | StorageRequest::ChainStatus { .. }
            | StorageRequest::Chain { .. } => enqueue(&self.threads.read, ReadJob::Request(request)),
            StorageRequest::BuildSnapshot { .. } => {
                enqueue(&self.threads.maintenance, MaintenanceJob::BuildSnapshot(request))
            }
            _ => enqueue(&self.threads.snapshots, request),
        }
    }
}

/// Queues a job without blocking. The number of outstanding consensusd requests bounds the queue.
pub(super) fn enqueue<T>(thread: &Sender<T>, job: T) -> Result<(), ExitReason> {
    thread.send(job).map_err(|_| ExitReason::internal("a storage worker thread has exited"))
}
