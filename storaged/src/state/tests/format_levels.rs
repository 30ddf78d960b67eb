//! Tests that a group's format level is raised by a log entry, survives restarts and snapshots, and is the same on all
//! replicas.

use super::*;
use crate::exit::ExitReason;
use mareedb_ipc::ExitCode;
use mareedb_ipc::wire::encode;
use mareedb_ipc::wire::stable::command::LEVEL;

fn raise(index: u64, level: u32) -> LogEntry {
    entry(index, index + 1, &Command::Raise { level })
}

#[test]
fn format_level_is_durable_and_never_decreases() {
    let entries = [entry(0, 1, &open_session()), raise(1, LEVEL), raise(2, 0), entry(3, 4, &Command::Tick)];
    let (one, other, third) = (TempDir::new(), TempDir::new(), TempDir::new());
    let dirs = [one.unwrap(), other.unwrap(), third.unwrap()];
    let [applies, restarts, copied] = dirs.each_ref().map(|dir| store(dir.path()));
    assert_eq!(outcome(&applies, &entries[0]), Outcome::SessionOpen);
    for entry in &entries[1..3] {
        assert_eq!(outcome(&applies, entry), Outcome::Raised { level: LEVEL });
    }
    // Applying the entry again returns the same outcome.
    assert_eq!(outcome(&applies, &entries[2]), Outcome::Raised { level: LEVEL });
    outcome(&applies, &entries[3]);
    // DET-1: the digest is the same after a restart and after installing a snapshot.
    restarts.apply(GROUP, &entries[..2], 0).unwrap();
    restarts.flush(GROUP).unwrap();
    drop(restarts);
    let restarts = Store::open(options(dirs[1].path())).unwrap();
    restarts.apply(GROUP, &entries[2..], 0).unwrap();
    copy(&restarts, &copied);
    let (id, _) = restarts.open_snapshot(GROUP).unwrap();
    let chunk = restarts.read_snapshot(id, &[], u32::MAX).unwrap();
    let level = Bytes::copy_from_slice(&encode(&LEVEL));
    assert_eq!(chunk.entries[0], (Bytes::from_static(b"L"), level));
    assert_eq!(restarts.digest(GROUP), applies.digest(GROUP));
    assert_eq!(copied.digest(GROUP), applies.digest(GROUP));
}

#[test]
fn unknown_level_or_command_exits_with_newer_data() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    outcome(&store, &entry(0, 1, &open_session()));
    let before = store.digest(GROUP);
    let mut newer = raise(1, LEVEL + 1);
    let unknown = LogEntry { body: EntryBody::Normal(Stamp::at(Revision(9)).prepend_to(&[99, 1, 2])), ..newer.clone() };
    for entry in [&newer, &unknown] {
        let error = store.apply(GROUP, std::slice::from_ref(entry), 0);
        let ExitReason::Failed(exit, reason) = ExitReason::from(error.unwrap_err()) else {
            panic!("the process should exit with a failure");
        };
        assert_eq!(exit, ExitCode::NewerData, "{reason}");
        assert!(reason.contains("written by a newer version"), "{reason}");
    }
    assert_eq!(store.digest(GROUP), before);
    // A malformed command of a known type is reported as damage instead.
    newer.body = EntryBody::Normal(Stamp::at(Revision(9)).prepend_to(&[1, 2]));
    let error = store.apply(GROUP, &[newer], 0).unwrap_err();
    assert!(matches!(error, StoreError::Damaged(_)), "{error}");
}

/// The snapshot may contain record types that this version would mistake for damage, and the leader would resend it
/// indefinitely.
#[test]
fn snapshot_of_a_newer_level_exits_with_newer_data() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    let install = RandomId(3);
    store.begin_install(GROUP, install).unwrap();
    let newer = Bytes::from(encode(&(LEVEL + 1)));
    let chunk = SnapshotChunk {
        entries: vec![(Bytes::from_static(b"L"), newer), (Bytes::from_static(b"a new kind"), Bytes::new())],
        next: None,
    };
    let error = store.install_chunk(install, 0, &chunk).unwrap_err();
    assert!(matches!(error, StoreError::Newer(_)), "{error}");
    let Some(ExitReason::Failed(exit, reason)) = store.damage().map(ExitReason::from) else {
        panic!("the process should exit with a failure");
    };
    assert_eq!(exit, ExitCode::NewerData, "{reason}");
}
