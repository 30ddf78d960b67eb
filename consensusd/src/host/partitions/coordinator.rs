//! The coordinator's work on partitions: it updates their records and sends each membership change to their leaders.

use super::PartitionEvent;
use crate::host::Host;
use crate::host::events::Event;
use crate::members::requests::refused;
use crate::members::{AllSeen, NodeState, PartitionRow, Role, Rows};
use crate::messages::partition_report::Report;
use crate::messages::raft::Membership;
use crate::partitions::requests::{self, Answer};
use crate::partitions::steps::{self, Step};
use crate::partitions::{Reports, plan, splits};
use crate::rpc::frame::{Request, Response, Route};
use crate::rt;
use bytes::Bytes;
use mareedb_ipc::wire::lasting::command::PARTITION_LEVEL;
use mareedb_ipc::wire::lasting::members::MembersError;
use mareedb_ipc::wire::lasting::partition::{PartitionAction, SplitRefusal};
use mareedb_ipc::wire::partition::PartitionSettings;
use mareedb_ipc::wire::peer::Way;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, LogPosition, META_GROUP, NodeId, ReplicaId};
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of concurrent requests to partition leaders.
const STEPS_MAX: usize = 16;
/// Time after which an uncommitted step is abandoned and planned again.
const STEP_LIMIT: Duration = Duration::from_secs(5);
/// Delay before retrying a change of the same membership, since the report of the change may be in flight.
const AGAIN_MS: u64 = 500;
/// Maximum number of concurrent size-based splits.
const SPLITS_MAX: usize = 2;
/// How long size-based splits of a partition are suspended after it rejects a split.
const REFUSED_MS: u64 = 600_000;

#[derive(Default)]
pub(super) struct Coordinator {
    /// Partitions whose leader has not responded yet.
    asking: BTreeSet<GroupId>,
    /// The membership that each partition was last asked to change, and the time of the request.
    asked: BTreeMap<GroupId, (LogPosition, u64)>,
    /// See [`PartitionEvent::LeaderResponded`].
    confirmed: BTreeMap<GroupId, (LogPosition, u64)>,
    /// The key, reason and time of the last split that each partition rejected.
    refused: BTreeMap<GroupId, (Bytes, SplitRefusal, u64)>,
}

impl Host {
    /// Returns the metadata with a record added for the only partition, or `None` while its membership is changing.
    fn with_first_row(&self, rows: &Rows) -> Option<Rows> {
        let status = self.groups.get(FIRST_DATA_GROUP)?.status();
        let (voters, since) = (status.members.voters(), status.members.since()?);
        let nodes = status
            .members
            .all()
            .map(|(id, place)| (place.node, if voters.contains(&id) { Role::Voter } else { Role::Learner }));
        let row = PartitionRow::new(FIRST_DATA_GROUP, Bytes::new(), nodes);
        let is_calm =
            status.committed.is_some_and(|at| at.index >= since.index) && status.members.voter_sets().len() == 1;
        let has_all = rows.there().all(|(id, node)| node.state == NodeState::Member && row.on(*id).is_some());
        (is_calm && has_all).then(|| Rows { partitions: [(FIRST_DATA_GROUP, row)].into(), ..rows.clone() })
    }

    /// Evaluates an operator's partition request that arrived at `since`.
    pub(crate) fn look_at_partition_request(
        &self,
        action: &PartitionAction,
        since: u64,
        (rows, seen): (&Rows, &AllSeen),
        now: u64,
    ) -> Result<Answer, MembersError> {
        if rows.cluster.next_level < PARTITION_LEVEL {
            let remedy = "Once all nodes are online and run this release, run: maree-db-cli cluster finalize.";
            return Err(refused("partitions are not available until the cluster's upgrade is finalized", remedy));
        }
        if rows.cluster.level < PARTITION_LEVEL {
            return Ok(Answer::Wait("the upgrade to be finalized".into()));
        }
        let mut refusals = self.partitions.coordinator.refused.values();
        if let PartitionAction::Split { at } = action
            && let Some((_, why, _)) = refusals.find(|(key, _, when)| key == at && *when >= since)
        {
            return Err(requests::refusal(at, *why));
        }
        let reports = self.partitions.leaders.all_current(now);
        if !rows.partitions.is_empty() {
            return requests::look_at(action, rows, &reports, seen);
        }
        let Some(first) = self.with_first_row(rows) else {
            return Ok(Answer::Wait("the membership change to finish".into()));
        };
        Ok(match requests::look_at(action, &first, &reports, seen)? {
            Answer::Wait(_) => Answer::Write(first),
            answer => answer,
        })
    }

    /// Returns the partition settings if all members are configured with the same ones.
    fn agreed_settings(&self, rows: &Rows) -> Option<PartitionSettings> {
        let mut members = rows.there().filter(|(_, row)| row.state == NodeState::Member);
        let own = self.own_partition_settings();
        members.all(|(id, _)| self.partitions.leaders.settings(*id) == Some(own)).then_some(own)
    }

    /// Returns the metadata with updated partition records, or `None` if no change is needed.
    pub(crate) fn plan_partitions(&mut self, rows: &Rows, seen: &AllSeen, me: NodeId, now: u64) -> Option<Rows> {
        if rows.cluster.level < PARTITION_LEVEL {
            return None;
        }
        if let Some(placement) = self.agreed_settings(rows).filter(|agreed| *agreed != rows.placement) {
            tracing::info!(?placement, "applying new partition settings on which all members agree");
            return Some(Rows { placement, ..rows.clone() });
        }
        if rows.partitions.is_empty() {
            return (rows.placement != PartitionSettings::default()).then(|| self.with_first_row(rows))?;
        }
        let voters = self.wanted_voters(rows, seen, me);
        let (coordinator, reports) = (&mut self.partitions.coordinator, self.partitions.leaders.all_current(now));
        let mut next = rows.clone();
        for (parent, at, why) in splits::end(&mut next, &reports) {
            tracing::warn!(group = %parent, "{}", requests::refusal(&at, why).message);
            coordinator.refused.insert(parent, (at, why, now));
        }
        let confirmed = std::mem::take(&mut coordinator.confirmed);
        for (group, (_, report)) in &reports {
            let Some(row) = next.partitions.get_mut(group) else {
                continue;
            };
            // PART-5: the confirmation must have been made after this version of the metadata was read.
            if confirmed.get(group) == Some(&(report.since, rows.cluster.changes)) {
                steps::drop_left(row, report);
            }
        }
        let is_allowed = |group: &GroupId| coordinator.refused.get(group).is_none_or(|(.., at)| now - at > REFUSED_MS);
        for (_, (_, report)) in reports.iter().filter(|(group, _)| rows.placement.split_bytes > 0 && is_allowed(group))
        {
            let is_own = |at: &&Bytes| splits::partition_of(rows, at).is_some_and(|(group, _)| group == report.group);
            if let Some(at) = report.middle.as_ref().filter(is_own)
                && next.partitions.values().filter(|row| row.is_pending).count() < SPLITS_MAX
                && splits::begin(&mut next, &reports, at)
            {
                tracing::info!(group = %report.group, bytes = report.bytes, "splitting a partition that exceeds cluster.split_bytes");
            }
        }
        let known = plan::Known {
            rows: &next,
            reports: &reports,
            seen,
            voters: &voters,
            heal_after_ms: self.config.cluster.heal_after_ms,
        };
        plan::next(&known).or_else(|| (next != *rows).then_some(next))
    }

    /// Whether every partition has a leader and the membership that its record specifies.
    pub(crate) fn are_partitions_as_wanted(&self, rows: &Rows, now: u64) -> bool {
        let reports = self.partitions.leaders.all_current(now);
        let is_met =
            |(group, row): (_, &PartitionRow)| reports.get(group).is_some_and(|(_, report)| row.is_met(report));
        self.requests.is_empty() && rows.partitions.iter().all(is_met)
    }

    /// Sends the next membership step to each partition's leader.
    pub(crate) fn step_partitions(&mut self, rows: &Rows, seen: &AllSeen, now: u64) {
        let mut coordinator = std::mem::take(&mut self.partitions.coordinator);
        for (group, (leader, report)) in self.partitions.leaders.all_current(now) {
            let Some(row) = rows.partitions.get(&group).filter(|row| !row.is_pending) else {
                continue;
            };
            if coordinator.asking.len() >= STEPS_MAX || coordinator.asking.contains(&group) {
                continue;
            }
            let is_asked =
                coordinator.asked.get(&group).is_some_and(|(since, at)| *since == report.since && now - at < AGAIN_MS);
            let to = match steps::next(rows, row, (leader, report), seen) {
                Step::Change(to) if !is_asked => Some(to),
                Step::Confirm if !is_asked => None,
                _ => continue,
            };
            coordinator.asked.insert(group, (report.since, now));
            if self.ask_leader((leader, report), to, rows.cluster.changes).is_some() {
                coordinator.asking.insert(group);
            }
        }
        self.partitions.coordinator = coordinator;
    }

    /// Asks a partition's leader to change or confirm its membership. `changes` is the change counter of the metadata
    /// on which the request is based. Returns `None` if the request cannot be sent.
    fn ask_leader(&self, (leader, report): (NodeId, &Report), to: Option<Membership>, changes: u64) -> Option<()> {
        let (group, since, meta) = (report.group, report.since, self.groups.get(META_GROUP)?.clone());
        let own = self.groups.get(group).filter(|_| Some(leader) == self.cluster.my_id()).cloned();
        // This node need not have a replica.
        let route = Route {
            group,
            from: ReplicaId(0),
            to: report.replicas.iter().find(|it| it.node == leader)?.id,
            ..meta.route()
        };
        let (rpc, addr, read_at, confirms) =
            (self.rpc.clone(), self.rpc.addresses().get(leader).unwrap_or_default(), self.rows.read_at(), to.is_none());
        if let Some(to) = &to {
            tracing::info!(%group, voters = ?to.voters, all = to.places.len(), "changing the membership");
        }
        self.events.spawn(async move {
            let ask = async {
                // MEM-8: confirm that the metadata is still current.
                if !failpoint(Failpoint::RowsOutdated)
                    && Some(meta.confirmed_index().await.map_err(|error| error.to_string())?) > read_at
                {
                    return Err("the metadata is out of date".to_owned());
                }
                match own {
                    Some(own) => own.change_members(since, to).await,
                    None => match rpc.call(Way::Peer, &addr, route, Request::Members { since, to }).await {
                        Ok(Response::Taken) => Ok(()),
                        other => Err(format!("{other:?}")),
                    },
                }
            };
            let done = rt::timeout(STEP_LIMIT, ask).await.unwrap_or_else(|_| Err("timed out".into()));
            if let Err(why) = &done {
                tracing::info!(%group, why, "the membership change failed");
            }
            Event::Partition(PartitionEvent::Answered(group, (confirms && done.is_ok()).then_some((since, changes))))
        });
        Some(())
    }

    pub(super) fn leader_answered(&mut self, group: GroupId, confirmed: Option<(LogPosition, u64)>) {
        let coordinator = &mut self.partitions.coordinator;
        coordinator.asking.remove(&group);
        if let Some(confirmed) = confirmed {
            coordinator.confirmed.insert(group, confirmed);
            coordinator.asked.remove(&group);
            self.coordinator_looks_at_once();
        }
    }

    /// Returns the progress on the partitions that a node needs in order to join: the bytes copied, the total bytes,
    /// and whether the node has all of the partitions.
    pub(crate) fn partitions_copied(&self, rows: &Rows, node: NodeId, now: u64) -> (u64, u64, bool) {
        let needs_all = rows.placement.spread.is_none() || rows.nodes.get(&node).is_some_and(|row| row.reads_only);
        let reports: Reports<'_> = self.partitions.leaders.all_current(now);
        let needed = rows.partitions.iter().filter(|(_, row)| needs_all && !row.is_pending);
        needed.fold((0, 0, true), |(done, total, has_all), (group, row)| {
            let report = reports.get(group).map(|(_, report)| *report);
            let (bytes, has) = (
                report.map_or(0, |it| it.bytes),
                report.zip(row.on(node)).is_some_and(|(report, own)| report.is_close(own.id)),
            );
            (done + bytes * u64::from(has), total + bytes, has_all && has)
        })
    }
}
