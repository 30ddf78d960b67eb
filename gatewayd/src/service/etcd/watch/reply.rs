//! A watch response whose events are encoded once for all the watches that receive them.

use crate::limits::memory::Reservation;
use crate::service::etcd::convert::key_value;
use crate::service::watch::{Feeds, SharedChange, Variant};
use mareedb_api::etcd as pb;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::local_query::Change;
use pb::event::EventType;
use std::convert::Infallible;
use std::sync::Arc;

/// The field number of `WatchResponse.events`, which is its last field.
pub(crate) const EVENTS_FIELD: u32 = 11;

/// Converts a change. Only those after the revision `previous_after` include their previous item.
pub(super) fn event(change: &Change, previous_after: Revision) -> pb::Event {
    let Change { revision, key, kind, item, previous, .. } = change;
    let deleted = || pb::KeyValue { key: key.clone(), mod_revision: revision.0.cast_signed(), ..Default::default() };
    pb::Event {
        r#type: if kind.is_deletion { EventType::Delete } else { EventType::Put }.into(),
        kv: Some(item.clone().map_or_else(deleted, key_value)),
        prev_kv: previous.as_ref().filter(|_| *revision > previous_after).cloned().map(key_value),
    }
}

/// Events that other watches may receive too.
pub(crate) struct SharedEvents {
    pub(super) feeds: Arc<Feeds>,
    pub(super) changes: Vec<Arc<SharedChange>>,
    /// See [`event`].
    pub(super) previous_after: Revision,
}

impl SharedEvents {
    /// Returns a generous estimate of the size of the events in protobuf encoding.
    pub(crate) fn bytes(&self) -> usize {
        self.changes.iter().map(|change| change.bytes()).sum()
    }

    /// Appends the events as fields of a `WatchResponse`.
    pub(crate) fn append_protobuf(&self, out: &mut Vec<u8>) {
        for change in &self.changes {
            self.append(change, false, out, |event, out| prost::encoding::message::encode(EVENTS_FIELD, event, out));
        }
    }

    /// Appends the events as JSON objects, separated by commas. `print` converts one from its encoding as a field.
    pub(crate) fn append_json(&self, out: &mut Vec<u8>, print: impl Fn(&[u8], &mut Vec<u8>)) {
        let mut field = Vec::new();
        for (at, change) in self.changes.iter().enumerate() {
            out.extend((at > 0).then_some(b','));
            self.append(change, true, out, |event, out| {
                field.clear();
                prost::encoding::message::encode(EVENTS_FIELD, event, &mut field);
                print(&field, out);
            });
        }
    }

    fn append(
        &self,
        change: &Arc<SharedChange>,
        is_json: bool,
        out: &mut Vec<u8>,
        encode: impl FnOnce(&pb::Event, &mut Vec<u8>),
    ) {
        let variant = Variant::Etcd { is_json, previous: change.revision > self.previous_after };
        let Ok(()) = self.feeds.encodings.append_variant::<Infallible>(change, variant, out, |out| {
            encode(&event(change, self.previous_after), out);
            Ok(())
        });
    }
}

/// A response of a watch stream.
#[derive(Default)]
pub(crate) struct WatchReply {
    /// The response without the shared events. The events of a large revision are not shared.
    pub(crate) head: pb::WatchResponse,
    /// At least one event, which follows `head`.
    pub(crate) shared: Option<SharedEvents>,
    /// The memory for encoding the response (WATCH-9).
    pub(crate) capacity: Option<Reservation>,
}

impl WatchReply {
    /// Returns the response with all of its events.
    pub(crate) fn to_response(&self) -> pb::WatchResponse {
        let mut response = self.head.clone();
        if let Some(shared) = &self.shared {
            response.events.extend(shared.changes.iter().map(|change| event(change, shared.previous_after)));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::Services;

    impl WatchReply {
        /// Returns a response with these changes, as if a watch had received them.
        pub(crate) fn of(services: &Services, changes: &[Arc<SharedChange>], previous_after: Revision) -> WatchReply {
            let head = pb::WatchResponse { header: Some(Default::default()), watch_id: 7, ..Default::default() };
            let feeds = services.etcd.watches.feeds.clone();
            let shared = SharedEvents { feeds, changes: changes.into(), previous_after };
            WatchReply { head, shared: Some(shared), capacity: None }
        }
    }
}
