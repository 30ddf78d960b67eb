//! Tests that each [`StdDisk`] call is durable when it returns, and is atomic if a crash interrupts it.

use crate::file_system::{Files, Op, Rng};
use crate::recorder::{FaultPlan, History, Recorder};
use crate::syscalls;
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, OperationId, RandomId, ReplicaId, Vote, encode};
use mareedb_storaged::io::{Disk, StdDisk};
use mareedb_storaged::log::batch::{Change, RECORD_EXTRA_BYTES, Record};
use mareedb_storaged::log::recover::LogError;
use mareedb_storaged::log::{Log, LogOptions};
use std::io::ErrorKind;
use std::path::Path;
use tempfile::TempDir;

const SEGMENT: u64 = 32 << 10;

fn log_dir(root: &Path) -> std::path::PathBuf {
    root.join("log").join("shard-0")
}

/// Records a call on the files of `before`. Returns several crash images for each change, each with a flag for whether
/// the call had completed.
fn images(before: &History, run: impl FnOnce(&mut StdDisk)) -> (History, Vec<(bool, Files)>) {
    let dir = crate::temp_dir();
    let recorder = Recorder::new(dir.path(), before.clone());
    let (recorder, ()) = syscalls::record(recorder, || {
        let mut disk = StdDisk::unlocked(&log_dir(dir.path()));
        run(&mut disk);
    });
    let history = recorder.finish();
    let mut rng = Rng::new(5);
    let mut out = Vec::new();
    for at in before.ops.len()..=history.ops.len() {
        for _ in 0..12 {
            let image = history.at(at).crash(&mut rng);
            out.push((at == history.ops.len(), image));
        }
    }
    (history, out)
}

fn open_image(image: &Files) -> (TempDir, StdDisk) {
    let dir = crate::temp_dir();
    image.materialize(dir.path());
    let disk = StdDisk::open(&log_dir(dir.path())).unwrap();
    (dir, disk)
}

/// Returns a directory with a key and two segments, all durable.
fn two_segments() -> History {
    let dir = crate::temp_dir();
    let recorder = Recorder::new(dir.path(), History::new());
    let (recorder, ()) = syscalls::record(recorder, || {
        let mut disk = StdDisk::open(&log_dir(dir.path())).unwrap();
        disk.key().unwrap();
        for number in 1..=2 {
            disk.create(number, SEGMENT).unwrap();
            disk.write(number, 0, &[7; 4096]).unwrap();
        }
    });
    recorder.finish()
}

fn numbers(disk: &StdDisk) -> Vec<u64> {
    let mut numbers = disk.segments().unwrap();
    numbers.sort_unstable();
    numbers
}

#[test]
fn segment_creation_is_atomic() {
    let (_, images) = images(&two_segments(), |disk| disk.create(3, SEGMENT).unwrap());
    for (completed, image) in images {
        let (_dir, disk) = open_image(&image);
        let created = numbers(&disk) == [1, 2, 3];
        assert!(created || (!completed && numbers(&disk) == [1, 2]));
        if created {
            assert_eq!(disk.bytes(3).unwrap(), SEGMENT);
        }
        assert_eq!(disk.read_at(2, 0, 4096).unwrap(), [7; 4096]);
    }
}

#[test]
fn segment_rename_is_atomic() {
    let (_, images) = images(&two_segments(), |disk| disk.rename(1, 3).unwrap());
    for (completed, image) in images {
        let (_dir, disk) = open_image(&image);
        let moved = numbers(&disk) == [2, 3];
        assert!(moved || (!completed && numbers(&disk) == [1, 2]));
        let number = if moved { 3 } else { 1 };
        assert_eq!(disk.read_at(number, 0, 4096).unwrap(), [7; 4096]);
    }
}

#[test]
fn a_deleted_segment_stays_deleted() {
    let (_, images) = images(&two_segments(), |disk| disk.delete(1).unwrap());
    for (completed, image) in images {
        let (_dir, disk) = open_image(&image);
        assert!(numbers(&disk) == [2] || (!completed && numbers(&disk) == [1, 2]));
    }
}

#[test]
fn a_completed_write_is_durable() {
    let (_, images) = images(&two_segments(), |disk| disk.write(2, 8192, &[9; 8192]).unwrap());
    for (completed, image) in images {
        let (_dir, disk) = open_image(&image);
        let bytes = disk.read_at(2, 8192, 8192).unwrap();
        assert!(!completed || bytes == [9; 8192]);
        assert!(bytes.iter().all(|byte| [0, 9].contains(byte)));
        assert_eq!(disk.read_at(2, 0, 4096).unwrap(), [7; 4096]);
    }
}

#[test]
fn a_key_that_was_returned_is_durable() {
    let dir = crate::temp_dir();
    let recorder = Recorder::new(dir.path(), History::new());
    let (recorder, key) =
        syscalls::record(recorder, || StdDisk::open(&log_dir(dir.path())).and_then(|mut disk| disk.key()));
    let (key, history) = (key.unwrap(), recorder.finish());
    let mut rng = Rng::new(6);
    for at in 0..=history.ops.len() {
        for _ in 0..12 {
            let (_dir, mut disk) = open_image(&history.at(at).crash(&mut rng));
            let found = disk.key().unwrap();
            assert!(found == key || at < history.ops.len());
        }
    }
}

/// A log over real files, to which votes are written.
struct Voter {
    log: Log,
    position: u64,
}

fn id(position: u64) -> OperationId {
    OperationId { generation: RandomId(1), position }
}

impl Voter {
    fn open(disk: &mut StdDisk) -> Result<Voter, LogError> {
        let options = LogOptions { segment_bytes: SEGMENT, cache_bytes_max: 0, writer: 1, acknowledged: 0 };
        let log = Log::open(disk, options, &|| {})?;
        let position = log.index.last.map_or(0, |last| last.position);
        Ok(Voter { log, position })
    }

    /// Durably writes a vote, starting a new segment if the open one is full.
    fn vote(&mut self, disk: &mut StdDisk) -> std::io::Result<()> {
        let group = FIRST_DATA_GROUP;
        let change = if self.position == 0 {
            Change::Create { group, replica: ReplicaId(1), range: KeyRange::full() }
        } else {
            let vote = Vote { term: self.position, voted_for: None, committed: false };
            Change::Vote { group, vote }
        };
        let bytes = encode(&change).len() + RECORD_EXTRA_BYTES;
        if !self.log.fits(bytes) {
            self.log.recycle();
            if let Some(work) = self.log.prepare() {
                let prepared = work.run(disk);
                if prepared.is_err() {
                    self.log.prepare_failed();
                }
                prepared?;
                self.log.prepared();
            }
            let write = self.log.begin_segment().expect("the next segment file should be ready");
            disk.write(write.location.segment, write.location.offset, &write.bytes)?;
            self.log.written(write.lsn);
        }
        let id = id(self.position + 1);
        let write = self.log.append(vec![Record::Operation { id, change }]).unwrap();
        self.position += 1;
        disk.write(write.location.segment, write.location.offset, &write.bytes)?;
        self.log.written(write.lsn);
        Ok(())
    }
}

#[test]
fn a_log_in_real_files_keeps_what_was_acknowledged() {
    let mut history = History::new();
    let (mut min, mut rng) = (0, Rng::new(7));
    for _ in 0..12 {
        let dir = crate::temp_dir();
        let recorder = Recorder::new(dir.path(), history.clone());
        let before = history.ops.len();
        let (recorder, acknowledged) = syscalls::record(recorder, || {
            let mut acknowledged = vec![(0, min)];
            let mut disk = StdDisk::open(&log_dir(dir.path())).unwrap();
            let mut voter = Voter::open(&mut disk).unwrap();
            assert!(voter.position >= min, "DUR-2: {} of {min}", voter.position);
            for _ in 0..rng.below(30) {
                voter.vote(&mut disk).unwrap();
                let at = syscalls::with(|recorder| recorder.history.ops.len()).unwrap();
                acknowledged.push((at, voter.position));
            }
            acknowledged
        });
        history = recorder.finish();
        let span = (history.ops.len() - before) as u64;
        let at = before + usize::try_from(rng.below(span + 1)).unwrap();
        min = acknowledged.iter().filter(|(when, _)| *when <= at).map(|(_, at)| *at).max().unwrap();
        if rng.below(3) == 0 {
            history.ops.truncate(at);
        } else {
            history = History::from_image(history.at(at).crash(&mut rng));
        }
    }
}

/// Everything that a restarted process reads must be durable, even if the next segment's file already exists and the
/// open segment is not the newest one.
#[test]
fn a_write_that_a_kill_interrupted_is_durable_once_it_is_read() {
    let dir = crate::temp_dir();
    let recorder = Recorder::new(dir.path(), History::new());
    let (recorder, ()) = syscalls::record(recorder, || {
        let mut disk = StdDisk::open(&log_dir(dir.path())).unwrap();
        let mut voter = Voter::open(&mut disk).unwrap();
        for _ in 0..5 {
            voter.vote(&mut disk).unwrap();
        }
        let ahead = voter.log.prepare().expect("the next segment should not be prepared yet");
        ahead.run(&mut disk).unwrap();
        voter.log.prepared();
        voter.vote(&mut disk).unwrap();
    });
    let mut history = recorder.finish();
    // The process was killed before the last vote had reached the disk.
    assert!(matches!(history.ops.pop(), Some(Op::Sync(_))));
    let dir = crate::temp_dir();
    let recorder = Recorder::new(dir.path(), history);
    let (recorder, ()) = syscalls::record(recorder, || {
        let mut disk = StdDisk::open(&log_dir(dir.path())).unwrap();
        let mut voter = Voter::open(&mut disk).unwrap();
        assert_eq!(voter.position, 6);
        voter.vote(&mut disk).unwrap();
    });
    let files = recorder.finish().now();
    let mut rng = Rng::new(8);
    for _ in 0..12 {
        let (_dir, mut disk) = open_image(&files.crash(&mut rng));
        let voter = Voter::open(&mut disk).unwrap();
        assert!(voter.position >= 7, "DUR-2: {} of 7", voter.position);
    }
}

/// Tests a disk that has neither space for a new segment nor a spare one (docs/formats/log.md).
#[test]
fn a_full_disk_rejects_writes_that_need_a_segment_and_loses_nothing() {
    let dir = crate::temp_dir();
    let root = dir.path();
    let recorder = Recorder::new(root, History::new());
    let (recorder, ()) = syscalls::record(recorder, || {
        let mut disk = StdDisk::open(&log_dir(root)).unwrap();
        let mut voter = Voter::open(&mut disk).unwrap();
        while voter.log.fits(200) {
            voter.vote(&mut disk).unwrap();
        }
        let (position, segments) = (voter.position, numbers(&disk));
        // The disk is full at the first byte of the new file, or in the middle.
        for after in [0, 1, 2, 0, 1] {
            syscalls::with(|recorder| {
                recorder.fault_plan = Some(FaultPlan { after, calls: 1, errno: libc::ENOSPC });
            });
            let failure = voter.vote(&mut disk).unwrap_err();
            assert_eq!(failure.kind(), ErrorKind::StorageFull);
            syscalls::with(|recorder| recorder.fault_plan = None);
            assert_eq!((voter.position, numbers(&disk)), (position, segments.clone()));
            let files = std::fs::read_dir(log_dir(root)).unwrap().flatten();
            let partial = files.filter(|file| file.file_name().to_string_lossy().starts_with("new-"));
            assert_eq!(partial.count(), 0, "an incomplete file is occupying disk space");
        }
        // A restart fails, but does no harm. The log resumes when space is available.
        drop(voter);
        syscalls::with(|recorder| {
            recorder.fault_plan = Some(FaultPlan {
                after: 0,
                // Startup makes three attempts: a new file, a recycled file if there is one, and a small file.
                calls: 3,
                errno: libc::ENOSPC,
            });
        });
        let failure = Voter::open(&mut disk).map(|voter| voter.position);
        assert!(matches!(&failure, Err(LogError::Io(error)) if error.kind() == ErrorKind::StorageFull), "{failure:?}");
        syscalls::with(|recorder| recorder.fault_plan = None);
        let mut voter = Voter::open(&mut disk).unwrap();
        assert_eq!(voter.position, position, "DUR-2");
        for _ in 0..20 {
            voter.vote(&mut disk).unwrap();
        }
    });
    recorder.finish();
}
