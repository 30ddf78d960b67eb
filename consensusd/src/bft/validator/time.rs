//! Chooses the times of the blocks that this node proposes, and checks those of other proposers against its clocks.

use super::Validator;
use crate::bft::io::To;
use crate::bft_types::block::Header;
use crate::bft_types::messages::Message;
use crate::rt;
use mareedb_planted::planted;

/// Interval at which the monotonic time limit is reported.
const REPORT_MS: u64 = 500;
/// Maximum time by which a new block may predate the start of its height. The next honest proposer makes up the
/// difference.
const STALE_MS: u64 = 1_000;

impl Validator {
    /// Returns the wall-clock time of a block that this node would propose now.
    pub(super) fn block_time(&self) -> u64 {
        self.io.clock.time_ms().max(self.tip.time_ms)
    }

    /// Returns the monotonic time of a block that this node would propose now.
    pub(super) fn monotonic_time(&self) -> Option<u64> {
        self.monotonic.next(&self.tip, &self.config, rt::now())
    }

    /// BFT-8, BFT-22: returns whether a block must be deferred because its wall-clock or monotonic time is in the
    /// future.
    pub(super) fn is_early(&self, header: &Header) -> bool {
        let is_beyond_limit = header.monotonic_ms > Some(self.monotonic.report(rt::now()).limit_ms);
        planted!(ElapsedUnchecked => let is_beyond_limit = false);
        self.validation_context().is_early(header, self.io.clock.time_ms()) || is_beyond_limit
    }

    /// BFT-23: returns whether a new block omits time that had already passed when this node started the height. That
    /// bound never rises, so an honest proposer meets it in a later round at the latest.
    pub(super) fn is_stale(&self, header: &Header) -> bool {
        planted!(StaleBlockAccepted => return false);
        // The time of a quorum falls back to that of the tip when most validators restart.
        let started_ms = self.height.as_ref().and_then(|height| height.started_ms).min(self.monotonic_time());
        header.monotonic_ms.is_some_and(|ms| Some(ms.saturating_add(STALE_MS)) < started_ms)
    }

    /// Broadcasts this node's limit if a report is due.
    pub(super) fn report_limit(&mut self) {
        if self.now >= self.report_limit_at {
            self.report_limit_at = self.now + REPORT_MS;
            self.send_limit(To::All);
        }
    }

    /// Sends this node's limit. MEM-6: nothing is sent below format level 4, where a member may not support the
    /// message.
    pub(super) fn send_limit(&mut self, to: To) {
        if self.tip.monotonic_ms.is_some() {
            self.send(to, Message::Limit(self.monotonic.report(rt::now())));
        }
    }
}
