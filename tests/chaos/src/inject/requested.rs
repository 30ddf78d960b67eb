//! Faults that the server injects itself when a file in its data directory requests them. They affect the log
//! (storaged/src/io/faults.rs), the apply threads (storaged/src/hangs/injected.rs) and the wall clock
//! (consensusd/src/clock.rs).

use super::ActiveFault;
use crate::cluster::TestCluster;
use mareedb_testbed::http::json_u64;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};
use tokio::task::block_in_place;

/// The marker file that storaged writes when the fault has prevented it from creating a segment.
const ACTED: &str = "faults.acted";
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
const EXIT_TIMEOUT: Duration = Duration::from_secs(6);

/// Requests a fault by writing a file. The write is atomic, because the server may read the file at any time. Blocks if
/// the file system is frozen.
pub(super) fn request(data: &Path, name: &str, text: &str) -> bool {
    let new = data.join(format!("{name}.new"));
    block_in_place(|| fs::write(&new, text).is_ok() && fs::rename(new, data.join(name)).is_ok())
}

pub(super) fn withdraw(data: &Path, name: &str) {
    // Removal fails if another fault has moved the data directory.
    let _ = block_in_place(|| fs::remove_file(data.join(name)));
}

/// Gives a node's wall clock the offset that it has in this round while no fault steps it.
pub(crate) fn reset_clock(cluster: &TestCluster, at: usize) {
    let data = cluster.node(at).data.clone();
    // The request fails if another fault has filled the disk.
    if !cluster.clock_skew_ms(at).is_some_and(|skew_ms| request(&data, "clock", &skew_ms.to_string())) {
        withdraw(&data, "clock");
    }
}

impl ActiveFault<'_> {
    /// Makes storaged delay its writes, or fail to create segments, for the duration of the fault.
    pub(super) async fn inject_log_fault(&mut self, kind: LogFault) -> Option<u64> {
        let data = self.cluster.node(self.node).data.clone();
        withdraw(&data, ACTED);
        let text = match kind {
            LogFault::SlowWrites => format!("delay_ms={}\n", self.random.between((20, 2500))),
            LogFault::NoSegment => "fail_create\n".to_owned(),
        };
        if !request(&data, "faults", &text) {
            return None;
        }
        self.wait_for_end().await;
        withdraw(&data, "faults");
        // Writes always occur, but the log may not need a new segment because it recycles old ones.
        let occurred = kind == LogFault::SlowWrites || block_in_place(|| data.join(ACTED).exists());
        occurred.then_some(Self::node_bit(self.node))
    }

    /// Kills storaged at its next write, either halfway through (`tear`) or just before it (`lose`).
    pub(super) async fn kill_at_write(&self, mode: &str) -> Option<u64> {
        let data = self.cluster.node(self.node).data.clone();
        let before = self.cluster.node(self.node).daemon_pid("storaged")?;
        if !request(&data, "faults", &format!("{mode}\n")) {
            return None;
        }
        let deadline = Instant::now() + WRITE_TIMEOUT;
        let mut gone = false;
        while !gone && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(2)).await;
            gone = self.cluster.node(self.node).daemon_pid("storaged") != Some(before);
        }
        withdraw(&data, "faults");
        self.wait_for_end().await;
        gone.then_some(Self::node_bit(self.node))
    }

    /// Fails a write with EIO. The node must exit and stay down until an operator removes the marker (STO-FAULT).
    pub(super) async fn fail_write(&self) -> Option<u64> {
        let (cluster, at) = (self.cluster, self.node);
        let _operator = cluster.operator.try_lock().ok()?;
        let data = cluster.node(at).data.clone();
        cluster.node(at).pid()?;
        cluster.hold_down(at);
        let requested = request(&data, "faults", "fail_write\n");
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while cluster.node(at).pid().is_some() && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let exited = cluster.node(at).pid().is_none();
        self.wait_for_end().await;
        withdraw(&data, "faults");
        // Remove the marker, as an operator would after checking the disk.
        withdraw(&data, "DISK_FAULT");
        cluster.release(at);
        self.await_serving(&[at]).await;
        (requested && exited).then_some(Self::node_bit(at))
    }

    /// Blocks the target's applies of one group that it leads, or else those of all groups.
    pub(super) async fn stall_apply(&mut self) -> Option<u64> {
        let status = self.cluster.get_json(self.node, "/v1/cluster").await.unwrap_or_default();
        let groups = status["groups"].as_array().into_iter().flatten();
        let led = Vec::from_iter(
            groups.filter(|it| it["leader"] == status["observed_by"]).filter_map(|it| json_u64(&it["id"])),
        );
        let group =
            if led.is_empty() || self.random.percent(50) { "all".into() } else { self.random.pick(&led).to_string() };
        self.block_applies(&[self.node], &group).await
    }

    /// Blocks the applies of a group, or of `all`, on these nodes. The request expires by itself, because another fault
    /// may have moved its file by the end.
    pub(super) async fn block_applies(&self, nodes: &[usize], group: &str) -> Option<u64> {
        let until_ms = (SystemTime::UNIX_EPOCH.elapsed().ok()? + self.duration).as_millis();
        let mut victims = 0;
        for at in nodes {
            let data = self.cluster.node(*at).data.clone();
            if request(&data, "stuck", &format!("{group} {until_ms}")) {
                victims |= Self::node_bit(*at);
            }
        }
        self.wait_for_end().await;
        (victims != 0).then_some(victims)
    }

    /// Steps a node's wall clock, usually by a small amount, and restores it when the fault ends.
    pub(super) async fn jump_clock(&mut self) -> Option<u64> {
        let data = self.cluster.node(self.node).data.clone();
        let step_ms = match self.random.below(10) {
            0..=5 => self.random.between((10, 900)),
            6..=8 => self.random.between((1_000, 60_000)),
            _ => self.random.between((60_000, 24 * 3_600_000)),
        };
        let off_by_ms = if self.random.percent(50) { step_ms.cast_signed() } else { -step_ms.cast_signed() };
        if !request(&data, "clock", &off_by_ms.to_string()) {
            return None;
        }
        self.wait_for_end().await;
        reset_clock(self.cluster, self.node);
        Some(Self::node_bit(self.node))
    }
}

/// A log fault that lasts until its request is withdrawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogFault {
    /// Each write is delayed.
    SlowWrites,
    /// No segment can be created.
    NoSegment,
}
