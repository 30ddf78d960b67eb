//! Charges the buffers of a connection to the node's memory budget, and releases them as they drain.

use super::ClientSocket;
use super::connection::{HELD_MAX, WAITING_MAX};
use super::relay::SocketEnd;
use crate::limits::memory::{CALL_LEVEL, Class};
use crate::limits::responses::ResponseKind;

/// The unit in which relayed frames are charged while flow control blocks hyper.
const HELD_STEP_BYTES: usize = 64 << 10;
/// The most input that is read ahead for a blocked hyper.
const READ_AHEAD_MAX: usize = 16 << 20;

impl ClientSocket {
    /// Releases the capacity of responses that have been fully written.
    pub(super) fn release_written(&mut self) {
        if !self.waiting.is_empty() {
            let (connection, end) = (&self.connection, self.queued());
            let unblocked = self.waiting.extract_if(.., |stream, _| !connection.is_waiting(*stream));
            self.unwritten.extend(unblocked.map(|(_, capacity)| (end, capacity)));
        }
        while self.unwritten.front().is_some_and(|(end, _)| *end <= self.written) {
            self.unwritten.pop_front();
        }
    }

    /// Returns the total number of bytes written or buffered for writing.
    pub(super) fn queued(&self) -> u64 {
        self.written + self.connection.out.len() as u64
    }

    /// Charges the frames that flow control holds back from hyper. If the budget is exhausted, hyper keeps the
    /// following ones. Returns whether more may be held now.
    pub(super) fn charge_held(&mut self) -> bool {
        let steps = self.connection.held_bytes().min(HELD_MAX).div_ceil(HELD_STEP_BYTES);
        // Until then, the frames may only have moved to the output buffer.
        if self.connection.out.len() <= WAITING_MAX {
            self.held.truncate(steps);
        }
        let (budget, before) = (&self.kv.router.memory, self.held.len());
        self.held.extend((before..steps).map_while(|_| budget.try_response(ResponseKind::Read, HELD_STEP_BYTES)));
        self.connection.held_max = self.held.len() * HELD_STEP_BYTES;
        self.held.len() > before
    }

    /// Charges the input that hyper has not read, and allows more of it while held frames block hyper's writes. hyper
    /// stops reading when it cannot respond to a ping, and the window update that would unblock it may follow an
    /// upload. Returns whether more may be read now.
    pub(super) fn charge_read_ahead(&mut self) -> bool {
        let connection = &mut self.connection;
        let is_blocked = connection.held_bytes() > connection.held_max;
        let before = std::mem::replace(&mut connection.to_hyper_max, WAITING_MAX);
        if !is_blocked && self.read_ahead.is_empty() {
            return false;
        }
        let in_pipe = self.hyper.as_ref().map_or(0, SocketEnd::unread_bytes);
        let excess = (in_pipe + connection.to_hyper.len()).saturating_sub(WAITING_MAX);
        let steps = excess.min(READ_AHEAD_MAX).div_ceil(HELD_STEP_BYTES);
        self.read_ahead.truncate(steps);
        if is_blocked {
            // The uploads that this input blocks may have filled the memory for requests.
            let reserve = |_| self.kv.router.memory.try_reserve(Class::Calls, HELD_STEP_BYTES, CALL_LEVEL);
            let missing = self.read_ahead.len()..steps;
            self.read_ahead.extend(missing.map_while(reserve));
            connection.to_hyper_max += (self.read_ahead.len() * HELD_STEP_BYTES).saturating_sub(in_pipe);
        }
        connection.to_hyper_max > before
    }
}
