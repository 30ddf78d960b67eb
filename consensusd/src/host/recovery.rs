//! Recovery: asks storaged what it holds, at the start and each time that a replica has ended, and starts replicas from that.

use super::{BATCH, Host};
use crate::rt;
use crate::storage::log_link::OnDurable;
use mareedb_ipc::RingError;
use mareedb_ipc::wire::lasting::log::NodeRecord;
use mareedb_ipc::wire::storage::{FromStorage, ReplicaState, ToStorage};
use mareedb_ipc::wire::{GroupId, RandomId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Recovery {
    recovered: Option<Recovered>,
    /// The number of the last `Hello` to storaged, which a report repeats.
    last_hello: u64,
    /// Groups that have ended, with the number of the `Hello` whose report they restart from: earlier reports are from before they
    /// ended.
    ended: BTreeMap<GroupId, u64>,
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

    /// The replicas of the last report, unless they were dropped since.
    pub(super) fn all_stored(&self) -> impl Iterator<Item = &ReplicaState> {
        let replicas = self.recovered.iter().flat_map(|recovered| recovered.replicas.values());
        replicas.filter(|state| !self.is_dropped(state.replica))
    }

    /// That of a group.
    pub(super) fn stored(&self, group: GroupId) -> Option<&ReplicaState> {
        self.recovered.as_ref()?.replicas.get(&group).filter(|state| !self.is_dropped(state.replica))
    }

    /// RAFT-5: such a replica is never made again, whatever old rows say.
    pub(super) fn is_dropped(&self, replica: ReplicaId) -> bool {
        self.dropped.contains(&replica)
    }

    pub(super) fn note_dropped(&mut self, replica: ReplicaId) {
        self.dropped.insert(replica);
    }
}

impl Host {
    /// Asks storaged for a report, which it sends after all operations that are in the ring.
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
        self.recovery.ended.insert(group, self.recovery.last_hello);
    }

    /// `true`: there are no more messages.
    pub(super) fn take_from_storage(&mut self) -> Result<bool, RingError> {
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
                    // Its previous run may have died before it answered a `Hello`.
                    if !self.recovery.is_done() || !self.recovery.ended.is_empty() {
                        self.hello_to_storage();
                    }
                    self.apply_again();
                    self.partitions.read_at_once();
                    self.tamperlock.poll_at_once();
                }
                Some(FromStorage::PartitionNews) => self.partitions.read_at_once(),
                Some(FromStorage::ChainNews(groups)) => {
                    groups.into_iter().for_each(|group| self.tamperlock.poll_chain_at_once(group));
                    self.maintenance.expire();
                }
                _ => {}
            }
        }
        Ok(false)
    }

    fn storage_recovered(&mut self, number: u64, recovered: Recovered, records: &[NodeRecord]) {
        tracing::info!(after_ms = self.now(), groups = recovered.replicas.len(), "storaged has reported what it holds");
        if self.recovery.recovered.replace(recovered).is_none() {
            self.read_bft_records(records);
            self.start_bootstrap(records);
            return;
        }
        let waiting = &mut self.recovery.ended;
        let due: Vec<GroupId> = waiting.extract_if(.., |_, hello| *hello <= number).map(|(group, _)| group).collect();
        for group in due {
            self.start_replica(group, None);
        }
    }
}
