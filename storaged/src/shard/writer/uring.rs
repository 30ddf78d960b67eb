//! Writes batches over io_uring.

#[cfg(feature = "faults")]
use super::with_faults;
use super::{BatchWriter, InFlight, Written, age, lock};
use crate::disk_error::errno;
use crate::io::StdDisk;
use crate::log::Write;
use futures::channel::mpsc::Sender;
use glommio::GlommioError;
use glommio::io::{DmaFile, OpenOptions};
use mareedb_ipc::world::now;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;

/// Writes batches, and wakes the main loop when they are durable.
pub struct Writer {
    disk: StdDisk,
    file: Option<(u64, Rc<DmaFile>)>,
    #[cfg(feature = "faults")]
    dir: std::path::PathBuf,
    completed: Rc<RefCell<VecDeque<Written>>>,
    in_flight: InFlight,
    wake: Sender<()>,
}

impl Writer {
    /// Creates a writer that signals `wake` whenever a write completes.
    pub fn new(disk: StdDisk, wake: Sender<()>) -> Writer {
        Writer {
            disk,
            file: None,
            #[cfg(feature = "faults")]
            dir: std::path::PathBuf::new(),
            completed: Rc::default(),
            in_flight: InFlight::default(),
            wake,
        }
    }
}

impl BatchWriter for Writer {
    fn in_flight(&self) -> &InFlight {
        &self.in_flight
    }

    fn next_written(&mut self) -> Option<Written> {
        let written = self.completed.borrow_mut().pop_front()?;
        self.in_flight.finish(written.lsn);
        Some(written)
    }

    async fn open(&mut self, segment: u64) -> io::Result<()> {
        if self.file.as_ref().is_some_and(|(open, _)| *open == segment) {
            return Ok(());
        }
        let path = self.disk.path(segment);
        // Open the file write-only. The executor probes whether a device supports polling by reading from its first
        // file, and before Linux 6.12 the probe succeeds even on disks that do not. Their writes would then go to a
        // busy-polled ring. Unreadable files use the interrupt-driven ring.
        let file =
            OpenOptions::new().write(true).custom_flags(libc::O_DSYNC).dma_open(&path).await.map_err(system_error)?;
        // LOG-5
        lock(&file)?;
        self.file = Some((segment, Rc::new(file)));
        #[cfg(feature = "faults")]
        if let Some(dir) = path.parent() {
            self.dir = dir.to_owned();
        }
        Ok(())
    }

    fn segment_name(&self, segment: u64) -> String {
        self.disk.path(segment).display().to_string()
    }

    fn start(&mut self, write: Write) {
        let (segment, file) = self.file.as_ref().expect("a segment should be open");
        assert_eq!(*segment, write.location.segment, "LOG-2: the batch is not for the open segment");
        let (file, completed, mut wake) = (file.clone(), self.completed.clone(), self.wake.clone());
        #[cfg(feature = "faults")]
        let faults = crate::io::faults::injected(&self.dir);
        self.in_flight.start(write.lsn);
        glommio::spawn_local(async move {
            let started = now();
            #[cfg(feature = "faults")]
            let result =
                with_faults(&write, faults, sleep, async |bytes| put(&file, bytes, write.location.offset).await).await;
            #[cfg(not(feature = "faults"))]
            let result = put(&file, &write.bytes, write.location.offset).await;
            completed.borrow_mut().push_back(Written { lsn: write.lsn, elapsed: age(&started), result });
            // Sending fails only if the main loop has exited or a wake-up is already pending.
            let _ = wake.try_send(());
        })
        .detach();
    }
}

/// Writes `bytes` through a DMA buffer. A short write is a disk fault, because the file's blocks are already allocated.
async fn put(file: &DmaFile, bytes: &[u8], offset: u64) -> io::Result<()> {
    let mut buffer = file.alloc_dma_buffer(bytes.len());
    buffer.as_bytes_mut()[..bytes.len()].copy_from_slice(bytes);
    match file.write_at(buffer, offset).await {
        Ok(written) if written >= bytes.len() => Ok(()),
        Ok(_) => Err(io::Error::from_raw_os_error(libc::EIO)),
        Err(error) => Err(system_error(error)),
    }
}

#[cfg(feature = "faults")]
async fn sleep(delay: std::time::Duration) {
    glommio::timer::sleep(delay).await;
}

/// Converts a glommio error back into the OS error. glommio preserves the kind and message, but hides the error code
/// that identifies a disk fault (STO-FAULT).
fn system_error(error: GlommioError<()>) -> io::Error {
    let error = io::Error::from(error);
    match errno(&error) {
        // glommio returns this code for cancelled operations, and io_uring cancels an operation when it cannot spawn a
        // worker thread. The code therefore does not indicate a disk fault. The process exits and its successor retries
        // the write from the ring, which exposes any real fault.
        Some(libc::ETIMEDOUT) => io::Error::other(
            "io_uring cancelled the operation because it cannot start a thread: raise the process limit (the unit's \
             TasksMax, the container's pids limit, ulimit -u)",
        ),
        Some(code) => io::Error::from_raw_os_error(code),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::exit_code_of;
    use crate::io::Disk;
    use futures::channel::mpsc;
    use glommio::{LocalExecutorBuilder, Placement};
    use mareedb_ipc::ExitCode;

    /// STO-FAULT
    #[test]
    fn executor_errors_preserve_the_errno() {
        for (code, exit) in [
            (libc::EIO, ExitCode::DiskFault),
            (libc::EROFS, ExitCode::DiskFault),
            (libc::ENOSPC, ExitCode::Io),
            // io_uring cancelled the operation because it could not spawn a thread.
            (libc::ETIMEDOUT, ExitCode::Io),
        ] {
            let enhanced = GlommioError::EnhancedIoError {
                source: io::Error::from_raw_os_error(code),
                op: "Writing",
                path: Some("segment".into()),
                fd: Some(7),
            };
            // Opening a file also reads its metadata, and an error in that step is wrapped twice.
            let twice = GlommioError::EnhancedIoError {
                source: io::Error::from(GlommioError::<()>::from(io::Error::from_raw_os_error(code))),
                op: "Opening",
                path: None,
                fd: None,
            };
            assert_eq!(exit_code_of(&system_error(twice)), exit);
            let error = system_error(enhanced);
            let known = (code != libc::ETIMEDOUT).then_some(code);
            assert_eq!(error.raw_os_error(), known);
            assert_eq!(exit_code_of(&error), exit, "{error}");
        }
    }

    /// STO-FAULT
    #[test]
    fn failed_writes_and_opens_preserve_the_errno() {
        static BYTES: [u8; 4096] = [7; 4096];
        let dir = tempfile::tempdir().unwrap();
        let mut disk = StdDisk::open(dir.path()).unwrap();
        disk.create(1, 4096).unwrap();
        let executor = LocalExecutorBuilder::new(Placement::Unbound).io_memory(1 << 20).ring_depth(128).make().unwrap();
        executor.run(async move {
            let opened = OpenOptions::new().read(true).dma_open(disk.path(1)).await;
            let file = opened.unwrap();
            let error = put(&file, &BYTES, 0).await.unwrap_err();
            assert_eq!(error.raw_os_error(), Some(libc::EBADF), "{error}");
            file.close().await.unwrap();
            let (wake, _woken) = mpsc::channel(1);
            let mut writer = Writer::new(disk, wake);
            let error = writer.open(2).await.unwrap_err();
            assert_eq!(error.raw_os_error(), Some(libc::ENOENT), "{error}");
        });
    }
}
