//! Tracks a reader's calls: those in its ring, those parked until an entry is applied, and their replies.
//!
//! No wake-up is lost. The reader sets `has_parked`, checks the store again, and then sleeps. The store applies a
//! change, and then checks `has_parked`. Calls may complete in any order, and every wait has a deadline.

use crate::state::Store;
use mareedb_ipc::wire::read::{Read, ReadCall, ReadReply, SentReadCall};
use mareedb_ipc::wire::stable::forwarded::{ReadError, ReadResponse};
use mareedb_ipc::wire::stable::local_query::{LocalQueryError, LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::{Encoded, GroupId, Revision};
use mareedb_ipc::{Backlog, Receiver, RingError, Sender};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::time::{Duration, Instant};

/// Size of the reply backlog at which the reader stops accepting calls.
const BACKLOG_BYTES_MAX: usize = 8 << 20;
/// Size of the reply backlog at which it is sent without waiting for the remaining calls.
const BATCH_BYTES: usize = 256 << 10;

/// A call with its deadline.
pub(super) type Call = (Instant, ReadCall);

/// The store's result for a call.
pub(super) enum CallResult {
    Keys(Result<ReadResponse, ReadError>),
    LocalQuery(Result<LocalQueryResponse, LocalQueryError>),
}

pub(super) struct Calls {
    sender: Sender,
    receiver: Receiver,
    awaiting_index: Vec<Call>,
    /// Calls that wait for a revision. There may be hundreds, and they cost nothing until the revision is applied.
    awaiting_revision: BTreeMap<(GroupId, Revision), Vec<Call>>,
    /// Parked calls that are ready to be retried.
    due: VecDeque<Call>,
    /// Whether the store must ring the doorbell after it applies entries.
    has_parked: Arc<AtomicBool>,
    replies: Backlog,
    /// The size of the replies that did not fit in the ring at the last attempt.
    unsent_bytes: usize,
}

impl Calls {
    /// Creates the call queues and announces that the reader is up. The store reads `has_parked` to decide whether to
    /// ring the doorbell.
    pub(super) fn new(sender: Sender, receiver: Receiver, has_parked: Arc<AtomicBool>) -> Calls {
        let up = ReadReply::Up { attachment: sender.attachment() };
        let mut calls = Calls {
            sender,
            receiver,
            awaiting_index: Vec::new(),
            awaiting_revision: BTreeMap::new(),
            due: VecDeque::new(),
            has_parked,
            replies: Backlog::default(),
            unsent_bytes: 0,
        };
        calls.reply(&up);
        calls
    }

    fn has_capacity(&self) -> bool {
        self.replies.bytes() < BACKLOG_BYTES_MAX
    }

    /// Returns whether the queued replies should be sent before the next call is received.
    pub(super) fn has_full_batch(&self) -> bool {
        self.replies.bytes() >= self.unsent_bytes + BATCH_BYTES
    }

    /// Receives the next call from the ring, unless the reply backlog is full.
    pub(super) fn receive(&mut self) -> Result<Option<Call>, RingError> {
        if !self.has_capacity() {
            return Ok(None);
        }
        let Some((sent, end)) = self.receiver.try_recv::<SentReadCall>()? else {
            return Ok(None);
        };
        // Release the call before serving it, so that a call that crashes this process does not also crash its
        // successor. gatewayd resends outstanding calls.
        self.receiver.release(end);
        Ok(Some((sent.deadline(), sent.call)))
    }

    /// Queues the parked calls that should be retried.
    pub(super) fn check_parked(&mut self, store: &Store) {
        // `due` may still hold calls from another thread's check, and they may be parked again.
        self.due.extend(self.awaiting_index.drain(..));
        let has_parked = !self.due.is_empty() || !self.awaiting_revision.is_empty();
        self.has_parked.store(has_parked, Ordering::Relaxed);
        // Pairs with the fence in the store's listener. Either the listener sees `has_parked`, or this check sees the
        // applied entries.
        fence(Ordering::SeqCst);
        self.queue_due(store);
    }

    /// Queues the calls whose revision has been applied or whose deadline has passed.
    fn queue_due(&mut self, store: &Store) {
        let now = Instant::now();
        let mut newest: Option<(GroupId, Option<Revision>)> = None;
        self.awaiting_revision.retain(|(group, revision), calls| {
            let newest = match newest {
                Some((of, newest)) if of == *group => newest,
                _ => newest.insert((*group, store.newest_revision(*group))).1,
            };
            if newest.is_none_or(|newest| newest >= *revision) {
                self.due.extend(calls.drain(..));
            } else {
                self.due.extend(calls.extract_if(.., |(deadline, _)| *deadline <= now));
            }
            !calls.is_empty()
        });
    }

    /// Returns the next call that [`Calls::check_parked`] has queued.
    pub(super) fn next_due(&mut self) -> Option<Call> {
        if self.has_capacity() { self.due.pop_front() } else { None }
    }

    /// Sends the queued replies. Returns how long the caller may sleep on the doorbell, or `None` if there is more
    /// work.
    pub(super) fn send(&mut self) -> Result<Option<Duration>, RingError> {
        let may_sleep = self.replies.flush(&mut self.sender)?;
        self.unsent_bytes = self.replies.bytes();
        if !may_sleep || (self.has_capacity() && (!self.due.is_empty() || !self.receiver.arm()?)) {
            return Ok(None);
        }
        let now = Instant::now();
        let parked = self.awaiting_revision.values().flatten();
        let sleep =
            parked.chain(&self.awaiting_index).map(|(deadline, _)| deadline.saturating_duration_since(now)).min();
        let longest = if self.sender.retains_memory() { Duration::from_secs(1) } else { Duration::from_secs(60) };
        Ok(Some(sleep.unwrap_or(longest).min(longest)))
    }

    /// Returns the maximum size of a reply.
    pub(super) fn message_bytes(&self) -> usize {
        self.sender.max_message()
    }

    /// Replies to a call, or parks it.
    pub(super) fn finish(&mut self, (deadline, call): Call, outcome: CallResult) {
        let is_before_deadline = || Instant::now() < deadline;
        let is_behind = matches!(
            outcome,
            CallResult::Keys(Err(ReadError::NotApplied))
                | CallResult::LocalQuery(Err(LocalQueryError::Read(ReadError::NotApplied)))
        );
        if is_behind && is_before_deadline() {
            return self.awaiting_index.push((deadline, call));
        }
        if let Some(awaited) = awaited(&call, &outcome).filter(|_| is_before_deadline()) {
            return self.awaiting_revision.entry(awaited).or_default().push((deadline, call));
        }
        let call = call.call;
        let reply = match outcome {
            CallResult::Keys(result) => ReadReply::Keys { call, result: truncate(result, self.message_bytes()) },
            CallResult::LocalQuery(result) => ReadReply::LocalQuery { call, result },
        };
        let encoded = Encoded::of(&reply);
        if encoded.len() > self.message_bytes() {
            // The data was written under larger limits than the current ones.
            let result = Err(too_large().into());
            return self.reply(&ReadReply::LocalQuery { call, result });
        }
        self.replies.push(encoded);
    }

    fn reply(&mut self, reply: &ReadReply) {
        self.replies.push(Encoded::of(reply));
    }
}

/// Returns the revision that a call must still wait for, if any.
fn awaited(call: &ReadCall, outcome: &CallResult) -> Option<(GroupId, Revision)> {
    match (&call.read, outcome) {
        _ if !call.awaits_revision => None,
        (Read::Keys(read), CallResult::Keys(Err(ReadError::FutureRevision { .. }))) => {
            Some((read.group, read.query.revision()?))
        }
        (Read::LocalQuery(local_query), CallResult::LocalQuery(Ok(LocalQueryResponse::Changes(page)))) => {
            match &local_query.kind {
                LocalQueryKind::Changes(query)
                    if query.after == page.upto && page.upto.last_complete_revision() < query.until =>
                {
                    Some((local_query.group, page.upto.last_complete_revision().next()))
                }
                _ => None,
            }
        }
        _ => None,
    }
}

fn too_large() -> ReadError {
    ReadError::Storage("the value is too large for the node's read ring (ipc.read_ring_bytes)".into())
}

/// Truncates a response to fit into one ring message. The caller continues reading after the last item.
fn truncate(result: Result<ReadResponse, ReadError>, max: usize) -> Result<ReadResponse, ReadError> {
    let mut response = result?;
    let mut bytes = 256;
    let fits = response
        .items
        .iter()
        .take_while(|item| {
            bytes += item.bytes() + 64;
            bytes <= max
        })
        .count();
    if fits < response.items.len() {
        if fits == 0 {
            return Err(too_large());
        }
        response.items.truncate(fits);
        response.more = true;
    }
    Ok(response)
}
