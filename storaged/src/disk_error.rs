//! Distinguishes a failing disk from a full disk or a missing file, and records the first fault (STO-FAULT).

use mareedb_ipc::{Gauge, StatusPageWriter};
use std::error::Error;
use std::io;
use std::path::Path;
use std::sync::OnceLock;

/// Returns whether the error is a disk fault, as opposed to a full disk, a missing file or a permission error.
pub fn is_fault(error: &io::Error) -> bool {
    matches!(
        errno(error),
        Some(
            libc::EIO
                | libc::EROFS
                | libc::ENXIO
                | libc::ENODEV
                | libc::ENOMEDIUM
                | libc::ENODATA
                | libc::ENOLINK
                | libc::EBADE
                | libc::ESTALE
                | libc::EREMOTEIO
                | libc::EUCLEAN
                | libc::EBADMSG
                | libc::EILSEQ
                | libc::ETIMEDOUT
        )
    )
}

/// Returns the OS error code, even if a library has wrapped the error.
pub fn errno(error: &io::Error) -> Option<i32> {
    if let Some(code) = error.raw_os_error() {
        return Some(code);
    }
    let mut inner: Option<&(dyn Error + 'static)> = error.get_ref().map(|inner| inner as _);
    while let Some(error) = inner {
        match error.downcast_ref::<io::Error>() {
            Some(error) => return errno(error),
            None => inner = error.source(),
        }
    }
    // The engine replaces its file list with the tempfile crate, which exposes the code only in the message.
    let text = error.to_string();
    let (_, code) = text.split_once("(os error ")?;
    code.split_once(')')?.0.parse().ok()
}

/// Returns whether the error means that the disk is full or the quota is exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

static FIRST_FAULT: OnceLock<String> = OnceLock::new();

/// The status page on which [`record_fault`] immediately publishes the first fault.
static STATUS_PAGE: OnceLock<StatusPageWriter> = OnceLock::new();

/// Sets the status page on which this process publishes disk faults.
pub fn publish_faults_on(status_page: StatusPageWriter) {
    STATUS_PAGE.get_or_init(|| status_page);
}

/// Records the error if it is a disk fault. The main thread then exits the process.
pub fn record_fault(error: &io::Error) {
    if is_fault(error) {
        record(error.to_string());
    }
}

/// Records the deletion of the data directory as a fault. Writes to open files would still succeed, but could never be
/// read again.
pub fn record_deletion(data_dir: &Path) {
    record(format!("{} was deleted while the node was running", data_dir.display()));
}

fn record(message: String) {
    FIRST_FAULT.get_or_init(|| message);
    if let Some(status_page) = STATUS_PAGE.get() {
        status_page.set(Gauge::DiskFault, 1);
    }
}

/// Returns the first recorded fault.
pub fn first_fault() -> Option<&'static str> {
    FIRST_FAULT.get().map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::io::Write;

    /// STO-FAULT
    #[test]
    fn wrapped_errors_are_recognised_as_faults() {
        for (code, fault) in [(libc::EIO, true), (libc::ENOSPC, false)] {
            let error = || io::Error::from_raw_os_error(code);
            let kind = error().kind();
            let twice = io::Error::new(kind, io::Error::new(kind, error()));
            assert_eq!(is_fault(&twice), fault);
            assert_eq!(is_full(&twice), !fault);
        }
        assert!(!is_fault(&io::Error::other("no number")));
        // When tempfile wraps an error, only the message contains the error code.
        let full = tempfile::NamedTempFile::from_parts(
            File::options().write(true).open("/dev/full").unwrap(),
            tempfile::TempPath::try_from_path("/nowhere/list").unwrap(),
        );
        let error = { full }.write_all(b"x").unwrap_err();
        assert_eq!(error.raw_os_error(), None);
        assert_eq!(errno(&error), Some(libc::ENOSPC));
    }

    /// STO-FAULT
    #[test]
    fn a_fault_is_recorded_and_published_on_error_conversion() {
        use crate::state::StoreError;
        use mareedb_ipc::Role;
        use mareedb_ipc::testing::NodeInProcess;
        let node = NodeInProcess::small("{}");
        let status_page = node.attach(Role::Storage).status_page();
        publish_faults_on(status_page.clone());
        let _ = StoreError::from(io::Error::from_raw_os_error(libc::EIO));
        assert!(first_fault().is_some_and(|reason| reason.contains("error 5")));
        assert_eq!(status_page.reader().get(Gauge::DiskFault), 1);
    }
}
