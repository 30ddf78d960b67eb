//! Kills and stops real storaged processes, and corrupts their files. The test acts as consensusd, over the same rings
//! that the supervisor creates.
//!
//! Covers DUR-2, LOG-3, LOG-5, LOG-6, LOG-9 and STO-PURGE.

mod host;
mod model;

use host::Host;
use libtest_mimic::{Arguments, Trial};
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse, ToStorage};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, RandomId, ReplicaId};
use mareedb_ipc::{Cell, ExitCode, Gauge, Inheritance, LogEnd};
use model::{Model, Rng, entry};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

const KILLS: u64 = 40;
/// The environment variable that names a directory on a small file system, for the full-disk test.
const SMALL_DISK: &str = "KILLS_SMALL_DISK";

fn main() {
    if Inheritance::present() {
        let inheritance = Inheritance::from_env().unwrap();
        let config = serde_json::from_str(inheritance.config_json()).unwrap();
        let exit = mareedb_storaged::run(inheritance, &config);
        std::process::exit(exit.code().into());
    }
    let tests: [(&str, fn()); 9] = [
        ("nothing_is_lost_in_kills_under_load", nothing_is_lost_in_kills_under_load),
        ("a_graceful_stop_exits_cleanly", a_graceful_stop_exits_cleanly),
        ("corruption_is_reported_with_file_and_offset", corruption_is_reported_with_file_and_offset),
        ("a_missing_tail_is_detected", a_missing_tail_is_detected),
        ("a_commit_position_costs_no_write_of_its_own", a_commit_position_costs_no_write_of_its_own),
        ("a_purge_beyond_the_persisted_state_is_rejected", a_purge_beyond_the_persisted_state_is_rejected),
        ("an_installed_snapshot_empties_the_log", an_installed_snapshot_empties_the_log),
        ("a_dropped_replica_leaves_nothing_behind", a_dropped_replica_leaves_nothing_behind),
        ("a_full_disk_stalls_the_log_and_nothing_else", a_full_disk_stalls_the_log_and_nothing_else),
    ];
    let trials = tests.map(|(name, test)| {
        let trial = Trial::test(name, move || {
            test();
            Ok(())
        });
        trial.with_ignored_flag(name.starts_with("a_full_disk") && std::env::var_os(SMALL_DISK).is_none())
    });
    // Run serially, because one test's child process would inherit another test's descriptors.
    let arguments = Arguments { test_threads: Some(1), ..Arguments::from_args() };
    libtest_mimic::run(&arguments, trials.into()).exit();
}

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

fn nothing_is_lost_in_kills_under_load() {
    let seed = number("KILLS_SEED", u64::from(std::process::id()));
    eprintln!("KILLS_SEED={seed}");
    let mut host = Host::new();
    let mut model = Model::new(seed);
    let (mut interrupted, mut early) = (0, 0);
    host.start();
    model.create(&mut host);
    for round in 0..number("KILLS", KILLS) {
        if model.rng.below(5) == 0 {
            // Kill storaged during recovery or shortly after it.
            let deadline = Instant::now() + Duration::from_micros(model.rng.below(60_000));
            while Instant::now() < deadline {
                host.pump(true);
            }
            early += 1;
        } else {
            let found = host.hello();
            model.check(&found);
            if round % 4 == 3 {
                model.check_entries(&mut host);
            }
            let deadline = Instant::now() + Duration::from_micros(20_000 + model.rng.below(150_000));
            while Instant::now() < deadline {
                let sent = model.step(&mut host);
                if model.rng.below(6) == 0 || !sent {
                    host.publish();
                    // Occasionally wait until everything is acknowledged.
                    if model.rng.below(30) == 0 {
                        host.settle();
                    }
                    if !sent {
                        host.pump(true);
                    }
                }
            }
        }
        // Kill storaged in the middle of a burst.
        for _ in 0..model.rng.below(60) {
            if !model.step(&mut host) {
                break;
            }
        }
        host.publish();
        let deadline = Instant::now() + Duration::from_micros(model.rng.below(1500));
        while Instant::now() < deadline {
            std::hint::spin_loop();
        }
        host.kill();
        interrupted += u64::from(host.unacknowledged() > 0);
        host.start();
    }
    let found = host.hello();
    model.check(&found);
    model.check_entries(&mut host);
    let segments = host.segments();
    let last = segments.last().unwrap().to_str().unwrap();
    let segments_started: usize = last.rsplit('-').next().unwrap().parse().unwrap();
    eprintln!(
        "{} operations, {interrupted} kills with operations in flight, {early} during startup, {segments_started} \
         segments, {} files",
        model.sent,
        segments.len()
    );
    assert!(interrupted > 15, "only {interrupted} kills interrupted an operation");
    assert!(segments_started > 2 * segments.len(), "segments were not recycled");
    assert_eq!(host.status_page.get(Gauge::IoErrors), 0);
    assert!(host.stop().success());
}

fn loaded(seed: u64) -> (Host, Model) {
    let mut host = Host::new();
    let mut model = Model::new(seed);
    host.start();
    model.create(&mut host);
    for _ in 0..200 {
        while !model.step(&mut host) {
            host.publish();
            host.pump(true);
        }
        host.publish();
    }
    host.settle();
    (host, model)
}

/// Repeatedly creates and drops a group's replica while killing storaged at random times.
fn a_dropped_replica_leaves_nothing_behind() {
    let mut rng = Rng(number("KILLS_SEED", u64::from(std::process::id())));
    let group = FIRST_DATA_GROUP;
    let mut host = Host::new();
    host.start();
    for number in 1..=30 {
        let replica = ReplicaId(number);
        let range = KeyRange::full();
        host.send(&ToStorage::CreateReplica { group, replica, range });
        let at = |index| LogPosition { term: number, index };
        let entries = (0..9).map(|index| entry(at(index))).collect();
        host.send(&ToStorage::Append { group, entries });
        host.request(StorageRequest::Apply { group, results_from: u64::MAX, upto: at(8) });
        if rng.below(2) == 0 {
            host.request(StorageRequest::BuildSnapshot { group });
        }
        host.send(&ToStorage::DropReplica { group, replica });
        host.publish();
        if rng.below(2) == 0 {
            let deadline = Instant::now() + Duration::from_micros(rng.below(6_000));
            while Instant::now() < deadline {
                host.pump(false);
            }
            host.kill();
            host.start();
        }
    }
    host.settle();
    assert_eq!(host.hello().replicas, []);
    assert!(host.stop().success());
    host.start();
    assert_eq!(host.hello().replicas, []);
    let state = std::fs::read_dir(host.dir.path().join("state")).unwrap();
    let names: Vec<_> = state.map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, ["manifest"]);
    assert!(host.stop().success());
}

fn a_graceful_stop_exits_cleanly() {
    let (mut host, mut model) = loaded(1);
    host.await_ready();
    // storaged must stop even while operations keep arriving in the ring.
    for _ in 0..50 {
        model.step(&mut host);
    }
    host.publish();
    let status = host.stop();
    assert_eq!(status.code(), Some(i32::from(ExitCode::Done.code())), "{}", host.exit_reason());
    assert!(host.status_page.get(Gauge::FsyncUsP99) > 0, "no latency was published");
    host.start();
    let found = host.hello();
    model.check(&found);
    model.check_entries(&mut host);
    assert!(host.stop().success());
}

/// Returns the path of the open segment, and the offsets of its last two batches.
fn last_batches(host: &Host) -> (std::path::PathBuf, usize, usize) {
    let written = |path: &std::path::PathBuf| {
        let bytes = std::fs::read(path).unwrap();
        let name = path.to_str().unwrap().rsplit('-').next().unwrap();
        let segment: u64 = name.parse().unwrap();
        let starts: Vec<usize> = (0..bytes.len())
            .step_by(4096)
            .filter(|at| bytes[*at..].starts_with(b"MAREEUNT") && bytes[at + 8..at + 16] == segment.to_le_bytes())
            .collect();
        starts
    };
    let path = host.segments().into_iter().rev().find(|path| written(path).len() > 2).unwrap();
    let starts = written(&path);
    (path, starts[starts.len() - 2], starts[starts.len() - 1])
}

fn assert_damaged(host: &mut Host, file: &std::path::Path) {
    host.start();
    let status = host.wait_for_exit();
    let exit_reason = host.exit_reason();
    assert_eq!(status.code(), Some(i32::from(ExitCode::LogDamaged.code())), "{exit_reason}");
    let segment = file.to_str().unwrap().rsplit('-').next().unwrap();
    let segment = format!("segment {}, offset ", segment.trim_start_matches('0'));
    assert!(exit_reason.contains(&segment), "{exit_reason}");
    assert!(exit_reason.contains("shard-0"), "{exit_reason}");
}

fn corruption_is_reported_with_file_and_offset() {
    let (mut host, _) = loaded(2);
    assert!(host.stop().success());
    let (path, at, _) = last_batches(&host);
    let file = std::fs::File::options().read(true).write(true).open(&path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at as u64 + 30).unwrap();
    file.write_all_at(&[byte[0] ^ 4], at as u64 + 30).unwrap();
    let before = std::fs::read(&path).unwrap();
    // LOG-3: the error persists, because nothing is skipped or overwritten.
    for _ in 0..2 {
        assert_damaged(&mut host, &path);
    }
    assert_eq!(std::fs::read(&path).unwrap(), before);
    file.write_all_at(&byte, at as u64 + 30).unwrap();
    host.start();
    host.hello();
}

fn a_missing_tail_is_detected() {
    let (mut host, mut model) = loaded(3);
    while !model.append(&mut host, FIRST_DATA_GROUP) {
        host.pump(true);
    }
    host.settle();
    // No later batch records that the last one was acknowledged. Only the status page does, which outlives the process.
    host.kill();
    let ends: Vec<LogEnd> = host.status_page.read(Cell::LogEnds).unwrap();
    assert!(ends[0].batch > 0);
    let (path, _, last) = last_batches(&host);
    let file = std::fs::File::options().read(true).write(true).open(&path).unwrap();
    let mut block = vec![0; 4096];
    file.read_exact_at(&mut block, last as u64).unwrap();
    file.write_all_at(&[0; 4096], last as u64).unwrap();
    for _ in 0..2 {
        assert_damaged(&mut host, &path);
    }
    file.write_all_at(&block, last as u64).unwrap();
    host.start();
    let found = host.hello();
    model.check(&found);
}

fn a_commit_position_costs_no_write_of_its_own() {
    // LOG-9
    const COMMITS: u64 = 200;
    let (mut host, mut model) = loaded(7);
    let group = FIRST_DATA_GROUP;
    let last = model.groups[&group].last.unwrap();
    let committed = |host: &mut Host| {
        let found = host.hello().replicas;
        let state = found.iter().find(|state| state.group == group).unwrap();
        state.committed
    };
    let before = host.status_page.get(Gauge::Flushes);
    let started = Instant::now();
    for index in last.index.saturating_sub(COMMITS)..=last.index {
        let committed = Some(LogPosition { index, ..last });
        host.send(&ToStorage::SaveCommitted { group, committed });
        host.settle();
    }
    // Commit positions are also written after 200 ms without a batch.
    let idle = u64::try_from(started.elapsed().as_millis()).unwrap() / 200;
    let writes = host.status_page.get(Gauge::Flushes) - before;
    assert!(writes <= 2 * idle + 2, "{writes} writes, but the log was idle at most {idle} times");
    assert_eq!(committed(&mut host), Some(last), "the commit position should be reported immediately");
    // The commit position becomes durable with the next operation.
    while !model.append(&mut host, group) {
        host.pump(true);
    }
    host.settle();
    host.kill();
    host.start();
    assert_eq!(committed(&mut host), Some(last));
    // It also becomes durable once the log is idle, and is then followed by a mark.
    let upto = model.groups[&group].last;
    let before = host.status_page.get(Gauge::Flushes);
    host.send(&ToStorage::SaveCommitted { group, committed: upto });
    host.settle();
    while host.status_page.get(Gauge::Flushes) < before + 2 {
        host.pump(true);
    }
    host.kill();
    host.start();
    assert_eq!(committed(&mut host), upto);
}

fn a_purge_beyond_the_persisted_state_is_rejected() {
    let (mut host, model) = loaded(4);
    let upto = model.groups[&FIRST_DATA_GROUP].last.unwrap();
    let upto = LogPosition { index: upto.index + 1, ..upto };
    host.send(&ToStorage::Purge { group: FIRST_DATA_GROUP, upto });
    host.publish();
    let status = host.wait_for_exit();
    assert_eq!(status.code(), Some(i32::from(ExitCode::Internal.code())));
    assert!(host.exit_reason().contains("STO-PURGE"), "{}", host.exit_reason());
}

fn an_installed_snapshot_empties_the_log() {
    let (mut from, source) = loaded(5);
    let group = FIRST_DATA_GROUP;
    let upto = source.groups[&group].last.unwrap();
    let apply = StorageRequest::Apply { group, results_from: u64::MAX, upto };
    assert!(matches!(from.request(apply), StorageResponse::Applied { .. }));
    let StorageResponse::Opened { snapshot, meta } = from.request(StorageRequest::OpenSnapshot { group }) else {
        panic!("expected an opened snapshot");
    };
    assert_eq!(meta.last_applied, Some(upto));

    let mut to = Host::new();
    let mut model = Model::new(6);
    to.start();
    model.create(&mut to);
    for _ in 0..3 {
        assert!(model.append(&mut to, group));
    }
    let install = RandomId::generate();
    let response = to.request(StorageRequest::BeginInstall { group, install });
    assert_eq!(response, StorageResponse::Done);
    let mut cursor = bytes::Bytes::new();
    for number in 0.. {
        let read = StorageRequest::ReadSnapshot { snapshot, cursor, max_bytes: 64 << 10 };
        let StorageResponse::Chunk(chunk) = from.request(read) else {
            panic!("expected a chunk");
        };
        let next = chunk.next.clone();
        let put = StorageRequest::InstallChunk { install, number, chunk };
        assert_eq!(to.request(put), StorageResponse::Done);
        match next {
            Some(next) => cursor = next,
            None => break,
        }
    }
    let result = to.request(StorageRequest::FinishInstall { group, install, meta: meta.clone() });
    assert_eq!(result, StorageResponse::Snapshot(meta.clone()));
    // After the response, the installation must be durable in both the state and the log.
    to.kill();
    to.start();
    let found = to.hello();
    let state = found.replicas.iter().find(|state| state.group == group).unwrap();
    assert_eq!(state.persisted, meta);
    assert_eq!((state.purged, state.last), (Some(upto), Some(upto)));
    // Appends continue after the snapshot.
    let state = model.groups.get_mut(&group).unwrap();
    (state.purged, state.last) = (Some(upto), Some(upto));
    state.terms.clear();
    (state.applying, state.persisted) = (Some(upto), Some(upto));
    assert!(model.append(&mut to, group));
    to.settle();
    let found = to.hello();
    model.check(&found);
    model.check_entries(&mut to);
}

/// Runs only with `KILLS_SMALL_DISK=DIRECTORY`, which must be on a dedicated file system of 40 to 200 MB.
fn a_full_disk_stalls_the_log_and_nothing_else() {
    let disk = std::env::var_os(SMALL_DISK).expect("this test requires KILLS_SMALL_DISK");
    let disk = std::path::PathBuf::from(disk);
    let mut host = Host::within(&disk);
    let mut model = Model::new(8);
    host.start();
    model.create(&mut host);
    host.settle();
    host.await_ready();
    let ballast = disk.join("ballast");
    let mut file = std::fs::File::create(&ballast).unwrap();
    let block = vec![7; 64 << 10];
    while std::io::Write::write_all(&mut file, &block).is_ok() {}
    drop(file);
    // Nothing is purged, so that segments run out.
    let started = Instant::now();
    while host.status_page.get(Gauge::DiskStalled) == 0 {
        assert!(
            started.elapsed() < Duration::from_secs(60),
            "timed out waiting for the disk to be reported as stalled"
        );
        if !model.append(&mut host, FIRST_DATA_GROUP) {
            host.publish();
            host.pump(true);
        }
    }
    assert!(host.unacknowledged() > 0);
    assert_eq!(host.status_page.get(Gauge::IoErrors), 0);
    // The log resumes automatically when space is available.
    std::fs::remove_file(&ballast).unwrap();
    host.settle();
    assert_eq!(host.status_page.get(Gauge::IoErrors), 0);
    let found = host.hello();
    model.check(&found);
    model.check_entries(&mut host);
    host.kill();
    host.start();
    let found = host.hello();
    model.check(&found);
    assert!(host.stop().success());
}
