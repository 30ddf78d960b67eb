//! Handles operators' membership requests. A request is pending until it is rejected or its change is written to the
//! metadata. From then on it is a job, which the current coordinator executes.

use super::partitions::partitions_copied;
use super::{Coordinator, Round};
use crate::bootstrap::Bootstrap;
use crate::gateway_replies::Call;
use crate::host::admin::{PendingRequest, Requests, not_ready};
use crate::host::cluster::Cluster;
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::host::tamperlock::TamperLock;
use crate::members::plan::nodes_without_saved_level;
use crate::members::requests::{self, Add};
use crate::members::{InitialCluster, Metadata, NodeState, Observations, announcements, voters};
use crate::partitions::leaders::Leaders;
use crate::partitions::requests::Decision;
use mareedb_ipc::Gauge;
use mareedb_ipc::wire::stable::command::Txn;
use mareedb_ipc::wire::stable::members::{
    AuditRecord, Job, JobKind, MembersAction, MembersError, MembersErrorKind, MembersRequest,
};
use mareedb_ipc::wire::stable::partition::PartitionAction;
use mareedb_ipc::wire::{ETCD_GROUP, FIRST_DATA_GROUP, NodeId};

/// The result of evaluating a pending request.
enum Evaluation {
    Reply(Result<(), MembersError>),
    Write(Box<Metadata>),
    Wait,
}

/// The read-only state against which requests are evaluated.
pub(crate) struct RequestHandler<'a> {
    pub io: &'a Io,
    pub cluster: &'a Cluster,
    pub groups: &'a Groups,
    pub leaders: &'a Leaders,
    pub tamperlock: &'a TamperLock,
    pub coordinator: &'a Coordinator,
}

impl RequestHandler<'_> {
    /// Evaluates the pending requests in order. Returns the first change of the metadata, with its call.
    pub(crate) fn serve(&self, requests: &mut Requests, round: Round<'_>) -> Option<(Txn, Call)> {
        let Round { metadata, observed, now, .. } = round;
        let mut changes = None;
        requests.serve(self.io, |pending| {
            // A split is complete only when the new partition has a leader.
            let is_partition = match &pending.request.action {
                MembersAction::Partition(action) => {
                    !matches!(action, PartitionAction::Recover { .. } | PartitionAction::Place { .. })
                }
                _ => false,
            };
            let evaluation = if pending.is_written && !is_partition {
                Evaluation::Reply(Ok(()))
            } else if changes.is_some() {
                Evaluation::Wait
            } else {
                self.evaluate_request(pending, round)
            };
            match evaluation {
                Evaluation::Reply(result) => Some(result.map(|()| self.jobs(metadata, observed))),
                // The caller has timed out.
                Evaluation::Write(_) if now >= pending.deadline => {
                    Some(Err(not_ready("timed out waiting for another membership change")))
                }
                Evaluation::Write(mut next) => {
                    if let Some(key) = self.cluster.bootstrap().and_then(Bootstrap::signing_key) {
                        next.endorse_new_nodes(metadata, &key);
                    }
                    let MembersRequest { by, action, .. } = &pending.request;
                    if !std::mem::replace(&mut pending.is_logged, true) {
                        let action = action.without_keys();
                        tracing::info!(by, %action, "applying a cluster change requested by an operator");
                    }
                    let audit_record = AuditRecord { by: by.clone(), description: action.to_string() };
                    changes = Some((next.change_by(metadata, &audit_record), pending.call));
                    None
                }
                Evaluation::Wait => None,
            }
        });
        changes
    }

    fn evaluate_request(&self, pending: &PendingRequest, round: Round<'_>) -> Evaluation {
        let Round { metadata, observed, now, .. } = round;
        let voters = self.groups.voters();
        let action = &pending.request.action;
        let changed = match action {
            MembersAction::Jobs => return Evaluation::Reply(Ok(())),
            MembersAction::Partition(action) => {
                let partitions = &self.coordinator.partitions;
                let request = (action, pending.since);
                match partitions.evaluate(self.io, self.cluster, self.groups, self.leaders, request, round) {
                    Ok(Decision::Wait(_)) if now < pending.deadline => return Evaluation::Wait,
                    Ok(Decision::Wait(condition)) => Err(MembersError::new(
                        MembersErrorKind::NotReady,
                        format!("timed out waiting for {condition}"),
                        "Check the progress with maree-db-cli partition list. It is safe to repeat the command.",
                    )),
                    Ok(Decision::Write(next)) => Ok(Some(next)),
                    Ok(Decision::Done) => Ok(None),
                    Err(error) => Err(error),
                }
            }
            MembersAction::Expect { addr, is_learner } => announcements::expect(metadata, addr, *is_learner),
            MembersAction::Relocate { node, addr } => announcements::relocate(metadata, NodeId(*node), addr),
            MembersAction::Admit { addr } if metadata.unstarted_at(addr).is_none() => Ok(None),
            MembersAction::Add { addr, .. } | MembersAction::Admit { addr } => {
                let new_node = match pending.new_node(self.io, self.cluster, addr, metadata) {
                    Ok(new_node) => new_node,
                    Err(_) if now < pending.deadline => return Evaluation::Wait,
                    Err(error) => return Evaluation::Reply(Err(error)),
                };
                let add = if let MembersAction::Add { replaces, reads_only, .. } = action {
                    Add { addr, replaces, reads_only: *reads_only }
                } else {
                    if let Err(error) = announcements::check_new(metadata, addr, &new_node) {
                        return Evaluation::Reply(Err(error));
                    }
                    let reads_only = metadata.unstarted_at(addr).is_some_and(|(_, it)| it.is_learner);
                    Add { addr, replaces: "", reads_only }
                };
                let Some(formed) = self.cluster.formed() else {
                    return Evaluation::Wait;
                };
                // With spread placement, the node receives only the partitions that it has space for.
                let needs_all = metadata.placement.spread.is_none() || add.reads_only;
                let data_bytes = self.io.storage_status_page.get(Gauge::DataBytes) * u64::from(needs_all);
                add.apply(metadata, &new_node, formed.cluster, data_bytes)
            }
            MembersAction::Remove { name, force } => requests::remove(metadata, observed, &voters, name, *force),
            MembersAction::Cancel { name } => requests::cancel(metadata, &voters, name).map(Some),
            MembersAction::Guard { .. } => {
                Err(MembersError::new(MembersErrorKind::Precondition, "guards require BFT mode", "See docs/bft.md."))
            }
            MembersAction::Finalize => requests::finalize(metadata, observed),
            MembersAction::SetPolicy { replaces, policy, .. } => {
                let next = || Metadata { policy: policy.clone().into(), ..metadata.clone() };
                requests::is_next_policy(&metadata.policy, replaces, policy).map(|is_next| is_next.then(next))
            }
            MembersAction::InstallLicence { text } => {
                Ok((metadata.licence != *text).then(|| Metadata { licence: text.clone(), ..metadata.clone() }))
            }
        };
        if let (Ok(Some(_)), MembersAction::Remove { name, .. } | MembersAction::Add { replaces: name, .. }) =
            (&changed, action)
        {
            let reports = self.leaders.all_current(now);
            if let Err(error) = requests::check_partitions(metadata, name, |group| reports.contains_key(&group)) {
                return if now < pending.deadline { Evaluation::Wait } else { Evaluation::Reply(Err(error)) };
            }
        }
        match changed {
            Ok(Some(next)) => Evaluation::Write(Box::new(next)),
            Ok(None) => Evaluation::Reply(Ok(())),
            Err(error) => Evaluation::Reply(Err(error)),
        }
    }

    /// Whether a member that has joined has yet to become a voter or to replace another member.
    fn is_settling(&self, id: NodeId, metadata: &Metadata, observed: &Observations) -> bool {
        let replaces = metadata.nodes.get(&id).and_then(|record| record.replaces);
        let wanted = self.cluster.my_id();
        let wanted = wanted.map(|me| self.groups.desired_voters(metadata, observed, me));
        let votes = self.groups.voters().contains(&id) && !self.awaits_etcd_vote(metadata, id);
        replaces.is_some_and(|old| !metadata.is_removed(old))
            || wanted.is_some_and(|wanted| wanted.contains(&id) && !votes)
    }

    fn jobs(&self, metadata: &Metadata, observed: &Observations) -> Vec<Job> {
        let progress = |id: NodeId| self.progress(metadata, id);
        let to_move = |id: NodeId| match metadata.replicas_on(id) {
            1 => "1 partition to be reassigned".to_owned(),
            count => format!("{count} partitions to be reassigned"),
        };
        // A leaving voter stays until these nodes can replace it.
        let voters = self.groups.voters();
        let lagging = voters::catching_up(&voters, metadata, observed);
        let lagging: Vec<&str> = lagging.map(|record| record.info.name.as_str()).collect();
        let lagging = match &lagging[..] {
            [] => String::new(),
            names => format!("{} to catch up", names.join(", ")),
        };
        let space_shortage = |id: &NodeId, (done, total_bytes): (u64, u64)| {
            let report = observed.get(id).and_then(|observed| observed.report.as_ref());
            let free = report.map_or(0, |report| report.free_bytes);
            let remaining = total_bytes.saturating_sub(done);
            (free > 0 && free < remaining).then(|| {
                let (free, remaining) = (free >> 20, remaining >> 20);
                format!("disk space on the node ({free} MiB free, {remaining} MiB left to copy)")
            })
        };
        let in_progress = metadata
            .current_nodes()
            .filter(|(id, record)| record.state != NodeState::Member || self.is_settling(**id, metadata, observed));
        let started = in_progress.map(|(id, record)| Job {
            kind: match record.state {
                NodeState::Leaving => JobKind::Remove,
                _ => JobKind::Add,
            },
            node: id.0,
            name: record.info.name.clone(),
            addr: record.info.addr.clone(),
            waits_for: match self.coordinator.waits_for.as_str() {
                "" if record.state == NodeState::Leaving && voters.contains(id) && !lagging.is_empty() => {
                    lagging.clone()
                }
                "" if record.state == NodeState::Leaving && metadata.replicas_on(*id) > 0 => to_move(*id),
                "" if record.state == NodeState::Joining => space_shortage(id, progress(*id)).unwrap_or_else(|| {
                    let is_sealing = self.groups.common().any(|it| self.tamperlock.is_sealing(it.group()));
                    if is_sealing { "a seal to confirm the node's replica".into() } else { String::new() }
                }),
                other => other.to_owned(),
            },
            done_bytes: progress(*id).0.min(progress(*id).1),
            total_bytes: progress(*id).1,
        });
        let mut jobs: Vec<Job> = announcements::jobs(metadata).chain(started).collect();
        if metadata.cluster.level < metadata.cluster.next_level {
            jobs.push(Job {
                kind: JobKind::Finalize,
                node: 0,
                name: String::new(),
                addr: String::new(),
                waits_for: nodes_without_saved_level(metadata, observed).collect::<Vec<_>>().join(", "),
                done_bytes: 0,
                total_bytes: 0,
            });
        }
        jobs
    }

    /// Whether a new voter of an unpartitioned cluster does not vote in the etcd group yet.
    fn awaits_etcd_vote(&self, metadata: &Metadata, node: NodeId) -> bool {
        let report = self.leaders.last(ETCD_GROUP).filter(|_| !metadata.has_native_records());
        report.is_some_and(|report| !report.replicas.iter().any(|it| it.node == node && report.is_voter(it.id)))
    }

    /// Returns the bytes that a joining node has received, and the bytes that it needs.
    fn progress(&self, metadata: &Metadata, node: NodeId) -> (u64, u64) {
        let (done, total, _) = partitions_copied(self.leaders, metadata, node, self.io.now());
        if self.groups.have_records() {
            return (done, total);
        }
        // Only the etcd group has a record. The remaining data belongs to the first partition.
        let size = self.io.storage_status_page.get(Gauge::DataBytes).saturating_sub(total);
        let first = self.groups.get(FIRST_DATA_GROUP).filter(|replica| replica.raft().is_leader());
        let copied = first.map_or(0, |replica| {
            let id = InitialCluster::replica(FIRST_DATA_GROUP, node);
            let matched = replica.status().matched.get(&id).copied().flatten();
            replica.catching_up().copied_bytes(id, matched, size)
        });
        (done + copied, total + size)
    }
}
