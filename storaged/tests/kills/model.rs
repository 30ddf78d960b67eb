//! A model of the node's data, and a random workload that updates both the model and the node.

use super::host::{Host, Recovered};
use bytes::Bytes;
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry, NodeRecord};
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse, ToStorage};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, LogPosition, META_GROUP, ReplicaId, Vote};
use std::collections::BTreeMap;

pub const GROUPS: [GroupId; 2] = [META_GROUP, FIRST_DATA_GROUP];

/// A pseudo-random number generator (splitmix64).
pub struct Rng(pub u64);
impl Rng {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (x ^ (x >> 31)) % bound.max(1)
    }
}

/// Returns the entry at a position. It is a membership entry, because storaged does not decode those.
pub fn entry(position: LogPosition) -> LogEntry {
    let seed = position.index.wrapping_mul(31).wrapping_add(position.term);
    let len = usize::try_from(seed * seed % 5000).unwrap();
    LogEntry { position, body: EntryBody::Membership(Bytes::from(vec![seed.to_le_bytes()[0]; len])) }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    pub vote: Option<Vote>,
    pub purged: Option<LogPosition>,
    pub last: Option<LogPosition>,
    pub committed: Option<LogPosition>,
    /// Terms by index.
    pub terms: BTreeMap<u64, u64>,
    /// The last entry requested to be applied. Entries up to it are never truncated.
    pub applying: Option<LogPosition>,
    /// The last persisted entry, up to which the log may be purged.
    pub persisted: Option<LogPosition>,
}

impl Group {
    fn at(&self, index: u64) -> Option<LogPosition> {
        let term = *self.terms.get(&index)?;
        Some(LogPosition { term, index })
    }
}

pub struct Model {
    pub rng: Rng,
    pub groups: BTreeMap<GroupId, Group>,
    pub records: BTreeMap<String, Bytes>,
    term: u64,
    pub sent: u64,
    building: BTreeMap<GroupId, bool>,
}

impl Model {
    pub fn new(seed: u64) -> Model {
        Model {
            rng: Rng(seed),
            groups: BTreeMap::new(),
            records: BTreeMap::new(),
            term: 1,
            sent: 0,
            building: BTreeMap::new(),
        }
    }

    pub fn create(&mut self, host: &mut Host) {
        for group in GROUPS {
            host.send(&ToStorage::CreateReplica { group, replica: ReplicaId(7), range: KeyRange::full() });
            self.groups.insert(group, Group::default());
        }
        host.publish();
    }

    /// Appends entries. Returns `false` if the ring is full.
    pub fn append(&mut self, host: &mut Host, group: GroupId) -> bool {
        let count = 1 + self.rng.below(8);
        let from = self.groups[&group].last.map_or(0, |last| last.index + 1);
        let positions: Vec<LogPosition> =
            (from..from + count).map(|index| LogPosition { term: self.term, index }).collect();
        let message = ToStorage::Append { group, entries: positions.iter().copied().map(entry).collect() };
        if !host.try_send(&message) {
            return false;
        }
        let state = self.groups.get_mut(&group).unwrap();
        for position in positions {
            state.terms.insert(position.index, position.term);
            state.last = Some(position);
        }
        true
    }

    /// Sends one random operation or request. Returns `false` if the ring is full.
    pub fn step(&mut self, host: &mut Host) -> bool {
        self.process_responses(host);
        let group = GROUPS[usize::from(self.rng.below(6) != 0)];
        let choice = self.rng.below(40);
        let sent = match choice {
            0 => self.vote(host, group),
            1 => self.truncate(host, group),
            2 => {
                let name = format!("record-{}", self.rng.below(3));
                let value = Bytes::from(self.rng.below(u64::MAX).to_le_bytes().to_vec());
                let record = NodeRecord { name: name.clone(), value: value.clone() };
                let sent = host.try_send(&ToStorage::SaveNodeRecord { record });
                if sent {
                    self.records.insert(name, value);
                }
                sent
            }
            3..=6 => self.apply(host, group),
            7 if !self.building.get(&group).copied().unwrap_or(false) => {
                let sent = host.try_request(StorageRequest::BuildSnapshot { group });
                self.building.insert(group, sent);
                sent
            }
            8 => self.purge(host),
            _ => self.append(host, group),
        };
        self.sent += u64::from(sent);
        sent
    }

    fn vote(&mut self, host: &mut Host, group: GroupId) -> bool {
        self.term += 1;
        let vote = Vote { term: self.term, voted_for: Some(ReplicaId(7)), committed: false };
        let sent = host.try_send(&ToStorage::SaveVote { group, vote });
        if sent {
            self.groups.get_mut(&group).unwrap().vote = Some(vote);
        }
        sent
    }

    fn truncate(&mut self, host: &mut Host, group: GroupId) -> bool {
        let state = &self.groups[&group];
        let min = state.applying.or(state.purged);
        let (Some(min), Some(end)) = (min, state.last) else {
            return true;
        };
        if end.index <= min.index {
            return true;
        }
        let to = min.index + 1 + self.rng.below(end.index - min.index);
        let last = self.groups[&group].at(to);
        let sent = host.try_send(&ToStorage::Truncate { group, last });
        if sent {
            let state = self.groups.get_mut(&group).unwrap();
            state.terms.split_off(&(to + 1));
            state.last = last;
            self.term += 1;
        }
        sent
    }

    fn apply(&mut self, host: &mut Host, group: GroupId) -> bool {
        let Some(upto) = self.groups[&group].last else {
            return true;
        };
        let committed = Some(upto);
        if !host.try_send(&ToStorage::SaveCommitted { group, committed }) {
            return false;
        }
        let state = self.groups.get_mut(&group).unwrap();
        state.committed = committed;
        let sent = host.try_request(StorageRequest::Apply { group, results_from: u64::MAX, upto });
        if sent {
            state.applying = committed;
        }
        sent
    }

    /// Purges the data group. The meta group keeps its entries, which are moved when segments are recycled.
    fn purge(&mut self, host: &mut Host) -> bool {
        let group = FIRST_DATA_GROUP;
        let state = self.groups.get_mut(&group).unwrap();
        let Some(upto) = state.persisted else {
            return true;
        };
        if state.purged.is_some_and(|purged| purged.index >= upto.index) {
            return true;
        }
        let sent = host.try_send(&ToStorage::Purge { group, upto });
        if sent {
            state.purged = Some(upto);
            state.terms = state.terms.split_off(&(upto.index + 1));
        }
        sent
    }

    /// Updates the model from the received responses.
    pub fn process_responses(&mut self, host: &mut Host) {
        host.pump(false);
        for (_, request, response) in std::mem::take(&mut host.responses) {
            match (request, response) {
                (StorageRequest::Apply { upto, .. }, StorageResponse::Applied { applied, .. }) => {
                    assert_eq!(applied, upto);
                }
                (StorageRequest::BuildSnapshot { group }, StorageResponse::Snapshot(meta)) => {
                    self.building.insert(group, false);
                    let state = self.groups.get_mut(&group).unwrap();
                    assert!(meta.last_applied >= state.persisted);
                    state.persisted = meta.last_applied;
                }
                (request, response) => panic!("unexpected response to {request:?}: {response:?}"),
            }
        }
    }

    /// Checks that the node has exactly what was sent to it: acknowledged operations from its disk, and the rest from
    /// the ring (DUR-2).
    pub fn check(&self, found: &Recovered) {
        assert_eq!(found.replicas.len(), self.groups.len());
        for state in &found.replicas {
            let expected = &self.groups[&state.group];
            let group = state.group;
            assert_eq!(state.vote.map(|(vote, _)| vote), expected.vote, "{group}");
            assert_eq!(state.purged, expected.purged, "{group}");
            assert_eq!(state.last, expected.last, "{group}");
            // LOG-9: the recovered commit position may be older.
            assert!(state.committed <= expected.committed, "{group}");
            assert!(state.applied.last_applied <= expected.applying, "{group}");
            assert!(state.persisted.last_applied >= expected.persisted, "{group}");
        }
        let records: BTreeMap<String, Bytes> =
            found.records.iter().map(|record| (record.name.clone(), record.value.clone())).collect();
        assert_eq!(records, self.records);
    }

    /// Checks that every entry reads back byte for byte.
    pub fn check_entries(&mut self, host: &mut Host) {
        for (group, state) in &self.groups {
            let mut from = state.purged.map_or(0, |purged| purged.index + 1);
            let to = state.last.map_or(0, |last| last.index + 1);
            while from < to {
                // Responses to the workload's requests may arrive in between.
                let response = host.request(StorageRequest::ReadLog { group: *group, from, to, max_bytes: 100 << 10 });
                let StorageResponse::Log { entries } = response else {
                    panic!("{group}: entry {from}: {response:?}");
                };
                assert!(!entries.is_empty(), "{group}: entry {from} is missing");
                for found in entries {
                    let position = LogPosition { term: state.terms[&from], index: from };
                    assert_eq!(found, entry(position), "{group}");
                    from += 1;
                }
            }
        }
        self.process_responses(host);
    }
}
