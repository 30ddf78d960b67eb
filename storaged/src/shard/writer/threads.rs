//! Writes batches with one thread per in-flight write. As with io_uring, the writes bypass the page cache.

#[cfg(feature = "faults")]
use super::with_faults;
use super::{BatchWriter, InFlight, WRITES_MAX, Written, age, lock};
use crate::io::StdDisk;
use crate::log::Write;
use flume::{Receiver, Sender, unbounded};
use mareedb_ipc::Doorbell;
use mareedb_ipc::world::now;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

/// Alignment of the addresses, offsets and lengths of O_DIRECT writes. It is sufficient for every device.
const ALIGNMENT: usize = 4096;
/// The largest buffer that a thread keeps after a write.
const BUFFER_BYTES_KEPT: usize = 1 << 20;

/// Passes batches to writer threads, which ring the doorbell when a batch is durable.
pub struct Writer {
    disk: StdDisk,
    file: Option<(u64, Arc<File>)>,
    jobs: Sender<Job>,
    completed: Arc<Mutex<VecDeque<Written>>>,
    in_flight: InFlight,
}

/// A write for a thread.
struct Job {
    file: Arc<File>,
    write: Write,
    #[cfg(feature = "faults")]
    faults: crate::io::faults::DiskFaults,
}

impl Writer {
    /// Starts the threads, which exit when the writer is dropped.
    ///
    /// # Errors
    /// Returns an error if a thread cannot be spawned.
    pub fn new(disk: StdDisk, doorbell: &Arc<Doorbell>) -> io::Result<Writer> {
        let (jobs, queue) = unbounded();
        let completed = Arc::default();
        for number in 0..WRITES_MAX {
            let (queue, completed, doorbell) = (queue.clone(), Arc::clone(&completed), doorbell.clone());
            std::thread::Builder::new()
                .name(format!("write-{number}"))
                .spawn(move || write_all(&queue, &completed, &doorbell))?;
        }
        Ok(Writer { disk, file: None, jobs, completed, in_flight: InFlight::default() })
    }
}

impl BatchWriter for Writer {
    fn in_flight(&self) -> &InFlight {
        &self.in_flight
    }

    fn next_written(&mut self) -> Option<Written> {
        let written = self.completed.lock().pop_front()?;
        self.in_flight.finish(written.lsn);
        Some(written)
    }

    async fn open(&mut self, segment: u64) -> io::Result<()> {
        if self.file.as_ref().is_some_and(|(open, _)| *open == segment) {
            return Ok(());
        }
        let file = open(&self.disk.path(segment))?;
        lock(&file)?;
        self.file = Some((segment, Arc::new(file)));
        Ok(())
    }

    fn segment_name(&self, segment: u64) -> String {
        self.disk.path(segment).display().to_string()
    }

    fn start(&mut self, write: Write) {
        let (segment, file) = self.file.as_ref().expect("a segment should be open");
        assert_eq!(*segment, write.location.segment, "LOG-2: the batch is not for the open segment");
        self.in_flight.start(write.lsn);
        let job = Job {
            file: file.clone(),
            #[cfg(feature = "faults")]
            faults: self.disk.path(*segment).parent().map(crate::io::faults::injected).unwrap_or_default(),
            write,
        };
        self.jobs.send(job).expect("the threads live as long as the writer");
    }
}

/// Opens a segment for durable writes, with O_DIRECT if the file system supports it.
fn open(path: &Path) -> io::Result<File> {
    let with = |flags| File::options().write(true).custom_flags(flags).open(path);
    match with(libc::O_DSYNC | libc::O_DIRECT) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => with(libc::O_DSYNC),
        opened => opened,
    }
}

fn write_all(jobs: &Receiver<Job>, completed: &Mutex<VecDeque<Written>>, doorbell: &Doorbell) {
    let mut buffer = Buffer::default();
    for job in jobs {
        let started = now();
        let offset = job.write.location.offset;
        #[cfg(not(feature = "faults"))]
        let result = buffer.put(&job.file, &job.write.bytes, offset);
        #[cfg(feature = "faults")]
        let result = {
            let buffer = std::cell::RefCell::new(&mut buffer);
            futures::executor::block_on(with_faults(
                &job.write,
                job.faults,
                async |delay| std::thread::sleep(delay),
                async |bytes| buffer.borrow_mut().put(&job.file, bytes, offset),
            ))
        };
        completed.lock().push_back(Written { lsn: job.write.lsn, elapsed: age(&started), result });
        doorbell.ring();
    }
}

/// Copies writes to an aligned address.
#[derive(Default)]
struct Buffer(Vec<u8>);

impl Buffer {
    /// Writes `bytes` through the aligned buffer. A short write is a disk fault, because the file's blocks are already
    /// allocated.
    fn put(&mut self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        let needed = bytes.len() + ALIGNMENT;
        if self.0.len() < needed {
            self.0 = vec![0; needed];
        }
        let start = self.0.as_ptr().align_offset(ALIGNMENT);
        let aligned = &mut self.0[start..start + bytes.len()];
        aligned.copy_from_slice(bytes);
        let written = file.write_at(aligned, offset);
        if self.0.len() > BUFFER_BYTES_KEPT {
            self.0 = Vec::new();
        }
        if written? < bytes.len() {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::Disk;
    use crate::log::index::Location;
    use futures::FutureExt;
    use mareedb_ipc::testing::NodeInProcess;
    use mareedb_ipc::{Role, Waiter};
    use std::time::Duration;

    fn open_segment(writer: &mut Writer, segment: u64) -> io::Result<()> {
        writer.open(segment).now_or_never().expect("opening should complete immediately")
    }

    #[test]
    fn batches_are_written_to_their_location_and_ring_the_doorbell() {
        let dir = tempfile::tempdir().unwrap();
        let mut disk = StdDisk::open(dir.path()).unwrap();
        disk.create(1, 1 << 20).unwrap();
        let node = NodeInProcess::small("{}");
        let mut storage = node.attach(Role::Storage);
        let doorbell = storage.doorbell(Waiter::Shard(0));
        let mut writer = Writer::new(disk, &storage.ringer(Waiter::Shard(0))).unwrap();
        // STO-FAULT: the OS error code is preserved.
        let error = open_segment(&mut writer, 2).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENOENT), "{error}");
        open_segment(&mut writer, 1).unwrap();
        let batch = |lsn: u64| vec![u8::try_from(lsn).unwrap(); 4096 * usize::try_from(lsn).unwrap()];
        let mut offset = 0;
        for lsn in 1..=4 {
            let bytes = batch(lsn);
            let location = Location { lsn, segment: 1, offset, bytes: bytes.len() };
            offset += bytes.len() as u64;
            assert!(writer.has_capacity());
            writer.start(Write { lsn, location, bytes });
        }
        assert!(!writer.has_capacity(), "at most one write per thread should be in flight");
        let mut completed = Vec::new();
        while completed.len() < 4 {
            match writer.next_written() {
                Some(written) => {
                    written.result.unwrap();
                    completed.push(written.lsn);
                }
                None => assert!(doorbell.wait(Some(Duration::from_secs(60)))),
            }
        }
        completed.sort_unstable();
        assert_eq!(completed, [1, 2, 3, 4]);
        let written = StdDisk::unlocked(dir.path()).read_at(1, 0, 10 * 4096);
        assert_eq!(written.unwrap(), (1..=4).flat_map(batch).collect::<Vec<_>>());
    }
}
