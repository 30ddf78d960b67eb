//! Measures how long the state machine takes to apply an entry: `cargo bench -p mareedb-storaged --bench apply`.
//!
//! The workload is 256-byte puts from sessions with several requests in flight, as gateways send them. It is applied in
//! batches of several sizes. Pass `-- 64` to run only that batch size.

use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{Command, LEVEL, Op, Rules, SessionRef, Stamp, Txn, encode_command};
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, NodeId, RandomId, ReplicaId, Revision};
use mareedb_storaged::state::{Store, StoreOptions};
use std::io::Write;
use std::time::Instant;

const SESSIONS: u64 = 3;
/// Number of in-flight requests per session.
const IN_FLIGHT: u64 = 20;
const ENTRIES: u64 = 40_000;
const KEYS: u64 = 10_000;

fn entry(index: u64, command: &Command) -> LogEntry {
    let revision = Revision::from_unix_ms(1_700_000_000_000 + index);
    LogEntry {
        position: LogPosition { term: 1, index },
        body: EntryBody::Normal(Stamp::at(revision).prepend_to(&encode_command(command))),
    }
}

fn log() -> Vec<LogEntry> {
    let session = |number: u64| RandomId(u128::from(number + 1) << 70);
    let open = (0..SESSIONS).map(|number| Command::OpenSession { session: session(number), node: NodeId(number) });
    let writes = (0..ENTRIES).map(|number| {
        let sequence = number / SESSIONS + 1;
        let key = number.wrapping_mul(0x9E37_79B9_7F4A_7C15) % KEYS;
        Command::Write {
            origin: SessionRef {
                session: session(number % SESSIONS),
                sequence,
                low_water: sequence.saturating_sub(IN_FLIGHT),
            },
            epoch: 1,
            idempotency: None,
            txn: Txn {
                compare: Vec::new(),
                success: vec![Op::Put {
                    key: Bytes::from(format!("key-{key:08}")),
                    value: Bytes::from(vec![b'v'; 256]),
                }],
                failure: Vec::new(),
            },
        }
    });
    let raise = Command::Raise { level: LEVEL };
    let commands = std::iter::once(raise).chain(open).chain(writes);
    commands.zip(0..).map(|(command, index)| entry(index, &command)).collect()
}

fn main() {
    let log = log();
    let wanted: Vec<usize> = std::env::args().filter_map(|arg| arg.parse().ok()).collect();
    for batch in [1, 8, 64, 512] {
        if !wanted.is_empty() && !wanted.contains(&batch) {
            continue;
        }
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let store = Store::open(StoreOptions {
            dir: dir.path().to_owned(),
            cache_bytes: 32 << 20,
            unflushed_bytes_max: 8 << 20,
            proofs_bytes: 1 << 20,
            initial_rules: Rules::default(),
        })
        .expect("failed to open the store");
        store.create_replica(FIRST_DATA_GROUP, ReplicaId(1), KeyRange::full()).expect("failed to create the replica");
        let started = Instant::now();
        let mut flushing = 0;
        for entries in log.chunks(batch) {
            store.apply(FIRST_DATA_GROUP, entries, 0).expect("failed to apply entries");
            if store.unflushed_bytes() > 1 << 20 {
                let now = Instant::now();
                store.flush(FIRST_DATA_GROUP).expect("failed to flush");
                flushing += now.elapsed().as_micros();
            }
        }
        let elapsed = started.elapsed().as_micros() - flushing;
        let line = format!(
            "batches of {batch:>3}: {:>6.2} us per entry, plus {:>6.2} us per entry for flushes\n",
            elapsed as f64 / log.len() as f64,
            flushing as f64 / log.len() as f64,
        );
        std::io::stdout().write_all(line.as_bytes()).expect("failed to write to standard output");
    }
}
