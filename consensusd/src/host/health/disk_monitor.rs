//! Monitors this node's disk through storaged's status page (LIVE-3).

use crate::host::io::Io;
use crate::host::timer::{Schedule, Timer};
use mareedb_ipc::{Gauge, StatusPageReader};

const CHECK_MS: u64 = 20;
/// How long the disk must work without stalling before a stall is considered over.
const STALL_CLEAR_MS: u64 = 1_000;
/// How long storaged may be unavailable before the disk counts as stalled. This is longer than a restart takes.
const STORAGE_DOWN_MS: u64 = 1_500;
/// A longer gap between two checks means that this process was paused and could not observe storaged.
const CHECK_GAP_MAX_MS: u64 = 500;

pub(crate) struct DiskMonitor {
    is_stalled: bool,
    stalled_at: Option<u64>,
    is_storage_available: bool,
    available_at: Option<u64>,
    /// storaged's heartbeat count at the last check.
    beats: u64,
    checked_at: u64,
    check: Timer,
}

impl Default for DiskMonitor {
    fn default() -> Self {
        DiskMonitor {
            is_stalled: false,
            stalled_at: None,
            is_storage_available: true,
            available_at: None,
            beats: 0,
            checked_at: 0,
            check: Timer::default(),
        }
    }
}

impl DiskMonitor {
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    /// Whether a vote could be saved immediately.
    pub(super) fn is_storage_available(&self) -> bool {
        self.is_storage_available
    }

    /// Reads the status page. Returns whether `is_stalled` and `is_storage_available` changed.
    fn read_status_page(&mut self, status_page: &StatusPageReader, now: u64) -> (bool, bool) {
        let is_ready = status_page.get(Gauge::Ready) == 1;
        let beats = status_page.heartbeats();
        // A killed storaged leaves `Ready` set on its status page, so its heartbeat is checked too.
        let is_alive = std::mem::replace(&mut self.beats, beats) != beats;
        let checked_at = std::mem::replace(&mut self.checked_at, now);
        if is_ready && (is_alive || now.saturating_sub(checked_at) > CHECK_GAP_MAX_MS) {
            self.available_at = Some(now);
        }
        // A storaged that starts on a stalled disk cannot report the stall, and a leader cannot work for long without
        // storaged.
        let is_down = self.available_at.is_some_and(|at| now.saturating_sub(at) > STORAGE_DOWN_MS);
        // This node leads nothing until storaged has been available once.
        let is_available = (is_ready && !is_down) || self.available_at.is_none();
        // On a full disk, storaged waits for free space before it serves.
        let waits_for_space = !is_ready && status_page.get(Gauge::LogFull) == 1;
        if is_down || waits_for_space || status_page.get(Gauge::DiskStalled) == 1 {
            self.stalled_at = Some(now);
        }
        // A single completed write does not end a stall, because leadership would flap.
        let is_stalled = self.stalled_at.is_some_and(|at| now.saturating_sub(at) < STALL_CLEAR_MS);
        (
            std::mem::replace(&mut self.is_stalled, is_stalled) != is_stalled,
            std::mem::replace(&mut self.is_storage_available, is_available) != is_available,
        )
    }

    /// Checks the disk. Returns whether a stall has started or ended, or `None` if no check is due.
    pub(crate) fn check_if_due(&mut self, io: &Io, schedule: &mut Schedule, now: u64) -> Option<bool> {
        if !self.check.fires(now, CHECK_MS) {
            return None;
        }
        let (stall_changed, serving_changed) = self.read_status_page(&io.storage_status_page, now);
        if stall_changed || serving_changed {
            // Prevent leaders from transferring leadership to a node that cannot persist its vote.
            schedule.ping.expire();
        }
        if stall_changed {
            if self.is_stalled {
                tracing::warn!("the disk is stalled; giving up leadership until a write completes");
            } else {
                tracing::info!("the disk is no longer stalled");
            }
        }
        Some(stall_changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::main_loop::tests::first_member;
    use crate::host::node::Node;
    use mareedb_ipc::Role;
    use mareedb_ipc::testing::NodeInProcess;

    /// A killed process leaves `Ready` set on its status page.
    #[tokio::test]
    async fn storaged_without_heartbeats_is_unavailable() {
        let node = NodeInProcess::small("{}");
        let storage = node.attach(Role::Storage).status_page();
        let Node { io, mut health, mut schedule, .. } = first_member(&node);
        storage.set(Gauge::Ready, 1);
        for now in (0..5_000).step_by(50) {
            if now < 2_000 {
                storage.heartbeat();
            }
            health.disk.check_if_due(&io, &mut schedule, now);
            let is_down = now > 1_950 + STORAGE_DOWN_MS;
            assert_eq!(health.can_lead(), !is_down, "{now}");
        }
        // This process was paused, and storaged may have been paused with it.
        health.disk.check_if_due(&io, &mut schedule, 9_000);
        assert!(health.can_lead());
    }
}
