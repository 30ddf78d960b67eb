//! Requests the stored state from storaged's shards, at startup and whenever a replica has stopped. Replicas start from
//! it.

use super::copied::CopyCheck;
use super::io::Io;
use crate::storage::log_link::OnDurable;
use crate::storage::shard_map::ShardMap;
use mareedb_config::Config;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::storage::{ReplicaState, ToStorage};
use mareedb_ipc::wire::{GroupId, RandomId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct StoredState {
    shards: Vec<ShardState>,
    map: ShardMap,
    dropped: BTreeSet<ReplicaId>,
    /// The node's records, until all shards have reported.
    records: Vec<NodeRecord>,
    pub copy: CopyCheck,
}

#[derive(Default)]
struct ShardState {
    recovered: Option<Recovered>,
    /// The sequence number of the last `Hello` to the shard, which its report echoes.
    last_hello: u64,
    /// Stopped groups, each with the number of the `Hello` whose report it restarts from. Earlier reports predate the
    /// stop.
    stopped: BTreeMap<GroupId, u64>,
}

struct Recovered {
    generation: RandomId,
    replicas: BTreeMap<GroupId, ReplicaState>,
}

/// A shard's response to the `Hello` with this number.
pub(super) struct Report {
    pub number: u64,
    pub generation: RandomId,
    pub replicas: Vec<ReplicaState>,
    pub dropped: Vec<ReplicaId>,
    pub records: Vec<NodeRecord>,
}

/// What a report allows.
pub(super) enum Reported {
    /// All shards have now reported, so the node can start from these records.
    Start(Vec<NodeRecord>),
    /// These stopped groups can restart.
    Restart(Vec<GroupId>),
}

impl StoredState {
    pub(super) fn new(config: &Config, shards: u16) -> StoredState {
        StoredState {
            shards: (0..shards).map(|_| ShardState::default()).collect(),
            map: ShardMap::new(config, shards),
            dropped: BTreeSet::new(),
            records: Vec::new(),
            copy: CopyCheck::default(),
        }
    }

    /// Whether all shards have reported. RAFT-5: until then, any replica may exist, so none is created.
    pub(super) fn is_known(&self) -> bool {
        self.shards.iter().all(|shard| shard.recovered.is_some())
    }

    /// Returns the shard that holds a group's replica.
    pub(super) fn shard_of(&self, group: GroupId) -> u16 {
        self.map.get(group)
    }

    /// Chooses a shard for a group's replica unless it has one.
    pub(super) fn assign_shard(&mut self, group: GroupId) {
        self.map.assign(group);
    }

    /// Lets the group's next replica use any shard. Call this once storaged has dropped the previous one.
    pub(super) fn forget_shard(&mut self, group: GroupId) {
        self.map.forget(group);
    }

    fn recovered(&self, group: GroupId) -> Option<&Recovered> {
        self.shards[usize::from(self.shard_of(group))].recovered.as_ref()
    }

    /// Returns the generation of the ring that a group uses, as storaged reports it.
    pub(super) fn generation(&self, group: GroupId) -> Option<RandomId> {
        Some(self.recovered(group)?.generation)
    }

    /// Returns the replicas in the last reports that have not been dropped since.
    pub(super) fn all(&self) -> impl Iterator<Item = &ReplicaState> {
        let reports = self.shards.iter().flat_map(|shard| &shard.recovered);
        reports.flat_map(|recovered| recovered.replicas.values()).filter(|state| !self.is_dropped(state.replica))
    }

    /// Returns the stored state of a group's replica, unless it was dropped.
    pub(super) fn get(&self, group: GroupId) -> Option<&ReplicaState> {
        self.recovered(group)?.replicas.get(&group).filter(|state| !self.is_dropped(state.replica))
    }

    /// Whether a replica was dropped. RAFT-5: it is never recreated, even if stale metadata lists it.
    pub(super) fn is_dropped(&self, replica: ReplicaId) -> bool {
        self.dropped.contains(&replica)
    }

    pub(super) fn record_dropped(&mut self, replica: ReplicaId) {
        self.dropped.insert(replica);
    }

    /// Requests a report from each shard.
    pub(super) fn request_all(&mut self, io: &Io) {
        (0..).zip(&mut self.shards).for_each(|(shard, state)| state.request(io, shard));
    }

    /// Requests the state from which a stopped group restarts.
    pub(super) fn request_for_restart(&mut self, io: &Io, group: GroupId) {
        let shard = self.shard_of(group);
        let state = &mut self.shards[usize::from(shard)];
        state.request(io, shard);
        state.stopped.insert(group, state.last_hello);
    }

    /// Whether the report that [`StoredState::request_for_restart`] has requested is still outstanding.
    pub(super) fn is_requested(&self, group: GroupId) -> bool {
        self.shards[usize::from(self.shard_of(group))].stopped.contains_key(&group)
    }

    /// Repeats a shard's open request, because the previous storaged may have crashed before responding.
    pub(super) fn storage_restarted(&mut self, io: &Io, shard: u16) {
        let state = &mut self.shards[usize::from(shard)];
        if state.recovered.is_none() || !state.stopped.is_empty() {
            state.request(io, shard);
        }
    }

    /// Returns whether a shard has reported its state to this process.
    pub(super) fn has_report(&self, shard: u16) -> bool {
        self.shards[usize::from(shard)].recovered.is_some()
    }

    /// Records a shard's report.
    pub(super) fn reported(&mut self, shard: u16, report: Report) -> Reported {
        let Report { number, generation, replicas, dropped, records } = report;
        let was_known = self.is_known();
        self.dropped.extend(dropped);
        if !was_known {
            replicas.iter().for_each(|state| self.map.record(state.group, shard));
            if shard == 0 {
                self.copy = CopyCheck::new(&records);
                self.records = records;
            }
        }
        let state = &mut self.shards[usize::from(shard)];
        let replicas = replicas.into_iter().map(|state| (state.group, state)).collect();
        state.recovered = Some(Recovered { generation, replicas });
        let stopped = state.stopped.extract_if(.., |_, hello| *hello <= number).map(|(group, _)| group).collect();
        match !was_known && self.is_known() {
            true => Reported::Start(std::mem::take(&mut self.records)),
            false => Reported::Restart(stopped),
        }
    }
}

impl ShardState {
    /// Requests a report, which the shard sends after processing all operations already in its ring.
    fn request(&mut self, io: &Io, shard: u16) {
        self.last_hello += 1;
        let (shard, number) = (io.shard(shard), self.last_hello);
        let link = shard.link.clone();
        shard.thread.spawn(async move {
            let hello = ToStorage::Hello { attachment: link.attachment(), number };
            link.send(&hello, OnDurable::Nothing).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;
    use bytes::Bytes;
    use mareedb_ipc::wire::META_GROUP;

    fn report(generation: u128, group: GroupId, records: Vec<NodeRecord>) -> Report {
        let replicas = vec![testing::state(group)];
        Report { number: 1, generation: RandomId(generation), replicas, dropped: Vec::new(), records }
    }

    /// RAFT-3, RAFT-5
    #[test]
    fn a_node_starts_once_all_shards_have_reported_and_each_group_keeps_its_shard() {
        let (mut stored, group) = (StoredState::new(&Config::default(), 2), GroupId(7));
        let record = NodeRecord { name: "identity".into(), value: Bytes::new() };
        let first = stored.reported(0, report(10, META_GROUP, vec![record]));
        assert!(matches!(first, Reported::Restart(groups) if groups.is_empty()) && !stored.is_known());
        let second = stored.reported(1, report(11, group, Vec::new()));
        assert!(matches!(second, Reported::Start(records) if records.len() == 1));
        stored.reported(0, report(10, META_GROUP, Vec::new()));
        assert_eq!((stored.shard_of(group), stored.generation(group)), (1, Some(RandomId(11))));
        assert!(stored.get(group).is_some() && stored.all().count() == 2);
    }
}
