//! The way to storaged: one ordered queue of writes, and behind it one of entries to apply. The main loop waits for neither.
//!
//! storaged begins a request only when all that is before it in the ring is durable. So a client's answer, which comes from applying, and a
//! block that is read for another node, are on this node's disk.

pub mod journal;
pub mod recovery;

use super::io::{GROUP, Io};
use crate::gateway_replies::{Call, GatewayReplies};
use crate::rt;
use crate::storage::apply::apply_upto;
use crate::storage::log_link::{LogLink, OnDurable};
use crate::storage::session::StorageSession;
use mareedb_ipc::wire::LogPosition;
use mareedb_ipc::wire::lasting::forwarded::ConsensusError;
use mareedb_ipc::wire::lasting::log::LogEntry;
use mareedb_ipc::wire::storage::{StorageAnswer, StorageRequest, ToStorage};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{mpsc, oneshot};

/// What an operation or an entry counts beside its payload.
const EXTRA_BYTES: usize = 32;

enum Write {
    /// With the bytes of all operations up to its end.
    Operation(ToStorage, u64),
    /// Called when all before it is in the ring.
    Then(Box<dyn FnOnce() + Send>),
}

enum Apply {
    /// With the calls that get the outcomes, by index.
    Upto(LogPosition, Vec<(u64, Call)>),
    /// A request that sees the state between two blocks.
    Between(StorageRequest, oneshot::Sender<StorageAnswer>),
}

/// Both queues.
pub(crate) struct Storage {
    link: Arc<LogLink>,
    writes: mpsc::UnboundedSender<Write>,
    applies: mpsc::UnboundedSender<Apply>,
    /// Bytes of all operations so far.
    queued: u64,
    /// The same of those that are on disk.
    durable: Arc<AtomicU64>,
    applied: Arc<Mutex<Option<LogPosition>>>,
}

/// Bytes of entries, about.
pub(super) fn entry_bytes(entries: &[LogEntry]) -> usize {
    entries.iter().map(|entry| entry.body.payload_bytes() + EXTRA_BYTES).sum()
}

impl Storage {
    /// Starts the tasks behind the queues. They end when this is dropped.
    pub(super) fn start(io: &Io) -> Storage {
        let (writes, to_write) = mpsc::unbounded_channel();
        let (applies, to_apply) = mpsc::unbounded_channel();
        let storage = Storage {
            link: io.link.clone(),
            writes,
            applies,
            queued: 0,
            durable: Arc::default(),
            applied: Arc::default(),
        };
        rt::spawn(write(io.link.clone(), to_write, storage.durable.clone()));
        rt::spawn(apply(io.link.clone(), io.replies.clone(), to_apply, storage.applied.clone()));
        storage
    }

    /// Queues an operation.
    pub(super) fn write(&mut self, operation: ToStorage) {
        let bytes = match &operation {
            ToStorage::Append { entries, .. } => entry_bytes(entries),
            _ => 0,
        };
        self.queued += (bytes + EXTRA_BYTES) as u64;
        let _ = self.writes.send(Write::Operation(operation, self.queued));
    }

    /// The end of all operations so far, for [`Storage::is_durable`].
    pub(super) fn mark(&self) -> u64 {
        self.queued
    }

    /// Whether all operations before the mark are on disk.
    pub(super) fn is_durable(&self, mark: u64) -> bool {
        self.durable.load(Ordering::Relaxed) >= mark
    }

    /// Whether so much waits for the disk that no more blocks are taken.
    pub(super) fn is_congested(&self) -> bool {
        self.queued - self.durable.load(Ordering::Relaxed) > self.link.capacity()
    }

    /// The last entry that storaged has applied.
    pub(super) fn applied(&self) -> Option<LogPosition> {
        *self.applied.lock()
    }

    fn then(&self, call: impl FnOnce() + Send + 'static) {
        let _ = self.writes.send(Write::Then(Box::new(call)));
    }

    fn then_apply(&self, apply: Apply) {
        let applies = self.applies.clone();
        self.then(move || drop(applies.send(apply)));
    }

    /// Has the entries that are queued applied, and answers the calls with the outcomes at their indexes.
    pub(super) fn apply(&self, upto: LogPosition, calls: Vec<(u64, Call)>) {
        self.then_apply(Apply::Upto(upto, calls));
    }

    /// A request that is made when all that is queued is applied. Nothing more is applied before its answer.
    pub(super) fn between_blocks(
        &self,
        request: StorageRequest,
    ) -> impl Future<Output = Option<StorageAnswer>> + use<> {
        let (reply, answer) = oneshot::channel();
        self.then_apply(Apply::Between(request, reply));
        async move { answer.await.ok() }
    }

    /// Reads the group's log from an index on, with what is queued now. At least one entry, if the log has that index.
    pub(super) fn read(&self, from: u64, to: u64, max_bytes: usize) -> impl Future<Output = Vec<LogEntry>> + use<> {
        let (reply, is_in_ring) = oneshot::channel();
        self.then(move || {
            let _ = reply.send(());
        });
        let link = self.link.clone();
        async move {
            let _ = is_in_ring.await;
            read_log(&link, GROUP, from..to, max_bytes).await
        }
    }
}

/// Reads entries in as many requests as it takes, until they have about so many bytes or the log ends.
pub(super) async fn read_log(
    link: &LogLink,
    group: mareedb_ipc::wire::GroupId,
    mut range: std::ops::Range<u64>,
    bytes: usize,
) -> Vec<LogEntry> {
    let (mut all, mut left) = (Vec::new(), bytes);
    while !range.is_empty() && left > 0 {
        let max_bytes = u32::try_from(left.min(link.message_max() / 2)).unwrap_or(u32::MAX);
        let request = StorageRequest::ReadLog { group, from: range.start, to: range.end, max_bytes };
        let StorageAnswer::Log { entries } = link.request(request).await else {
            break;
        };
        if entries.first().is_none_or(|first| first.position.index != range.start) {
            break;
        }
        range.start += entries.len() as u64;
        left = left.saturating_sub(entry_bytes(&entries));
        all.extend(entries);
    }
    all
}

async fn write(link: Arc<LogLink>, mut writes: mpsc::UnboundedReceiver<Write>, durable: Arc<AtomicU64>) {
    while let Some(write) = writes.recv().await {
        match write {
            Write::Operation(operation, end) => {
                let durable = durable.clone();
                let passed = move || durable.store(end, Ordering::Relaxed);
                link.send(&operation, OnDurable::Call(Box::new(passed))).await;
            }
            Write::Then(call) => call(),
        }
    }
}

async fn apply(
    link: Arc<LogLink>,
    replies: Arc<GatewayReplies>,
    mut applies: mpsc::UnboundedReceiver<Apply>,
    applied: Arc<Mutex<Option<LogPosition>>>,
) {
    let session = StorageSession::new(link);
    let mut next = applies.recv().await;
    while let Some(first) = next.take() {
        match first {
            Apply::Between(request, reply) => drop(reply.send(session.request(request).await)),
            Apply::Upto(mut upto, calls) => {
                let mut calls: BTreeMap<u64, Call> = calls.into_iter().collect();
                // All blocks that wait are applied at once.
                while let Ok(more) = applies.try_recv() {
                    let Apply::Upto(end, more_calls) = more else {
                        next = Some(more);
                        break;
                    };
                    upto = upto.max(end);
                    calls.extend(more_calls);
                }
                let answer = |call, outcome| replies.proposed(call, Ok(outcome));
                match apply_upto(&session, GROUP, upto, &mut calls, answer).await {
                    Ok(()) => *applied.lock() = Some(upto),
                    Err(why) => tracing::error!(%upto, why, "decided blocks are not applied"),
                }
                // As in quarantine. The gateway sends them again, with the same identity.
                for call in calls.into_values() {
                    replies.proposed(call, Err(ConsensusError::Uncertain));
                }
            }
        }
        if next.is_none() {
            next = applies.recv().await;
        }
    }
}
