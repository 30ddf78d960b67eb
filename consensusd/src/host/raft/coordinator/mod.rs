//! The coordinator, which runs on the meta group's leader. It reconciles the metadata and the group memberships one
//! step at a time (see [`crate::members`]).

pub(super) mod observer;
pub(super) mod partitions;
pub(super) mod requests;

use super::leadership::LeadershipHandler;
use super::leadership::policy::TransferReason;
use super::metadata::MetadataSync;
use super::partitions::recovery::{Repair, is_sole_survivor};
use super::partitions::survivors::was_meta_recovered;
use crate::bootstrap::Bootstrap;
use crate::host::cluster::Cluster;
use crate::host::events::RaftEvent;
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::host::timer::Schedule;
use crate::members::steps::{Group, Step};
use crate::members::{Metadata, Observations};
use crate::messages::raft::Membership;
use crate::partitions::meta_recovery;
use crate::raft::{Members, Status};
use crate::replica::Replica;
use crate::rt;
use mareedb_ipc::wire::stable::command::Txn;
use mareedb_ipc::wire::stable::members::AuditRecord;
use mareedb_ipc::wire::{GroupId, META_GROUP, NodeId};
use mareedb_planted::planted;
use observer::NodeHistory;
use partitions::PartitionCoordinator;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time after which an uncommitted step is abandoned and planned again.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for a committed entry to reach the state machine. It never does if its replica stops.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// The facts on which one reconciliation step is based.
#[derive(Clone, Copy)]
pub(crate) struct Round<'a> {
    pub metadata: &'a Metadata,
    /// The meta group's applied index when the metadata was read.
    pub read_at: Option<u64>,
    pub observed: &'a Observations,
    pub me: NodeId,
    pub now: u64,
}

#[derive(Default)]
pub(crate) struct Coordinator {
    pub history: BTreeMap<NodeId, NodeHistory>,
    pub partitions: PartitionCoordinator,
    pub repair: Repair,
    /// The caller who had this process recover the meta group, or empty if there was none.
    pub recovered_by: String,
    /// Groups with a membership change in progress.
    changing: BTreeSet<GroupId>,
    /// The term and format level of each group's latest level raise.
    levels: BTreeMap<GroupId, (u64, u32)>,
    /// The condition that the last reconciliation was waiting for.
    waits_for: String,
}

/// Whether a group's latest membership change is committed.
fn is_committed(status: &Status) -> bool {
    let committed = status.committed;
    let since = status.members.since();
    since.is_some_and(|since| committed.is_some_and(|committed| committed.index >= since.index))
}

/// Whether this node leads all groups without a partition record and has up-to-date metadata.
pub(super) fn is_coordinator(cluster: &Cluster, groups: &Groups, sync: &MetadataSync) -> bool {
    let bootstrap = cluster.bootstrap();
    // During a recovery, the next start would make this node the only member again.
    let is_recovering = bootstrap.is_some_and(Bootstrap::is_recovering);
    let meta = groups.get(META_GROUP);
    let term = meta.and_then(|meta| meta.raft().leading_term());
    // MEM-1: a leader has applied all committed entries once it has applied an entry of its own term.
    let applied = meta.and_then(Replica::applied);
    let applied = applied.filter(|applied| {
        planted!(RowsOutdated => return true);
        Some(applied.term) == term
    });
    !is_recovering
        && groups.are_complete()
        && groups.common().all(|replica| replica.raft().leading_term().is_some())
        && meta.zip(applied).is_some_and(|(meta, applied)| sync.is_current_at(meta, applied.index))
}

/// Returns the metadata with the cluster that this node recovered, or `None` if nothing is missing. REC-1: every member
/// must recognise the lost members, even after the survivor is gone.
pub(super) fn with_predecessor(cluster: &Cluster, metadata: &Metadata) -> Option<Metadata> {
    let before = cluster.bootstrap()?.recovered_from().filter(|before| !metadata.predecessors.contains(before))?;
    let mut next = metadata.clone();
    next.predecessors.push(before);
    Some(next)
}

impl Coordinator {
    pub(super) fn is_changing(&self) -> bool {
        !self.changing.is_empty()
    }

    /// Discards the state of this node's time as the coordinator once it has lost the leadership of a group.
    pub(super) fn stand_by(&mut self, groups: &Groups) {
        if !groups.common().all(|replica| replica.raft().is_leader()) {
            self.history.clear();
            self.levels.clear();
        }
    }

    /// Returns the first change after a recovery of the meta group, unless it has been made.
    pub(super) fn complete_meta_recovery(&self, cluster: &Cluster, groups: &Groups, round: Round<'_>) -> Option<Txn> {
        if !was_meta_recovered(groups) || is_sole_survivor(cluster, groups) {
            return None;
        }
        let (next, lost) = meta_recovery::remove_lost(round.metadata, round.observed)?;
        let description = format!("recover the meta group without {}", lost.join(", "));
        Some(next.change_by(round.metadata, &AuditRecord { by: self.recovered_by.clone(), description }))
    }

    /// Appends the metadata's format level to each group's log once per term, because later entries may depend on it.
    pub(super) fn raise_levels(&mut self, io: &Io, groups: &Groups, metadata: &Metadata) {
        let level = metadata.cluster.level;
        for replica in groups.common().filter(|it| it.raft().is_leader()) {
            let (group, term) = (replica.group(), replica.status().term);
            let raised = Some((term, level));
            if level == 0 || self.levels.get(&group).copied() == raised {
                continue;
            }
            self.levels.insert(group, (term, level));
            let proposals = replica.proposals().clone();
            io.events.spawn_on(replica.thread(), async move {
                let is_raised = proposals.raise(level).await;
                if let Err(reason) = &is_raised {
                    tracing::debug!(%group, %reason, "failed to raise the format level");
                }
                RaftEvent::LevelRaised { group, is_raised: is_raised.is_ok() }
            });
        }
    }

    pub(super) fn level_raised(&mut self, group: GroupId, is_raised: bool) {
        if !is_raised {
            self.levels.remove(&group);
        }
    }

    /// Completes pending joint membership changes, and returns `false` if none can be completed. A metadata write may
    /// be blocked until then, because a majority of the old voters may be lost.
    pub(super) fn finish_joint_changes(&mut self, io: &Io, groups: &Groups, round: Round<'_>) -> bool {
        let Round { metadata, read_at, observed, me, .. } = round;
        let mut steps = Vec::new();
        for replica in groups.common().filter(|it| it.raft().is_leader()) {
            let status = replica.status();
            let members = status.members.to_membership();
            let group = Group {
                id: replica.group(),
                members: &members,
                me,
                voters: &BTreeSet::new(),
                needed_elsewhere: BTreeSet::new(),
            };
            if members.voters.len() > 1
                && is_committed(&status)
                && let Step::Change(to) = group.next(metadata, observed)
            {
                steps.push((replica.group(), status.members.clone(), to));
            }
        }
        let finishes_joint = !steps.is_empty();
        for (group, before, after) in steps {
            self.start_change(io, groups, read_at, group, before, after);
        }
        finishes_joint
    }

    pub(super) fn change_groups(
        &mut self,
        io: &Io,
        groups: &Groups,
        mut leadership: LeadershipHandler<'_>,
        round: Round<'_>,
    ) {
        let Round { metadata, read_at, observed, me, now } = round;
        let voters = groups.desired_voters(metadata, observed, me);
        let mut waits_for = String::new();
        let mut steps = Vec::new();
        let mut needs_transfer = false;
        // The meta group comes last, because its leader drives the changes of the other groups.
        let (meta, data): (Vec<&Replica>, Vec<&Replica>) =
            groups.common().filter(|it| it.raft().is_leader()).partition(|replica| replica.group() == META_GROUP);
        let mut needed_elsewhere: BTreeSet<NodeId> =
            metadata.partitions.values().flat_map(|record| &record.replicas).map(|it| it.node).collect();
        for replica in data.into_iter().chain(meta) {
            let status = replica.status();
            if !is_committed(&status) {
                return;
            }
            let members = status.members.to_membership();
            let is_meta = replica.group() == META_GROUP;
            let group = Group {
                id: replica.group(),
                members: &members,
                me,
                voters: &voters,
                needed_elsewhere: if is_meta { std::mem::take(&mut needed_elsewhere) } else { BTreeSet::new() },
            };
            match group.next(metadata, observed) {
                Step::Nothing => {}
                Step::Change(to) => steps.push((replica.group(), status.members.clone(), to)),
                Step::TransferLeadership => needs_transfer = true,
                Step::Wait(reason) => waits_for = reason,
            }
            needed_elsewhere.extend(members.locations.values().map(|location| location.node));
        }
        self.waits_for = waits_for;
        // The next leader must first be a voter in all groups.
        if needs_transfer && steps.is_empty() {
            leadership.transfer_if_leading(
                "a membership change requires another leader",
                TransferReason::Requested,
                now,
            );
        }
        for (group, before, after) in steps {
            self.start_change(io, groups, read_at, group, before, after);
        }
    }

    fn start_change(
        &mut self,
        io: &Io,
        groups: &Groups,
        read_at: Option<u64>,
        group: GroupId,
        before: Members,
        after: Membership,
    ) {
        let meta = groups.get(META_GROUP).cloned();
        let (Some(meta), Some(replica)) = (meta, groups.get(group).cloned()) else {
            return;
        };
        tracing::info!(%group, voters = ?after.voters, all = after.locations.len(), "changing the membership");
        self.changing.insert(group);
        let finishes_joint = before.to_membership().voters.len() > 1;
        io.events.spawn(async move {
            let change = async {
                // A joint change is completed regardless of the metadata, and without this check, because a majority of
                // the old voters may be lost.
                if !finishes_joint {
                    confirm_metadata(&meta, read_at).await?;
                }
                let raft = replica.raft().clone();
                replica.thread().run(async move { raft.change_members(&before, after).await }).await
            };
            let changed = rt::timeout(STEP_TIMEOUT, change).await;
            let changed = changed.unwrap_or_else(|_| Err("timed out".into()));
            if let Err(reason) = &changed {
                tracing::info!(%group, reason, "the membership change failed");
            }
            RaftEvent::MembersChanged { group, has_changed: changed.is_ok() }
        });
    }

    pub(super) fn members_changed(&mut self, schedule: &mut Schedule, group: GroupId, has_changed: bool) {
        self.changing.remove(&group);
        if has_changed {
            schedule.reconcile.expire();
        }
    }
}

/// Confirms with a majority that the metadata read at index `read_at` is still current (MEM-8). Another node may now
/// lead the meta group and have written newer metadata.
async fn confirm_metadata(meta: &Replica, read_at: Option<u64>) -> Result<(), String> {
    planted!(RowsOutdated => return Ok(()));
    let index = meta.confirmed_index().await.map_err(|error| error.to_string())?;
    if Some(index) > read_at {
        let _ = rt::timeout(APPLY_TIMEOUT, meta.unchanged().wait_for(index)).await;
    }
    if !read_at.is_some_and(|read_at| meta.unchanged().is_current(read_at, index)) {
        return Err("the metadata is out of date".into());
    }
    Ok(())
}
