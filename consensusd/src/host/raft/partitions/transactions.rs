//! Finds the transactions across partitions that are not being resolved (ADR 70), for the status and for recoveries.
//! Each node reads its own replicas, so this needs no leader.

use crate::host::cluster::Cluster;
use crate::host::events::{PartitionEvent, RaftEvent};
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::host::timer::Timer;
use crate::messages::partition_report::OpenPart;
use crate::replica::Replica;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, META_GROUP, Revision};
use std::collections::{BTreeMap, BTreeSet};

/// Interval between reads. A decision that two of them find is waiting.
const READ_MS: u64 = 1_000;
/// The number of waiting transactions whose revisions the view has for each partition.
const SHOWN_MAX: usize = 3;

#[derive(Default)]
pub(crate) struct OpenTransactions {
    read: Timer,
    is_reading: bool,
    /// The last entry that the meta group had applied before the last read.
    read_at: Option<u64>,
    /// The decisions that each partition has not reported as applied, in the order of their revisions.
    decided: BTreeMap<GroupId, Vec<OpenPart>>,
    /// The last revision of each partition in the read before.
    earlier: BTreeMap<GroupId, Revision>,
    /// The holds of this node's replicas, while the meta group has no majority or no leader.
    held: Vec<OpenPart>,
}

/// Returns whether a majority of the meta group's voters is online.
fn has_majority(cluster: &Cluster, meta: &Replica, now: u64) -> bool {
    let members = meta.raft().members();
    members.is_majority(|id| members.location(id).is_some_and(|at| cluster.is_node_online(at.node, now)))
}

async fn read_holds(replica: Replica) -> Vec<OpenPart> {
    let (partition, link) = (replica.group(), replica.link().clone());
    let request = async move { link.request(StorageRequest::Holds { group: partition }).await };
    let StorageResponse::Holds(holds) = replica.thread().run(request).await else {
        return Vec::new();
    };
    holds.into_iter().map(|hold| OpenPart { id: hold.id, partition, revision: hold.deadline }).collect()
}

impl OpenTransactions {
    /// Reads the decisions, and the holds if they wait for the meta group.
    pub(super) fn read_if_due(&mut self, io: &Io, cluster: &Cluster, groups: &Groups, now: u64) {
        let is_split = cluster.metadata().is_some_and(|metadata| metadata.native_partitions().nth(1).is_some());
        let Some(meta) = groups.get(META_GROUP).filter(|_| is_split && !self.is_reading) else { return };
        if !self.read.fires(now, READ_MS) {
            return;
        }
        let holders = match has_majority(cluster, meta, now) && meta.leader_node().is_some() {
            true => Vec::new(),
            false => groups.partitions().filter(|replica| !replica.group().is_etcd()).cloned().collect(),
        };
        let applied = meta.applied().map(|at| at.index);
        let has_changed = std::mem::replace(&mut self.read_at, applied) != applied;
        if !has_changed && holders.is_empty() && self.decided.is_empty() && self.held.is_empty() {
            return;
        }
        self.is_reading = true;
        let meta = meta.clone();
        io.events.spawn(async move {
            let mut held = Vec::new();
            for replica in holders {
                held.extend(read_holds(replica).await);
            }
            let decided = meta.read_decisions(applied.unwrap_or_default()).await.ok().map(|decisions| {
                let parts = decisions.into_iter();
                parts.map(|(partition, it)| OpenPart { id: it.id, partition, revision: it.revision }).collect()
            });
            RaftEvent::Partition(PartitionEvent::Transactions { decided, held })
        });
    }

    pub(super) fn update(&mut self, decided: Option<Vec<OpenPart>>, held: Vec<OpenPart>) {
        (self.is_reading, self.held) = (false, held);
        let Some(decided) = decided else {
            self.read_at = None;
            return;
        };
        let before = std::mem::take(&mut self.decided).into_iter();
        self.earlier = before.filter_map(|(group, parts)| Some((group, parts.last()?.revision))).collect();
        for part in decided {
            self.decided.entry(part.partition).or_default().push(part);
        }
    }

    /// Returns the decisions that have waited for a partition since the read before the last.
    fn waiting(&self, group: GroupId) -> &[OpenPart] {
        let (all, until) = (self.decided.get(&group).map_or(&[][..], Vec::as_slice), self.earlier.get(&group));
        &all[..all.partition_point(|part| Some(&part.revision) <= until)]
    }

    /// Has this node's leaders fetch their waiting decisions. A leader without holds would not do that by itself, for
    /// example if its predecessor has applied them but not reported it.
    pub(super) fn remind_leaders(&self, groups: &Groups) {
        let waiting = self.decided.keys().filter(|group| !self.waiting(**group).is_empty());
        for replica in waiting.filter_map(|group| groups.get(*group)).filter(|replica| replica.raft().is_leader()) {
            replica.proposals().fetch_decisions();
        }
    }

    /// Returns the parts that a recovery of a group may lose, if its survivor has reached `clock`.
    pub(super) fn at_risk(&self, group: GroupId, clock: Revision) -> &[OpenPart] {
        if group.is_meta() {
            return &self.held;
        }
        let all = self.decided.get(&group).map_or(&[][..], Vec::as_slice);
        &all[all.partition_point(|part| part.revision <= clock)..]
    }

    /// `reported` are the holds that other nodes have found, because no node needs to have all partitions.
    pub(super) fn complete_view(&self, view: &mut ClusterView, reported: &[&OpenPart]) {
        let mut holds: BTreeMap<GroupId, BTreeSet<_>> = BTreeMap::new();
        for part in self.held.iter().chain(reported.iter().copied()) {
            holds.entry(part.partition).or_default().insert(part.id);
        }
        for group in &mut view.groups {
            if let Some(partition) = &mut group.partition {
                partition.holds = holds.get(&group.id).map_or(0, BTreeSet::len);
                let waiting = self.waiting(group.id);
                partition.waiting_transactions = waiting.len() as u64;
                partition.waiting_revisions = waiting.iter().take(SHOWN_MAX).map(|part| part.revision).collect();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::RandomId;
    use mareedb_ipc::wire::stable::two_phase::TxnId;

    const GROUP: GroupId = GroupId(2);

    fn parts(revisions: &[u64]) -> Vec<OpenPart> {
        let part = |at: &u64| OpenPart { id: TxnId(RandomId(1)), partition: GROUP, revision: Revision(*at) };
        revisions.iter().map(part).collect()
    }

    #[test]
    fn a_decision_waits_once_two_reads_have_found_it_but_is_at_risk_immediately() {
        let mut open = OpenTransactions::default();
        open.update(Some(parts(&[1, 2])), Vec::new());
        assert!(open.waiting(GROUP).is_empty());
        open.update(Some(parts(&[2, 3, 4])), parts(&[9]));
        assert_eq!(open.waiting(GROUP), parts(&[2]));
        assert_eq!(open.at_risk(GROUP, Revision(2)), parts(&[3, 4]));
        assert_eq!(open.at_risk(META_GROUP, Revision(0)), parts(&[9]));
        open.update(None, Vec::new());
        assert_eq!(open.waiting(GROUP), parts(&[2]), "a failed read changes nothing");
        open.update(Some(Vec::new()), Vec::new());
        assert!(open.waiting(GROUP).is_empty());
    }
}
