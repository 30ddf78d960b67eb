//! The thread that creates, renames and deletes segment files, one after the other.

use super::full_disk::FullDisk;
use super::threads::Shared;
use crate::disk_error::is_full;
use crate::exit::{Ended, exit_code_of};
use crate::io::Disk;
use crate::log::FileWork;
use flume::Receiver;
use mareedb_ipc::Gauge;
use std::time::Duration;

/// Pause before a full disk is tried again.
pub(super) const FULL_DISK_RETRY: Duration = Duration::from_secs(1);

pub(super) fn serve(shared: &Shared, works: &Receiver<FileWork>) -> Result<(), Ended> {
    let mut disk = shared.disk();
    let mut full = FullDisk::default();
    for work in works {
        if serve_one(shared, &mut *disk, work, &mut full)? {
            std::thread::sleep(FULL_DISK_RETRY);
            retry(shared);
        }
    }
    Ok(())
}

/// `Ok(true)`: the disk is full; call [`retry`] after [`FULL_DISK_RETRY`].
pub(super) fn serve_one(
    shared: &Shared,
    disk: &mut dyn Disk,
    work: FileWork,
    full: &mut FullDisk,
) -> Result<bool, Ended> {
    let done = work.run(disk);
    let at = shared.log_dir.display();
    let prepares = matches!(work, FileWork::Prepare { .. });
    match done {
        Ok(()) if prepares => {
            full.report(false, format_args!("{at}"));
            shared.board.set(Gauge::LogFull, 0);
            shared.log.lock().prepared();
            shared.bell.ring();
        }
        Ok(()) => {}
        Err(error) if prepares && is_full(&error) => {
            // Nothing is lost: what waits for the segment is not acknowledged, and the board shows a stalled disk. The log then prepares
            // the segment anew, from an old file if one is spare by then.
            full.report(true, format_args!("{at}: {work:?}: {error}"));
            shared.board.set(Gauge::LogFull, 1);
            return Ok(true);
        }
        Err(error) => {
            let what = format!("{at}: {work:?}: {error}");
            return Err(Ended::Failed(exit_code_of(&error), what));
        }
    }
    Ok(false)
}

pub(super) fn retry(shared: &Shared) {
    shared.log.lock().prepare_failed();
    shared.bell.ring();
}
