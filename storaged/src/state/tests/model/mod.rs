//! Tests the store against a model that keeps every version of every key in maps: transactions, ONCE-1 and DET-1.

use super::*;
use mareedb_ipc::wire::stable::command::{Cause, Election, Item, TxnResult};
use reference::{Model, Version, item};
use steps::{Action, Event, arb_step};

mod reference;
mod steps;

const SESSIONS: u128 = 3;
const SESSION_TTL_MS: u64 = 1_500;
const KEYS_MAX: usize = 5;
const HISTORY_MS: u64 = 2_000;

/// Returns one of the rule sets that leaders log. Set 0 applies until a leader has logged one. Switching between sets
/// raises some limits and lowers others.
fn rule_set(number: u8) -> Rules {
    let by = u64::from(number % 3);
    Rules {
        history_ms: HISTORY_MS / 2 * (2 - by % 2),
        quota_bytes: 30 + 4 * by,
        idempotency_ttl_ms: TTL_MS - 200 * by,
        idempotency_keys_max: KEYS_MAX as u64 - by,
        session_ttl_ms: SESSION_TTL_MS + 500 * by,
    }
}

fn rules(dir: &Path) -> StoreOptions {
    StoreOptions { initial_rules: rule_set(0), ..options(dir) }
}

fn fresh(dir: &Path) -> Store {
    let store = Store::open(rules(dir)).unwrap();
    store.create_replica(GROUP, ReplicaId(1), KeyRange::full()).unwrap();
    store
}

fn command(action: &Action, model: &mut Model) -> Option<Command> {
    Some(match action {
        Action::Blank | Action::Membership(_) => return None,
        Action::Tick => Command::Tick,
        Action::Raise(level) => Command::Raise { level: *level },
        Action::Lead { rules, restored } => {
            model.term += u64::from(!restored);
            Command::Lead { node: NodeId(u64::from(*rules)), cause: Cause::Silence(NodeId(1)), rules: rule_set(*rules) }
        }
        Action::Open(session) => Command::OpenSession { session: RandomId(*session), node: NodeId(1) },
        Action::Write { session, back, window, idempotent, wrong_epoch, txn } => {
            let next = model.next.entry(*session).or_insert(0);
            if *back == 0 {
                *next += 1;
            }
            let sequence = next.saturating_sub(*back);
            let idempotency = idempotent
                .map(|(number, other)| IdempotencyKey { key: format!("key-{number}"), fingerprint: u128::from(other) });
            Command::Write {
                origin: SessionRef {
                    session: RandomId(*session),
                    sequence,
                    low_water: sequence.saturating_sub(*window),
                },
                epoch: if *wrong_epoch { 2 } else { 1 },
                idempotency,
                txn: txn.clone(),
            }
        }
    })
}

/// Returns all items of a store as of a revision.
fn all_items(store: &Store, revision: Option<Revision>) -> Result<Vec<Item>, ReadError> {
    read_all(store, revision).map(|response| response.items)
}

fn items(versions: &BTreeMap<Bytes, Version>) -> Vec<Item> {
    versions.iter().map(|(key, version)| item(key, version)).collect()
}

fn install_snapshot(from: &Store, to: &Store, snapshot: RandomId, meta: &SnapshotMeta) {
    let install = RandomId::generate();
    to.begin_install(GROUP, install).unwrap();
    let mut cursor = Bytes::new();
    for number in 0.. {
        let chunk = from.read_snapshot(snapshot, &cursor, 200).unwrap();
        to.install_chunk(install, number, &chunk).unwrap();
        match chunk.next {
            Some(next) => cursor = next,
            None => break,
        }
    }
    from.close_snapshot(snapshot);
    assert_eq!(to.finish_install(GROUP, install, meta).unwrap(), *meta);
}

fn check_history(
    store: &Store,
    past: &[(Revision, BTreeMap<Bytes, Version>)],
    oldest: Revision,
) -> Result<(), TestCaseError> {
    for (revision, state) in past {
        let expected = if *revision < oldest { Err(ReadError::Compacted { oldest }) } else { Ok(items(state)) };
        prop_assert_eq!(&all_items(store, Some(*revision)), &expected, "SM-6: {}", revision);
    }
    Ok(())
}

/// An open snapshot: its id, its metadata, the expected history, and its oldest readable revision.
type OpenSnapshot = (RandomId, SnapshotMeta, Vec<(Revision, BTreeMap<Bytes, Version>)>, Revision);

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn store_matches_a_versioned_map(steps in prop::collection::vec(arb_step(), 1..80), batch in 1usize..9) {
        let (first_dir, second_dir) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        // The first store is flushed, compacted, restarted or copied between entries. The second only applies entries,
        // in batches.
        let mut first = fresh(first_dir.path());
        let second = fresh(second_dir.path());
        let mut model = Model::new();
        let mut log: Vec<LogEntry> = Vec::new();
        let mut membership = None;
        let mut wall_ms = 1u64;
        let mut sent = 0;
        let mut pinned: Vec<OpenSnapshot> = Vec::new();
        for (at, (action, elapsed_ms, jump, event)) in steps.iter().enumerate() {
            wall_ms = wall_ms.saturating_add_signed(jump + i64::from(*elapsed_ms));
            let stamp = Stamp { revision: Revision::from_unix_ms(wall_ms), elapsed_ms: *elapsed_ms };
            let command = command(action, &mut model);
            let position = LogPosition { term: model.term, index: at as u64 };
            let body = match (&command, action) {
                (Some(command), _) => EntryBody::Normal(stamp.prepend_to(&encode_command(command))),
                (None, Action::Membership(number)) => {
                    membership = Some((position, Bytes::copy_from_slice(&[*number])));
                    EntryBody::Membership(Bytes::copy_from_slice(&[*number]))
                }
                _ => EntryBody::Blank,
            };
            log.push(LogEntry { position, body });
            let got = first.apply(GROUP, &log[at..], 0).unwrap();
            if let Some(command) = &command {
                let expected = model.apply(stamp, command);
                let outcome: Outcome = decode(&got[0].1).unwrap();
                prop_assert_eq!(&outcome, &expected, "ONCE-1: {:?}", command);
                model.history.push((Revision(model.clock), model.current.clone()));
            } else {
                prop_assert!(got.is_empty());
            }
            match event {
                Event::Nothing => {}
                Event::Flush => {
                    let meta = first.flush(GROUP).unwrap();
                    prop_assert_eq!(meta.last_applied, Some(position));
                    prop_assert_eq!(first.unflushed_bytes(), 0);
                }
                Event::Maintain => drop(first.maintain().unwrap()),
                Event::Merge => {
                    for _ in 0..4 { first.flush(GROUP).unwrap(); first.replica(GROUP).unwrap().rewrite_state_record().unwrap(); }
                    for _ in 0..3 { first.maintain().unwrap(); }
                }
                Event::Pin => {
                    let (id, meta) = first.open_snapshot(GROUP).unwrap();
                    pinned.push((id, meta, model.history.clone(), model.oldest));
                }
                Event::Unpin => if let Some((id, meta, past, oldest)) = pinned.pop() {
                    let dir = TempDir::new().unwrap();
                    let third = fresh(dir.path());
                    install_snapshot(&first, &third, id, &meta);
                    check_history(&third, &past, oldest)?;
                    for _ in 0..4 { third.replica(GROUP).unwrap().rewrite_state_record().unwrap(); }
                    for _ in 0..3 { third.maintain().unwrap(); }
                    check_history(&third, &past, oldest)?;
                }
                Event::Crash => {
                    // SM-8: the new store has exactly what was persisted, and the log has the rest.
                    let persisted = first.persisted(GROUP).unwrap();
                    pinned.clear();
                    drop(first);
                    first = Store::open(rules(first_dir.path())).unwrap();
                    prop_assert_eq!(first.applied(GROUP).unwrap(), persisted.clone());
                    prop_assert_eq!(first.persisted(GROUP).unwrap(), persisted.clone());
                    for (revision, state) in &model.history {
                        let found = all_items(&first, Some(*revision));
                        if !matches!(found, Err(ReadError::Compacted { .. } | ReadError::FutureRevision { .. })) {
                            prop_assert_eq!(found, Ok(items(state)), "SM-6: {}, before the log is replayed", revision);
                        }
                    }
                    let from = persisted.last_applied.map_or(0, |at| usize::try_from(at.index).unwrap() + 1);
                    first.apply(GROUP, &log[from..], u64::MAX).unwrap();
                }
                Event::Copy => {
                    let dir = TempDir::new().unwrap();
                    let third = fresh(dir.path());
                    copy(&first, &third);
                    prop_assert_eq!(third.digest(GROUP), first.digest(GROUP), "DET-1, SM-8");
                    prop_assert_eq!(all_items(&third, None).unwrap(), items(&model.current));
                    check_history(&third, &model.history, model.oldest)?;
                    drop(third);
                    let third = Store::open(rules(dir.path())).unwrap();
                    prop_assert_eq!(third.digest(GROUP), first.digest(GROUP), "an installed snapshot should be durable");
                    prop_assert_eq!(third.applied(GROUP), first.applied(GROUP));
                }
            }
            prop_assert_eq!(&first.applied(GROUP).unwrap().membership, &membership);
            check_history(&first, &model.history, model.oldest)?;
            if log.len() - sent == batch || at + 1 == steps.len() {
                second.apply(GROUP, &log[sent..], u64::MAX).unwrap();
                sent = log.len();
                prop_assert_eq!(first.digest(GROUP), second.digest(GROUP), "DET-1");
            }
        }
        // Both stores serve all retained revisions, regardless of garbage collection, and reject older ones.
        let oldest = model.oldest;
        let elections: Vec<_> = model.elections.iter().rev().cloned().collect();
        for store in [&first, &second] {
            prop_assert_eq!(all_items(store, None).unwrap(), items(&model.current));
            let request = ReadRequest { group: GROUP, epoch: 0, min_index: 0, query: Query::Elections };
            prop_assert_eq!(&store.read(&request).unwrap().elections, &elections);
            for (revision, state) in &model.history {
                let expected = if *revision < oldest { Err(ReadError::Compacted { oldest }) } else { Ok(items(state)) };
                prop_assert_eq!(&all_items(store, Some(*revision)), &expected, "SM-6: {}", revision);
                for number in 0..6 {
                    let key = Bytes::from(key(number));
                    let expected = expected.clone().map(|_| state.get(&key).map(|version| item(&key, version)));
                    let query = Query::Get { key, revision: Some(*revision) };
                    let request = ReadRequest { group: GROUP, epoch: 1, min_index: 0, query };
                    let found = store.read(&request).map(|response| response.items.into_iter().next());
                    prop_assert_eq!(&found, &expected, "SM-6: {}", revision);
                }
            }
        }
        // Reapplying an entry returns the outcome stored in its session and changes nothing.
        let before = first.digest(GROUP);
        let again = first.apply(GROUP, &log, 0).unwrap();
        prop_assert_eq!(again.len(), log.iter().filter(|entry| matches!(entry.body, EntryBody::Normal(_))).count());
        prop_assert_eq!(first.digest(GROUP), before);
    }
}
