//! Builds the messages of one watch.
//!
//! A revision is one message unless the client has asked for fragments. If that message is too large to hold, the
//! revision is read twice: first to measure it, because gRPC starts with the length, and then to send it in parts.

use super::EtcdService;
use super::create::{Activity, Watch};
use super::reply::{EVENTS_FIELD, SharedEvents, event};
use crate::limits::memory::Reservation;
use crate::limits::responses::MessageSize;
use crate::service::watch::{Batch, UNBOUNDED};
use mareedb_api::{ApiError, ErrorCode, etcd as pb};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::etcd::RESPONSE_BYTES_MAX;
use mareedb_ipc::wire::stable::local_query::Position;
use mareedb_planted::planted;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Events beyond this size do not fit in a gRPC message with its header, so they are always sent in fragments.
const EVENTS_BYTES_MAX: u64 = RESPONSE_BYTES_MAX - 1024;

/// The place of a response in the message that the client receives. Parts after the first have only events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) is_first: bool,
    /// The size of the following parts in protobuf encoding.
    pub(crate) bytes_left: usize,
}

impl Part {
    pub(crate) const WHOLE: Part = Part { is_first: true, bytes_left: 0 };
}

/// Events, or a progress notification if there are none.
pub(super) struct Message {
    /// The events of a large revision, which the watch has read on its own.
    pub(super) events: Vec<pb::Event>,
    /// Any other events.
    pub(super) shared: Option<SharedEvents>,
    pub(super) capacity: Option<Reservation>,
    /// The position after the events. If it lies within a revision, the message is a fragment or a part.
    pub(super) upto: Position,
    pub(super) part: Part,
}

/// The unsent events of a revision.
pub(super) struct Rest {
    pub(super) after: Position,
    /// The size that has been announced for them, or 0 if they are sent as fragments.
    pub(super) bytes: usize,
}

fn encoded_len(events: &[pb::Event]) -> usize {
    prost::encoding::message::encoded_len_repeated(EVENTS_FIELD, events)
}

impl Watch {
    /// Returns the revision after which events include their previous items.
    fn previous_after(&self) -> Revision {
        if self.subscription.wants_previous() { self.compacted } else { UNBOUNDED }
    }

    /// Returns the next message with events up to `until`, if one is due. `slots` limits the stream's catch-up reads.
    pub(super) async fn next_message(
        &mut self,
        service: &EtcdService,
        until: Revision,
        slots: &Arc<Semaphore>,
    ) -> Result<Option<Message>, ApiError> {
        let Batch { changes, cursor, capacity } = self.subscription.read_in_turn(until, slots).await?;
        if changes.is_empty() && self.activity != Some(Activity::Due) {
            return Ok(None);
        }
        self.activity = self.activity.and(Some(if changes.is_empty() { Activity::Quiet } else { Activity::Busy }));
        if cursor.key.is_none() {
            // ETCD-6: a message reports the watch's own cursor.
            let upto = Position::after(cursor.revision.min(until).max(self.from));
            // A watch that starts in the future has no progress to report yet.
            let has_started = upto.revision > self.from || self.from <= service.reported.revision();
            let (feeds, previous_after) = (&service.watches.feeds, self.previous_after());
            let shared = (!changes.is_empty()).then(|| SharedEvents { feeds: feeds.clone(), changes, previous_after });
            return Ok(has_started.then_some(Message {
                events: Vec::new(),
                shared,
                capacity,
                upto,
                part: Part::WHOLE,
            }));
        }
        // Thousands of streams may have to wait for their turn, so they hold nothing until then. ETCD-5: the revision
        // is read again from its start.
        drop((changes, capacity));
        let (revision, start) = (cursor.revision, Position::after(cursor.last_complete_revision()));
        planted!(FirstPartLost => let start = cursor);
        Box::pin(self.large_message(service, revision, start, None)).await.map(Some)
    }

    /// Returns the next fragment or part of a large revision.
    pub(super) async fn continue_revision(&mut self, service: &EtcdService, rest: Rest) -> Result<Message, ApiError> {
        self.large_message(service, rest.after.revision, rest.after, Some(rest.bytes)).await
    }

    /// Returns events of a large revision. `announced` is [`Rest::bytes`], or `None` at the start of the revision.
    async fn large_message(
        &mut self,
        service: &EtcdService,
        revision: Revision,
        after: Position,
        announced: Option<usize>,
    ) -> Result<Message, ApiError> {
        // Let the transport flush earlier messages. It polls again only if the client reads them, so a stalled client
        // does not take a turn.
        tokio::task::yield_now().await;
        let _turn = service.watches.large_messages.acquire().await;
        let mut message = self.page(revision, after).await?;
        match announced {
            None if !self.accepts_fragments => self.complete(service, &mut message).await?,
            None | Some(0) => {}
            Some(bytes) => {
                // ETCD-5: a compaction may have removed previous values since the revision was measured.
                let left = bytes.checked_sub(encoded_len(&message.events));
                let bytes_left = left.filter(|left| *left == 0 || message.upto.key.is_some()).ok_or_else(|| {
                    ApiError::new(ErrorCode::NotReady, "a revision was compacted while its events were being sent")
                })?;
                message.part = Part { is_first: false, bytes_left };
                message.upto.key.take_if(|_| bytes_left == 0);
            }
        }
        let size = MessageSize { bytes: encoded_len(&message.events), expansion: MessageSize::BINARY };
        message.capacity = Some(service.router.memory.wait_for_events(size).await);
        self.subscription.resume();
        Ok(message)
    }

    /// Reads the next events of a large revision. There are none only at its end.
    async fn page(&mut self, revision: Revision, mut upto: Position) -> Result<Message, ApiError> {
        let mut changes = Vec::new();
        while changes.is_empty() && upto.last_complete_revision() < revision {
            Batch { changes, cursor: upto, .. } = self.subscription.reread(upto, revision).await?;
        }
        let events = changes.iter().map(|change| event(change, self.previous_after())).collect();
        Ok(Message { events, shared: None, capacity: None, upto: Position { revision, ..upto }, part: Part::WHOLE })
    }

    /// Adds the rest of a revision to its first page, or only announces its size if it is too large to hold.
    async fn complete(&mut self, service: &EtcdService, first: &mut Message) -> Result<(), ApiError> {
        let (mut upto, mut bytes, mut held) = (first.upto.clone(), 0, Some(Vec::new()));
        let first_bytes = encoded_len(&first.events);
        while upto.key.is_some() {
            let page = self.page(upto.revision, upto).await?;
            (upto, bytes) = (page.upto, bytes + encoded_len(&page.events));
            if let Some(events) = &mut held {
                events.extend(page.events);
            }
            held.take_if(|events| bytes + size_of_val(&events[..]) > service.watches.held_bytes_max);
        }
        match held {
            Some(events) => {
                first.events.extend(events);
                first.upto = upto;
            }
            None if (first_bytes + bytes) as u64 <= EVENTS_BYTES_MAX => first.part.bytes_left = bytes,
            None => {}
        }
        Ok(())
    }
}
