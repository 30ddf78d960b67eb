//! The coordinator's work on partitions: it updates their records and sends each membership change to their leaders.

use super::{Round, confirm_metadata};
use crate::host::cluster::Cluster;
use crate::host::events::RaftEvent;
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::host::raft::partitions::reports::own_partition_settings;
use crate::host::raft::partitions::survivors::online_survivors;
use crate::host::timer::Schedule;
use crate::members::{Metadata, NodeState, PartitionRecord, Role};
use crate::messages::partition_report::{EtcdLimits, PartitionReport};
use crate::messages::raft::Membership;
use crate::partitions::leaders::Leaders;
use crate::partitions::requests::{self, Decision};
use crate::partitions::steps::{self, Step};
use crate::partitions::{Reports, capacity, etcd, meta_recovery, plan, recovery, splits};
use crate::rpc::frame::{Request, Response, Route};
use crate::rt;
use bytes::Bytes;
use mareedb_ipc::wire::partition::PartitionSettings;
use mareedb_ipc::wire::peer::PeerChannel;
use mareedb_ipc::wire::stable::members::MembersError;
use mareedb_ipc::wire::stable::partition::{PartitionAction, SplitRejection};
use mareedb_ipc::wire::{ETCD_GROUP, FIRST_DATA_GROUP, GroupId, LogPosition, META_GROUP, NodeId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of concurrent requests to partition leaders.
const STEPS_MAX: usize = 16;
/// Time after which an uncommitted step is abandoned and planned again.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before retrying a change of the same membership, since the report of the change may be in flight.
const RETRY_MS: u64 = 500;
/// Maximum number of concurrent size-based splits.
const SPLITS_MAX: usize = 2;

#[derive(Default)]
pub(crate) struct PartitionCoordinator {
    /// Partitions whose leader has not responded yet.
    in_flight: BTreeSet<GroupId>,
    /// The membership that each partition was last asked to change, and the time of the request.
    last_request: BTreeMap<GroupId, (LogPosition, u64)>,
    /// See [`RaftEvent::LeaderResponded`].
    confirmed: BTreeMap<GroupId, (LogPosition, u64)>,
    /// The key, reason and time of the last split that each partition rejected.
    rejected_splits: BTreeMap<GroupId, (Bytes, SplitRejection, u64)>,
}

/// Returns a record that gives `group` the nodes and roles of `model`, or `None` while those are changing.
fn record_like(groups: &Groups, group: GroupId, model: GroupId) -> Option<PartitionRecord> {
    let status = groups.get(model)?.status();
    let (voters, since) = (status.members.voters(), status.members.since()?);
    let nodes = status
        .members
        .all()
        .map(|(id, location)| (location.node, if voters.contains(&id) { Role::Voter } else { Role::Learner }));
    let record = PartitionRecord::new(group, Bytes::new(), nodes);
    let is_stable =
        status.committed.is_some_and(|at| at.index >= since.index) && status.members.voter_sets().len() == 1;
    is_stable.then_some(record)
}

/// Returns the record for a new etcd group, or `None` while the membership is changing.
fn etcd_record(groups: &Groups, leader: NodeId) -> Option<PartitionRecord> {
    Some(PartitionRecord { leader: Some(leader), ..record_like(groups, ETCD_GROUP, META_GROUP)? })
}

/// Returns the metadata with a record added for the only partition, or `None` while its membership is changing.
fn with_first_record(groups: &Groups, metadata: &Metadata) -> Option<Metadata> {
    let record = record_like(groups, FIRST_DATA_GROUP, FIRST_DATA_GROUP)?;
    let has_all =
        metadata.current_nodes().all(|(id, node)| node.state == NodeState::Member && record.on(*id).is_some());
    let mut next = has_all.then(|| metadata.clone())?;
    next.partitions.insert(FIRST_DATA_GROUP, record);
    Some(next)
}

/// Returns the partition settings if all members are configured with the same ones.
fn agreed_settings(io: &Io, leaders: &Leaders, metadata: &Metadata) -> Option<PartitionSettings> {
    let mut members = metadata.current_nodes().filter(|(_, record)| record.state == NodeState::Member);
    let own = own_partition_settings(io);
    members.all(|(id, _)| leaders.settings(*id) == Some(own)).then_some(own)
}

impl PartitionCoordinator {
    /// Evaluates an operator's partition request that arrived at `since`.
    pub(super) fn evaluate(
        &self,
        io: &Io,
        cluster: &Cluster,
        groups: &Groups,
        leaders: &Leaders,
        (action, since): (&PartitionAction, u64),
        round: Round<'_>,
    ) -> Result<Decision, MembersError> {
        let Round { metadata, observed, me, now, .. } = round;
        let mut rejections = self.rejected_splits.values();
        if let PartitionAction::Split { at } = action
            && let Some((_, reason, _)) = rejections.find(|(key, _, when)| key == at && *when >= since)
        {
            return Err(requests::split_error(at, *reason));
        }
        if *action == PartitionAction::CreateEtcd
            && metadata.etcd.is_none()
            && let Some(record) = etcd_record(groups, me)
        {
            let limits = EtcdLimits { quota_bytes: io.config.etcd.quota_bytes, history_ms: io.config.etcd.history_ms };
            return Ok(Decision::Write(etcd::create(metadata, record, limits, Default::default())));
        }
        let reports = leaders.all_current(now);
        let online = online_survivors(cluster, leaders, now);
        let is_for_etcd = match action {
            PartitionAction::Split { .. } => false,
            PartitionAction::CreateEtcd => true,
            PartitionAction::Move { group, .. }
            | PartitionAction::Lead { group, .. }
            | PartitionAction::Recover { group, .. }
            | PartitionAction::Place { group, .. }
            | PartitionAction::Unpin { group } => group.is_etcd(),
        };
        if is_for_etcd || metadata.has_native_records() {
            return requests::evaluate(action, metadata, &reports, (observed, &online));
        }
        let Some(first) = with_first_record(groups, metadata) else {
            return Ok(Decision::Wait("the membership change to finish".into()));
        };
        Ok(match requests::evaluate(action, &first, &reports, (observed, &online))? {
            Decision::Wait(_) => Decision::Write(first),
            decision => decision,
        })
    }

    /// Returns the metadata with updated partition records, or `None` if no change is needed.
    pub(crate) fn plan(&mut self, io: &Io, groups: &Groups, leaders: &Leaders, round: Round<'_>) -> Option<Metadata> {
        let Round { metadata, observed, me, now, .. } = round;
        if let Some(placement) = agreed_settings(io, leaders, metadata).filter(|agreed| *agreed != metadata.placement) {
            tracing::info!(?placement, "applying new partition settings on which all members agree");
            return Some(Metadata { placement, ..metadata.clone() });
        }
        if let Some(next) = etcd::next(metadata, &leaders.etcd_settings(), || etcd_record(groups, me)) {
            if metadata.etcd.is_none() {
                tracing::info!(group = %ETCD_GROUP, "creating the group of the etcd API");
            }
            return Some(next);
        }
        if !metadata.has_native_records()
            && metadata.placement != PartitionSettings::default()
            && let Some(next) = with_first_record(groups, metadata)
        {
            return Some(next);
        }
        if metadata.partitions.is_empty() {
            return None;
        }
        let voters = groups.desired_voters(metadata, observed, me);
        let reports = leaders.all_current(now);
        let mut next = metadata.clone();
        for (node, split) in leaders.unrecorded(now) {
            meta_recovery::record_split(&mut next, node, split);
        }
        recovery::finish(&mut next, &reports);
        for (parent, at, reason) in splits::finish(&mut next, &reports) {
            tracing::warn!(group = %parent, ?reason, "the partition has rejected a split");
            self.rejected_splits.insert(parent, (at, reason, now));
        }
        let confirmed = std::mem::take(&mut self.confirmed);
        for (group, (_, report)) in &reports {
            let Some(record) = next.partitions.get_mut(group) else {
                continue;
            };
            // PART-5: the confirmation must have been made after this version of the metadata was read.
            if confirmed.get(group) == Some(&(report.since, metadata.cluster.changes)) {
                steps::remove_departed(record, report);
            }
        }
        let is_allowed = |group: &GroupId| {
            self.rejected_splits.get(group).is_none_or(|(_, reason, at)| now - at > splits::backoff_ms(*reason))
        };
        for (_, (_, report)) in
            reports.iter().filter(|(group, _)| metadata.placement.split_bytes > 0 && is_allowed(group))
        {
            let is_own =
                |at: &&Bytes| splits::partition_of(metadata, at).is_some_and(|(group, _)| group == report.group);
            if let Some(at) = report.middle.as_ref().filter(is_own)
                && next.partitions.values().filter(|record| record.is_pending).count() < SPLITS_MAX
                && capacity::check_split(&next, observed, at).is_ok()
                && splits::start(&mut next, &reports, at)
            {
                let PartitionReport { group, bytes, .. } = report;
                tracing::info!(%group, bytes, "splitting a partition that exceeds cluster.split_bytes");
            }
        }
        let input = plan::Input {
            metadata: &next,
            reports: &reports,
            observed,
            voters: &voters,
            coordinator: me,
            heal_after_ms: io.config.cluster.heal_after_ms,
        };
        plan::next(&input).or_else(|| (next != *metadata).then_some(next))
    }

    /// Sends the next membership step to each partition's leader.
    pub(crate) fn send_steps(&mut self, io: &Io, groups: &Groups, leaders: &Leaders, round: Round<'_>) {
        let Round { metadata, observed, now, .. } = round;
        for (group, (leader, report)) in leaders.all_current(now) {
            let Some(record) = metadata.partitions.get(&group).filter(|record| !record.is_pending) else {
                continue;
            };
            if metadata.recoveries.contains_key(&group)
                || self.in_flight.len() >= STEPS_MAX
                || self.in_flight.contains(&group)
            {
                continue;
            }
            let is_requested =
                self.last_request.get(&group).is_some_and(|(since, at)| *since == report.since && now - at < RETRY_MS);
            let to = match steps::next(metadata, record, (leader, report), observed) {
                Step::Change(to) if !is_requested => Some(to),
                Step::Confirm if !is_requested => None,
                _ => continue,
            };
            self.last_request.insert(group, (report.since, now));
            if send_step_to_leader(io, groups, (leader, report), to, round).is_some() {
                self.in_flight.insert(group);
            }
        }
    }

    pub(crate) fn leader_responded(
        &mut self,
        schedule: &mut Schedule,
        group: GroupId,
        confirmed: Option<(LogPosition, u64)>,
    ) {
        self.in_flight.remove(&group);
        if let Some(confirmed) = confirmed {
            self.confirmed.insert(group, confirmed);
            self.last_request.remove(&group);
            schedule.reconcile.expire();
        }
    }
}

/// Asks a partition's leader to change or confirm its membership. Returns `None` if the request cannot be sent.
fn send_step_to_leader(
    io: &Io,
    groups: &Groups,
    (leader, report): (NodeId, &PartitionReport),
    to: Option<Membership>,
    round: Round<'_>,
) -> Option<()> {
    let (read_at, changes) = (round.read_at, round.metadata.cluster.changes);
    let (group, since, meta) = (report.group, report.since, groups.get(META_GROUP)?.clone());
    let own = groups.get(group).filter(|_| leader == round.me).cloned();
    // This node need not have a replica.
    let route = Route {
        group,
        from: ReplicaId(0),
        to: report.replicas.iter().find(|it| it.node == leader)?.id,
        ..meta.route()
    };
    let (rpc, addr, confirms) = (io.rpc.clone(), io.rpc.addresses().get(leader).unwrap_or_default(), to.is_none());
    if let Some(to) = &to {
        tracing::info!(%group, voters = ?to.voters, all = to.locations.len(), "changing the membership");
    }
    io.events.spawn(async move {
        let request = async {
            confirm_metadata(&meta, read_at).await?;
            match own {
                Some(own) => own.thread().clone().run(async move { own.change_members(since, to).await }).await,
                None => match rpc.call(PeerChannel::Peer, &addr, route, Request::Members { since, to }).await {
                    Ok(Response::Accepted) => Ok(()),
                    other => Err(format!("{other:?}")),
                },
            }
        };
        let result = rt::timeout(STEP_TIMEOUT, request).await.unwrap_or_else(|_| Err("timed out".into()));
        if let Err(reason) = &result {
            tracing::info!(%group, reason, "the membership change failed");
        }
        RaftEvent::LeaderResponded(group, (confirms && result.is_ok()).then_some((since, changes)))
    });
    Some(())
}

/// Whether every partition has a leader and the membership that its record specifies.
pub(crate) fn are_partitions_converged(leaders: &Leaders, metadata: &Metadata, now: u64) -> bool {
    let reports = leaders.all_current(now);
    let is_satisfied = |(group, record): (_, &PartitionRecord)| {
        reports.get(group).is_some_and(|(_, report)| record.is_satisfied(report))
    };
    metadata.partitions.iter().all(is_satisfied)
}

/// Returns the progress on the partitions that a node needs in order to join: the bytes copied, the total bytes,
/// and whether the node has all of the partitions.
pub(super) fn partitions_copied(leaders: &Leaders, metadata: &Metadata, node: NodeId, now: u64) -> (u64, u64, bool) {
    let needs_all =
        metadata.placement.spread.is_none() || metadata.nodes.get(&node).is_some_and(|record| record.reads_only);
    let reports: Reports<'_> = leaders.all_current(now);
    let needed = metadata.partitions.iter().filter(|(_, record)| needs_all && !record.is_pending);
    needed.fold((0, 0, true), |(done, total, has_all), (group, record)| {
        let report = reports.get(group).map(|(_, report)| *report);
        let (bytes, has) = (
            report.map_or(0, |it| it.bytes),
            report.zip(record.on(node)).is_some_and(|(report, own)| report.is_caught_up(own.id)),
        );
        let copied = record.on(node).and_then(|own| leaders.copied_bytes(*group, own.id, now));
        (done + copied.unwrap_or(0), total + bytes, has_all && has)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::Role;
    use crate::members::testing::metadata_of;
    use crate::messages::partition_report::{PartitionReport, PartitionReports, ReportedReplica};
    use mareedb_ipc::wire::{ETCD_GROUP, LogPosition};

    #[test]
    fn a_joining_node_is_credited_with_the_part_of_a_group_that_it_has_received() {
        let (mut metadata, node) = (metadata_of(2), NodeId(2));
        let mut record = PartitionRecord::new(ETCD_GROUP, bytes::Bytes::new(), [(node, Role::Voter)].into_iter());
        let id = record.replicas[0].id;
        (record.is_pending, metadata.placement.spread) = (false, None);
        metadata.partitions.insert(ETCD_GROUP, record);
        let progress = |is_caught_up, copies| {
            let report = PartitionReport {
                group: ETCD_GROUP,
                term: 1,
                since: LogPosition { term: 1, index: 0 },
                is_committed: true,
                voters: Vec::new(),
                replicas: vec![ReportedReplica { id, node, is_caught_up }],
                bytes: 1_000,
                last_split: None,
                is_splitting: false,
                is_sweeping: false,
                middle: None,
                committed: 0,
                is_asleep: false,
            };
            let mut leaders = Leaders::default();
            leaders.update(NodeId(1), PartitionReports { partitions: vec![report], copies, ..Default::default() }, 0);
            partitions_copied(&leaders, &metadata, node, 0)
        };
        assert_eq!(progress(false, Vec::new()), (0, 1_000, false));
        assert_eq!(progress(false, vec![(id, 300)]), (300, 1_000, false));
        assert_eq!(progress(true, Vec::new()), (1_000, 1_000, true));
    }
}
