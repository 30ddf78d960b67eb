//! The validator's interface to storaged: an ordered write queue, followed by an apply queue. The main loop blocks on
//! neither.
//!
//! storaged starts a request only when everything before it in the ring is durable. A block is therefore on this node's
//! disk before a client receives its outcome or a peer fetches it.

pub mod journal;
pub mod recovery;

use super::io::{GROUP, Io};
use crate::gateway_replies::{Call, GatewayReplies};
use crate::rt;
use crate::storage::apply::apply_upto;
use crate::storage::log_link::{LogLink, OnDurable};
use crate::storage::session::StorageSession;
use mareedb_ipc::wire::LogPosition;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::log::LogEntry;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse, ToStorage};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{mpsc, oneshot};

/// Estimated overhead of an operation or entry, in addition to its payload.
const EXTRA_BYTES: usize = 32;

enum Write {
    /// An operation, and the cumulative size of all operations up to and including it.
    Operation(ToStorage, u64),
    /// A callback that runs once all earlier operations are in the ring.
    Then(Box<dyn FnOnce() + Send>),
}

enum Apply {
    /// Applies the log up to a position. The calls receive the outcomes at their indexes.
    Upto(LogPosition, Vec<(u64, Call)>),
    /// A request that sees the state between two blocks.
    Between(StorageRequest, oneshot::Sender<StorageResponse>),
}

/// The write queue and the apply queue.
pub(crate) struct Storage {
    link: Arc<LogLink>,
    writes: mpsc::UnboundedSender<Write>,
    applies: mpsc::UnboundedSender<Apply>,
    /// Cumulative size of all queued operations.
    queued: u64,
    /// Cumulative size of all durable operations.
    durable: Arc<AtomicU64>,
    applied: Arc<Mutex<Option<LogPosition>>>,
}

/// Returns the approximate size of `entries`.
pub(super) fn entry_bytes(entries: &[LogEntry]) -> usize {
    entries.iter().map(|entry| entry.body.payload_bytes() + EXTRA_BYTES).sum()
}

impl Storage {
    /// Spawns the tasks that drain the queues. They exit when the `Storage` is dropped.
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

    /// Returns a mark that covers all operations queued so far, for [`Storage::is_durable`].
    pub(super) fn mark(&self) -> u64 {
        self.queued
    }

    /// Returns whether all operations before `mark` are durable.
    pub(super) fn is_durable(&self, mark: u64) -> bool {
        self.durable.load(Ordering::Relaxed) >= mark
    }

    /// Returns whether the write backlog is too large to accept more blocks.
    pub(super) fn is_congested(&self) -> bool {
        self.queued - self.durable.load(Ordering::Relaxed) > self.link.capacity()
    }

    /// Returns the last entry that storaged has applied.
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

    /// Applies the queued entries up to `upto`, and responds to each call with the outcome at its index.
    pub(super) fn apply(&self, upto: LogPosition, calls: Vec<(u64, Call)>) {
        self.then_apply(Apply::Upto(upto, calls));
    }

    /// Sends a request once all queued entries are applied. No further entries are applied until it completes.
    pub(super) fn between_blocks(
        &self,
        request: StorageRequest,
    ) -> impl Future<Output = Option<StorageResponse>> + use<> {
        let (reply, response) = oneshot::channel();
        self.then_apply(Apply::Between(request, reply));
        async move { response.await.ok() }
    }

    /// Reads the group's log starting at `from`, including entries that are still queued. Returns at least one entry if
    /// the log contains that index.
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

/// Reads about `bytes` bytes of entries, or up to the end of the log, in as many requests as needed.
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
        let StorageResponse::Log { entries } = link.request(request).await else {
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
                let on_durable = move || durable.store(end, Ordering::Relaxed);
                link.send(&operation, OnDurable::Call(Box::new(on_durable))).await;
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
                // Apply all waiting blocks in one batch.
                while let Ok(more) = applies.try_recv() {
                    let Apply::Upto(end, more_calls) = more else {
                        next = Some(more);
                        break;
                    };
                    upto = upto.max(end);
                    calls.extend(more_calls);
                }
                let respond = |call, outcome| replies.proposed(call, Ok(outcome));
                match apply_upto(&session, GROUP, upto, &mut calls, respond).await {
                    Ok(()) => *applied.lock() = Some(upto),
                    Err(reason) => tracing::error!(%upto, reason, "failed to apply decided blocks"),
                }
                // These calls have no outcome, for example in quarantine. The gateway retries them with the same
                // identity.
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
