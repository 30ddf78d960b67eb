//! Monitors this node's disk through storaged's status page (LIVE-3).

use super::Host;
use super::timer::Timer;
use mareedb_ipc::{BoardReader, Gauge};

const LOOK_MS: u64 = 20;
/// How long the disk must work without stalling before a stall is considered over.
const CALM_MS: u64 = 1_000;
/// How long storaged may be unavailable before the disk counts as stalled. This is longer than a restart takes.
const STORAGE_AWAY_MS: u64 = 1_500;
/// A longer gap between two checks means that this process was paused and could not observe storaged.
const LOOK_GAP_MAX_MS: u64 = 500;

pub(super) struct DiskWatch {
    is_stalled: bool,
    stalled_at: Option<u64>,
    storage_serves: bool,
    served_at: Option<u64>,
    /// storaged's heartbeat count at the last check.
    beats: u64,
    looked_at: u64,
    look: Timer,
}

impl Default for DiskWatch {
    fn default() -> Self {
        DiskWatch {
            is_stalled: false,
            stalled_at: None,
            storage_serves: true,
            served_at: None,
            beats: 0,
            looked_at: 0,
            look: Timer::default(),
        }
    }
}

impl DiskWatch {
    pub(super) fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    /// Whether a vote could be saved immediately.
    pub(super) fn storage_serves(&self) -> bool {
        self.storage_serves
    }

    /// Reads the status page. Returns whether `is_stalled` and `is_storage_available` changed.
    fn look(&mut self, board: &BoardReader, now: u64) -> (bool, bool) {
        let is_ready = board.get(Gauge::Ready) == 1;
        let beats = board.beats();
        // A killed storaged leaves `Ready` set on its status page, so its heartbeat is checked too.
        let is_alive = std::mem::replace(&mut self.beats, beats) != beats;
        let looked_at = std::mem::replace(&mut self.looked_at, now);
        if is_ready && (is_alive || now.saturating_sub(looked_at) > LOOK_GAP_MAX_MS) {
            self.served_at = Some(now);
        }
        // A storaged that starts on a stalled disk cannot report the stall, and a leader cannot work for long without
        // storaged.
        let is_away = self.served_at.is_some_and(|at| now.saturating_sub(at) > STORAGE_AWAY_MS);
        // This node leads nothing until storaged has been available once.
        let serves = (is_ready && !is_away) || self.served_at.is_none();
        // On a full disk, storaged waits for free space before it serves.
        let waits_for_space = !is_ready && board.get(Gauge::LogFull) == 1;
        if is_away || waits_for_space || board.get(Gauge::DiskStalled) == 1 {
            self.stalled_at = Some(now);
        }
        // A single completed write does not end a stall, because leadership would flap.
        let is_stalled = self.stalled_at.is_some_and(|at| now.saturating_sub(at) < CALM_MS);
        (
            std::mem::replace(&mut self.is_stalled, is_stalled) != is_stalled,
            std::mem::replace(&mut self.storage_serves, serves) != serves,
        )
    }
}

impl Host {
    /// Checks the disk. A leader whose disk is stalled transfers leadership and does not campaign until the stall is
    /// over.
    pub(super) fn watch_disk(&mut self, now: u64) {
        if !self.disk.look.fires(now, LOOK_MS) {
            return;
        }
        let (stall_changed, serving_changed) = self.disk.look(&self.storage_board, now);
        if stall_changed || serving_changed {
            // Prevent leaders from transferring leadership to a node that cannot persist its vote.
            self.announcer.ping_at_once();
        }
        if stall_changed {
            self.update_candidacy();
            if self.disk.is_stalled {
                tracing::warn!("the disk is stalled; giving up leadership until a write completes");
            } else {
                tracing::info!("the disk is no longer stalled");
            }
        }
        self.retry_hand_over(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::tests::host;
    use mareedb_ipc::Role;
    use mareedb_ipc::testing::NodeInProcess;

    /// A killed process leaves `Ready` set on its status page.
    #[tokio::test]
    async fn a_storaged_without_signs_of_life_does_not_serve() {
        let node = NodeInProcess::small("{}");
        let storage = node.attach(Role::Storage).board();
        let mut host = host(&node, "node1");
        storage.set(Gauge::Ready, 1);
        for now in (0..5_000).step_by(50) {
            if now < 2_000 {
                storage.beat();
            }
            host.watch_disk(now);
            let is_away = now > 1_950 + STORAGE_AWAY_MS;
            assert_eq!(host.takes_leadership(), !is_away, "{now}");
        }
        // This process was paused, and storaged may have been paused with it.
        host.watch_disk(9_000);
        assert!(host.takes_leadership());
    }
}
