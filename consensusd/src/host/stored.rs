//! Requests the stored state from storaged, at startup and whenever a replica has stopped, and starts replicas from it.

use crate::host::{BATCH, Host};
use crate::rt;
use crate::storage::log_link::OnDurable;
use mareedb_ipc::RingError;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::storage::{FromStorage, ReplicaState, ToStorage};
use mareedb_ipc::wire::{GroupId, RandomId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Recovery {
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

impl Recovery {
    pub(super) fn is_done(&self) -> bool {
        self.recovered.is_some()
    }

    /// The ring's generation as storaged reports it.
    pub(super) fn generation(&self) -> Option<RandomId> {
        Some(self.recovered.as_ref()?.generation)
    }

    /// Returns the replicas in the last report that have not been dropped since.
    pub(super) fn all_stored(&self) -> impl Iterator<Item = &ReplicaState> {
        let replicas = self.recovered.iter().flat_map(|recovered| recovered.replicas.values());
        replicas.filter(|state| !self.is_dropped(state.replica))
    }

    /// Returns the stored state of a group's replica, unless it was dropped.
    pub(super) fn stored(&self, group: GroupId) -> Option<&ReplicaState> {
        self.recovered.as_ref()?.replicas.get(&group).filter(|state| !self.is_dropped(state.replica))
    }

    /// Whether a replica was dropped. RAFT-5: it is never recreated, even if stale metadata lists it.
    pub(super) fn is_dropped(&self, replica: ReplicaId) -> bool {
        self.dropped.contains(&replica)
    }

    pub(super) fn record_dropped(&mut self, replica: ReplicaId) {
        self.dropped.insert(replica);
    }
}

impl Host {
    /// Requests a report from storaged, which sends it after processing all operations already in the ring.
    pub(super) fn hello_to_storage(&mut self) {
        self.recovery.last_hello += 1;
        let (link, number) = (self.link.clone(), self.recovery.last_hello);
        rt::spawn(async move {
            let attachment = link.attachment();
            let hello = ToStorage::Hello { attachment, number };
            link.send(&hello, OnDurable::Nothing).await;
        });
    }

    pub(super) fn restart_after_recovery(&mut self, group: GroupId) {
        self.hello_to_storage();
        self.recovery.stopped.insert(group, self.recovery.last_hello);
    }

    /// Handles a batch of messages from storaged. Returns `true` if the ring is drained.
    pub(super) fn receive_from_storage(&mut self) -> Result<bool, RingError> {
        for _ in 0..BATCH {
            let Some(message) = self.rings.next_from_storage()? else {
                return Ok(true);
            };
            match self.link.receive(message) {
                Some(FromStorage::Recovered { attachment, number, generation, replicas, dropped, records })
                    if attachment == self.link.attachment() =>
                {
                    self.recovery.dropped.extend(dropped);
                    let recovered = Recovered {
                        generation,
                        replicas: replicas.into_iter().map(|state| (state.group, state)).collect(),
                    };
                    self.storage_recovered(number, recovered, &records);
                }
                Some(FromStorage::Up { .. }) => {
                    // The previous storaged may have crashed before responding to a `Hello`.
                    if !self.recovery.is_done() || !self.recovery.stopped.is_empty() {
                        self.hello_to_storage();
                    }
                    self.apply_again();
                    self.partitions.read_now();
                    self.tamperlock.poll_now();
                }
                Some(FromStorage::PartitionsChanged) => self.partitions.read_now(),
                Some(FromStorage::ChainsChanged(groups)) => {
                    groups.into_iter().for_each(|group| self.tamperlock.poll_chain_now(group));
                    self.maintenance.expire();
                }
                _ => {}
            }
        }
        Ok(false)
    }

    fn storage_recovered(&mut self, number: u64, recovered: Recovered, records: &[NodeRecord]) {
        tracing::info!(
            after_ms = self.now(),
            groups = recovered.replicas.len(),
            "received the stored state from storaged"
        );
        if self.recovery.recovered.replace(recovered).is_none() {
            self.read_bft_records(records);
            self.start_bootstrap(records);
            return;
        }
        let waiting = &mut self.recovery.stopped;
        let due: Vec<GroupId> = waiting.extract_if(.., |_, hello| *hello <= number).map(|(group, _)| group).collect();
        for group in due {
            self.start_replica(group, None);
        }
    }
}
