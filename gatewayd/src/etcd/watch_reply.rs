//! Joins a watch response from its own fields and from events that are encoded once for all watches.

use super::format::Encode;
use super::json;
use crate::grpc::{PREFIX_BYTES, append_message};
use crate::limits::memory::Reservation;
use crate::service::etcd::{EVENTS_FIELD, WatchReply};

/// Space for the prefix, the header and the watch id.
const HEAD_BYTES: usize = 64;

impl Encode for WatchReply {
    fn encoded_len(&self) -> usize {
        Encode::encoded_len(&self.to_response())
    }

    fn append_to(&self, out: &mut Vec<u8>) {
        let Some(events) = &self.shared else { return append_message(&self.head, out) };
        let start = out.len();
        out.reserve(HEAD_BYTES + events.bytes());
        append_message(&self.head, out);
        events.append_protobuf(out);
        let bytes = u32::try_from(out.len() - start - PREFIX_BYTES).expect("a message is far smaller than 4 GiB");
        out[start + 1..start + PREFIX_BYTES].copy_from_slice(&bytes.to_be_bytes());
    }

    fn append_json(self: Box<Self>, method: &str, out: &mut Vec<u8>) {
        let WatchReply { head, shared, .. } = *self;
        Box::new(head).append_json(method, out);
        let Some(events) = shared else { return };
        // The object has a header, so it is not empty. Its closing brace moves behind the events.
        out.pop();
        out.extend_from_slice(br#","events":["#);
        let field = json::field(json::response_type(method), EVENTS_FIELD).expect("a watch response has events");
        events.append_json(out, |event, out| json::print_elements(field, event, out));
        out.extend_from_slice(b"]}");
    }

    fn take_capacity(&mut self) -> Option<Reservation> {
        self.capacity.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::Format;
    use crate::router::tests::TestNode;
    use crate::service::watch::{SharedChange, UNBOUNDED};
    use mareedb_config::Config;
    use mareedb_ipc::wire::Revision;
    use mareedb_ipc::wire::stable::command::Item;
    use mareedb_ipc::wire::stable::local_query::{Change, ChangeKind};
    use std::cell::Cell;
    use std::sync::Arc;

    const WATCH: &str = "/etcdserverpb.Watch/Watch";

    /// Returns a put at revision 2 and a deletion at revision 3.
    fn changes() -> Vec<Arc<SharedChange>> {
        let item = |value: &'static str| Item {
            key: "key".into(),
            value: value.into(),
            create_revision: Revision(1),
            mod_revision: Revision(2),
            version: 2,
            expiry: None,
            by: String::new(),
        };
        let change = |revision, item: Option<Item>, previous| Change {
            revision: Revision(revision),
            key: "key".into(),
            kind: ChangeKind { is_deletion: item.is_none(), is_expiry: false },
            by: String::new(),
            item,
            previous: Some(previous),
        };
        SharedChange::all(vec![change(2, Some(item("new")), item("old")), change(3, None, item("new"))])
    }

    #[test]
    fn each_watch_gets_its_own_variant_of_shared_events() {
        let (node, changes) = (TestNode::new(Config::default()), changes());
        for (previous_after, with_previous) in [(Revision(1), 2), (UNBOUNDED, 0), (Revision(2), 1)].repeat(3) {
            for format in [Format::Grpc, Format::Json] {
                let reply = WatchReply::of(&node.services, &changes, previous_after);
                let response = reply.to_response();
                assert_eq!(response.events.iter().filter(|event| event.prev_kv.is_some()).count(), with_previous);
                let (mut shared, mut own) = (b"earlier".to_vec(), b"earlier".to_vec());
                format.encode_in_stream(WATCH, Box::new(reply), &mut shared);
                format.encode_in_stream(WATCH, Box::new(response), &mut own);
                assert_eq!(shared, own, "{format:?}, previous items after {previous_after}");
            }
        }
    }

    #[test]
    fn the_number_of_encodings_does_not_grow_with_the_watches() {
        let (node, changes, encodings) = (TestNode::new(Config::default()), changes(), Cell::new(0));
        for _ in 0..100 {
            let events = WatchReply::of(&node.services, &changes[..1], UNBOUNDED).shared.unwrap();
            events.append_json(&mut Vec::new(), |_, _| encodings.set(encodings.get() + 1));
        }
        assert_eq!(encodings.get(), 2, "the first result is not stored, because most changes go to one watch");
    }
}
