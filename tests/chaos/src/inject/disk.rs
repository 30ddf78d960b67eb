//! Disk faults, which freeze or fill a node's file system.

use super::ActiveFault;
use std::time::Duration;

impl ActiveFault<'_> {
    /// Freezes the file system for the duration of the fault.
    pub(super) async fn stall_disk(&self) -> Option<u64> {
        let disk = self.cluster.disk(self.node)?;
        // Freezing blocks until the writes in flight have completed.
        tokio::task::block_in_place(|| disk.freeze()).ok()?;
        self.wait_for_end().await;
        // Thawing fails if another fault has already thawed the file system.
        let _ = tokio::task::block_in_place(|| disk.thaw());
        Some(Self::node_bit(self.node))
    }

    /// Freezes and thaws the file system repeatedly.
    pub(super) async fn stutter_disk(&mut self) -> Option<u64> {
        let disk = self.cluster.disk(self.node)?;
        let deadline = std::time::Instant::now() + self.duration;
        while std::time::Instant::now() < deadline {
            tokio::task::block_in_place(|| disk.freeze()).ok()?;
            tokio::time::sleep(Duration::from_millis(self.random.between((10, 250)))).await;
            let _ = tokio::task::block_in_place(|| disk.thaw());
            tokio::time::sleep(Duration::from_millis(self.random.between((1, 40)))).await;
        }
        Some(Self::node_bit(self.node))
    }

    /// Fills the disk completely or almost completely.
    pub(super) async fn fill_disk(&mut self) -> Option<u64> {
        let disk = self.cluster.disk(self.node)?;
        let _files = self.cluster.try_lock_files(self.node)?;
        let left = if self.random.percent(60) { 0 } else { self.random.between((4096, 2 << 20)) };
        if let Err(error) = tokio::task::block_in_place(|| disk.fill(left)) {
            self.cluster.report_violation("RUNNER", format!("cannot fill a disk: {error}"));
        }
        self.wait_for_end().await;
        // This can block, because another fault may have frozen the file system.
        tokio::task::block_in_place(|| disk.free());
        Some(Self::node_bit(self.node))
    }
}
