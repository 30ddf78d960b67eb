//! The thread that creates, renames and deletes segment files, in order.

use super::full_disk::FullDisk;
use super::threads::Shared;
use crate::disk_error::is_full;
use crate::exit::{ExitReason, exit_code_of};
use crate::io::Disk;
use crate::log::FileWork;
use flume::Receiver;
use std::time::Duration;

/// Delay between retries on a full disk.
pub(super) const FULL_DISK_RETRY: Duration = Duration::from_secs(1);

pub(super) fn serve(shared: &Shared, jobs: &Receiver<FileWork>) -> Result<(), ExitReason> {
    let mut disk = shared.disk();
    let mut full = FullDisk::default();
    for work in jobs {
        if serve_one(shared, &mut *disk, work, &mut full)? {
            std::thread::sleep(FULL_DISK_RETRY);
            retry(shared);
        }
    }
    Ok(())
}

/// Runs one file operation. Returns `true` if the disk is full, in which case the caller must call [`retry`] after
/// [`FULL_DISK_RETRY`].
pub(super) fn serve_one(
    shared: &Shared,
    disk: &mut dyn Disk,
    work: FileWork,
    full: &mut FullDisk,
) -> Result<bool, ExitReason> {
    let result = work.run(disk);
    let at = shared.log_dir.display();
    let prepares = matches!(work, FileWork::Prepare { .. });
    match result {
        Ok(()) if prepares => {
            full.report(false, format_args!("{at}"));
            shared.set.gauges.set_full(shared.shard, false);
            shared.log.lock().prepared();
            shared.doorbell.ring();
        }
        Ok(()) => {}
        Err(error) if prepares && is_full(&error) => {
            // No data is lost, because records that wait for the segment are not acknowledged. The status page reports
            // a stalled disk. The log later prepares the segment again, from a spare file if there is one by then.
            full.report(true, format_args!("{at}: {work:?}: {error}"));
            shared.set.gauges.set_full(shared.shard, true);
            return Ok(true);
        }
        Err(error) => {
            let message = format!("{at}: {work:?}: {error}");
            return Err(ExitReason::Failed(exit_code_of(&error), message));
        }
    }
    Ok(false)
}

pub(super) fn retry(shared: &Shared) {
    shared.log.lock().prepare_failed();
    shared.doorbell.ring();
}
