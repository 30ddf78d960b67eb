//! Measures how long recovery takes to read a log: `cargo bench -p mareedb-storaged --bench recover`. Set `LOG_DIR` to
//! read an existing log.

use bytes::Bytes;
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, OperationId, RandomId, ReplicaId};
use mareedb_storaged::io::{Disk, StdDisk};
use mareedb_storaged::log::batch::{Change, Record};
use mareedb_storaged::log::{Log, LogOptions};
use std::io::Write;
use std::time::Instant;

const BATCHES: u64 = 8_000;
const SEGMENT_BYTES: u64 = 16 << 20;

fn options() -> LogOptions {
    LogOptions { segment_bytes: SEGMENT_BYTES, cache_bytes_max: 8 << 20, writer: 1, acknowledged: 0 }
}

fn main() {
    if let Some(dir) = std::env::var_os("LOG_DIR") {
        measure(&mut StdDisk::open(dir.as_ref()).expect("failed to open the log directory"));
        return;
    }
    let dir = tempfile::tempdir_in(".").expect("failed to create a temporary directory");
    let mut disk = StdDisk::open(dir.path()).expect("failed to open the log directory");
    let mut log = Log::open(&mut disk, options(), &|| ()).expect("failed to open the log");
    let group = FIRST_DATA_GROUP;
    for number in 0..=BATCHES {
        let change = if number == 0 {
            Change::Create { group, replica: ReplicaId(1), range: KeyRange::full() }
        } else {
            let entry = LogEntry {
                position: LogPosition { term: 1, index: number - 1 },
                body: EntryBody::Normal(Bytes::from(vec![b'v'; 300])),
            };
            Change::Append { group, entries: vec![entry] }
        };
        if !log.fits(1024) {
            if let Some(work) = log.prepare() {
                work.run(&mut disk).expect("failed to prepare a segment");
                log.prepared();
            }
            let begin = log.begin_segment().expect("the next segment file should be ready");
            disk.write(begin.location.segment, begin.location.offset, &begin.bytes)
                .expect("failed to write the checkpoint");
            log.written(begin.lsn);
        }
        let id = OperationId { generation: RandomId(1), position: number };
        let write =
            log.append(vec![Record::Operation { id, change }]).expect("the record should be consistent with the log");
        disk.write(write.location.segment, write.location.offset, &write.bytes).expect("failed to write the batch");
        log.written(write.lsn);
    }
    drop(log);
    measure(&mut disk);
}

fn measure(disk: &mut StdDisk) {
    let key = disk.key().expect("failed to read the log key");
    for _ in 0..10 {
        let started = Instant::now();
        let recovered =
            mareedb_storaged::log::recover::recover(disk, key, 8 << 20, 0, &|| ()).expect("failed to recover the log");
        let elapsed = started.elapsed().as_micros();
        let text = format!(
            "up to batch {} in {} segments, {} entries: {:.1} ms\n",
            recovered.next_lsn - 1,
            recovered.segments.len(),
            recovered.index.groups.values().map(|group| group.entries.len()).sum::<usize>(),
            elapsed as f64 / 1000.0
        );
        std::io::stdout().write_all(text.as_bytes()).expect("failed to write to standard output");
    }
}
