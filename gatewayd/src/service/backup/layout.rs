//! Recreates a backup's partitions during a restore (ADR 57).
//!
//! The first partition starts the restore and is split while it is still empty, so all partitions inherit the restore.
//! They stay pinned to their former nodes until the data is loaded, because the planner cannot foresee their sizes.
//! An only partition is placed without a pin, because an abandoned restore could not tell that pin from an operator's.
//! Callers have the backup privilege, which allows these changes only while a restore is in progress.

use super::BackupService;
use crate::auth::{Caller, ReadConsistency};
use crate::limits::admission::Kind;
use crate::router::{PartitionRef, outdated, unexpected_response};
use crate::service::kv::remaining_ms;
use crate::service::partitions::{change, list};
use mareedb_api::v1::{BackupPartition, PartitionStatus};
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_ipc::wire::stable::command::{Op, OpResult};
use mareedb_ipc::wire::stable::partition::PartitionAction;
use mareedb_ipc::wire::stable::restore::RestoreStep;
use tokio::time::Instant;

/// Describes a partition for a backup. `data_bytes` is `None` if the backup leaves it out.
pub(super) fn describe(list: &v1::PartitionList, it: &PartitionStatus, data_bytes: Option<u64>) -> BackupPartition {
    BackupPartition {
        start: it.start.clone(),
        data_bytes: data_bytes.unwrap_or(0),
        missing: data_bytes.is_none(),
        voters: if list.replication_factor.is_some() { it.voters.clone() } else { Vec::new() },
        replicas_pinned: it.replicas_pinned,
        pinned_leader: it.preferred_leader.clone().filter(|_| it.leader_pinned).unwrap_or_default(),
    }
}

/// The changes of one request, which starts them only in the first quarter of its time and counts the rest.
struct Changes<'a> {
    service: &'a BackupService,
    list: v1::PartitionList,
    start_before: Instant,
    deadline: Instant,
    pending: u32,
}

impl Changes<'_> {
    async fn new(service: &BackupService, deadline: Instant) -> Result<Changes<'_>, ApiError> {
        service.router.await_metadata(deadline).await?;
        let start_before = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 4;
        Ok(Changes { service, list: list(&service.router)?, start_before, deadline, pending: 0 })
    }

    /// Executes `action` unless the partition exists and `is_done`. A placement that this cluster rejects is skipped.
    async fn ensure(
        &mut self,
        wanted: &BackupPartition,
        action: PartitionAction,
        is_done: impl Fn(&PartitionStatus) -> bool,
    ) -> Result<(), ApiError> {
        let is_done = |it: &PartitionStatus| it.start == wanted.start && is_done(it);
        if self.list.partitions.iter().any(is_done) {
            return Ok(());
        }
        if self.pending > 0 || Instant::now() >= self.start_before {
            self.pending += 1;
            return Ok(());
        }
        let is_optional = !matches!(action, PartitionAction::Split { .. });
        match change(&self.service.cluster, Caller::internal(), action, remaining_ms(self.deadline), is_done).await {
            Ok(list) => {
                self.pending += u32::from(!list.partitions.iter().any(is_done));
                self.list = list;
            }
            Err(error) if is_optional && matches!(error.code, ErrorCode::NotFound | ErrorCode::PreconditionFailed) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn split(&mut self, wanted: &BackupPartition) -> Result<(), ApiError> {
        self.ensure(wanted, PartitionAction::Split { at: wanted.start.clone() }, |_| true).await
    }

    async fn unpin(&mut self, wanted: &BackupPartition) -> Result<(), ApiError> {
        let group = self.service.router.partition_of(&wanted.start).group;
        self.ensure(wanted, PartitionAction::Unpin { group }, |it| !it.replicas_pinned).await
    }

    /// Moves a partition to its former nodes, provided that this cluster has available nodes of the same names.
    async fn place(&mut self, wanted: &BackupPartition, pin: bool) -> Result<(), ApiError> {
        let (router, nodes) = (&self.service.router, &wanted.voters);
        let is_available = |name: &String| {
            router.view().is_some_and(|view| view.member_named(name).is_some_and(|it| it.online && !it.draining))
        };
        let factor = self.list.replication_factor.unwrap_or(0) as usize;
        let group = router.partition_of(&wanted.start).group;
        if !(1..=factor).contains(&nodes.len()) || !nodes.iter().all(is_available) {
            // It may have inherited the pin of the second partition.
            return self.unpin(wanted).await;
        }
        let action = PartitionAction::Place { group, nodes: nodes.clone(), pin };
        self.ensure(wanted, action, |it| {
            let has = |name| [&it.voters, &it.learners, &it.arriving].iter().any(|names| names.contains(name));
            it.replicas_pinned == pin && nodes.iter().all(|name| has(name) && !it.leaving.contains(name))
        })
        .await
    }
}

impl BackupService {
    /// Whether this cluster can be split during a restore. If not, all keys go into one partition.
    pub(super) fn supports_layout(&self) -> bool {
        !self.router.is_bft()
    }

    /// Splits and places the partitions of a restore that has no records yet. Returns the number of pending changes.
    pub(super) async fn create_layout(&self, layout: &[BackupPartition], deadline: Instant) -> Result<u32, ApiError> {
        let [first, later @ ..] = layout else { return Ok(0) };
        if !self.supports_layout() {
            return Ok(0);
        }
        let mut changes = Changes::new(self, deadline).await?;
        let [second, rest @ ..] = later else {
            changes.place(first, false).await?;
            return Ok(changes.pending);
        };
        changes.split(second).await?;
        changes.place(first, true).await?;
        // The others inherit this pin, so no further split has to wait for the planner's moves.
        changes.place(second, true).await?;
        for wanted in rest {
            changes.split(wanted).await?;
        }
        for wanted in rest {
            changes.place(wanted, true).await?;
        }
        let unsettled = changes.list.partitions.iter().filter(|it| !["serving", "asleep"].contains(&&*it.state));
        Ok(unsettled.fold(changes.pending, |pending, _| pending + 1))
    }

    /// Checks that only the first partition is still being restored, and leaves only the pins that the backup has.
    /// Returns the number of pending changes.
    pub(super) async fn finish_layout(&self, layout: &[BackupPartition], deadline: Instant) -> Result<u32, ApiError> {
        if let Some((partition, _)) = self.later_partitions(deadline).await?.iter().find(|(_, restoring)| *restoring) {
            let reason = format!("the restore of {} is not complete", partition.group);
            return Err(ApiError::new(ErrorCode::PreconditionFailed, reason)
                .with_remedy("Run the restore again, with the maree-db-cli of the release that the cluster runs."));
        }
        if layout.is_empty()
            || !self.supports_layout()
            || !self.router.replica_status(ReadConsistency::Linearizable, deadline).await?.is_restoring
        {
            return Ok(0);
        }
        let mut changes = Changes::new(self, deadline).await?;
        for wanted in layout {
            let PartitionRef { group, range } = self.router.partition_of(&wanted.start);
            if range.start != wanted.start {
                continue;
            }
            if !wanted.replicas_pinned {
                changes.unpin(wanted).await?;
            } else if layout.len() == 1 {
                changes.place(wanted, true).await?;
            }
            if !wanted.pinned_leader.is_empty() {
                let action = PartitionAction::Lead { group, node: wanted.pinned_leader.clone() };
                changes.ensure(wanted, action, |it| it.leader_pinned).await?;
            }
        }
        Ok(changes.pending)
    }

    /// Returns the partitions after the first, and whether each is being restored.
    pub(super) async fn later_partitions(&self, deadline: Instant) -> Result<Vec<(PartitionRef, bool)>, ApiError> {
        let query = |partition: PartitionRef| async move {
            let status = self.router.status_of(&partition, ReadConsistency::Linearizable, deadline).await?;
            Ok((partition, status.is_restoring))
        };
        Ok(self.router.for_each_partition(&[Default::default()], deadline, query).await?.split_off(1))
    }

    /// Applies a step to the partition that begins at `start`, which accepts only the restore that it has inherited.
    pub(super) async fn restore_partition(
        &self,
        start: &[u8],
        step: RestoreStep,
        deadline: Instant,
    ) -> Result<v1::RestoreResponse, ApiError> {
        let partition =
            Some(self.router.partition_of(start)).filter(|it| it.range.start == start).ok_or_else(outdated)?;
        let _slot = self.router.admit(Kind::Other)?;
        match self.router.write_in(&partition, "restore", Op::Restore(Box::new(step)), deadline).await? {
            Some(OpResult::Restore { records, is_complete }) => Ok(v1::RestoreResponse {
                records,
                whole: is_complete,
                revision: self.router.highest_seen().0,
                ..Default::default()
            }),
            _ => Err(unexpected_response()),
        }
    }

    /// Removes the restore's pins, and abandons it in the partitions after the first. Returns their number of records.
    pub(super) async fn abandon_later_partitions(&self, deadline: Instant) -> Result<u64, ApiError> {
        // The first partition finishes last. Without a native restore, the others need not be available.
        if !self.router.replica_status(ReadConsistency::Linearizable, deadline).await?.is_restoring {
            return Ok(0);
        }
        // This comes first, so that a retry of an interrupted request completes it.
        // The pin of an only partition is the operator's.
        let partitions = list(&self.router)?.partitions;
        for pinned in partitions.iter().filter(|it| (it.replicas_pinned || it.leader_pinned) && partitions.len() > 1) {
            let action = PartitionAction::Unpin { group: self.router.partition_of(&pinned.start).group };
            let is_done = |it: &PartitionStatus| it.id == pinned.id && !it.replicas_pinned && !it.leader_pinned;
            change(&self.cluster, Caller::internal(), action, remaining_ms(deadline), is_done).await?;
        }
        let mut total = 0;
        for (partition, is_restoring) in self.later_partitions(deadline).await? {
            if is_restoring
                && let Some(OpResult::Restore { records, .. }) =
                    self.router.write_in(&partition, "restore", Op::AbandonRestore, deadline).await?
            {
                total += records;
            }
        }
        Ok(total)
    }
}
