//! Restores a backup or imports another etcd into the etcd key space (ETCD-11).

use super::{BackupService, from_bytes, step_error};
use crate::auth::{Caller, ReadConsistency};
use crate::router::{PartitionRef, ReadFrom, is_low_disk, outdated, restoring, unexpected_response};
use crate::service::kv::remaining_ms;
use crate::service::partitions::change;
use bytes::Bytes;
use mareedb_api::v1::etcd_update::Change;
use mareedb_api::v1::restore_request::Target;
use mareedb_api::values::Power;
use mareedb_api::{ApiError, ErrorCode, RESTORE_CHECK, v1};
use mareedb_ipc::wire::stable::command::{Op, OpResult};
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, EtcdResult, LOST_REVISIONS_MAX, PageQuery, Span};
use mareedb_ipc::wire::stable::forwarded::Query;
use mareedb_ipc::wire::stable::members::ETCD_RECORD_KEY;
use mareedb_ipc::wire::stable::partition::PartitionAction;
use mareedb_ipc::wire::stable::restore::{Replacement, RestoreStep, Update};
use mareedb_ipc::wire::{ETCD_GROUP, Revision};
use tokio::time::Instant;

impl BackupService {
    /// Returns whether the cluster has the etcd key space. The meta group's leader must confirm its absence, because
    /// a node with an outdated view would otherwise leave it out of a backup.
    pub(super) async fn has_etcd(&self, deadline: Instant) -> Result<bool, ApiError> {
        if self.router.is_bft() {
            return Ok(false);
        }
        if self.router.view().is_some_and(|view| view.group(ETCD_GROUP).is_some()) {
            return Ok(true);
        }
        let query = Query::Get { key: ETCD_RECORD_KEY.into(), revision: None };
        if self.router.read_metadata(query, deadline).await?.items.is_empty() { Ok(false) } else { Err(not_created()) }
    }

    /// Returns whether a backup includes the cluster's etcd key space. It may be left out only if it has no
    /// acknowledged data, so otherwise a client that cannot store it is rejected.
    pub(super) async fn includes_etcd(&self, is_supported: bool, deadline: Instant) -> Result<bool, ApiError> {
        let status = self.router.status_of(&PartitionRef::etcd(), ReadConsistency::Linearizable, deadline).await?;
        if status.is_restoring {
            tracing::warn!("a backup leaves out the etcd key space, whose import is unfinished");
            return Ok(false);
        }
        if is_supported {
            return Ok(true);
        }
        let span = Span { start: Bytes::new(), end: Bytes::new() };
        let query = PageQuery { span, revision: None, limit: 1, keys_only: true, counts: false };
        let page = self.router.read_etcd_page(&query, ReadFrom::Quorum, deadline).await.map_err(pin_error)?;
        let is_empty = page.map_err(|_| unexpected_response())?.items.is_empty() && status.leases == 0;
        // The revision matters even without keys, because clients use it as a fencing token. That of an unused key
        // space is 1, plus what recoveries and restores have skipped.
        if is_empty && status.revision.0 % LOST_REVISIONS_MAX == 1 { Ok(false) } else { Err(outdated_client()) }
    }

    /// Checks that a restore may create the etcd key space, which the cluster does not have.
    fn check_creatable(&self) -> Result<(), ApiError> {
        if self.router.is_bft() {
            let reason = "this cluster cannot store etcd data, because it runs in BFT mode; nothing was changed";
            return Err(ApiError::new(ErrorCode::PreconditionFailed, reason)
                .with_remedy("Use a cluster in Raft mode that has the etcd API enabled."));
        }
        if self.router.config.etcd.enabled { Err(not_created()) } else { Ok(()) }
    }

    /// Creates the etcd key space while its API is disabled, so that no client can see it before it is restored.
    async fn create_etcd(&self, caller: &Caller, deadline: Instant) -> Result<(), ApiError> {
        self.require(caller, Power::Backup, deadline).await?;
        let is_etcd = |it: &v1::PartitionStatus| it.id == u64::from(ETCD_GROUP.0);
        change(&self.cluster, Caller::internal(), PartitionAction::CreateEtcd, remaining_ms(deadline), is_etcd).await?;
        if self.has_etcd(deadline).await? { Ok(()) } else { Err(not_created()) }
    }

    /// Executes a step or a dry run whose target is the etcd key space.
    pub(super) async fn restore_etcd(
        &self,
        caller: &Caller,
        request: v1::RestoreRequest,
    ) -> Result<v1::RestoreResponse, ApiError> {
        let (target, deadline) = (request.target(), self.router.deadline(request.timeout_ms)?);
        let (moment, is_dry_run) = (request.moment.unwrap_or_default(), request.first == RESTORE_CHECK);
        let source = moment.etcd.ok_or_else(|| ApiError::bad_request("`moment.etcd` is required for this target"))?;
        let backup = from_bytes(&moment.id, "the backup's id")?;
        let exists = self.has_etcd(deadline).await?;
        if !exists {
            self.check_creatable()?;
        }
        let records = if is_dry_run {
            self.check_limits(request.records, source.data_bytes, target).map_err(etcd_step_error)?;
            Vec::new()
        } else {
            request.records.into_iter().map(|record| self.to_record(record, target)).collect::<Result<_, _>>()?
        };
        // The cluster that was backed up may have issued more revisions, whereas the source of an import has stopped.
        let skipped = if target == Target::Etcd { LOST_REVISIONS_MAX } else { 0 };
        let revision = Revision(source.revision.saturating_add(skipped));
        if let Some(updates) = request.updates.filter(|_| !is_dry_run) {
            if !exists {
                return Err(ApiError::bad_request("the import has not been started"));
            }
            return self.update_import(caller, (backup, request.first), updates, revision, deadline).await;
        }
        let is_start = is_dry_run || (request.first == 0 && records.is_empty() && !request.last);
        let starts_import = target == Target::EtcdImport && is_start;
        // An import replaces another import, but never the etcd half of a restore.
        if starts_import && self.router.replica_status(ReadConsistency::Linearizable, deadline).await?.is_restoring {
            return Err(step_error(restoring()));
        }
        if is_dry_run && request.replace {
            // A restore must learn of a missing permission before it deletes the native keys.
            return self.authorize_deletion(caller, target, deadline).await.map(|()| v1::RestoreResponse::default());
        }
        if is_dry_run && !exists {
            return Ok(v1::RestoreResponse::default());
        }
        if !exists {
            self.create_etcd(caller, deadline).await?;
        }
        if is_start && !is_dry_run && (request.replace || starts_import) {
            let replacement = Replacement { backup, deletes_data: request.replace };
            let may_pause = request.replace || request.awaits_deletion;
            if !self.replace(caller, target, replacement, may_pause, deadline).await.map_err(etcd_step_error)? {
                return Ok(v1::RestoreResponse { deleting: true, ..Default::default() });
            }
        }
        let step = Op::Etcd(Box::new(if request.last && records.is_empty() && !is_dry_run {
            let last_keys = if skipped > 0 { Some(Vec::new()) } else { request.last_keys.map(|last| last.keys) };
            EtcdRequest::FinishRestore { backup, records: request.first, revision, last_keys }
        } else {
            let step = RestoreStep { backup, above_unix_ms: 0, first: request.first, records, is_last: request.last };
            EtcdRequest::Restore { step, revision }
        }));
        match self.write_restore_step(caller, &step, deadline).await {
            Err(error) if starts_import && is_dry_run && error == restoring() => Ok(v1::RestoreResponse::default()),
            result => result.map_err(etcd_step_error),
        }
    }

    /// Applies the updates that follow the first `first` ones of the import `backup`.
    async fn update_import(
        &self,
        caller: &Caller,
        (backup, first): (u128, u64),
        v1::EtcdUpdates { updates }: v1::EtcdUpdates,
        revision: Revision,
        deadline: Instant,
    ) -> Result<v1::RestoreResponse, ApiError> {
        let convert = |update: v1::EtcdUpdate| match update.change {
            Some(Change::Put(record)) => self.to_record(record, Target::EtcdImport).map(Update::Put),
            Some(Change::DeleteKey(key)) => Ok(Update::DeleteKey(key)),
            Some(Change::DeleteLease(id)) => Ok(Update::DeleteLease(id)),
            None => Err(ApiError::bad_request("an update has no change that this release supports")),
        };
        let records = first.saturating_add(updates.len() as u64);
        let updates = updates.into_iter().map(convert).collect::<Result<_, _>>()?;
        let op = Op::Etcd(Box::new(EtcdRequest::UpdateImport { backup, first, updates, revision }));
        match self.kv.write_one(caller, "restore", op, "", deadline).await.map_err(etcd_step_error)? {
            (revision, Some(OpResult::Etcd(EtcdResult::Imported { keys, leases, checksum }))) => {
                let totals = v1::EtcdImportTotals { keys, leases, checksum: Bytes::copy_from_slice(&checksum) };
                Ok(v1::RestoreResponse { records, revision, totals: Some(totals), ..Default::default() })
            }
            _ => Err(unexpected_response()),
        }
    }

    /// Discards an unfinished restore or import, and returns whether there was one. The caller must be authorized.
    pub(super) async fn discard_etcd(&self, deadline: Instant) -> Result<bool, ApiError> {
        loop {
            match self.router.write_in(&PartitionRef::etcd(), "restore", Op::AbandonRestore, deadline).await? {
                Some(OpResult::Expire { more: true }) => {}
                result => return Ok(matches!(result, Some(OpResult::Expire { .. }))),
            }
        }
    }
}

fn not_created() -> ApiError {
    ApiError::new(ErrorCode::NotReady, "the etcd key space is not ready on this node yet")
        .with_remedy("Retry shortly. If the error persists, maree-db-cli cluster status shows the cause.")
}

fn unfinished() -> ApiError {
    ApiError::new(ErrorCode::PreconditionFailed, "the etcd key space has an unfinished import or restore")
        .with_remedy("Finish it, or discard it with: maree-db-cli restore --abandon")
}

fn outdated_client() -> ApiError {
    ApiError::new(ErrorCode::PreconditionFailed, "this client cannot back up the cluster's etcd key space")
        .with_remedy("Take the backup with the maree-db-cli of the release that the cluster runs.")
}

/// Makes a backup start over if an import has started since [`BackupService::includes_etcd`] checked for one.
pub(super) fn pin_error(error: ApiError) -> ApiError {
    if error == restoring() { outdated() } else { error }
}

/// Replaces the errors of a step that describe the native key space.
fn etcd_step_error(error: ApiError) -> ApiError {
    match error.code {
        _ if error == restoring() => unfinished(),
        ErrorCode::PreconditionFailed => ApiError::new(
            error.code,
            "the etcd key space is not empty: it has or had keys, or has leases; nothing was changed",
        )
        .with_remedy(
            "Check the endpoint. To delete the etcd keys and leases of this cluster, add --replace. For the restore of \
             a backup, that also deletes its native keys and leases.",
        ),
        ErrorCode::QuotaExceeded if !is_low_disk(&error) => {
            error.with_remedy("Raise etcd.quota_bytes on all nodes, and restart them.")
        }
        _ => step_error(error),
    }
}
