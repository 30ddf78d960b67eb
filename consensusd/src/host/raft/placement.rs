//! Manages which replicas this node hosts. It starts the ones that storaged holds, creates the ones that the metadata
//! assigns to it, and drops the ones that are no longer assigned.

use super::partitions::PartitionStates;
use super::partitions::etcd::etcd_rules;
use super::partitions::recovery::is_sole_survivor;
use super::partitions::survivors::Takeovers;
use crate::bootstrap::Bootstrap;
use crate::host::cluster::Cluster;
use crate::host::events::RaftEvent;
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::host::stored::StoredState;
use crate::host::tamperlock::TamperLock;
use crate::members::{EtcdRecord, InitialCluster, PartitionRecord};
use crate::replica::Replica;
use crate::replica::start::{Start, has_no_log, start_replica};
use crate::rt;
use mareedb_ipc::Gauge;
use mareedb_ipc::wire::gateway::FromConsensus;
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::storage::ToStorage;
use mareedb_ipc::wire::{ETCD_GROUP, FIRST_DATA_GROUP, GroupId, META_GROUP, NodeId, ReplicaId};
use mareedb_planted::planted;
use std::time::Duration;

/// How long a new replica waits for its local parent to apply the split before it falls back to a snapshot.
const PARENT_MS: u64 = 10_000;
/// Delay after a failed clone, for example on a full disk.
const CLONE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Starts and drops this node's replicas.
pub(crate) struct PlacementHandler<'a> {
    pub io: &'a Io,
    pub cluster: &'a Cluster,
    pub states: &'a PartitionStates,
    pub takeovers: &'a Takeovers,
    pub groups: &'a mut Groups,
    pub stored: &'a mut StoredState,
    pub tamperlock: &'a mut TamperLock,
}

impl PlacementHandler<'_> {
    /// Starts and drops replicas as needed, once the cluster is formed and storaged has reported its state.
    pub(super) fn start_replicas(&mut self, now: u64) {
        let (Some(me), true) = (self.cluster.my_id(), self.stored.is_known()) else {
            return;
        };
        if self.groups.registered(META_GROUP).is_none() {
            self.start_stored_replicas(me);
        }
        let is_initial_member = self.cluster.bootstrap().is_some_and(Bootstrap::is_initial_member);
        let first = InitialCluster::replica(FIRST_DATA_GROUP, me);
        // An added node learns from the metadata whether it should host the first partition.
        let has_first = !self.groups.have_records() && (is_initial_member || self.cluster.metadata().is_some());
        if has_first && self.groups.registered(FIRST_DATA_GROUP).is_none() && !self.stored.is_dropped(first) {
            self.register_and_start_replica(FIRST_DATA_GROUP, first, None);
        }
        self.takeovers.start(self.io, self.cluster, self.groups);
        if is_sole_survivor(self.cluster, self.groups) {
            for (child, parent) in self.uncloned_children() {
                self.register_and_start_replica(child, InitialCluster::replica(child, me), Some(parent));
            }
            // REC-3: a child that was cloned just before a crash still lists the lost members.
            let has_others =
                |replica: &&Replica| replica.raft().members().voters().into_iter().any(|voter| voter != replica.id());
            let waiting: Vec<GroupId> = self.groups.all().filter(has_others).map(Replica::group).collect();
            waiting.into_iter().for_each(|group| self.groups.restart(self.io, group));
        }
        let Some(metadata) = self.cluster.metadata() else {
            return;
        };
        let (mut new, mut dropped) = (Vec::new(), Vec::new());
        for (group, record) in &metadata.partitions {
            let registered = self.groups.registered(*group);
            let held = registered
                .or(self.groups.failed_clone(*group))
                .or_else(|| self.stored.get(*group).map(|state| state.replica));
            match (held, record.on(me)) {
                (Some(held), _) if metadata.has_dropped(*group, held) => dropped.push((*group, held)),
                (_, Some(own))
                    if registered.is_none()
                        && held.is_none_or(|held| held == own.id)
                        && !self.stored.is_dropped(own.id) =>
                {
                    new.push((*group, own.id, record));
                }
                _ => {}
            }
        }
        for (group, replica) in dropped {
            self.drop_replica(group, replica);
        }
        for (group, replica, record) in new {
            self.create_replica(group, replica, record, (me, now));
        }
    }

    /// MEM-13: records which replicas of a copied data directory are verified. The verification is complete once that
    /// covers all replicas in the current metadata. `read_at` is the index at which the metadata was read.
    pub(super) fn record_verified_replicas(&mut self, read_at: Option<u64>) {
        let (Some(me), true) = (self.cluster.my_id(), self.stored.copy.is_pending()) else {
            return;
        };
        let meta = self.groups.get(META_GROUP).filter(|meta| !meta.abstains());
        let needed = meta.map(|meta| self.stored.copy.metadata_needed(meta.log().last().map_or(0, |last| last.index)));
        let is_current =
            meta.zip(read_at).zip(needed).is_some_and(|((meta, at), end)| meta.unchanged().is_current(at, end));
        let runs = |(group, record): (&GroupId, &PartitionRecord)| {
            record.on(me).is_none_or(|own| self.groups.get(*group).is_some_and(|it| it.id() == own.id))
        };
        let is_complete = is_current
            && self.groups.are_complete()
            && !self.groups.are_starting()
            && !self.groups.all().any(Replica::abstains)
            && self.cluster.metadata().is_some_and(|metadata| metadata.partitions.iter().all(runs));
        let verified = self.groups.all().filter(|replica| !replica.abstains()).map(Replica::id);
        if let Some(record) = self.stored.copy.record(verified, is_complete) {
            self.io.save_record(record);
        }
    }

    fn start_stored_replicas(&mut self, me: NodeId) {
        let first = InitialCluster::replica(FIRST_DATA_GROUP, me);
        // A replica without a log may still be cloned from its parent.
        let stored = self
            .stored
            .all()
            .filter(|state| state.group != META_GROUP && (state.replica == first || !has_no_log(state)));
        let stored: Vec<_> = stored.map(|state| (state.group, state.replica)).collect();
        for (group, replica) in [(META_GROUP, InitialCluster::replica(META_GROUP, me))].into_iter().chain(stored) {
            self.register_and_start_replica(group, replica, None);
            self.groups.require(group);
        }
        self.io.replies.send(&FromConsensus::ChainsRetained(self.groups.ids()));
    }

    /// Creates an assigned replica, by cloning its parent if possible and otherwise empty. PART-3: an empty replica is
    /// created only after a majority holds the group's state. The etcd group starts without any.
    fn create_replica(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        record: &PartitionRecord,
        (me, now): (NodeId, u64),
    ) {
        let state = record.parent.and_then(|parent| self.states.get(&parent));
        if state.is_some_and(|state| state.cloneable_children.contains(&group)) {
            return self.register_and_start_replica(group, replica, record.parent);
        }
        let has_passed = state.is_some_and(|state| state.last_split.is_some_and(|(child, _)| child >= group));
        let parent = record.parent.and_then(|parent| self.cluster.metadata()?.partitions.get(&parent));
        let may_be_cloned = !has_passed
            && replica == InitialCluster::replica(group, me)
            && parent.is_some_and(|parent| parent.on(me).is_some());
        // The record stays pending until a leader of the group reports, and electing one may need this replica's vote.
        // A finished split also proves that a majority holds the state.
        let has_finished = state.is_some_and(|state| state.last_split == Some((group, None)) && !state.is_splitting);
        planted!(FinishedSplitIgnored => let has_finished = false);
        let is_held = !record.is_pending || has_finished;
        if !(is_held || group.is_etcd())
            || is_sole_survivor(self.cluster, self.groups)
            || (may_be_cloned && self.groups.waited_ms(group, now) < PARENT_MS)
        {
            return;
        }
        self.register_and_start_replica(group, replica, None);
    }

    fn register_and_start_replica(&mut self, group: GroupId, replica: ReplicaId, parent: Option<GroupId>) {
        self.groups.register(group, replica);
        self.stored.assign_shard(group);
        self.tamperlock.add_chain(group);
        self.start_replica(group, parent);
    }

    /// Starts a registered replica from the state that storaged last reported.
    pub(crate) fn start_replica(&self, group: GroupId, parent: Option<GroupId>) {
        let (Some(bootstrap), Some(generation), Some(replica)) =
            (self.cluster.bootstrap(), self.stored.generation(group), self.groups.registered(group))
        else {
            return;
        };
        let (Some(formed), Some(me)) = (bootstrap.formed(), bootstrap.my_id()) else {
            return;
        };
        let shard = self.io.shard(self.stored.shard_of(group));
        let start = Start {
            group,
            // The state machine holds the effective range.
            range: KeyRange::full(),
            replica,
            parent,
            me,
            formed: formed.clone(),
            etcd: self.initial_etcd_record(replica),
            is_initial_member: bootstrap.is_initial_member(),
            recovers: bootstrap.is_recovering() || is_sole_survivor(self.cluster, self.groups),
            takeover: self.takeovers.get(self.cluster, self.groups, group),
            founder: bootstrap.is_founder(),
            state: self.stored.get(group).cloned(),
            generation,
            is_state_trusted: self.io.storage_status_page.get(Gauge::IoErrors) == 0
                && !self.groups.had_storage_error(group),
            config: self.io.config.clone(),
            tail_cache: shard.tail_cache.clone(),
            link: shard.link.clone(),
            rpc: self.io.rpc.clone(),
        };
        let leads_parent =
            parent.and_then(|parent| self.groups.get(parent)).is_some_and(|parent| parent.raft().is_leader());
        let (rules, campaigns) = match group.is_etcd() {
            true => (etcd_rules(self.io, self.cluster), self.is_etcd_founder()),
            false => (Some(self.io.rules()), leads_parent),
        };
        let abstains = self.stored.copy.is_unverified(replica);
        let (replies, clock, pacer) = (self.io.replies.clone(), self.io.clock.clone(), self.groups.pacer().clone());
        self.io.events.spawn_on(&shard.thread, async move {
            match start_replica(start).await {
                Ok(started) => {
                    let replica = Replica::new(started, replies, clock, pacer, me, rules);
                    if abstains {
                        replica.abstain();
                    }
                    if campaigns {
                        replica.thread().spawn(replica.clone().campaign_first());
                    }
                    RaftEvent::ReplicaStarted(replica)
                }
                Err(reason) if parent.is_some() => {
                    tracing::warn!(%group, reason, "failed to start a new partition; will retry");
                    rt::sleep(CLONE_RETRY_DELAY).await;
                    RaftEvent::CloneFailed(group)
                }
                Err(reason) => RaftEvent::StartFailed(reason),
            }
        });
    }

    fn drop_replica(&mut self, group: GroupId, replica: ReplicaId) {
        // Never drop a replica that is starting or is the last one. A survivor's metadata may be older than its
        // replicas.
        let is_last = |running: &Replica| running.raft().members().voters().into_iter().eq([replica]);
        if self.groups.get(group).map_or(self.groups.registered(group).is_some(), is_last) {
            return;
        }
        tracing::info!(%group, %replica, "dropping the local replica of a partition that has moved");
        let shard = self.io.shard(self.stored.shard_of(group));
        let (running, link) = (self.groups.remove(group), shard.link.clone());
        self.groups.start_dropping(group, replica);
        self.stored.record_dropped(replica);
        self.tamperlock.remove_chain(group);
        self.io.events.spawn_on(&shard.thread, async move {
            if let Some(running) = running {
                running.shut_down().await;
            }
            link.send_durably(&ToStorage::DropReplica { group, replica }).await;
            RaftEvent::ReplicaDropped(group)
        });
    }

    /// Returns the children that the survivor has yet to clone, each with its parent. They may not have a record.
    fn uncloned_children(&self) -> Vec<(GroupId, GroupId)> {
        let states = self.states.values();
        let clones = states.flat_map(|state| state.cloneable_children.iter().map(|child| (*child, state.group)));
        clones.filter(|(child, _)| self.groups.registered(*child).is_none()).collect()
    }

    /// Returns the etcd group's record if `replica` is part of its first membership.
    fn initial_etcd_record(&self, replica: ReplicaId) -> Option<EtcdRecord> {
        let record = self.cluster.metadata()?.etcd.as_deref()?;
        record.initial_members.locations.contains_key(&replica).then(|| record.clone())
    }

    /// Whether this node should become the first leader of a new etcd group.
    fn is_etcd_founder(&self) -> bool {
        let record = self.cluster.metadata().and_then(|metadata| metadata.partitions.get(&ETCD_GROUP));
        record.is_some_and(|record| record.is_pending && record.leader == self.cluster.my_id())
    }
}
