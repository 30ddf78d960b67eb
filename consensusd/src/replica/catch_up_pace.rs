//! LIVE-25: slows down a replica that catches up from the log on a nearly full disk.
//!
//! The leader sends entries faster than they can be applied and their garbage collected. A log that has filled the disk
//! can never be purged, because that needs a flush.

use super::Replica;
use crate::messages::raft::AppendRequest;
use mareedb_ipc::{Gauge, StatusPageReader};
use std::time::{Duration, Instant};

/// The time between two appends while a cleanup is pending. They must not stop, because history expires in logged time.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct CatchUpPace {
    /// The least time between two appends.
    interval: Duration,
    admitted_at: Option<Instant>,
}

impl CatchUpPace {
    /// Returns whether an append may be stored now. One that the group still needs for a commit always may.
    pub(super) fn admits(&mut self, request: &AppendRequest, now: Instant) -> bool {
        if request.entries.last().is_none_or(|last| Some(last.position) > request.committed) {
            return true;
        }
        let is_due = self.admitted_at.is_none_or(|at| now.saturating_duration_since(at) >= self.interval);
        if is_due {
            self.admitted_at = Some(now);
        }
        is_due
    }
}

impl Replica {
    /// Adapts the pace to the disk space on storaged's status page. `has_backlog` is true while the replica is applying
    /// committed entries.
    pub fn pace_catch_up(&self, disk: &StatusPageReader, has_backlog: bool) {
        // The free space is 0 until storaged has measured it.
        let is_below = |reserve| (1..disk.get(reserve)).contains(&disk.get(Gauge::FreeBytes));
        self.0.catch_up_pace.lock().interval = if has_backlog && is_below(Gauge::PutReserveBytes) {
            Duration::MAX
        } else if is_below(Gauge::DeleteReserveBytes) {
            CLEANUP_INTERVAL
        } else {
            Duration::ZERO
        };
    }
}
