//! Tests the verification of a whole data directory, in which the chain must agree with the log.

use super::*;
use crate::io::StdDisk;
use crate::log::batch::{Change, Record};
use crate::log::{Log, LogOptions, Write};
use crate::verify::{Report, verify};
use mareedb_config::Config;
use mareedb_ipc::wire::OperationId;
use std::os::unix::fs::FileExt;

const APPLIED: u64 = 9;

fn write_log(config: &Config, entries: Vec<LogEntry>) {
    let mut disk = StdDisk::open(&config.log_dir(0)).unwrap();
    let options = LogOptions { segment_bytes: 1 << 20, cache_bytes_max: 0, writer: 1, acknowledged: 0 };
    let mut log = Log::open(&mut disk, options, &|| {}).unwrap();
    let changes = [
        Change::Create { group: GROUP, replica: ReplicaId(1), range: KeyRange::full() },
        Change::Append { group: GROUP, entries },
    ];
    let id = |position| OperationId { generation: RandomId(1), position };
    let records = (1..).zip(changes).map(|(position, change)| Record::Operation { id: id(position), change });
    let Write { location, bytes, .. } = log.append(records.collect()).unwrap();
    let segment = std::fs::File::options().write(true).open(disk.path(location.segment)).unwrap();
    segment.write_all_at(&bytes, location.offset).unwrap();
}

/// Verifies a replica that has installed a snapshot of entries from term 2. Its log ends with another write at
/// `last`.
fn verify_snapshot_beside_log(last: LogPosition) -> Report {
    let (from, data_dir) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let mut config = Config::default();
    config.server.data_dir = data_dir.path().display().to_string();

    let (source, mut entries) = (store(from.path()), chain::log(0..APPLIED + 1));
    entries[4..].iter_mut().for_each(|entry| entry.position.term = 2);
    source.apply(GROUP, &entries, APPLIED).unwrap();
    copy(&source, &store(&data_dir.path().join("state")));

    entries.truncate(usize::try_from(last.index).unwrap());
    entries.iter_mut().for_each(|entry| entry.position.term = entry.position.term.min(last.term));
    let txn = Txn { success: vec![put(b"never", b"committed")], ..Txn::default() };
    entries.push(LogEntry { position: last, ..entry(last.index, 100, &write(last.index, last.index, None, txn)) });
    write_log(&config, entries);
    verify(&config, &|_| {})
}

#[test]
fn log_that_a_snapshot_replaces_is_not_compared_with_the_chain() {
    for index in [4, APPLIED] {
        let report = verify_snapshot_beside_log(LogPosition { term: 1, index });
        assert!(report.findings.is_empty(), "{report:?}");
        assert_eq!((report.verified[0].applied, report.verified[0].entries), (APPLIED, 0));
    }
}

#[test]
fn applied_entry_that_differs_from_its_leaf_is_reported() {
    let report = verify_snapshot_beside_log(LogPosition { term: 2, index: APPLIED });
    assert!(report.findings[0].text.contains("does not match entry 9 of the log"), "{report:?}");
}
