//! Reserves the memory of watch messages that clients have not read yet (WATCH-8).
//!
//! Watches have their own class, so they never block other responses. A watch produces its next message only when most
//! of the previous ones are written. If there is no memory for a message, watches whose clients have stopped reading
//! are evicted. Those clients resume from their last event.
//!
//! **Invariant.** WATCH-9: a watch reserves the memory for its events before it encodes them, and waits its turn if
//! there is none. A stream waits for one message at a time, and holds no other reservation meanwhile.

use crate::limits::ledger::{FULL, Level};
use crate::limits::memory::{Budget, Class, OVERHEAD_BYTES, Reservation};
use mareedb_planted::planted;
use std::sync::Arc;

/// The size of a message that has yet to be encoded.
#[derive(Clone, Copy)]
pub(crate) struct MessageSize {
    /// The size of its keys and values.
    pub(crate) bytes: usize,
    /// The most that encoding multiplies this size by.
    pub(crate) expansion: usize,
}

impl MessageSize {
    /// The expansion of protobuf, and of JSON with base64.
    pub(crate) const BINARY: usize = 2;
    /// The expansion of JSON with text, in which a control character takes six bytes.
    pub(crate) const TEXT: usize = 6;

    fn reserved_bytes(self) -> usize {
        planted!(WatchMemoryUnreserved => return 0);
        self.bytes.saturating_mul(self.expansion).saturating_add(OVERHEAD_BYTES)
    }

    /// Large messages leave memory for smaller ones.
    fn level(self) -> Level {
        match self.bytes {
            bytes if bytes > 128 << 10 => 66,
            bytes if bytes > 16 << 10 => 83,
            _ => FULL,
        }
    }
}

impl Budget {
    /// Extends `reservation` to a message. Returns `false` if it would have to wait for that.
    pub(crate) fn cover_events(self: &Arc<Self>, reservation: &mut Option<Reservation>, size: MessageSize) -> bool {
        reservation.get_or_insert_with(|| self.empty(Class::Events)).try_cover(size.reserved_bytes(), size.level())
    }

    /// Waits for the memory of a message.
    pub(crate) async fn wait_for_events(self: &Arc<Self>, size: MessageSize) -> Reservation {
        self.reserve(Class::Events, size.reserved_bytes(), size.level()).await
    }
}
