//! The calls of a reader: those in its ring, those that wait until something is applied, and the replies.
//!
//! No wake-up is lost: the reader sets `has_parked`, then looks at the store again, then sleeps; the store changes, then looks at
//! `has_parked`. Non-goals: no order among calls, no wait without a deadline.

use crate::state::Store;
use mareedb_ipc::wire::lasting::forwarded::{ReadError, ReadResponse};
use mareedb_ipc::wire::lasting::inquiry::{Answer, InquiryError, Question};
use mareedb_ipc::wire::read::{Read, ReadCall, ReadReply, SentReadCall};
use mareedb_ipc::wire::{Encoded, GroupId, Revision};
use mareedb_ipc::{Backlog, Receiver, RingError, Sender};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::time::{Duration, Instant};

/// With so many bytes of replies that wait for room in the ring no further call is taken.
const WAITING_BYTES_MAX: usize = 8 << 20;

/// A call with its deadline.
pub(super) type Call = (Instant, ReadCall);

/// What the store has for a call.
pub(super) enum Found {
    Keys(Result<ReadResponse, ReadError>),
    Answer(Result<Answer, InquiryError>),
}

pub(super) struct Calls {
    sender: Sender,
    receiver: Receiver,
    awaiting_index: Vec<Call>,
    /// There may be hundreds, which cost nothing until their revision is there.
    awaiting_revision: BTreeMap<(GroupId, Revision), Vec<Call>>,
    /// Parked calls that are to be tried again.
    due: VecDeque<Call>,
    /// Whether the store has to ring.
    has_parked: Arc<AtomicBool>,
    replies: Backlog,
}

impl Calls {
    /// Says that the reader is up. `has_parked` tells the store whether it has to ring.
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
        };
        calls.reply(&up);
        calls
    }

    fn has_room(&self) -> bool {
        self.replies.bytes() < WAITING_BYTES_MAX
    }

    /// The next call in the ring.
    pub(super) fn receive(&mut self) -> Result<Option<Call>, RingError> {
        if !self.has_room() {
            return Ok(None);
        }
        let Some((sent, end)) = self.receiver.try_recv::<SentReadCall>()? else {
            return Ok(None);
        };
        // Before it is served, so that a call that ends this process does not end its successor, too. gatewayd sends open calls again.
        self.receiver.release(end);
        Ok(Some((Instant::now() + sent.left(), sent.call)))
    }

    /// Looks which of the parked calls are to be tried again.
    pub(super) fn look_at_parked(&mut self, store: &Store) {
        // Some may be left from a look of another thread, and be parked again.
        self.due.extend(self.awaiting_index.drain(..));
        let has_parked = !self.due.is_empty() || !self.awaiting_revision.is_empty();
        self.has_parked.store(has_parked, Ordering::Relaxed);
        // Pairs with the fence of the store's listener: either that sees `has_parked`, or this look sees what was applied.
        fence(Ordering::SeqCst);
        self.take_due(store);
    }

    /// Takes calls whose revision is there, or whose deadline has passed.
    fn take_due(&mut self, store: &Store) {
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

    /// The next of the calls that [`Calls::look_at_parked`] has found.
    pub(super) fn next_due(&mut self) -> Option<Call> {
        if self.has_room() { self.due.pop_front() } else { None }
    }

    /// Sends the replies. `Some`: sleep so long, or until the doorbell rings.
    pub(super) fn send(&mut self) -> Result<Option<Duration>, RingError> {
        let rung = self.replies.flush(&mut self.sender)?;
        if !rung || (self.has_room() && (!self.due.is_empty() || !self.receiver.arm()?)) {
            return Ok(None);
        }
        let now = Instant::now();
        let parked = self.awaiting_revision.values().flatten();
        let sleep =
            parked.chain(&self.awaiting_index).map(|(deadline, _)| deadline.saturating_duration_since(now)).min();
        let longest = if self.sender.keeps_memory() { Duration::from_secs(1) } else { Duration::from_secs(60) };
        Ok(Some(sleep.unwrap_or(longest).min(longest)))
    }

    /// Bytes of the largest reply.
    pub(super) fn message_bytes(&self) -> usize {
        self.sender.max_message()
    }

    /// Replies to a call, or parks it.
    pub(super) fn finish(&mut self, (deadline, call): Call, found: Found) {
        let is_open = || Instant::now() < deadline;
        let is_behind = matches!(
            found,
            Found::Keys(Err(ReadError::NotApplied)) | Found::Answer(Err(InquiryError::Read(ReadError::NotApplied)))
        );
        if is_behind && is_open() {
            return self.awaiting_index.push((deadline, call));
        }
        if let Some(awaited) = awaited(&call, &found).filter(|_| is_open()) {
            return self.awaiting_revision.entry(awaited).or_default().push((deadline, call));
        }
        let call = call.call;
        let reply = match found {
            Found::Keys(result) => ReadReply::Reply { call, result: truncate(result, self.message_bytes()) },
            Found::Answer(result) => ReadReply::Answer { call, result },
        };
        let encoded = Encoded::of(&reply);
        if encoded.len() > self.message_bytes() {
            // It was written under other limits than today's.
            let result = Err(too_large().into());
            return self.reply(&ReadReply::Answer { call, result });
        }
        self.replies.push(encoded);
    }

    fn reply(&mut self, reply: &ReadReply) {
        self.replies.push(Encoded::of(reply));
    }
}

/// The revision that a call waits for, if it has not found it.
fn awaited(call: &ReadCall, found: &Found) -> Option<(GroupId, Revision)> {
    match (&call.read, found) {
        _ if !call.awaits_revision => None,
        (Read::Keys(read), Found::Keys(Err(ReadError::FutureRevision { .. }))) => {
            Some((read.group, read.query.revision()?))
        }
        (Read::Inquiry(inquiry), Found::Answer(Ok(Answer::Changes(page)))) => match &inquiry.question {
            Question::Changes(question) if question.after == page.upto && page.upto.whole() < question.until => {
                Some((inquiry.group, page.upto.whole().next()))
            }
            _ => None,
        },
        _ => None,
    }
}

fn too_large() -> ReadError {
    ReadError::Storage("the value does not fit into a message".into())
}

/// Cuts a response to what fits into a message of the ring: the caller reads on from where it ends.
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
