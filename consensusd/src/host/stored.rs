//! Requests the stored state from storaged, at startup and whenever a replica has stopped. Replicas start from it.

use super::io::Io;
use crate::rt;
use crate::storage::log_link::OnDurable;
use mareedb_ipc::wire::storage::{ReplicaState, ToStorage};
use mareedb_ipc::wire::{GroupId, RandomId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct StoredState {
    recovered: Option<Recovered>,
    /// The sequence number of the last `Hello` to storaged, which its report echoes.
    last_hello: u64,
    /// Stopped groups, each with the number of the `Hello` whose report it restarts from. Earlier reports predate the
    /// stop.
    stopped: BTreeMap<GroupId, u64>,
    dropped: BTreeSet<ReplicaId>,
}

struct Recovered {
    generation: RandomId,
    replicas: BTreeMap<GroupId, ReplicaState>,
}

impl StoredState {
    pub(super) fn is_known(&self) -> bool {
        self.recovered.is_some()
    }

    /// The ring's generation as storaged reports it.
    pub(super) fn generation(&self) -> Option<RandomId> {
        Some(self.recovered.as_ref()?.generation)
    }

    /// Returns the replicas in the last report that have not been dropped since.
    pub(super) fn all(&self) -> impl Iterator<Item = &ReplicaState> {
        let replicas = self.recovered.iter().flat_map(|recovered| recovered.replicas.values());
        replicas.filter(|state| !self.is_dropped(state.replica))
    }

    /// Returns the stored state of a group's replica, unless it was dropped.
    pub(super) fn get(&self, group: GroupId) -> Option<&ReplicaState> {
        self.recovered.as_ref()?.replicas.get(&group).filter(|state| !self.is_dropped(state.replica))
    }

    /// Whether a replica was dropped. RAFT-5: it is never recreated, even if stale metadata lists it.
    pub(super) fn is_dropped(&self, replica: ReplicaId) -> bool {
        self.dropped.contains(&replica)
    }

    pub(super) fn record_dropped(&mut self, replica: ReplicaId) {
        self.dropped.insert(replica);
    }

    /// Requests a report from storaged, which sends it after processing all operations already in the ring.
    pub(super) fn request(&mut self, io: &Io) {
        self.last_hello += 1;
        let (link, number) = (io.link.clone(), self.last_hello);
        rt::spawn(async move {
            let attachment = link.attachment();
            let hello = ToStorage::Hello { attachment, number };
            link.send(&hello, OnDurable::Nothing).await;
        });
    }

    /// Requests the state from which a stopped group restarts.
    pub(super) fn request_for_restart(&mut self, io: &Io, group: GroupId) {
        self.request(io);
        self.stopped.insert(group, self.last_hello);
    }

    /// Repeats an open request, because the previous storaged may have crashed before responding.
    pub(super) fn storage_restarted(&mut self, io: &Io) {
        if !self.is_known() || !self.stopped.is_empty() {
            self.request(io);
        }
    }

    /// Records the report for the `Hello` with the given number. Returns the stopped groups that can now restart.
    pub(super) fn reported(
        &mut self,
        number: u64,
        generation: RandomId,
        replicas: Vec<ReplicaState>,
        dropped: Vec<ReplicaId>,
    ) -> Vec<GroupId> {
        self.dropped.extend(dropped);
        let replicas = replicas.into_iter().map(|state| (state.group, state)).collect();
        self.recovered = Some(Recovered { generation, replicas });
        self.stopped.extract_if(.., |_, hello| *hello <= number).map(|(group, _)| group).collect()
    }
}
