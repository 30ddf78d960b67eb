//! Keeps the request bodies of the etcd port with their clients until there is memory for them (ETCD-17, ADR 53).
//!
//! A client may send a whole flow-control window on each stream without being asked, and h2 gives all streams the same
//! window. The fast path therefore advertises a smaller *first window* than h2 has been configured with. A stream is
//! granted the difference once its handler, which then knows the size of the request, waits for more of the body.

use super::fast_path::relay::Grants;

/// The part of a stream's window that its client may not have been granted yet.
pub(super) struct WithheldWindow {
    grants: Grants,
    stream: u32,
    /// The size of the part, or 0 once it has been granted.
    bytes: u32,
    has_data: bool,
}

impl WithheldWindow {
    pub(super) fn new(grants: Grants, stream: u32, bytes: u32) -> WithheldWindow {
        WithheldWindow { grants, stream, bytes, has_data: false }
    }

    /// Records that the handler has received a part of the body.
    pub(super) fn on_data(&mut self) {
        self.has_data = true;
    }

    /// Records that the handler waits for the client.
    pub(super) fn on_wait(&mut self) {
        if self.has_data && self.bytes > 0 {
            self.grants.grant(self.stream, std::mem::take(&mut self.bytes));
        }
    }
}
