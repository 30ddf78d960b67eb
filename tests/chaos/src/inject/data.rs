//! Starts a node without its data. The cluster must reject it, because it has lost its votes and log entries.

use super::ActiveFault;
use crate::cluster::files::{empty, move_all};
use nix::sys::signal::Signal;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

const REJECTION_TIMEOUT: Duration = Duration::from_secs(20);

impl ActiveFault<'_> {
    pub(super) async fn remove_data(&self) -> Option<u64> {
        let (cluster, at) = (self.cluster, self.node);
        let _operator = cluster.operator.try_lock().ok()?;
        let files = cluster.try_lock_files(at)?;
        let data = cluster.node(at).data.clone();
        let aside: PathBuf = data.with_extension("aside");
        self.stop_and_hold_down(Signal::SIGKILL).await;
        // This can block, because another fault may have frozen the file system.
        if let Err(error) = block_in_place(|| fs::create_dir_all(&aside).and_then(|()| move_all(&data, &aside, &files)))
        {
            cluster.report_violation("RUNNER", format!("{} cannot be emptied: {error}", data.display()));
        }
        cluster.release(at);
        let deadline = cluster.deadline_after_faults(REJECTION_TIMEOUT);
        let mut rejected = false;
        while !rejected && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let status = cluster.get_json_for_check(at, "/v1/node").await;
            rejected = status.is_some_and(|status| status["state"] == "refused");
        }
        if !rejected {
            let reason = format!("node{} restarted without its data and was not rejected", at + 1);
            cluster.report_violation("FORM-1", reason);
        }
        self.wait_for_end().await;
        self.stop_and_hold_down(Signal::SIGKILL).await;
        // First delete the files that the empty node created.
        if let Err(error) = block_in_place(|| empty(&data).and_then(|()| move_all(&aside, &data, &files))) {
            cluster.report_violation("RUNNER", format!("{} cannot be restored: {error}", data.display()));
        }
        cluster.release(at);
        // The files were copied if the data directory is on a file system of its own.
        self.await_verified().await;
        Some(Self::node_bit(at))
    }
}
