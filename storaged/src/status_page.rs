//! Publishes state digests and disk usage on the status page.
//!
//! This has its own thread because its queries may block on a busy disk, which must not be mistaken for a hung daemon.
//! State machines that never respond do count as a hang, because no write could complete while their node remained the
//! leader.

use crate::state::Store;
use crate::{disk_error, hangs, io};
use flume::{RecvTimeoutError, Sender, bounded};
use mareedb_ipc::{Cell, Gauge, GroupDigest, StatusPageWriter};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Interval at which the status page is updated.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// Number of main thread iterations without an update after which the state machines count as hung (30 seconds).
const SILENT_TURNS_MAX: u32 = 600;

/// A handle to the status thread, which exits when the handle is dropped.
pub struct StatusPublisher {
    _stop: Sender<()>,
    updates: Arc<AtomicU64>,
    last_updates: u64,
    silent_turns: u32,
}

impl StatusPublisher {
    /// Returns whether the state machines have responded in the last 30 seconds. Time is counted in main thread
    /// iterations, because the whole machine may have been paused.
    pub fn is_recent(&mut self) -> bool {
        let updates = self.updates.load(Ordering::Relaxed);
        self.silent_turns = if updates == self.last_updates { self.silent_turns + 1 } else { 0 };
        self.last_updates = updates;
        self.silent_turns < SILENT_TURNS_MAX
    }
}

/// Starts the status thread.
///
/// # Errors
/// Returns an error if the thread cannot be spawned.
pub fn start(status_page: StatusPageWriter, store: Store, data_dir: PathBuf) -> std::io::Result<StatusPublisher> {
    let (stop, stopped) = bounded::<()>(0);
    let updates = Arc::new(AtomicU64::new(0));
    let status = StatusPublisher { _stop: stop, updates: updates.clone(), last_updates: 0, silent_turns: 0 };
    std::thread::Builder::new().name("show".to_owned()).spawn(move || {
        hangs::register_thread();
        let mut was_missing = false;
        loop {
            let is_missing = update(&status_page, &store, &data_dir);
            // Tolerate a single miss, because an operator may be moving the directory.
            if was_missing && is_missing {
                disk_error::record_deletion(&data_dir);
            }
            was_missing = is_missing;
            updates.fetch_add(1, Ordering::Relaxed);
            if stopped.recv_timeout(UPDATE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    })?;
    Ok(status)
}

/// Publishes the used, reserved and free disk space. Returns `true` if the directory does not exist.
pub(crate) fn update_space(status_page: &StatusPageWriter, store: &Store, data_dir: &Path) -> bool {
    let reserve = store.reserve();
    status_page.set(Gauge::PutReserveBytes, reserve.puts);
    status_page.set(Gauge::DeleteReserveBytes, reserve.deletes);
    status_page.set(Gauge::DataBytes, store.data_bytes());
    let free = io::free_bytes(data_dir);
    let is_missing = matches!(&free, Err(error) if error.kind() == ErrorKind::NotFound);
    match free {
        // On the status page, 0 means that the gauge has not been set.
        Ok(bytes) => status_page.set(Gauge::FreeBytes, bytes.max(1)),
        // Keep the last published value. A disk fault makes the process exit.
        Err(error) => {
            tracing::debug!(%error, "cannot determine the free disk space");
            disk_error::record_fault(&error);
        }
    }
    is_missing
}

/// Publishes the digests and disk usage. Returns `true` if the data directory does not exist.
fn update(status_page: &StatusPageWriter, store: &Store, data_dir: &Path) -> bool {
    // A status page cell has space for 32 digests.
    let replicas = store.replicas().into_iter().take(32);
    let digests: Vec<GroupDigest> = replicas
        .filter_map(|(group, ..)| {
            let (applied_index, digest) = store.digest(group)?;
            Some(GroupDigest { group, applied_index, digest })
        })
        .collect();
    status_page.put(Cell::Digests, &digests);
    status_page.put(Cell::EtcdUsage, &store.etcd_usage());
    update_space(status_page, store, data_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresponsive_state_machines_are_detected_after_30_seconds() {
        let updates = Arc::new(AtomicU64::new(0));
        let mut status =
            StatusPublisher { _stop: bounded(0).0, updates: updates.clone(), last_updates: 0, silent_turns: 0 };
        for _ in 1..SILENT_TURNS_MAX {
            assert!(status.is_recent());
        }
        assert!(!status.is_recent());
        updates.fetch_add(1, Ordering::Relaxed);
        assert!(status.is_recent());
    }
}
