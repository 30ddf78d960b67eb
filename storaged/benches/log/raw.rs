//! Measures raw disk writes as a baseline.

use crate::report::{Measurement, percentile};
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

/// Size of the test file, which equals that of a segment.
const FILE_BYTES: usize = 16 << 20;
const ALIGNMENT: usize = 4096;
/// Warm-up time before a run starts measuring.
const WARM_UP: Duration = Duration::from_millis(50);

/// A pre-written file that the benchmark overwrites.
pub struct Raw {
    file: File,
    buffer: Vec<u8>,
    bytes: usize,
    next: usize,
}

impl Raw {
    /// Creates and fills a file for writes of `bytes` bytes each.
    pub fn create(prefix: &Path, bytes: usize) -> Raw {
        let path = prefix.with_extension(bytes.to_string());
        let prefilled = File::create(&path).expect("failed to create the file");
        let zeros = vec![0; 1 << 20];
        for at in (0..FILE_BYTES).step_by(zeros.len()) {
            prefilled.write_all_at(&zeros, at as u64).expect("failed to fill the file");
        }
        prefilled.sync_all().expect("failed to sync the file");
        let file = File::options()
            .write(true)
            .custom_flags(libc::O_DSYNC | libc::O_DIRECT)
            .open(&path)
            .expect("failed to open the file for direct I/O");
        Raw { file, buffer: vec![b'r'; bytes + ALIGNMENT], bytes, next: 0 }
    }

    /// Writes blocks sequentially, and measures them for `time`.
    pub fn run(&mut self, time: Duration) -> Measurement {
        let start = self.buffer.as_ptr().align_offset(ALIGNMENT);
        let started = Instant::now();
        let mut first = None;
        let mut latencies = Vec::new();
        loop {
            let now = Instant::now();
            if now - started > WARM_UP {
                first.get_or_insert(now);
            }
            if first.is_some_and(|first| now - first > time) {
                break;
            }
            if self.next + self.bytes > FILE_BYTES {
                self.next = 0;
            }
            // Vary the content between writes.
            self.buffer[start] = self.buffer[start].wrapping_add(1);
            let block = &self.buffer[start..start + self.bytes];
            self.file.write_all_at(block, self.next as u64).expect("failed to write a block");
            self.next += self.bytes;
            if first.is_some() {
                latencies.push(u64::try_from(now.elapsed().as_nanos()).unwrap_or(u64::MAX));
            }
        }
        let elapsed = first.map_or(time, |first| first.elapsed());
        let p50_us = percentile(&mut latencies, 50);
        Measurement {
            rate: latencies.len() as f64 / elapsed.as_secs_f64(),
            p50_us,
            p99_us: percentile(&mut latencies, 99),
            per_write: 1.0,
            write_p50_us: p50_us,
        }
    }
}
