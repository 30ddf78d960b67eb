//! Describes and deletes the contents of a key space, so that a restore or an import can replace them.

use super::BackupService;
use crate::auth::{Caller, Grant, Keys, ReadConsistency, Requirement};
use crate::router::{PartitionRef, ReadFrom, unexpected_response};
use crate::service::kv::remaining_ms;
use bytes::Bytes;
use mareedb_api::v1::restore_request::Target;
use mareedb_api::values::Power;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_ipc::wire::stable::command::{Op, OpResult};
use mareedb_ipc::wire::stable::etcd::{PageQuery, Span};
use mareedb_ipc::wire::stable::restore::Replacement;
use mareedb_planted::planted;
use std::sync::Arc;
use tokio::time::Instant;

/// The number of leases that one query counts.
const LEASES_PER_PAGE: u32 = 4_096;

/// Returns the time at which half of the time until `deadline` is over.
pub(super) fn halfway(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(Instant::now()) / 2
}

fn unsupported(reason: &str, remedy: &str) -> ApiError {
    ApiError::new(ErrorCode::PreconditionFailed, format!("{reason}; nothing was changed")).with_remedy(remedy)
}

impl BackupService {
    /// Returns the first group of a key space, provided that the cluster can replace its contents.
    async fn replaceable(&self, target: Target, deadline: Instant) -> Result<PartitionRef, ApiError> {
        if self.router.is_bft() {
            return Err(unsupported("the data of a cluster in BFT mode cannot be replaced", "Use a new cluster."));
        }
        self.router.await_metadata(deadline).await?;
        Ok(if target == Target::Native { self.router.partition_of(b"") } else { PartitionRef::etcd() })
    }

    /// Returns what a replacement would delete.
    pub(super) async fn describe(
        &self,
        caller: &Caller,
        target: Target,
        deadline: Instant,
    ) -> Result<v1::KeySpaceContents, ApiError> {
        self.require(caller, Power::Backup, deadline).await?;
        let group = self.replaceable(target, deadline).await?;
        if target != Target::Native && !self.has_etcd(deadline).await? {
            return Ok(v1::KeySpaceContents { keys: Some(0), revision: 1, ..Default::default() });
        }
        let status = self.router.status_of(&group, ReadConsistency::Linearizable, deadline).await?;
        let later = if target == Target::Native { self.later_partitions(deadline).await? } else { Vec::new() };
        let keys = match target {
            _ if status.is_restoring => None,
            Target::Native => {
                let prefix = Some(Bytes::new());
                let all =
                    v1::RangeRequest { prefix, timeout_ms: remaining_ms(halfway(deadline)), ..Default::default() };
                self.kv.count(Caller::internal(), all).await.ok().map(|counted| counted.count)
            }
            Target::Etcd | Target::EtcdImport => self.count_etcd_keys(halfway(deadline)).await,
        };
        let leases = match target {
            Target::Native if !status.is_restoring => self.count_native_leases(halfway(deadline)).await,
            _ => None,
        };
        Ok(v1::KeySpaceContents {
            keys,
            leases: leases.unwrap_or(status.leases),
            revision: status.revision.0,
            unfinished: status.is_restoring,
            boundaries: later.into_iter().map(|(partition, _)| partition.range.start).collect(),
        })
    }

    /// Counts the leases that have not ended. The first partition's own count includes those that it only remembers.
    async fn count_native_leases(&self, deadline: Instant) -> Option<u64> {
        let (mut count, mut from) = (0, 0);
        loop {
            let page = self.router.leases_from(from, LEASES_PER_PAGE, ReadConsistency::Linearizable, deadline);
            let page = page.await.ok()?;
            let Some(last) = page.last() else { return Some(count) };
            (count, from) = (count + page.len() as u64, last.id.checked_add(1)?);
        }
    }

    async fn count_etcd_keys(&self, deadline: Instant) -> Option<u64> {
        let (mut count, mut next) = (0, Some(Bytes::new()));
        while let Some(start) = next {
            let span = Span { start, end: Bytes::new() };
            let query = PageQuery { span, revision: None, limit: 0, keys_only: true, counts: true };
            let page = self.router.read_etcd_page(&query, ReadFrom::Quorum, deadline).await.ok()?.ok()?;
            (count, next) = (count + page.count, page.next);
        }
        Some(count)
    }

    pub(super) async fn require(
        &self,
        caller: &Caller,
        privilege: Power,
        deadline: Instant,
    ) -> Result<Arc<Grant>, ApiError> {
        let need = Requirement::Privilege(privilege);
        self.router.allow(caller, "restore", need, ReadConsistency::Linearizable, deadline).await
    }

    /// Checks that the caller could also delete the keys of a key space directly, or could grant itself that permission.
    ///
    /// RESTORE-4: the user of a nightly backup job must not be able to delete all data.
    pub(super) async fn authorize_deletion(
        &self,
        caller: &Caller,
        target: Target,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let grant = self.require(caller, Power::Backup, deadline).await?;
        planted!(ReplacementUnauthorized => return Ok(()));
        let may_write =
            if target == Target::Native { grant.can_write(Keys::ALL) } else { grant.can_write_etcd(Keys::ALL) };
        if may_write { Ok(()) } else { self.require(caller, Power::Admin, deadline).await.map(drop) }
    }

    /// Starts a restore, and deletes what the key space contains. With `may_pause`, returns `false` when half of the
    /// time is over, and the step must be repeated.
    pub(super) async fn replace(
        &self,
        caller: &Caller,
        target: Target,
        replacement: Replacement,
        may_pause: bool,
        deadline: Instant,
    ) -> Result<bool, ApiError> {
        if replacement.deletes_data {
            self.authorize_deletion(caller, target, deadline).await?;
            let space = if target == Target::Native { "native" } else { "etcd" };
            caller.record_action(format_args!("replace the {space} keys"));
        } else {
            self.require(caller, Power::Backup, deadline).await?;
        }
        let (first, pause_at) = (self.replaceable(target, deadline).await?, halfway(deadline));
        let (replacement, is_paused) = (&replacement, move || may_pause && Instant::now() >= pause_at);
        // Deletes the next part of a group's contents, and returns whether that was the last.
        let step = |group: PartitionRef| async move {
            if is_paused() {
                return Ok(false);
            }
            match self.router.write_in(&group, "restore", Op::Replace(Box::new(replacement.clone())), deadline).await? {
                Some(OpResult::Expire { .. }) => Ok(false),
                Some(OpResult::Restore { .. }) => Ok(true),
                _ => Err(unexpected_response()),
            }
        };
        if target == Target::Native {
            // The first partition starts first, so that its state is that of the whole restore.
            self.router.for_each_partition(&[(Bytes::new(), Bytes::from_static(b"\0"))], deadline, step).await?;
        }
        while !is_paused() {
            // RESTORE-1: no record is restored before all partitions have stopped serving their old data.
            let is_empty = if target == Target::Native {
                !self.router.for_each_partition(&[Default::default()], deadline, step).await?.contains(&false)
            } else {
                step(first.clone()).await?
            };
            if is_empty {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
