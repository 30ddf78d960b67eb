//! Tests that the most recent elections are retained.

use super::*;
use crate::state::apply::elections::ELECTIONS_MAX;
use mareedb_ipc::wire::stable::command::Cause;

fn lead(term: u64, index: u64) -> LogEntry {
    let command = Command::Lead { node: NodeId(term % 3), cause: Cause::HandOver(NodeId(9)), rules: Rules::default() };
    LogEntry {
        position: LogPosition { term, index },
        body: EntryBody::Normal(Stamp::at(Revision::from_unix_ms(index)).prepend_to(&encode_command(&command))),
    }
}

fn terms(store: &Store) -> Vec<u64> {
    let request = ReadRequest { group: GROUP, epoch: 0, min_index: 0, query: Query::Elections };
    let response = store.read(&request).unwrap();
    response.elections.iter().map(|(_, election)| election.term).collect()
}

#[test]
fn a_thousand_elections_are_kept_newest_first() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    // Every leader logs `Lead` twice, as after a restart.
    let log: Vec<LogEntry> = (0..2 * (ELECTIONS_MAX + 5)).map(|index| lead(1 + index / 2, index)).collect();
    for batch in log.chunks(37) {
        store.apply(GROUP, batch, u64::MAX).unwrap();
    }
    let expected: Vec<u64> = (6..=ELECTIONS_MAX + 5).rev().collect();
    assert_eq!(terms(&store), expected);
    // DET-1: elections are part of the digest, and of a snapshot.
    let other_dir = TempDir::new().unwrap();
    let other = super::store(other_dir.path());
    copy(&store, &other);
    assert_eq!(other.digest(GROUP), store.digest(GROUP));
    assert_eq!(terms(&other), expected);
}
