//! Builds the messages of one watch.

use super::EtcdService;
use super::create::{Activity, Watch};
use crate::failpoint::{Failpoint, failpoint};
use crate::service::etcd::convert::key_value;
use crate::service::watch::Batch;
use mareedb_api::{ApiError, etcd as pb};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::local_query::{Change, Position};
use pb::event::EventType;
use prost::Message as _;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The size, as a multiple of `limits.request_bytes_max`, from which a revision is sent in fragments even to a client
/// that has not asked for them. This is a third of the watch budget.
const MESSAGE_REQUESTS_MAX: u64 = 16;

/// Events, or a progress notification if there are none.
pub(super) struct Message {
    pub(super) events: Vec<pb::Event>,
    /// The position after the events. If it lies within a revision, the message is a fragment.
    pub(super) upto: Position,
}

impl Watch {
    fn event(&self, Change { revision, key, kind, item, previous, .. }: Change) -> pb::Event {
        let deleted = || pb::KeyValue { key, mod_revision: revision.0.cast_signed(), ..Default::default() };
        pb::Event {
            r#type: if kind.is_deletion { EventType::Delete } else { EventType::Put }.into(),
            kv: Some(item.map_or_else(deleted, key_value)),
            prev_kv: previous.filter(|_| revision > self.compacted).map(key_value),
        }
    }

    /// Returns the next message with events up to `until`, if one is due. `slots` limits the stream's catch-up reads.
    pub(super) async fn next_message(
        &mut self,
        service: &EtcdService,
        until: Revision,
        slots: &Arc<Semaphore>,
    ) -> Result<Option<Message>, ApiError> {
        let Batch { changes, cursor } = self.subscription.read(until, Some(slots))?;
        if changes.is_empty() && self.activity != Some(Activity::Due) {
            return Ok(None);
        }
        self.activity = self.activity.and(Some(if changes.is_empty() { Activity::Quiet } else { Activity::Busy }));
        if cursor.key.is_none() {
            // ETCD-6: a message reports the watch's own cursor.
            let upto = Position::after(cursor.revision.min(until).max(self.from));
            return Ok(Some(Message { events: changes.into_iter().map(|it| self.event(it)).collect(), upto }));
        }
        // Thousands of streams may have to wait for their turn, so they hold nothing until then. ETCD-5: the revision
        // is read again from its start.
        drop(changes);
        let (revision, start) = (cursor.revision, Position::after(cursor.last_complete_revision()));
        let after = if failpoint(Failpoint::FirstPartLost) { cursor } else { start };
        Box::pin(self.large_message(service, revision, after)).await.map(Some)
    }

    /// Returns the events of a large revision after a position: all of them, or the next fragment.
    pub(super) async fn large_message(
        &mut self,
        service: &EtcdService,
        revision: Revision,
        after: Position,
    ) -> Result<Message, ApiError> {
        let whole_bytes = service.router.config.limits.request_bytes_max.saturating_mul(MESSAGE_REQUESTS_MAX);
        let enough_bytes = if self.accepts_fragments { 1 } else { whole_bytes };
        // Let the transport flush earlier messages. It polls again only if the client reads them, so a stalled client
        // does not take a turn.
        tokio::task::yield_now().await;
        let _turn = service.watches.large_messages.acquire().await;
        let (mut message, mut bytes) = (Message { events: Vec::new(), upto: after }, 0);
        while message.upto.last_complete_revision() < revision && (bytes as u64) < enough_bytes {
            let Batch { changes, cursor } = self.subscription.reread(message.upto, revision).await?;
            let events = changes.into_iter().map(|change| self.event(change));
            message.events.extend(events.inspect(|event| bytes += event.encoded_len()));
            message.upto = cursor;
        }
        // The budget doubles the size to allow for encoding, which `bytes` already includes.
        service.watches.feeds.wait_for_capacity(bytes / 2).await;
        self.subscription.resume();
        Ok(message)
    }
}
